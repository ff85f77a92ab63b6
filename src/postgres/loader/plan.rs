//! Decides in which order and with which rights the entries of a dump are loaded, and groups them into batches.
//!
//! The superuser first loads all that needs no object of an ordinary role. No such object exists yet, so a need that is overlooked makes a statement fail
//! and runs nothing. After that the superuser loads only kinds that evaluate nothing. All others, including kinds that are not known here, are loaded with
//! the rights of their owner, or by a stand-in if that is a superuser.

mod completion;

use std::collections::{BTreeMap, BTreeSet};

use super::contents::{Entry, Section};
use super::{Destination, Dump};

/// Kinds whose statements have no expression and read no table. Many of them need a superuser.
const INERT: [&str; 41] = [
    "ACCESS METHOD",
    "ACL",
    "BLOB",
    "BLOB METADATA",
    "BLOBS",
    "CAST",
    "COLLATION",
    "COMMENT",
    "CONVERSION",
    "DATABASE",
    "DATABASE PROPERTIES",
    "DEFAULT ACL",
    "ENCODING",
    "EVENT TRIGGER",
    "EXTENSION",
    "FOREIGN DATA WRAPPER",
    "OPERATOR",
    "OPERATOR CLASS",
    "OPERATOR FAMILY",
    "PROCEDURAL LANGUAGE",
    "PUBLICATION",
    // PostgreSQL allows only built-in types and functions in a row filter.
    "PUBLICATION TABLE",
    "PUBLICATION TABLES IN SCHEMA",
    "SCHEMA",
    "SEARCHPATH",
    "SECURITY LABEL",
    "SEQUENCE",
    "SEQUENCE OWNED BY",
    "SEQUENCE SET",
    "SERVER",
    "SHELL TYPE",
    "STDSTRINGS",
    "SUBSCRIPTION",
    "SUBSCRIPTION TABLE",
    "TEXT SEARCH CONFIGURATION",
    "TEXT SEARCH DICTIONARY",
    "TEXT SEARCH PARSER",
    "TEXT SEARCH TEMPLATE",
    "TRANSFORM",
    "TYPE",
    "USER MAPPING",
];

/// Inert kinds that follow their table or function. They wait for the end of its batch, or there would be two batches for each table.
const TRAILING: [&str; 5] = [
    "ACL",
    "COMMENT",
    "SECURITY LABEL",
    "SEQUENCE",
    "SEQUENCE OWNED BY",
];

/// Kinds whose entries do not depend on each other, so they can be sorted by owner.
const UNORDERED: [&str; 5] = [
    "CONSTRAINT",
    "FK CONSTRAINT",
    "INDEX",
    "TABLE DATA",
    "TRIGGER",
];

/// Kinds that hold no code and name none, so they can be loaded first whoever owns them.
const CODELESS: [&str; 6] = [
    "ACL",
    "BLOB",
    "BLOB METADATA",
    "BLOBS",
    "SCHEMA",
    "SEQUENCE",
];

/// Kinds that would act on whatever is loaded after them.
const FINAL: [&str; 2] = ["DEFAULT ACL", "EVENT TRIGGER"];

/// Words by which code finds objects without naming them.
const SEARCHES: [&str; 14] = [
    "execute",
    "information_schema",
    "pg_attribute",
    "pg_class",
    "pg_constraint",
    "pg_index",
    "pg_indexes",
    "pg_matviews",
    "pg_proc",
    "pg_stat_user_tables",
    "pg_tables",
    "pg_type",
    "pg_views",
    "query_to_xml",
];

const RELATIONS: [&str; 4] = ["FOREIGN TABLE", "MATERIALIZED VIEW", "TABLE", "VIEW"];
const ROUTINES: [&str; 3] = ["AGGREGATE", "FUNCTION", "PROCEDURE"];

/// The objects of a batch go to their owner in one transaction, which locks them all.
const MAX_CREATED_OBJECTS: usize = 500;
/// Rows that have this size in the dump are loaded in about a second.
const SMALL_DATA_BYTES: u64 = 4 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Class {
    Function,
    Schema,
    Server,
    Table,
    Type,
}

/// A privilege that a statement needs, and that the owner may have lost since it was first run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Grant<'a> {
    pub(super) privilege: &'static str,
    pub(super) class: Class,
    pub(super) schema: &'a str,
    pub(super) name: &'a str,
}

/// What the role that loads a batch may do.
#[derive(Debug)]
pub(super) struct Rights<'a> {
    /// The owner of the entries.
    pub(super) owner: &'a str,
    /// The owner is a superuser, so the role gets none of its rights.
    pub(super) is_stand_in: bool,
    /// The ordinary roles whose rights the role has: the owner, or for a stand-in the owners of the code that its entry uses.
    pub(super) member_of: BTreeSet<&'a str>,
    /// The tables and domains that belong to the role while it loads, because only their owner may alter them.
    pub(super) borrowed: Vec<&'a Entry>,
    pub(super) grants: BTreeSet<Grant<'a>>,
}

impl Rights<'_> {
    /// Whether further entries of the owner may be loaded with these rights.
    fn are_shareable(&self) -> bool {
        !self.is_stand_in && self.borrowed.is_empty()
    }
}

/// The entries for one run of `pg_restore`.
#[derive(Debug)]
pub(super) struct Batch<'a> {
    pub(super) section: Section,
    pub(super) entries: Vec<&'a Entry>,
    /// `None` for the superuser.
    pub(super) rights: Option<Rights<'a>>,
    /// The batch has few entries, and their tables have few rows.
    pub(super) is_small: bool,
}

/// The batches in the order in which they are loaded.
pub(super) struct Plan<'a> {
    /// What the superuser loads before any code of an ordinary role exists.
    pub(super) first: Vec<Batch<'a>>,
    pub(super) rest: Vec<Batch<'a>>,
}

impl Entry {
    fn is(&self, kinds: &[&str]) -> bool {
        kinds.contains(&self.kind.as_str())
    }

    /// Whether this entry makes an object with an owner of its own.
    pub(super) fn is_creation(&self) -> bool {
        self.is(&RELATIONS) || self.is(&ROUTINES) || self.is(&["DOMAIN", "STATISTICS"])
    }

    /// Whether PostgreSQL parses the expressions of this routine or foreign table without planning them. The superuser creates these, because many need
    /// it for their language, settings or options. If one of the keywords stands in a name, the table is merely created with fewer rights.
    pub(super) fn is_only_parsed(&self) -> bool {
        let has = |keywords: &str| self.definition.contains(keywords);
        self.is(&ROUTINES)
            || self.kind == "FOREIGN TABLE" && !has("GENERATED ") && !has("PARTITION ")
    }

    fn is_refresh(&self) -> bool {
        self.kind == "MATERIALIZED VIEW DATA"
    }

    /// The text whose references PostgreSQL does not record: a routine's body, or a query that a view passes to a function such as `crosstab`.
    fn quoted_text(&self) -> String {
        match self.kind.as_str() {
            "MATERIALIZED VIEW" | "VIEW" => {
                let constants = self.definition.split('\'').skip(1).step_by(2);
                let queries = constants.filter(|it| it.contains('.'));
                queries.collect::<Vec<_>>().join(" ")
            }
            _ if self.is(&ROUTINES) => {
                let parts = self.definition.split_once("\n    AS ");
                parts.map_or(&*self.definition, |(_, body)| body).to_owned()
            }
            _ => String::new(),
        }
    }

    fn searches(&self) -> bool {
        (self.is(&ROUTINES) || self.is(&["MATERIALIZED VIEW", "VIEW"]))
            && words(&self.definition)
                .iter()
                .any(|it| SEARCHES.contains(&it.as_str()))
    }

    /// Whether this entry adds to `whole`, on which it depends. It may also merely mention a table.
    fn is_part_of(&self, whole: &Entry) -> bool {
        let rest = self.tag.strip_prefix(&whole.tag);
        let is_named_after = rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(' '));
        (whole.is(&RELATIONS) || whole.kind == "DOMAIN")
            && (self.is(&["INDEX", "STATISTICS"])
                || !self.is_creation() && self.schema == whole.schema && is_named_after)
    }

    /// The name without a routine's arguments.
    fn name(&self) -> &str {
        match self.tag.split_once('(') {
            Some((name, _)) if self.is(&ROUTINES) => name,
            Some(_) | None => &self.tag,
        }
    }

    fn grant(&self, privilege: &'static str, class: Class) -> Grant<'_> {
        let name = match class {
            Class::Schema => "",
            Class::Function | Class::Server | Class::Table | Class::Type => &self.tag,
        };
        Grant {
            privilege,
            class,
            schema: &self.schema,
            name,
        }
    }
}

/// Whatever may be a name in this SQL, in lower case.
fn words(text: &str) -> BTreeSet<String> {
    let bare = text.split(|c: char| !c.is_alphanumeric() && c != '_');
    bare.chain(text.split('"')).map(str::to_lowercase).collect()
}

/// Edges between entries, by the ID of the one at which they begin.
#[derive(Default)]
struct Edges<'a>(BTreeMap<u32, Vec<&'a Entry>>);

impl<'a> Edges<'a> {
    fn add(&mut self, from: &Entry, to: &'a Entry) {
        self.0.entry(from.id).or_default().push(to);
    }

    fn of(&self, from: &Entry) -> &[&'a Entry] {
        self.0.get(&from.id).map_or(&[], Vec::as_slice)
    }

    /// The entries that can be reached from `start`, including those.
    fn closure(&self, start: Vec<&'a Entry>) -> BTreeMap<u32, &'a Entry> {
        self.closure_along(start, |_, _| true)
    }

    /// Like [`Edges::closure`], along the edges that `counts` accepts.
    fn closure_along(
        &self,
        mut start: Vec<&'a Entry>,
        counts: impl Fn(&Entry, &Entry) -> bool,
    ) -> BTreeMap<u32, &'a Entry> {
        let mut found = BTreeMap::new();
        while let Some(entry) = start.pop() {
            if found.insert(entry.id, entry).is_none() {
                start.extend(self.of(entry).iter().filter(|to| counts(entry, to)));
            }
        }
        found
    }
}

struct Planner<'a> {
    dump: &'a Dump,
    superusers: &'a BTreeSet<String>,
    dependencies: Edges<'a>,
    parents: Edges<'a>,
    children: Edges<'a>,
    /// Leads to the entries that cannot be loaded without this one.
    users: Edges<'a>,
    relations: Vec<&'a Entry>,
    /// The names of the schemas, by their lower case.
    schemas: BTreeMap<String, &'a str>,
    /// The superusers' tables, checks and materialized views whose rows may depend on any relation.
    searchers: BTreeMap<u32, &'a Entry>,
}

impl<'a> Planner<'a> {
    fn new(entries: &'a [Entry], dump: &'a Dump, superusers: &'a BTreeSet<String>) -> Planner<'a> {
        let by_id: BTreeMap<_, _> = entries.iter().map(|it| (it.id, it)).collect();
        let (mut relations, mut by_name) = (BTreeMap::new(), BTreeMap::<_, Vec<_>>::new());
        let has_name = |it: &&Entry| {
            it.is_creation()
                || it.is(&INERT) && it.section == Section::PreData && !it.schema.is_empty()
        };
        for entry in entries.iter().filter(has_name) {
            relations.extend(entry.is(&RELATIONS).then_some((entry.oid, entry)));
            let alike = by_name.entry(entry.name().to_lowercase()).or_default();
            alike.push(entry);
        }
        let [mut dependencies, mut parents, mut children, mut users] =
            [(); 4].map(|()| Edges::default());
        for entry in entries {
            let mut used: Vec<&Entry> = (entry.depends_on.iter())
                .filter_map(|id| by_id.get(id).copied())
                .collect();
            // Each word that a superuser has quoted counts as a reference, so that its object waits for what it needs.
            if superusers.contains(&entry.owner) {
                let words = words(&entry.quoted_text());
                used.extend(words.iter().filter_map(|it| by_name.get(it)).flatten());
            }
            for used in used {
                dependencies.add(entry, used);
                users.add(used, entry);
                // A view in a cycle of dependencies is a placeholder until it has its rule.
                if entry.kind == "RULE" && used.kind == "VIEW" && entry.is_part_of(used) {
                    dependencies.add(used, entry);
                    users.add(entry, used);
                }
            }
        }
        for (child, parent) in &dump.links {
            if let Some((child, parent)) = relations.get(child).zip(relations.get(parent)) {
                parents.add(child, parent);
                children.add(parent, child);
                // A statement on a table also acts on its children.
                users.add(child, parent);
                users.add(parent, child);
            }
        }
        let schemas = entries.iter().filter(|it| it.kind == "SCHEMA");
        let schemas = schemas.map(|it| it.tag.as_str()).chain(["public"]);
        let is_trusted = |it: &Entry| superusers.contains(&it.owner);
        let has_rows = |it: &Entry| it.is(&["CHECK CONSTRAINT", "MATERIALIZED VIEW", "TABLE"]);
        let searching = entries.iter().filter(|it| is_trusted(it) && it.searches());
        let mut searchers = users.closure_along(searching.collect(), |from, to| {
            !has_rows(from) && is_trusted(to)
        });
        searchers.retain(|_, it| has_rows(it));
        Planner {
            relations: relations.into_values().collect(),
            schemas: schemas.map(|it| (it.to_lowercase(), it)).collect(),
            searchers,
            dump,
            superusers,
            dependencies,
            parents,
            children,
            users,
        }
    }

    fn is_ordinary(&self, entry: &Entry) -> bool {
        !entry.owner.is_empty() && !self.superusers.contains(&entry.owner)
    }

    /// Whether these entries are loaded in a moment.
    fn is_small(&self, entries: &[&'a Entry]) -> bool {
        let used = entries.iter().flat_map(|it| self.dependencies.of(it));
        let tables = used.copied().filter(|it| it.kind == "TABLE").collect();
        let tables = self.children.closure(tables).into_values();
        let sizes = tables
            .flat_map(|it| self.users.of(it))
            .map(|it| it.data_size);
        entries.len() <= MAX_CREATED_OBJECTS && sizes.sum::<u64>() <= SMALL_DATA_BYTES
    }

    /// What a superuser's entry uses, directly or not. Anyone can mention any object, so an ordinary role's object leads only to others of that role.
    fn reach(&self, entry: &'a Entry) -> Vec<&'a Entry> {
        let counts = |from: &Entry, to: &Entry| !self.is_ordinary(from) || from.owner == to.owner;
        let used = self.dependencies.of(entry).to_vec();
        let mut reached =
            Vec::from_iter(self.dependencies.closure_along(used, counts).into_values());
        if let Destination::ExistingDatabase { surroundings, .. } = &self.dump.destination {
            let tables: BTreeSet<u32> = reached.iter().chain([&entry]).map(|it| it.oid).collect();
            let around = surroundings.iter().filter(|it| tables.contains(&it.table));
            reached.extend(around.map(|it| &it.object));
        }
        reached
    }

    /// Returns `None` if the superuser may load the entry even after code of an ordinary role has run.
    fn rights(&self, entry: &'a Entry) -> Option<Rights<'a>> {
        // The checks of domains cannot be turned off in a database that has clients.
        let is_new = matches!(self.dump.destination, Destination::NewDatabase { .. });
        let is_inert = entry.is(&INERT) || entry.kind == "ROW SECURITY" && !self.is_ordinary(entry);
        if is_inert || is_new && entry.is_only_parsed() {
            return None;
        }
        let used = self.dependencies.of(entry);
        // Older releases name no owner for the attachment of an index.
        let mut owners = (std::iter::once(&entry).chain(used)).map(|it| it.owner.as_str());
        let owner = owners.find(|it| !it.is_empty()).unwrap_or_default();
        let is_stand_in = self.superusers.contains(owner);
        let wholes: Vec<&Entry> = (used.iter().copied())
            .filter(|it| entry.is_part_of(it) && (is_stand_in || it.owner == owner))
            .collect();
        let mut borrowed = match entry.kind.as_str() {
            "TABLE DATA" => Vec::new(),
            "TABLE" | "FOREIGN TABLE" => self.parents.of(entry).to_vec(),
            "TABLE ATTACH" | "INDEX ATTACH" => used
                .iter()
                .copied()
                .filter(|it| it.is(&RELATIONS))
                .collect(),
            "CHECK CONSTRAINT" | "FK CONSTRAINT" | "TRIGGER" => {
                let family = self.children.closure(wholes.clone());
                family.into_values().collect()
            }
            _ => wholes.clone(),
        };
        borrowed.retain(|it| is_stand_in || it.owner != owner);
        let (mut grants, member_of) = match is_stand_in {
            false => (self.grants(entry, used, &wholes), BTreeSet::from([owner])),
            true => self.lent_to_stand_in(entry, wholes),
        };
        grants.extend(borrowed.iter().map(|it| it.grant("USAGE", Class::Schema)));
        if let Destination::ExistingDatabase { used_schemas, .. } = &self.dump.destination {
            let own = used_schemas.iter().filter(|(user, _)| user == owner);
            grants.extend(own.map(|(_, schema)| Grant {
                schema,
                ..entry.grant("USAGE", Class::Schema)
            }));
        }
        Some(Rights {
            owner,
            is_stand_in,
            member_of,
            borrowed,
            grants,
        })
    }

    /// Returns the privileges and the memberships with which the code that a superuser's entry calls can do its work.
    fn lent_to_stand_in(
        &self,
        entry: &'a Entry,
        wholes: Vec<&'a Entry>,
    ) -> (BTreeSet<Grant<'a>>, BTreeSet<&'a str>) {
        let reached = self.reach(entry);
        // The rows of some partitions are loaded through their root.
        let wholes = Vec::from_iter(self.parents.closure(wholes).into_values());
        let (mut grants, mut member_of) = (self.grants(entry, &reached, &wholes), BTreeSet::new());
        // PostgreSQL checks a foreign key as the owner of the other table, unless the role may read that.
        let reads = entry.kind != "FK CONSTRAINT";
        let searches = |it: &&Entry| self.searchers.contains_key(&it.id);
        if entry.is(&["CHECK CONSTRAINT", "MATERIALIZED VIEW DATA", "TABLE DATA"])
            && wholes.iter().chain([&entry]).any(searches)
        {
            for relation in &self.relations {
                grants.insert(relation.grant("USAGE", Class::Schema));
                grants.insert(relation.grant("SELECT", Class::Table));
            }
        }
        for used in reached {
            if used.is(&ROUTINES) && !self.is_ordinary(used) {
                grants.extend(self.named_schemas(used));
            }
            if used.is(&["AGGREGATE", "FUNCTION"]) {
                grants.insert(used.grant("EXECUTE", Class::Function));
            } else if reads && used.is(&RELATIONS) {
                grants.insert(used.grant("SELECT", Class::Table));
            }
            if reads && self.is_ordinary(used) && (used.is(&ROUTINES) || used.kind == "VIEW") {
                member_of.insert(used.owner.as_str());
            }
        }
        (grants, member_of)
    }

    /// Returns `USAGE` on each schema that the entry's definition names.
    fn named_schemas(&self, entry: &'a Entry) -> Vec<Grant<'a>> {
        let words = words(&entry.definition);
        let named = words.iter().filter_map(|it| self.schemas.get(it).copied());
        named
            .map(|schema| Grant {
                schema,
                ..entry.grant("USAGE", Class::Schema)
            })
            .collect()
    }

    /// Returns the privileges that the entry's own statement needs.
    fn grants(
        &self,
        entry: &'a Entry,
        used: &[&'a Entry],
        wholes: &[&'a Entry],
    ) -> BTreeSet<Grant<'a>> {
        let mut grants = BTreeSet::from([entry.grant("USAGE", Class::Schema)]);
        grants
            .extend((entry.section != Section::Data).then(|| entry.grant("CREATE", Class::Schema)));
        grants.extend(wholes.iter().filter_map(|it| match entry.kind.as_str() {
            "TABLE DATA" => Some(it.grant("INSERT", Class::Table)),
            "TRIGGER" => Some(it.grant("TRIGGER", Class::Table)),
            _ => None,
        }));
        for used in used {
            grants.insert(used.grant("USAGE", Class::Schema));
            if used.kind == "EXTENSION" {
                grants.extend(self.named_schemas(used));
            }
            grants.extend(match (entry.kind.as_str(), used.kind.as_str()) {
                (_, "DOMAIN" | "TYPE") => Some(used.grant("USAGE", Class::Type)),
                ("FOREIGN TABLE", "SERVER") => Some(used.grant("USAGE", Class::Server)),
                ("FK CONSTRAINT", "TABLE") => Some(used.grant("REFERENCES", Class::Table)),
                ("TRIGGER", "FUNCTION") if self.dump.links.contains(&(entry.oid, used.oid)) => {
                    Some(used.grant("EXECUTE", Class::Function))
                }
                _ => None,
            });
        }
        grants
    }
}

pub(super) fn plan<'a>(
    entries: &'a [Entry],
    dump: &'a Dump,
    superusers: &'a BTreeSet<String>,
) -> Plan<'a> {
    let planner = Planner::new(entries, dump, superusers);
    let is_code = |entry: &Entry| planner.is_ordinary(entry) && !entry.is(&CODELESS);
    let has_code = entries.iter().any(is_code);
    // Row security would hide rows from the constraints that are checked later.
    let needs_all =
        |entry: &Entry| entry.kind == "ROW SECURITY" || planner.searchers.contains_key(&entry.id);
    let waits = |entry: &&Entry| match dump.destination {
        Destination::NewDatabase { .. } => is_code(entry) || has_code && needs_all(entry),
        // Ordinary roles have their code in it already.
        Destination::ExistingDatabase { .. } => true,
    };
    let waiting = planner
        .users
        .closure(entries.iter().filter(waits).collect());
    let finals = planner
        .users
        .closure(entries.iter().filter(|it| it.is(&FINAL)).collect());
    let (mut first, mut rest, mut last) = (Vec::new(), Vec::new(), Vec::new());
    for entry in entries {
        if finals.contains_key(&entry.id) {
            last.push(entry);
        } else if waiting.contains_key(&entry.id) {
            rest.push(entry);
        } else {
            append(&mut first, entry, None);
        }
    }
    rest.extend(last);
    let mut rest = completion::complete_small_tables(&planner, batches(&planner, rest));
    for batch in first.iter_mut().chain(&mut rest) {
        batch.is_small = planner.is_small(&batch.entries);
    }
    Plan { first, rest }
}

fn batches<'a>(planner: &Planner<'a>, mut ordered: Vec<&'a Entry>) -> Vec<Batch<'a>> {
    for alike in ordered.chunk_by_mut(|a, b| a.kind == b.kind && a.is(&UNORDERED)) {
        // A superuser's entry is here because it may need an ordinary role's.
        alike.sort_by_key(|entry| (!planner.is_ordinary(entry), &entry.owner));
    }
    let (mut batches, mut waiting) = (Vec::<Batch<'_>>::new(), Vec::<&Entry>::new());
    for entry in ordered {
        let rights = planner.rights(entry);
        if rights.is_none() && entry.is(&TRAILING) {
            waiting.push(entry);
            continue;
        }
        let is_held_up = waiting.iter().any(|it| entry.depends_on.contains(&it.id));
        let may_overtake = rights.is_some()
            && !is_held_up
            && (batches.last()).is_some_and(|last| last.takes(entry, rights.as_ref()));
        if !may_overtake {
            for entry in waiting.drain(..) {
                append(&mut batches, entry, None);
            }
        }
        append(&mut batches, entry, rights);
    }
    for entry in waiting {
        append(&mut batches, entry, None);
    }
    batches
}

impl Batch<'_> {
    /// Whether the batch refreshes materialized views. It then does nothing else.
    pub(super) fn fills_views(&self) -> bool {
        self.entries.iter().all(|it| it.is_refresh())
    }

    /// Whether several sessions save more than it costs to open them. The size of a materialized view is not known.
    pub(super) fn gains_from_jobs(&self) -> bool {
        self.section != Section::PreData && (!self.is_small || self.fills_views())
    }

    fn takes(&self, entry: &Entry, rights: Option<&Rights<'_>>) -> bool {
        let is_full = self.section == Section::PreData && self.entries.len() >= MAX_CREATED_OBJECTS;
        self.section == entry.section
            && self.fills_views() == entry.is_refresh()
            && match (&self.rights, rights) {
                (None, None) => true,
                (Some(ours), Some(its)) => {
                    ours.owner == its.owner
                        && ours.are_shareable()
                        && its.are_shareable()
                        && !is_full
                }
                (None, Some(_)) | (Some(_), None) => false,
            }
    }
}

fn append<'a>(batches: &mut Vec<Batch<'a>>, entry: &'a Entry, rights: Option<Rights<'a>>) {
    match batches.last_mut() {
        Some(last) if last.takes(entry, rights.as_ref()) => {
            last.entries.push(entry);
            if let Some((ours, its)) = last.rights.as_mut().zip(rights) {
                ours.grants.extend(its.grants);
            }
        }
        Some(_) | None => batches.push(Batch {
            section: entry.section,
            entries: vec![entry],
            rights,
            is_small: false,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each line is an entry's kind, name, owner and definition, and the lines on which it depends. The definition of rows is their size.
    /// Returns each batch as `role: names`.
    fn planned(lines: &[(&str, &str, &str, &str, &[u32])]) -> Vec<String> {
        let entries = lines.iter().zip(0..).map(|(line, id)| Entry {
            id,
            kind: line.0.to_owned(),
            tag: line.1.to_owned(),
            owner: line.2.to_owned(),
            definition: line.3.to_owned(),
            depends_on: line.4.to_vec(),
            section: match line.0 {
                "TABLE DATA" => Section::Data,
                "CONSTRAINT" | "FK CONSTRAINT" => Section::PostData,
                _ => Section::PreData,
            },
            data_size: line.3.parse().unwrap_or_default(),
            ..Entry::default()
        });
        let entries: Vec<Entry> = entries.collect();
        let dump = Dump {
            directory: "/nonexistent".into(),
            links: BTreeSet::new(),
            destination: Destination::NewDatabase { replaces: false },
        };
        let superusers = BTreeSet::from(["postgres".to_owned()]);
        let shown = |batch: &Batch<'_>| {
            let role = match &batch.rights {
                None => "superuser".to_owned(),
                Some(rights) => {
                    let own = if rights.is_stand_in {
                        "nobody"
                    } else {
                        rights.owner
                    };
                    let borrowed = rights.borrowed.iter().map(|it| format!(" with {}", it.tag));
                    own.to_owned() + &borrowed.collect::<String>()
                }
            };
            let tags: Vec<&str> = batch.entries.iter().map(|it| it.tag.as_str()).collect();
            format!("{role}: {}", tags.join(", "))
        };
        let Plan { first, rest } = plan(&entries, &dump, &superusers);
        first.iter().chain(&rest).map(shown).collect()
    }

    #[test]
    fn the_superuser_evaluates_nothing_once_an_ordinary_role_has_code() {
        let batches = planned(&[
            ("FUNCTION", "theirs()", "ann", "", &[]),
            (
                "FUNCTION",
                "ours()",
                "postgres",
                "SELECT public.THEIRS()",
                &[],
            ),
            ("TABLE", "plain", "postgres", "", &[]),
            ("TABLE", "checked", "postgres", "", &[1]),
            ("INDEX", "by_name", "postgres", "", &[3]),
            ("KIND OF THE FUTURE", "new", "ann", "", &[]),
            ("EVENT TRIGGER", "watching", "postgres", "", &[]),
            ("INDEX", "by_id", "postgres", "", &[2]),
        ]);
        let wanted = [
            "superuser: plain, by_id",
            "superuser: theirs(), ours()",
            "nobody: checked",
            "nobody with checked: by_name",
            "ann: new",
            "superuser: watching",
        ];
        assert_eq!(batches, wanted);
    }

    #[test]
    fn small_tables_without_code_are_completed_in_the_batch_that_creates_them() {
        let batches = planned(&[
            ("FUNCTION", "f()", "cat", "", &[]),
            ("TABLE", "a", "ann", "", &[]),
            ("TABLE", "b", "bob", "", &[]),
            ("TABLE", "c", "cat", "", &[0]),
            ("TABLE DATA", "a", "ann", "100", &[1]),
            ("TABLE DATA", "b", "bob", "100000000", &[2]),
            ("TABLE DATA", "c", "cat", "100", &[3]),
            ("CONSTRAINT", "a key", "ann", "", &[1]),
            ("FK CONSTRAINT", "a to_b", "ann", "", &[1, 2]),
        ]);
        let wanted = [
            "superuser: f()",
            "ann: a, a, a key",
            "bob: b",
            "cat: c",
            "bob: b",
            "cat: c",
            "ann: a to_b",
        ];
        assert_eq!(batches, wanted);
    }

    #[test]
    fn rows_wait_for_a_check_that_calls_anything() {
        for (check, waits) in [
            ("((n > 0) AND (n < 9))", false),
            ("((to_regclass(n) IS NOT NULL))", true),
        ] {
            let definition = format!(
                "CREATE TABLE a (n numeric(9,2) DEFAULT pi(), CONSTRAINT c CHECK {check});"
            );
            let batches = planned(&[
                ("TABLE", "a", "ann", &definition, &[]),
                ("TABLE", "b", "bob", "", &[]),
                ("TABLE DATA", "a", "ann", "100", &[0]),
            ]);
            assert_eq!(batches[0] == "ann: a", waits, "{batches:?}");
        }
    }

    #[test]
    fn privileges_are_in_place_before_another_owner_runs_anything() {
        let batches = planned(&[
            ("TABLE", "a", "ann", "", &[]),
            ("ACL", "TABLE a", "ann", "", &[0]),
            ("SEQUENCE", "s", "ann", "", &[0]),
            ("TABLE", "b", "ann", "", &[]),
            ("TABLE", "c", "ann", "", &[2]),
            ("ACL", "TABLE c", "ann", "", &[4]),
            ("TABLE", "d", "bob", "", &[]),
            // A constant of the type `regclass` makes an index depend on any table.
            ("INDEX", "greedy", "bob", "", &[0, 6]),
        ]);
        let wanted = [
            "ann: a, b, s",
            "superuser: TABLE a",
            "ann: c",
            "superuser: TABLE c",
            "bob: d, greedy",
        ];
        assert_eq!(batches, wanted);
    }
}

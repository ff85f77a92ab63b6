//! Decides with which rights each entry of a dump is loaded, and groups the entries into batches.
//!
//! The superuser loads only what is known to evaluate nothing, and those of its own objects that reach nothing of an ordinary role. All other
//! entries, including kinds that are not known here, are loaded with the rights of their owner.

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

const RELATIONS: [&str; 4] = ["FOREIGN TABLE", "MATERIALIZED VIEW", "TABLE", "VIEW"];
const ROUTINES: [&str; 3] = ["AGGREGATE", "FUNCTION", "PROCEDURE"];

/// The objects of a batch go to their owner in one transaction, which locks them all.
const MAX_CREATED_OBJECTS: usize = 500;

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
}

impl Entry {
    fn is(&self, kinds: &[&str]) -> bool {
        kinds.contains(&self.kind.as_str())
    }

    /// Whether this entry makes an object with an owner of its own.
    pub(super) fn is_creation(&self) -> bool {
        self.is(&RELATIONS) || self.is(&ROUTINES) || self.is(&["DOMAIN", "STATISTICS"])
    }

    /// A routine's expressions are its defaults, its initial state and a body in standard SQL. If one of the words stands in a name or a quoted body,
    /// the routine is merely created with fewer rights.
    fn is_inert(&self) -> bool {
        let has = |words: &str| self.definition.contains(words);
        let has_parsed_body = || has("LANGUAGE sql") && (has("BEGIN ATOMIC") || has(" RETURN "));
        match self.is(&ROUTINES) {
            true => !has(" DEFAULT ") && !has("INITCOND") && !has_parsed_body(),
            false => self.is(&INERT),
        }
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
            Class::Function | Class::Server | Class::Table | Class::Type => self.name(),
        };
        Grant {
            privilege,
            class,
            schema: &self.schema,
            name,
        }
    }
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
    fn closure(&self, mut start: Vec<&'a Entry>) -> BTreeMap<u32, &'a Entry> {
        let mut found = BTreeMap::new();
        while let Some(entry) = start.pop() {
            if found.insert(entry.id, entry).is_none() {
                start.extend(self.of(entry));
            }
        }
        found
    }
}

struct Planner<'a> {
    destination: &'a Destination,
    superusers: &'a BTreeSet<String>,
    dependencies: Edges<'a>,
    parents: Edges<'a>,
    children: Edges<'a>,
    /// The entries that can evaluate something that an ordinary role has written.
    exposed: BTreeMap<u32, &'a Entry>,
}

impl<'a> Planner<'a> {
    fn new(entries: &'a [Entry], dump: &'a Dump, superusers: &'a BTreeSet<String>) -> Planner<'a> {
        let by_id: BTreeMap<_, _> = entries.iter().map(|it| (it.id, it)).collect();
        let (mut relations, mut by_name) = (BTreeMap::new(), BTreeMap::<_, Vec<_>>::new());
        for entry in entries.iter().filter(|it| it.is_creation()) {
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
            // PostgreSQL does not record what a quoted body refers to, so each word in a superuser's counts as a reference.
            if entry.is(&ROUTINES) && superusers.contains(&entry.owner) {
                let text = entry.definition.to_lowercase();
                let words = text.split(|c: char| !c.is_alphanumeric() && c != '_');
                let words = words.chain(text.split('"')).collect::<BTreeSet<_>>();
                used.extend(words.into_iter().filter_map(|it| by_name.get(it)).flatten());
            }
            for used in used {
                dependencies.add(entry, used);
                users.add(used, entry);
            }
        }
        for (child, parent) in &dump.inheritance {
            if let Some((child, parent)) = relations.get(child).zip(relations.get(parent)) {
                parents.add(child, parent);
                children.add(parent, child);
                // A statement on a table also acts on its children.
                users.add(child, parent);
            }
        }
        let of_ordinary_roles = entries.iter().filter(|it| {
            !it.owner.is_empty()
                && !superusers.contains(&it.owner)
                && !it.is(&["DATABASE", "SCHEMA", "SEQUENCE"])
        });
        Planner {
            destination: &dump.destination,
            superusers,
            exposed: users.closure(of_ordinary_roles.collect()),
            dependencies,
            parents,
            children,
        }
    }

    /// Returns `None` if the superuser may load the entry.
    fn rights(&self, entry: &'a Entry) -> Option<Rights<'a>> {
        let used = self.dependencies.of(entry);
        // Older releases name no owner for the attachment of an index.
        let mut owners = (std::iter::once(&entry).chain(used)).map(|it| it.owner.as_str());
        let owner = owners.find(|it| !it.is_empty()).unwrap_or_default();
        let is_stand_in = self.superusers.contains(owner);
        let is_exposed = match self.destination {
            Destination::NewDatabase { .. } => self.exposed.contains_key(&entry.id),
            // Its types and functions may have been replaced since the dump.
            Destination::ExistingDatabase { .. } => true,
        };
        if entry.is_inert() || is_stand_in && !is_exposed {
            return None;
        }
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
        let mut grants = self.grants(entry, &wholes, is_stand_in);
        grants.extend(borrowed.iter().map(|it| it.grant("USAGE", Class::Schema)));
        if let Destination::ExistingDatabase { used_schemas } = self.destination {
            let own = used_schemas.iter().filter(|(user, _)| user == owner);
            grants.extend(own.map(|(_, schema)| Grant {
                schema,
                ..entry.grant("USAGE", Class::Schema)
            }));
        }
        Some(Rights {
            owner,
            is_stand_in,
            borrowed,
            grants,
        })
    }

    fn grants(
        &self,
        entry: &'a Entry,
        wholes: &[&'a Entry],
        is_stand_in: bool,
    ) -> BTreeSet<Grant<'a>> {
        let mut grants = BTreeSet::from([entry.grant("USAGE", Class::Schema)]);
        grants
            .extend((entry.section != Section::Data).then(|| entry.grant("CREATE", Class::Schema)));
        let (mut used, mut wholes) = (self.dependencies.of(entry).to_vec(), wholes.to_vec());
        if is_stand_in {
            used = self.dependencies.closure(used).into_values().collect();
            // The rows of some partitions are loaded through their root.
            wholes = self.parents.closure(wholes).into_values().collect();
        }
        grants.extend(wholes.iter().filter_map(|it| match entry.kind.as_str() {
            "TABLE DATA" => Some(it.grant("INSERT", Class::Table)),
            "TRIGGER" => Some(it.grant("TRIGGER", Class::Table)),
            _ => None,
        }));
        for used in used {
            grants.insert(used.grant("USAGE", Class::Schema));
            grants.extend(match (entry.kind.as_str(), used.kind.as_str()) {
                (_, "DOMAIN" | "TYPE") => Some(used.grant("USAGE", Class::Type)),
                ("FOREIGN TABLE", "SERVER") => Some(used.grant("USAGE", Class::Server)),
                ("FK CONSTRAINT", "TABLE") => Some(used.grant("REFERENCES", Class::Table)),
                // Anyone can mention a function or a table in a view, so a mention gives an ordinary role no right to use it.
                (kind, "AGGREGATE" | "FUNCTION") if is_stand_in || kind == "TRIGGER" => {
                    Some(used.grant("EXECUTE", Class::Function))
                }
                ("MATERIALIZED VIEW DATA", _) if is_stand_in && used.is(&RELATIONS) => {
                    Some(used.grant("SELECT", Class::Table))
                }
                _ => None,
            });
        }
        grants
    }
}

/// Returns the batches in the order in which they are loaded.
pub(super) fn batches<'a>(
    entries: &'a [Entry],
    dump: &'a Dump,
    superusers: &'a BTreeSet<String>,
) -> Vec<Batch<'a>> {
    let planner = Planner::new(entries, dump, superusers);
    let mut ordered: Vec<&Entry> = entries.iter().collect();
    for alike in ordered.chunk_by_mut(|a, b| a.kind == b.kind && a.is(&UNORDERED)) {
        alike.sort_by_key(|entry| &entry.owner);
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
    fn takes(&self, entry: &Entry, rights: Option<&Rights<'_>>) -> bool {
        let is_full = self.section == Section::PreData && self.entries.len() >= MAX_CREATED_OBJECTS;
        self.section == entry.section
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
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each line is an entry's kind, name, owner and definition, and the lines on which it depends. Returns each batch as `role: names`.
    fn planned(lines: &[(&str, &str, &str, &str, &[u32])]) -> Vec<String> {
        let entries = lines.iter().zip(0..).map(|(line, id)| Entry {
            id,
            kind: line.0.to_owned(),
            tag: line.1.to_owned(),
            owner: line.2.to_owned(),
            definition: line.3.to_owned(),
            depends_on: line.4.to_vec(),
            ..Entry::default()
        });
        let entries: Vec<Entry> = entries.collect();
        let dump = Dump {
            directory: "/nonexistent".into(),
            inheritance: BTreeSet::new(),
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
        let batches = batches(&entries, &dump, &superusers);
        batches.iter().map(shown).collect()
    }

    #[test]
    fn the_superuser_loads_nothing_that_reaches_an_ordinary_roles_code() {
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
        ]);
        let wanted = [
            "superuser: theirs(), ours(), plain",
            "nobody: checked",
            "nobody with checked: by_name",
            "ann: new",
        ];
        assert_eq!(batches, wanted);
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
            "ann: a, b",
            "superuser: TABLE a, s",
            "ann: c",
            "superuser: TABLE c",
            "bob: d, greedy",
        ];
        assert_eq!(batches, wanted);
    }
}

//! Lets the batch that creates small tables also fill and index them. A batch costs a role and a run of `pg_restore`, which is most of the work for a
//! database with hundreds of owners.
//!
//! A dump has all definitions before any rows, because code may need objects that its entry does not name. So only entries that reach no code are
//! loaded early, and only if the batch's role needs no further privilege for them.

use std::collections::{BTreeMap, BTreeSet};

use super::{Batch, Class, Entry, Grant, Planner, RELATIONS, ROUTINES, Section, words};

/// The kinds that complete a table. None of them changes what a later statement does.
const PARTS: [&str; 7] = [
    "CONSTRAINT",
    "DEFAULT",
    "FK CONSTRAINT",
    "INDEX",
    "SEQUENCE",
    "SEQUENCE OWNED BY",
    "TABLE DATA",
];

/// The types whose values name an object, which must exist when they are loaded.
const REFERENCE_TYPES: [&str; 9] = [
    "regclass",
    "regcollation",
    "regconfig",
    "regdictionary",
    "regoper",
    "regoperator",
    "regproc",
    "regprocedure",
    "regtype",
];

pub(super) fn complete_small_tables<'a>(
    planner: &Planner<'a>,
    batches: Vec<Batch<'a>>,
) -> Vec<Batch<'a>> {
    let all = || batches.iter().flat_map(|it| it.entries.iter().copied());
    let mut completion = Completion {
        planner,
        unloaded: all().enumerate().map(|(at, it)| (it.id, at)).collect(),
    };
    let mut completed = Vec::new();
    for mut batch in batches {
        (batch.entries).retain(|it| completion.unloaded.remove(&it.id).is_some());
        let whole = [batch.entries.clone(), completion.parts_of(&batch)].concat();
        if planner.is_small(&whole) {
            for entry in &whole {
                completion.unloaded.remove(&entry.id);
            }
            batch.entries = whole;
        }
        completed.extend((!batch.entries.is_empty()).then_some(batch));
    }
    completed
}

struct Completion<'a, 'b> {
    planner: &'b Planner<'a>,
    /// The IDs of the entries in later batches, each with its place in their order.
    unloaded: BTreeMap<u32, usize>,
}

impl<'a> Completion<'a, '_> {
    /// The later entries that can be loaded at the end of this batch, in their order.
    fn parts_of(&self, batch: &Batch<'a>) -> Vec<&'a Entry> {
        let planner = self.planner;
        let Some(rights) = (batch.rights.as_ref())
            .filter(|it| it.are_shareable() && batch.section == Section::PreData)
        else {
            return Vec::new();
        };
        // The rows of a partition may be loaded through another table.
        let is_single =
            |it: &Entry| planner.parents.of(it).is_empty() && planner.children.of(it).is_empty();
        let tables = batch.entries.iter().copied();
        let tables = Vec::from_iter(tables.filter(|it| it.kind == "TABLE" && is_single(it)));
        let names = BTreeSet::from_iter(tables.iter().map(|it| (&*it.schema, &*it.tag)));
        let is_granted = |it: &Grant<'_>| {
            rights.grants.contains(it)
                || it.class == Class::Table && names.contains(&(it.schema, it.name))
        };
        let needs_no_more = |entry: &'a Entry| {
            entry.owner == rights.owner
                && (planner.rights(entry))
                    .is_none_or(|it| it.are_shareable() && it.grants.iter().all(is_granted))
        };

        let mut in_batch = BTreeSet::from_iter(tables.iter().map(|it| it.id));
        let found = planner.users.closure_along(tables, |_, to| to.is(&PARTS));
        let mut found = Vec::from_iter(
            found
                .into_values()
                .filter(|it| self.unloaded.contains_key(&it.id)),
        );
        found.sort_by_key(|it| self.unloaded.get(&it.id));
        found.retain(|entry| {
            let used = planner.dependencies.of(entry);
            let is_there = |it: &&Entry| {
                in_batch.contains(&it.id)
                    || !it.is(&RELATIONS) && !self.unloaded.contains_key(&it.id)
            };
            let is_early =
                used.iter().all(is_there) && needs_no_more(entry) && self.names_all_it_needs(entry);
            if is_early {
                in_batch.insert(entry.id);
            } else if entry.section == Section::Data {
                // Constraints do not name the rows that they need.
                in_batch.retain(|id| !entry.depends_on.contains(id));
            }
            is_early
        });
        found
    }

    fn names_all_it_needs(&self, entry: &'a Entry) -> bool {
        // The dump names the object of a constant such as `'orders_id_seq'::regclass`.
        let has_references = |it: &Entry| {
            let words = words(&it.definition.replace("'::reg", ""));
            REFERENCE_TYPES.iter().any(|it| words.contains(*it))
        };
        // Only a check may call a function that is not immutable, such as `to_regclass`. The checks are at the end of a definition.
        let calls_in_check = |it: &Entry| {
            let checks = it.definition.split_once("CHECK ").unwrap_or_default().1;
            let mut before_brackets = checks.split('(').rev().skip(1);
            before_brackets.any(|it| !it.is_empty() && !it.ends_with(' '))
        };
        let mut reached = self.planner.dependencies.closure(vec![entry]).into_values();
        !reached.any(|it| it.is(&ROUTINES) || has_references(it) || calls_in_check(it))
    }
}

//! Keeps a member from beginning a second repository in the place of the cluster's.
//!
//! A share that is not mounted leaves an empty directory at its path. A new stanza there would get WAL that the real repository never sees, and a
//! restore would return an old state. Nothing in an empty directory tells it from a new one, so the cluster remembers where it has had its stanza.
//! The store has that for members that have never seen the repository. Each member has it on its disk too, because a store can be wiped.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use howdah_core::stanza::Token;
use howdah_core::types::SystemId;
use howdah_postgres::wal::if_present;
use howdah_support::threads::spawn_blocking_with;
use howdah_view::backups::inventory::Inventory;
use serde::Deserialize;
use sha2::{Digest as _, Sha256};

use crate::options::Address;
use crate::pgbackrest::{self, selection};

/// The member's own record, in its work directory.
const FILE: &str = "places.json";
/// The record as releases before 0.5 have stored it. It counts until [`FILE`] exists.
const EARLIER_FILE: &str = "directories.json";

/// A directory that has had the stanza, in [`EARLIER_FILE`].
#[derive(Deserialize)]
struct EarlierDirectory {
    path: String,
    inode: u64,
    cluster: String,
}

/// The data whose stanza is looked for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Data<'a> {
    pub system_id: &'a SystemId,
    /// The data before its last upgrade, whose places are still this cluster's.
    pub predecessor: Option<&'a SystemId>,
}

/// What a reading of the repositories shows.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Survey {
    /// The configured places that have had the stanza. One that has left the settings is forgotten.
    pub places: BTreeSet<Token>,
    /// The repositories among them that lack it now, each with a sentence for users.
    pub missing: Vec<(u32, String)>,
}

/// Compares `inventory` with the places in the store and on this member's disk, and updates the latter.
pub(crate) async fn survey(
    address: &Address,
    inventory: &Inventory,
    data: Data<'_>,
    stored: &BTreeSet<Token>,
) -> io::Result<Survey> {
    let numbers = (inventory.repositories.iter().map(|it| it.number))
        .chain(inventory.unrelated.keys().copied());
    let numbers = Vec::from_iter(numbers);
    let reading = spawn_blocking_with(address, move |address| {
        let locate = |it: &u32| Ok((*it, selection::location(address, *it)?));
        let locations: io::Result<Vec<_>> = numbers.iter().map(locate).collect();
        let own = read(&address.directory().join(FILE))?;
        let earlier = match own {
            Some(_) => BTreeSet::new(),
            None => read_earlier(&address.directory().join(EARLIER_FILE), address.stanza())?,
        };
        Ok((locations?, own.unwrap_or_default(), earlier))
    });
    let (locations, own, earlier) = reading.await?;
    let known = own.iter().chain(&earlier).chain(stored).copied().collect();
    let survey = compare(address.stanza(), &locations, inventory, data, &known);
    if survey.places != own {
        let path = address.directory().join(FILE);
        let text = serde_json::json!(Vec::from_iter(survey.places.iter().map(|it| it.0)));
        let writing =
            spawn_blocking_with(&path, move |it| pgbackrest::place(it, &text.to_string()));
        // A full disk must not stop the backups, and the store has the places too.
        if let Err(error) = writing.await {
            tracing::warn!("cannot write {}: {error}", path.display());
        }
    }
    Ok(survey)
}

fn read(file: &Path) -> io::Result<Option<BTreeSet<Token>>> {
    let text = if_present(std::fs::read(file))?;
    let numbers = text.map(|it| serde_json::from_slice::<Vec<u64>>(&it).unwrap_or_default());
    Ok(numbers.map(|it| it.into_iter().map(Token).collect()))
}

/// The recorded directories that have been replaced, as by an empty mount point. That record lacks the stanza's name, so an unchanged directory
/// without the stanza means that the name has changed.
fn read_earlier(file: &Path, stanza: &str) -> io::Result<BTreeSet<Token>> {
    let text = if_present(std::fs::read(file))?.unwrap_or_default();
    let all: BTreeMap<u32, EarlierDirectory> = serde_json::from_slice(&text).unwrap_or_default();
    let replaced = (all.into_values())
        .filter(|it| !std::fs::metadata(&it.path).is_ok_and(|now| now.ino() == it.inode));
    Ok(replaced
        .map(|it| token("", &it.path, stanza, &it.cluster))
        .collect())
}

fn token(service: &str, path: &str, stanza: &str, system_id: impl Display) -> Token {
    let hash = Sha256::digest(format!("{service}\n{path}\n{stanza}\n{system_id}"));
    Token(hash.iter().fold(0, |all, byte| all << 8 | u64::from(*byte)))
}

fn compare(
    stanza: &str,
    locations: &[(u32, selection::Location)],
    inventory: &Inventory,
    data: Data<'_>,
    known: &BTreeSet<Token>,
) -> Survey {
    let mut survey = Survey::default();
    for (number, location) in locations {
        let token = |of: &SystemId| token(&location.service, &location.path, stanza, of);
        let there = inventory.usable().find(|it| it.number == *number);
        let has_stanza = |of| there.is_some_and(|it| it.owners().any(|owner| owner == of));
        let mut ours = [data.system_id].into_iter().chain(data.predecessor);
        if !ours.any(|it| has_stanza(it) || known.contains(&token(it))) {
            continue;
        }
        survey.places.insert(token(data.system_id));
        if there.is_some_and(|it| it.parts.is_empty()) {
            let text = format!(
                "{} lacks the stanza {stanza}, which has this cluster's backups: is it mounted? A leader keeps its WAL until the stanza is \
                 back. If it is lost for good, or this cluster is a copy that needs its own, run `patronictl backup now --new-repository`",
                location.path
            );
            survey.missing.push((*number, text));
        }
    }
    survey
}

#[cfg(test)]
mod tests {
    use howdah_view::backups::inventory::{Part, Repository};

    use super::*;

    /// What the only repository shows.
    enum Shows {
        Stanza,
        Nothing,
        Trouble,
    }

    /// `ids` are the cluster's system identifier and, after an upgrade, the one before it.
    fn look(place: (&str, &str), ids: &[&str], shows: Shows, before: &Survey) -> Survey {
        let ids = Vec::from_iter(ids.iter().map(|it| it.parse::<SystemId>().unwrap()));
        let part = Part {
            owner: Some(ids[0].clone()),
            ..Part::default()
        };
        let inventory = Inventory {
            repositories: vec![Repository {
                number: 1,
                trouble: matches!(shows, Shows::Trouble).then(String::new),
                parts: Vec::from_iter(matches!(shows, Shows::Stanza).then_some(part)),
            }],
            ..Inventory::default()
        };
        let location = selection::Location {
            service: String::new(),
            path: place.0.to_owned(),
        };
        let data = Data {
            system_id: &ids[0],
            predecessor: ids.get(1),
        };
        compare(place.1, &[(1, location)], &inventory, data, &before.places)
    }

    const PLACE: (&str, &str) = ("/backups", "demo");
    const OLD: &str = "7000000000000000001";
    const NEW: &str = "7000000000000000002";

    #[test]
    fn a_stanza_is_missed_after_an_unreadable_repository_and_an_upgrade() {
        let seen = look(PLACE, &[OLD], Shows::Stanza, &Survey::default());
        assert_eq!(seen.missing, []);
        let unreadable = look(PLACE, &[OLD], Shows::Trouble, &seen);
        assert_eq!(unreadable, seen);
        let upgraded = look(PLACE, &[NEW, OLD], Shows::Nothing, &unreadable);
        assert_eq!(upgraded.missing.len(), 1);
        assert_eq!(look(PLACE, &[NEW], Shows::Nothing, &upgraded), upgraded);
    }

    #[test]
    fn the_earlier_record_counts_only_for_a_directory_that_was_replaced() {
        let root = tempfile::tempdir().unwrap();
        let (file, path) = (
            root.path().join(EARLIER_FILE),
            root.path().to_str().unwrap(),
        );
        let inode = root.path().metadata().unwrap().ino();
        for (recorded, missing) in [(inode, 0), (inode + 1, 1)] {
            let text = serde_json::json!({"1": {"path": path, "inode": recorded, "cluster": OLD}});
            std::fs::write(&file, text.to_string()).unwrap();
            let before = Survey {
                places: read_earlier(&file, "demo").unwrap(),
                missing: Vec::new(),
            };
            let found = look((path, "demo"), &[OLD], Shows::Nothing, &before);
            assert_eq!(found.missing.len(), missing);
        }
    }

    #[test]
    fn no_stanza_is_missed_by_a_new_cluster_or_under_changed_settings() {
        let nothing = Survey::default();
        assert_eq!(look(PLACE, &[OLD], Shows::Nothing, &nothing), nothing);
        let seen = look(PLACE, &[OLD], Shows::Stanza, &nothing);
        for (place, id) in [
            (("/other", "demo"), OLD),
            (("/backups", "other"), OLD),
            (PLACE, NEW),
        ] {
            assert_eq!(look(place, &[id], Shows::Nothing, &seen), nothing);
        }
    }
}

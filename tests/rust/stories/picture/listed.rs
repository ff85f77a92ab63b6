//! The lines of a story about the members that the configuration lists.

use howdah_core::ha::observation::{Listed, Observation};
use howdah_core::member_state::{Data, Database, MemberState, RollCall, StoreCopy, WalEnd};
use howdah_core::types::{Lsn, Timeline};

use super::{MINE, OTHER, number, system_id};

/// Parses "listed", after which the members have yet to be asked, and "listed a=1000 b=away c=2000,running". This member comes first.
pub(crate) fn change(obs: &mut Observation, words: &[&str]) -> Result<(), String> {
    let mut answers = words.iter().map(|word| {
        let (host, what) = word.split_once('=').ok_or("who holds what?")?;
        Ok::<_, String>((host.to_owned(), member_state(what)?))
    });
    obs.listed = match answers.next().transpose()? {
        None => Listed::NotAsked,
        Some((host, own)) => Listed::Answered(Box::new(RollCall {
            host,
            own: own.ok_or("this member is never away")?,
            others: answers.collect::<Result<_, _>>()?,
        })),
    };
    Ok(())
}

fn member_state(text: &str) -> Result<Option<MemberState>, String> {
    let words: Vec<&str> = text.split(',').collect();
    let has = |word| words.contains(&word);
    let database = |end| {
        Data::Present(Database {
            system_id: Some(system_id(if has("other") { OTHER } else { MINE })),
            succeeds: None,
            end,
            restarted_at: has("reset").then_some(Lsn(5000)),
            is_running: has("running"),
            may_lead: !has("unable"),
        })
    };
    let data = match words[0] {
        "away" => return Ok(None),
        "unread" => Data::Unread,
        "empty" => Data::Empty,
        "unknown" => database(WalEnd::Unknown),
        "pending" => database(WalEnd::Pending),
        lsn => database(WalEnd::At(Timeline(1), Lsn(number(lsn)?))),
    };
    let store = |identity: &str, replaces: &[&str]| StoreCopy {
        identity: identity.to_owned(),
        replaces: replaces.iter().map(ToString::to_string).collect(),
        is_current: true,
        ..StoreCopy::default()
    };
    let original = has("original").then(|| store("first", &[]));
    Ok(Some(MemberState {
        data,
        store: original.or(has("survivor").then(|| store("second", &["first"]))),
        has_served: has("served"),
        ..MemberState::default()
    }))
}

//! Scenario tests (stories) for the decision core. Each describes a cluster in a few lines, and records what the core decides.
//!
//! A story starts from a healthy cluster of three, in which this member is `a`, a standby of the leader `b` (see [`Picture::calm`]). The core's
//! memory carries over from line to line. Each line changes one fact, unless it begins with one of these marks:
//!
//! - `->` calls the core and records its step, reason and text.
//! - `=>` and a member's name records that member's explanation. For this member it comes from the last decision. For the others it comes from the
//!   snapshot and their answers.
//! - `*>` records whether the last decision freezes the sessions whose commits wait.
//! - `~>` records what this member logs when the leader key has moved from `b` to the current leader.
//!
//! `HOWDAH_UPDATE=1` rewrites the recorded answers. Review the diff before committing it.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::disallowed_methods,
    clippy::panic,
    reason = "tests"
)]

mod picture;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::PathBuf;

use howdah_core::ha::decision::{Job, StopMode, StopPurpose, Write};
use howdah_core::ha::ledger::{Holder, Limit};
use howdah_core::ha::observation::JobView;
use howdah_core::ha::waiting_commits::Freeze;
use howdah_core::ha::{Decision, Memory, Step, Why, decide, explain, passed_over, track_tenure};
use howdah_core::types::Lsn;

use picture::Picture;

fn folder() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../tests/rust/stories")
}

fn files() -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = std::fs::read_dir(folder())
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "txt"))
        .collect();
    files.sort();
    files
}

/// Runs every story in one file. Returns the file's text with the current answers, and the names of the reasons that occurred.
fn tell(text: &str, file: &str) -> (String, BTreeSet<String>) {
    let mut out = String::new();
    let mut seen = BTreeSet::new();
    let (mut picture, mut memory) = (Picture::calm(), Memory::default());
    let mut last = Why::NotDecidedYet;
    for (number, line) in text.lines().enumerate() {
        if line.starts_with("==") {
            (picture, memory) = (Picture::calm(), Memory::default());
            last = Why::NotDecidedYet;
        } else if let Some(who) = line.strip_prefix("=>") {
            let who = who.split_whitespace().next().expect("whom to explain");
            writeln!(out, "=> {}", explained(&picture, &last, who)).unwrap();
            continue;
        } else if line.starts_with("*>") {
            writeln!(
                out,
                "*> waiting commits are {}",
                match memory.freeze() {
                    Freeze::AtOnce => "frozen",
                    Freeze::OnStall => "frozen if the standbys stall",
                    Freeze::Never => "not frozen",
                }
            )
            .unwrap();
            continue;
        } else if line.starts_with("~>") {
            let mut before = picture.obs.cluster().cloned().unwrap();
            before.leader = Picture::calm().obs.cluster().unwrap().leader.clone();
            let why = passed_over(&picture.obs, &before);
            let said = why.map_or_else(|| "nothing".to_owned(), |why| why.to_string());
            writeln!(out, "~> {said}").unwrap();
            continue;
        } else if line.starts_with("->") {
            let decision = picture.decide(&memory);
            memory = decision.memory.clone();
            seen.insert(reason(&decision));
            last = decision.why.clone();
            writeln!(out, "-> {}", answer(&decision)).unwrap();
            continue;
        } else if !line.trim().is_empty() && !line.starts_with('#') {
            picture
                .change(line)
                .unwrap_or_else(|error| panic!("{file}:{}: {error}: {line}", number + 1));
        }
        writeln!(out, "{line}").unwrap();
    }
    (out, seen)
}

fn explained(picture: &Picture, last: &Why, who: &str) -> String {
    let obs = &picture.obs;
    let explanation = if obs.me.as_str() == who {
        explain::own(obs, last)
    } else {
        let cluster = obs.cluster().expect("the store answers");
        let (name, member) = cluster
            .members
            .iter()
            .find(|(name, _)| name.as_str() == who)
            .expect("a member");
        let peers = obs.peers.as_deref().unwrap_or_default();
        let answer = peers
            .iter()
            .find(|peer| peer.name == *name)
            .map(|peer| peer.answer.as_ref());
        explain::of_other(cluster, member, answer)
    };
    match explanation.waits_for {
        Some(what) => format!("{} | waits for {what}", explanation.sentence),
        None => explanation.sentence,
    }
}

fn answer(decision: &Decision) -> String {
    format!(
        "{} | {} | {}",
        step(&decision.step),
        reason(decision),
        decision.why
    )
}

/// Formats a step, with members shortened to their names.
fn step(step: &Step) -> String {
    if let Step::AskPeers { targets } | Step::AskFailsafe { targets } = step {
        let verb = match step {
            Step::AskPeers { .. } => "AskPeers",
            _ => "AskFailsafe",
        };
        let names: Vec<String> = targets
            .iter()
            .map(|asked| format!("{}:{}ms", asked.name, asked.time_limit.as_millis()))
            .collect();
        return format!("{verb} {}", names.join(" "));
    }
    if let Step::Write(Write::Primaries(it)) = step {
        let reserved: Vec<u32> = it.timelines.values().map(|timeline| timeline.0).collect();
        let unleased: Vec<&str> = it.unleased.keys().map(|name| name.as_str()).collect();
        return format!(
            "Write(Primaries reserved {reserved:?} unleased {unleased:?} failsafe {:?})",
            it.failsafe_ttl
        );
    }
    let mut text = format!("{step:?}");
    for name in ["a", "b", "c"] {
        text = text.replace(
            &format!("Member {{ name: MemberName(\"{name}\"), conn_url: \"postgres://{name}\" }}"),
            name,
        );
        text = text.replace(&format!("MemberName(\"{name}\")"), name);
    }
    text
}

fn reason(decision: &Decision) -> String {
    let text = format!("{:?}", decision.why);
    text.split([' ', '{', '(']).next().unwrap().to_owned()
}

#[test]
fn stories_have_their_endings() {
    let update = std::env::var("HOWDAH_UPDATE").is_ok_and(|value| value == "1");
    let mut wrong = String::new();
    for path in files() {
        let file = path.file_name().unwrap().to_string_lossy().into_owned();
        let text = std::fs::read_to_string(&path).unwrap();
        let (now, _) = tell(&text, &file);
        if update {
            std::fs::write(&path, now).unwrap();
            continue;
        }
        for (number, (old, new)) in text.lines().zip(now.lines()).enumerate() {
            if old != new {
                writeln!(
                    wrong,
                    "{file}:{}\n  expected {old}\n  got      {new}",
                    number + 1
                )
                .unwrap();
            }
        }
    }
    assert!(
        wrong.is_empty(),
        "{wrong}\nHOWDAH_UPDATE=1 rewrites the answers"
    );
}

/// Two timelines have the same number. The WAL positions that the leader publishes must not advance the slots of a standby on the other one.
#[test]
fn positions_of_a_twin_timeline_do_not_count() {
    let (mut picture, mut memory) = (Picture::calm(), Memory::default());
    let mut counts = |lines: &[&str]| {
        for line in lines {
            picture.change(line).unwrap();
        }
        memory = decide(&picture.obs, &memory).memory;
        let cluster = picture.obs.cluster().unwrap();
        howdah_core::ha::shares_history(&picture.obs, &memory, cluster)
    };
    let opened = [
        "member b is primary on 2",
        "history 1 until 500 then b",
        "i am standby on 2 at 1200 streaming",
    ];
    assert!(counts(&opened), "it streams from the leader");
    let twin = [
        "leader c",
        "member c is primary on 2",
        "member b is replica",
        "history 1 until 400 then c",
    ];
    assert!(!counts(&twin), "c has opened timeline 2, too");
    let restarted = Memory::default();
    picture.change("i am standby on 2 at 1200").unwrap();
    let cluster = picture.obs.cluster().unwrap();
    let known = howdah_core::ha::shares_history(&picture.obs, &restarted, cluster);
    assert!(!known, "nothing shows that it is the leader's");
}

#[test]
fn a_server_that_has_given_the_key_away_may_finish_its_shutdown() {
    let mut picture = Picture::calm();
    for line in ["i am primary on 1 at 1000", "tenure 2 of a lists c"] {
        picture.change(line).unwrap();
    }
    let mut obs = picture.obs;
    let mut holder = Holder::default();
    holder.sending(obs.cluster().unwrap().tenure.as_ref().unwrap(), obs.now);
    for shut_down_at in [None, Some(Lsn(1000))] {
        let job = Job::Stop {
            mode: StopMode::Fast,
            bound: None,
            checkpoint: true,
            purpose: StopPurpose::Switchover,
        };
        obs.job = JobView::Running {
            job,
            since: obs.now,
            shut_down_at,
            cancelled: false,
        };
        track_tenure(&mut holder, &obs);
        assert_eq!(holder.limit() == Limit::Unlimited, shut_down_at.is_some());
    }
}

/// The hold on commits can begin only once a request to the store has failed.
#[test]
fn a_primary_with_unreadable_files_keeps_asking_the_store_while_it_hears_no_member() {
    let mut picture = Picture::calm();
    let lines = [
        "i am primary on 1 at 1000",
        "leader a",
        "lease from 100",
        "directory broken",
    ];
    picture.change_all(&lines).unwrap();
    let soon = picture.obs.now + std::time::Duration::from_secs(1);
    assert_eq!(picture.decide(&Memory::default()).wake_at, Some(soon));
}

/// Every variant of `Why` must occur in a story, so that no branch of the core goes untested.
#[test]
fn every_reason_has_a_story() {
    let source = include_str!("../../../src/core/ha/why.rs");
    let body = source
        .split("pub enum Why {")
        .nth(1)
        .unwrap()
        .split("\n}")
        .next()
        .unwrap();
    let all: BTreeSet<String> = body
        .lines()
        .filter(|line| {
            line.starts_with("    ") && line.chars().nth(4).is_some_and(char::is_uppercase)
        })
        .map(|line| {
            line.trim()
                .split([' ', ',', '{'])
                .next()
                .unwrap()
                .to_owned()
        })
        .collect();
    assert!(
        all.len() > 50,
        "the reasons could not be read from the source"
    );
    let mut seen: BTreeSet<String> = ["NotDecidedYet".to_owned()].into();
    for path in files() {
        let text = std::fs::read_to_string(&path).unwrap();
        seen.extend(tell(&text, &path.to_string_lossy()).1);
    }
    let missing: Vec<&String> = all.difference(&seen).collect();
    assert!(missing.is_empty(), "reasons without a story: {missing:?}");
}

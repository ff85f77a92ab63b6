//! Clusters that share one repository. Every document passes through its text.

use std::collections::BTreeSet;

use super::*;
use crate::cluster::{Fork, ForkKind, wire as store};
use crate::stanza::wire;
use crate::types::{Lsn, Revision, Segment};
use crate::wal::history::{Layout, Lineage};

const SIZE: u64 = 16 << 20;

#[derive(Default)]
struct Repository {
    record: Option<String>,
    segments: BTreeSet<Segment>,
    histories: BTreeMap<Timeline, Lineage>,
    seconds: u64,
    tokens: u64,
}

#[derive(Clone)]
struct Primary {
    store: Primaries,
    memory: Memory,
    seen: SeenAgents,
    disk: u64,
    lineage: Lineage,
    /// The segment that it writes.
    at: u64,
    may_have_competitor: bool,
}

/// A cluster that owns the stanza and has archived.
fn production() -> (Primary, Repository) {
    let mut repository = Repository::default();
    let mut primary = Primary {
        store: Primaries::default(),
        memory: Memory::default(),
        seen: SeenAgents::default(),
        disk: 1,
        lineage: Lineage::new(&[], Timeline(1)),
        at: 1,
        may_have_competitor: false,
    };
    primary.archive(&mut repository);
    (primary, repository)
}

impl Repository {
    fn record(&self) -> Option<StanzaRecord> {
        Some(wire::parse_record(self.record.as_ref()?).unwrap())
    }

    fn foreign(&self) -> Vec<String> {
        self.record().unwrap().branches["17-1"]
            .foreign
            .iter()
            .map(Foreign::to_string)
            .collect()
    }
}

impl Primary {
    fn on_disk(&self, disk: u64) -> Primary {
        Primary {
            memory: Memory::default(),
            seen: SeenAgents::default(),
            disk,
            ..self.clone()
        }
    }

    /// Reads the document of the agent on `disk` once for each of these LSNs.
    fn sees(&mut self, disk: u64, lsns: &[u64]) {
        for lsn in lsns {
            let value = &format!(r#"{{"instance": "{disk}", "xlog_location": {lsn}}}"#);
            let (key, revision, session) = ("members/db1", Revision(1), None);
            self.seen.note(&store::assemble([store::Entry {
                key,
                value,
                revision,
                session,
            }]));
        }
    }

    fn promoted(mut self, timeline: u32) -> Primary {
        self.lineage = self
            .lineage
            .begins()
            .chain([(Timeline(timeline), Lsn(self.at * SIZE + 8))])
            .collect();
        self
    }

    fn alone(&self, kind: ForkKind) -> Primary {
        let mut alone = self.on_disk(9).promoted(2);
        alone.sees(self.disk, &[1, 2]);
        alone.store.stanza.take_if(|_| kind == ForkKind::Copy);
        alone.store.fork = Some(Fork {
            id: "new".to_owned(),
            kind,
            ..Fork::default()
        });
        alone
    }

    fn round(&mut self, repository: &mut Repository, told: Option<WallTime>) -> Standing {
        let (segments, timeline) = (&repository.segments, self.lineage.timeline());
        let listing = Listing {
            name: "17-1".to_owned(),
            timelines: segments.iter().map(|it| it.timeline).collect(),
            histories: (repository
                .histories
                .clone()
                .into_iter()
                .filter(|(it, _)| self.lineage.has(*it)))
            .collect(),
            strangers: BTreeSet::new(),
            may_have_competitor: self.may_have_competitor,
            last: segments.iter().rfind(|it| it.timeline == timeline).copied(),
        };
        let stanza = Stanza {
            record: repository.record(),
            contents: Contents::Archive(listing),
        };
        let system_id = "7000000000000000001".parse().unwrap();
        repository.tokens += 1;
        let leader = Leader {
            name: &MemberName::new("db1").unwrap(),
            primaries: &self.store,
            system_id: &system_id,
            wal: &OwnWal {
                layout: Layout::new(self.lineage.clone(), SIZE as u32),
                written: Lsn(self.at * SIZE + 100),
                waiting: BTreeSet::new(),
                archived: None,
                conflict: None,
            },
            disk: Token(self.disk),
            instance: &self.disk.to_string(),
            seen: &self.seen,
            unrelated: Vec::new(),
            interval: MAX_INTERVAL,
            random: Token(repository.tokens),
            read_at: Moment(Duration::from_secs(repository.seconds)),
            told,
        };
        let plan = decide(&leader, &[(1, stanza)].into(), &mut self.memory);
        plan.note_in(&mut self.store, &system_id);
        self.store = store::parse_primaries(&store::primaries_text(&self.store), Revision(1));
        self.memory.note(&plan);
        repository.record = plan
            .records
            .get(&1)
            .map(wire::record_text)
            .or(repository.record.take());
        plan.standing
    }

    /// Runs for half a minute, beside `other` if that is given.
    fn settle(&mut self, repository: &mut Repository, mut other: Option<&mut Primary>) -> Standing {
        for _ in 0..6 {
            let standing = self.round(repository, None);
            if let Some(other) = &mut other {
                assert!(!standing.is_owner());
                assert_eq!(other.round(repository, None), Standing::Owner);
            }
            repository.seconds += MAX_INTERVAL.as_secs();
        }
        self.round(repository, None)
    }

    /// Archives a segment, as a release without the record does.
    fn push(&mut self, repository: &mut Repository) {
        repository.segments.insert(Segment::at(
            self.lineage.timeline(),
            Lsn(self.at * SIZE),
            SIZE,
        ));
        repository
            .histories
            .insert(self.lineage.timeline(), self.lineage.clone());
        self.at += 1;
    }

    #[track_caller]
    fn archive(&mut self, repository: &mut Repository) {
        assert_eq!(self.round(repository, None), Standing::Owner);
        self.push(repository);
    }
}

fn is_contested(standing: &Standing) -> bool {
    matches!(standing, Standing::Contested { .. })
}

#[test]
fn a_failover_a_restart_and_a_wiped_store_cost_no_wait() {
    let (first, mut repository) = production();
    let mut second = first.on_disk(2).promoted(2);
    second.sees(first.disk, &[1, 2]);
    second.archive(&mut repository);
    let mut restarted = second.on_disk(2);
    restarted.archive(&mut repository);
    restarted.store = Primaries::default();
    restarted.archive(&mut repository);
    restarted.store = Primaries::default();
    restarted.on_disk(2).archive(&mut repository);
    assert!(repository.foreign().is_empty());
}

/// A booted or copied disk, `continue-alone`, and a new store as after a total loss or at a standby site.
fn claimants(owner: &Primary) -> [Primary; 3] {
    let stranger = Primary {
        store: Primaries::default(),
        ..owner.on_disk(3).promoted(2)
    };
    [owner.on_disk(2), owner.alone(ForkKind::Successor), stranger]
}

#[test]
fn a_claimant_takes_the_stanza_of_a_silent_owner() {
    for mut claimant in claimants(&production().0) {
        let (_, mut repository) = production();
        assert_eq!(claimant.settle(&mut repository, None), Standing::Owner);
        assert!(repository.foreign().is_empty());
        assert_eq!(trust(&claimant.store), Trust::All);
    }
}

#[test]
fn a_claimant_that_has_run_beside_the_owner_needs_an_operator() {
    for mut claimant in claimants(&production().0) {
        let (mut owner, mut repository) = production();
        assert!(is_contested(
            &claimant.settle(&mut repository, Some(&mut owner))
        ));
        assert_eq!(trust(&claimant.store), Trust::Nothing);
        assert_eq!(repository.record().unwrap().disputed("17-1"), None);
        assert!(is_contested(
            &claimant.on_disk(7).settle(&mut repository, None)
        ));
        assert_eq!(
            claimant.round(&mut repository, Some(WallTime(1))),
            Standing::Owner
        );
        assert!(is_contested(&owner.settle(&mut repository, None)));
    }
}

#[test]
fn a_copy_writes_nothing_but_may_have_a_stanza_of_its_own() {
    let (owner, mut repository) = production();
    let mut copy = owner.alone(ForkKind::Copy);
    assert_eq!(trust(&copy.store), Trust::Nothing);
    for record in [repository.record.clone(), None] {
        repository.record.clone_from(&record);
        assert_eq!(copy.settle(&mut repository, None), Standing::Copy);
        assert_eq!(repository.record, record);
    }
    let mut own = Repository {
        tokens: 100,
        ..Repository::default()
    };
    copy.archive(&mut own);
    assert_eq!(copy.on_disk(4).settle(&mut own, None), Standing::Owner);
    let mut survivor = copy.on_disk(5).promoted(3);
    survivor.store.fork.as_mut().unwrap().id = "again".to_owned();
    assert_eq!(survivor.settle(&mut own, None), Standing::Owner);
}

#[test]
fn an_owner_that_returns_after_it_was_replaced_disputes_the_history() {
    let (mut owner, mut repository) = production();
    let mut drill = owner.alone(ForkKind::Successor);
    drill.settle(&mut repository, None);
    drill.archive(&mut repository);
    assert!(is_contested(&owner.settle(&mut repository, None)));
    assert_eq!(
        repository.record().unwrap().disputed("17-1"),
        Some(Timeline(1))
    );
    assert_eq!(
        owner.round(&mut repository, Some(WallTime(1))),
        Standing::Owner
    );
    assert_eq!(repository.record().unwrap().disputed("17-1"), None);
    assert_eq!(repository.foreign(), ["timeline 2"]);
    assert!(owner.store.timelines.values().eq([&Timeline(2)]));
}

#[test]
fn a_reverted_owner_leaves_the_timeline_that_the_archive_has() {
    let (mut owner, mut repository) = production();
    let mut reverted = owner.on_disk(2);
    owner.archive(&mut repository);
    assert_eq!(reverted.settle(&mut repository, None), Standing::Forked);
    let mut reverted = reverted.promoted(2);
    reverted.archive(&mut repository);
    assert_eq!(
        repository.foreign(),
        ["timeline 1 from 000000010000000000000002 on"]
    );
    assert_eq!(trust(&reverted.store).barred(None), Some(Timeline(1)));
}

#[test]
fn standbys_leave_an_abandoned_history_alone_while_their_leader_claims() {
    for (has_gone_on, barred) in [(true, Some(Timeline(1))), (false, None)] {
        let (mut owner, mut repository) = production();
        let mut reverted = owner.on_disk(2);
        if has_gone_on {
            owner.archive(&mut repository);
        }
        let standing = reverted.round(&mut repository, None);
        assert!(matches!(standing, Standing::Claiming { .. }));
        assert_eq!(trust(&reverted.store).barred(None), barred);
    }
}

#[test]
fn a_timeline_whose_number_another_server_has_used_is_left() {
    let (mut owner, mut repository) = production();
    let mut stray = owner.clone().promoted(2);
    owner.archive(&mut repository);
    stray.push(&mut repository);
    let mut owner = owner.promoted(2);
    assert_eq!(owner.round(&mut repository, None), Standing::Forked);
    owner.promoted(3).archive(&mut repository);
    assert_eq!(repository.foreign(), ["timeline 2"]);
}

#[test]
fn timelines_from_the_time_of_a_rollback_are_the_owners() {
    let (owner, mut repository) = production();
    let mut older = owner.on_disk(2).promoted(2);
    older.store = Primaries::default();
    older.push(&mut repository);
    assert_eq!(
        older.promoted(3).settle(&mut repository, None),
        Standing::Owner
    );
    assert!(repository.foreign().is_empty());
}

/// A restore leaves the recorded timeline, and only the archive shows that the cluster has gone on from there.
#[test]
fn a_restore_during_a_rollback_is_the_owners_too() {
    for has_archived in [true, false] {
        let (first, mut repository) = production();
        let mut older = first.on_disk(2).promoted(3);
        older.store = Primaries::default();
        first.promoted(2).archive(&mut repository);
        if has_archived {
            older.push(&mut repository);
        }
        let standing = older.promoted(4).settle(&mut repository, None);
        assert_eq!(standing.is_owner(), has_archived);
        assert!(repository.foreign().is_empty());
    }
}

#[test]
fn what_a_copied_volume_has_archived_while_the_owner_was_down_is_foreign() {
    let (owner, mut repository) = production();
    let mut copy = owner.on_disk(2).promoted(2);
    copy.settle(&mut repository, None);
    copy.archive(&mut repository);
    let mut owner = owner.on_disk(1).promoted(3);
    assert_eq!(owner.settle(&mut repository, None), Standing::Owner);
    assert_eq!(repository.foreign(), ["timeline 2"]);
}

#[test]
fn a_return_to_snapshots_from_before_a_switchover_makes_the_later_timeline_foreign() {
    let (owner, mut repository) = production();
    let mut reverted = owner.on_disk(2).promoted(3);
    owner.promoted(2).archive(&mut repository);
    assert_eq!(reverted.settle(&mut repository, None), Standing::Owner);
    assert_eq!(repository.foreign(), ["timeline 2"]);
}

#[test]
fn a_lost_record_is_replaced_only_by_its_owner() {
    let (mut owner, mut repository) = production();
    let mut copy = owner.on_disk(2);
    copy.settle(&mut repository, Some(&mut owner));
    repository.record = None;
    assert!(is_contested(&copy.settle(&mut repository, None)));
    owner.may_have_competitor = true;
    owner.archive(&mut repository);
    assert!(repository.record.is_some());
}

#[test]
fn a_copy_that_an_older_release_has_made_does_not_become_the_owner_by_its_update() {
    let (mut real, mut repository) = production();
    (real.store, real.memory, repository.record) = Default::default();
    let mut staging = real.on_disk(2).promoted(2);
    staging.may_have_competitor = true;
    staging.archive(&mut repository);
    real.archive(&mut repository);
    assert!(is_contested(
        &staging.settle(&mut repository, Some(&mut real))
    ));
    assert_eq!(repository.foreign(), ["timeline 2"]);
}

#[test]
fn a_chain_of_leaders_counts_only_from_the_recorded_one() {
    for is_clone in [true, false] {
        let (mut owner, mut repository) = production();
        // The first leader after the start finds an empty directory in the repository's place.
        let mut first = owner.on_disk(2);
        first.archive(&mut Repository::default());
        let mut second = first.on_disk(3).promoted(2);
        second.sees(owner.disk, &[1, 1]);
        second.sees(first.disk, &[1, 2]);
        for leader in [&mut first, &mut second] {
            let standing = leader.settle(&mut repository, is_clone.then_some(&mut owner));
            assert_eq!(standing.is_owner(), !is_clone);
        }
    }
}

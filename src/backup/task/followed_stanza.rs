//! Watches the stanza that this standby cluster follows: which timeline its owner is on, and whether the owner has gone where no standby can follow.
//! After an upgrade or a fork, the `restore_command` here finds nothing new, just as if that cluster were idle.

use std::time::Duration;

use howdah_config::restore::Restore;
use howdah_core::stanza::branch::Branch;
use howdah_core::types::{Moment, PgVersion, SystemId, Timeline};
use howdah_member::task::Task;
use howdah_support::clock;
use howdah_view::backups::inventory::Inventory;

use super::REFRESH_INTERVAL;
use super::ownership::LISTING_INTERVAL;
use crate::context::{Context, FollowedStanza};
use crate::options::Address;
use crate::pgbackrest::{self, ProgramError};
use crate::repository::history_cache::Histories;
use crate::repository::scan::{ClusterFacts, read_inventory};
use crate::repository::wal_archive::{self, WalArchive};

/// PostgreSQL asks the archive as often.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often the stanza's major version is read, which takes longer.
const VERSION_INTERVAL: Duration = Duration::from_secs(20);
/// A running owner has judged a timeline that it has not recorded by this time.
const UNRECORDED_DELAY: Duration = LISTING_INTERVAL.saturating_add(VERSION_INTERVAL);

/// The recorded history and the highest timeline.
type Shown = (Option<Branch>, Option<Timeline>);

#[derive(Default)]
struct Source {
    inventory: Option<(Inventory, Moment)>,
    /// What the archive shows, and since when.
    seen: Option<(Shown, Moment)>,
    /// The timeline to follow or the reason why there is none, once `seen` has been judged.
    outcome: Option<Result<Timeline, String>>,
    judged: Option<Moment>,
}

/// Keeps the host's [`FollowedStanza`] up to date until the agent ends.
pub fn start(followed: Restore, context: Context) {
    context.start_worker(Task::FOLLOWED_STANZA, async move |it| {
        watch(&followed, it).await
    });
}

async fn watch(followed: &Restore, mut context: Context) {
    let mut source = Source::default();
    while context
        .view
        .wait_for(|it| it.system_id().is_some())
        .await
        .is_ok()
    {
        let (own, known) = (context.view.get(), context.host.followed_stanza());
        let address = Address::of_source(followed, &context.settings().data_dir);
        match own.system_id().filter(|_| own.is_standby_cluster()) {
            // PostgreSQL logs each failure to reach the repository.
            Some(ours) => drop(source.read(&address, ours, own.timeline()).await),
            None => source = Source::default(),
        }
        let found = FollowedStanza {
            timeline: source
                .outcome
                .clone()
                .and_then(Result::ok)
                .or(known.timeline),
            outdated: source.outcome.clone().and_then(Result::err),
        };
        if found != known {
            if let Some(reason) = &found.outdated {
                tracing::error!("{reason}");
            }
            context.host.set_followed_stanza(found);
            context.host.wake();
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

impl Source {
    async fn read(
        &mut self,
        address: &Address,
        ours: &SystemId,
        own: Option<Timeline>,
    ) -> Result<(), ProgramError> {
        let (now, stanza) = (clock::now(), address.stanza());
        let (inventory, _) = match self
            .inventory
            .take()
            .filter(|(_, at)| now.since(*at) < VERSION_INTERVAL)
        {
            Some(recent) => self.inventory.insert(recent),
            None => self
                .inventory
                .insert((pgbackrest::info(address).await?, now)),
        };
        inventory.leave_out_unrelated(std::slice::from_ref(ours));
        let again = "so this standby cluster gets no more changes: recreate it from the archive";
        if let Some(part) = inventory
            .present()
            .find(|it| it.owner.as_ref().is_some_and(|it| it != ours))
        {
            let major = part.major.map(PgVersion::major).unwrap_or_default();
            (self.seen, self.outcome) = (
                None,
                Some(Err(format!(
                    "{stanza} continues with different data, on PostgreSQL {major}, {again}"
                ))),
            );
            return Ok(());
        }
        let Some((repository, id)) = inventory
            .usable()
            .find_map(|it| Some((it, it.present()?.archive.as_ref()?)))
        else {
            return Ok(());
        };
        let newest = WalArchive::new(address, repository.number, id)
            .tree()
            .await?
            .newest();
        let branch = wal_archive::read_record(address, repository)
            .await?
            .and_then(|mut it| it.branches.remove(id));
        let is_unrecorded = branch.as_ref().is_some_and(|it| {
            newest > Some(it.lineage.timeline())
                && it.foreign.iter().all(|it| Some(it.timeline()) != newest)
        });
        let shown = (branch, newest);
        if self.seen.as_ref().is_none_or(|(seen, _)| *seen != shown) {
            (self.seen, self.outcome) = (Some((shown, now)), None);
        }
        let is_early = is_unrecorded
            && self
                .seen
                .as_ref()
                .is_some_and(|(_, since)| now.since(*since) < UNRECORDED_DELAY);
        // Time can show that a competing timeline has ended.
        let holds = self.outcome.as_ref().is_some_and(|it| {
            it.is_ok()
                || self
                    .judged
                    .is_some_and(|at| now.since(at) < REFRESH_INTERVAL)
        });
        if holds || is_early {
            return Ok(());
        }
        self.judged = Some(now);
        // A timeline that arrives while the archive is read has not had its time yet.
        let cluster_facts = ClusterFacts {
            system_id: Some(ours.clone()),
            timeline: newest,
            ..ClusterFacts::default()
        };
        let inventory = read_inventory(address, &mut Histories::default(), &cluster_facts).await?;
        self.outcome = inventory.present().find_map(|part| {
            let head = part.incarnations.last()?;
            let fork = head.barred.iter().find(|it| own.is_some_and(|own| own <= it.timeline()));
            Some(match (fork, part.choices()) {
                (Some(fork), _) => Err(format!("{stanza} has another history in {fork}, {again}")),
                (None, Some(choices)) if own != Some(head.timeline) => Err(format!(
                    "more than one cluster has written to {stanza}, so this standby cluster stays on its timeline: there are {choices}. Run \
                     `patronictl backup take` in the right one"
                )),
                (None, _) => Ok(head.timeline),
            })
        });
        Ok(())
    }
}

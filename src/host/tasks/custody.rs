//! Carries out the plan for unarchived WAL ([`howdah_core::wal::custody`]) on the [spool](howdah_postgres::wal::spool). The loop takes inventory at the end of
//! each turn and hands a duty to the task, which copies, fetches and offers the segments.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use howdah_backup::options::PROGRAM;
use howdah_core::ha::observation::{Observation, Upstream};
use howdah_core::types::{MemberName, PgState, PgVersion, Segment};
use howdah_core::wal::custody::{
    self, Action, Archived, Change, Duty, Keeper, Outcome, Place, Planner, Question, Report,
    Situation, WalInventory,
};
use howdah_member::task::Task;
use howdah_postgres::Settings;
use howdah_postgres::files::conninfo;
use howdah_postgres::process::output::in_message;
use howdah_postgres::sql::Target;
use howdah_postgres::wal::content::LocalWal;
use howdah_postgres::wal::spool::{Remote, Spool};
use howdah_postgres::wal::{archive, archiver};
use howdah_support::threads::spawn_blocking_with;
use howdah_support::{causes, clock};
use howdah_view::node::NodeView;
use tokio::sync::watch;
use tokio::time::sleep;

use super::Context;
use crate::host::log_dedup::LogDedup;
use crate::host::{Agent, Host};

/// How long a command may take for one segment.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);
/// How long another member may take to send a part of a segment.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a new leader looks whether its predecessor has finished archiving.
const PREDECESSOR_POLL_INTERVAL: Duration = Duration::from_millis(500);

const ARCHIVER_QUERY: &str = "SELECT pg_catalog.current_setting('archive_command'),
    EXISTS (SELECT FROM pg_catalog.pg_settings WHERE name = 'archive_library' AND setting <> ''), archived_count FROM pg_catalog.pg_stat_archiver";
const LIMIT_QUERY: &str = "SELECT max(setting::bigint) * 1048576 FROM pg_catalog.pg_settings WHERE name = 'max_slot_wal_keep_size'";

/// The loop's end of the task.
pub(in crate::host) struct Custody {
    pub(in crate::host) keeper: Keeper,
    orders: watch::Sender<Option<Order>>,
}

#[derive(Clone)]
struct Order {
    duty: Duty,
    version: PgVersion,
    /// The command of this cluster's standbys.
    restore_command: Option<String>,
}

pub(in crate::host) fn start(context: &Context) -> Custody {
    let (orders, received) = watch::channel(None);
    context.start_worker(Task::UNARCHIVED_WAL, async move |it| {
        run(received.clone(), it).await
    });
    let keeper = Keeper::default();
    Custody { keeper, orders }
}

impl Host {
    /// Takes inventory at the end of a turn. A new primary first inherits its predecessors' WAL, before a checkpoint can remove it.
    pub(in crate::host) async fn look_after_archive(
        &mut self,
        agent: &mut Agent,
        obs: &Observation,
    ) {
        let (Some(cluster), Some(sample)) = (obs.cluster(), &self.instance.sample) else {
            return;
        };
        let situation = Situation {
            obs,
            memory: &agent.memory,
            cluster,
            leads: agent.lead.is_held(),
            archives: sample.archives,
            held_from: (sample.slots.iter().flatten())
                .filter_map(|it| it.restart_lsn)
                .min(),
        };
        let (version, last) = (sample.version, cluster.status.unarchived.as_ref());
        let mut order = Order {
            duty: Duty::KeepNothing,
            version,
            restore_command: None,
        };
        let Some((timeline, inherits)) = self.custody.keeper.wanted_inventory(situation) else {
            if !situation.archives {
                self.custody.orders.send_replace(Some(order));
            }
            return;
        };
        let heir = inherits.then(|| (agent.me.clone(), last.cloned()));
        let looking = move |wal: LocalWal| {
            let spool = Spool::at(wal.directory());
            if let Some((me, last)) = heir {
                spool.apply(&custody::inherit(
                    &me,
                    last.as_ref(),
                    &wal,
                    &spool.inventory()?,
                ))?;
            }
            std::io::Result::Ok((spool.inventory()?, (*wal).clone()))
        };
        let (inventory, layout) = match self.with_wal(agent, timeline, looking).await {
            Some(Ok(found)) => found,
            Some(Err(error)) => {
                return tracing::warn!(
                    "cannot determine which WAL is waiting to be archived: {error}"
                );
            }
            None => return,
        };
        let (keeper, leads) = (&mut self.custody.keeper, situation.leads);
        let was_short = keeper.is_short;
        order.duty = keeper.note(situation, layout, &inventory);
        if let Some(last) = last.filter(|_| keeper.is_short && !was_short) {
            tracing::warn!(
                "the leader's WAL from {} on is not archived, and this standby has no room to keep all of it: a failover would leave a gap in the archive",
                last.lsn
            );
        }
        if order.duty.is_waiting(&inventory) {
            agent.wake_by(clock::now() + PREDECESSOR_POLL_INTERVAL);
        }
        if leads {
            let (recovery, _) = self
                .instance
                .plan()
                .recovery(version.first_of_major(), &Upstream::Nobody);
            order.restore_command = recovery
                .parameters
                .get("restore_command")
                .map(str::to_owned);
        }
        self.custody.orders.send_replace(Some(order));
        // A leader that is lost before its next renewal must have said where its own WAL begins.
        if leads && last.map(|it| it.timeline) != Some(timeline) {
            agent.publish_status(self, obs, None).await;
        }
    }
}

/// Does a round for each order that the loop sends, until the agent ends.
async fn run(mut orders: watch::Receiver<Option<Order>>, context: &Context) {
    let (mut planner, mut logged) = (Planner::default(), LogDedup::default());
    while orders.changed().await.is_ok() {
        let Some(order) = orders.borrow_and_update().clone() else {
            continue;
        };
        let is_over = |view: &NodeView| match order.duty {
            Duty::Archive(_) => !view.takes_writes(clock::now()),
            Duty::Keep(_) | Duty::KeepNothing => {
                view.state != PgState::Running || view.is_leader(clock::now())
            }
        };
        let (settings, mut view) = (context.settings(), context.view.clone());
        let mut round = Round {
            spool: Spool::of(&settings.data_dir),
            settings,
            order: &order,
            context,
            command: String::new(),
            remotes: BTreeMap::new(),
            trouble: None,
        };
        let done = tokio::select! {
            biased;
            _ = view.wait_for(|it| is_over(it)), if order.duty != Duty::KeepNothing => continue,
            done = round.work(&mut planner, || orders.has_changed().unwrap_or(true)) => done,
        };
        let consequence = match order.duty {
            Duty::KeepNothing => "cannot remove the copies of unarchived WAL",
            Duty::Keep(_) => {
                "a failover may leave a gap in the archive, because this standby does not keep all unarchived WAL"
            }
            Duty::Archive(_) => "WAL of the last leader is waiting to be archived",
        };
        match round
            .trouble
            .or(done.err())
            .map(|error| causes::line(&error))
        {
            None => logged.forget(),
            Some(line) if logged.is_new_line(&line) => tracing::warn!("{consequence}: {line}"),
            Some(_) => {}
        }
    }
}

struct Round<'a> {
    order: &'a Order,
    context: &'a Context,
    settings: Settings,
    spool: Spool,
    /// The server's `archive_command`, once it was asked for.
    command: String,
    /// The other members' spools. One that is `None` could not be asked.
    remotes: BTreeMap<MemberName, Option<Remote>>,
    /// The first thing that has gone wrong.
    trouble: Option<anyhow::Error>,
}

impl Round<'_> {
    /// Works until the plan is empty. A standby's round also ends once its order `is_outdated`, so that a long transfer does not delay the
    /// removal of copies.
    async fn work(
        &mut self,
        planner: &mut Planner,
        is_outdated: impl Fn() -> bool,
    ) -> anyhow::Result<()> {
        let duty = &self.order.duty;
        planner.begin_round(duty);
        loop {
            let inventory = match duty {
                Duty::KeepNothing => WalInventory::default(),
                Duty::Keep(_) | Duty::Archive(_) => {
                    spawn_blocking_with(&self.spool, Spool::measure).await?
                }
            };
            let plan = planner.plan(duty, &inventory, clock::now());
            if plan.is_empty() {
                return Ok(());
            }
            for action in plan {
                let outcome = self
                    .carry_out(&action, &inventory)
                    .await
                    .unwrap_or_else(|error| {
                        self.trouble.get_or_insert(error);
                        Outcome::Failed
                    });
                let is_transfer = matches!(
                    action,
                    Action::Fetch { .. } | Action::Change(Change::Copy(..))
                );
                let holds = planner.note(action, outcome, clock::now());
                if is_transfer
                    && outcome == Outcome::Done
                    && matches!(duty, Duty::Keep(_))
                    && is_outdated()
                {
                    return Ok(());
                }
                if !holds {
                    break;
                }
            }
        }
    }

    async fn carry_out(
        &mut self,
        action: &Action,
        inventory: &WalInventory,
    ) -> anyhow::Result<Outcome> {
        match action {
            Action::Change(change) => {
                let changes = [change.clone()];
                spawn_blocking_with(&self.spool, move |it| it.apply(&changes)).await?;
                // The archiver may have given up on a segment that is out of its way since.
                if matches!(change, Change::Release(it) | Change::SetAside(it) if inventory.ready.contains(it))
                {
                    let settings = self.settings.clone();
                    tokio::task::spawn_blocking(move || archiver::wake(&settings)).await?;
                }
            }
            Action::Fetch {
                segment,
                from,
                to,
                checksum,
            } => {
                let (data_dir, order) = (self.settings.data_dir.clone(), self.order);
                let layout = order.duty.layout().context("this member keeps no WAL")?;
                let remote = self.remote(from).await?;
                if !remote
                    .fetch((*segment, *checksum), layout, (&data_dir, *to))
                    .await?
                {
                    return Ok(Outcome::Absent);
                }
            }
            Action::Offer(segment, place) => return self.offer(segment.to_string(), *place).await,
            Action::OfferHistory(timeline) => {
                return self.offer(timeline.history_name(), Place::Wal).await;
            }
            Action::OfferQueued => {
                let Some(name) = spawn_blocking_with(&self.spool, Spool::first_queued).await?
                else {
                    return Ok(Outcome::Failed);
                };
                if let Some(refusal) = self.run_command(&name, Place::Wal).await? {
                    return Err(refusal);
                }
                spawn_blocking_with(&self.spool, move |it| it.release(&name)).await?;
            }
            Action::Ask(question) => return self.ask(question).await,
            Action::Report(report) => self.trouble = self.trouble.take().or(log(report).err()),
        }
        Ok(Outcome::Done)
    }

    async fn ask(&mut self, question: &Question) -> anyhow::Result<Outcome> {
        let local = Target::local(&self.settings).named("Patroni");
        match (question, &self.order.duty) {
            (Question::Archiver, _) => {
                let row = local
                    .connect()
                    .await?
                    .query_one(ARCHIVER_QUERY, &[])
                    .await?;
                self.command = row.try_get(0)?;
                Ok(Outcome::Archiver {
                    has_command: !self.command.is_empty() && !row.try_get::<_, bool>(1)?,
                    archived: row.try_get::<_, i64>(2)?.unsigned_abs(),
                })
            }
            (Question::Limit, _) => {
                let limit: Option<i64> = local
                    .connect()
                    .await?
                    .query_one(LIMIT_QUERY, &[])
                    .await?
                    .try_get(0)?;
                Ok(Outcome::Limit(
                    limit.and_then(|it| it.try_into().ok()).unwrap_or(u64::MAX),
                ))
            }
            (Question::Backlog(leader), Duty::Keep(standby)) => {
                let inventory = &self.remote(leader).await?.inventory;
                Ok(Outcome::Backlog(
                    inventory.first_unarchived(&standby.layout, standby.replayed),
                ))
            }
            (Question::Backlog(_), _) => Ok(Outcome::Failed),
        }
    }

    /// Another member's spool, which is listed once in a round.
    async fn remote(&mut self, member: &MemberName) -> anyhow::Result<&Remote> {
        if !self.remotes.contains_key(member) {
            self.remotes.insert(member.clone(), None);
            let remote = self
                .connect(member)
                .await
                .with_context(|| format!("cannot ask {member}"))?;
            self.remotes.insert(member.clone(), Some(remote));
        }
        self.remotes[member]
            .as_ref()
            .context("the other member cannot be asked")
    }

    async fn connect(&self, member: &MemberName) -> anyhow::Result<Remote> {
        let (settings, version) = (&self.settings, self.order.version);
        let view = self.context.view.borrow().clone();
        let url = (view.current_cluster(clock::now()))
            .and_then(|it| it.members.get(member)?.conn_url.clone());
        let server = conninfo::Upstream::from_url(&url.context("it has no address")?)?;
        let target = Target::remote(
            &server,
            &settings.database,
            settings.rewind_credentials(version),
        )
        .of_system(view.system_id.clone())
        .statement_limit(Some(READ_TIMEOUT));
        let session = target.connect().await?;
        // A standby marks all WAL as archived.
        if matches!(self.order.duty, Duty::Keep(_)) && session.is_in_recovery().await? {
            bail!("it is not a primary");
        }
        Ok(Remote::list(session, version).await?)
    }

    /// Runs the archive command, and returns its complaint if it fails.
    async fn run_command(&self, name: &str, place: Place) -> anyhow::Result<Option<anyhow::Error>> {
        let (directory, late) = (self.spool.directory(place), sleep(COMMAND_TIMEOUT));
        let output = archive::offer(&self.settings, &directory, &self.command, name, late).await?;
        let refusal = || {
            anyhow!(
                "{name} is refused: {} {}",
                output.status,
                in_message(output.complaint())
            )
        };
        Ok((!output.status.success()).then(refusal))
    }

    async fn offer(&mut self, name: String, place: Place) -> anyhow::Result<Outcome> {
        let Some(refusal) = self.run_command(&name, place).await? else {
            tracing::info!(file = name, "archived WAL of the last leader");
            return Ok(Outcome::Done);
        };
        let outcome = self.compare(&self.spool.directory(place), name).await?;
        if outcome != Outcome::Duplicate && place == Place::Wal {
            self.trouble.get_or_insert(refusal);
        }
        Ok(outcome)
    }

    /// Compares a refused segment with what the archive has under its name.
    async fn compare(&self, directory: &Path, name: String) -> anyhow::Result<Outcome> {
        let Some(command) = self
            .order
            .restore_command
            .as_ref()
            .filter(|it| !it.is_empty())
        else {
            return Ok(Outcome::Refused(Archived::Unknown));
        };
        // PostgreSQL removes files with this prefix after a crash.
        let (own, fetched) = (
            directory.join(&name),
            directory.join("xlogtemp.howdah-compared"),
        );
        if !archive::fetch(
            &self.settings,
            command,
            &name,
            &fetched,
            sleep(COMMAND_TIMEOUT),
        )
        .await?
        {
            return Ok(Outcome::Refused(Archived::Nothing));
        }
        let comparing = move |fetched: &std::path::PathBuf| {
            let is_same = std::fs::read(fetched)? == std::fs::read(own)?;
            std::fs::remove_file(fetched).map(|()| is_same)
        };
        Ok(match spawn_blocking_with(&fetched, comparing).await? {
            // pgBackRest accepts a second copy. It refuses one that it can supply only if another of its repositories fails.
            true if self.command.contains(PROGRAM) => Outcome::Refused(Archived::Unknown),
            true => Outcome::Duplicate,
            false => Outcome::Refused(Archived::Different),
        })
    }
}

/// Logs an event. A lack of room lasts, so it is returned as an error, which is logged once.
fn log(report: &Report) -> anyhow::Result<()> {
    match report {
        Report::Lost(segments) => tracing::warn!(
            "no member has {} WAL segments from {} on: take a new backup unless the archive has them",
            segments.len(),
            segments
                .iter()
                .min()
                .map(Segment::to_string)
                .unwrap_or_default()
        ),
        Report::Discarded(name) => {
            tracing::warn!(
                "there is no room to keep {name}, which the archive refuses: take a new backup unless the archive has it"
            );
        }
        Report::SetAside(name, Archived::Different) => {
            tracing::error!(
                "{name} in the archive differs from this server's and may be incomplete: take a new backup"
            );
        }
        Report::SetAside(name, _) => tracing::warn!(
            "the archive accepts other files but refuses {name}; assuming that the last leader archived it, but keeping a copy to offer again"
        ),
        Report::NoRoom(Place::Refused) => {
            bail!("there is no room for all segments that the archive refuses")
        }
        Report::NoRoom(_) => bail!(
            "it would take more than half of the free space, or more than max_slot_wal_keep_size"
        ),
    }
    Ok(())
}

//! Reconciles the wanted and the present replication slots at the end of a turn. The statements run in tasks beside the loop, each with a deadline,
//! so no turn waits for a slot (spec/ha.md §16).

mod consumers;
mod lost;
mod records;
mod unarchived;
mod users;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use howdah_config::dynamic::{ClusterType, Dynamic, SlotKind};
use howdah_core::cluster::{self, Cluster};
use howdah_core::ha::decision::Job;
use howdah_core::ha::observation::{JobView, Observation, Position, Upstream};
use howdah_core::slots::{
    self, IgnoreSlot, LogicalSlot, PlanInputs, PresentSlot, SlotAction, SlotInputs, SlotMember,
};
use howdah_core::types::{Lsn, MemberName, PgVersion, Timeline};
use howdah_postgres::Settings;
use howdah_postgres::files::{conninfo, params};
use howdah_postgres::inspection::observe::Slot;
use howdah_postgres::sql::{Session, SqlError, Target};
use howdah_postgres::wal::logical::{self, Readiness, SlotCheck};
use howdah_postgres::wal::older_wal;
use howdah_postgres::wal::slots::records::Record;
use howdah_postgres::wal::slots::{carry_out, clear_xmin};
use howdah_support::clock;
use howdah_view::node::PgTimestamp;
use tokio::task::JoinHandle;
use tokio_postgres::error::SqlState;

use super::plan::address_of;
use crate::host::blocking_worker::BlockingWorker;
use crate::host::{Agent, FILE_IO_TIMEOUT, Host};
use records::{Disk, KeptRecord};

/// The time limit for one turn's statements that change physical slots or drop slots.
const STATEMENTS_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit for logical slots. Creating one waits for running transactions, and advancing one decodes WAL.
const LOGICAL_SLOTS_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a standby that lacks a copy looks for the leader's slots while a switchover is requested.
const SWITCHOVER_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The slot tasks that run beside the loop, and their results.
#[derive(Default)]
pub(in crate::host) struct Slots {
    statements: Option<JoinHandle<Option<Session>>>,
    /// The session that is kept for the next turn's statements.
    session: Option<Session>,
    logical: Option<JoinHandle<LogicalSlotsReport>>,
    /// The task for statements creates or drops a slot. Mere advances must delay nothing, because there may be one in every turn.
    changes_slots: bool,
    /// Such a task ended just before this turn.
    statements_ended: bool,
    logical_ended: bool,
    readiness: Readiness,
    /// Copies of logical slots that have lost their WAL.
    broken: BTreeSet<String>,
    /// The start time of the running server. What is known about slots applies to that server only.
    server: Option<PgTimestamp>,
    missing: Vec<String>,
    /// How many permanent logical slots this server had no usable copy of when it last answered, if the cluster has any.
    lacking: Option<usize>,
    /// WAL may have been fetched for a slot copy, and must be discarded once no slot is missing.
    fetched: bool,
    /// The problems that were logged last, so that each is logged once.
    logged: BTreeSet<String>,
    /// The slots that the server has refused to create, so that each refusal is logged once.
    refusals: Rc<RefCell<BTreeSet<String>>>,
    /// The errors of the last statements.
    failures: Rc<RefCell<BTreeSet<String>>>,
    users: users::UserSlots,
    /// The task that gives logical slots the option `failover`.
    marking: Option<JoinHandle<()>>,
    held: slots::lost::Held,
    /// This member is creating the cluster, so the slots that the store has positions for were an earlier cluster's.
    is_new_cluster: bool,
    /// The data directory's two lists. Each is `None` until it has been read.
    lost_in_restore: Option<KeptRecord>,
    not_of_consumers: Option<KeptRecord>,
}

/// What the task for logical slots has found out.
#[derive(Debug, Default)]
struct LogicalSlotsReport {
    broken: Vec<String>,
    /// The `catalog_xmin` of each slot on the leader.
    horizons: Option<BTreeMap<String, Option<u32>>>,
    feedback_is_off: bool,
}

/// One turn's work on a standby's copies of logical slots.
struct CopyWork {
    settings: Settings,
    version: PgVersion,
    behind: Vec<(String, String, Lsn)>,
    /// The leader to ask for `catalog_xmin`, and the slot there that feedback should reach. Set only while a copy is not ready.
    ask: Option<(conninfo::Upstream, String)>,
}

impl Slots {
    /// The leader's logical slots that this standby should have but lacks.
    pub(in crate::host) fn missing(&self) -> &[String] {
        &self.missing
    }

    /// See [`howdah_core::ha::observation::Local::lacking_slots`].
    pub(in crate::host) fn lacking(&self) -> Option<usize> {
        self.lacking
    }

    /// Aborts all work on slots before a job changes the server.
    pub(in crate::host) fn make_way(&mut self, job: &Job) {
        if matches!(job, Job::CheckDivergence { .. }) {
            return;
        }
        if let Some(task) = self.statements.take() {
            task.abort();
        }
        if let Some(task) = self.logical.take() {
            task.abort();
        }
        if let Some(task) = self.marking.take() {
            task.abort();
        }
        self.session = None;
        self.is_new_cluster |= *job == Job::Bootstrap;
        if matches!(job, Job::Promote) {
            for slot in self
                .readiness
                .waiting()
                .chain(self.missing.iter().map(String::as_str))
            {
                tracing::warn!(
                    slot,
                    "Logical replication slot might be unsafe to use after promote"
                );
            }
        }
        self.missing.clear();
    }

    fn on_server(&mut self, started: PgTimestamp) {
        if self.server.replace(started) != Some(started) {
            self.readiness.forget();
            self.broken.clear();
            self.session = None;
            self.fetched = true;
            (self.lost_in_restore, self.not_of_consumers) = (None, None);
        }
    }

    /// Reads the data directory's lists once for each server. Returns the problems for the log.
    async fn load_records(&mut self, disk: &Disk<'_>) -> Vec<String> {
        let lost = KeptRecord::load(&mut self.lost_in_restore, Record::LostInRestore, disk).await;
        let own = KeptRecord::load(&mut self.not_of_consumers, Record::NotOfConsumers, disk).await;
        lost.into_iter().chain(own).collect()
    }

    /// Writes the lists that have changed. Returns the problems for the log.
    async fn save_records(&mut self, disk: &Disk<'_>) -> Vec<String> {
        let mut problems = Vec::new();
        for kept in self
            .lost_in_restore
            .iter_mut()
            .chain(&mut self.not_of_consumers)
        {
            problems.extend(kept.save(disk).await);
        }
        problems
    }

    /// Logs each problem once, and again if it returns after having gone away.
    fn log_problems(&mut self, problems: Vec<String>) {
        let problems: BTreeSet<String> = problems.into_iter().collect();
        for problem in problems.difference(&self.logged) {
            tracing::error!("{problem}");
        }
        self.logged = problems;
    }

    /// Collects the results of finished tasks. The current sample may predate their changes, so `carry_out` creates and drops slots again only in the next turn.
    async fn collect(&mut self) -> Option<LogicalSlotsReport> {
        (self.statements_ended, self.logical_ended) = (false, false);
        if self
            .statements
            .as_ref()
            .is_some_and(JoinHandle::is_finished)
            && let Some(task) = self.statements.take()
        {
            self.session = task.await.unwrap_or_default();
            self.statements_ended = self.changes_slots;
        }
        if self.logical.as_ref().is_some_and(JoinHandle::is_finished)
            && let Some(task) = self.logical.take()
        {
            self.logical_ended = true;
            return task.await.ok();
        }
        None
    }
}

/// The permanent logical slots of a configuration; none in a standby cluster.
pub(in crate::host) fn permanent_logical(dynamic: &Dynamic) -> BTreeMap<String, LogicalSlot> {
    if dynamic.standby_cluster.is_some() {
        return BTreeMap::new();
    }
    let logical = |kind: &SlotKind| match kind {
        SlotKind::Physical => None,
        SlotKind::Logical { database, plugin } => Some(LogicalSlot {
            database: database.clone(),
            plugin: plugin.clone(),
        }),
    };
    let slots = dynamic.slots.iter();
    slots
        .filter_map(|(name, slot)| Some((name.clone(), logical(&slot.kind)?)))
        .collect()
}

impl Host {
    /// The permanent logical slots of the configuration in force.
    pub(in crate::host) fn logical_slots(&self) -> BTreeMap<String, LogicalSlot> {
        permanent_logical(&self.dynamic)
    }

    /// See [`howdah_core::ha::observation::Local::logical_slots`]. They come from this turn's sample, because a switchover must know of a slot that
    /// the configuration does not have yet.
    pub(in crate::host) fn usable_logical_slots(&self, agent: &Agent) -> Vec<String> {
        let Some(sample) = (self.instance.sample.as_ref()).filter(|it| it.version.at_least(11))
        else {
            return Vec::new();
        };
        let is_checked = self.slots.server == Some(sample.postmaster_start_time);
        let is_broken = |name: &String| is_checked && self.slots.broken.contains(name);
        // A slot that is still being created has no confirmed position.
        let mut usable: Vec<PresentSlot> = (sample.slots.iter().flatten())
            .filter(|slot| !slot.temporary && slot.confirmed_flush_lsn.is_some())
            .map(present_slot)
            .filter(|slot| !slot.lost && !is_broken(&slot.name) && !self.is_of_citus(slot))
            .collect();
        if !sample.in_recovery && !usable.is_empty() {
            let mut lasting = self.logical_slots();
            if (agent.last_cluster.as_ref()).is_some_and(|it| self.keeps_user_slots(it, &usable)) {
                lasting.extend(slots::users::to_make_permanent(
                    &usable,
                    &self.ignored_slots(),
                ));
            }
            usable.retain(|slot| lasting.contains_key(&slot.name));
        }
        usable.into_iter().map(|slot| slot.name).collect()
    }

    /// The permanent physical slots of a cluster of this type.
    fn physical_slots(&self) -> Vec<String> {
        let here = match self.dynamic.standby_cluster {
            Some(_) => ClusterType::Standby,
            None => ClusterType::Primary,
        };
        let slots = self.dynamic.slots.iter();
        slots
            .filter(|(_, slot)| matches!(slot.kind, SlotKind::Physical))
            .filter(|(_, slot)| slot.cluster_type.is_none_or(|kind| kind == here))
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Describes the members for slot planning. `mine` is the timeline of the server that has the slots.
    pub(in crate::host) fn slot_members(
        &self,
        agent: &Agent,
        cluster: &Cluster,
        mine: Option<Timeline>,
    ) -> Vec<SlotMember> {
        let members = cluster.members.values();
        members
            .map(|member| {
                let tags = if member.name == agent.me {
                    &agent.tags
                } else {
                    &member.tags
                };
                let own = || self.instance.plan().slot.clone();
                SlotMember {
                    name: member.name.clone(),
                    slot: if member.name == agent.me {
                        own()
                    } else {
                        member.slot_name()
                    },
                    replicatefrom: cluster.named_upstream(&member.name, tags).cloned(),
                    nostream: tags.nostream,
                    position: member
                        .xlog_location
                        .filter(|_| slots::is_comparable(mine, member.timeline))
                        .max(
                            agent
                                .failsafe
                                .agreement
                                .positions
                                .get(&member.name)
                                .copied(),
                        ),
                    nofailover: tags.never_leads(),
                }
            })
            .collect()
    }

    /// Compares a running server's slots with those that it should have, and starts the necessary changes (spec/ha.md §16.2).
    pub(in crate::host) async fn keep_slots(&mut self, agent: &mut Agent, obs: &Observation) {
        let found = self.slots.collect().await;
        let missing_before = std::mem::take(&mut self.slots.missing);
        let given = agent.failsafe.promise_lock.given(obs.now);
        // In failsafe mode, use the last known snapshot (spec/ha.md §5.13). No slot is dropped then.
        let last = agent.last_cluster.clone();
        let known = obs.cluster().or_else(|| {
            let agreed = agent.failsafe.agreement.until.is_some() || given.is_some();
            last.as_deref().filter(|_| agreed)
        });
        let Some(cluster) = known.filter(|cluster| cluster.config.is_some()) else {
            return;
        };
        self.instance.note_member_slots(cluster);
        let stale = obs.cluster().is_none();
        let Some(sample) = self.instance.sample.as_ref() else {
            return;
        };
        let (Some(present), Some(position)) = (&sample.slots, &obs.postgres.position) else {
            return;
        };
        let version = sample.version;
        let lasting = present.iter().filter(|slot| !slot.temporary).count();
        let (synced, present): (Vec<&Slot>, Vec<&Slot>) =
            (present.iter()).partition(|slot| slot.failover && slot.synced);
        let synced: Vec<PresentSlot> = synced.into_iter().map(present_slot).collect();
        let present: Vec<PresentSlot> = present
            .into_iter()
            .filter(|slot| !slot.temporary)
            .map(present_slot)
            .filter(|slot| !self.is_of_citus(slot))
            .collect();
        self.slots.on_server(sample.postmaster_start_time);
        let settings = self.instance.plan().effective.settings.clone();
        let worker = self.instance.blocking_worker.clone();
        let disk = Disk {
            worker: &worker,
            data_dir: &settings.data_dir,
            limit: agent.budget(FILE_IO_TIMEOUT),
        };
        let mut problems = self.slots.load_records(&disk).await;

        let is_leader = agent.lead.is_held();
        let promised = given.as_ref().map(|it| (&it.promise.leader, &it.slots));
        let trusted = slots::trusted(
            (obs, &agent.memory),
            cluster,
            is_leader,
            position.timeline(),
            promised,
        );
        let (leader, mine, published) = (trusted.leader, trusted.timeline, &trusted.published);
        let members = self.slot_members(agent, cluster, mine);
        let leader_member = leader.and_then(|name| cluster.members.get(name));
        let leaders = leader_member.and_then(|leader| leader.timeline);
        let own_slot = self.instance.plan().slot.clone();
        let inputs = SlotInputs {
            me: &agent.me,
            own_slot: &own_slot,
            is_leader,
            leader,
            nofailover: agent.tags.never_leads(),
            may_confirm: howdah_core::ha::may_confirm_commits(obs),
            members: &members,
            use_slots: agent.settings.use_slots,
            retain: !self.dynamic.member_slots_ttl.is_zero(),
            retained: &cluster.status.retain_slots,
            published,
            leader_is_old: leader_member
                .and_then(cluster::agent_version)
                .is_some_and(|version| version < (4, 0, 0)),
            version,
        };
        let mut desired = slots::desired(&inputs);
        slots::add_permanent_physical(&mut desired, &inputs, &self.physical_slots());
        if inputs.use_slots && !inputs.nofailover && version.at_least(11) {
            let position = slots::is_comparable(mine, leaders).then_some(cluster.status.optime);
            let slot = leader_member
                .map(cluster::Member::slot_name)
                .filter(|slot| *slot != own_slot);
            self.keep_unarchived(agent, &mut desired, slot.map(|slot| (slot, position)));
        }
        let configured = self.logical_slots();
        let has_copy = |name: &&String| {
            let mut usable = present.iter().chain(&synced).filter(|it| !it.lost);
            usable.any(|it| it.name == **name) && !self.slots.broken.contains(*name)
        };
        let lacking = configured.keys().filter(|it| !has_copy(it)).count();
        self.slots.lacking = (!configured.is_empty()).then_some(lacking);
        let (mut logical, taken) = slots::permanent_logical(&inputs, &configured);
        let may_be_permanent = inputs.use_slots && version.at_least(11);
        problems.extend(slot_problems(&desired, &taken, &configured, version));
        let parameters = &self.instance.plan().effective.parameters;
        if is_leader
            && version.at_least(17)
            && !self.instance.plan().effective.manages_awaited_slots
            && let Some(awaited) = parameters.get(slots::SYNCHRONIZED_STANDBY_SLOTS)
        {
            let is_there = |name: &str| present.iter().any(|slot| slot.name == name);
            let absent = slots::awaited(awaited)
                .filter(|name| *name != own_slot && !is_there(name))
                .filter(|name| !desired.slots.contains_key(*name));
            problems.extend(absent.map(missing_slot_message));
        }

        let ignored: Vec<IgnoreSlot> = self.ignored_slots();
        let (writable, standby) = match position {
            Position::Primary { .. } => (true, None),
            Position::Standby { replayed, .. } => (false, Some(*replayed)),
        };
        let follows = !is_leader && standby.is_some() && leader.is_some();
        let promoting = matches!(obs.job, JobView::Running { .. });
        let feedback = may_be_permanent
            && !configured.is_empty()
            && slots::needs_feedback(&members, &agent.me);
        self.instance.set_feedback(feedback);
        let is_primary = is_leader && writable;
        let invalidated = present
            .iter()
            .filter(|it| is_primary && it.lost && !it.physical);
        problems.extend(invalidated.map(|slot| lost::invalidated_message(&slot.name)));
        // PostgreSQL looks after the slots that it has synchronised.
        logical.retain(|name, _| !synced.iter().any(|slot| slot.name == *name));
        self.note_origins(&present, &desired.slots, writable);
        let (present, mut of_users) = self.divide_slots(
            agent,
            cluster,
            present,
            &desired.slots,
            &mut logical,
            leader,
        );
        of_users.extend(synced);
        if is_primary {
            problems.extend(self.slots.withhold_lost(&present, &mut logical, published));
        } else if follows && leader != Some(&agent.me) {
            self.slots.held.forget();
            self.slots.is_new_cluster = false;
        }
        // The store tells a later leader which slots are lost.
        let is_absent = |name: &String| !present.iter().chain(&of_users).any(|it| it.name == *name);
        let has_other_leader = follows && leader != Some(&agent.me);
        self.slots.retain_lost_in_restore(|name| {
            !has_other_leader && configured.contains_key(name) && is_absent(name)
        });
        // The lists come before the statements, so that they have each slot that the cluster makes.
        problems.extend(self.slots.save_records(&disk).await);
        if is_primary && !promoting && !agent.settings.pause {
            self.make_consumers_wait(present.iter().chain(&of_users));
        }
        let actions = slots::plan(&PlanInputs {
            present: &present,
            desired: &desired.slots,
            logical: &logical,
            follows,
            creates_logical: is_leader && writable && !promoting,
            ignored: &ignored,
            paused: agent.settings.pause || stale,
            may_drop_xmin: !stale && !cluster.is_unlocked() && (!is_leader || writable),
            version,
        });
        self.slots.users.announce(&actions, is_leader);
        let serves = writable || self.dynamic.standby_cluster.is_some();
        if is_leader && serves && !promoting && !stale {
            let may_be_permanent = may_be_permanent && writable;
            self.record_user_slots(agent, cluster, &of_users, &ignored, may_be_permanent)
                .await;
        }

        if let (Some(replayed), true) = (standby, follows) {
            let mut copy = CopyWork {
                settings: settings.clone(),
                version,
                behind: Vec::new(),
                ask: None,
            };
            let feedback_slot = leader
                .map(|leader| slots::first_hop(&members, &agent.me, &own_slot, leader).to_owned());
            let address = leader_member
                .and_then(|leader| {
                    address_of(&Upstream::Member {
                        name: leader.name.clone(),
                        conn_url: leader.conn_url.clone()?,
                    })
                })
                .zip(feedback_slot);
            // The restart for the copies applies the configured limit.
            let plan = self.instance.plan();
            let limit = params::slot_limit(&plan.usable(&plan.effective.parameters).0);
            let slots = &mut self.slots;
            slots.record_copies(found, address.as_ref(), &present, &logical, &mut problems);
            let mut copies = slots::copies(&present, &logical, published, &slots.broken, replayed);
            let excess = copies.fit(limit.saturating_sub(lasting), &present, &actions);
            let excess: Vec<&str> = excess.iter().map(String::as_str).collect();
            problems.extend(slot_limit_message(&excess));
            slots.missing = copies.missing;
            copy.behind = copies.behind;
            copy.ask = address.filter(|_| slots.readiness.waiting().next().is_some());
            slots.maintain_copies(copy);
            if slots
                .missing
                .iter()
                .any(|slot| !missing_before.contains(slot))
            {
                agent.wake_by(clock::now());
            }
            // The switchover waits for the copies, and the leader's positions do not wake this loop.
            if lacking > 0
                && (cluster.failover.as_ref()).is_some_and(|it| it.scheduled_at.is_none())
            {
                agent.wake_by(clock::now() + SWITCHOVER_POLL_INTERVAL);
            }
        }
        self.slots.log_problems(problems);
        if !matches!(obs.job, JobView::Running { .. }) {
            self.slots
                .forget_fetched(&settings, &self.instance.blocking_worker);
        }
        self.slots.carry_out(settings, version, actions);
    }

    /// Whether Citus created this slot for itself, in its database.
    fn is_of_citus(&self, slot: &PresentSlot) -> bool {
        let citus = self.loaded.config.citus.as_ref();
        citus.is_some_and(|citus| {
            slot.database.as_ref() == Some(&citus.database)
                && crate::host::citus::is_own_slot(&slot.name, slot.plugin.as_deref())
        })
    }

    fn ignored_slots(&self) -> Vec<IgnoreSlot> {
        let configured = self.dynamic.ignore_slots.iter().map(|slot| IgnoreSlot {
            name: slot.name.clone(),
            slot_type: slot.slot_type.clone(),
            database: slot.database.clone(),
            plugin: slot.plugin.clone(),
        });
        configured.collect()
    }
}

impl Slots {
    /// Records which slot copies exist, and what the last task has found.
    fn record_copies(
        &mut self,
        found: Option<LogicalSlotsReport>,
        leader: Option<&(conninfo::Upstream, String)>,
        present: &[PresentSlot],
        logical: &BTreeMap<String, LogicalSlot>,
        problems: &mut Vec<String>,
    ) {
        let copies = present.iter().map(|slot| slot.name.as_str());
        self.readiness
            .observe(copies.filter(|name| logical.contains_key(*name)));
        let Some(found) = found else { return };
        self.broken.extend(found.broken);
        let (Some(horizons), Some((_, feedback_slot))) = (found.horizons, leader) else {
            return;
        };
        match self.readiness.look(&horizons, feedback_slot, present) {
            SlotCheck::Ready(names) => {
                for name in names {
                    tracing::info!("Logical slot {name} is safe to be used after a failover");
                }
            }
            SlotCheck::NoFeedback if found.feedback_is_off => problems.push(
                "Logical slot failover requires \"hot_standby_feedback\". Please check postgresql.auto.conf"
                    .to_owned(),
            ),
            SlotCheck::NoFeedback => {}
        }
    }

    fn forget_fetched(&mut self, settings: &Settings, blocking_worker: &BlockingWorker) {
        let of_no_use = self.fetched && self.missing.is_empty();
        self.fetched = !self.missing.is_empty();
        if of_no_use {
            let (blocking_worker, data_dir) = (blocking_worker.clone(), settings.data_dir.clone());
            tokio::task::spawn_local(async move {
                let discarding = blocking_worker
                    .run(LOGICAL_SLOTS_TIMEOUT, move || older_wal::discard(&data_dir));
                if let Ok(Err(error)) = discarding.await {
                    tracing::warn!("{error}");
                }
            });
        }
    }

    fn maintain_copies(&mut self, work: CopyWork) {
        if self.logical.is_some() || (work.behind.is_empty() && work.ask.is_none()) {
            return;
        }
        self.logical = Some(tokio::task::spawn_local(async move {
            let mut found = LogicalSlotsReport::default();
            if tokio::time::timeout(LOGICAL_SLOTS_TIMEOUT, work.run(&mut found))
                .await
                .is_err()
            {
                tracing::warn!(
                    "logical slots are behind their leader's; continuing in the next cycle"
                );
            }
            found
        }));
    }

    /// Starts tasks that run the actions. Whatever is not done in time is planned again.
    fn carry_out(&mut self, settings: Settings, version: PgVersion, actions: Vec<SlotAction>) {
        let (create, mut others): (Vec<SlotAction>, Vec<SlotAction>) = actions
            .into_iter()
            .filter(|action| !matches!(action, SlotAction::Busy { .. }))
            .partition(|action| matches!(action, SlotAction::CreateLogical { .. }));
        if self.logical.is_none() && !self.logical_ended && !create.is_empty() {
            let (settings, refusals) = (settings.clone(), Rc::clone(&self.refusals));
            self.logical = Some(tokio::task::spawn_local(async move {
                let work = create_logical(&settings, create, version, &refusals);
                if tokio::time::timeout(LOGICAL_SLOTS_TIMEOUT, work)
                    .await
                    .is_err()
                {
                    tracing::warn!(
                        "a logical slot is not created within {} s: it is waiting for running transactions; retrying in the next cycle",
                        LOGICAL_SLOTS_TIMEOUT.as_secs()
                    );
                }
                LogicalSlotsReport::default()
            }));
        }
        if self.statements.is_none() && !self.statements_ended && others.is_empty() {
            note_failures(&self.failures, BTreeSet::new());
        }
        if self.statements_ended {
            // An advance does no harm if it is repeated. But alone it would clear the failures of the other statements.
            others.retain(|it| {
                matches!(it, SlotAction::Advance { .. }) && self.failures.borrow().is_empty()
            });
        }
        if self.statements.is_none() && !others.is_empty() {
            self.changes_slots = others
                .iter()
                .any(|it| !matches!(it, SlotAction::Advance { .. }));
            let failures = Rc::clone(&self.failures);
            let session = self.session.take().filter(|session| !session.is_closed());
            self.statements = Some(tokio::task::spawn_local(async move {
                let work = statements(&settings, session, others, version, &failures);
                tokio::time::timeout(STATEMENTS_TIMEOUT, work)
                    .await
                    .unwrap_or_else(|_| {
                        tracing::warn!(
                            "replication slots are not in order yet; continuing in the next cycle"
                        );
                        None
                    })
            }));
        }
    }
}

impl CopyWork {
    async fn advance(&self, database: &str, broken: &mut Vec<String>) -> Result<(), SqlError> {
        let session = logical::session_for_advancing(&self.settings, database).await?;
        for (name, _, to) in self.behind.iter().filter(|it| it.1 == database) {
            match logical::advance(&session, name, *to).await {
                Ok(()) => tracing::debug!(slot = name, %to, "moved the logical slot"),
                Err(error) if logical::is_broken(&error) => {
                    tracing::warn!(slot = name, "the logical slot is copied again: {error}");
                    broken.push(name.clone());
                }
                Err(error) if session.is_closed() => return Err(error),
                Err(error) => {
                    tracing::warn!(slot = name, "the logical slot stays behind: {error}");
                }
            }
        }
        Ok(())
    }

    async fn run(self, found: &mut LogicalSlotsReport) {
        for database in BTreeSet::from_iter(self.behind.iter().map(|it| &it.1)) {
            if let Err(error) = self.advance(database, &mut found.broken).await {
                tracing::warn!("the logical slots of the database {database} stay behind: {error}");
            }
        }
        let Some((leader, feedback_slot)) = &self.ask else {
            return;
        };
        match logical::catalog_horizons(&self.settings, self.version, leader).await {
            Ok(horizons) => {
                let arrives = horizons.get(feedback_slot).copied().flatten().is_some();
                found.feedback_is_off =
                    !arrives && feedback_is_off(&self.settings).await.unwrap_or(false);
                found.horizons = Some(horizons);
            }
            Err(error) => tracing::debug!("cannot ask the leader about its slots: {error}"),
        }
    }
}

async fn feedback_is_off(settings: &Settings) -> Result<bool, SqlError> {
    let session = Target::local(settings)
        .named("Patroni slots")
        .connect()
        .await?;
    let rows = session.simple("SHOW hot_standby_feedback").await?;
    Ok(rows
        .first()
        .and_then(|row| row.first()?.as_deref())
        .is_some_and(|value| value == "off"))
}

/// Creates logical slots. Since the minor releases of August 2026, a server accepts only the plugins in `output_plugin_libraries`, as its hint
/// explains.
async fn create_logical(
    settings: &Settings,
    actions: Vec<SlotAction>,
    version: PgVersion,
    refusals: &RefCell<BTreeSet<String>>,
) {
    for action in &actions {
        let SlotAction::CreateLogical { name, slot } = action else {
            continue;
        };
        let target = Target::local(settings)
            .named("Patroni slots")
            .database(&slot.database)
            .statement_limit(None);
        let created = async {
            let session = target.connect().await?;
            // Check `wal_level` first, because every turn retries and each refusal is an error in the server's log. From version 19 it does not
            // matter.
            let level = session.simple("SHOW wal_level").await?.concat();
            if !version.at_least(19) && level != [Some("logical".to_owned())] {
                return Ok(false);
            }
            carry_out(session.client(), action, version).await?;
            Ok::<bool, SqlError>(true)
        };
        let reason = match created.await {
            Ok(true) => {
                tracing::info!(slot = name, "created the permanent logical slot");
                let about = format!("the logical slot {name} ");
                refusals.borrow_mut().retain(|it| !it.starts_with(&about));
                continue;
            }
            Ok(false) => "PostgreSQL runs without wal_level = logical".to_owned(),
            Err(error) => {
                let hint = error.hint().map(|hint| format!(". {hint}"));
                format!("{error}{}", hint.unwrap_or_default())
            }
        };
        let refusal = format!("the logical slot {name} could not be created: {reason}");
        if refusals.borrow_mut().insert(refusal.clone()) {
            tracing::warn!("{refusal}");
        }
    }
}

/// Runs the actions on one session, and returns the session for reuse.
async fn statements(
    settings: &Settings,
    session: Option<Session>,
    actions: Vec<SlotAction>,
    version: PgVersion,
    failures: &RefCell<BTreeSet<String>>,
) -> Option<Session> {
    let session = match session {
        Some(session) => session,
        None => {
            let target = Target::local(settings).named("Patroni slots");
            match target.connect().await {
                Ok(session) => session,
                Err(error) => {
                    tracing::warn!("cannot maintain replication slots: {error}");
                    return None;
                }
            }
        }
    };
    let (mut failed, mut without_room) = (BTreeSet::new(), Vec::new());
    for action in &actions {
        if let SlotAction::ClearXmin { name } = action
            && let Err(error) = clear_xmin(settings, name).await
        {
            tracing::warn!(
                "cannot clear the xmin of the unused replication slot {name}, which holds back vacuum, so the slot is made anew: {error}"
            );
        }
        match carry_out(session.client(), action, version).await {
            Ok(()) => tracing::debug!(?action, "slot"),
            Err(error) if error.code() == Some(&SqlState::CONFIGURATION_LIMIT_EXCEEDED) => {
                without_room.push(action.slot());
            }
            Err(error) => {
                let slot = action.slot();
                let error = SqlError::from(error);
                failed.insert(format!(
                    "the replication slot {slot} could not be changed: {error}"
                ));
            }
        }
    }
    failed.extend(slot_limit_message(&without_room));
    note_failures(failures, failed);
    Some(session)
}

/// Returns a single log line for all slots that exceed `max_replication_slots`.
fn slot_limit_message(slots: &[&str]) -> Option<String> {
    const MAX_NAMES_SHOWN: usize = 5;
    let more = match slots.len().saturating_sub(MAX_NAMES_SHOWN) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let named = slots
        .iter()
        .take(MAX_NAMES_SHOWN)
        .copied()
        .collect::<Vec<_>>();
    (!slots.is_empty()).then(|| {
        format!(
            "there is no room for the replication slots {}{more}: raise max_replication_slots in the dynamic configuration, or remove unused slots",
            named.join(", ")
        )
    })
}

/// Logs new failures, and logs once when all failures are gone.
fn note_failures(known: &RefCell<BTreeSet<String>>, failures: BTreeSet<String>) {
    let mut known = known.borrow_mut();
    for failure in failures.difference(&known) {
        tracing::warn!("{failure}");
    }
    if failures.is_empty() && !known.is_empty() {
        tracing::info!("all replication slots are in order again");
    }
    *known = failures;
}

/// Returns the log line for an awaited slot that does not exist. PostgreSQL itself logs that only once subscribers are already waiting.
fn missing_slot_message(slot: &str) -> String {
    format!(
        "logical replication waits: {} names the slot {slot:?}, which no member and no permanent slot has; take it out of the setting, or bring its member back",
        slots::SYNCHRONIZED_STANDBY_SLOTS
    )
}

fn slot_problems(
    desired: &slots::DesiredSlots,
    taken: &[String],
    logical: &BTreeMap<String, LogicalSlot>,
    version: PgVersion,
) -> Vec<String> {
    let shared = desired.shared.iter().map(|(slot, names)| {
        let names: Vec<&str> = names.iter().map(MemberName::as_str).collect();
        format!(
            "Following cluster members share a replication slot name: {} map to {slot}",
            names.join(", ")
        )
    });
    let taken = taken.iter().map(|slot| {
        format!("the permanent logical replication slot {slot:?} has the name of a member's slot and is not created; give it another one in slots")
    });
    let mut problems: Vec<String> = shared.chain(taken).collect();
    if !logical.is_empty() && !version.at_least(11) {
        problems.push(format!(
            "Permanent logical replication slots are supported only from PostgreSQL 11 on; this is {}.{}",
            version.0 / 10_000,
            version.0 % 10_000 / 100
        ));
    }
    problems
}

fn present_slot(slot: &Slot) -> PresentSlot {
    PresentSlot {
        name: slot.name.clone(),
        physical: slot.physical,
        plugin: slot.plugin.clone(),
        database: slot.database.clone(),
        active: slot.active,
        restart_lsn: slot.restart_lsn,
        confirmed_flush: slot.confirmed_flush_lsn,
        catalog_xmin: slot.catalog_xmin.and_then(|xid| u32::try_from(xid).ok()),
        xmin: slot.xmin.is_some() || slot.catalog_xmin.is_some(),
        lost: slot.is_lost(),
        server_syncs: slot.server_syncs,
        failover: slot.failover,
        expires_soon: slot.expires_soon,
    }
}

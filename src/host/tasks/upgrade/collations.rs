//! Checks at each start and change of leader whether the indexes were built with the collations that this member has.
//!
//! Routers send this member no clients until a first, quick comparison of the orders is done, and none while it is missorted. A missorted leader
//! rebuilds at once, unless the core finds a better leader. Otherwise the leader rebuilds stale indexes online, once that is right for every member.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use howdah_core::timestamps::PgTimestamp;
use howdah_core::types::{MemberName, Moment, PgState};
use howdah_member::task::{MemberView as _, Next, Task, update_report};
use howdah_postgres::files::conninfo::Upstream;
use howdah_postgres::sql::Target;
use howdah_postgres::upkeep::collations::{self, Extent, Occasion, Peers, StaleObjects, Survey};
use howdah_support::clock;
use howdah_view::documents::Explain;
use howdah_view::node::{Command, NodeView};
use howdah_view::upgrade::{Report, Sorting, UpgradeRequest};
use hyper::Method;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::host::tasks::Context;

/// The interval between looks at the record.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// The same while the order changes, and for one [`POLL_INTERVAL`] afterwards, because a standby may replay the rebuild late.
const QUICK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between checks while the leader waits for the other members.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(10);
/// The interval between whole surveys while all is well and the record stays the same.
const SURVEY_INTERVAL: Duration = Duration::from_secs(3600);
/// How long clients wait for the first comparison. After that the order counts as unknown, which stops nobody.
const FIRST_LOOK_TIMEOUT: Duration = Duration::from_secs(10);
/// After this many failed steps, a missorted leader takes clients all the same.
const MAX_FAILURES: usize = 3;

/// What makes the check begin again.
#[derive(Clone, PartialEq)]
struct Situation {
    /// The postmaster's start time. A package update takes effect at a restart.
    run: PgTimestamp,
    is_writable: bool,
    leader: Option<MemberName>,
    does_leader_rebuild: bool,
}

fn situation(view: &NodeView) -> Option<Situation> {
    let server = view.postgres.as_ref()?;
    let leader = view.last_cluster().and_then(|it| it.leader.as_ref());
    Some(Situation {
        run: server.postmaster_start_time,
        is_writable: server.is_writable(),
        leader: leader.map(|it| it.name.clone()),
        does_leader_rebuild: view.does_leader_rebuild(),
    })
}

struct Check {
    report: watch::Sender<Arc<Report>>,
    worker: mpsc::Sender<UpgradeRequest>,
    peers: Peers,
    situation: Option<Situation>,
    /// The time and the signature of the last whole survey in this situation.
    surveyed: Option<(Moment, String)>,
    quick_until: Moment,
    failures: usize,
}

pub(super) fn start(
    context: &Context,
    report: watch::Sender<Arc<Report>>,
    worker: mpsc::Sender<UpgradeRequest>,
) {
    // A status query that fails is no new run of the server.
    let last = Cell::new(None);
    let condition = move |view: &NodeView| {
        let present = situation(view).or(last.take());
        last.set(present.clone());
        present.filter(|_| view.state == PgState::Running)
    };
    let mut check = Check {
        report,
        worker,
        peers: Peers::default(),
        situation: None,
        surveyed: None,
        quick_until: clock::now(),
        failures: 0,
    };
    context.start(Task::COLLATIONS, condition, async move |context| {
        let step = check.step(context).await;
        if step.is_err() {
            check.fail(context);
        }
        step.context("cannot check the collations")
    });
}

impl Check {
    async fn step(&mut self, context: &Context) -> anyhow::Result<Next> {
        let Some(present) = situation(&context.view.borrow()) else {
            return Ok(Next::Turn);
        };
        if self.situation.as_ref() != Some(&present) {
            self.peers.ask_again(other_servers(context));
            self.look_first(context, &present).await;
            (self.situation, self.surveyed, self.failures) = (Some(present.clone()), None, 0);
        }
        let (settings, now) = (context.settings(), clock::now());
        let signature = collations::signature(&settings).await?;
        let is_recent = |(at, was): &(Moment, String)| {
            let is_well = self.report.borrow().collations.is_empty();
            *was == signature
                && now.since(*at)
                    < if is_well {
                        SURVEY_INTERVAL
                    } else {
                        POLL_INTERVAL
                    }
        };
        if !self.surveyed.as_ref().is_some_and(is_recent) {
            self.surveyed = None;
            let survey = self.survey(context, &present).await?;
            if present.is_writable
                && let Some(pause) = self.lead(context, &present, &survey).await?
            {
                return Ok(Next::After(pause));
            }
            self.surveyed = Some((now, signature));
        }
        if present.does_leader_rebuild || context.view.borrow().is_missorted() == Some(true) {
            self.quick_until = now + POLL_INTERVAL;
        }
        Ok(Next::After(if now < self.quick_until {
            QUICK_INTERVAL
        } else {
            POLL_INTERVAL
        }))
    }

    /// Lets the clients in if no order has changed. If one has, only the whole survey shows whether an index depends on it.
    async fn look_first(&mut self, context: &Context, present: &Situation) {
        let before = self.report.borrow().sorting.clone();
        if before.as_ref().is_some_and(|it| {
            it.run == present.run && it.did_leader_rebuild == present.does_leader_rebuild
        }) {
            return;
        }
        let settings = context.settings();
        let looking = Survey::take(&settings, Extent::Orders, &mut self.peers);
        let is_missorted = match timeout(FIRST_LOOK_TIMEOUT, looking).await {
            Ok(Ok(survey)) if survey.has_other_order() => return,
            Ok(Ok(_)) => false,
            Ok(Err(_)) | Err(_) => before.is_some_and(|it| it.is_missorted),
        };
        self.publish_sorting(context, present, is_missorted, Vec::new());
    }

    /// A leader must not stay closed because of what it cannot do. A standby may, because the leader takes its readers.
    fn fail(&mut self, context: &Context) {
        self.failures += 1;
        if let Some(present) = self.situation.clone().filter(|it| it.is_writable)
            && self.failures == MAX_FAILURES
            && context.view.borrow().withholds_clients()
        {
            tracing::error!(
                "the indexes cannot be rebuilt, and clients are admitted although their queries may miss rows; run patronictl reindex"
            );
            self.publish_sorting(context, &present, false, Vec::new());
        }
    }

    fn publish_sorting(
        &self,
        context: &Context,
        present: &Situation,
        is_missorted: bool,
        better_members: Vec<MemberName>,
    ) {
        let sorting = Some(Sorting {
            run: present.run,
            did_leader_rebuild: present.does_leader_rebuild,
            is_missorted,
            better_members,
        });
        if self.report.borrow().sorting != sorting {
            update_report(&self.report, |it| it.sorting = sorting);
            // Routers hear of it with the next view.
            let _ = context.commands.try_send(Command::Wake);
        }
    }

    /// Takes a whole survey, and publishes what it finds.
    async fn survey(&mut self, context: &Context, present: &Situation) -> anyhow::Result<Survey> {
        let settings = context.settings();
        let survey = Survey::take(&settings, Extent::Whole, &mut self.peers).await?;
        let sentences: Vec<String> = survey.stale().map(sentence).collect();
        for line in sentences
            .iter()
            .filter(|it| !self.report.borrow().collations.contains(it))
        {
            tracing::warn!("{line}");
        }
        update_report(&self.report, |it| it.collations = sentences);
        let has_given_up = present.is_writable && self.failures >= MAX_FAILURES;
        let is_missorted = survey.is_missorted() && !has_given_up;
        self.publish_sorting(
            context,
            present,
            is_missorted,
            survey.better_members(&self.peers),
        );
        let (is_sorted, is_done) = (
            !survey.is_missorted(),
            survey.stale().all(StaleObjects::needs_operator),
        );
        // Without these marks, the next start only checks once more.
        spawn_blocking(move || {
            let _ = is_done.then(|| collations::end_first_check(&settings.data_dir));
            let _ = is_sorted.then(|| collations::note_system(&settings));
        });
        Ok(survey)
    }

    /// Does the leader's part. Returns the pause before the next survey, unless all is done.
    async fn lead(
        &mut self,
        context: &Context,
        present: &Situation,
        survey: &Survey,
    ) -> anyhow::Result<Option<Duration>> {
        let is_missorted = context.view.borrow().is_missorted() == Some(true);
        let mut views = context.view.clone();
        if timeout(
            POLL_INTERVAL,
            views.wait_for(|it| may_write(it, is_missorted)),
        )
        .await
        .is_err()
        {
            return Ok(Some(MEMBERS_INTERVAL));
        }
        survey.record(&context.settings()).await?;
        if survey.stale().all(StaleObjects::needs_operator) {
            return Ok(None);
        }
        let sentences = self.report.borrow().collations.clone();
        if !is_missorted && !suits_every_member(context, &sentences).await {
            return Ok(Some(MEMBERS_INTERVAL));
        }
        let occasion = if is_missorted {
            Occasion::BeforeClients
        } else {
            Occasion::Unasked
        };
        let (done, end) = oneshot::channel();
        self.worker
            .send(UpgradeRequest::RebuildUnasked(occasion, done))
            .await?;
        let Ok(end) = end.await else {
            // The worker is busy with an operator's request.
            return Ok(Some(if is_missorted {
                QUICK_INTERVAL
            } else {
                MEMBERS_INTERVAL
            }));
        };
        end.map_err(anyhow::Error::msg)?;
        let after = self.survey(context, present).await?;
        anyhow::ensure!(
            !after.is_missorted(),
            "the rebuild has not changed the order"
        );
        Ok(None)
    }
}

/// Whether this primary may write the record and rebuild.
fn may_write(view: &NodeView, is_missorted: bool) -> bool {
    let is_moving =
        (view.configuration.as_ref()).is_some_and(|it| howdah_core::moving::is_closed(it));
    let (leads, is_paused) = (view.takes_writes(clock::now()), view.settings.pause);
    // The standbys learn from this member's document that the order is about to change.
    let own = view
        .last_cluster()
        .and_then(|it| it.members.get(&view.name));
    let is_due = match is_missorted {
        true => {
            (leads || is_paused) && view.rebuilds_indexes && own.is_none_or(|it| it.is_missorted)
        }
        false => leads && !is_paused,
    };
    is_due && !is_moving && !view.waits_for_standbys && !view.draining
}

fn other_servers(context: &Context) -> Vec<(MemberName, Target)> {
    let (view, settings) = (context.view.borrow(), context.settings());
    let members = view
        .last_cluster()
        .into_iter()
        .flat_map(|it| it.members.values());
    let servers = members
        .filter(|it| it.name != view.name)
        .filter_map(|member| {
            let address = Upstream::from_url(member.conn_url.as_deref()?).ok()?;
            let server = Target::remote(&address, &settings.database, &settings.superuser);
            Some((
                member.name.clone(),
                server.of_system(view.system_id.clone()),
            ))
        });
    servers.collect()
}

/// Whether every member is present and finds the same as this one. A rebuild would break the indexes for a member that still has the old library.
async fn suits_every_member(context: &Context, own: &[String]) -> bool {
    let answers = context
        .ask_all::<Explain>(Method::GET, "explain?only=self", MEMBERS_INTERVAL)
        .await;
    answers.is_some_and(|all| all.iter().all(|it| it.collations.as_deref() == Some(own)))
}

/// The warning about one database's stale objects, with the remedy.
fn sentence(stale: &StaleObjects) -> String {
    let ([made, present], names) = (&stale.versions, stale.names());
    if stale.is_missorted {
        return format!(
            "this system (collation version {present}) sorts text in another order than these have, so routers send this member no clients: {names}. A leader with this system rebuilds them before it takes clients"
        );
    }
    let problem = match made == present {
        true => {
            "the collation of this system may differ from the one these were built with".to_owned()
        }
        false => format!(
            "the collation version of this system ({present}) differs from the one these were built with ({made})"
        ),
    };
    format!(
        "{problem}, and queries may miss rows: {names}. The leader rebuilds them online once all members have the same image, and its log names those that need you; patronictl reindex does it at once"
    )
}

//! Detects another process with this member's name. Two such processes would take the leader key from each other, because each finds its own name in
//! it (spec/ha.md §2.1).
//!
//! The check runs at start-up, and again whenever another process has written this member's document. The second check is needed because a process
//! that starts at the same moment has written nothing yet.

use std::time::Duration;

use crate::clock;
use crate::cluster::{Cluster, Member};
use crate::dcs::{Freshness, Store};
use crate::ha::observation::Observation;
use crate::peers::{Client, Identity};
use crate::restart::ScheduledRestart;
use crate::types::Moment;

use super::failsafe::PromiseLock;
use super::leftover::Leftover;
use crate::agent::{Agent, End};

/// How long a duplicate may take to answer at start-up, when the wait delays nothing else.
const STARTUP_PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a duplicate may take to answer during a turn.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// What the previous process with this member's name had published.
#[derive(Debug)]
pub(in crate::agent) enum Predecessor {
    /// The store has answered, with the previous process's member document if there is one.
    Known(Option<Box<Member>>),
    /// The store has not answered.
    Unknown,
}

/// Waits for the store, which may come up after this node, and checks that this member's name is free. Meanwhile, a primary that was left running is
/// stopped. The wait ends early once the local data may be read without the store, or a leader has this member's failsafe promise.
///
/// # Errors
/// Returns an error if another process answers under this member's name.
pub(in crate::agent) async fn ensure_unique_name(
    store: &Store,
    client: &Client,
    me: Identity<'_>,
    mut leftover: Option<Leftover<'_>>,
    promise_lock: &PromiseLock,
) -> anyhow::Result<Predecessor> {
    let mut changes = store.changes();
    let mut last_logged = None;
    loop {
        match store.load(Freshness::Latest).await {
            Ok(mut cluster) => {
                let system_ids = cluster.system_ids();
                let member = cluster.members.remove(me.name);
                let api_url = member.as_ref().and_then(|member| member.api_url.as_deref());
                if let Some(api_url) = api_url {
                    let asking =
                        client.find_duplicate(api_url, &me, &system_ids, STARTUP_PROBE_TIMEOUT);
                    if asking.await.is_some() {
                        anyhow::bail!("{}", taken(&me, api_url));
                    }
                }
                return Ok(Predecessor::Known(member.map(Box::new)));
            }
            Err(error) => {
                let line = error.to_string();
                if last_logged.as_ref() != Some(&line) {
                    tracing::warn!("waiting for the store: {line}");
                    last_logged = Some(line);
                }
                if let Some(leftover) = &mut leftover
                    && (promise_lock.given(clock::now()).is_some() || leftover.settle().await)
                {
                    return Ok(Predecessor::Unknown);
                }
                tokio::select! {
                    _ = changes.changed() => {}
                    () = tokio::time::sleep(Duration::from_secs(1)) => {}
                }
            }
        }
    }
}

/// Returns the scheduled restart in a member document. It outlives the agent that accepted it (spec/ha.md §24).
pub(in crate::agent) fn published_restart(member: &Member) -> Option<ScheduledRestart> {
    let document = member.scheduled_restart.clone()?;
    let restart = ScheduledRestart::read(document.clone());
    if restart.is_none() {
        tracing::warn!(
            ?document,
            "a scheduled restart that was published cannot be understood and is dropped"
        );
    }
    restart
}

fn taken(me: &Identity<'_>, api_url: &str) -> String {
    format!(
        "Can't start; there is already a node named '{}' running in cluster {:?} at {api_url}; give one of the two another PATRONI_NAME",
        me.name, me.scope
    )
}

/// The process that has written a member document.
#[derive(Debug, PartialEq, Eq)]
struct Writer {
    instance: Option<String>,
    api_url: Option<String>,
}

impl Writer {
    fn of(member: &Member) -> Writer {
        Writer {
            instance: member.instance.clone(),
            api_url: member.api_url.clone(),
        }
    }
}

/// What is known of other processes under this name.
pub(in crate::agent) struct Duplicates {
    /// This process, as its member document names it.
    me: String,
    /// The writer that was asked last, and when. It is remembered so that a silent one does not delay every turn.
    asked: Option<(Writer, Moment)>,
    /// The store has not yet shown which process had this name before.
    is_predecessor_unchecked: bool,
    /// The reason why this process exits in favour of the other one.
    exit_reason: Option<String>,
}

impl Duplicates {
    /// The writer of the `predecessor` document did not answer at start-up, so it counts as already asked.
    pub(in crate::agent) fn new(me: String, predecessor: &Predecessor) -> Self {
        let known = match predecessor {
            Predecessor::Known(member) => member.as_deref(),
            Predecessor::Unknown => None,
        };
        Duplicates {
            me,
            asked: known.map(|member| (Writer::of(member), clock::now())),
            is_predecessor_unchecked: matches!(predecessor, Predecessor::Unknown),
            exit_reason: None,
        }
    }

    pub(in crate::agent) fn me(&self) -> &str {
        &self.me
    }

    /// Whether this process is exiting in favour of the other. It then must not write the member document, or the other might exit too.
    pub(in crate::agent) fn is_yielding(&self) -> bool {
        self.exit_reason.is_some()
    }

    /// Returns how the loop ended. If this process gave way to a duplicate, logs that as the last line and returns a failure.
    pub(in crate::agent) fn end(&self, end: End) -> End {
        match &self.exit_reason {
            Some(why) => {
                crate::telemetry::critical(why);
                End::Failure
            }
            None => end,
        }
    }

    /// Returns the writer of this member's document, unless it is this process or was asked within `time_limit`.
    fn other_writer(&self, member: &Member, time_limit: Duration) -> Option<Writer> {
        let writer = Writer::of(member);
        let is_known = self
            .asked
            .as_ref()
            .is_some_and(|(asked, at)| *asked == writer && clock::now().since(*at) < time_limit);
        (member.instance.as_ref() != Some(&self.me) && !is_known).then_some(writer)
    }
}

impl Agent {
    /// Checks whether another process has written this member's document, and decides which of the two exits: the one without data, or else the one
    /// that does not lead.
    pub(in crate::agent) async fn handle_duplicate(&mut self, obs: &mut Observation) {
        let is_first = obs.cluster().is_some()
            && std::mem::take(&mut self.duplicates.is_predecessor_unchecked);
        if is_first {
            let member = obs.cluster().and_then(|it| it.members.get(&self.me));
            let restart = member.and_then(published_restart);
            self.inbox.scheduled_restart = self.inbox.scheduled_restart.take().or(restart);
        }
        if self.stopping || self.other_writer(obs).is_none() {
            return;
        }
        // A cached snapshot may not yet contain this process's last write.
        obs.store = self.load(Freshness::Latest).await;
        let Some(writer) = self.other_writer(obs) else {
            return;
        };
        let api_url = writer.api_url.clone().unwrap_or_default();
        let me = Identity {
            name: &self.me,
            scope: &self.loaded.config.scope,
            instance: &self.duplicates.me,
        };
        let taken = taken(&me, &api_url);
        let limit = self.budget(PROBE_TIMEOUT);
        let system_ids = obs.cluster().map(Cluster::system_ids).unwrap_or_default();
        let asking = self.peers.find_duplicate(&api_url, &me, &system_ids, limit);
        let found = asking.await;
        self.duplicates.asked = Some((writer, clock::now()));
        match found {
            Some(other)
                if self.instance.system_id().is_some()
                    && (self.lead.is_held() || !other.has_data) =>
            {
                tracing::error!(
                    "another node named '{}' runs at {api_url} and will exit; give it another PATRONI_NAME",
                    self.me
                );
                // This write alerts the other process, before it mistakes a leader key with this name for its own.
                self.touch_member(obs).await;
            }
            Some(_) => {
                self.duplicates.exit_reason = Some(taken);
                self.stopping = true;
                obs.stopping = true;
            }
            // The writer was this member's previous agent.
            None if is_first => {}
            None => tracing::warn!(
                "another process writes the member document of {:?} and does not answer at its address {api_url:?}; if two nodes have this \
                 PATRONI_NAME, give one of them another",
                self.me.as_str()
            ),
        }
    }

    fn other_writer(&self, obs: &Observation) -> Option<Writer> {
        let member = obs.cluster()?.members.get(&self.me)?;
        self.duplicates.other_writer(member, self.settings.ttl)
    }
}

//! Detects another process with this member's name. Two such processes would take the leader key from each other, because each finds its own name in
//! it (spec/ha.md §2.1).
//!
//! The check runs at start-up, and again whenever another process has written this member's document. The second check is needed because a process
//! that starts at the same moment has written nothing yet.

use std::time::Duration;

use howdah_core::cluster::Member;
use howdah_core::ha::observation::{Directory, Observation};
use howdah_core::types::Moment;
use howdah_support::clock;

use super::leftover::Leftover;
use crate::agent::server::{LeftServer, Notice, Server};
use crate::agent::{Agent, End, Startup};
use crate::dcs::Freshness;
use crate::peers::Address;

/// How long a duplicate may take to answer at start-up, when the wait delays nothing else.
const STARTUP_PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a duplicate may take to answer during a turn.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// What the previous process with this member's name had published.
#[derive(Debug)]
pub enum Predecessor {
    /// The store has answered, with the previous process's member document if there is one.
    Known(Option<Box<Member>>),
    /// The store has not answered.
    Unknown,
}

impl Startup {
    /// Waits for the store, which may come up after this node, and checks that this member's name is free. Meanwhile, a primary that was left running is
    /// stopped. The wait ends early once the local data may be read without the store, or a leader has this member's failsafe promise.
    ///
    /// # Errors
    /// Returns an error if another process answers under this member's name.
    pub async fn ensure_unique_name(
        &self,
        mut leftover: Option<Leftover<impl LeftServer>>,
    ) -> Result<Predecessor, String> {
        let (store, promise_lock) = (&self.store, &self.responder.promise_lock);
        let mut changes = store.changes();
        let mut last_logged = None;
        loop {
            match store.load(Freshness::Latest).await {
                Ok(mut cluster) => {
                    let system_ids = cluster.system_ids();
                    let member = cluster.members.remove(&self.me);
                    let api_url = member.as_ref().and_then(|member| member.api_url.clone());
                    if let Some(api_url) = api_url {
                        let me = Address {
                            scope: self.scope.clone(),
                            name: self.me.clone(),
                            api_url,
                            system_ids,
                        };
                        let asking =
                            self.peers
                                .find_duplicate(&me, &self.instance, STARTUP_PROBE_TIMEOUT);
                        if asking.await.is_some() {
                            return Err(taken(&me));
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
                        biased;
                        _ = changes.changed() => {}
                        () = tokio::time::sleep(Duration::from_secs(1)) => {}
                    }
                }
            }
        }
    }
}

fn taken(me: &Address) -> String {
    format!(
        "Can't start; there is already a node named '{}' running in cluster {:?} at {}; give one of the two another PATRONI_NAME",
        me.name, me.scope, me.api_url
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
pub(crate) struct Duplicates {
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
    pub(crate) fn new(me: String, predecessor: &Predecessor) -> Self {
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

    pub(crate) fn me(&self) -> &str {
        &self.me
    }

    /// Whether this process is exiting in favour of the other. It then must not write the member document, or the other might exit too.
    pub(crate) fn is_yielding(&self) -> bool {
        self.exit_reason.is_some()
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
    /// Returns how the loop ended. If this process gave way to a duplicate, logs that as the last line and returns a failure.
    pub(crate) fn end(&self, server: &mut impl Server, end: End) -> End {
        match &self.duplicates.exit_reason {
            Some(why) => {
                server.notify(self, Notice::GivingUp(why));
                End::Failure
            }
            None => end,
        }
    }

    /// Checks whether another process has written this member's document, and decides which of the two exits: the one without data, or else the one
    /// that does not lead.
    pub(crate) async fn handle_duplicate(
        &mut self,
        server: &mut impl Server,
        obs: &mut Observation,
    ) {
        let is_first = obs.cluster().is_some()
            && std::mem::take(&mut self.duplicates.is_predecessor_unchecked);
        if is_first && let Some(member) = obs.cluster().and_then(|it| it.members.get(&self.me)) {
            server.notify(self, Notice::Predecessor(member));
        }
        if self.stopping || self.other_writer(obs).is_none() {
            return;
        }
        // A cached snapshot may not yet contain this process's last write.
        obs.store = self.load(server, Freshness::Latest).await;
        let Some(writer) = self.other_writer(obs) else {
            return;
        };
        let api_url = writer.api_url.clone().unwrap_or_default();
        let me = self.address(&self.me, &api_url);
        let limit = self.budget(PROBE_TIMEOUT);
        let asking = self.peers.find_duplicate(&me, &self.duplicates.me, limit);
        let found = asking.await;
        self.duplicates.asked = Some((writer, clock::now()));
        let has_data = matches!(
            obs.postgres.directory,
            Directory::Present {
                system_id: Some(_),
                ..
            }
        );
        match found {
            Some(other) if has_data && (self.lead.is_held() || !other.has_data) => {
                tracing::error!(
                    "another node named '{}' runs at {api_url} and will exit; give it another PATRONI_NAME",
                    self.me
                );
                // This write alerts the other process, before it mistakes a leader key with this name for its own.
                self.announce_and_wait(server, obs).await;
            }
            Some(_) => {
                self.duplicates.exit_reason = Some(taken(&me));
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

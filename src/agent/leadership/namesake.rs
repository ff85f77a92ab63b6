//! Two processes under one name would take the leader key from each other, because each finds its own name in it (spec/ha.md §2.1).
//!
//! Asked before the start, and again when somebody else has written my member document: whoever starts at the same moment as I do has
//! written nothing yet.

use std::time::Duration;

use crate::clock;
use crate::cluster::{Cluster, Member};
use crate::dcs::{Freshness, Store};
use crate::ha::observation::Observation;
use crate::peers::{Client, Identity};
use crate::restart::ScheduledRestart;
use crate::types::Moment;

use super::failsafe::Pledge;
use super::leftover::Leftover;
use crate::agent::{Agent, End};

/// How long a namesake may take to answer at the start, when nothing else waits.
const AT_START: Duration = Duration::from_secs(3);
/// How long a namesake may take to answer during a turn.
const IN_A_TURN: Duration = Duration::from_secs(1);

/// What the member of this name had published before this process.
#[derive(Debug)]
pub(in crate::agent) enum Predecessor {
    /// The store has answered, with the previous process's member document if there is one.
    Known(Option<Box<Member>>),
    /// The store has not said.
    Unknown,
}

/// Waits for the store, which may come up after this node, without a primary that was left running; no longer than it takes until what is
/// here may be read without the store, or until a leader has this member's word.
///
/// # Errors
/// The member of this name answers, and is another process.
pub(in crate::agent) async fn refuse_a_taken_name(
    store: &Store,
    client: &Client,
    me: Identity<'_>,
    mut leftover: Option<Leftover<'_>>,
    pledge: &Pledge,
) -> anyhow::Result<Predecessor> {
    let mut changes = store.changes();
    let mut said = None;
    loop {
        match store.load(Freshness::Latest).await {
            Ok(mut cluster) => {
                let system_ids = cluster.system_ids();
                let member = cluster.members.remove(me.name);
                let api_url = member.as_ref().and_then(|member| member.api_url.as_deref());
                if let Some(api_url) = api_url {
                    let asking = client.namesake(api_url, &me, &system_ids, AT_START);
                    if asking.await.is_some() {
                        anyhow::bail!("{}", taken(&me, api_url));
                    }
                }
                return Ok(Predecessor::Known(member.map(Box::new)));
            }
            Err(error) => {
                let line = error.to_string();
                if said.as_ref() != Some(&line) {
                    tracing::warn!("waiting for the store: {line}");
                    said = Some(line);
                }
                if let Some(leftover) = &mut leftover
                    && (pledge.word(clock::now()).is_some() || leftover.settle().await)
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

/// The scheduled restart that this member has published: it outlives the agent that took it (spec/ha.md §24).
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

/// Who has written a member document.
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
pub(in crate::agent) struct Namesakes {
    /// This process, as its member document names it.
    me: String,
    /// Who was asked last, and when: somebody silent must not hold up every turn.
    asked: Option<(Writer, Moment)>,
    /// The store has not been asked yet who had this name before.
    is_unasked: bool,
    /// Why this process ends.
    gives_way: Option<String>,
}

impl Namesakes {
    /// `predecessor`: its document was there at the start, and its writer does not live.
    pub(in crate::agent) fn new(me: String, predecessor: &Predecessor) -> Self {
        let known = match predecessor {
            Predecessor::Known(member) => member.as_deref(),
            Predecessor::Unknown => None,
        };
        Namesakes {
            me,
            asked: known.map(|member| (Writer::of(member), clock::now())),
            is_unasked: matches!(predecessor, Predecessor::Unknown),
            gives_way: None,
        }
    }

    pub(in crate::agent) fn me(&self) -> &str {
        &self.me
    }

    /// This process ends, and leaves the member document to the other one, which would take fright at it.
    pub(in crate::agent) fn gives_way(&self) -> bool {
        self.gives_way.is_some()
    }

    /// The end of the loop, with its cause as the last line of the log.
    pub(in crate::agent) fn end(&self, end: End) -> End {
        match &self.gives_way {
            Some(why) => {
                crate::telemetry::critical(why);
                End::Failure
            }
            None => end,
        }
    }

    /// The writer of my member document, if that is neither me nor somebody asked lately.
    fn stranger(&self, member: &Member, patience: Duration) -> Option<Writer> {
        let writer = Writer::of(member);
        let is_known = self
            .asked
            .as_ref()
            .is_some_and(|(asked, at)| *asked == writer && clock::now().since(*at) < patience);
        (member.instance.as_ref() != Some(&self.me) && !is_known).then_some(writer)
    }
}

impl Agent {
    /// Looks whether another process has written my member document, and who of the two ends: the one without data, else the one that
    /// does not lead.
    pub(in crate::agent) async fn meet_namesake(&mut self, obs: &mut Observation) {
        let is_first = obs.cluster().is_some() && std::mem::take(&mut self.namesakes.is_unasked);
        if is_first {
            let member = obs.cluster().and_then(|it| it.members.get(&self.me));
            let restart = member.and_then(published_restart);
            self.inbox.scheduled_restart = self.inbox.scheduled_restart.take().or(restart);
        }
        if self.stopping || self.stranger(obs).is_none() {
            return;
        }
        // A copy of the store may be a moment behind my own last write.
        obs.store = self.load(Freshness::Latest).await;
        let Some(writer) = self.stranger(obs) else {
            return;
        };
        let api_url = writer.api_url.clone().unwrap_or_default();
        let me = Identity {
            name: &self.me,
            scope: &self.loaded.config.scope,
            instance: &self.namesakes.me,
        };
        let taken = taken(&me, &api_url);
        let limit = self.budget(IN_A_TURN);
        let system_ids = obs.cluster().map(Cluster::system_ids).unwrap_or_default();
        let asking = self.peers.namesake(&api_url, &me, &system_ids, limit);
        let found = asking.await;
        self.namesakes.asked = Some((writer, clock::now()));
        match found {
            Some(other)
                if self.instance.system_id().is_some()
                    && (self.lead.is_held() || !other.has_data) =>
            {
                tracing::error!(
                    "another node named '{}' runs at {api_url}, and ends; give it another PATRONI_NAME",
                    self.me
                );
                // That is how it finds out, before it takes a leader key with this name for its own.
                self.touch_member(obs).await;
            }
            Some(_) => {
                self.namesakes.gives_way = Some(taken);
                self.stopping = true;
                obs.stopping = true;
            }
            // That was this member's last agent.
            None if is_first => {}
            None => tracing::warn!(
                "another process writes the member document of {:?} and does not answer at its address {api_url:?}; if two nodes have this \
                 PATRONI_NAME, give one of them another",
                self.me.as_str()
            ),
        }
    }

    fn stranger(&self, obs: &Observation) -> Option<Writer> {
        let member = obs.cluster()?.members.get(&self.me)?;
        self.namesakes.stranger(member, self.settings.ttl)
    }
}

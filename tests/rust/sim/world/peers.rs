//! Requests between agents, and the part of the REST API that answers them.

use std::time::Duration;

use async_trait::async_trait;
use howdah_core::cluster::{Grant, Tags, WalLink};
use howdah_core::ha::observation::{Outcome, Peer, PeerAnswer, Received};
use howdah_core::leader_failure::LeaderFailure;
use howdah_core::types::{Lsn, MemberName, PgState, SystemId};
use howdah_member::agent::Responder;
use howdah_member::peers::{
    Address, Connection, Duplicate, FailsafeError, FailsafeOutcome, FailsafePing, FailsafeRelease,
    Listing, Peers,
};
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::clients::Published;
use super::instance::Command;
use super::process::Host;
use super::scheduler::{pause, until, with};
use super::{Planted, Port, World};

/// How soon a lost packet is sent again.
const RETRANSMISSION: Duration = Duration::from_millis(200);

/// What the loop has last published for the API.
#[derive(Debug, Default)]
pub(super) struct View {
    pub(super) state: Option<PgState>,
    /// The server has answered the loop, so the API asks it for its position.
    pub(super) answers: bool,
    pub(super) system_id: Option<SystemId>,
    pub(super) tags: Tags,
    pub(super) watchdog_failed: bool,
    pub(super) cannot_serve: bool,
    pub(super) wal_link: WalLink,
    pub(super) suspects: Option<MemberName>,
    pub(super) received: Option<Received>,
    pub(super) member_state: howdah_core::member_state::MemberState,
    pub(super) published: Option<Published>,
}

/// A request that takes effect even if it arrives after its sender has given up.
pub(super) enum Call {
    Failsafe(FailsafePing, oneshot::Sender<FailsafeOutcome>),
    Release(FailsafeRelease, oneshot::Sender<()>),
    Lease {
        instance: String,
        generation: u64,
        reply: oneshot::Sender<Option<Grant>>,
    },
}

pub(super) async fn serve(
    host: Host,
    responder: Responder,
    mut calls: mpsc::UnboundedReceiver<Call>,
) {
    while let Some(call) = calls.recv().await {
        match call {
            Call::Failsafe(ping, reply) => {
                let responder = responder.clone();
                spawn_local(
                    async move { reply.send(answer_failsafe(host, &responder, ping).await) },
                );
            }
            Call::Release(release, reply) => {
                if responder.release(&release) {
                    with(|world| world.command(host.0, Command::Wake));
                }
                let _ = reply.send(());
            }
            Call::Lease {
                instance,
                generation,
                reply,
            } => {
                let ledger =
                    host.process(|it| (instance.parse() == Ok(it.pid)).then(|| it.ledger.clone()));
                let _ = reply.send(ledger.and_then(|it| {
                    it.grantor()
                        .answer(generation, howdah_support::clock::now())
                }));
            }
        }
    }
}

async fn answer_failsafe(
    host: Host,
    responder: &Responder,
    mut ping: FailsafePing,
) -> FailsafeOutcome {
    let planted = with(|world| world.planted);
    ping.ttl
        .take_if(|_| planted == Some(Planted::PromisesForItsOwnTtl));
    if planted == Some(Planted::BreaksItsPromise) {
        ping.ttl = Some(Duration::ZERO);
    }
    ping.cannot_serve &= planted != Some(Planted::PromisesToABrokenLeader);
    let (outcome, wakes) = responder.answer(ping).await;
    if wakes {
        with(|world| world.command(host.0, Command::Wake));
    }
    outcome
}

fn ignores_distance() -> bool {
    with(|world| world.planted == Some(Planted::IgnoresDistance))
}

/// The node that a URL names.
pub(super) fn node_at(url: &str) -> usize {
    let host = url
        .split_once("//n")
        .and_then(|(_, rest)| rest.split_once(':'));
    host.and_then(|(number, _)| number.parse().ok())
        .expect("a member's URL")
}

impl Host {
    async fn round_trips(self, to: usize, count: u64) {
        let millis = count * with(|world| world.round_trip(self.0, to));
        if millis > 0 {
            sleep(Duration::from_millis(millis)).await;
        }
    }

    /// Waits until the agent on `to` takes a request on a new connection, and returns its process ID. Returns `None` if the connection is refused.
    pub(super) async fn connect(self, to: usize) -> Option<u64> {
        self.exchange(to, None).await
    }

    /// Like `connect`, but it saves the handshakes if `open` is a connection to the agent that runs.
    async fn exchange(self, to: usize, open: Option<u64>) -> Option<u64> {
        let agent = || Host(to).node(|n| n.agent.as_ref().map(|it| it.pid));
        pause(1, 4).await;
        self.round_trips(
            to,
            if agent().is_none() || agent() == open {
                1
            } else {
                3
            },
        )
        .await;
        while with(|world| !world.reaches_port(self.0, to, Port::Api) || world.frozen(to)) {
            sleep(RETRANSMISSION).await;
        }
        agent()
    }

    /// Like `connect`, on the kept connection. A request that is abandoned closes it.
    async fn request_to(self, to: usize) -> Option<u64> {
        let pid = self
            .exchange(to, self.process(|it| it.kept.remove(&to)))
            .await?;
        if !ignores_distance() {
            self.process(|it| it.kept.insert(to, pid));
        }
        Some(pid)
    }

    async fn call<T>(
        self,
        api_url: &str,
        limit: Duration,
        call: impl FnOnce(oneshot::Sender<T>) -> Call,
    ) -> Result<T, String> {
        let (to, (reply, answer)) = (node_at(api_url), oneshot::channel());
        let call = call(reply);
        let exchange = async {
            // The member's identity is checked first. Between close hosts that adds nothing to the model.
            if with(|world| world.round_trip(self.0, to)) > 0 {
                self.request_to(to).await;
            }
            let there = with(|world| world.way_between(self.0, to))?;
            with(|world| {
                world.soon(there, move |world| {
                    if let Some(agent) = &world.nodes[to].agent {
                        let _ = agent.calls.send(call);
                    }
                });
            });
            let answer = answer.await.map_err(|_| "connection closed".to_owned());
            let back = with(|world| world.way_between(self.0, to))?;
            sleep(Duration::from_millis(back)).await;
            Some(answer)
        };
        tokio::select! {
            biased;
            Some(answer) = exchange => answer,
            () = sleep(limit) => Err("timed out".to_owned()),
        }
    }
}

impl World {
    /// The answer to `GET /patroni`.
    fn status(&self, node: usize) -> Option<Peer> {
        let n = &self.nodes[node];
        let agent = n.agent.as_ref()?;
        let view = &agent.view;
        let position = n.pg.position().filter(|_| view.answers && n.pg.answers());
        let answer = position.map(|position| PeerAnswer {
            in_recovery: n.pg.recovery,
            lsn: position.lsn(),
            timeline: position.timeline(),
            system_id: view.system_id.clone(),
            tags: view.tags.clone(),
            watchdog_failed: view.watchdog_failed,
            // A slow node is behind with its replay, which its own position does not show.
            lacking_slots: None,
            logical_slots: None,
            lacks_locale: None,
            is_missorted: None,
            unreplayed: if n.slow { 64 << 20 } else { 0 },
            cannot_serve: view.cannot_serve,
            replaying: false,
            streaming: n.pg.streaming,
            wal_link: view.wal_link,
            suspects: view.suspects.clone(),
            received: view.received.clone(),
            grant: agent.ledger.grantor().report(self.local(node)),
        });
        let state = Some(view.state.unwrap_or(PgState::Starting))
            .filter(|it| *it != PgState::Running || answer.is_some());
        Some(Peer {
            name: n.name.clone(),
            answer,
            state,
            error: None,
        })
    }
}

#[async_trait(?Send)]
impl Peers for Host {
    async fn status(&self, of: &Address, limit: Duration) -> Peer {
        let to = node_at(&of.api_url);
        let connected = timeout(limit, self.request_to(to)).await.ok();
        let answer = connected.and_then(|_| with(|world| world.status(to)));
        pause(1, 4).await;
        answer.unwrap_or_else(|| Peer::silent(of.name.clone()))
    }

    async fn listing(&self, of: &Address, limit: Duration) -> Option<Listing> {
        let to = node_at(&of.api_url);
        let asking = async {
            self.request_to(to).await?;
            with(|world| {
                world.nodes[to]
                    .agent
                    .is_some()
                    .then(|| world.listing_of(to))
            })
        };
        timeout(limit, asking).await.ok().flatten()
    }

    async fn ping(&self, to: &Address, limit: Duration) -> bool {
        !ignores_distance()
            && matches!(
                timeout(limit, self.request_to(node_at(&to.api_url))).await,
                Ok(Some(_))
            )
    }

    async fn ask_failsafe(
        &self,
        to: &Address,
        ping: &FailsafePing,
        limit: Duration,
    ) -> Result<Option<Lsn>, FailsafeError> {
        let asking = self.call(&to.api_url, limit, |reply| {
            Call::Failsafe(ping.clone(), reply)
        });
        match asking.await.map_err(FailsafeError::Unreachable)? {
            FailsafeOutcome::Accepted(position) => {
                with(|world| world.agrees(self.0, &to.name));
                Ok(position)
            }
            refusal => Err(FailsafeError::Refused {
                status: 500,
                text: format!("{refusal:?}"),
            }),
        }
    }

    async fn release(
        &self,
        to: &Address,
        release: &FailsafeRelease,
        limit: Duration,
    ) -> Result<(), String> {
        self.call(&to.api_url, limit, |reply| {
            Call::Release(release.clone(), reply)
        })
        .await
    }

    fn new_leadership(&self) -> String {
        with(World::unique).to_string()
    }

    async fn ask_to_step_down(&self, to: &Address, limit: Duration) -> Outcome {
        let to = node_at(&to.api_url);
        let Ok(Some(_)) = timeout(limit, self.connect(to)).await else {
            return Outcome::Unknown;
        };
        with(|world| world.command(to, Command::StepDown));
        Outcome::Done
    }

    async fn extend_lease(
        &self,
        api_url: &str,
        instance: &str,
        generation: u64,
        limit: Duration,
    ) -> Result<Grant, String> {
        let instance = instance.to_owned();
        let asking = self.call(api_url, limit, |reply| Call::Lease {
            instance,
            generation,
            reply,
        });
        asking.await?.ok_or_else(|| "refused".to_owned())
    }

    /// A name belongs to one node, where the caller is the only agent.
    async fn find_duplicate(&self, _: &Address, _: &str, _: Duration) -> Option<Duplicate> {
        None
    }

    fn connection(&self, to: &Address, every: Option<Duration>) -> Box<dyn Connection> {
        Box::new(Line {
            from: *self,
            to: node_at(&to.api_url),
            every: every.unwrap_or(howdah_support::clock::BEAT),
            pid: None,
            failure: None,
        })
    }

    async fn server_answers(&self, conn_url: &str) -> bool {
        let to = node_at(conn_url);
        pause(1, 4).await;
        self.round_trips(
            to,
            1 + u64::from(Host(to).node(|n| n.pg.postmaster().is_some())),
        )
        .await;
        while with(|world| {
            !world.reaches_port(self.0, to, Port::Postgres) || world.is_server_frozen(to)
        }) {
            sleep(RETRANSMISSION).await;
        }
        Host(to).node(|n| n.pg.postmaster().is_some())
    }

    async fn kernel_answers(&self, _: &Address) -> bool {
        unreachable!("no simulated member is throttled")
    }

    async fn watch_container(
        &self,
        of: &Address,
        session: &str,
        watching: &dyn Fn(),
        _: &dyn Fn() -> Duration,
    ) -> Result<(), String> {
        let to = node_at(&of.api_url);
        let asking = async {
            self.connect(to).await?;
            let (reply, answer) = oneshot::channel();
            with(|world| {
                world.command(
                    to,
                    Command::Lifeline {
                        session: session.to_owned(),
                        reply,
                    },
                )
            });
            answer.await.ok()
        };
        let life = timeout(Duration::from_secs(2), asking)
            .await
            .ok()
            .flatten()
            .ok_or("no lifeline")?;
        watching();
        let is_lost = |world: &World| !world.sees_exits(self.0, to);
        until(to, |world| world.nodes[to].life != life || is_lost(world)).await;
        match with(|world| is_lost(world) && world.planted != Some(Planted::TakesLossForDeath)) {
            true => Err("the connection was lost".to_owned()),
            false => Ok(()),
        }
    }
}

/// A persistent connection, on which an agent sends heartbeats.
struct Line {
    from: Host,
    to: usize,
    every: Duration,
    /// The agent at the other end, while the connection is open.
    pid: Option<u64>,
    failure: Option<LeaderFailure>,
}

#[async_trait(?Send)]
impl Connection for Line {
    async fn answers(&mut self) -> bool {
        (self.pid, self.failure) = (None, None);
        // The check of the member's identity overlaps with the handshakes.
        self.from.round_trips(self.to, 1).await;
        self.pid = self.from.connect(self.to).await;
        self.pid.is_some()
    }

    fn failure(&self) -> Option<LeaderFailure> {
        self.failure
    }

    fn is_throttled(&self) -> bool {
        false
    }

    fn is_taken(&self) -> bool {
        false
    }

    async fn beats(&mut self) -> bool {
        let (from, to, Some(pid)) = (self.from.0, self.to, self.pid) else {
            return false;
        };
        let is_closed = |world: &World| !world.nodes[to].runs(pid) && world.sees_exits(from, to);
        let mut wait = self.every;
        while timeout(wait, until(to, is_closed)).await.is_err() {
            if with(|world| world.reaches_port(from, to, Port::Api) && !world.frozen(to)) {
                self.failure =
                    Host(to).node(|n| Some(n.agent.as_ref()?.failure_report.get()?.failure));
                return true;
            }
            wait = RETRANSMISSION;
        }
        false
    }
}

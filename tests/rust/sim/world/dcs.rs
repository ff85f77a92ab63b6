//! An agent's connection to the store. A request can be delayed or lost, and its answer can be missing, an error, or stale.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use howdah_core::cluster::{Cluster, Leader, Member, wire};
use howdah_core::types::{Moment, Revision};
use howdah_member::dcs::{
    Dcs, DcsError, DiskTrouble, Document, Expect, Freshness, Lease, LeaseToken, Refusal, Write,
};
use tokio::sync::{oneshot, watch};

use super::process::Host;
use super::scheduler::{pause, with};
use super::{RETRY, World};
use crate::invariants;
use crate::store::Client;

fn error(detail: &str) -> DcsError {
    DcsError {
        store: "simulated".to_owned(),
        detail: detail.to_owned(),
        refuses: false,
    }
}

impl Host {
    /// Sends a request, which runs `apply` if and when it arrives, whatever has become of the sender.
    async fn request<T: Send + 'static>(
        self,
        apply: impl FnOnce(&mut World) -> T + Send + 'static,
    ) -> Result<T, DcsError> {
        let node = self.0;
        if with(|world| world.is_refused(node)) {
            pause(2, 4).await;
            return Err(error("permission denied").refusing());
        }
        let limit = with(|world| crate::observation::retry_timeout(world.allowed));
        let deadline = tokio::time::Instant::now() + limit;
        // A node of the embedded store holds a request until it knows a leader.
        while with(|world| world.lacks_store_node(node) || world.holds_other_store(node)) {
            if tokio::time::Instant::now() >= deadline {
                return Err(error("no Raft leader"));
            }
            pause(100, 300).await;
        }
        let (reply, answer) = oneshot::channel();
        let fails = with(|world| {
            let fails = world.rng.per_mille(world.network.errors);
            if let Some(delay) = world.way_to_store(node, fails) {
                world.soon(delay, move |world| {
                    if !world.network.store_down {
                        world.expire_sessions();
                        let result = world.in_store_of(node, apply);
                        if let Some(delay) = world.way_from_store(node) {
                            world.soon(delay, move |_| drop(reply.send(result)));
                        }
                    }
                });
            }
            fails
        });
        if fails {
            pause(1, 10).await;
            return Err(error("internal error"));
        }
        tokio::select! {
            biased;
            Ok(answer) = answer => Ok(answer),
            () = tokio::time::sleep_until(deadline) => Err(error("timed out")),
        }
    }

    /// Sends a write. `apply` returns `None` if the precondition does not hold.
    async fn write<T: Send + 'static>(
        self,
        apply: impl FnOnce(&mut World, &Client) -> Option<T> + Send + 'static,
    ) -> Write<T> {
        with(World::append_to_logs);
        let (process, ttl) = self.process(|it| (it.pid, it.ttl));
        let client = Client {
            name: self.node(|n| n.name.clone()),
            process,
            ttl,
        };
        let writing = self.request(move |world| {
            let result = apply(world, &client);
            if let Some(detail) = world.store.overwrote.take() {
                world.fail("S5 compare and set", detail);
            }
            result
        });
        match writing.await {
            Ok(result) => {
                // A client reads its own writes.
                self.node(|n| n.copy = None);
                result.map_or(Write::Refused(Refusal::Precondition), Write::Done)
            }
            Err(error) if error.refuses => Write::Refused(Refusal::Rejected(error.detail)),
            Err(error) => Write::Unknown(error),
        }
    }

    /// Takes the leader key if it is still as in `seen`.
    async fn lead(self, seen: Option<Leader>) -> Write<Lease> {
        let (node, sent) = (self.0, with(|world| world.now));
        let request = self.node(|n| n.knows.request().cloned());
        let writing = self.write(move |world, client| {
            let session = world.store.keep_alive(client, world.now);
            let is_unchanged = world.store.cluster.leader == seen;
            world
                .store
                .admits(wire::LEADER, is_unchanged)
                .then_some(())?;
            match world.leader().filter(|old| *old != node) {
                Some(old) => {
                    invariants::deposed(world, old);
                    world.supersede(old);
                }
                None => {
                    invariants::may_have_won(world, node, request.as_ref());
                    if let Some(old) = world.cut_off_after_pause(node) {
                        world.supersede(old);
                    }
                }
            }
            world.store.lead(client.name.clone(), session.clone());
            world.notify_all();
            Some(Lease {
                token: LeaseToken {
                    session: Some(session),
                    revision: None,
                },
            })
        });
        self.granted(writing.await, sent)
    }

    /// Records for the invariants until when a successful request that was sent at `sent` lets this node write.
    fn granted<T>(self, reply: Write<T>, sent: Moment) -> Write<T> {
        if let Write::Done(_) = reply {
            let ttl = self.process(|it| it.ttl);
            with(|world| {
                // The answer may be late, and another member may hold the key by now.
                let (leads, term) = (world.leader() == Some(self.0), world.relied_on(ttl));
                let n = &mut world.nodes[self.0];
                n.superseded &= !leads;
                (n.leads_until, n.pg.never_led) = (Some(sent + term), false);
            });
        }
        reply
    }

    async fn change(
        self,
        document: Document,
        value: Option<String>,
        expect: Expect,
    ) -> Write<Revision> {
        self.write(move |world, _| {
            let revision = world.store.write(document, value.as_deref(), expect)?;
            world.notify_except(world.leader().filter(|_| document == Document::Status));
            if document == Document::Config {
                world.publish_settings();
            }
            Some(revision)
        })
        .await
    }
}

#[async_trait]
impl Dcs for Host {
    fn store(&self) -> &'static str {
        "simulated"
    }

    fn disk_trouble(&self) -> Option<DiskTrouble> {
        with(|world| world.is_log_slow(self.0)).then_some(DiskTrouble::IsSlow)
    }

    async fn load(&self, freshness: Freshness) -> Result<Cluster, DcsError> {
        let cluster = match with(|world| world.watched(self.0)) {
            Some(cached) if freshness == Freshness::Recent => cached,
            Some(_) | None => {
                let latest = self.request(|world| Arc::clone(&world.store.cluster));
                let latest = latest.await?;
                if self.has_ordered_copy() {
                    self.node(|n| n.copy = None);
                }
                latest
            }
        };
        Ok(Arc::unwrap_or_clone(cluster))
    }

    async fn load_groups(&self) -> Result<BTreeMap<u32, Cluster>, DcsError> {
        unreachable!("the loop reads no Citus groups")
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.process(|it| it.changes.subscribe())
    }

    async fn acquire(&self) -> Write<Lease> {
        let reply = self.lead(None).await;
        if let Write::Done(_) = reply {
            with(|world| invariants::won(world, self.0));
        }
        reply
    }

    async fn adopt(&self, leader: &Leader) -> Write<Lease> {
        if self.node(|n| n.name != leader.name) {
            return Write::Refused(Refusal::Precondition);
        }
        self.lead(Some(leader.clone())).await
    }

    async fn take_over(&self, from: &Leader) -> Write<Lease> {
        let reply = self.lead(Some(from.clone())).await;
        if let Write::Done(_) = reply {
            with(|world| invariants::won(world, self.0));
        }
        reply
    }

    async fn take(&self) -> Write<Lease> {
        self.lead(None).await
    }

    async fn renew(&self, lease: &Lease) -> Write {
        let (session, sent) = (lease.token.session.clone(), with(|world| world.now));
        let writing = self.write(move |world, client| {
            world
                .store
                .is_led_under(session.as_ref())
                .then(|| drop(world.store.keep_alive(client, world.now)))
        });
        self.granted(writing.await, sent)
    }

    fn has_ordered_copy(&self) -> bool {
        with(|world| world.production.is_some())
    }

    fn takes_concurrent_writes(&self) -> bool {
        self.has_ordered_copy()
    }

    fn guarantees_full_ttl(&self) -> bool {
        with(|world| world.guarantees_full_ttl)
    }

    async fn release(&self, lease: Lease) -> Write {
        self.write(move |world, _| {
            world
                .store
                .is_led_under(lease.token.session.as_ref())
                .then(|| {
                    world.store.changing().leader = None;
                    world.notify_all();
                })
        })
        .await
    }

    async fn hand_over(&self, lease: Lease, candidate: &Member) -> (Write, Option<Lease>) {
        let (mine, theirs) = (lease.token.session.clone(), candidate.session.clone());
        let (old, to) = (self.node(|n| n.pg.clone()), candidate.name.clone());
        let writing = self.write(move |world, _| {
            let theirs = theirs.filter(|it| world.store.has_session(it))?;
            world.store.is_led_under(mine.as_ref()).then(|| {
                world.store.lead(to.clone(), theirs);
                world.planned = Some((old, to));
                world.notify_all();
            })
        });
        let reply = writing.await;
        let kept = (!matches!(reply, Write::Done(()))).then_some(lease);
        (reply, kept)
    }

    async fn put_member(&self, value: &str) -> Write {
        let (node, value) = (self.0, value.to_owned());
        self.write(move |world, client| {
            let session = world.store.keep_alive(client, world.now);
            let new = wire::parse_member(client.name.clone(), Some(&session), &value);
            let members = &mut world.store.changing().members;
            // A change of position does not trigger the watches.
            let old = members.remove(&client.name).map(|old| Member {
                xlog_location: new.xlog_location,
                replay_lsn: new.replay_lsn,
                receive_lsn: new.receive_lsn,
                ..old
            });
            let is_news = old.as_ref() != Some(&new);
            members.insert(client.name.clone(), new);
            if is_news {
                world.notify_except(Some(node));
            }
            Some(())
        })
        .await
    }

    async fn delete_member(&self) -> Write {
        unreachable!("an agent leaves its document to expire")
    }

    async fn put(&self, document: Document, value: &str, expect: Expect) -> Write<Revision> {
        self.change(document, Some(value.to_owned()), expect).await
    }

    async fn delete(&self, document: Document, expect: Expect) -> Write {
        self.change(document, None, expect).await.map(drop)
    }

    async fn delete_cluster(&self) -> Write {
        unreachable!("only an operator removes a cluster")
    }

    fn set_timings(&self, ttl: Duration, _retry_timeout: Duration) {
        self.process(|it| it.ttl = ttl);
    }
}

impl World {
    pub(super) fn expire_sessions(&mut self) {
        if self.store.expire(self.now) {
            self.notify_all();
        }
    }

    /// Writes the operator's settings into the store if they have changed. The document holds only their index in `settings`.
    pub(crate) fn publish_settings(&mut self) {
        let wanted = (self.store.dynamic, self.allowed);
        if self.settings.last() != Some(&wanted) {
            self.settings.push(wanted);
        }
        let latest = self.settings.len() - 1;
        if settings_version(&self.store.cluster).is_some_and(|it| it != latest) {
            self.store.write(
                Document::Config,
                Some(&config_text(latest)),
                Expect::Anything,
            );
            self.notify_all();
        }
    }

    /// Marks a leader as superseded when its key is taken before its lease ends. An asynchronous cluster gets no such exemption from S1: there the
    /// old leader must already be unable to write.
    fn supersede(&mut self, old: usize) {
        if self.store.cluster.sync.leader.is_some() {
            self.nodes[old].superseded = self.nodes[old].may_write(self.now);
        }
    }

    /// The synchronous primary of a pause, if `winner` has cut it off. It is in the position of a leader whose key was taken.
    fn cut_off_after_pause(&self, winner: usize) -> Option<usize> {
        let cluster = &self.store.cluster;
        let owner = cluster.sync.leader.as_ref()?;
        let is_cut_off = self.nodes[winner].turned_away.is_some()
            && cluster.primaries.unleased.contains_key(owner);
        let old = self.nodes.iter().position(|it| it.name == *owner);
        old.filter(|old| is_cut_off && *old != winner)
    }

    /// How long after sending a renewal a node may still acknowledge commits without violating S1.
    fn relied_on(&self, ttl: Duration) -> Duration {
        if self.guarantees_full_ttl {
            return ttl;
        }
        // Allow as long as Patroni's leader would keep running, plus the time for a stop.
        ttl.min(super::LOOP_WAIT + RETRY + howdah_core::lease::stop_margin(ttl))
    }
}

pub(super) fn config_text(settings_version: usize) -> String {
    serde_json::json!({ "edition": settings_version }).to_string()
}

/// The index of the cluster's settings in `World::settings`.
pub(super) fn settings_version(cluster: &Cluster) -> Option<usize> {
    cluster.config.as_ref()?.data["edition"]
        .as_u64()?
        .try_into()
        .ok()
}

//! Carries out one step that the core has decided, and records the result in the observation.

use std::time::Duration;

use howdah_core::cluster::{FailoverRequest, HistoryEntry, wire};
use howdah_core::ha::decision::{Job, PeerTarget, Write};
use howdah_core::ha::observation::{
    Directory, Listed, Observation, Outcome, Peer, Process, StoreView,
};
use howdah_core::ha::{Step, Why};
use howdah_core::types::{Lsn, MemberName, Role};
use howdah_support::clock;

use super::leadership::lease::HeldLease;
use super::{Agent, End};
use crate::agent::server::{Notice, Server};
use crate::dcs::{self, Document, Expect, Freshness};
use crate::roll_call::ANSWER_TIMEOUT;

/// What comes after a step.
pub(crate) enum Next {
    /// Decide again.
    Again,
    /// The step is not carried out now; the turn ends.
    Later,
    /// Leave the loop.
    End(End),
}

impl Agent {
    /// Carries out one step.
    pub(crate) async fn act(
        &mut self,
        server: &mut impl Server,
        step: Step,
        why: &Why,
        obs: &mut Observation,
    ) -> Next {
        match step {
            Step::Rest => {}
            Step::AskPeers { targets } => {
                let answers = self.ask_peers(&targets).await;
                if let Some(cluster) = obs.cluster() {
                    self.store_check.note_primaries(&answers, cluster);
                }
                obs.peers = Some(answers);
            }
            Step::CallRoll => {
                if let Some(roll) = &self.roll {
                    let answers = roll.call(self.budget(ANSWER_TIMEOUT), |_| false).await;
                    obs.listed = Listed::Answered(Box::new(answers));
                }
            }
            Step::AskFailsafe { targets } => self.ask_failsafe(server, &targets, obs).await,
            Step::ReleasePromises => {
                tracing::info!("{why}");
                self.release_promises(server, obs).await;
            }
            Step::AskToStepDown { target } => {
                let member = self.address(&target.name, &target.api_url);
                let limit = self.budget(
                    self.monitors
                        .round_trips
                        .timeout(&target.name, target.time_limit),
                );
                obs.tried.step_down = Some(self.peers.ask_to_step_down(&member, limit).await);
            }
            Step::ProbePrimary { conn_url } => {
                obs.tried.primary_probe = Some(server.probe_primary(self, &conn_url, obs).await)
            }
            Step::RereadStore => {
                obs.store = self.load(server, Freshness::Latest).await;
                obs.tried.reloaded = true;
            }
            Step::Renew => self.renew(server, obs).await,
            Step::Acquire => self.acquire(server, obs, Grant::Acquire, why).await,
            Step::Adopt => self.acquire(server, obs, Grant::Adopt, why).await,
            Step::Take => self.acquire(server, obs, Grant::Take, why).await,
            Step::TakeOver => {
                tracing::warn!("{why}");
                self.acquire(server, obs, Grant::TakeOver, why).await;
            }
            Step::StopReceiving { from } => {
                tracing::warn!("{why}");
                obs.tried.stop_receiving = Some(server.stop_receiving(self, from).await);
                // The other members' answers predate the receive stop, so they are out of date.
                obs.peers = None;
                obs.postgres = self.observe_postgres(server).await;
            }
            Step::ResumeReceiving => {
                server.resume_receiving(self).await;
                obs.postgres = self.observe_postgres(server).await;
                if obs.postgres.receive_stop.is_some() {
                    obs.tried.stop_receiving = Some(Outcome::Refused);
                }
            }
            Step::Release { publish } => self.release(server, publish, why, obs).await,
            Step::HandOver { to, publish } => self.hand_over(server, &to, publish, obs).await,
            Step::ForgetLease => self.forget_lease(server, why),
            Step::Write(write) => {
                let is_news = matches!(write, Write::Tenure(_)) || *why == Why::CancellingUpgrade;
                self.write(server, write, obs).await;
                if is_news && obs.tried.write == Some(Outcome::Done) {
                    tracing::info!("{why}");
                }
            }
            Step::Start(job) => {
                if obs.postgres.process == (Process::Down { crashed: true }) {
                    self.backoff.crashed(clock::now());
                }
                // A start that was requested through the API skips the backoff, because the client is waiting.
                let is_asked = self.inbox.restarting.is_some();
                if let Some(at) = self.backoff.not_before(&job, clock::now())
                    && !is_asked
                {
                    tracing::debug!(job = ?job, "has just failed; waiting");
                    self.wake_by(at);
                    return Next::Later;
                }
                server.prepare_settings(self, &job).await;
                self.start_job(server, job, why, obs);
                obs.job = self.job.view();
            }
            Step::CancelJob => {
                let job = self.job.running().map_or("nothing", Job::name);
                tracing::warn!("cancelling {job}: {why}");
                self.job.cancel();
                obs.job = self.job.view();
            }
            Step::Kill => {
                tracing::warn!("{why}");
                self.kill_postgres(server, obs).await;
            }
            Step::Follow(upstream) => {
                server.follow(self, &upstream).await;
                obs.postgres = self.observe_postgres(server).await;
                if obs.postgres.follows != Some(upstream) {
                    // The files cannot be written, and the core would decide the same again.
                    self.wake_by(clock::now() + Duration::from_millis(500));
                    return Next::Later;
                }
            }
            Step::SetSynchronousNames(names) => {
                obs.tried.names = Some(server.set_synchronous_names(self, names).await);
                obs.postgres = self.observe_postgres(server).await;
            }
            Step::ArmWatchdog => self.arm_watchdog(obs).await,
            Step::Answer { result } => {
                self.answer(result, why);
                if !obs.requests.is_empty() {
                    obs.requests.remove(0);
                }
            }
            Step::Exit { failure } => {
                return Next::End(if failure { End::Failure } else { End::Clean });
            }
        }
        Next::Again
    }

    /// Sends SIGKILL to every process of PostgreSQL, without waiting for them to exit.
    async fn kill_postgres(&mut self, server: &mut impl Server, obs: &mut Observation) {
        server.notify(self, Notice::NotLeader);
        self.job.cancel();
        let outcome = if server.kill_remaining(self).await {
            server.notify(self, Notice::Killed);
            Outcome::Done
        } else {
            tracing::warn!("a process of PostgreSQL may still run; trying again");
            Outcome::Unknown
        };
        server.lifecycle().asked_to_stop = true;
        server.disconnect();
        obs.tried.killed = Some(outcome);
        obs.job = self.job.view();
        obs.postgres = self.observe_postgres(server).await;
    }

    /// Awaits a store call for no longer than the lease allows. After a timeout, the outcome is unknown.
    async fn bounded<T, F>(&self, call: F) -> dcs::Write<T>
    where
        F: Future<Output = dcs::Write<T>> + Send,
        T: Send,
    {
        let budget = self.store_budget();
        self.await_within(budget, call)
            .await
            .unwrap_or_else(|waited| self.unanswered(waited))
    }

    fn unanswered<T>(&self, waited: Duration) -> dcs::Write<T> {
        dcs::Write::Unknown(dcs::DcsError {
            store: self.store.store().to_owned(),
            detail: format!("no answer within {} ms", waited.as_millis()),
            refuses: false,
        })
    }

    fn note<T>(&mut self, what: &str, write: &dcs::Write<T>) {
        self.counters.dcs_failures += u64::from(write.is_failure());
        match write {
            dcs::Write::Done(_) => self.logged.problems.write.forget(),
            dcs::Write::Refused(dcs::Refusal::Precondition) => {
                tracing::debug!("{what}: refused, the store holds something else")
            }
            dcs::Write::Refused(dcs::Refusal::Rejected(text)) => {
                let line = format!("{what}: rejected by the store: {text}");
                if self.logged.problems.write.is_new_line(&line) {
                    tracing::error!("{line}");
                }
            }
            dcs::Write::Unknown(error) => {
                let line = format!("{what}: outcome unknown: {error}");
                if self.logged.problems.write.is_new_line(&line) {
                    tracing::warn!("{line}");
                }
            }
        }
    }

    /// Logs and counts a failed renewal of the leader key, on which everything here depends.
    fn note_renewal(&mut self, renewal: &dcs::Write) {
        self.counters.dcs_failures += u64::from(renewal.is_failure());
        let why = match renewal {
            dcs::Write::Done(()) => {
                self.logged.problems.lock.forget();
                return;
            }
            dcs::Write::Refused(dcs::Refusal::Precondition) => "it is not ours".to_owned(),
            dcs::Write::Refused(dcs::Refusal::Rejected(text)) => {
                format!("rejected by the store: {text}")
            }
            dcs::Write::Unknown(error) => {
                format!("outcome unknown: {error}")
            }
        };
        if self.logged.problems.lock.is_new_line(&why) {
            tracing::error!("failed to update leader lock: {why}");
        }
    }

    async fn renew(&mut self, server: &mut impl Server, obs: &mut Observation) {
        let Some((held, stop_by)) = self.lead.held().zip(self.serve_until()) else {
            obs.tried.renew = Some(Outcome::Refused);
            return;
        };
        let sent = clock::now();
        let reply = self.bounded(self.store.renew(&held.lease)).await;
        self.note_renewal(&reply);
        obs.tried.renew = Some(renewal(&reply));
        obs.tried.rejected = matches!(reply, dcs::Write::Refused(dcs::Refusal::Rejected(_)));
        if let dcs::Write::Done(()) = reply {
            let now = clock::now();
            self.counters.dcs_times.observe(now.since(sent));
            self.counters.lease_margins.observe(stop_by.since(now));
            let term = self.lease_term();
            self.lead.extend_lease(sent, sent + term);
            self.note_store_response(sent);
            self.end_agreement(obs);
            obs.watchdog = self.lead.watchdog_view();
            self.confirm_lease();
            self.publish_status(server, obs, None).await;
        }
    }

    /// How long this member relies on a lease that the store has just granted.
    fn lease_term(&self) -> Duration {
        howdah_core::ha::lease_term(&self.settings, self.store.guarantees_full_ttl())
    }

    /// Ends the members' failsafe agreement, because the store has confirmed the lease again.
    fn end_agreement(&mut self, obs: &mut Observation) {
        if self.failsafe.agreement.until.is_some() {
            tracing::info!("failsafe mode ends: the store has confirmed the lease");
        }
        self.failsafe.agreement.end();
        obs.failsafe.agreed_until = None;
    }

    /// Passes the lease's deadline on to the promotion job and to init's guard.
    pub(crate) fn confirm_lease(&mut self) {
        self.lead.confirm(self.settings.ttl, self.permit);
    }

    /// Keeps init's guard armed while PostgreSQL is or may become a primary, even after the lease is gone. The last deadline stays in force until
    /// PostgreSQL provably cannot accept writes, or the cluster is paused.
    pub(crate) fn update_guard(&mut self, obs: &Observation) {
        if !self.permit.needs_guards(obs) {
            self.disarm();
        } else if !self.lead.has_guard_deadline() {
            self.confirm_lease();
        }
    }

    async fn acquire(
        &mut self,
        server: &mut impl Server,
        obs: &mut Observation,
        grant: Grant,
        why: &Why,
    ) {
        // Without that record, an agent that follows this one would leave the primary running beyond its first lease.
        if self.role == Role::Primary && matches!(grant, Grant::Acquire | Grant::Take) {
            server.record_membership(self).await;
        }
        let sent = clock::now();
        let leader = obs.cluster().and_then(|cluster| cluster.leader.clone());
        if !self.failsafe.promise_lock.may_try(sent) {
            tracing::warn!(
                "not trying to get the leader key: another leader has this member's promise"
            );
            obs.tried.acquire = Some(Outcome::Refused);
            return;
        }
        let reply = match (grant, leader) {
            (Grant::Acquire, _) => self.bounded(self.store.acquire()).await,
            (Grant::Take, _) => self.bounded(self.store.take()).await,
            (Grant::Adopt, Some(leader)) => self.bounded(self.store.adopt(&leader)).await,
            (Grant::TakeOver, Some(leader)) => self.bounded(self.store.take_over(&leader)).await,
            (Grant::Adopt | Grant::TakeOver, None) => {
                dcs::Write::Refused(dcs::Refusal::Precondition)
            }
        };
        self.note("take the leader key", &reply);
        obs.tried.acquire = Some(outcome(&reply));
        if let dcs::Write::Done(lease) = reply {
            if let Some(line) = acquisition_message(why) {
                tracing::info!("{line}");
            }
            let term = self.lease_term();
            self.lead.begin(lease, sent, term);
            server.notify(self, Notice::KeyTaken);
            obs.tried.renew = Some(Outcome::Done);
            self.note_store_response(sent);
            self.end_agreement(obs);
            self.confirm_lease();
        }
        if !self.lead.is_held() {
            self.failsafe.promise_lock.lost();
        }
        // The decision to promote must use state at least as new as the acquisition (spec/ha.md §23.2).
        obs.store = self.load_after(server, obs.tried.acquire).await;
        obs.lease = self.lead.view();
    }

    /// Reads state that is at least as new as the write that has just had this outcome.
    async fn load_after(&mut self, server: &mut impl Server, write: Option<Outcome>) -> StoreView {
        let freshness = match write == Some(Outcome::Done) && self.store.has_ordered_copy() {
            true => Freshness::Recent,
            false => Freshness::Latest,
        };
        self.load(server, freshness).await
    }

    /// Drops the local record of the lease, so that nothing can act on it any more.
    fn forget_lease(&mut self, server: &mut impl Server, why: &Why) {
        if self.lead.end().is_some() {
            tracing::warn!("the leader key is not ours any more: {why}");
        }
        self.failsafe.agreement.end();
        self.failsafe.promise_lock.lost();
        server.notify(self, Notice::NotLeader);
    }

    async fn release(
        &mut self,
        server: &mut impl Server,
        publish: Option<Lsn>,
        why: &Why,
        obs: &mut Observation,
    ) {
        self.lead.revoke();
        server.notify(self, Notice::NotLeader);
        if *why == Why::FailedToStartLeading {
            server.notify(self, Notice::FailedToLead);
        }
        if let Some(lsn) = publish {
            self.publish_status(server, obs, Some(lsn)).await;
        }
        let Some(held) = self.lead.end() else { return };
        let reply = self.bounded(self.store.release(held.lease)).await;
        self.note("release the leader key", &reply);
        self.failsafe.agreement.end();
        self.failsafe.promise_lock.lost();
        if let dcs::Write::Done(()) = reply {
            tracing::info!("Leader key released: {why}");
            server.notify(self, Notice::KeyReleased);
        }
        if publish.is_some() {
            // The shutdown checkpoint is written: no commit can follow.
            self.disarm();
        }
        obs.tried.release = Some(outcome(&reply));
        obs.store = self.load(server, Freshness::Latest).await;
        obs.lease = None;
    }

    async fn hand_over(
        &mut self,
        server: &mut impl Server,
        to: &MemberName,
        publish: Lsn,
        obs: &mut Observation,
    ) {
        self.publish_status(server, obs, Some(publish)).await;
        let candidate = obs
            .cluster()
            .and_then(|cluster| cluster.members.get(to).cloned());
        let Some((candidate, held)) = candidate.and_then(|it| Some((it, self.lead.end()?))) else {
            obs.tried.hand_over = Some(Outcome::Refused);
            return;
        };
        let (sent, expires) = (held.sent, held.expires);
        let budget = self.budget(self.settings.retry_timeout);
        let call = self.store.hand_over(held.lease, &candidate);
        let reply = match tokio::time::timeout(budget, call).await {
            Ok((reply, lease)) => {
                if let Some(lease) = lease {
                    self.lead.keep(HeldLease {
                        lease,
                        sent,
                        expires,
                    });
                }
                reply
            }
            Err(_) => self.unanswered(budget),
        };
        self.note("hand the leader key over", &reply);
        if !self.lead.is_held() {
            self.failsafe.promise_lock.lost();
        }
        if let dcs::Write::Done(()) = reply {
            tracing::info!("Leader key released: handed over to {to}");
            server.notify(self, Notice::KeyReleased);
            self.disarm();
        }
        obs.tried.hand_over = Some(outcome(&reply));
        obs.store = self.load(server, Freshness::Latest).await;
        obs.lease = self.lead.view();
    }

    async fn write(&mut self, server: &mut impl Server, write: Write, obs: &mut Observation) {
        let Some(cluster) = obs.cluster().cloned() else {
            obs.tried.write = Some(Outcome::Unknown);
            return;
        };
        let reply = match write {
            Write::LockInitialize => {
                let lock = self.store.put(Document::Initialize, "", Expect::Absent);
                let reply = self.bounded(lock).await;
                self.note("claim the initialize key", &reply);
                let outcome = outcome(&reply);
                if let dcs::Write::Done(revision) = reply {
                    obs.tried.initialize_lock = Some(revision);
                }
                outcome
            }
            Write::Initialize(id) => {
                let expect = Expect::unchanged(cluster.initialize_revision);
                self.put(Document::Initialize, id.as_str(), expect).await
            }
            Write::UnlockInitialize(revision) => {
                let expect = Expect::At(revision);
                let reply = self
                    .bounded(self.store.delete(Document::Initialize, expect))
                    .await;
                self.note("delete the initialize key", &reply);
                outcome(&reply)
            }
            Write::Config => {
                let value = server.config_text();
                let expect = Expect::unchanged(cluster.config_revision);
                let reply = self.put(Document::Config, &value, expect).await;
                let replaced = (cluster.unreadable.iter())
                    .find(|document| document.key == Document::Config.key());
                if let Some(replaced) = replaced.filter(|_| reply == Outcome::Done) {
                    // This log line is the only remaining copy of what the user wrote.
                    tracing::warn!(
                        "the config key could not be understood and was reset to the last known configuration; it was: {}",
                        replaced.text
                    );
                }
                reply
            }
            Write::ClearFailover => {
                let expect = match (&cluster.failover, cluster.failover_revision) {
                    (Some(request), _) => Expect::At(request.revision),
                    (None, Some(revision)) => Expect::At(revision),
                    (None, None) => Expect::Absent,
                };
                self.put(Document::Failover, &wire::failover_text(None), expect)
                    .await
            }
            Write::FailoverWithoutLeader => match &cluster.failover {
                Some(request) => {
                    let without = FailoverRequest {
                        leader: None,
                        scheduled_at: None,
                        ..request.clone()
                    };
                    let value = wire::failover_text(Some(&without));
                    self.put(Document::Failover, &value, Expect::At(request.revision))
                        .await
                }
                None => Outcome::Refused,
            },
            Write::History => match server.history(self, obs).await {
                Some(history) => {
                    let value = wire::history_text(&history);
                    let expect = Expect::unchanged(cluster.history_revision);
                    self.put(Document::History, &value, expect).await
                }
                None => Outcome::Unknown,
            },
            Write::RecordUpgrade(before) => {
                let at = match obs.postgres.directory {
                    Directory::Present { control, .. } => control.map(|it| it.checkpoint),
                    Directory::Empty | Directory::Inaccessible(_) => None,
                };
                let (now, me) = (
                    howdah_core::timestamps::iso_utc(clock::wall()),
                    self.me.clone(),
                );
                let entry = HistoryEntry::of_upgrade(&before, at.unwrap_or_default(), now, me);
                let before = cluster.history.clone().unwrap_or_default();
                let history = before.after_upgrade(entry);
                let expect = Expect::unchanged(cluster.history_revision);
                self.put(Document::History, &wire::history_text(&history), expect)
                    .await
            }
            Write::Sync(sync) => {
                let expect = sync.revision.map_or(Expect::Absent, Expect::At);
                self.put(Document::Sync, &wire::sync_text(&sync), expect)
                    .await
            }
            Write::Tenure(tenure) => self.write_tenure(tenure, &cluster).await,
            Write::DropSync => {
                let expect = cluster.sync.revision.map_or(Expect::Anything, Expect::At);
                let reply = self
                    .bounded(self.store.delete(Document::Sync, expect))
                    .await;
                self.note("delete the sync key", &reply);
                outcome(&reply)
            }
            Write::Failsafe(topology) => {
                let value = wire::failsafe_text(&topology);
                let expect = Expect::unchanged(cluster.failsafe_revision);
                self.put(Document::Failsafe, &value, expect).await
            }
            Write::Primaries(primaries) => {
                let expect = Expect::unchanged(primaries.revision);
                self.put(
                    Document::Primaries,
                    &wire::primaries_text(&primaries),
                    expect,
                )
                .await
            }
            Write::Status(at) => self.publish_status(server, obs, Some(at)).await,
        };
        obs.tried.write = Some(reply);
        obs.store = self.load_after(server, obs.tried.write).await;
    }

    pub async fn put(&mut self, document: Document, value: &str, expect: Expect) -> Outcome {
        let reply = self.bounded(self.store.put(document, value, expect)).await;
        self.note(&format!("write the {} key", document.key()), &reply);
        outcome(&reply)
    }

    /// Asks members for their status. Each has its own timeout, which is shortened to what the lease allows.
    async fn ask_peers(&mut self, targets: &[PeerTarget]) -> Vec<Peer> {
        let longest = self.budget(
            self.monitors
                .round_trips
                .longest_timeout(Duration::from_secs(2)),
        );
        let answers = self.await_within(longest * 2, self.ask_status(targets, longest));
        answers.await.unwrap_or_else(|_| {
            let silent = |asked: &PeerTarget| Peer::silent(asked.name.clone());
            targets.iter().map(silent).collect()
        })
    }
}

/// Returns the log line for a leader key that was acquired for this reason, or `None` if the reason needs no line of its own.
fn acquisition_message(why: &Why) -> Option<String> {
    match why {
        Why::PrimaryTakesFreeKey | Why::LoneMemberTakesFreeKey => {
            Some("acquired session lock as a leader".to_owned())
        }
        Why::InitializedCluster | Why::Overruling { .. } | Why::LeadingWithOlderData { .. } => {
            Some(why.to_string())
        }
        _ => None,
    }
}

/// The ways to obtain the lease.
#[derive(Debug, Clone, Copy)]
enum Grant {
    Acquire,
    Adopt,
    TakeOver,
    Take,
}

/// Interprets the reply to a renewal. A rejected request (an expired token, revoked rights) does not show that another member holds the key, so it
/// counts as unknown. The lease then runs to its end: no store error shortens it.
fn renewal(reply: &dcs::Write) -> Outcome {
    match reply {
        dcs::Write::Refused(dcs::Refusal::Rejected(_)) => Outcome::Unknown,
        dcs::Write::Refused(dcs::Refusal::Precondition)
        | dcs::Write::Done(())
        | dcs::Write::Unknown(_) => outcome(reply),
    }
}

/// The outcome of a store write, without its payload.
fn outcome<T>(write: &crate::dcs::Write<T>) -> Outcome {
    match write {
        crate::dcs::Write::Done(_) => Outcome::Done,
        crate::dcs::Write::Refused(_) => Outcome::Refused,
        crate::dcs::Write::Unknown(_) => Outcome::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_keys_own_answer_ends_a_lease_before_its_time() {
        let refused = |why| renewal(&dcs::Write::Refused(why));
        assert_eq!(refused(dcs::Refusal::Precondition), Outcome::Refused);
        let rejected = dcs::Refusal::Rejected("403: no such token".to_owned());
        assert_eq!(refused(rejected), Outcome::Unknown);
        assert_eq!(renewal(&dcs::Write::Done(())), Outcome::Done);
    }
}

//! Carries out one step that the core has decided, and records the result in the observation.

use std::time::Duration;

use crate::clock;
use crate::cluster::{Cluster, FailoverRequest, HistoryEntry, wire};
use crate::dcs::{self, Document, Expect, Freshness};
use crate::ha::decision::{Job, PeerTarget, Write};
use crate::ha::observation::{Observation, Outcome, Peer, Process, StandbyNames};
use crate::ha::{Step, Why};
use crate::peers::Members;
use crate::types::{Lsn, MemberName};

use super::instance::callbacks::CallbackState;
use super::leadership::lease::HeldLease;
use super::peers::Peers;
use super::{Agent, End, FILE_IO_TIMEOUT};

/// What comes after a step.
pub(super) enum Next {
    /// Decide again.
    Again,
    /// The step is not carried out now; the turn ends.
    Later,
    /// Leave the loop.
    End(End),
}

impl Agent {
    /// Carries out one step.
    pub(super) async fn act(&mut self, step: Step, why: &Why, obs: &mut Observation) -> Next {
        match step {
            Step::Rest => {}
            Step::AskPeers { targets } => obs.peers = Some(self.ask_peers(&targets).await),
            Step::AskFailsafe { targets } => self.ask_failsafe(&targets, obs).await,
            Step::ReleasePromises => {
                tracing::info!("{why}");
                self.release_promises(obs).await;
            }
            Step::AskToStepDown { target } => {
                obs.tried.step_down = Some(self.ask_to_step_down(&target).await)
            }
            Step::Knock { conn_url } => obs.tried.knock = Some(self.knock(&conn_url, obs).await),
            Step::RereadStore => {
                obs.store = self.load(Freshness::Latest).await;
                obs.tried.reloaded = true;
            }
            Step::Renew => self.renew(obs).await,
            Step::Acquire => self.acquire(obs, Grant::Acquire, why).await,
            Step::Adopt => self.acquire(obs, Grant::Adopt, why).await,
            Step::Take => self.acquire(obs, Grant::Take, why).await,
            Step::TakeOver => {
                tracing::warn!("{why}");
                self.acquire(obs, Grant::TakeOver, why).await;
            }
            Step::CutOff { from } => {
                tracing::warn!("{why}");
                self.cut_off(from, obs).await;
            }
            Step::EndCut => self.end_cut(obs).await,
            Step::Release { publish } => self.release(publish, why, obs).await,
            Step::HandOver { to, publish } => self.hand_over(&to, publish, obs).await,
            Step::ForgetLease => self.forget_lease(why),
            Step::Write(write) => {
                let is_news = matches!(write, Write::Tenure(_)) || *why == Why::CancellingUpgrade;
                self.write(write, obs).await;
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
                self.prepare_settings(&job).await;
                self.start_job(job, why, obs);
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
                self.kill_postgres(obs).await;
            }
            Step::Follow(upstream) => {
                self.follow(&upstream).await;
                obs.postgres = self.observe_postgres().await;
            }
            Step::SetSynchronousNames(names) => {
                obs.tried.names = Some(self.set_synchronous_names(names).await);
                obs.postgres = self.observe_postgres().await;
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

    /// Awaits a store call for no longer than the lease allows. After a timeout, the outcome is unknown.
    async fn bounded<T, F>(&self, call: F) -> dcs::Write<T>
    where
        F: Future<Output = dcs::Write<T>> + Send,
        T: Send,
    {
        let budget = self.store_budget();
        self.await_within(budget, call)
            .await
            .unwrap_or_else(|waited| {
                dcs::Write::Unknown(dcs::DcsError {
                    store: self.store.store().to_owned(),
                    detail: format!("no answer within {} ms", waited.as_millis()),
                    refuses: false,
                })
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

    async fn renew(&mut self, obs: &mut Observation) {
        let Some(held) = self.lead.held() else {
            obs.tried.renew = Some(Outcome::Refused);
            return;
        };
        let sent = clock::now();
        let stop_by = held.before_expiry(self.settings.stop_margin);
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
            self.publish_status(obs, None).await;
        }
    }

    /// How long this member relies on a lease that the store has just granted.
    fn lease_term(&self) -> Duration {
        crate::ha::lease_term(&self.settings, self.store.guarantees_full_ttl())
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
    pub(super) fn confirm_lease(&mut self) {
        self.lead.confirm(self.settings.ttl, self.is_lease_waived);
    }

    /// Keeps init's guard armed while PostgreSQL is or may become a primary, even after the lease is gone. The last deadline stays in force until
    /// PostgreSQL provably cannot accept writes, or the cluster is paused.
    pub(super) fn update_guard(&mut self, obs: &Observation) {
        if self.is_lease_waived || !crate::ha::may_write(obs) {
            self.disarm();
        } else if !self.lead.has_guard_deadline() {
            self.confirm_lease();
        }
    }

    async fn acquire(&mut self, obs: &mut Observation, grant: Grant, why: &Why) {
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
            self.retention.forget();
            obs.tried.renew = Some(Outcome::Done);
            self.note_store_response(sent);
            self.end_agreement(obs);
            self.confirm_lease();
        }
        if !self.lead.is_held() {
            self.failsafe.promise_lock.lost();
        }
        // The decision to promote must use state at least as new as the acquisition (spec/ha.md §23.2).
        obs.store = self.load(Freshness::Latest).await;
        obs.lease = self.lead.view();
    }

    /// Drops the local record of the lease, so that nothing can act on it any more.
    fn forget_lease(&mut self, why: &Why) {
        if self.lead.end().is_some() {
            tracing::warn!("the leader key is not ours any more: {why}");
        }
        self.failsafe.agreement.end();
        self.failsafe.promise_lock.lost();
        self.publish_not_leader();
    }

    async fn release(&mut self, publish: Option<Lsn>, why: &Why, obs: &mut Observation) {
        self.lead.revoke();
        self.publish_not_leader();
        if *why == Why::FailedToStartLeading {
            self.instance.run_callback(CallbackState::failed_to_lead);
        }
        if let Some(lsn) = publish {
            self.publish_status(obs, Some(lsn)).await;
        }
        let Some(held) = self.lead.end() else { return };
        let reply = self.bounded(self.store.release(held.lease)).await;
        self.note("release the leader key", &reply);
        self.failsafe.agreement.end();
        self.failsafe.promise_lock.lost();
        if let dcs::Write::Done(()) = reply {
            tracing::info!("Leader key released: {why}");
            self.note_key_released();
        }
        if publish.is_some() {
            // The shutdown checkpoint is written: no commit can follow.
            self.disarm();
        }
        obs.tried.release = Some(outcome(&reply));
        obs.store = self.load(Freshness::Latest).await;
        obs.lease = None;
    }

    /// Records that the leader key is gone while the server is still shutting down, so that its callbacks get the role `demoted`.
    fn note_key_released(&self) {
        if matches!(self.job.running(), Some(Job::Stop { .. })) {
            self.instance.caller.known().released_leader_key();
        }
    }

    async fn hand_over(&mut self, to: &MemberName, publish: Lsn, obs: &mut Observation) {
        self.publish_status(obs, Some(publish)).await;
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
            Err(_) => dcs::Write::Unknown(dcs::DcsError {
                store: self.store.store().to_owned(),
                detail: format!("no answer within {} ms", budget.as_millis()),
                refuses: false,
            }),
        };
        self.note("hand the leader key over", &reply);
        if !self.lead.is_held() {
            self.failsafe.promise_lock.lost();
        }
        if let dcs::Write::Done(()) = reply {
            tracing::info!("Leader key released: handed over to {to}");
            self.note_key_released();
            self.disarm();
        }
        obs.tried.hand_over = Some(outcome(&reply));
        obs.store = self.load(Freshness::Latest).await;
        obs.lease = self.lead.view();
    }

    async fn write(&mut self, write: Write, obs: &mut Observation) {
        let Some(cluster) = obs.cluster().cloned() else {
            obs.tried.write = Some(Outcome::Unknown);
            return;
        };
        let reply = match write {
            Write::ClaimInitialize => {
                let claim = self.store.put(Document::Initialize, "", Expect::Absent);
                let reply = self.bounded(claim).await;
                self.note("claim the initialize key", &reply);
                let outcome = outcome(&reply);
                if let dcs::Write::Done(revision) = reply {
                    obs.tried.claimed = Some(revision);
                }
                outcome
            }
            Write::Initialize(id) => {
                let expect = cluster
                    .initialize_revision
                    .map_or(Expect::Absent, Expect::At);
                self.put(Document::Initialize, id.as_str(), expect).await
            }
            Write::WithdrawClaim(revision) => {
                let expect = Expect::At(revision);
                let reply = self
                    .bounded(self.store.delete(Document::Initialize, expect))
                    .await;
                self.note("delete the initialize key", &reply);
                outcome(&reply)
            }
            Write::Config => {
                let value = wire::config_text(&self.dynamic.document);
                let expect = cluster.config_revision.map_or(Expect::Absent, Expect::At);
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
            Write::History => match self
                .instance
                .history(&self.me, &cluster, self.settings.max_timelines_history)
                .await
            {
                Some(history) => {
                    // The data must name the opener first. Otherwise a member that crashes here and returns under another name would take its own
                    // timeline for another member's.
                    self.note_opener(obs).await;
                    let value = wire::history_text(&history);
                    let expect = cluster.history_revision.map_or(Expect::Absent, Expect::At);
                    self.put(Document::History, &value, expect).await
                }
                None => Outcome::Unknown,
            },
            Write::RecordUpgrade(before) => {
                let at = self.instance.control.as_ref().map(|it| it.checkpoint);
                let (now, me) = (crate::timestamps::iso_utc(clock::wall()), self.me.clone());
                let entry = HistoryEntry::of_upgrade(&before, at.unwrap_or_default(), now, me);
                let before = cluster.history.clone().unwrap_or_default();
                let history = before.after_upgrade(entry);
                let expect = cluster.history_revision.map_or(Expect::Absent, Expect::At);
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
                let expect = cluster.failsafe_revision.map_or(Expect::Absent, Expect::At);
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
            Write::Status(at) => self.publish_status(obs, Some(at)).await,
        };
        obs.tried.write = Some(reply);
        obs.store = self.load(Freshness::Latest).await;
    }

    /// Writes `synchronous_standby_names` and waits briefly for a running server to apply it.
    async fn set_synchronous_names(&mut self, names: StandbyNames) -> Outcome {
        let limit = self.budget(FILE_IO_TIMEOUT);
        let text = self.instance.set_standby_names(names, limit).await;
        let wanted = match text {
            Ok(wanted) => wanted,
            Err(error) => {
                tracing::error!("cannot set synchronous_standby_names: {error:#}");
                return Outcome::Refused;
            }
        };
        tracing::info!(
            "Assigning synchronous_standby_names to {}",
            if wanted.is_empty() { "None" } else { &wanted }
        );
        if self.instance.sample.is_none() {
            return Outcome::Done;
        }
        for _ in 0..25 {
            tokio::time::sleep(Duration::from_millis(10)).await;
            let limit = self.budget(Duration::from_secs(1));
            let checkpointer = self.memory.waits_for_checkpointer();
            let sample = self.instance.take_sample(limit, checkpointer);
            let seen = sample.await.is_ok();
            match &self.instance.sample {
                Some(sample) if sample.synchronous_standby_names == wanted => return Outcome::Done,
                Some(_) if seen => {}
                Some(_) | None => return Outcome::Unknown,
            }
        }
        tracing::warn!(
            "PostgreSQL has not taken up synchronous_standby_names within 250 ms; if it never does, ALTER SYSTEM or its command line sets another value: run ALTER SYSTEM RESET synchronous_standby_names and reload it"
        );
        Outcome::Unknown
    }

    pub(super) async fn put(&mut self, document: Document, value: &str, expect: Expect) -> Outcome {
        let reply = self.bounded(self.store.put(document, value, expect)).await;
        self.note(&format!("write the {} key", document.key()), &reply);
        outcome(&reply)
    }

    /// Returns a client for the other members, restricted to this cluster's scope and system identifiers.
    pub(super) fn members(&self) -> Members {
        let cluster = self.last_cluster.as_deref();
        let system_ids = cluster.map(Cluster::system_ids).unwrap_or_default();
        self.peers.of(&self.loaded.config.scope, system_ids)
    }

    /// Asks members for their status. Each has its own timeout, which is shortened to what the lease allows.
    async fn ask_peers(&mut self, targets: &[PeerTarget]) -> Vec<Peer> {
        let longest = self.budget(Duration::from_secs(2));
        let members = self.members();
        let answers = self.await_within(longest * 2, Peers::ask(&members, targets, longest));
        answers.await.unwrap_or_else(|_| {
            let silent = |asked: &PeerTarget| Peer::silent(asked.name.clone());
            targets.iter().map(silent).collect()
        })
    }
}

/// Returns the log line for a leader key that was acquired for this reason, or `None` if the reason needs no line of its own.
fn acquisition_message(why: &Why) -> Option<String> {
    match why {
        Why::PrimaryTakesFreeKey => Some("acquired session lock as a leader".to_owned()),
        Why::InitializedCluster | Why::Overruling { .. } => Some(why.to_string()),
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

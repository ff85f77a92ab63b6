//! `restart --rolling` (not in Patroni): restarts a whole cluster with switchovers in place of a restart of its primary.

use std::time::Duration;

use howdah_config::value::to_integer;
use howdah_core::cluster::{Cluster, Member};
use howdah_core::types::MemberName;
use howdah_peers::Members;
use howdah_support::clock;
use howdah_view::documents::Status;
use howdah_view::node::SynchronousMode;
use howdah_view::topology;
use hyper::Method;
use serde_json::{Value, json};

use super::calls::call;
use super::{Done, Failure, Session, Target, check, error, leader};

/// The limits that a standby cannot have lower than its primary.
const SHARED_LIMITS: [&str; 5] = [
    "max_connections",
    "max_locks_per_transaction",
    "max_prepared_transactions",
    "max_wal_senders",
    "max_worker_processes",
];

const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the members may take to be ready before anything is restarted.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) struct Rolling<'a> {
    pub(super) target: &'a Target,
    pub(super) peers: &'a Members,
    /// How long a member may take to return.
    pub(super) timeout: Duration,
    /// Members without a pending restart are left alone.
    pub(super) only_pending: bool,
}

/// Whether this answer to `GET /patroni` has a shared limit waiting to be lowered.
fn lowers_limit(status: &Status) -> bool {
    let mut pending = status.pending_restart_reason.iter().flatten();
    pending.any(|(name, it)| {
        let values = to_integer(&it.new_value).zip(to_integer(&it.old_value));
        SHARED_LIMITS.contains(&name.as_str()) && values.is_some_and(|(new, old)| new < old)
    })
}

impl Rolling<'_> {
    async fn get(&self, member: &Member, endpoint: &str) -> Result<String, String> {
        let answer = call(
            self.peers,
            member,
            Method::GET,
            endpoint,
            None,
            STATUS_TIMEOUT,
        )
        .await;
        let answer = answer.map_err(|error| error.to_string())?;
        match answer.status {
            200 => Ok(answer.body),
            status => Err(format!("/{endpoint} answers with status {status}")),
        }
    }

    async fn status(&self, member: &Member) -> Result<Status, Failure> {
        let text = self.get(member, "patroni").await;
        let status =
            text.and_then(|it| serde_json::from_str(&it).map_err(|error| error.to_string()));
        status.or_else(|why| {
            stopped(&format!(
                "{} does not report its status: {why}",
                member.name
            ))
        })
    }

    /// Why the cluster cannot spare a member at present.
    async fn unreadiness(&self, cluster: &Cluster, names: &[MemberName]) -> Result<(), String> {
        cluster.leader_member().ok_or("the cluster has no leader")?;
        for name in names {
            let member = cluster
                .members
                .get(name)
                .ok_or_else(|| format!("{name} is gone"))?;
            let endpoints: &[&str] = match cluster.is_led_by(name) {
                true => &["leader", "health"],
                false if member.tags.nostream => &["health"],
                // A standby may delay its replay on purpose.
                false => &["readiness?mode=write"],
            };
            for endpoint in endpoints {
                self.get(member, endpoint)
                    .await
                    .map_err(|why| format!("{name} is not ready ({why})"))?;
            }
        }
        Ok(())
    }

    /// Waits until all these members serve, and the cluster has no `objection` either.
    async fn settle(
        &self,
        names: &[MemberName],
        limit: Duration,
        objection: impl Fn(&Cluster) -> Option<&'static str>,
    ) -> Result<Cluster, Failure> {
        let end = clock::now() + limit;
        loop {
            let why = match self.target.load().await {
                Ok(view) => match (
                    self.unreadiness(&view.cluster, names).await,
                    objection(&view.cluster),
                ) {
                    (Ok(()), None) => return Ok(view.cluster),
                    (Err(why), _) => why,
                    (_, Some(why)) => why.to_owned(),
                },
                Err(Failure::Error(why)) => why,
                Err(other) => return Err(other),
            };
            if clock::now() >= end {
                return stopped(&format!("after {} s, {why}", limit.as_secs()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the member knows whether the cluster's configuration needs a restart.
    async fn await_configuration(&self, member: &Member) -> Done {
        let end = clock::now() + self.timeout;
        loop {
            let wanted = self
                .target
                .load()
                .await?
                .cluster
                .config
                .map(|it| Value::Object(it.data));
            let known = self
                .get(member, "config")
                .await
                .ok()
                .and_then(|it| serde_json::from_str(&it).ok());
            if let Some(Value::Object(data)) = &known
                && let Some(why) = super::dynamic::why_masked(member, data)
            {
                return stopped(&why);
            }
            if known == wanted
                && !check::facts_of(self.peers, member)
                    .await
                    .is_ok_and(|it| it.is_applying)
            {
                return Ok(());
            }
            if clock::now() >= end {
                return stopped(&format!(
                    "{} has not applied the cluster's configuration",
                    member.name
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// A standby learns its primary's limits from the WAL.
    async fn await_replay(&self, member: &Member, position: Option<u64>) -> Done {
        let end = clock::now() + self.timeout;
        while self
            .status(member)
            .await?
            .xlog
            .and_then(|it| it.replayed_location)
            < position
        {
            if clock::now() >= end {
                return stopped(&format!(
                    "{} has not replayed the lower limit yet",
                    member.name
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn post(&self, member: &Member, endpoint: &str, body: &Value, limit: Duration) -> Done {
        let why = match call(
            self.peers,
            member,
            Method::POST,
            endpoint,
            Some(body),
            limit,
        )
        .await
        {
            Ok(answer) if answer.status == 200 => return Ok(()),
            Ok(answer) => answer.body,
            Err(error) => error.to_string(),
        };
        stopped(&format!(
            "the {endpoint} of {} has failed: {why}",
            member.name
        ))
    }
}

fn stopped<T>(why: &str) -> Result<T, Failure> {
    error(format!(
        "the rolling restart stops, because {why}. `patronictl explain` shows more"
    ))
}

fn is_synchronous(cluster: &Cluster) -> bool {
    topology::synchronous_mode(cluster) != SynchronousMode::Off
}

/// The members whose tags let them take over in a switchover.
fn successors(cluster: &Cluster) -> impl Iterator<Item = &Member> {
    let is_barred = |it: &Member| {
        it.tags.never_leads()
            || (is_synchronous(cluster) && (it.tags.nosync == Some(true) || it.tags.nostream))
    };
    cluster
        .members
        .values()
        .filter(move |it| !cluster.is_led_by(&it.name) && !is_barred(it))
}

impl Session<'_> {
    pub(super) async fn restart_rolling(
        &mut self,
        rolling: &Rolling<'_>,
        cluster: &Cluster,
    ) -> Done {
        if topology::is_paused(cluster) {
            return error(
                "a rolling restart needs switchovers and a cluster that is not paused; run `patronictl resume` first",
            );
        }
        let names: Vec<MemberName> = cluster.members.keys().cloned().collect();
        // A dead member's key expires, and then only the list of hosts shows that the cluster has none to spare.
        let local = super::settings::load(&self.arguments, None, self.environment)?;
        if let Some(hosts) = local
            .production
            .map(|it| it.members)
            .filter(|it| local.scope == rolling.target.name && it.len() > names.len())
        {
            return stopped(&format!(
                "only {} of the members {} are running",
                names.len(),
                hosts.join(", ")
            ));
        }
        let cluster = rolling
            .settle(&names, SETTLE_TIMEOUT.min(rolling.timeout), |_| None)
            .await?;
        let Some(leader) = cluster.leader_member() else {
            return stopped("the cluster has no leader");
        };
        let mut has_pending = false;
        for member in cluster.members.values() {
            rolling.await_configuration(member).await?;
            has_pending |= rolling.status(member).await?.pending_restart;
        }
        if rolling.only_pending && !has_pending {
            return self.screen.line("Success: no member has a pending restart");
        }
        let standbys = || cluster.members.values().filter(|it| it.name != leader.name);
        // The standbys go first in every case. They show that the new settings start, and take the limits that are raised.
        for member in standbys() {
            if !rolling.only_pending || rolling.status(member).await?.pending_restart {
                self.restart_standby(rolling, member, &names).await?;
            }
        }
        let status = rolling.status(leader).await?;
        if lowers_limit(&status) && names.len() > 1 {
            self.screen.line(&format!(
                "{} restarts in place, because a limit can be lowered only on a primary first",
                leader.name
            ))?;
            self.restart_one(rolling, leader, &names).await?;
            let lowered_at = rolling
                .status(leader)
                .await?
                .xlog
                .and_then(|it| it.location);
            for member in standbys() {
                rolling.await_replay(member, lowered_at).await?;
                self.restart_standby(rolling, member, &names).await?;
            }
        } else if !rolling.only_pending || status.pending_restart {
            self.replace_leader(rolling, leader, &names).await?;
        }
        for member in cluster.members.values() {
            if rolling.status(member).await?.pending_restart {
                return error(format!(
                    "{} still has a pending restart, whose reason `patronictl list` shows; run the command again with --pending",
                    member.name
                ));
            }
        }
        self.screen.line("Success: rolling restart is complete")
    }

    async fn restart_standby(
        &mut self,
        rolling: &Rolling<'_>,
        member: &Member,
        names: &[MemberName],
    ) -> Done {
        if rolling.target.load().await?.cluster.is_led_by(&member.name) {
            return stopped(&format!("{} has become the leader meanwhile", member.name));
        }
        self.restart_one(rolling, member, names).await
    }

    async fn restart_one(
        &mut self,
        rolling: &Rolling<'_>,
        member: &Member,
        names: &[MemberName],
    ) -> Done {
        rolling
            .post(member, "restart", &json!({}), rolling.timeout)
            .await?;
        rolling.settle(names, rolling.timeout, |_| None).await?;
        self.screen
            .line(&format!("Success: restart on member {}", member.name))
    }

    /// A switchover restarts the former leader as a standby.
    async fn replace_leader(
        &mut self,
        rolling: &Rolling<'_>,
        leader: &Member,
        names: &[MemberName],
    ) -> Done {
        let lacks_synchronous = |cluster: &Cluster| {
            let waits = is_synchronous(cluster) && successors(cluster).next().is_some();
            (waits && !successors(cluster).any(|it| topology::is_synchronous(cluster, &it.name)))
                .then_some("no standby that may lead is synchronous")
        };
        let cluster = rolling
            .settle(names, rolling.timeout, lacks_synchronous)
            .await?;
        if successors(&cluster).next().is_none() {
            self.screen.line(&format!(
                "{} restarts in place, because no other member may lead",
                leader.name
            ))?;
            return self.restart_one(rolling, leader, names).await;
        }
        let started = rolling.status(leader).await?.postmaster_start_time;
        rolling
            .post(
                leader,
                "switchover",
                &json!({"leader": leader.name.as_str()}),
                leader::time_limit(&cluster),
            )
            .await?;
        self.screen
            .line(&format!("Success: switchover from member {}", leader.name))?;
        rolling.settle(names, rolling.timeout, |_| None).await?;
        // The leader of a standby cluster only changes its upstream.
        if rolling.status(leader).await?.postmaster_start_time == started {
            return self.restart_standby(rolling, leader, names).await;
        }
        self.screen
            .line(&format!("Success: restart on member {}", leader.name))
    }
}

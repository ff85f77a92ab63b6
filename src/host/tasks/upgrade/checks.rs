//! The checks before a major upgrade. They do not change the running cluster.

use std::sync::Arc;
use std::time::Duration;

use bytesize::ByteSize;
use howdah_core::cluster::{Cluster, Member, lag};
use howdah_core::types::{PgState, PgVersion, ReplicationState};
use howdah_peers::Members;
use howdah_postgres::files::params::Parameters;
use howdah_postgres::server::majors;
use howdah_postgres::sql::Target;
use howdah_postgres::upgrade::{Preparation, subscriptions};
use howdah_postgres::upkeep::collations::{self, StaleObjects};
use howdah_postgres::wal::spool::Spool;
use howdah_postgres::{Settings, directory};
use howdah_support::threads::spawn_blocking_with;
use howdah_support::{causes, clock};
use howdah_view::node::NodeView;
use howdah_view::upgrade::Finding;
use hyper::Method;
use serde_json::Value;

use super::{UpgradeWorker, block_on_thread};

/// How long to wait for members that have just been started to run and catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for another member's list of installed major versions.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The disk space for an empty cluster with its WAL. Each database needs [`BYTES_PER_DATABASE`] bytes more.
const EMPTY_CLUSTER_BYTES: u64 = 160 << 20;
const BYTES_PER_DATABASE: u64 = 16 << 20;

const DATABASE_COUNT_QUERY: &str = "SELECT count(*) FROM pg_catalog.pg_database";

fn blocks(text: impl Into<String>) -> Finding {
    Finding {
        text: text.into(),
        blocks: true,
    }
}

fn note(text: impl Into<String>) -> Finding {
    Finding {
        text: text.into(),
        blocks: false,
    }
}

impl UpgradeWorker {
    /// Runs all checks and returns their findings. If none blocks the upgrade, the new data directory is prepared.
    pub(super) async fn examine(
        &self,
        settings: &Settings,
        to: PgVersion,
        backup: bool,
    ) -> Vec<Finding> {
        let view = self.in_order().await;
        let mut findings = check_cluster(&view);
        if findings.iter().any(|finding| finding.blocks) {
            return findings;
        }
        if let Some(cluster) = view.current_cluster(clock::now()) {
            let limit = view.settings.maximum_lag_on_failover;
            let members = Members::new(
                self.context.client.clone(),
                &view.scope,
                cluster.system_ids(),
            );
            for member in cluster.members.values().filter(|it| it.name != view.name) {
                findings.extend(match trouble(member, cluster, limit) {
                    Some(text) => Some(blocks(text)),
                    None => check_binaries(&members, member, to).await,
                });
            }
        }
        findings.extend(check_backups(&view, backup));
        let configured = self.configured.borrow().clone();
        match check_server(
            settings,
            configured,
            to,
            findings.iter().any(|it| it.blocks),
        )
        .await
        {
            Ok(more) => findings.extend(more),
            Err(error) => findings.push(blocks(causes::line(&error))),
        }
        findings
    }

    /// Returns the view as soon as every member is running and caught up, or after [`CATCH_UP_TIMEOUT`]. A member may just have been started.
    async fn in_order(&self) -> Arc<NodeView> {
        let is_in_order = |view: &NodeView| {
            let limit = view.settings.maximum_lag_on_failover;
            let cluster = view.current_cluster(clock::now());
            let follows = |it: &Member| {
                it.name == view.name || cluster.is_some_and(|all| trouble(it, all, limit).is_none())
            };
            let mut members = cluster.iter().flat_map(|cluster| cluster.members.values());
            check_cluster(view).is_empty() && members.all(follows)
        };
        let mut view = self.context.view.clone();
        let settled = view.wait_for(|view| is_in_order(view));
        let _late = tokio::time::timeout(CATCH_UP_TIMEOUT, settled)
            .await
            .is_err();
        self.context.view.borrow().clone()
    }
}

/// Checks that another member has the new version's binaries, which it needs to follow the upgrade.
async fn check_binaries(members: &Members, member: &Member, to: PgVersion) -> Option<Finding> {
    let name = &member.name;
    let api_url = member.api_url.as_deref()?;
    let client = members.member(name);
    let asked = client.call(Method::GET, api_url, "upgrade", None, REQUEST_TIMEOUT);
    let answer = match asked.await {
        Ok(answer) => answer,
        Err(error) => return Some(blocks(format!("{name} does not answer: {error}"))),
    };
    let reported: Value = serde_json::from_str(&answer.body).unwrap_or_default();
    let Some(majors) = reported["majors"].as_array() else {
        return Some(blocks(format!(
            "{name} runs a different program and could not follow the upgrade: run the same one as on this member"
        )));
    };
    let has_it = majors.iter().any(|major| *major == to.major());
    (!has_it).then(|| {
        blocks(format!(
            "{name} has no binaries of PostgreSQL {}: use an image or packages that include them",
            to.major()
        ))
    })
}

/// Why a member could not follow the upgrade, or `None` if it is running and nearly caught up.
fn trouble(member: &Member, cluster: &Cluster, limit: u64) -> Option<String> {
    let name = &member.name;
    if member.state != Some(PgState::Running) {
        return Some(format!("{name} is not running: see patronictl explain"));
    }
    let streams =
        member.replication_state == Some(ReplicationState::Streaming) || member.tags.nostream;
    let location = member.xlog_location;
    let lag = location.map(|location| lag::behind_optime(cluster, location));
    let is_near = streams && lag.is_some_and(|lag| lag <= limit);
    (!is_near).then(|| format!("{name} is lagging: wait until it has caught up"))
}

/// Checks that this member's role and the cluster's state allow an upgrade.
fn check_cluster(view: &NodeView) -> Vec<Finding> {
    let reason = if !view.takes_writes(clock::now()) {
        "only the leader can upgrade, and only while its PostgreSQL accepts writes"
    } else if view.settings.pause {
        "the cluster is paused, and its replicas would not follow: run patronictl resume"
    } else if view.settings.standby_cluster {
        "this is a standby cluster: upgrade the cluster that it follows"
    } else if view.group.is_some() {
        "this is part of a Citus cluster, whose groups cannot be upgraded separately: import into a new cluster"
    } else {
        return Vec::new();
    };
    vec![blocks(reason)]
}

/// Checks that there will be a backup to fall back on. `wanted` is false if the user does without one.
fn check_backups(view: &NodeView, wanted: bool) -> Option<Finding> {
    let Some(backups) = super::backup::task(view) else {
        return Some(note(
            "there is no backup: with PATRONI_BACKUP_REPOSITORY, the upgrade makes one before and one after",
        ));
    };
    let trouble = backups.report.borrow().trouble.clone().filter(|_| wanted)?;
    Some(note(format!(
        "the upgrade needs a backup first, unless you pass --no-backup, and the last backup failed: {trouble}"
    )))
}

/// Runs the checks on the local server, and those of `pg_upgrade`. With `only_ask`, nothing is prepared, because the upgrade is already blocked.
async fn check_server(
    settings: &Settings,
    configured: Parameters,
    to: PgVersion,
    only_ask: bool,
) -> anyhow::Result<Vec<Finding>> {
    let session = Target::local(settings).connect().await?;
    let version = session.version().await?;
    if to.first_of_major() <= version.first_of_major() {
        let text = format!("PostgreSQL {} runs already", version.major());
        return Ok(vec![blocks(text)]);
    }
    let all = majors::all(settings).await;
    let (old, new) = (
        all.get(&version.first_of_major()),
        all.get(&to.first_of_major()),
    );
    let Some((old_programs, new_programs)) = old.zip(new) else {
        let there: Vec<String> = all.keys().map(|major| major.major()).collect();
        return Ok(vec![blocks(format!(
            "this member has binaries of PostgreSQL {}, but not of {}: use an image or packages that include them",
            there.join(" and "),
            to.major()
        ))]);
    };
    let mut findings = Vec::new();
    let databases: i64 = session.query_one(DATABASE_COUNT_QUERY, &[]).await?.get(0);
    let needed =
        EMPTY_CLUSTER_BYTES + BYTES_PER_DATABASE * u64::try_from(databases).unwrap_or_default();
    let data_dir = settings.data_dir.clone();
    let free = tokio::task::spawn_blocking(move || directory::free_space(&data_dir)).await??;
    if free < needed {
        findings.push(blocks(format!(
            "there is no room beside the data: {} are free, and it needs {}",
            ByteSize(free),
            ByteSize(needed)
        )));
    }
    let slots = howdah_postgres::upgrade::slots::abandoned(settings, &session).await?;
    if !slots.is_empty() {
        findings.push(blocks(format!(
            "these logical replication slots are inactive, and their consumers would miss changes: {}. Start the consumers, or drop the slots and remove them from the configuration",
            slots.join(", ")
        )));
    }
    findings.extend(
        subscriptions::obstacle(settings, version)
            .await?
            .map(blocks),
    );
    let inventory = spawn_blocking_with(&Spool::of(&settings.data_dir), Spool::inventory).await?;
    if let Some(first) = inventory.refused.keys().next() {
        findings.push(note(format!(
            "the archive refuses {} WAL segments from {first} on, and their copies go with the old data directory",
            inventory.refused.len()
        )));
    }
    let waiting = inventory.waiting().count();
    if waiting > 0 {
        findings.push(note(format!(
            "{waiting} WAL segments are waiting to be archived, and the upgrade starts after that"
        )));
    }
    let stale = collations::find_stale(settings).await?;
    if !stale.is_empty() {
        let stale: Vec<String> = stale.iter().map(StaleObjects::names).collect();
        findings.push(note(format!(
            "these indexes may have been built with a different collation version, so the upgrade first rebuilds them while clients are still served. To do that in advance, run patronictl reindex: {}",
            stale.join("; ")
        )));
    }
    drop(session);
    if only_ask || findings.iter().any(|finding| finding.blocks) {
        return Ok(findings);
    }
    let preparation = Preparation {
        settings: settings.clone(),
        old_programs: old_programs.clone(),
        new_programs: new_programs.clone(),
        to: to.first_of_major(),
        configured,
    };
    let foreseen = block_on_thread(async move || preparation.prepare().await).await??;
    if !foreseen.gone.is_empty() {
        findings.push(note(format!(
            "PostgreSQL {} no longer has these settings, and they will be left out: {}",
            to.major(),
            foreseen.gone.join(", ")
        )));
    }
    if !foreseen.resorted.is_empty() {
        let resorted: Vec<String> = foreseen.resorted.iter().map(StaleObjects::names).collect();
        findings.push(note(format!(
            "PostgreSQL {} comes with another release of ICU, which may sort text differently, so writes are unavailable until these are rebuilt: {}",
            to.major(),
            resorted.join("; ")
        )));
    }
    if !foreseen.stuck_extensions.is_empty() {
        findings.push(note(format!(
            "these extensions have no update path to their new version: {}. Those without data or dependent objects are reinstalled, and the others are left unchanged",
            foreseen.stuck_extensions.join(", ")
        )));
    }
    if !foreseen.refused.is_empty() {
        findings.push(blocks(format!(
            "PostgreSQL {} rejects part of the schema: {}. Change or drop those objects; unknown ones may need its latest minor release",
            to.major(),
            foreseen.refused.join("; ")
        )));
    } else {
        findings.push(note(format!(
            "writes will stop for about {:.0} s, by the time that a copy of the schema has just taken",
            foreseen.pause.as_secs_f32()
        )));
    }
    Ok(findings)
}

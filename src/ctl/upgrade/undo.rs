//! `upgrade --undo` and `upgrade --redo`: tell the store which data is the cluster's. No member can lead with other data.

use std::time::Duration;

use howdah_core::cluster::{Cluster, History, HistoryEntry, Status, SyncState, wire};
use howdah_core::timestamps::iso_utc;
use howdah_core::types::{Lsn, MemberName, SystemId};
use howdah_member::dcs::{Document, Expect, Refusal, Write};
use howdah_view::documents::{self, Upgrades};
use hyper::Method;

use super::Upgrade;
use crate::calls::call;
use crate::{Done, Failure, Session, Target, error};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The data of a member that has answered.
struct Data {
    member: MemberName,
    system_id: SystemId,
    /// The identifier that it had before its upgrade.
    succeeds: Option<SystemId>,
}

/// Asks the members what they have. A member with data that is not the cluster's still answers.
async fn inventory(target: &Target, cluster: &Cluster) -> Result<Vec<Data>, Failure> {
    let peers = target.peers(Vec::new())?;
    let asking = cluster.members.values().map(async |member| {
        let get = async |endpoint: &str| {
            let asking = call(&peers, member, Method::GET, endpoint, None, REQUEST_TIMEOUT);
            Some(asking.await.ok()?.body)
        };
        let status: documents::Status = serde_json::from_str(&get("patroni").await?).ok()?;
        let system_id = status.database_system_identifier?.parse().ok()?;
        let upgrades = get("upgrade")
            .await
            .and_then(|it| serde_json::from_str::<Upgrades>(&it).ok());
        Some(Data {
            member: member.name.clone(),
            system_id,
            succeeds: upgrades.and_then(|it| it.succeeds?.parse().ok()),
        })
    });
    Ok(futures_util::future::join_all(asking)
        .await
        .into_iter()
        .flatten()
        .collect())
}

/// Makes the data with this identifier the cluster's. The history is written first if it gains an upgrade, and last if it loses one, because it is
/// the only record of the previous identifier.
async fn switch(
    target: &Target,
    cluster: &Cluster,
    to: &SystemId,
    history: &History,
    is_upgrade: bool,
) -> Done {
    // The status and sync documents describe the other data: its WAL positions and its synchronous standbys.
    let mut steps = vec![
        (
            Document::Status,
            wire::status_text(&Status::default()),
            Expect::Anything,
        ),
        (
            Document::Sync,
            wire::sync_text(&SyncState::default()),
            Expect::unchanged(cluster.sync.revision),
        ),
        (
            Document::Initialize,
            to.to_string(),
            Expect::unchanged(cluster.initialize_revision),
        ),
    ];
    let history = (
        Document::History,
        wire::history_text(history),
        Expect::unchanged(cluster.history_revision),
    );
    steps.insert(if is_upgrade { 2 } else { 3 }, history);
    for (document, text, expect) in steps {
        match target.store.put(document, &text, expect).await {
            Write::Done(_) => {}
            Write::Refused(Refusal::Rejected(why)) => {
                return error(format!("the store refuses the change: {why}"));
            }
            Write::Refused(Refusal::Precondition) => {
                return error("the cluster changed in the meantime: check its state and try again");
            }
            Write::Unknown(unknown) => return error(unknown.to_string()),
        }
    }
    Ok(())
}

impl Session<'_> {
    pub(super) async fn undo_upgrade(&mut self, arguments: &Upgrade) -> Done {
        let target = self.open_default(&arguments.cluster).await?;
        let cluster = &target.load().await?.cluster;
        let (Some(before), Some(_)) = (cluster.predecessors().last(), cluster.system_id()) else {
            return error(format!("{} has not been upgraded", target.name));
        };
        if !inventory(&target, cluster)
            .await?
            .iter()
            .any(|data| data.system_id == before)
        {
            return error(
                "no running member has the data from before the upgrade, so nothing is changed: start one that has it, or restore a backup from \
                 before the upgrade into a new cluster",
            );
        }
        if let Some(leader) = &cluster.leader {
            return error(format!(
                "{} leads with the upgraded data: if its PostgreSQL is unusable, stop it first",
                leader.name
            ));
        }
        let question = format!(
            "Everything that was committed since the upgrade will be lost. Continue with the data of {} from before it?",
            target.name
        );
        if !arguments.force && !self.screen.confirm(&question)? {
            return error("Aborted");
        }
        // The next leader adds its own timelines.
        let mut history = cluster.history.clone().unwrap_or_default();
        history
            .entries
            .retain(|entry| entry.predecessor().is_some());
        history.entries.pop();
        switch(&target, cluster, &before, &history, false).await?;
        self.screen.line(&format!(
            "{} continues with the data from before the upgrade",
            target.name
        ))
    }

    pub(super) async fn redo_upgrade(&mut self, arguments: &Upgrade) -> Done {
        let target = self.open_default(&arguments.cluster).await?;
        let cluster = &target.load().await?.cluster;
        let all = inventory(&target, cluster).await?;
        let present = cluster.system_id();
        let upgraded = all
            .iter()
            .find(|data| data.succeeds.is_some() && data.succeeds.as_ref() == present);
        let Some((upgraded, present)) = upgraded.zip(present) else {
            return error(format!(
                "no running member of {} has data whose upgrade was undone",
                target.name
            ));
        };
        let older = all
            .iter()
            .find(|data| data.system_id == *present)
            .map(|data| &data.member);
        if let Some(name) = older.or(cluster.leader.as_ref().map(|leader| &leader.name)) {
            return error(format!(
                "{name} has the data from before the upgrade, and the cluster can continue with that"
            ));
        }
        let question = format!(
            "Everything that was committed since the undo will be lost. Continue with the upgraded data of {}?",
            upgraded.member
        );
        if !arguments.force && !self.screen.confirm(&question)? {
            return error("Aborted");
        }
        let entry = HistoryEntry::of_upgrade(
            present,
            Lsn::ZERO,
            iso_utc(howdah_support::clock::wall()),
            upgraded.member.clone(),
        );
        let history = cluster
            .history
            .clone()
            .unwrap_or_default()
            .after_upgrade(entry);
        switch(&target, cluster, &upgraded.system_id, &history, true).await?;
        self.screen
            .line(&format!("{} continues with the upgraded data", target.name))
    }
}

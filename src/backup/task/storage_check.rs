//! Checks that a backup directory will be usable when it is needed: it must outlive the container, and all members must see the same one.

use std::sync::Arc;
use std::time::Duration;

use howdah_config::Backup;
use howdah_config::backup::Location;
use howdah_member::agent::log_dedup::LogDedup;
use howdah_member::task::MemberView;
use howdah_peers::{Client, Members};
use howdah_support::clock;
use howdah_view::backups::document::Backups;
use howdah_view::backups::inventory::{self, Inventory};
use howdah_view::backups::report::{INVENTORY_TTL_MS, Report};
use hyper::Method;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::REFRESH_INTERVAL;
use crate::context::Context;
use crate::repository::unmounted;

/// How long to wait for another member's list of backups. That member reads its repository before it answers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Checks the backup directory whenever the number of backups changes, and at least every [`REFRESH_INTERVAL`], and reports problems. This is separate from
/// the task that answers other members, because it queries members that may be querying this one.
pub(super) async fn watch(
    backup_config: watch::Receiver<Option<Arc<Backup>>>,
    context: Context,
    report: watch::Sender<Arc<Report>>,
) {
    let mut reports = report.subscribe();
    let mut logged = LogDedup::default();
    let count = |report: &Report| report.inventory.as_ref().map(|it| it.backups().len());
    loop {
        let seen = reports.borrow_and_update().clone();
        let backup = backup_config.borrow().clone();
        let doubts = match backup {
            Some(backup) => directory_problems(&backup, &context, &seen).await,
            None => Vec::new(),
        };
        match doubts.join("; ") {
            text if text.is_empty() => logged.forget(),
            text if logged.is_new_line(&text) => tracing::warn!("backups: {text}"),
            _ => {}
        }
        super::update_report(&report, |report| report.doubts = doubts);
        let known = count(&seen);
        let others = reports.wait_for(|report| count(report) != known);
        let _waited = tokio::time::timeout(REFRESH_INTERVAL, others)
            .await
            .is_err();
    }
}

/// The problems with the backup directory, as messages for users.
async fn directory_problems(backup: &Backup, context: &Context, report: &Report) -> Vec<String> {
    let Location::Directory(directory) = &backup.repository.place else {
        return Vec::new();
    };
    let shown = directory.display();
    // A network mount may hang, and this thread runs the loop.
    let own = backup.clone();
    if let Ok(Some(problem)) = spawn_blocking(move || unmounted::in_container(&own)).await {
        return vec![format!(
            "{problem}: mount a volume there that all members share"
        )];
    }
    let view = context.view.get();
    let mut others = members_with_other_repository(&*view, report, &context.client).await;
    // A backup is listed a moment after its end, so only a reading that is later than ours proves anything.
    if !others.is_empty() {
        tokio::time::sleep(Duration::from_millis(2 * INVENTORY_TTL_MS.unsigned_abs())).await;
        others = members_with_other_repository(&*view, report, &context.client).await;
    }
    let others = others.into_iter().map(|name| {
        format!(
            "{name} and this member see different directories at {shown}, so neither can restore the other's backups: mount a volume there that all members share"
        )
    });
    others.collect()
}

/// The members that see none of this member's backups. The leader asks all other members, and the others ask the leader.
async fn members_with_other_repository(
    view: &dyn MemberView,
    report: &Report,
    client: &Client,
) -> Vec<String> {
    let (Some(cluster), Some(inventory)) = (view.current_cluster(clock::now()), &report.inventory)
    else {
        return Vec::new();
    };
    let leader = cluster.leader.as_ref().map(|leader| &leader.name);
    let members = Members::new(client.clone(), view.scope(), cluster.system_ids());
    let mut others = Vec::new();
    for member in cluster
        .members
        .values()
        .filter(|it| it.name != *view.name())
    {
        let is_asked = leader == Some(view.name()) || leader == Some(&member.name);
        let Some(api_url) = member.api_url.as_deref().filter(|_| is_asked) else {
            continue;
        };
        if let Some(reported) = ask(&members.member(&member.name), api_url).await
            && lists_none_of_ours(inventory, &reported)
        {
            others.push(member.name.to_string());
        }
    }
    others
}

async fn ask(client: &Client, api_url: &str) -> Option<Backups> {
    let asking = client.call(Method::GET, api_url, "backups", None, REQUEST_TIMEOUT);
    serde_json::from_str(&asking.await.ok()?.body).ok()
}

/// Whether the other member's answer `reported` lists none of our backups, although at least one had ended before that member read its repository.
fn lists_none_of_ours(ours: &Inventory, reported: &Backups) -> bool {
    let (ours, Some(theirs)) = (ours.backups(), &reported.backups) else {
        return false;
    };
    let Some(known) = reported.read_at.as_deref().and_then(inventory::time) else {
        return false;
    };
    let mut seen = ours.iter().filter(|made| made.ended < known).peekable();
    let is_there = |label: &str| theirs.iter().any(|made| made.label == label);
    seen.peek().is_some() && !seen.any(|made| is_there(&made.label))
}

#[cfg(test)]
mod tests {
    use howdah_core::types::WallTime;
    use howdah_view::backups::inventory::{BackupInfo, Part, Repository};
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn members_with_different_directories_are_told_from_late_ones() {
        let part = Part {
            backups: vec![BackupInfo::full("20261222-030558F", WallTime(0))],
            ..Part::default()
        };
        let ours = Inventory {
            unrelated: Default::default(),
            repositories: vec![Repository {
                parts: vec![part],
                ..Repository::default()
            }],
        };
        let reported = |labels: &[&str], read_at: &str| {
            let backups: Vec<Value> = labels.iter().map(|label| json!({"label": label})).collect();
            serde_json::from_value::<Backups>(json!({"backups": backups, "read_at": read_at}))
                .unwrap()
        };
        let later = "1970-01-01T01:00:00+00:00";
        assert!(lists_none_of_ours(&ours, &reported(&[], later)));
        assert!(lists_none_of_ours(
            &ours,
            &reported(&["20261222-030559F"], later)
        ));
        assert!(!lists_none_of_ours(
            &ours,
            &reported(&["20261222-030558F"], later)
        ));
        // The other member read its repository before there was a backup.
        assert!(!lists_none_of_ours(
            &ours,
            &reported(&[], "1970-01-01T00:00:30+00:00")
        ));
        assert!(!lists_none_of_ours(
            &ours,
            &Backups {
                backups: None,
                ..reported(&[], later)
            }
        ));
        assert!(!lists_none_of_ours(
            &Inventory::default(),
            &reported(&["20261222-030559F"], later)
        ));
    }
}

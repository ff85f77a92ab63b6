//! `upgrade` (not in Patroni): upgrades the cluster to another major version of PostgreSQL. The leader does the work, and this command asks for
//! confirmation, sends the request and waits.

mod undo;

use std::time::Duration;

use clap::Args;
use hyper::Method;
use serde_json::{Value, json};

use crate::peers::Client;

use super::backups::{follow, items};
use super::{ClusterArgument, Done, Failure, Session, error};

/// The timeout for the request. The leader runs `pg_upgrade`'s checks against the running server before it answers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(660);

#[derive(Debug, Args)]
pub(super) struct Upgrade {
    /// The major version, such as 18.
    #[arg(required_unless_present_any = ["undo", "redo"])]
    to: Option<String>,
    #[command(flatten)]
    cluster: ClusterArgument,
    /// Check whether the upgrade is possible, and change nothing.
    #[arg(long)]
    check: bool,
    /// Revert to the data from before an upgrade, if the member with the upgraded data is lost.
    #[arg(long, conflicts_with_all = ["to", "check"])]
    undo: bool,
    /// Return to the upgraded data after an undo, if no member has the older data any more.
    #[arg(long, conflicts_with_all = ["to", "check", "undo"])]
    redo: bool,
    /// Skip the backup before the upgrade.
    #[arg(long, requires = "to")]
    no_backup: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    force: bool,
}

impl Session<'_> {
    pub(super) async fn upgrade(&mut self, arguments: Upgrade) -> Done {
        let Some(to) = &arguments.to else {
            return match arguments.redo {
                true => self.redo_upgrade(&arguments).await,
                false => self.undo_upgrade(&arguments).await,
            };
        };
        let target = self.open_default(&arguments.cluster).await?;
        let view = target.load().await?;
        // Accept any system identifier, because the leader's changes during the upgrade.
        let peers = target.peers(Vec::new())?;
        let cluster = view.cluster;
        let leader = cluster.leader_member();
        let Some((name, api_url)) = leader.and_then(|it| Some((&it.name, it.api_url.as_deref()?)))
        else {
            return error("the cluster has no leader, and only the leader can upgrade it");
        };
        let client = peers.member(name);
        let found = ask(&client, api_url, to, true, arguments.no_backup).await?;
        self.show(&found)?;
        if is_blocked(&found) {
            return error(format!("{} stays as it is until that is done", target.name));
        }
        if arguments.check {
            return self
                .screen
                .line(&format!("Nothing speaks against PostgreSQL {to}"));
        }
        if !arguments.force {
            let question = format!(
                "Writes to {} will be unavailable for a few seconds. Upgrade it to PostgreSQL {to}?",
                target.name
            );
            if !self.screen.confirm(&question)? {
                return error("Aborted upgrade");
            }
        }
        let found = ask(&client, api_url, to, false, arguments.no_backup).await?;
        if found["begun"] != true {
            self.show(&found)?;
            return error(format!("{} stays as it is", target.name));
        }
        self.screen.line(&format!("{name} upgrades its data"))?;
        let without = follow(&client, api_url, "upgrade", |reported| {
            let upgrade = &reported["upgrade"];
            if let Some(seconds) = upgrade["seconds_without_writes"].as_f64() {
                return Some(Ok((seconds, upgrade["notes"].clone())));
            }
            let failed = upgrade["failed"].as_str().map(str::to_owned);
            let forgotten = upgrade.is_null().then(|| {
                format!(
                    "{name} was restarted and no longer tracks the upgrade: check patronictl list"
                )
            });
            failed.or(forgotten).map(Err)
        });
        let (seconds, notes) = without.await?.map_err(|reason| {
            Failure::Error(format!("{} stays as it is: {reason}", target.name))
        })?;
        for note in items(&notes).filter_map(Value::as_str) {
            self.screen.line(&format!("Note: {note}"))?;
        }
        self.screen.line(&format!(
            "{} runs PostgreSQL {to}. No client could write for {seconds:.1} s; the replicas follow automatically",
            target.name
        ))
    }

    fn show(&mut self, found: &Value) -> Done {
        for finding in found["findings"].as_array().into_iter().flatten() {
            let mark = if finding["blocks"] == true {
                "To do: "
            } else {
                "Note: "
            };
            let text = finding["text"].as_str().unwrap_or_default();
            self.screen.line(&format!("{mark}{text}"))?;
        }
        Ok(())
    }
}

async fn ask(
    client: &Client,
    api_url: &str,
    to: &str,
    check: bool,
    no_backup: bool,
) -> Result<Value, Failure> {
    let mut body = json!({"to": to, "check": check});
    // A member of an older release refuses a key that it does not know.
    if no_backup {
        body["backup"] = false.into();
    }
    let body = body.to_string();
    let asking = client.call(
        Method::POST,
        api_url,
        "upgrade",
        Some(&body),
        REQUEST_TIMEOUT,
    );
    let answer = asking
        .await
        .map_err(|error| Failure::Error(format!("the leader does not answer: {error}")))?;
    match serde_json::from_str(&answer.body) {
        Ok(found) if matches!(answer.status, 200 | 202) => Ok(found),
        Ok(_) | Err(_) => Err(Failure::Error(answer.body)),
    }
}

fn is_blocked(found: &Value) -> bool {
    let mut findings = found["findings"].as_array().into_iter().flatten();
    findings.any(|finding| finding["blocks"] == true)
}

//! `upgrade` (not in Patroni): upgrades the cluster to another major version of PostgreSQL. The leader does the work, and this command asks for
//! confirmation, sends the request and waits.

mod undo;

use clap::Args;
use howdah_view::documents::{UpgradeCheck, Upgrades};
use howdah_view::upgrade::CHECK_TIMEOUT;
use serde_json::json;

use super::backups::Leader;
use super::{ClusterArgument, Done, Failure, Session, error};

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
        let leader = Leader::among(&peers, &view.cluster, "can upgrade it")?;
        let name = &leader.name;
        // The leader checks before it begins, and a check takes as long as the upgrade. So there is a second one only after a question.
        let begins = arguments.force && !arguments.check;
        let checks = format!("{name} checks the upgrade on a copy of the schema; clients go on");
        self.screen.complain(&checks);
        let found = ask(&leader, to, !begins, arguments.no_backup).await?;
        self.show(&found)?;
        if found.findings.iter().any(|finding| finding.blocks) {
            return error(format!("{} stays as it is until that is done", target.name));
        }
        if arguments.check {
            return self.screen.line(&format!(
                "{} can be upgraded to PostgreSQL {to}",
                target.name
            ));
        }
        if !begins {
            let question = format!(
                "Writes to {} will be unavailable for a while. Upgrade it to PostgreSQL {to}?",
                target.name
            );
            self.screen.confirm_or(&question, "Aborted upgrade")?;
            self.screen.complain(&checks);
            let found = ask(&leader, to, false, arguments.no_backup).await?;
            if !found.begun {
                self.show(&found)?;
                return error(format!("{} stays as it is", target.name));
            }
        }
        self.screen.line(&format!("{name} upgrades its data"))?;
        let mut shown = 0;
        let end = leader.follow("upgrade", |it: Upgrades| {
            let Some(it) = it.upgrade else {
                return Some(Err(format!(
                    "{name} was restarted and no longer tracks the upgrade: check patronictl list"
                )));
            };
            for step in it
                .steps
                .iter()
                .skip(std::mem::replace(&mut shown, it.steps.len()))
            {
                self.screen.complain(&format!("{name} {step}"));
            }
            match it.seconds_without_writes {
                Some(seconds) => Some(Ok((seconds, it.notes))),
                None => it.failed.map(Err),
            }
        });
        let (seconds, notes) = end.await?.map_err(|reason| {
            Failure::Error(format!("{} stays as it is: {reason}", target.name))
        })?;
        for note in notes {
            self.screen.line(&format!("Note: {note}"))?;
        }
        self.screen.line(&format!(
            "{} runs PostgreSQL {to}. No client could write for {seconds:.1} s; the replicas follow automatically",
            target.name
        ))
    }

    fn show(&mut self, found: &UpgradeCheck) -> Done {
        for finding in &found.findings {
            let mark = if finding.blocks { "To do: " } else { "Note: " };
            self.screen.line(&format!("{mark}{}", finding.text))?;
        }
        Ok(())
    }
}

async fn ask(
    leader: &Leader,
    to: &str,
    check: bool,
    no_backup: bool,
) -> Result<UpgradeCheck, Failure> {
    let body = json!({"to": to, "check": check, "backup": !no_backup});
    let answer = leader
        .send("upgrade", Some(&body), CHECK_TIMEOUT)
        .await
        .map_err(|error| Failure::Error(format!("the leader does not answer: {error}")))?;
    match serde_json::from_str(&answer.body) {
        Ok(found) if matches!(answer.status, 200 | 202) => Ok(found),
        Ok(_) | Err(_) => Err(Failure::Error(answer.body)),
    }
}

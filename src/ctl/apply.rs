//! `apply` (not in Patroni): shows the statements that would make the cluster agree with its declared roles and databases, and has the leader run them.

use std::time::Duration;

use clap::Args;
use howdah_view::documents::Applied;
use serde_json::{Value, json};

use super::backups::Leader;
use super::{ClusterArgument, Done, Failure, Session, error};

/// A little longer than the leader's own limit.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3630);

#[derive(Debug, Args)]
pub(super) struct Apply {
    #[command(flatten)]
    cluster: ClusterArgument,
    /// Do not ask for confirmation.
    #[arg(long)]
    force: bool,
}

async fn ask(leader: &Leader, body: &Value) -> Result<Applied, Failure> {
    let name = &leader.name;
    match leader.send("apply", Some(body), REQUEST_TIMEOUT).await {
        Ok(answer) if answer.status == 200 => {
            serde_json::from_str(&answer.body).or_else(|_| error(answer.body))
        }
        Ok(answer) if answer.status == 501 => {
            error(format!("{name} runs Patroni, which has no declared roles"))
        }
        Ok(answer) => error(answer.body),
        Err(why) => error(format!("{name} does not answer: {why}")),
    }
}

impl Session<'_> {
    pub(super) async fn apply(&mut self, arguments: Apply) -> Done {
        let target = self.open_default(&arguments.cluster).await?;
        let leader = Leader::of(&target, "applies roles and databases").await?;
        let Applied { digest, outcome } = ask(&leader, &json!({})).await?;
        for difference in &outcome.differences {
            self.screen.line(&format!("-- {}", difference.what))?;
            self.screen.line(&difference.statement)?;
        }
        if !outcome.differences.is_empty() && !arguments.force {
            let question = format!("Run these statements on {}?", leader.name);
            self.screen.confirm_or(&question, "Nothing was changed")?;
        }
        // Even without a statement, the cluster's record takes the leader's values, against which the next change is measured.
        let outcome = ask(&leader, &json!({ "confirmed": digest })).await?.outcome;
        for note in &outcome.notes {
            self.screen.complain(&format!("Warning: {note}"));
        }
        let problems = Vec::from_iter(outcome.problems().map(String::as_str));
        match outcome.applied.len() {
            0 if problems.is_empty() => self.screen.line("There is nothing to apply")?,
            0 => {}
            1 => self.screen.line("1 statement was run")?,
            count => self.screen.line(&format!("{count} statements were run"))?,
        }
        match problems.is_empty() {
            true => Ok(()),
            false => error(problems.join("\n")),
        }
    }
}

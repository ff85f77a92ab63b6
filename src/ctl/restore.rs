//! `restore` (not in Patroni): restores a running cluster to an earlier point in time. The leader does the work, and this command asks for
//! confirmation, sends the request and waits. `extract` does the same for tables or one database, and discards nothing.

use std::time::Duration;

use clap::Args;
use howdah_view::backups::document::{self, Backups};
use serde_json::{Map, Value, json};

use super::backups::{Leader, SEARCH_TIMEOUT, ask, time};
use super::{ClusterArgument, Done, Failure, Session};

/// The timeout for the request. The leader archives its WAL and queries the repository before it answers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug, Args)]
pub(super) struct Restore {
    #[command(flatten)]
    cluster: ClusterArgument,
    #[command(flatten)]
    moment: Moment,
    /// Do not ask for confirmation.
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
pub(super) struct Extract {
    #[command(flatten)]
    cluster: ClusterArgument,
    #[command(flatten)]
    moment: Moment,
    /// The database.
    #[arg(long, value_name = "NAME")]
    database: String,
    /// A table, written as in SQL. Can be repeated. The default is the whole database.
    #[arg(long = "table", value_name = "NAME")]
    tables: Vec<String>,
    /// The new schema for the tables, or the name of the new database. The default includes the current time.
    #[arg(long = "as", value_name = "NAME")]
    name: Option<String>,
    /// Write a file for pg_restore on the leader, and change nothing in the cluster.
    #[arg(long, conflicts_with = "name")]
    dump: bool,
}

#[derive(Debug, Args)]
struct Moment {
    #[command(flatten)]
    target: Target,
    /// Stop just before the target.
    #[arg(long)]
    exclusive: bool,
    /// Follow this timeline instead of the one on which the cluster was at the target's time.
    #[arg(long, value_name = "NUMBER")]
    timeline: Option<String>,
    /// Start from this backup instead of the one chosen for the target.
    #[arg(long, value_name = "LABEL")]
    backup: Option<String>,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct Target {
    /// The state of the cluster before the last restore.
    #[arg(long)]
    undo: bool,
    /// A time with its zone, such as "2026-03-01 12:00:00+01:00".
    #[arg(long, value_name = "TIME")]
    to_time: Option<String>,
    /// A restore point created with pg_create_restore_point.
    #[arg(long, value_name = "NAME")]
    to_name: Option<String>,
    /// A position in the WAL.
    #[arg(long, value_name = "LSN")]
    to_lsn: Option<String>,
    /// The end of a transaction.
    #[arg(long, value_name = "NUMBER")]
    to_xid: Option<String>,
    /// The end of a backup, without the WAL that follows it.
    #[arg(long, value_name = "LABEL")]
    to_backup: Option<String>,
}

impl Moment {
    /// Returns the body of the request, and a description of the target for the user.
    fn request_body(&self) -> (Value, String) {
        let target = &self.target;
        if target.undo {
            let shown = "how it was before the last restore".to_owned();
            return (json!({"undo": true}), shown);
        }
        let given = [
            ("target_time", &target.to_time, ""),
            ("target_name", &target.to_name, "the restore point "),
            ("target_lsn", &target.to_lsn, "position "),
            ("target_xid", &target.to_xid, "transaction "),
            ("target_backup", &target.to_backup, "the backup "),
        ];
        let mut request_body = Map::new();
        let mut shown = String::new();
        for (name, text, what) in given {
            if let Some(text) = text {
                request_body.insert(name.to_owned(), text.as_str().into());
                shown = format!("{what}{text}");
            }
        }
        if self.exclusive {
            request_body.insert("target_inclusive".to_owned(), false.into());
            shown = format!("just before {shown}");
        }
        if let Some(timeline) = &self.timeline {
            request_body.insert("target_timeline".to_owned(), timeline.as_str().into());
        }
        if let Some(backup) = &self.backup {
            request_body.insert("backup".to_owned(), backup.as_str().into());
        }
        (Value::Object(request_body), shown)
    }
}

impl Session<'_> {
    pub(super) async fn extract(&mut self, arguments: Extract) -> Done {
        let leader = Leader::of(
            &self.open_default(&arguments.cluster).await?,
            "can extract from its backups",
        )
        .await?;
        let name = &leader.name;
        let (mut body, _) = arguments.moment.request_body();
        body["database"] = arguments.database.into();
        body["tables"] = arguments.tables.into();
        body["as"] = arguments.name.into();
        body["dump"] = arguments.dump.into();
        leader.post("extract", &body, SEARCH_TIMEOUT).await?;
        self.screen.line(&format!(
            "{name} is restoring into a separate directory; the cluster keeps running"
        ))?;
        let forgotten = format!("{name} was restarted, which cancelled the extraction");
        let end = leader.outcome(
            "backups",
            |it: Backups| it.extraction,
            |it| it.done.map(Ok).or(it.failed.map(Err)),
            &forgotten,
        );
        let end = end.await?.map_err(Failure::Error)?;
        end.iter().try_for_each(|line| self.screen.line(line))
    }

    pub(super) async fn restore(&mut self, arguments: Restore) -> Done {
        let target = self.open_default(&arguments.cluster).await?;
        let leader = Leader::of(&target, "can restore it").await?;
        let name = &leader.name;
        let (request_body, shown) = arguments.moment.request_body();
        for member in self
            .load_or_diagnose(&target)
            .await?
            .cluster
            .members
            .values()
        {
            if let Some(problem) = member
                .data_problem
                .as_ref()
                .filter(|it| it.contains(".unrewindable"))
            {
                self.screen.complain(&format!(
                    "Warning: if {} has to be cloned after this restore, it stays stopped until you move its older copy away: {problem}",
                    member.name
                ));
            }
        }
        if !arguments.force {
            let reported: Backups = ask(&target).await?;
            // No upper limit is shown, because the leader first archives any WAL that is not archived yet.
            if let Some(earliest) = reported.earliest.as_deref().map(time) {
                self.screen
                    .line(&format!("Can be restored: every moment since {earliest}"))?;
            }
            let question = format!(
                "Everything that was committed after that will be lost on all members of {}. Restore it to {shown}?",
                target.name
            );
            self.screen.confirm_or(&question, "Aborted restore")?;
        }
        leader
            .post("restore", &request_body, REQUEST_TIMEOUT)
            .await?;
        self.screen.line(&format!(
            "{name} is restoring into a separate directory; clients are served until that is done"
        ))?;
        let end = |it: document::Restore| match it.kept.clone() {
            Some(kept) => Some(Ok((kept, it))),
            None => it.failed.map(Err),
        };
        let forgotten =
            format!("{name} was restarted and no longer tracks the restore: check patronictl list");
        let end = leader.outcome("backups", |it: Backups| it.restore, end, &forgotten);
        let (kept, end) = end.await?.map_err(Failure::Error)?;
        let disabled = end.disabled_subscriptions.join(", ");
        for warning in end.warnings {
            self.screen.line(&format!("Warning: {warning}"))?;
        }
        if !disabled.is_empty() {
            self.screen.line(&format!(
                "Disabled, since their publishers do not send again what the cluster had: the subscriptions {disabled}. ALTER SUBSCRIPTION … ENABLE lets \
                 one go on"
            ))?;
        }
        self.screen.line(&format!(
            "The cluster is back at {shown}. {name} keeps its previous data in {kept} until you remove it; the replicas follow automatically"
        ))
    }
}

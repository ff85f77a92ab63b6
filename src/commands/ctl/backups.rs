//! `backup` (not in Patroni): lists the backups or makes one. Both requests go to the leader, but any member can supply the list.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use hyper::Method;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::peers::{Answer, CallError, Client, Members};
use crate::support::json_text;
use crate::types::MemberName;

use super::calls::leader_first;
use super::table::{self, Format, column, numbers};
use super::{ClusterArgument, Done, Failure, Session, Target, error, yaml};

/// The timeout for a request. The member queries the repository before it answers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for a request for which the leader reads its archive.
pub(super) const SEARCH_TIMEOUT: Duration = Duration::from_secs(690);

/// The interval between two polls of running work.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How many polls in a row may fail before the command gives up.
const MAX_FAILED_POLLS: u32 = 20;

#[derive(Debug, Args)]
pub(super) struct Backup {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the backups and the time ranges that can be restored.
    List(List),
    /// Take a backup, and wait until it is complete.
    Now(Now),
    /// Exempt a full backup from expiry.
    Keep(Labelled),
    /// Let a kept backup expire again.
    Release(Labelled),
    /// List the commits that dropped or truncated tables, to find a recovery target.
    Drops(Drops),
    /// Make this cluster the owner of its stanza, so that restores follow its history.
    Take(Take),
}

#[derive(Debug, Args)]
struct Take {
    #[command(flatten)]
    cluster: ClusterArgument,
    /// Do not ask for confirmation.
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
struct Labelled {
    /// The backup, as `backup list` names it.
    label: String,
    #[command(flatten)]
    cluster: ClusterArgument,
}

#[derive(Debug, Args)]
struct Drops {
    #[command(flatten)]
    cluster: ClusterArgument,
    /// The start of the period, with its zone. The default is an hour ago.
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// The end of the period. The default is now.
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    format: Format,
}

/// The leader, as a command that has work for it sees it.
pub(super) struct Leader {
    pub(super) name: MemberName,
    api_url: String,
    client: Client,
}

impl Leader {
    /// `duty` completes the sentence "only the leader …".
    pub(super) async fn of(target: &Target, duty: &str) -> Result<Leader, Failure> {
        let view = target.load().await?;
        Leader::among(&target.peers(view.system_ids())?, &view.cluster, duty)
    }

    pub(super) fn among(peers: &Members, cluster: &Cluster, duty: &str) -> Result<Leader, Failure> {
        let leader = cluster.leader_member();
        match leader.and_then(|it| Some((it.name.clone(), it.api_url.clone()?))) {
            Some((name, api_url)) => Ok(Leader {
                client: peers.member(&name),
                name,
                api_url,
            }),
            None => error(format!(
                "the cluster has no leader, and only the leader {duty}"
            )),
        }
    }

    /// Sends a POST, and returns the answer whatever its status.
    pub(super) async fn send(
        &self,
        endpoint: &str,
        body: Option<&Value>,
        time_limit: Duration,
    ) -> Result<Answer, CallError> {
        let (url, body) = (&self.api_url, body.map(Value::to_string));
        self.client
            .call(Method::POST, url, endpoint, body.as_deref(), time_limit)
            .await
    }

    /// Sends a request, and returns the answer if the leader has accepted it.
    pub(super) async fn post(
        &self,
        endpoint: &str,
        body: &Value,
        time_limit: Duration,
    ) -> Result<String, Failure> {
        match self.send(endpoint, Some(body), time_limit).await {
            Ok(answer) if matches!(answer.status, 200 | 202) => Ok(answer.body),
            Ok(answer) => error(answer.body),
            Err(why) => error(format!("{} does not answer: {why}", self.name)),
        }
    }

    /// Polls an endpoint until `is_over` accepts the response, and returns that response.
    async fn follow(
        &self,
        endpoint: &str,
        is_over: impl Fn(&Value) -> bool,
    ) -> Result<Value, Failure> {
        let mut silences = 0;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            match get_json(&self.client, &self.api_url, endpoint).await {
                Ok(reported) if is_over(&reported) => return Ok(reported),
                Ok(_) => silences = 0,
                Err(_) if silences < MAX_FAILED_POLLS => silences += 1,
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits for the work that `endpoint` reports under `key`, and returns its report or why it failed. `forgotten` is the reason if the
    /// leader no longer reports it.
    pub(super) async fn outcome(
        &self,
        endpoint: &str,
        key: &str,
        is_done: fn(&Value) -> bool,
        forgotten: &str,
    ) -> Result<Result<Value, String>, Failure> {
        let is_over = |work: &Value| is_done(work) || work["failed"].is_string() || work.is_null();
        let reported = self.follow(endpoint, |it| is_over(&it[key])).await?;
        let work = &reported[key];
        Ok(match is_done(work) {
            true => Ok(work.clone()),
            false => Err(work["failed"].as_str().unwrap_or(forgotten).to_owned()),
        })
    }
}

#[derive(Debug, Args)]
struct List {
    #[command(flatten)]
    cluster: ClusterArgument,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    format: Format,
}

#[derive(Debug, Args)]
struct Now {
    #[command(flatten)]
    cluster: ClusterArgument,
    /// Backup type. By default, the schedule decides.
    #[arg(short = 't', long = "type", value_enum)]
    kind: Option<Kind>,
    /// Take a full backup that is exempt from expiry.
    #[arg(long, conflicts_with = "kind")]
    keep: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Kind {
    /// Everything.
    Full,
    /// Changes since the last full backup.
    Diff,
    /// Changes since the last backup.
    Incr,
}

impl Session<'_> {
    pub(super) async fn backup(&mut self, arguments: Backup) -> Done {
        match arguments.action {
            Action::List(list) => self.list_backups(list).await,
            Action::Now(now) => self.make_backup(now).await,
            Action::Keep(backup) => self.keep_backup(&backup, true).await,
            Action::Release(backup) => self.keep_backup(&backup, false).await,
            Action::Drops(drops) => self.list_drops(drops).await,
            Action::Take(take) => self.take_stanza(take).await,
        }
    }

    async fn take_stanza(&mut self, arguments: Take) -> Done {
        let target = self.open_default(&arguments.cluster).await?;
        let leader = Leader::of(&target, "takes the stanza").await?;
        if !arguments.force {
            self.screen.line(
                "Restores will follow this cluster's history. Any other cluster that uses the stanza stops archiving, and its backups expire in \
                 time.\nThis takes no backup; `patronictl backup now` does.",
            )?;
            self.screen.confirm_or(
                "Is this the cluster whose data the backups must protect?",
                "Nothing was changed",
            )?;
        }
        leader
            .post("take_stanza", &json!({}), REQUEST_TIMEOUT * 3)
            .await?;
        self.screen.line(&format!(
            "{} owns its stanza, and restores follow its history",
            target.name
        ))
    }

    async fn keep_backup(&mut self, Labelled { label, cluster }: &Labelled, is_kept: bool) -> Done {
        let leader = Leader::of(&self.open_default(cluster).await?, "changes backups").await?;
        leader
            .post(
                "keep_backup",
                &json!({"backup": label, "keep": is_kept}),
                REQUEST_TIMEOUT,
            )
            .await?;
        self.screen.line(&match is_kept {
            true => format!("Backup {label} is kept until `patronictl backup release {label}`"),
            false => format!("Backup {label} expires like any other"),
        })
    }

    async fn list_drops(&mut self, arguments: Drops) -> Done {
        let leader = Leader::of(
            &self.open_default(&arguments.cluster).await?,
            "searches the archive",
        )
        .await?;
        let answer = leader
            .post(
                "drops",
                &json!({"since": arguments.since, "until": arguments.until}),
                SEARCH_TIMEOUT,
            )
            .await?;
        let reported: Value = serde_json::from_str(&answer).map_err(|_| Failure::Error(answer))?;
        match arguments.format {
            Format::Json => return self.screen.exact_line(&json_text::render(&reported)),
            Format::Yaml => return self.screen.exact_line(&yaml::document(&reported)),
            Format::Pretty | Format::Tsv | Format::Topology => {}
        }
        let columns = [
            column("Committed"),
            column("Position"),
            numbers("Transaction"),
            column("Database"),
            column("What"),
        ];
        let row = |it: &Value| {
            ["at", "lsn", "xid", "database", "what"]
                .map(|key| it[key].clone())
                .to_vec()
        };
        let rows: Vec<Vec<Value>> = items(&reported["drops"]).map(row).collect();
        self.screen
            .text(&table::render(&columns, &rows, arguments.format, "\t"))?;
        for warning in texts(&reported["warnings"]) {
            self.screen.line(&format!("Warning: {warning}"))?;
        }
        match rows.is_empty() || arguments.format == Format::Tsv {
            true => Ok(()),
            false => self
                .screen
                .line("To restore to just before one of them, use --to-lsn POSITION --exclusive"),
        }
    }

    async fn list_backups(&mut self, arguments: List) -> Done {
        let target = self.open_default(&arguments.cluster).await?;
        let reported = ask(&target).await?;
        match arguments.format {
            Format::Json => return self.screen.exact_line(&json_text::render(&reported)),
            Format::Yaml => return self.screen.exact_line(&yaml::document(&reported)),
            Format::Pretty | Format::Tsv | Format::Topology => {}
        }
        let columns = [
            column("Backup"),
            column("Type"),
            column("Complete"),
            numbers("Database"),
            numbers("Stored"),
            column("Notes"),
        ];
        let earlier = items(&reported["earlier"])
            .flat_map(|part| items(&part["backups"]).map(|made| (made, part["version"].as_str())));
        let made = earlier.chain(items(&reported["backups"]).map(|made| (made, None)));
        let mut rows: Vec<Vec<Value>> = made
            .clone()
            .map(|(made, version)| row(made, version))
            .collect();
        let mut columns = columns.to_vec();
        if reported["repositories"]
            .as_array()
            .is_some_and(|it| it.len() > 1)
        {
            columns.insert(1, numbers("Repository"));
            for (row, (made, _)) in rows.iter_mut().zip(made) {
                row.insert(1, made["repository"].clone());
            }
        }
        let text = table::render(&columns, &rows, arguments.format, "\t");
        self.screen.text(&text)?;
        if arguments.format == Format::Tsv {
            return Ok(());
        }
        for line in remarks(&reported) {
            self.screen.line(&line)?;
        }
        Ok(())
    }

    async fn make_backup(&mut self, arguments: Now) -> Done {
        let target = self.open_default(&arguments.cluster).await?;
        let leader = Leader::of(&target, "takes backups").await?;
        let name = &leader.name;
        let kind = arguments
            .kind
            .or(arguments.keep.then_some(Kind::Full))
            .map(|kind| match kind {
                Kind::Full => "full",
                Kind::Diff => "diff",
                Kind::Incr => "incr",
            });
        let before = newest(&ask(&target).await?);
        self.screen.line(
            &leader
                .post("backup", &json!({ "type": kind }), REQUEST_TIMEOUT)
                .await?,
        )?;
        let is_over = |reported: &Value| !reported["running"].is_object();
        let reported = leader.follow("backups", is_over).await?;
        let Some(label) = newest(&reported).filter(|made| Some(made) != before.as_ref()) else {
            let cancelled = format!("{name} cancelled the backup: it is no longer the leader");
            return error(reported["trouble"].as_str().unwrap_or(&cancelled));
        };
        let last = items(&reported["backups"]).last();
        if last.is_some_and(|last| last["damaged"] == true) {
            return error(format!(
                "Backup {label} is complete, but has damaged pages: the log of {name} names the files. A restore starts from an earlier backup if it can"
            ));
        }
        self.screen.line(&format!("Backup {label} is complete"))?;
        if arguments.keep {
            let cluster = arguments.cluster;
            self.keep_backup(&Labelled { label, cluster }, true).await?;
        }
        Ok(())
    }
}

fn newest(reported: &Value) -> Option<String> {
    let label = &reported["backups"].as_array()?.last()?["label"];
    Some(label.as_str()?.to_owned())
}

/// Fetches the backup report from the leader, or else from any other member.
pub(super) async fn ask(target: &Target) -> Result<Value, Failure> {
    let view = target.load().await?;
    let peers = target.peers(view.system_ids())?;
    let cluster = view.cluster;
    let mut failure = Failure::Error("the cluster has no members to ask".to_owned());
    for member in leader_first(&cluster) {
        let Some(api_url) = &member.api_url else {
            continue;
        };
        match get_json(&peers.member(&member.name), api_url, "backups").await {
            Ok(reported) => return Ok(reported),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

async fn get_json(client: &Client, api_url: &str, endpoint: &str) -> Result<Value, Failure> {
    let call = client.call(Method::GET, api_url, endpoint, None, REQUEST_TIMEOUT);
    let mut answer = call
        .await
        .map_err(|error| Failure::Error(error.to_string()))?;
    if answer.status != 200 {
        return Err(Failure::Error(answer.body));
    }
    // A caller that may not make changes does without the details.
    if answer.body.contains(crate::support::causes::WITHHELD) {
        let whole = format!("{endpoint}?details=on");
        let call = client.call(Method::GET, api_url, &whole, None, REQUEST_TIMEOUT);
        answer = call
            .await
            .ok()
            .filter(|it| it.status == 200)
            .unwrap_or(answer);
    }
    serde_json::from_str(&answer.body).map_err(|error| {
        Failure::Error(format!(
            "{api_url} gave no usable answer for {endpoint}: {error}"
        ))
    })
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> + Clone {
    list.as_array().into_iter().flatten()
}

pub(super) fn texts(list: &Value) -> impl Iterator<Item = &str> {
    items(list).filter_map(Value::as_str)
}

/// `version` is the major version of a backup from before an upgrade.
fn row(made: &Value, version: Option<&str>) -> Vec<Value> {
    let flags = [("damaged", "has damaged pages"), ("kept", "kept")].into_iter();
    let flags = flags
        .filter(|(key, _)| made[key] == true)
        .map(|(_, note)| note.to_owned());
    let notes: Vec<String> = version
        .map(|it| format!("PostgreSQL {it}"))
        .into_iter()
        .chain(flags)
        .collect();
    vec![
        made["label"].clone(),
        made["type"].clone(),
        time(&made["ended"]).into(),
        size(&made["size"]).into(),
        size(&made["stored"]).into(),
        notes.join(", ").into(),
    ]
}

/// Formats a time from the API in this machine's time zone, to the second.
pub(super) fn time(at: &Value) -> String {
    let text = at.as_str().unwrap_or_default();
    match chrono::DateTime::parse_from_rfc3339(text) {
        Ok(at) => at
            .with_timezone(&chrono::Local)
            .format("%Y-%m-%d %H:%M:%S%:z")
            .to_string(),
        Err(_) => text.to_owned(),
    }
}

fn size(bytes: &Value) -> String {
    let mut size = bytes.as_f64().unwrap_or_default();
    let mut unit = 0;
    while size >= 1024.0 && unit < 4 {
        size /= 1024.0;
        unit += 1;
    }
    let digits = usize::from(unit > 0 && size < 10.0);
    format!("{size:.digits$} {}", ["B", "kB", "MB", "GB", "TB"][unit])
}

/// Describes the periods in which every point in time can be restored. A member of an older release reports only the earliest and latest time.
fn ranges(reported: &Value) -> String {
    let whole = json!({"from": reported["earliest"], "to": reported["latest"]});
    let ranges = reported["ranges"]
        .as_array()
        .filter(|ranges| !ranges.is_empty());
    let ranges = ranges.map_or(std::slice::from_ref(&whole), |ranges| &ranges[..]);
    let ranges = ranges.iter();
    let ranges = ranges.map(|it| format!("from {} to {}", time(&it["from"]), time(&it["to"])));
    ranges.collect::<Vec<String>>().join(", and ")
}

/// Returns the lines that are printed below the table.
fn remarks(reported: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    match &reported["earliest"] {
        Value::String(_) => lines.push(format!(
            "Can be restored: every moment {}",
            ranges(reported)
        )),
        _ => lines.push("Nothing can be restored yet".to_owned()),
    }
    for part in items(&reported["earlier"]).filter(|part| items(&part["ranges"]).count() > 0) {
        let version = part["version"].as_str().unwrap_or_default();
        lines.push(format!(
            "Can be restored into a new cluster of PostgreSQL {version}: every moment {}",
            ranges(part)
        ));
    }
    lines.extend(
        items(&reported["gaps"])
            .chain(items(&reported["foreign"]))
            .filter_map(|gap| Some(format!("Warning: {}", gap["text"].as_str()?))),
    );
    if let Value::Object(running) = &reported["running"] {
        let kind = running["type"].as_str().unwrap_or_default();
        let since = time(&running["since"]);
        lines.push(format!("Being made since {since}: {kind}"));
    }
    if let Value::String(_) = &reported["next"] {
        lines.push(format!("Next backup: {}", time(&reported["next"])));
    }
    let waiting = reported["archive"]["waiting"].as_u64().unwrap_or_default();
    if waiting > 0 {
        let since = time(&reported["archive"]["since"]);
        lines.push(format!(
            "WAL segments waiting to be archived: {waiting}, since {since}"
        ));
    }
    if let Value::Object(trial) = &reported["trial"] {
        let at = time(&trial["at"]);
        lines.push(match trial["failed"].as_str() {
            None => format!("Last verified restore: {at}"),
            Some(reason) => format!("The trial restore on {at} failed: {reason}"),
        });
    }
    lines.extend(texts(&reported["warnings"]).map(|warning| format!("Warning: {warning}")));
    if let Some(trouble) = reported["trouble"].as_str() {
        lines.push(format!("Trouble: {trouble}"));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_short() {
        for (bytes, text) in [
            (0_u64, "0 B"),
            (1023, "1023 B"),
            (22_992_367, "22 MB"),
            (3_057_028, "2.9 MB"),
            (5 << 50, "5120 TB"),
        ] {
            assert_eq!(size(&json!(bytes)), text);
        }
    }
}

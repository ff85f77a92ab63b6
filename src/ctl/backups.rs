//! `backup` (not in Patroni): lists the backups or makes one. Both requests go to the leader, but any member can supply the list.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use hyper::Method;
use serde_json::{Value, json};

use crate::cluster::{Cluster, Member};
use crate::json_text;
use crate::peers::Client;
use crate::types::MemberName;

use super::table::{self, Format, column, numbers};
use super::{ClusterArgument, Done, Failure, Session, Target, error, yaml};

/// The timeout for a request. The member queries the repository before it answers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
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
    /// Show what backups there are, and which moments can be restored.
    List(List),
    /// Make a backup, and wait until it is complete.
    Now(Now),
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
    /// What it has; without a word what the schedule would have it be.
    #[arg(short = 't', long = "type", value_enum)]
    kind: Option<Kind>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Kind {
    /// Everything.
    Full,
    /// What has changed since the last full one.
    Diff,
    /// What has changed since the last one.
    Incr,
}

impl Session<'_> {
    pub(super) async fn backup(&mut self, arguments: Backup) -> Done {
        match arguments.action {
            Action::List(list) => self.list_backups(list).await,
            Action::Now(now) => self.make_backup(now).await,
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
        let made = reported["backups"].as_array().into_iter().flatten();
        let mut rows: Vec<Vec<Value>> = made.clone().map(row).collect();
        let mut columns = columns.to_vec();
        if reported["repositories"]
            .as_array()
            .is_some_and(|it| it.len() > 1)
        {
            columns.insert(1, numbers("Repository"));
            for (row, made) in rows.iter_mut().zip(made) {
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
        let view = target.load().await?;
        let peers = target.peers(view.system_ids())?;
        let cluster = view.cluster;
        let leader = cluster.leader_member();
        let Some((name, api_url)) = leader.and_then(|it| Some((&it.name, it.api_url.as_deref()?)))
        else {
            return error("the cluster has no leader, and only that one makes backups");
        };
        let client = peers.member(name);
        let kind = arguments.kind.map(|kind| match kind {
            Kind::Full => "full",
            Kind::Diff => "diff",
            Kind::Incr => "incr",
        });
        let before = newest(&ask(&target).await?);
        let body = json!({ "type": kind }).to_string();
        let asking = client.call(
            Method::POST,
            api_url,
            "backup",
            Some(&body),
            REQUEST_TIMEOUT,
        );
        let answer = asking
            .await
            .map_err(|error| Failure::Error(format!("{name} does not answer: {error}")))?;
        if answer.status != 202 {
            return error(answer.body);
        }
        self.screen.line(&answer.body)?;
        let made = follow(&client, api_url, "backups", |reported| {
            if reported["running"].is_object() {
                return None;
            }
            let made = newest(reported).filter(|made| Some(made) != before.as_ref());
            let trouble = reported["trouble"].as_str().map(str::to_owned);
            Some(made.ok_or_else(|| {
                trouble.unwrap_or_else(|| {
                    format!("{name} has given the backup up: it does not lead any more")
                })
            }))
        });
        let label = made.await?.map_err(Failure::Error)?;
        self.screen.line(&format!("Backup {label} is complete"))
    }
}

/// Polls a member's endpoint until `end` finds a result in the response.
pub(super) async fn follow<T>(
    client: &Client,
    api_url: &str,
    endpoint: &str,
    end: impl Fn(&Value) -> Option<T>,
) -> Result<T, Failure> {
    let mut silences = 0;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        match get_json(client, api_url, endpoint).await {
            Ok(reported) => {
                silences = 0;
                if let Some(end) = end(&reported) {
                    return Ok(end);
                }
            }
            Err(_) if silences < MAX_FAILED_POLLS => silences += 1,
            Err(error) => return Err(error),
        }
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
    let mut failure = Failure::Error("the cluster has no members that could be asked".to_owned());
    for (name, api_url) in leader_first(&cluster) {
        match get_json(&peers.member(name), api_url, "backups").await {
            Ok(reported) => return Ok(reported),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

fn leader_first(cluster: &Cluster) -> impl Iterator<Item = (&MemberName, &str)> {
    let leader = cluster.leader_member();
    let is_leader = move |member: &&Member| leader.is_some_and(|it| it.name == member.name);
    let others = cluster.members.values().filter(move |it| !is_leader(it));
    leader
        .into_iter()
        .chain(others)
        .filter_map(|member| Some((&member.name, member.api_url.as_deref()?)))
}

async fn get_json(client: &Client, api_url: &str, endpoint: &str) -> Result<Value, Failure> {
    let call = client.call(Method::GET, api_url, endpoint, None, REQUEST_TIMEOUT);
    let answer = call
        .await
        .map_err(|error| Failure::Error(error.to_string()))?;
    if answer.status != 200 {
        return Err(Failure::Error(answer.body));
    }
    serde_json::from_str(&answer.body)
        .map_err(|error| Failure::Error(format!("{api_url} tells nothing of {endpoint}: {error}")))
}

fn row(made: &Value) -> Vec<Value> {
    let damaged = match made["damaged"] == true {
        true => "has damaged pages",
        false => "",
    };
    vec![
        made["label"].clone(),
        made["type"].clone(),
        time(&made["ended"]).into(),
        size(&made["size"]).into(),
        size(&made["stored"]).into(),
        damaged.into(),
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
            "WAL segments that wait for the archive: {waiting}, since {since}"
        ));
    }
    if let Value::Object(trial) = &reported["trial"] {
        let at = time(&trial["at"]);
        lines.push(match trial["failed"].as_str() {
            None => format!("Last verified restore: {at}"),
            Some(reason) => format!("A restore was tried in vain on {at}: {reason}"),
        });
    }
    let warnings = reported["warnings"].as_array().into_iter().flatten();
    let warnings = warnings.filter_map(Value::as_str);
    lines.extend(warnings.map(|warning| format!("Warning: {warning}")));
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

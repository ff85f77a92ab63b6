//! `backup` (not in Patroni): lists the backups or makes one. Both requests go to the leader, but any member can supply the list.

use std::time::Duration;

use bytesize::ByteSize;
use clap::{Args, Subcommand, ValueEnum};
use howdah_config::backup::MOVE_STANZA_INFIX;
use howdah_core::cluster::Cluster;
use howdah_core::types::MemberName;
use howdah_peers::{Answer, CallError, Client, Members};
use howdah_support::causes::WITHHELD;
use howdah_support::json_text;
use howdah_support::printable::on_terminal;
use howdah_view::backups::document::{self, Backups, Range};
use howdah_view::backups::remedies;
use hyper::Method;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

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
        let view = target.load_for_work().await?;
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

    /// Polls an endpoint until `end` finds the end of the work in its answer.
    pub(super) async fn follow<D: DeserializeOwned, T>(
        &self,
        endpoint: &str,
        mut end: impl FnMut(D) -> Option<T>,
    ) -> Result<T, Failure> {
        let mut silences = 0;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            match get_json(&self.client, &self.api_url, endpoint)
                .await
                .map(&mut end)
            {
                Ok(Some(end)) => return Ok(end),
                Ok(None) => silences = 0,
                Err(_) if silences < MAX_FAILED_POLLS => silences += 1,
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits for the `work` that `endpoint` reports, and returns its `end`: the result, or why it failed. `forgotten` is the reason if the leader no
    /// longer reports it.
    pub(super) async fn outcome<D: DeserializeOwned, W, T>(
        &self,
        endpoint: &str,
        work: fn(D) -> Option<W>,
        end: fn(W) -> Option<Result<T, String>>,
        forgotten: &str,
    ) -> Result<Result<T, String>, Failure> {
        let end = |answer| work(answer).map_or_else(|| Some(Err(forgotten.to_owned())), end);
        self.follow(endpoint, end).await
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
    /// Begin a new repository with a full backup, because the cluster's is lost for good.
    #[arg(long, conflicts_with = "kind")]
    new_repository: bool,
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
            Action::Keep(backup) => self.keep_backup(&backup.label, &backup.cluster, true).await,
            Action::Release(backup) => {
                self.keep_backup(&backup.label, &backup.cluster, false)
                    .await
            }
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

    async fn keep_backup(&mut self, label: &str, cluster: &ClusterArgument, is_kept: bool) -> Done {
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
        let reported: document::Drops = typed(reported)?;
        let row = |it: document::Drop| {
            vec![
                it.at.into(),
                it.lsn.into(),
                it.xid.into(),
                it.database.into(),
                it.what.into(),
            ]
        };
        let rows: Vec<Vec<Value>> = reported.drops.iter().cloned().map(row).collect();
        self.screen.text(&match arguments.format {
            Format::Tsv => table::render(&columns, &rows, Format::Tsv, "\t"),
            _ if rows.is_empty() => {
                "No commit of that period has dropped or truncated anything\n".to_owned()
            }
            _ => reported.drops.iter().map(drop_paragraph).collect(),
        })?;
        for warning in reported.warnings {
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
        // JSON and YAML show the answer as it is, also from a later release.
        let reported: Value = ask(&target).await?;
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
        let reported: Backups = typed(reported)?;
        let earlier = (reported.earlier.iter()).flat_map(|part| {
            part.backups
                .iter()
                .map(|made| (made, part.version.as_deref()))
        });
        let made = earlier.chain(reported.backups.iter().flatten().map(|made| (made, None)));
        let mut rows: Vec<Vec<Value>> = made
            .clone()
            .map(|(made, version)| row(made, version))
            .collect();
        let mut columns = columns.to_vec();
        if reported
            .repositories
            .as_ref()
            .is_some_and(|it| it.len() > 1)
        {
            columns.insert(1, numbers("Repository"));
            for (row, (made, _)) in rows.iter_mut().zip(made) {
                row.insert(1, made.repository.into());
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
        let view = target.load_for_work().await?;
        let peers = target.peers(view.system_ids())?;
        let leader = Leader::among(&peers, &view.cluster, "takes backups")?;
        let name = &leader.name;
        let kind = arguments
            .kind
            .or(arguments.keep.then_some(Kind::Full))
            .map(|kind| match kind {
                Kind::Full => "full",
                Kind::Diff => "diff",
                Kind::Incr => "incr",
            });
        let body = json!({"type": kind, "new_repository": arguments.new_repository});
        let is_over = |reported: Backups| reported.running.is_none().then_some(reported);
        let mut before: Backups = ask_among(&peers, &view.cluster).await?;
        let mut begun = leader.post("backup", &body, REQUEST_TIMEOUT).await;
        // A cluster begins its first backup unasked, as after a move.
        if before.lacks_first_backup()
            && matches!(&begun, Err(Failure::Error(why)) if why.starts_with("A backup is already running"))
        {
            self.screen
                .line("Waiting for the first backup, which is running")?;
            before = leader.follow("backups", is_over).await?;
            begun = leader.post("backup", &body, REQUEST_TIMEOUT).await;
        }
        self.screen.line(&begun?)?;
        let reported = leader.follow("backups", is_over).await?;
        let is_new = |made: &&document::Backup| {
            let mut earlier = before.backups.iter().flatten();
            earlier.all(|it| (it.repository, &it.label) != (made.repository, &made.label))
        };
        let Some(made) = reported.newest().filter(is_new) else {
            let cancelled = match before.stanza == reported.stanza {
                true => format!(
                    "{name} did not finish the backup, and may no longer be the leader: see its log"
                ),
                false => {
                    "The move's cutover has cancelled the backup: run the command again".to_owned()
                }
            };
            let trouble = reported.trouble.as_ref().unwrap_or(&cancelled);
            return error(remedies::added_to(trouble));
        };
        let label = made.label.clone();
        if made.damaged {
            return error(format!(
                "Backup {label} is complete, but has damaged pages: the log of {name} names the files. A restore starts from an earlier backup if it can"
            ));
        }
        self.screen.line(&format!("Backup {label} is complete"))?;
        let configuration = target.load().await.ok().and_then(|it| it.cluster.config);
        if let Some(stanza) = reported
            .stanza
            .as_ref()
            .filter(|it| it.contains(MOVE_STANZA_INFIX))
            .filter(|_| configuration.is_some_and(|it| howdah_core::moving::is_closed(&it.data)))
        {
            self.screen.complain(&format!("Note: it is in the stanza {stanza}, which stays until you delete it. The cluster's own backups begin with the cutover"));
        }
        // Each repository has a backup of its own.
        let all = reported.backups.iter().flatten().filter(is_new);
        for made in all.filter(|it| arguments.keep && !it.damaged) {
            self.keep_backup(&made.label, &arguments.cluster, true)
                .await?;
        }
        Ok(())
    }
}

/// Fetches the backup report from the leader, or else from any other member.
pub(super) async fn ask<D: DeserializeOwned>(target: &Target) -> Result<D, Failure> {
    let view = target.load().await?;
    ask_among(&target.peers(view.system_ids())?, &view.cluster).await
}

async fn ask_among<D: DeserializeOwned>(peers: &Members, cluster: &Cluster) -> Result<D, Failure> {
    let mut failure = Failure::Error("the cluster has no members to ask".to_owned());
    for member in leader_first(cluster) {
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

async fn get_json<D: DeserializeOwned>(
    client: &Client,
    api_url: &str,
    endpoint: &str,
) -> Result<D, Failure> {
    let call = client.call(Method::GET, api_url, endpoint, None, REQUEST_TIMEOUT);
    let mut answer = call
        .await
        .map_err(|error| Failure::Error(error.to_string()))?;
    if answer.status != 200 {
        return Err(Failure::Error(answer.body));
    }
    // A caller that may not make changes does without the details.
    if answer.body.contains(WITHHELD) {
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

fn typed<D: DeserializeOwned>(answer: Value) -> Result<D, Failure> {
    serde_json::from_value(answer)
        .or_else(|why| error(format!("the member gave no usable answer: {why}")))
}

/// A commit of `backup drops`, in lines that fit a terminal. A table would not, because one commit can remove any number of relations.
fn drop_paragraph(commit: &document::Drop) -> String {
    const WIDTH: usize = 80;

    let document::Drop {
        at,
        lsn,
        xid,
        database,
        what,
    } = commit;
    let (mut text, mut line) = (
        format!("{at}  position {lsn}  transaction {xid}\n"),
        "   ".to_owned(),
    );
    for word in on_terminal(&format!("in {database}: {what}")).split(' ') {
        if line.chars().count() + 1 + word.chars().count() > WIDTH {
            text += &(std::mem::replace(&mut line, "   ".to_owned()) + "\n");
        }
        line += &format!(" {word}");
    }
    format!("{text}{line}\n")
}

/// `version` is the major version of a backup from before an upgrade.
fn row(made: &document::Backup, version: Option<&str>) -> Vec<Value> {
    let notes = [
        version.map(|it| format!("PostgreSQL {it}")),
        made.damaged.then(|| "has damaged pages".to_owned()),
        made.kept.then(|| "kept".to_owned()),
    ];
    vec![
        made.label.as_str().into(),
        made.kind.as_str().into(),
        time(&made.ended).into(),
        ByteSize(made.size).to_string().into(),
        ByteSize(made.stored).to_string().into(),
        Vec::from_iter(notes.into_iter().flatten())
            .join(", ")
            .into(),
    ]
}

/// Formats a time from the API in this machine's time zone, to the second.
pub(super) fn time(text: &str) -> String {
    match chrono::DateTime::parse_from_rfc3339(text) {
        Ok(at) => at
            .with_timezone(&chrono::Local)
            .format("%Y-%m-%d %H:%M:%S%:z")
            .to_string(),
        Err(_) => text.to_owned(),
    }
}

fn periods(ranges: &[Range]) -> String {
    let ranges = ranges.iter();
    let ranges = ranges.map(|it| format!("from {} to {}", time(&it.from), time(&it.to)));
    ranges.collect::<Vec<String>>().join(", and ")
}

/// Returns the lines that are printed below the table.
fn remarks(reported: &Backups) -> Vec<String> {
    let mut lines = vec![match &reported.ranges[..] {
        [] => "Nothing can be restored yet".to_owned(),
        ranges => format!("Can be restored: every moment {}", periods(ranges)),
    }];
    for part in reported.earlier.iter().filter(|it| !it.ranges.is_empty()) {
        let version = part.version.as_deref().unwrap_or_default();
        lines.push(format!(
            "Can be restored into a new cluster of PostgreSQL {version}: every moment {}",
            periods(&part.ranges)
        ));
    }
    let warning = |text: &String| format!("Warning: {text}");
    lines.extend(reported.gaps.iter().map(|it| warning(&it.text)));
    lines.extend(reported.foreign.iter().map(|it| warning(&it.text)));
    if let Some(running) = &reported.running {
        let since = time(&running.since);
        lines.push(format!("Being made since {since}: {}", running.kind));
    }
    if let Some(next) = &reported.next {
        lines.push(format!("Next backup: {}", time(next)));
    }
    if let Some(archive) = reported.archive.as_ref().filter(|it| it.waiting > 0) {
        let since = time(archive.since.as_deref().unwrap_or_default());
        lines.push(format!(
            "WAL segments waiting to be archived: {}, since {since}",
            archive.waiting
        ));
    }
    if let Some(trial) = &reported.trial {
        let at = time(&trial.at);
        lines.push(match &trial.failed {
            None => format!("Last verified restore: {at}"),
            Some(reason) => format!("The trial restore on {at} failed: {reason}"),
        });
    }
    lines.extend(
        reported
            .left_out
            .iter()
            .chain(&reported.warnings)
            .map(warning),
    );
    if let Some(trouble) = &reported.trouble {
        lines.push(format!("Trouble: {trouble}"));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_answers_of_a_member_and_of_patroni_are_read() {
        let answer = json!({
            "repository": "/b", "stanza": "demo", "ranges": [{"from": "early", "to": "late"}], "trial": null, "running": null, "next": null,
            "backups": [{"label": "F", "type": "full", "began": "a", "ended": "b", "size": 2048, "stored": 1, "damaged": true}],
            "trouble": null, "archive": {"waiting": 0, "since": null, "disk_full_at": null}, "restore": null, "read_at": "c",
        });
        let answer: Backups = serde_json::from_value(answer).unwrap();
        assert_eq!(
            remarks(&answer),
            ["Can be restored: every moment from early to late"]
        );
        assert_eq!(
            row(answer.newest().unwrap(), None),
            ["F", "full", "b", "2.0 KiB", "1 B", "has damaged pages"]
        );
        let status =
            json!({"state": "running", "xlog": {"location": 1}, "patroni": {"version": "4.1.0"}});
        assert_eq!(
            serde_json::from_value(status).ok(),
            Some(Backups::default())
        );
    }
}

//! `explain` (not in Patroni): asks every member why it is or is not the leader. For an unreachable member, the explanation comes from the
//! leader, from another member, or from the store, in that order.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use hyper::Method;
use serde_json::{Map, Value};
use tokio::time::timeout;

use crate::cluster::{Cluster, Member, wire};
use crate::ha::explain::of_other;
use crate::mutex::lock;
use crate::peers::Members;
use crate::types::MemberName;

use super::table::{self, Format, column};
use super::{ClusterArgument, Done, Session};

/// The timeout for a request. A member that reports on the others polls them before it answers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// A member that has not answered within this time may be unreachable, so the others are asked about it meanwhile.
const ASK_OTHERS_DELAY: Duration = Duration::from_millis(700);
/// How many members are asked about the others. Each of them polls the whole cluster.
const MAX_MEMBERS_ASKED: usize = 3;

#[derive(Debug, Args)]
pub(super) struct Explain {
    #[command(flatten)]
    cluster: ClusterArgument,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    format: Format,
}

impl Session<'_> {
    pub(super) async fn explain(&mut self, arguments: Explain) -> Done {
        let target = self.open_default(&arguments.cluster).await?;
        let view = self.load_or_diagnose(&target).await?;
        let peers = target.peers(view.system_ids())?;
        let cluster = view.cluster;
        let errors = Errors::default();
        let reports = reports(&peers, &cluster, &errors).await;
        let is_pretty = arguments.format == Format::Pretty;
        let mut rows: Vec<Vec<Value>> = cluster
            .members
            .values()
            .map(|member| {
                let mut row = row(&cluster, member, &reports);
                if let (Some(error), Value::String(sentence)) =
                    (lock(&errors).get(&member.name), &mut row[2])
                    && !sentence.contains(error)
                {
                    sentence.push_str(&format!("; patronictl cannot ask it: {error}"));
                }
                row
            })
            .collect();
        let columns = [
            column("Member"),
            column("Role"),
            column("Explanation"),
            column("Waits for"),
            column("Told by"),
        ];
        if is_pretty {
            table::fit(&columns, &mut rows, self.screen.width());
        }
        let text = table::render(&columns, &rows, arguments.format, "\t");
        self.screen.text(&text)?;
        if is_pretty {
            let leader = cluster.leader.as_ref().map(|leader| leader.name.as_str());
            let reported = (reports.iter()).find(|report| Some(report.by.as_str()) == leader);
            for line in reported.into_iter().flat_map(|report| &report.backups) {
                self.screen.line(&format!("Backups: {line}"))?;
            }
            for member in cluster.members.keys() {
                let reported = (reports.iter()).find(|report| report.by == member.as_str());
                for line in reported.into_iter().flat_map(|report| &report.collations) {
                    self.screen.line(&format!("Collations: {member}: {line}"))?;
                }
                if let Some(line) = reported.and_then(|report| report.disk.as_ref()) {
                    self.screen.line(&format!("Disk: {member}: {line}"))?;
                }
                if let Some(line) = reported.and_then(|report| report.failover.as_ref()) {
                    self.screen.line(&format!("Failover: {member}: {line}"))?;
                }
            }
        }
        Ok(())
    }
}

/// Why members could not be asked.
type Errors = Mutex<BTreeMap<MemberName, String>>;

/// One member's answer. Its own explanation comes first.
struct Report {
    by: String,
    members: Vec<Map<String, Value>>,
    /// Notes and warnings about the backups.
    backups: Vec<String>,
    /// Warnings about objects that were sorted with a different collation than this member has.
    collations: Vec<String>,
    /// Why a failover to this member would wait for the lease.
    failover: Option<String>,
    /// Which of its volumes is full.
    disk: Option<String>,
}

/// Collects each member's report on itself. If a member does not answer, a few others are also asked to report on all members.
async fn reports(peers: &Members, cluster: &Cluster, errors: &Errors) -> Vec<Report> {
    let members = || cluster.members.values();
    let mut asking = pin!(join_all(members().map(async |member| {
        let report = ask(peers, member, "explain?only=self").await;
        report
            .map_err(|error| lock(errors).insert(member.name.clone(), error))
            .ok()
            .flatten()
    })));
    let early = timeout(ASK_OTHERS_DELAY, &mut asking).await.ok();
    let mut witnesses: Vec<&Member> = members().collect();
    if let Some(reports) = &early {
        let reported = |member: &Member| {
            let rows = reports.iter().flatten().flat_map(|report| &report.members);
            is_among(rows, member.name.as_str())
        };
        if members().all(reported) {
            return early.into_iter().flatten().flatten().collect();
        }
        let answers = |member: &&Member| {
            let mut reports = reports.iter().flatten();
            reports.any(|report| report.by == member.name.as_str())
        };
        witnesses.retain(answers);
    }
    witnesses.sort_by_key(|member| !cluster.is_led_by(&member.name));
    let witnesses = witnesses.into_iter().take(MAX_MEMBERS_ASKED);
    let requests =
        join_all(witnesses.map(async |member| ask(peers, member, "explain").await.ok().flatten()));
    let (own, reported) = match early {
        Some(own) => (own, requests.await),
        None => tokio::join!(asking, requests),
    };
    own.into_iter().chain(reported).flatten().collect()
}

fn is_among<'a>(rows: impl IntoIterator<Item = &'a Map<String, Value>>, name: &str) -> bool {
    let mut rows = rows.into_iter();
    rows.any(|row| row.get("member").and_then(Value::as_str) == Some(name))
}

/// Returns `None` if the member has no REST API, or answers with something else, as Patroni does.
async fn ask(peers: &Members, member: &Member, what: &str) -> Result<Option<Report>, String> {
    let Some(api_url) = member.api_url.as_deref() else {
        return Ok(None);
    };
    let client = peers.member(&member.name);
    let call = client.call(Method::GET, api_url, what, None, REQUEST_TIMEOUT);
    let answer = call.await.map_err(|error| error.to_string())?;
    match answer.status {
        401 | 403 => Err(format!("status {}: {}", answer.status, answer.body)),
        _ => Ok(parse(member, &answer.body)),
    }
}

fn parse(member: &Member, body: &str) -> Option<Report> {
    let document: Value = serde_json::from_str(body).ok()?;
    let members = document.get("members")?.as_array()?;
    Some(Report {
        by: member.name.to_string(),
        members: members
            .iter()
            .filter_map(Value::as_object)
            .cloned()
            .collect(),
        disk: document["disk"].as_str().map(str::to_owned),
        failover: document["failover"].as_str().map(str::to_owned),
        backups: (document["backups"].as_array().into_iter().flatten())
            .filter_map(|remark| Some(remark["text"].as_str()?.to_owned()))
            .collect(),
        collations: (document["collations"].as_array().into_iter().flatten())
            .filter_map(|remark| Some(remark.as_str()?.to_owned()))
            .collect(),
    })
}

fn row(cluster: &Cluster, member: &Member, reports: &[Report]) -> Vec<Value> {
    let name = member.name.as_str();
    let leader = cluster.leader.as_ref().map(|leader| leader.name.as_str());
    let reported = (reports.iter())
        .filter(|report| report.by == name)
        .chain((reports.iter()).filter(|report| Some(report.by.as_str()) == leader))
        .chain(reports)
        .find_map(|report| {
            let of_it =
                |row: &&Map<String, Value>| row.get("member").and_then(Value::as_str) == Some(name);
            report.members.iter().find(of_it)
        });
    let cell = |row: &Map<String, Value>, key: &str| match row.get(key) {
        None | Some(Value::Null) => Value::from(""),
        Some(value) => value.clone(),
    };
    match reported {
        Some(reported) => ["member", "role", "sentence", "waits_for", "told_by"]
            .iter()
            .map(|key| cell(reported, key))
            .collect(),
        None => {
            let explanation = of_other(cluster, member, Some(None));
            vec![
                name.into(),
                member.role.map_or("", wire::role_text).into(),
                explanation.sentence.into(),
                explanation.waits_for.unwrap_or_default().into(),
                "the store".into(),
            ]
        }
    }
}

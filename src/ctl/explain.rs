//! `explain` (not in Patroni): asks every member why it is or is not the leader. For an unreachable member, the explanation comes from the
//! leader, from another member, or from the store, in that order.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;

use clap::Args;
use futures_util::future::{OptionFuture, join_all};
use howdah_core::cluster::{Cluster, Member, wire};
use howdah_core::ha::explain::of_other;
use howdah_core::mutex::lock;
use howdah_core::types::MemberName;
use howdah_peers::Members;
use howdah_view::documents::{self, MemberExplanation};
use hyper::Method;
use serde_json::Value;
use tokio::time::timeout;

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
        let is_pretty = arguments.format == Format::Pretty;
        let state = OptionFuture::from(is_pretty.then(|| target.state_of(&cluster)));
        let (reports, state) = tokio::join!(reports(&peers, &cluster, &errors), state);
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
            for line in reported
                .into_iter()
                .flat_map(|report| &report.answer.backups)
            {
                self.screen.line(&format!("Backups: {}", line.text))?;
            }
            for member in cluster.members.keys() {
                let reported = (reports.iter()).find(|report| report.by == member.as_str());
                for line in reported
                    .into_iter()
                    .flat_map(|report| report.answer.collations.iter().flatten())
                {
                    self.screen.line(&format!("Collations: {member}: {line}"))?;
                }
                if let Some(line) = reported.and_then(|report| report.answer.disk.as_ref()) {
                    self.screen.line(&format!("Disk: {member}: {line}"))?;
                }
                if let Some(line) = reported.and_then(|report| report.answer.failover.as_ref()) {
                    self.screen.line(&format!("Failover: {member}: {line}"))?;
                }
            }
        }
        (state.flatten()).map_or(Ok(()), |it| self.screen.line(&it.to_string()))
    }
}

/// Why members could not be asked.
type Errors = Mutex<BTreeMap<MemberName, String>>;

/// One member's answer.
struct Report {
    by: String,
    answer: documents::Explain,
}

impl Report {
    fn on(&self, name: &str) -> Option<&MemberExplanation> {
        let mut members = self.answer.members.iter().flatten();
        members.find(|it| it.member == name)
    }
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
            let mut reports = reports.iter().flatten();
            reports.any(|report| report.on(member.name.as_str()).is_some())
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
        _ => {
            let answer = serde_json::from_str::<documents::Explain>(&answer.body).ok();
            let by = member.name.to_string();
            Ok(answer
                .filter(|it| it.members.is_some())
                .map(|answer| Report { by, answer }))
        }
    }
}

fn row(cluster: &Cluster, member: &Member, reports: &[Report]) -> Vec<Value> {
    let name = member.name.as_str();
    let leader = cluster.leader.as_ref().map(|leader| leader.name.as_str());
    let reported = (reports.iter())
        .filter(|report| report.by == name)
        .chain((reports.iter()).filter(|report| Some(report.by.as_str()) == leader))
        .chain(reports)
        .find_map(|report| report.on(name));
    match reported.cloned() {
        Some(it) => [
            it.member,
            it.role.unwrap_or_default(),
            it.sentence,
            it.waits_for.unwrap_or_default(),
            it.told_by,
        ]
        .map(Value::from)
        .into(),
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

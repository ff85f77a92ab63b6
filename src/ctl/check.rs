//! `check` (not in Patroni): lists what stands between the cluster and production. `howdah_view::production` judges; this module asks and prints.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use howdah_core::cluster::Member;
use howdah_peers::Members;
use howdah_view::backups::document::Backups;
use howdah_view::production::findings::{self, Finding};
use howdah_view::production::{Facts, hazards, sharing};
use hyper::Method;
use serde_json::{Value, json};

use super::table::{self, Format, column};
use super::{ClusterArgument, Done, Session, error};

/// The timeout for a request. The leader may have to read the repository of backups.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(25);
/// How long a switchover waits to hear what it would cost.
const COST_TIMEOUT: Duration = Duration::from_secs(5);

/// A shorter round trip is mostly the time that the two agents take.
const NEARBY_MILLIS: u64 = 15;

#[derive(Debug, Args)]
pub(super) struct Check {
    #[command(flatten)]
    cluster: ClusterArgument,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    format: Format,
}

impl Session<'_> {
    pub(super) async fn check(&mut self, arguments: Check) -> Done {
        let target = self.open_default(&arguments.cluster).await?;
        let view = self.load_or_diagnose(&target).await?;
        let peers = target.peers(view.system_ids())?;
        let members = || view.cluster.members.values();
        let has_others = members().count() > 1;
        let voters = async {
            if target.store.store() != "raft" {
                return Vec::new();
            }
            match target.store.voters().await {
                Ok(nodes) => findings::of_voters(&nodes),
                Err(why) => vec![findings::unchecked("the voters", &why)],
            }
        };
        let (of_members, voters, reports) = tokio::join!(
            join_all(members().map(|member| facts_at(&peers, member, "check?login=on"))),
            voters,
            join_all(members().map(|member| backups_of(&peers, member)))
        );
        let leaders = (members().zip(&reports))
            .find(|(member, _)| view.cluster.is_led_by(&member.name))
            .map_or(Err("the cluster has no leader"), |(_, report)| {
                report.as_ref().map(Option::as_ref).map_err(String::as_str)
            });
        // A finding that several members share is shown once, with their names.
        let mut found: Vec<(Finding, Vec<&str>)> = Vec::new();
        for ((member, facts), report) in members().zip(&of_members).zip(&reports) {
            let mut findings = match facts {
                Ok(facts) => of_member(member, facts),
                Err(why) => vec![findings::unchecked("the member", why)],
            };
            match (facts, leaders, report) {
                (Ok(_), Ok(Some(leaders)), Ok(Some(own))) => {
                    findings.extend(sharing::findings(leaders, own));
                }
                (Ok(_), Ok(Some(_)), Err(why)) => {
                    findings.push(findings::unchecked("the member's backup repository", why));
                }
                _ => {}
            }
            // A lacking locale has a finding of its own.
            let locale = facts
                .as_ref()
                .ok()
                .and_then(|it| it.lacking_locale.as_deref());
            let of_data = member
                .data_problem
                .as_deref()
                .filter(|it| Some(*it) != locale)
                .map(findings::of_data);
            for finding in of_data.into_iter().chain(findings) {
                match found.iter_mut().find(|(known, _)| *known == finding) {
                    Some((_, names)) => names.push(member.name.as_str()),
                    None => found.push((finding, vec![member.name.as_str()])),
                }
            }
        }
        let backups = leaders.map_or_else(
            |why| vec![findings::unchecked("the backups", why)],
            findings::of_backups,
        );
        let of_cluster = findings::of_members(members().count())
            .into_iter()
            .chain(voters)
            .chain(findings::of_slots(&view.cluster))
            .chain(findings::of_presumed_copy(&view.cluster))
            .chain(backups);
        found.extend(of_cluster.map(|finding| (finding, Vec::new())));
        let is_moving = view
            .cluster
            .config
            .as_ref()
            .is_some_and(|it| howdah_core::moving::is_closed(&it.data));
        found.retain(|(it, _)| !(is_moving && findings::is_due_to_move(it)));
        if arguments.format == Format::Pretty {
            for line in members()
                .zip(&of_members)
                .filter_map(|(member, facts)| round_trips(member, facts.as_ref().ok()?))
            {
                self.screen.line(&line)?;
            }
            if let Some(line) = findings::tolerance(&view.cluster) {
                self.screen.line(&line)?;
            }
        }
        let mut advice: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for (member, facts) in members().zip(&of_members) {
            let cost = facts
                .iter()
                .filter(|_| has_others)
                .filter_map(hazards::of_leader_change);
            let cost = cost.map(|it| findings::as_advice(&it));
            for line in facts.iter().flat_map(findings::advice).chain(cost) {
                advice.entry(line).or_default().push(member.name.as_str());
            }
        }
        let advice = advice
            .into_iter()
            .map(|(line, names)| format!("advice ({}): {line}", names.join(", ")));
        let answers = members()
            .zip(&of_members)
            .filter_map(|(member, facts)| Some((member, facts.as_ref().ok()?)));
        let of_move = "advice: a move keeps the router, the pooler and the scheduled backups stopped. Check again after its cutover";
        for line in advice
            .chain(mixed_builds(answers))
            .chain(is_moving.then(|| of_move.to_owned()))
        {
            match arguments.format {
                Format::Pretty => self.screen.line(&line)?,
                // Scripts take every row for a finding.
                _ => self.screen.complain(&line),
            }
        }
        self.show_findings(&found, arguments.format)?;
        match found.len() {
            0 if arguments.format == Format::Pretty => self
                .screen
                .line(&format!("{} passes every check", target.name)),
            0 => Ok(()),
            1 => error(format!(
                "1 finding stands between {} and production",
                target.name
            )),
            count => error(format!(
                "{count} findings stand between {} and production",
                target.name
            )),
        }
    }

    fn show_findings(&mut self, found: &[(Finding, Vec<&str>)], format: Format) -> Done {
        if format != Format::Pretty {
            let columns = ["Check", "Members", "Problem", "Remedy"].map(column);
            let row = |(it, names): &(Finding, Vec<&str>)| {
                vec![
                    json!(it.check),
                    json!(names),
                    json!(it.problem.replace('\n', " ")),
                    json!(it.remedy),
                ]
            };
            let rows: Vec<Vec<Value>> = found.iter().map(row).collect();
            return self
                .screen
                .text(&table::render(&columns, &rows, format, "\t"));
        }
        for (finding, names) in found {
            let place = match names.is_empty() {
                true => String::new(),
                false => format!(" ({})", names.join(", ")),
            };
            self.screen
                .line(&format!("{}{place}: {}", finding.check, finding.problem))?;
            self.screen.line(&format!("    {}", finding.remedy))?;
        }
        Ok(())
    }
}

/// Returns the body of the answer, or `None` if the member has nothing at this endpoint.
pub(super) async fn ask(
    peers: &Members,
    member: &Member,
    method: Method,
    endpoint: &str,
) -> Result<Option<Value>, String> {
    let api_url = member.api_url.as_deref().ok_or("it has no REST API")?;
    let client = peers.member(&member.name);
    let answer = client
        .call(method, api_url, endpoint, None, REQUEST_TIMEOUT)
        .await;
    let answer = answer.map_err(|error| error.to_string())?;
    match answer.status {
        200 => serde_json::from_str(&answer.body).map_err(|error| error.to_string()),
        404 | 501 => Ok(None),
        401 | 403 => Err(format!(
            "it refuses patronictl, which needs the REST API's credentials ({})",
            answer.body
        )),
        _ => Err(answer.body),
    }
}

pub(super) async fn facts_of(peers: &Members, member: &Member) -> Result<Facts, String> {
    facts_at(peers, member, "check").await
}

async fn facts_at(peers: &Members, member: &Member, endpoint: &str) -> Result<Facts, String> {
    let facts = ask(peers, member, Method::POST, endpoint).await?;
    let facts = facts.ok_or("it runs Patroni, which reports no facts")?;
    serde_json::from_value(facts).map_err(|error| {
        format!("its answer is not understood ({error}); patronictl and the members must run the same release, or consecutive ones")
    })
}

fn of_member(member: &Member, facts: &Facts) -> Vec<Finding> {
    let mut found = findings::of_member(member.api_url.as_deref().unwrap_or_default(), facts);
    found.extend(findings::of_distance(facts));
    found.extend(hazards::of_databases(facts));
    found
}

/// Says who runs what, unless all run the same. It is no finding, because a script may check the cluster between the steps of an update.
fn mixed_builds<'a>(answers: impl Iterator<Item = (&'a Member, &'a Facts)>) -> Option<String> {
    let mut builds: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (member, facts) in answers {
        builds
            .entry(&facts.build)
            .or_default()
            .push(member.name.as_str());
    }
    let each: Vec<String> = builds
        .iter()
        .map(|(build, names)| format!("{build} on {}", names.join(", ")))
        .collect();
    (each.len() > 1).then(|| format!("advice: the members run different builds of Howdah ({}). Update them all to the same one", each.join("; ")))
}

/// The member's round trips as one line, unless all others are next to it.
fn round_trips(member: &Member, facts: &Facts) -> Option<String> {
    let is_far = facts
        .round_trips
        .values()
        .any(|millis| *millis >= NEARBY_MILLIS);
    let each: Vec<String> = facts
        .round_trips
        .iter()
        .map(|(name, millis)| format!("{millis} ms to {name}"))
        .collect();
    is_far.then(|| format!("round trips from {}: {}", member.name, each.join(", ")))
}

/// What a change of leader would cost. A leader that does not say so in time is no reason to delay its replacement.
pub(super) async fn cost_of_leader_change(peers: &Members, leader: &Member) -> Option<Finding> {
    // Only Howdah's members have an instance.
    leader.instance.as_ref()?;
    let facts = tokio::time::timeout(COST_TIMEOUT, facts_of(peers, leader)).await;
    hazards::of_leader_change(&facts.ok()?.ok()?)
}

/// Returns `None` if the member has no backups configured.
async fn backups_of(peers: &Members, member: &Member) -> Result<Option<Backups>, String> {
    let report = ask(peers, member, Method::GET, "backups").await?;
    let report: Option<Backups> = report
        .map(serde_json::from_value)
        .transpose()
        .map_err(|error| error.to_string())?;
    // Patroni answers an unknown path with its status.
    Ok(report.filter(|report| report.repository.is_some()))
}

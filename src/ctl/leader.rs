//! `switchover` and `failover` (spec/ctl.md §6): prompts, checks, one POST, and the store as a last resort.

use std::time::Duration;

use chrono::{Local, TimeZone};
use clap::Args;
use howdah_core::cluster::{Cluster, Member};
use howdah_core::timestamps::{self, Parsed};
use howdah_core::types::{MemberName, Role};
use howdah_member::dcs::{Document, Expect, Write};
use howdah_peers::{Answer, CallError, Members};
use howdah_view::node::SynchronousMode;
use howdah_view::topology;
use hyper::Method;
use serde_json::{Value, json};

use super::calls::call;
use super::members::local_time;
use super::{ClusterArgument, Done, Failure, GROUP_MISSING, Part, Session, Target, error};

/// The time added to the node's own timeout, because the node first queries the store and the candidates.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(10);

/// Returns the timeout for a switchover or failover request. A node answers within twice its `loop_wait` or 20 seconds, whichever is longer
/// (spec/rest-api.md §12.1).
pub(super) fn time_limit(cluster: &Cluster) -> Duration {
    2 * Duration::from_secs(Target::loop_wait(cluster).max(10)) + TIMEOUT_MARGIN
}

#[derive(Debug, Args)]
pub(super) struct Switchover {
    #[command(flatten)]
    cluster: ClusterArgument,
    /// The current leader.
    #[arg(long, visible_alias = "primary")]
    leader: Option<String>,
    /// The new leader.
    #[arg(long)]
    candidate: Option<String>,
    /// The site of the new leader, in place of a candidate.
    #[arg(long, conflicts_with = "candidate")]
    site: Option<String>,
    /// Time to schedule it for, in ISO 8601, or now.
    #[arg(long)]
    scheduled: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
pub(super) struct Failover {
    #[command(flatten)]
    cluster: ClusterArgument,
    /// The new leader.
    #[arg(long)]
    candidate: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long)]
    force: bool,
}

/// A change of leader that the user has confirmed. It names a site only in place of a candidate.
struct Request {
    leader: Option<MemberName>,
    candidate: Option<MemberName>,
    site: Option<String>,
    scheduled_at: Option<String>,
}

/// Parses a time that the user typed, and returns `None` for "now". A time without a zone is local time.
pub(super) fn parse_schedule(text: &str) -> Result<Option<String>, Failure> {
    let text = text.trim();
    if text.is_empty() || text.eq_ignore_ascii_case("now") {
        return Ok(None);
    }
    let time = match timestamps::parse(text) {
        Some(Parsed::Zoned(time)) => Some(time),
        Some(Parsed::Local(time)) => Local
            .from_local_datetime(&time)
            .earliest()
            .map(|time| time.fixed_offset()),
        None => None,
    };
    match time {
        Some(time) => Ok(Some(timestamps::iso(time))),
        None => error(format!(
            "Unable to parse scheduled timestamp ({text}). It should be in an unambiguous format (e.g. ISO 8601)"
        )),
    }
}

/// One hour from now, as an example in prompts.
pub(super) fn in_an_hour() -> String {
    let at = howdah_support::clock::wall().0 + 3_600_000;
    let time = chrono::DateTime::from_timestamp_millis(at)
        .unwrap_or_default()
        .with_timezone(&Local);
    time.format("%Y-%m-%dT%H:%M").to_string()
}

impl Session<'_> {
    /// The time that was given, or else the answer to `question`. `None` means at once.
    pub(super) fn schedule(
        &mut self,
        given: Option<String>,
        force: bool,
        question: &str,
    ) -> Result<Option<String>, Failure> {
        match given {
            Some(text) => parse_schedule(&text),
            None if force => Ok(None),
            None => parse_schedule(&self.screen.ask(question, Some("now"))?),
        }
    }

    pub(super) async fn switchover(&mut self, arguments: Switchover) -> Done {
        self.change_leader("switchover", arguments).await
    }

    pub(super) async fn failover(&mut self, arguments: Failover) -> Done {
        let change = Switchover {
            cluster: arguments.cluster,
            leader: None,
            candidate: arguments.candidate,
            site: None,
            scheduled: None,
            force: arguments.force,
        };
        self.change_leader("failover", change).await
    }

    async fn change_leader(&mut self, action: &str, change: Switchover) -> Done {
        let force = change.force;
        let is_switchover = action == "switchover";
        let named = &change.cluster;
        let mut target = self.open(named.cluster.as_deref(), named.group).await?;
        let mut view = target.load().await?;
        self.screen.line("Current cluster topology")?;
        self.print_members(&target, &view)?;
        if target.part == Part::Groups {
            if force {
                return error(GROUP_MISSING);
            }
            let group = self.screen.ask_number("Citus group")?;
            target = self.open(named.cluster.as_deref(), Some(group)).await?;
            view = target.load().await?;
        }
        let cluster = view.cluster;

        let current = cluster.leader.as_ref().map(|leader| leader.name.clone());
        let mut leader = None;
        if is_switchover {
            let Some(current) = &current else {
                return error("This cluster has no leader");
            };
            let named = match change.leader.clone() {
                Some(named) => named,
                None if force => current.to_string(),
                None => {
                    let label = if topology::is_standby_cluster(&cluster) {
                        "Standby Leader"
                    } else {
                        "Primary"
                    };
                    self.screen.ask(label, Some(current.as_str()))?
                }
            };
            if named != current.as_str() {
                return error(format!(
                    "Member {named} is not the leader of cluster {}",
                    target.name
                ));
            }
            leader = Some(current.clone());
        }
        let candidate = self.choose_candidate(&target, &cluster, action, &change)?;
        if !is_switchover && candidate.is_none() {
            return error("Failover could be performed only to a specific candidate");
        }
        if let Some(candidate) = candidate.as_ref().filter(|_| !is_switchover) {
            for risk in risks_of_failover(&cluster, candidate) {
                self.screen.complain(&format!("Warning: {risk}"));
            }
        }
        if let Some(candidate) = candidate.as_ref().filter(|_| !is_switchover && !force) {
            let synchronous = topology::synchronous_mode(&cluster) != SynchronousMode::Off;
            if synchronous && !topology::is_synchronous(&cluster, candidate) {
                let question = format!(
                    "Are you sure you want to failover to the asynchronous node {candidate}?"
                );
                self.screen.confirm_or(&question, "Aborting failover")?;
            }
        }
        // A failover is for a leader that may not answer, and must not wait for it.
        if let Some(leader) = cluster.leader_member().filter(|_| is_switchover) {
            let peers = target.peers(cluster.system_ids())?;
            if let Some(cost) = super::check::cost_of_leader_change(&peers, leader).await {
                self.screen
                    .complain(&format!("Warning: {}. {}", cost.problem, cost.remedy));
            }
        }
        let mut scheduled_at = None;
        if is_switchover {
            let example = in_an_hour();
            let question = format!("When should the switchover take place (e.g. {example} ) ");
            scheduled_at = self.schedule(change.scheduled, force, &question)?;
            if scheduled_at.is_some() && topology::is_paused(&cluster) {
                return error("Can't schedule switchover in the paused state");
            }
        }
        if !force {
            let demoting = current
                .as_ref()
                .map(|leader| format!(", demoting current leader {leader}"))
                .unwrap_or_default();
            let (question, refusal) = match &scheduled_at {
                Some(at) => (
                    format!(
                        "Are you sure you want to schedule switchover of cluster {} at {at}{demoting}?",
                        target.name
                    ),
                    "Aborting scheduled switchover".to_owned(),
                ),
                None => (
                    format!(
                        "Are you sure you want to {action} cluster {}{demoting}?",
                        target.name
                    ),
                    format!("Aborting {action}"),
                ),
            };
            self.screen.confirm_or(&question, &refusal)?;
        }
        let request = Request {
            leader,
            site: change.site.filter(|_| candidate.is_none()),
            candidate,
            scheduled_at,
        };
        self.request_change(&target, &cluster, action, request)
            .await
    }

    fn choose_candidate(
        &mut self,
        target: &Target,
        cluster: &Cluster,
        action: &str,
        change: &Switchover,
    ) -> Result<Option<MemberName>, Failure> {
        let leader = cluster.leader.as_ref().map(|leader| &leader.name);
        let is_in_site = |member: &&Member| change.site.is_none() || member.site == change.site;
        if let Some(site) = &change.site
            && !cluster.members.values().any(|member| is_in_site(&member))
        {
            return error(format!(
                "Site {site} does not exist in cluster {}",
                target.name
            ));
        }
        let possible: Vec<&MemberName> = cluster
            .members
            .values()
            .filter(is_in_site)
            .filter(|member| Some(&member.name) != leader && !member.tags.never_leads())
            .map(|member| &member.name)
            .collect();
        if possible.is_empty() {
            return error(format!("No candidates found to {action} to"));
        }
        let answer = match change.candidate.clone() {
            Some(given) => given,
            None if change.force => String::new(),
            None => {
                let names: Vec<String> = possible.iter().map(|name| format!("'{name}'")).collect();
                self.screen
                    .ask(&format!("Candidate [{}]", names.join(", ")), Some(""))?
            }
        };
        let Ok(candidate) = MemberName::new(answer) else {
            return Ok(None);
        };
        if Some(&candidate) == leader {
            return error(format!(
                "Member {candidate} is already the leader of cluster {}",
                target.name
            ));
        }
        if !possible.contains(&&candidate) {
            let place = match &change.site {
                Some(site) => format!("site {site} of cluster {}", target.name),
                None => format!("cluster {}", target.name),
            };
            return error(format!(
                "Member {candidate} does not exist in {place} or is tagged as nofailover"
            ));
        }
        Ok(Some(candidate))
    }

    async fn request_change(
        &mut self,
        target: &Target,
        cluster: &Cluster,
        action: &str,
        request: Request,
    ) -> Done {
        let (leader, candidate) = (request.leader.as_ref(), request.candidate.as_ref());
        let (scheduled_at, site) = (request.scheduled_at.as_deref(), request.site.as_deref());
        let title = if action == "switchover" {
            "Switchover"
        } else {
            "Failover"
        };
        let mut body = json!({"candidate": candidate.map(MemberName::as_str)});
        if let Some(leader) = leader {
            body["leader"] = leader.as_str().into();
        }
        if let Some(at) = scheduled_at {
            body["scheduled_at"] = at.into();
        }
        if let Some(site) = site {
            body["site"] = site.into();
        }
        let receiver = cluster
            .leader_member()
            .or_else(|| cluster.members.get(candidate?));
        let peers = target.peers(cluster.system_ids())?;
        match post(&peers, receiver, action, &body, time_limit(cluster)).await {
            Ok(answer) if matches!(answer.status, 200 | 202) => {
                self.screen
                    .line(&format!("{} {}", local_time(5), answer.body))?;
                let after = target.load().await?;
                self.print_members(target, &after)
            }
            Ok(answer) => {
                let outcome = if answer.body.contains("status unknown") {
                    "result unknown"
                } else {
                    "failed"
                };
                self.screen.line(&format!(
                    "{title} {outcome}, details: {}, {}",
                    answer.status, answer.body
                ))?;
                Err(Failure::Refused)
            }
            Err(CallError::Unanswered(detail)) => {
                // It may be under way: writing the request again could move the leader twice.
                self.screen
                    .line(&format!("{title} result unknown, details: {detail}"))?;
                Err(Failure::Refused)
            }
            Err(CallError::NotSent(detail)) => {
                tracing::warn!("{detail}");
                self.screen.line(&format!(
                    "{} Could not {action} using Patroni api, falling back to DCS",
                    local_time(5)
                ))?;
                let text = topology::failover_text(leader, candidate, scheduled_at, site);
                let store = &target.store;
                match store.put(Document::Failover, &text, Expect::Anything).await {
                    Write::Done(_) => {}
                    failed => {
                        return error(format!(
                            "the request was not written to the store: {failed:?}"
                        ));
                    }
                }
                let after = target.load().await?;
                self.print_members(target, &after)
            }
        }
    }
}

async fn post(
    peers: &Members,
    receiver: Option<&Member>,
    action: &str,
    body: &Value,
    time_limit: Duration,
) -> Result<Answer, CallError> {
    let Some(member) = receiver.filter(|it| it.api_url.is_some()) else {
        return Err(CallError::NotSent(
            "no member with a REST address".to_owned(),
        ));
    };
    let post = |endpoint| {
        call(
            peers,
            member,
            Method::POST,
            endpoint,
            Some(body),
            time_limit,
        )
    };
    let answer = post(action).await?;
    if answer.status == 501
        && answer
            .body
            .contains("Server does not support this operation")
    {
        return post("failover").await;
    }
    Ok(answer)
}

/// What a failover to `candidate` may cost. The lag in the table does not show it, because a lost leader has not published its last position.
fn risks_of_failover(cluster: &Cluster, candidate: &MemberName) -> Vec<String> {
    let sync = &cluster.sync;
    let mut risks = Vec::new();
    let has_all = sync.quorum == 0 && topology::is_synchronous(cluster, candidate);
    let was_leader = sync.leader.as_ref() == Some(candidate);
    if !has_all && !was_leader {
        let others = sync
            .leader
            .iter()
            .chain(&sync.standbys)
            .filter(|name| *name != candidate);
        let others: Vec<&str> = others.map(MemberName::as_str).collect();
        let holders = match others.is_empty() {
            true => "the last leader".to_owned(),
            false => others.join(", "),
        };
        risks.push(format!(
            "{candidate} may lack commits that were acknowledged, whatever its lag shows. Those that only {holders} received are lost if {candidate} is promoted without them."
        ));
    }
    let unleased = cluster.primaries.unleased.keys();
    risks.extend(unleased.filter(|name| *name != candidate && !cluster.is_led_by(name)).map(|name| {
        format!(
            "{name} was the primary during the pause and may still take writes. It is stopped first if it answers. Otherwise there are two primaries until you stop it, and its writes are lost."
        )
    }));
    risks
}

/// Returns the leader's role according to its member document.
pub(super) fn leader_role(cluster: &Cluster) -> Option<Role> {
    cluster.leader_member().and_then(|member| member.role)
}

//! `reload`, `restart`, `reinit` and `flush`, which send the same request to one member after another (spec/ctl.md §3, §6).

use std::time::Duration;

use clap::{Args, ValueEnum};
use howdah_core::cluster::{Cluster, Member};
use howdah_core::types::{Moment, Role};
use howdah_member::dcs::{Document, Expect, Write};
use howdah_peers::{Answer, CallError, Members};
use howdah_support::clock;
use howdah_view::documents::Status;
use howdah_view::topology;
use hyper::Method;
use serde_json::{Map, Value, json};

use super::calls::{call, leader_first};
use super::last_standby::Stopping;
use super::leader::{in_an_hour, leader_role};
use super::members::{local_time, names_of};
use super::rolling::Rolling;
use super::{ClusterArgument, Done, Failure, RoleChoice, Session, Target, View, error};

/// The timeout for requests that a node answers at once.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for a restart, which is answered only when it has finished.
const RESTART_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long a rolling restart waits for a member, unless `--timeout` is given.
const RETURN_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a member that is being rebuilt may fail to report its state before it counts as gone.
const REINIT_SILENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// Which members.
#[derive(Debug, Args)]
pub(super) struct Selection {
    /// Name of the cluster.
    cluster: String,
    /// Names of members.
    members: Vec<String>,
    /// Citus group.
    #[arg(long)]
    group: Option<u32>,
    /// Do not ask for confirmation.
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
pub(super) struct Reload {
    #[command(flatten)]
    selection: Selection,
    /// Members of this role.
    #[arg(short, long, value_enum, default_value = "any")]
    role: RoleChoice,
}

/// Patroni requires the cluster's name. A rolling restart defaults to the configured cluster, as Howdah's other commands do.
fn cluster_unless_rolling(argument: clap::Arg) -> clap::Arg {
    if argument.get_id() != "cluster" {
        return argument;
    }
    argument
        .required(false)
        .required_unless_present("rolling")
        .default_value("")
        .hide_default_value(true)
}

#[derive(Debug, Args)]
#[command(mut_args(cluster_unless_rolling))]
pub(super) struct Restart {
    #[command(flatten)]
    selection: Selection,
    /// Members of this role.
    #[arg(short, long, value_enum, default_value = "any")]
    role: RoleChoice,
    /// One member of those selected, chosen at random.
    #[arg(long)]
    any: bool,
    /// Time to schedule it for, in ISO 8601, or now.
    #[arg(long)]
    scheduled: Option<String>,
    /// Only members with an older PostgreSQL.
    #[arg(long)]
    pg_version: Option<String>,
    /// Only members with a pending restart.
    #[arg(long)]
    pending: bool,
    /// Seconds to wait for the start.
    #[arg(long)]
    timeout: Option<String>,
    /// Restart the standbys one at a time, then switch over. Stop at the first member that does not return.
    #[arg(long, conflicts_with_all = ["members", "role", "any", "scheduled", "pg_version"])]
    rolling: bool,
}

#[derive(Debug, Args)]
pub(super) struct Reinit {
    #[command(flatten)]
    selection: Selection,
    /// Take the base backup from the leader.
    #[arg(long)]
    from_leader: bool,
    /// Wait until it is complete.
    #[arg(long)]
    wait: bool,
}

#[derive(Debug, Args)]
pub(super) struct Flush {
    #[command(flatten)]
    selection: Selection,
    /// Members of this role.
    #[arg(short, long, value_enum, default_value = "any")]
    role: RoleChoice,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum FlushTarget {
    Restart,
    Switchover,
}

/// Returns the members with this role, in the store's order.
pub(super) fn members_of(view: &View, role: RoleChoice) -> Vec<&Member> {
    let groups = view.groups();
    groups
        .flat_map(|(_, cluster)| members_of_group(cluster, role))
        .collect()
}

fn members_of_group(cluster: &Cluster, role: RoleChoice) -> Vec<&Member> {
    let leader = cluster.leader.as_ref().map(|leader| &leader.name);
    let is_leader = |member: &Member| Some(&member.name) == leader;
    let members = cluster.members.values();
    members
        .filter(|member| match role {
            RoleChoice::Any => true,
            RoleChoice::Leader => is_leader(member),
            RoleChoice::Primary => {
                is_leader(member) && leader_role(cluster) != Some(Role::StandbyLeader)
            }
            RoleChoice::StandbyLeader => {
                is_leader(member) && leader_role(cluster) != Some(Role::Primary)
            }
            RoleChoice::Replica | RoleChoice::Standby => !is_leader(member),
        })
        .collect()
}

/// Sends a request to a member, with up to three attempts if it could not be sent. A member without an address counts as unreachable.
async fn request(
    peers: &Members,
    member: &Member,
    method: Method,
    endpoint: &str,
    body: Option<&Value>,
    time_limit: Duration,
) -> Result<Answer, CallError> {
    let mut left = 3;
    loop {
        left -= 1;
        match call(peers, member, method.clone(), endpoint, body, time_limit).await {
            Err(CallError::NotSent(_)) if left > 0 && member.api_url.is_some() => {
                tokio::time::sleep(Duration::from_millis(100)).await
            }
            other => return other,
        }
    }
}

/// Sends a [`request`] that has no body and is answered at once.
async fn ask(
    peers: &Members,
    member: &Member,
    method: Method,
    endpoint: &str,
) -> Result<Answer, CallError> {
    request(peers, member, method, endpoint, None, REQUEST_TIMEOUT).await
}

fn refused_if(refused: bool) -> Done {
    if refused {
        Err(Failure::Refused)
    } else {
        Ok(())
    }
}

/// Whether this answer to a restart leaves open that the server was stopped and has not come back.
fn may_be_down(answer: &Result<Answer, CallError>) -> bool {
    match answer {
        Ok(answer) => ["restart failed", "postgres is still starting"]
            .iter()
            .any(|it| answer.body.starts_with(it)),
        Err(error) => matches!(error, CallError::Unanswered(_)),
    }
}

impl Session<'_> {
    /// Selects the members for a command (steps 1–5 of spec §3). An empty result means that there is nothing to do.
    fn select(
        &mut self,
        target: &Target,
        view: &View,
        selection: &Selection,
        role: Option<RoleChoice>,
        action: &str,
    ) -> Result<Vec<Member>, Failure> {
        let candidates = members_of(view, role.unwrap_or(RoleChoice::Replica));
        if candidates.is_empty() && selection.members.is_empty() {
            return error(format!("{} cluster doesn't have any members", target.name));
        }
        self.print_members(target, view)?;
        let role_text = match role {
            Some(role) => format!("'{}'", role.text()),
            None => "replica".to_owned(),
        };
        let mut names: Vec<String> = selection.members.clone();
        if names.is_empty() && role.is_some() {
            names = candidates
                .iter()
                .map(|member| member.name.to_string())
                .collect();
        }
        if names.is_empty() && !selection.force {
            let known = names_of(candidates.iter().copied());
            let question = format!("Which member do you want to {action} [{known}]?");
            let answer = self.screen.ask(&question, Some(""))?;
            if !candidates.iter().any(|it| it.name.as_str() == answer) {
                return error(format!("{answer} is not a member of cluster"));
            }
            names = vec![answer];
        }
        let chosen: Vec<Member> = candidates
            .iter()
            .filter(|member| names.iter().any(|name| name == member.name.as_str()))
            .map(|member| (*member).clone())
            .collect();
        if chosen.is_empty() && !names.is_empty() {
            return error(format!("No {role_text} among provided members"));
        }
        for name in names
            .iter()
            .filter(|name| !chosen.iter().any(|member| member.name.as_str() == *name))
        {
            self.screen.complain(&format!(
                "{name} is not among the {role_text} members of cluster {}; it is left out",
                target.name
            ));
        }
        Ok(chosen)
    }

    fn confirm_members(&mut self, members: &[Member], action: &str, force: bool) -> Done {
        if force {
            return Ok(());
        }
        let names = names_of(members);
        let question = format!("Are you sure you want to {action} members {names}?");
        self.screen
            .confirm_or(&question, &format!("Aborted {action}"))
    }

    fn print_failure(
        &mut self,
        action: &str,
        member: &Member,
        answer: &Result<Answer, CallError>,
    ) -> Done {
        let line = match answer {
            Ok(answer) => format!(
                "Failed: {action} for member {}, status code={}, ({})",
                member.name, answer.status, answer.body
            ),
            Err(error) => format!("Failed: {action} for member {}, ({error})", member.name),
        };
        self.screen.line(&line)
    }

    pub(super) async fn reload(&mut self, arguments: Reload) -> Done {
        let selection = &arguments.selection;
        let target = self.open(Some(&selection.cluster), selection.group).await?;
        let view = target.load().await?;
        let peers = target.peers(view.system_ids())?;
        let members = self.select(&target, &view, selection, Some(arguments.role), "reload")?;
        self.confirm_members(&members, "reload", selection.force)?;
        let mut unreached = Vec::new();
        let mut refused = false;
        for member in &members {
            let answer = ask(&peers, member, Method::POST, "reload").await;
            match &answer {
                Ok(Answer { status: 202, .. }) => {
                    let loop_wait = Target::loop_wait(&view.cluster);
                    self.screen.line(&format!("Reload request received for member {} and will be processed within {loop_wait} seconds", member.name))?;
                }
                Ok(Answer { status: 200, .. }) => self
                    .screen
                    .line(&format!("No changes to apply on member {}", member.name))?,
                _ => {
                    refused = true;
                    self.print_failure("reload", member, &answer)?;
                    if answer.is_err() {
                        unreached.push(member.name.as_str());
                    }
                }
            }
        }
        if !unreached.is_empty() {
            return error(format!(
                "the reload did not reach {}; run it again once they answer",
                unreached.join(", ")
            ));
        }
        refused_if(refused)
    }

    async fn confirm_rolling(&mut self, arguments: Restart) -> Done {
        let Selection {
            cluster,
            group,
            force,
            ..
        } = arguments.selection;
        let timeout = arguments.timeout.map_or(Some(RETURN_TIMEOUT), |it| {
            howdah_config::value::parse_seconds(&it.into())
        });
        let timeout = timeout.ok_or_else(|| {
            Failure::Usage("restart", "--timeout must be a positive time".to_owned())
        })?;
        let cluster = Some(cluster).filter(|it| !it.is_empty());
        let target = self
            .open_default(&ClusterArgument { cluster, group })
            .await?;
        let view = target.load().await?;
        let peers = target.peers(view.system_ids())?;
        self.print_members(&target, &view)?;
        if let Some(leader) = view
            .cluster
            .leader_member()
            .filter(|_| view.cluster.members.len() > 1)
            && let Some(cost) = super::check::cost_of_leader_change(&peers, leader).await
        {
            self.screen
                .complain(&format!("Warning: {}. {}", cost.problem, cost.remedy));
        }
        if !force {
            self.screen
                .confirm_or("Restart these members one at a time?", "Aborted restart")?;
        }
        let rolling = Rolling {
            target: &target,
            peers: &peers,
            timeout,
            only_pending: arguments.pending,
        };
        self.restart_rolling(&rolling, &view.cluster).await
    }

    pub(super) async fn restart(&mut self, arguments: Restart) -> Done {
        if arguments.rolling {
            return self.confirm_rolling(arguments).await;
        }
        let force = arguments.selection.force;
        let selection = &arguments.selection;
        let target = self.open(Some(&selection.cluster), selection.group).await?;
        let view = target.load().await?;
        let peers = target.peers(view.system_ids())?;
        let mut members =
            self.select(&target, &view, selection, Some(arguments.role), "restart")?;
        let example = in_an_hour();
        let question = format!("When should the restart take place (e.g. {example}) ");
        let schedule = self.schedule(arguments.scheduled, force, &question)?;
        if arguments.pending && schedule.is_none() {
            members.retain(|member| member.pending_restart.is_some());
        }
        if arguments.any && members.len() > 1 {
            let chosen = rand::random_range(0..members.len());
            members = vec![members.swap_remove(chosen)];
        }
        self.warn_of_last_standby((&target, &view), &members, Stopping::InTurn)
            .await;
        match &schedule {
            None => self.confirm_members(&members, "restart", force)?,
            Some(at) if !force => {
                let names = names_of(&members);
                let question = if arguments.pending {
                    "The nodes needing a restart will be identified at the scheduled time, and might be different from the ones showing pending restart \
                     right now. Is this fine?"
                        .to_owned()
                } else {
                    format!("Are you sure you want to schedule restart of members {names} at {at}?")
                };
                self.screen
                    .confirm_or(&question, "Aborted scheduled restart")?;
            }
            Some(_) => {}
        }
        let version = match arguments.pg_version {
            Some(version) => version,
            None if force => String::new(),
            None => self.screen.ask(
                "Restart if the PostgreSQL version is less than provided (e.g. 9.5.2) ",
                Some(""),
            )?,
        };
        let mut body = Map::new();
        if arguments.pending {
            body.insert("restart_pending".to_owned(), true.into());
        }
        if !version.is_empty() {
            howdah_view::restart::parse_version(&version.as_str().into())
                .map_err(Failure::Error)?;
            body.insert("postgres_version".to_owned(), version.into());
        }
        if let Some(at) = &schedule {
            if topology::is_paused(&view.cluster) {
                return error("Can't schedule restart in the paused state");
            }
            body.insert("schedule".to_owned(), at.as_str().into());
        }
        if let Some(timeout) = arguments.timeout {
            body.insert("timeout".to_owned(), timeout.into());
        }
        let body = Value::Object(body);
        let mut refused = false;
        for (at, member) in members.iter().enumerate() {
            if force && schedule.is_some() && member.scheduled_restart.is_some() {
                let _ = ask(&peers, member, Method::DELETE, "restart").await;
            }
            let time_limit = if schedule.is_some() {
                REQUEST_TIMEOUT
            } else {
                RESTART_TIMEOUT
            };
            let answer = request(
                &peers,
                member,
                Method::POST,
                "restart",
                Some(&body),
                time_limit,
            )
            .await;
            let name = &member.name;
            match &answer {
                Ok(Answer { status: 200, .. }) => self
                    .screen
                    .line(&format!("Success: restart on member {name}"))?,
                Ok(Answer { status: 202, .. }) => self
                    .screen
                    .line(&format!("Success: restart scheduled on member {name}"))?,
                Ok(Answer { status: 409, .. }) => {
                    refused = true;
                    self.screen.line(&format!(
                        "Failed: another restart is already scheduled on member {name}"
                    ))?;
                }
                _ => {
                    refused = true;
                    self.print_failure("restart", member, &answer)?;
                    let rest = names_of(&members[at + 1..]);
                    if schedule.is_none() && may_be_down(&answer) && !rest.is_empty() {
                        return error(format!(
                            "{rest} not restarted, because {name} may be down and the cause could affect every member; `patronictl explain` shows it"
                        ));
                    }
                }
            }
        }
        refused_if(refused)
    }

    pub(super) async fn reinit(&mut self, arguments: Reinit) -> Done {
        let selection = &arguments.selection;
        let target = self.open(Some(&selection.cluster), selection.group).await?;
        let view = target.load().await?;
        let peers = target.peers(view.system_ids())?;
        let members = self.select(&target, &view, selection, None, "reinitialize")?;
        self.warn_of_last_standby((&target, &view), &members, Stopping::Together)
            .await;
        self.confirm_members(&members, "reinitialize", selection.force)?;
        let mut refused = false;
        let mut started: Vec<Member> = Vec::new();
        for member in members {
            let mut force = arguments.selection.force;
            loop {
                let body = json!({"force": force, "from_leader": arguments.from_leader});
                let answer = request(
                    &peers,
                    &member,
                    Method::POST,
                    "reinitialize",
                    Some(&body),
                    REQUEST_TIMEOUT * 2,
                )
                .await;
                if matches!(answer, Ok(Answer { status: 200, .. })) {
                    self.screen
                        .line(&format!("Success: reinitialize for member {}", member.name))?;
                    started.push(member);
                    break;
                }
                self.print_failure("reinitialize", &member, &answer)?;
                let is_busy =
                    answer.is_ok_and(|answer| answer.body.ends_with(" already in progress"));
                if !is_busy
                    || force
                    || !self
                        .screen
                        .confirm("Do you want to cancel it and reinitialize anyway?")?
                {
                    refused = true;
                    break;
                }
                force = true;
            }
        }
        if arguments.wait && !started.is_empty() {
            let names = names_of(&started);
            self.screen
                .line(&format!("Waiting for reinitialize to complete on: {names}"))?;
            self.await_rebuilt(&peers, started, REINIT_SILENCE_TIMEOUT)
                .await?;
        }
        refused_if(refused)
    }

    /// Waits until every member has been seen creating its replica, or at least not running, and then runs again. Returns `Refused` if one of
    /// them reports no state for `silence`, or stays down. The others are still waited for.
    pub(super) async fn await_rebuilt(
        &mut self,
        peers: &Members,
        members: Vec<Member>,
        silence: Duration,
    ) -> Done {
        // This many polls must find the server down, because a failed clone is retried after some seconds.
        const MAX_DOWN_POLLS: u32 = 15;
        let mut waiting: Vec<(Member, u32, bool, u32, Option<Moment>)> = members
            .into_iter()
            .map(|member| (member, 0, false, 0, None))
            .collect();
        let mut lost = false;
        while !waiting.is_empty() {
            tokio::time::sleep(Duration::from_secs(2)).await;
            let mut still = Vec::new();
            for (member, mut looks, mut begun, mut down, silent_since) in waiting {
                let asked = clock::now();
                let answer = ask(peers, &member, Method::GET, "patroni").await;
                let state = answer
                    .as_ref()
                    .ok()
                    .and_then(|answer| serde_json::from_str::<Status>(&answer.body).ok())
                    .and_then(|status| status.state);
                looks += 1;
                let silent_since = match state {
                    Some(_) => None,
                    None => silent_since.or(Some(asked)),
                };
                if silent_since.is_some_and(|since| clock::now().since(since) >= silence) {
                    lost = true;
                    self.print_failure("reinitialize", &member, &answer)?;
                    continue;
                }
                match state.as_deref() {
                    Some("creating replica") => (begun, down) = (true, 0),
                    // A rebuild may finish between two polls. If none was seen in three polls, it is not going to begin.
                    Some("running") if begun || looks >= 3 => {
                        self.screen
                            .line(&format!("Reinitialize is completed on: {}", member.name))?;
                        continue;
                    }
                    Some("running") | None => {}
                    Some(state @ ("stopped" | "crashed" | "start failed")) if begun => {
                        down += 1;
                        if down >= MAX_DOWN_POLLS {
                            lost = true;
                            self.screen.line(&format!(
                                "Failed: reinitialize for member {}, its PostgreSQL is {state}",
                                member.name
                            ))?;
                            continue;
                        }
                    }
                    Some(_) => begun = begun || looks >= 2,
                }
                still.push((member, looks, begun, down, silent_since));
            }
            waiting = still;
        }
        refused_if(lost)
    }

    pub(super) async fn flush(&mut self, mut arguments: Flush) -> Done {
        let what = arguments.selection.members.pop().unwrap_or_default();
        let Ok(what) = FlushTarget::from_str(&what, false) else {
            let text = "the last argument must be restart or switchover";
            return Err(Failure::Usage("flush", text.to_owned()));
        };
        let selection = &arguments.selection;
        let target = self.open(Some(&selection.cluster), selection.group).await?;
        let view = target.load().await?;
        match what {
            FlushTarget::Restart => self.flush_restart(&target, &view, &arguments).await,
            FlushTarget::Switchover => self.flush_switchover(&target, &view.cluster).await,
        }
    }

    async fn flush_restart(&mut self, target: &Target, view: &View, arguments: &Flush) -> Done {
        let Flush { selection, role } = arguments;
        let members = self.select(target, view, selection, Some(*role), "flush")?;
        self.confirm_members(&members, "flush", selection.force)?;
        let peers = target.peers(view.system_ids())?;
        let mut refused = false;
        for member in &members {
            if member.scheduled_restart.is_none() {
                self.screen
                    .line(&format!("No scheduled restart for member {}", member.name))?;
                continue;
            }
            let answer = ask(&peers, member, Method::DELETE, "restart").await;
            match &answer {
                Ok(Answer {
                    status: 200 | 404, ..
                }) => self.screen.line(&format!(
                    "Success: flush scheduled restart for member {}",
                    member.name
                ))?,
                _ => {
                    refused = true;
                    self.print_failure("flush scheduled restart", member, &answer)?;
                }
            }
        }
        refused_if(refused)
    }

    async fn flush_switchover(&mut self, target: &Target, cluster: &Cluster) -> Done {
        let Some(pending) = cluster
            .failover
            .as_ref()
            .filter(|request| request.scheduled_at.is_some())
        else {
            return self.screen.line("No pending scheduled switchover");
        };
        let peers = target.peers(cluster.system_ids())?;
        for member in leader_first(cluster) {
            match ask(&peers, member, Method::DELETE, "switchover").await {
                Ok(Answer {
                    status: 200, body, ..
                }) => return self.screen.line(&format!("Success: {body}")),
                Ok(Answer {
                    status: 404, body, ..
                }) => {
                    self.screen.line(&format!("Failed: {body}"))?;
                    return Err(Failure::Refused);
                }
                Ok(answer) => self.screen.line(&format!(
                    "Failed: member={}, status_code={}, ({})",
                    member.name, answer.status, answer.body
                ))?,
                Err(error) => tracing::warn!("{}: {error}", member.name),
            }
        }
        self.screen.line(&format!(
            "{} Could not find any accessible member of cluster {}",
            local_time(5),
            target.name
        ))?;
        match target
            .store
            .put(Document::Failover, "{}", Expect::At(pending.revision))
            .await
        {
            Write::Done(_) => Ok(()),
            failed => error(format!(
                "the request was not deleted from the store: {failed:?}"
            )),
        }
    }
}

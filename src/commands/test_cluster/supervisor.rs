//! Keeps the members and the router running, and begins and ends their faults.

use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use howdah_core::types::Moment;
use howdah_init::{ProcessId, postmaster_of};
use howdah_support::clock;
use rustix::process::{self as system, Resource, Signal, WaitOptions, WaitStatus};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, watch};

use super::directory::{Directory, Layout, home_of};
use super::fault::{Action, Fault, Member, Target};
use super::network::{Link, Network};
use super::process::{self, Log, Program, Running};
use super::say;
use super::statuses::{Api, ReportedRole, Statuses};
use super::variables::Variables;

/// The interval between two polls of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A program that has ended by itself is started again after this time.
const RESTART_BACKOFF: Duration = Duration::from_secs(1);
/// Servers that have not stopped after this time are killed, before `docker stop` would do it.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);

/// A member or the router.
struct Child {
    program: Program,
    running: Option<Running>,
    /// The fault in force, and when it ends.
    fault: Option<(Fault, Moment)>,
    /// The earliest moment of the next start.
    due: Moment,
}

impl Child {
    fn root(&self) -> Option<ProcessId> {
        self.running.as_ref()?.root()
    }

    fn deadline(&self) -> Option<Moment> {
        let start = self.running.is_none().then_some(self.due);
        self.fault.map(|(_, until)| until).or(start)
    }
}

/// A program that has ended although no fault asked for it.
struct Exit {
    name: String,
    running: Running,
    status: WaitStatus,
}

pub(super) struct Supervisor {
    pub(super) path: PathBuf,
    pub(super) layout: Layout,
    /// The members in their order, and then the router.
    children: Mutex<Vec<Child>>,
    /// Wakes `keep_running` when a deadline has changed.
    changed: Notify,
    /// Whether the cluster has been healthy once.
    started: watch::Sender<bool>,
    network: Network,
    api: Api,
    log: Log,
}

impl Supervisor {
    pub(super) fn new(
        directory: &Directory,
        variables: &Variables,
        log: Log,
    ) -> anyhow::Result<Supervisor> {
        // The processes of a killed member must be reaped, or PostgreSQL would consider its former postmaster still alive.
        system::set_child_subreaper(Some(system::getpid()))?;
        // The network needs two descriptors for each connection.
        let mut files = system::getrlimit(Resource::Nofile);
        files.current = files.maximum;
        system::setrlimit(Resource::Nofile, files)?;
        let (path, layout) = (directory.path.clone(), directory.layout.clone());
        let members = layout.each().map(|(member, _)| Program {
            name: member.to_string(),
            words: &[],
            variables: variables.for_member(&path, &layout, member),
        });
        let router = Program {
            name: "router".to_owned(),
            words: &["router"],
            variables: variables.for_router(&layout),
        };
        let due = clock::now();
        let child = |program| Child {
            program,
            running: None,
            fault: None,
            due,
        };
        Ok(Supervisor {
            children: Mutex::new(members.chain([router]).map(child).collect()),
            changed: Notify::new(),
            started: watch::Sender::new(false),
            network: Network::start(&layout).context("cannot listen on the members' ports")?,
            api: Api::new(&layout)?,
            path,
            layout,
            log,
        })
    }

    fn children(&self) -> MutexGuard<'_, Vec<Child>> {
        howdah_core::mutex::lock(&self.children)
    }

    /// Starts what should run and ends faults on time. Returns, with its exit status, only if a program gives up before the cluster has started.
    pub(super) async fn keep_running(&self) -> anyhow::Result<u8> {
        let mut deaths = signal(SignalKind::child())?;
        loop {
            for exit in self.reap() {
                if !self.has_started() {
                    return Ok(self.report_failed_start(exit).await);
                }
                say(&format!("{} has exited: restarting it", exit.name));
            }
            let next = self.advance(clock::now())?;
            let pause = next.map_or(Duration::MAX, |next| next.since(clock::now()));
            tokio::select! {
                _ = deaths.recv() => {}
                () = self.changed.notified() => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    async fn report_failed_start(
        &self,
        Exit {
            name,
            running,
            status,
        }: Exit,
    ) -> u8 {
        wait_until(Duration::from_secs(1), || running.is_logged()).await;
        let unseen = self.log.unseen(&name);
        say(&format!(
            "{unseen}The test cluster cannot start, because {name} has exited; see its last log lines."
        ));
        let status = status.exit_status().and_then(|it| u8::try_from(it).ok());
        status.unwrap_or(1).max(1)
    }

    /// Collects every process that has ended, adopted ones included.
    fn reap(&self) -> Vec<Exit> {
        let mut exits = Vec::new();
        while let Ok(Some((pid, status))) = system::wait(WaitOptions::NOHANG) {
            for child in self.children().iter_mut() {
                let ended = child.running.take_if(|running| running.pid == pid);
                if let Some(running) = ended.filter(|_| child.fault.is_none()) {
                    child.due = clock::now() + RESTART_BACKOFF;
                    let name = child.program.name.clone();
                    exits.push(Exit {
                        name,
                        running,
                        status,
                    });
                }
            }
        }
        exits
    }

    /// Does what is due, and returns the next deadline.
    fn advance(&self, now: Moment) -> anyhow::Result<Option<Moment>> {
        self.end_faults(|until| until <= now);
        let mut children = self.children();
        for child in children.iter_mut() {
            if child.running.is_none() && child.fault.is_none() && child.due <= now {
                let started = child.program.start(&self.log);
                child.running =
                    Some(started.with_context(|| format!("cannot start {}", child.program.name))?);
            }
        }
        Ok(children.iter().filter_map(Child::deadline).min())
    }

    fn begin_fault(&self, member: Member, fault: Fault, length: Duration) -> anyhow::Result<()> {
        let child = &mut self.children()[member.0];
        let root = child
            .root()
            .with_context(|| format!("{member} is not running; `heal` waits until it is"))?;
        child.fault = Some((fault, clock::now() + length));
        self.changed.notify_one();
        match fault {
            Fault::Kill => {
                self.network.close_ports(member);
                process::kill(root);
            }
            Fault::Pause => drop(process::freeze(root)),
            Fault::Cut => self.network.impair(member, root, Link::Cut),
            Fault::Slow(delay) => self.network.impair(member, root, Link::Slow(delay)),
            Fault::Fill => {
                process::fail_writes(root, true).context("cannot limit the size of its files")?
            }
            Fault::Stop => drop(root.signal(Signal::TERM)),
        }
        Ok(())
    }

    fn end_faults(&self, is_over: impl Fn(Moment) -> bool) {
        for (member, child) in (0..).map(Member).zip(self.children().iter_mut()) {
            let Some((fault, _)) = child.fault.take_if(|(_, until)| is_over(*until)) else {
                continue;
            };
            match (fault, child.root()) {
                (Fault::Kill | Fault::Cut | Fault::Slow(_), _) => self.network.repair(member),
                (Fault::Pause, Some(root)) => process::thaw(root),
                (Fault::Fill, Some(root)) => {
                    if let Err(error) = process::fail_writes(root, false) {
                        say(&format!("{member} still cannot write: {error}"));
                    }
                }
                // `advance` starts a member that is not running.
                (Fault::Stop, _) | (_, None) => {}
            }
            say(&format!("{member}: {} has ended", fault.name()));
            self.changed.notify_one();
        }
    }

    pub(super) fn fault_of(&self, member: Member) -> Option<Fault> {
        self.children()[member.0].fault.map(|(fault, _)| fault)
    }

    pub(super) async fn statuses(&self) -> Statuses {
        self.api
            .statuses(|member| self.fault_of(member).is_none_or(Fault::is_reachable))
            .await
    }

    pub(super) async fn is_healthy(&self, statuses: &Statuses) -> bool {
        let has_fault = self.children().iter().any(|child| child.fault.is_some());
        !has_fault && self.api.is_healthy(statuses).await
    }

    /// Waits for two healthy rounds in a row, because right after a fault has ended the members may not have reacted to it yet.
    async fn await_health(&self) {
        let mut was_healthy = false;
        loop {
            let is_healthy = self.is_healthy(&self.statuses().await).await;
            if is_healthy && was_healthy {
                return;
            }
            was_healthy = is_healthy;
            tokio::time::sleep(POLL_INTERVAL * 2).await;
        }
    }

    pub(super) async fn await_start(&self) {
        self.await_health().await;
        self.started.send_replace(true);
    }

    pub(super) fn has_started(&self) -> bool {
        *self.started.borrow()
    }

    pub(super) async fn heal(&self) {
        self.end_faults(|_| true);
        self.await_health().await;
    }

    /// Waits until there is such a member.
    async fn find(&self, target: Target) -> anyhow::Result<Member> {
        let count = self.layout.members.len();
        let has_no_fault = |member: &Member| self.fault_of(*member).is_none();
        loop {
            let sound = (0..count).map(Member).filter(has_no_fault).count();
            let found = match target {
                Target::Named(member) if member.0 < count => Some(member),
                Target::Named(member) => {
                    bail!("there is no {member}: the cluster has {count} members")
                }
                Target::Leader => self.statuses().await.leader(),
                Target::Replica => self
                    .statuses()
                    .await
                    .with_role(ReportedRole::Replica)
                    .find(has_no_fault),
            };
            if let Some(member) = found {
                return Ok(member);
            }
            ensure!(
                sound > count / 2,
                "there is no {target} to harm while most members have a fault; `heal` ends them"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Carries out a request once the cluster has started. Returns the affected member and a description of what happened.
    pub(super) async fn perform(
        &self,
        action: Action,
        target: Target,
    ) -> anyhow::Result<(Member, String)> {
        self.started
            .subscribe()
            .wait_for(|started| *started)
            .await?;
        let member = self.find(target).await?;
        if let Some(fault) = self.fault_of(member) {
            bail!(
                "{member} already has the fault {}; `heal` ends it",
                fault.name()
            );
        }
        let done = match action {
            Action::Inject(fault, length) => {
                self.begin_fault(member, fault, length)?;
                if fault == Fault::Stop {
                    wait_until(length, || self.children()[member.0].running.is_none()).await;
                }
                format!("{member}: {} for {length:?}", fault.name())
            }
            Action::Restart => self.api.post(member, "restart", json!({})).await?,
            Action::Switchover => {
                let leader = self.find(Target::Leader).await?;
                let mut request = json!({"leader": leader.to_string()});
                if target != Target::Leader {
                    request["candidate"] = member.to_string().into();
                }
                self.api.post(leader, "switchover", request).await?
            }
        };
        Ok((member, done))
    }

    /// Stops everything, and returns when no process is left.
    pub(super) async fn shut_down(&self) {
        self.started.send_replace(false);
        self.end_faults(|_| true);
        // Agents that stop together would each wait for a store that has lost its majority. So they are killed, and PostgreSQL stops cleanly.
        let roots: Vec<ProcessId> = self.children().iter().filter_map(Child::root).collect();
        let all: Vec<ProcessId> = roots.into_iter().flat_map(process::freeze).collect();
        let data_dirs = self
            .layout
            .each()
            .map(|(member, _)| home_of(&self.path, member).join("data"));
        let postmasters: Vec<ProcessId> = data_dirs.filter_map(|it| postmaster_of(&it)).collect();
        let servers: Vec<ProcessId> = postmasters
            .iter()
            .copied()
            .flat_map(process::tree)
            .collect();
        for process in all {
            process.signal(if servers.contains(&process) {
                Signal::CONT
            } else {
                Signal::KILL
            });
        }
        for postmaster in &postmasters {
            postmaster.signal(Signal::INT);
        }
        let all_have_ended = || loop {
            match system::wait(WaitOptions::NOHANG) {
                Ok(Some(_)) => {}
                Ok(None) => return false,
                Err(_) => return true,
            }
        };
        wait_until(STOP_TIMEOUT, all_have_ended).await;
        postmasters.into_iter().for_each(process::kill);
        wait_until(Duration::from_secs(1), all_have_ended).await;
    }
}

/// Returns when the condition holds or the time is up.
async fn wait_until(limit: Duration, condition: impl Fn() -> bool) {
    let end = clock::now() + limit;
    while !condition() && clock::now() < end {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

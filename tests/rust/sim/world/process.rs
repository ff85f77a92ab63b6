//! An agent's process: the real start-up and loop, wired to the fakes.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use howdah_core::ha::observation::HaSettings;
use howdah_core::init::{Ended, Inherited};
use howdah_member::agent::{Addresses, Agent, End, Leftover, Responder, Startup};
use howdah_member::dcs::Store;
use howdah_member::node::MembersLedger;
use howdah_member::server::LeftServer;
use howdah_member::watchdog::Watchdog;
use tokio::sync::{mpsc, watch};
use tokio::task::{LocalSet, spawn_local};

use super::decisions::{self, Knowledge};
use super::instance::{Command, Instance};
use super::peers::{self, Call, View};
use super::scheduler::{pause, until, with};
use super::{Allowed, Node, TTL, World, watchdog};
use crate::observation;
use crate::store::Dynamic;

/// The node on which an agent runs. It implements the interfaces that need no state of their own.
#[derive(Debug, Clone, Copy)]
pub(super) struct Host(pub(super) usize);

impl Host {
    pub(super) fn node<T>(self, work: impl FnOnce(&mut Node) -> T) -> T {
        with(|world| work(&mut world.nodes[self.0]))
    }

    pub(super) fn settings(self, dynamic: Dynamic, allowed: Allowed) -> HaSettings {
        let others = (0..with(|world| world.nodes.len())).filter(|it| *it != self.0);
        let listed = others.filter(|_| allowed.production);
        HaSettings {
            standby_hosts: listed.map(|it| format!("n{it}")).collect(),
            site: self.node(|n| n.site.map(|it| format!("site{it}"))),
            ..observation::settings(dynamic, allowed)
        }
    }

    pub(super) fn process<T>(self, work: impl FnOnce(&mut Process) -> T) -> T {
        self.node(|node| work(node.agent.as_mut().expect("the caller runs")))
    }
}

/// A running agent, as the world sees it from outside.
pub(super) struct Process {
    pub(super) pid: u64,
    /// SIGTERM is pending.
    pub(super) is_signalled: bool,
    /// The `ttl` of its connection to the store.
    pub(super) ttl: Duration,
    pub(super) changes: watch::Sender<u64>,
    pub(super) commands: mpsc::Sender<Command>,
    pub(super) calls: mpsc::UnboundedSender<Call>,
    pub(super) ledger: MembersLedger,
    pub(super) failure_report: howdah_member::node::OwnFailureReport,
    pub(super) view: View,
    /// The connections that it keeps to other nodes, each with the agent at the other end.
    pub(super) kept: BTreeMap<usize, u64>,
}

impl World {
    /// Starts an agent, and returns its process ID.
    pub(super) fn spawn_agent(&mut self, node: usize, inherited: Inherited) -> u64 {
        let (pid, now) = (self.unique(), self.local(node));
        let (commands, inbox) = mpsc::channel(64);
        let (calls, api) = mpsc::unbounded_channel();
        let n = &mut self.nodes[node];
        n.agent = Some(Box::new(Process {
            pid,
            is_signalled: false,
            ttl: TTL,
            changes: watch::Sender::new(0),
            commands,
            calls,
            ledger: MembersLedger::new(now),
            failure_report: Default::default(),
            view: View::default(),
            kept: BTreeMap::new(),
        }));
        (n.frozen_until, n.stepped_down, n.copy) = (self.now, None, None);
        n.changed(self.now);
        let main = main(Host(node), inherited, inbox, api);
        let program = async {
            Ended::Status(u8::from(
                LocalSet::new().run_until(main).await == End::Failure,
            ))
        };
        self.spawned.push((node, pid, Box::pin(program)));
        pid
    }

    /// Ends the node's agent, if one runs. Init learns of it when it runs next.
    pub(super) fn end_agent(&mut self, node: usize, ended: Ended) {
        let n = &mut self.nodes[node];
        if n.agent.take().is_some() {
            n.knows = Knowledge::default();
            n.changed(self.now);
            n.wake();
            self.tell_init(node, |init| init.ended = Some(ended));
        }
    }

    pub(crate) fn kill_agent(&mut self, node: usize) {
        self.end_agent(node, Ended::Signal(9));
    }

    /// Sends a command through the REST API. It is lost if no agent runs, or if too many commands wait.
    pub(crate) fn command(&mut self, node: usize, command: Command) {
        if let Some(agent) = &self.nodes[node].agent {
            let _ = agent.commands.try_send(command);
        }
    }
}

async fn main(
    host: Host,
    inherited: Inherited,
    inbox: mpsc::Receiver<Command>,
    api: mpsc::UnboundedReceiver<Call>,
) -> End {
    let started = tokio::select! {
        biased;
        () = until(host.0, |world| world.nodes[host.0].is_signalled()) => return End::Clean,
        started = start(host, inherited, api) => started,
    };
    let (agent, mut instance) = started.expect("the members' names are unique");
    agent.run(&mut instance, inbox).await
}

async fn start(
    host: Host,
    inherited: Inherited,
    api: mpsc::UnboundedReceiver<Call>,
) -> Result<(Agent, Instance), String> {
    let began = howdah_support::clock::now();
    pause(20, 200).await;
    let (me, tags, settings_version) = host.node(|n| {
        (
            n.name.clone(),
            n.tags.clone(),
            n.cached_settings().unwrap_or(0),
        )
    });
    let (dynamic, allowed) = with(|world| world.settings[settings_version]);
    host.process(|it| it.ttl = dynamic.ttl);
    let former_store = with(|world| world.choose_store(host.0));
    let store: Store = Arc::new(host);
    let startup = Startup {
        me: me.clone(),
        scope: "simulated".to_owned(),
        instance: host.process(|it| it.pid.to_string()),
        began,
        responder: Responder::new(me.clone(), Arc::clone(&store)),
        store,
        peers: Rc::new(host),
        init: Rc::new(host),
        probe: Rc::new(host),
        failure_report: host.process(|it| it.failure_report.clone()),
        ledger: host.process(|it| it.ledger.clone()),
    };
    spawn_local(peers::serve(host, startup.responder.clone(), api));
    let leftover = Leftover::of(host, dynamic.ttl, dynamic.pause, inherited.has_deadline);
    let roll = host.begin_roll_call().await;
    startup
        .responder
        .open_early(dynamic.failsafe, dynamic.ttl, leftover.as_ref());
    let predecessor = startup.ensure_unique_name(leftover).await?;
    let instance = Instance::open(host, settings_version).await;
    let addresses = Addresses {
        conn_url: format!("postgres://{me}:5432/postgres"),
        api_url: format!("http://{me}:8008/patroni"),
        proxy_url: None,
    };
    let watchdog = Watchdog::new(
        Box::new(host),
        watchdog::rules(dynamic, allowed),
        inherited.watchdog,
    );
    let settings = host.settings(dynamic, allowed);
    let mut agent = Agent::new(startup, &predecessor, settings, tags, addresses, watchdog);
    (agent.decide, agent.roll) = (decisions::decide, roll);
    agent.former_store = former_store;
    agent.store_check = howdah_member::agent::other_store::StoreCheck::of(
        with(|world| world.recorded_peers(host.0)),
        None,
    );
    Ok((agent, instance))
}

impl LeftServer for Host {
    fn was_in_a_cluster(&self) -> bool {
        self.node(|n| n.cached_settings().is_some())
    }

    fn runs(&self) -> bool {
        self.node(|n| n.pg.postmaster().is_some())
    }

    fn is_standby(&self) -> bool {
        self.node(|n| n.pg.standby_signal)
    }

    fn is_promoting(&self) -> bool {
        self.node(|n| n.pg.promoting)
    }

    async fn stop(&self, limit: Duration) -> Result<(), String> {
        self.stop_fast(Some(limit), None).await;
        Ok(())
    }
}

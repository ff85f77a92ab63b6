//! Resolves the members' names ahead of time, so that no step of a failover waits for a name server.
//!
//! A standby that loses its upstream starts a new WAL receiver at once. No signal ends that process while it resolves the dead member's name, and
//! both a receive stop and a promotion wait for it. So `primary_conninfo` also has the address (`hostaddr`), which the agent keeps up to date. Before
//! PostgreSQL 13 a change would need a restart, so those versions get only the name.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use howdah_core::types::{PgState, ReplicationState};
use howdah_member::task::{self, Task};
use howdah_peers::address_of;
use howdah_postgres::files::conninfo::Conninfo;
use howdah_support::dial::{self, Unresolved};
use howdah_view::node::{NodeView, ViewReceiver, Xlog};
use tokio::sync::watch;

use super::Instance;
use super::plan::StartAs;
use crate::host::{Agent, FILE_IO_TIMEOUT, Host};

/// The pause between lookups while nothing changes.
const STEADY_INTERVAL: Duration = Duration::from_secs(60);
/// The pause on a standby that does not stream. Its upstream may have moved, and the name server may learn of that later than the store.
const DISCONNECTED_INTERVAL: Duration = Duration::from_secs(2);
/// How long a name, and the server behind it, may take to answer. A name that does not answer keeps its last address.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The address of each name that has been resolved. It is `None` for a name of this host, which needs no name server.
type Found = BTreeMap<String, Option<IpAddr>>;

/// The handle of the task that resolves the names.
pub(in crate::host) struct HostAddresses(watch::Receiver<Found>);

impl HostAddresses {
    /// Needs a `LocalSet`.
    pub(in crate::host) fn start(view: ViewReceiver) -> HostAddresses {
        let (found, known) = watch::channel(Found::new());
        let member = task::ViewReceiver::new(view.clone());
        let resolving = async move || keep_resolving(view.clone(), found.clone()).await;
        task::start_worker(member, Task::HOST_ADDRESSES, resolving);
        HostAddresses(known)
    }

    /// Resolves when a name has another address.
    pub(in crate::host) async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// What the lookups depend on. A change is a reason to repeat them.
#[derive(Debug, Default, PartialEq)]
struct Names {
    /// The members' servers. Each has its member's process and state, which change when it gets a new address.
    servers: Vec<(String, u16, Option<String>, Option<PgState>)>,
    apis: BTreeSet<(String, u16)>,
    is_disconnected: bool,
}

impl Names {
    /// Returns `None` while the store is away.
    fn of(view: &NodeView) -> Option<Names> {
        let named = |url: &Option<String>, port| {
            let (host, given) = address_of(url.as_deref()?)?;
            host.parse::<IpAddr>()
                .is_err()
                .then(|| (host, given.unwrap_or(port)))
        };
        let mut names = Names::default();
        for member in view
            .snapshot
            .as_ref()?
            .cluster
            .members
            .values()
            .filter(|it| it.name != view.name)
        {
            let server = named(&member.conn_url, 5432);
            names.servers.extend(
                server.map(|(host, port)| (host, port, member.instance.clone(), member.state)),
            );
            names.apis.extend(named(&member.api_url, 8008));
        }
        names.is_disconnected = view.postgres.as_ref().is_some_and(|it| {
            matches!(it.xlog, Xlog::Standby { .. })
                && it.replication_state != Some(ReplicationState::Streaming)
        });
        Some(names)
    }
}

async fn keep_resolving(mut view: ViewReceiver, found: watch::Sender<Found>) {
    let mut names = Names::default();
    loop {
        let servers = names
            .servers
            .iter()
            .map(|(host, port, ..)| resolve(host, *port, &found));
        let apis = names
            .apis
            .iter()
            .map(|(host, port)| dial::learn(host, *port));
        let lookups = tokio::time::timeout(TIMEOUT, async {
            tokio::join!(join_all(servers), join_all(apis))
        });
        let interval = if names.is_disconnected {
            DISCONNECTED_INTERVAL
        } else {
            STEADY_INTERVAL
        };
        // A name that hangs delays neither the others nor the next round.
        let round = async {
            let _ = lookups.await;
            std::future::pending::<()>().await;
        };
        let changed = tokio::select! {
            () = round => None,
            () = tokio::time::sleep(interval), if !names.servers.is_empty() => None,
            view = view.wait_for(|view| Names::of(view).is_some_and(|it| it != names)) => match view {
                Ok(view) => Names::of(&view),
                Err(_) => return,
            },
        };
        names = changed.unwrap_or(names);
    }
}

/// Records the address of a server. Of several, that is the one in use, or else one that accepts a connection.
async fn resolve(host: &str, port: u16, found: &watch::Sender<Found>) -> Option<()> {
    let addresses: Vec<IpAddr> = dial::learn(host, port)
        .await
        .ok()?
        .iter()
        .map(std::net::SocketAddr::ip)
        .collect();
    let in_use = found.borrow().get(host).copied().flatten();
    let address = match addresses[..] {
        _ if addresses.iter().any(IpAddr::is_loopback) => None,
        [only] => Some(only),
        _ if in_use.is_some_and(|it| addresses.contains(&it)) => in_use,
        _ => {
            let stream = dial::connect(host, port, DISCONNECTED_INTERVAL, Unresolved::Fail).await;
            Some(stream.ok()?.peer_addr().ok()?.ip())
        }
    };
    found.send_if_modified(|found| found.insert(host.to_owned(), address) != Some(address));
    Some(())
}

impl Instance {
    /// Changes the plan for a caller that writes the files itself. The user's configuration has not changed, so no callback is due.
    fn set_host_address(&mut self, host: &str, address: Option<IpAddr>) {
        if self.plan.host_addresses.get(host) == address.as_ref() {
            return;
        }
        for plan in self.applied.iter_mut().chain([&mut self.plan]) {
            let known = &mut Arc::make_mut(plan).host_addresses;
            known.remove(host);
            known.extend(address.map(|address| (host.to_owned(), address)));
        }
    }

    /// Keeps the address with which an earlier agent has connected the running WAL receiver.
    pub(super) fn adopt_host_address(&mut self, receiver: &Conninfo) {
        if let (Some(host), Some(Ok(address))) = (
            receiver.get("host"),
            receiver.get("hostaddr").map(str::parse),
        ) {
            self.set_host_address(host, Some(address));
        }
    }
}

impl Host {
    /// Puts the latest addresses into the plan, for a caller that is about to write `primary_conninfo`.
    pub(in crate::host) fn take_host_addresses(&mut self) {
        for (host, address) in self.host_addresses.0.borrow().iter() {
            self.instance.set_host_address(host, *address);
        }
    }

    /// Points a running standby at the address to which its upstream has moved. No job may be running.
    pub(in crate::host) async fn follow_host_address(&mut self, agent: &Agent) {
        let is_standby = self
            .instance
            .sample
            .as_ref()
            .is_some_and(|it| it.in_recovery);
        let Some(upstream) = self.instance.follows.clone().filter(|_| is_standby) else {
            return;
        };
        let before = self.instance.plan.host_address(&upstream);
        self.take_host_addresses();
        let limit = agent.budget(FILE_IO_TIMEOUT);
        let instance = &mut self.instance;
        // The regular comparison with the running server writes an unsettled plan, and reports failures.
        if instance.plan.host_address(&upstream) == before || instance.is_unsettled() {
            return;
        }
        let limits = instance.control.as_ref().map(|control| control.limits);
        let layout = instance
            .plan
            .layout(instance.version(), &StartAs::Standby(&upstream), limits);
        let written = instance.write(&layout.wanted, limit).await;
        if written.and_then(|_| instance.reload()).is_err() {
            instance.set_applied(None);
        }
    }
}

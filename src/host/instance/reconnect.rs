//! Reconnects a standby as soon as its upstream accepts connections.
//!
//! A standby that has lost its connection retries every `wal_retrieve_retry_interval`, 5 s by default, and commits that wait for it are delayed as
//! long. A shorter interval would fill its log while the upstream is down. Instead, this module notices the WAL receiver's exit, pings the upstream,
//! and wakes the startup process once the upstream accepts connections.

use std::time::Duration;

use howdah_backup::options::is_fetch;
use howdah_core::ha::observation::Upstream;
use howdah_core::lease::MAX_ROUND_TRIP;
use howdah_core::types::MemberName;
use howdah_member::task::{self, Task, ViewReceiver};
use howdah_peers::Client;
use howdah_postgres::Settings;
use howdah_postgres::files::conninfo;
use howdah_postgres::process::Postmaster;
use howdah_postgres::promote::{receivers, wake_startup};
use howdah_postgres::protocol::ready::Ping;
use howdah_postgres::sql::probe::ping_for_replication;
use howdah_postgres::wal::silent_archive;
use howdah_support::clock;
use hyper::Method;
use tokio::sync::watch;

use super::plan::address_of;
use super::silent_connection::{ReceiverSide, SilentConnection};
use crate::host::{Agent, Host};

/// The shortest pause between pings of the upstream.
const MIN_PING_INTERVAL: Duration = Duration::from_millis(20);
/// How long the upstream is pinged more often after the connection was lost.
const FAST_PING_PERIOD: Duration = Duration::from_secs(1);
/// The longest pause between pings of an upstream that does not respond. These pings reach no log.
const MAX_PING_INTERVAL_SILENT: Duration = Duration::from_millis(500);
/// The longest pause between pings of an upstream that responds. One that is starting logs each ping. PostgreSQL itself retries this often.
const MAX_PING_INTERVAL_RESPONDING: Duration = Duration::from_secs(5);
/// How long an upstream's agent may take to answer.
const AGENT_TIMEOUT: Duration = MAX_ROUND_TRIP.saturating_mul(4);

/// A running standby and where it receives WAL from.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Standby {
    postmaster: Postmaster,
    upstream: conninfo::Upstream,
    /// The upstream's REST API, if it is a member.
    api_url: Option<String>,
    /// The upstream's name, if it is a member.
    from: Option<MemberName>,
    /// The standby's `application_name` on the upstream.
    name: String,
    settings: Settings,
    /// Its `restore_command` may be Howdah's own.
    has_backups: bool,
}

impl Standby {
    /// Asks the upstream's agent first, because a server that is starting or stopping logs each login as FATAL.
    async fn ping(&self, client: &Client) -> Ping {
        if let Some(api_url) = &self.api_url
            && let Ok(answer) =
                (client.call(Method::GET, api_url, "health", None, AGENT_TIMEOUT)).await
        {
            match answer.status {
                200 => return Ping::Accepting,
                503 => return Ping::NoResponse,
                _ => {}
            }
        }
        ping_for_replication(&self.settings, &self.upstream).await
    }

    async fn replace_connection(&self, client: &Client, lost: Option<SilentConnection>) {
        let Some(lost) = lost.filter(|lost| self.from.as_ref() == Some(&lost.leader.name)) else {
            return;
        };
        let receiving = ReceiverSide {
            settings: &self.settings,
            postmaster: &self.postmaster,
            name: &self.name,
        };
        receiving.replace(client, &lost).await;
    }
}

/// The handle of the task that watches the WAL receiver. Dropping it ends the task.
pub(in crate::host) struct ReceiverMonitor(watch::Sender<Option<Standby>>);

impl ReceiverMonitor {
    /// Needs a `LocalSet`.
    pub(in crate::host) fn new(
        view: ViewReceiver,
        client: Client,
        forgotten: watch::Receiver<Option<SilentConnection>>,
    ) -> Self {
        let (standby, watched) = watch::channel(None);
        let monitoring = async move || {
            monitor_receiver(watched.clone(), client.clone(), forgotten.clone()).await
        };
        task::start_worker(view, Task::WAL_RECEIVER, monitoring);
        ReceiverMonitor(standby)
    }

    fn set_standby(&self, standby: Option<Standby>) {
        self.0.send_if_modified(|attended| {
            let changed = *attended != standby;
            *attended = standby;
            changed
        });
    }
}

impl Host {
    /// Tells the reconnection task which running standby to watch, if any.
    pub(in crate::host) fn watch_receiver(&self, agent: &Agent) {
        self.reconnection.set_standby(self.receiving_standby(agent));
    }

    fn receiving_standby(&self, agent: &Agent) -> Option<Standby> {
        let instance = &self.instance;
        let is_standby = instance.sample.as_ref()?.in_recovery && instance.receive_stop().is_none();
        let upstream = address_of(instance.follows.as_ref()?).filter(|_| is_standby)?;
        let plan = instance.plan();
        // PostgreSQL chooses among several hosts itself.
        if upstream.port.contains(',') {
            return None;
        }
        let from = match instance.follows.as_ref()? {
            Upstream::Member { name, .. } => Some(name.clone()),
            Upstream::Remote { .. } | Upstream::Nobody => None,
        };
        let member = (agent.last_cluster.as_deref()).and_then(|it| it.members.get(from.as_ref()?));
        Some(Standby {
            postmaster: instance.postmaster.clone()?,
            upstream,
            api_url: member.and_then(|it| it.api_url.clone()),
            from,
            name: plan.me.application_name().into_owned(),
            settings: plan.effective.settings.clone(),
            has_backups: plan.backup.is_some(),
        })
    }
}

async fn monitor_receiver(
    mut watched: watch::Receiver<Option<Standby>>,
    client: Client,
    mut forgotten: watch::Receiver<Option<SilentConnection>>,
) {
    loop {
        let standby = watched.borrow_and_update().clone();
        let changed = match standby {
            None => {
                let changed = watched.changed().await;
                forgotten.mark_unchanged();
                changed
            }
            Some(standby) => tokio::select! {
                () = keep_connected(&standby, &client) => watched.changed().await,
                () = pass_hung_archive(&standby) => watched.changed().await,
                changed = watched.changed() => changed,
                Ok(()) = forgotten.changed() => {
                    let lost = forgotten.borrow_and_update().clone();
                    standby.replace_connection(&client, lost).await;
                    continue;
                }
            },
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Wakes the standby whenever it has lost its connection and the upstream is ready. Returns when the standby's postmaster has exited.
async fn keep_connected(standby: &Standby, client: &Client) {
    let mut lost = clock::now();
    while standby.postmaster.is_alive() {
        if let Some(receiver) = receivers(&standby.postmaster).first() {
            let found = clock::now();
            receiver.exited().await;
            // A receiver that exits at once was refused, so the pauses keep growing.
            if clock::now().since(found) >= MAX_PING_INTERVAL_SILENT {
                lost = clock::now();
            }
        }
        let longest = match standby.ping(client).await {
            Ping::Accepting => {
                wake_startup(&standby.postmaster);
                MAX_PING_INTERVAL_RESPONDING
            }
            Ping::Rejecting => MAX_PING_INTERVAL_RESPONDING,
            Ping::NoResponse => MAX_PING_INTERVAL_SILENT,
        };
        let past = clock::now().since(lost);
        // Ping more often at first: a server that has only crashed is back quickly, and commits wait for this standby.
        let pause = if past < FAST_PING_PERIOD {
            past / 8
        } else {
            past / 4
        };
        tokio::time::sleep(pause.clamp(MIN_PING_INTERVAL, longest)).await;
    }
}

/// Keeps a hung archive from standing between the standby and its upstream, after each loss of the connection. Returns when the standby's
/// postmaster has exited.
async fn pass_hung_archive(standby: &Standby) {
    let accepts = async || {
        ping_for_replication(&standby.settings, &standby.upstream).await == Ping::Accepting
    };
    if !standby.has_backups {
        return std::future::pending().await;
    }
    while standby.postmaster.is_alive() {
        silent_archive::make_way_for_streaming(&standby.postmaster, is_fetch, &accepts).await;
        silent_archive::end_of_streaming(&standby.postmaster).await;
    }
}

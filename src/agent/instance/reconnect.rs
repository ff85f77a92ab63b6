//! Connects a standby again as soon as its upstream takes connections.
//!
//! A standby that has lost its connection tries again every `wal_retrieve_retry_interval`, 5 s by default, and commits that have to be
//! confirmed by it wait as long. A shorter interval would fill its log while the upstream is away. So the end of the WAL receiver is
//! noticed here, the upstream is asked whether it accepts connections, and the startup process is woken when it does.

use std::time::Duration;

use tokio::sync::watch;

use crate::clock;
use crate::ha::observation::Upstream;
use crate::peers::Client;
use crate::postgres::Settings;
use crate::postgres::process::Postmaster;
use crate::postgres::promote::{receivers, wake_startup};
use crate::postgres::ready::{Address, Ping, ping_for_replication};
use crate::types::MemberName;

use super::forgotten::{Forgotten, Receiving};
use super::plan::address_of;
use crate::agent::Agent;

/// Between the first questions to the upstream.
const FIRST_PAUSE: Duration = Duration::from_millis(20);
/// For so long it is asked more often.
const MOMENT: Duration = Duration::from_secs(1);
/// Between questions to one that nobody answers for. They reach no log.
const SILENT_PAUSE_MAX: Duration = Duration::from_millis(500);
/// Between questions to one that is starting, each of which is a line in its log: PostgreSQL itself tries as often.
const STARTING_PAUSE_MAX: Duration = Duration::from_secs(5);
/// How long an upstream may take to answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(1);

/// A running standby and where it receives WAL from.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Standby {
    postmaster: Postmaster,
    upstream: Address,
    /// A role that the upstream has: its log stays quiet when it is asked with that name.
    user: String,
    /// The member from which it receives, if it is one.
    from: Option<MemberName>,
    /// Its `application_name` there.
    name: String,
    settings: Settings,
}

impl Standby {
    async fn replace_connection(&self, client: &Client, lost: Option<Forgotten>) {
        let Some(lost) = lost.filter(|lost| self.from.as_ref() == Some(&lost.leader.name)) else {
            return;
        };
        let receiving = Receiving {
            settings: &self.settings,
            postmaster: &self.postmaster,
            name: &self.name,
        };
        receiving.replace(client, &lost).await;
    }
}

/// The watching task's handle; the task ends with it.
pub(in crate::agent) struct Reconnection(watch::Sender<Option<Standby>>);

impl Reconnection {
    /// Needs a `LocalSet`.
    pub(in crate::agent) fn new(
        client: Client,
        forgotten: watch::Receiver<Option<Forgotten>>,
    ) -> Self {
        let (standby, watched) = watch::channel(None);
        tokio::task::spawn_local(watch_over(watched, client, forgotten));
        Reconnection(standby)
    }

    fn attend(&self, standby: Option<Standby>) {
        self.0.send_if_modified(|attended| {
            let changed = *attended != standby;
            *attended = standby;
            changed
        });
    }
}

impl Agent {
    /// Has the WAL receiver of a running standby watched.
    pub(in crate::agent) fn watch_receiver(&self) {
        self.reconnection.attend(self.receiving_standby());
    }

    fn receiving_standby(&self) -> Option<Standby> {
        let instance = &self.instance;
        let is_standby = instance.sample.as_ref()?.in_recovery && instance.cut().is_none();
        let upstream = address_of(instance.follows.as_ref()?).filter(|_| is_standby)?;
        let plan = instance.plan();
        let replication = &plan.effective.settings.replication;
        Some(Standby {
            postmaster: instance.postmaster.clone()?,
            upstream: Address::Tcp(
                upstream.host,
                // An upstream of several hosts has as many ports; PostgreSQL chooses among them by itself.
                match upstream.port.as_str() {
                    "" => 5432,
                    port => port.parse().ok()?,
                },
            ),
            user: replication.username.clone().unwrap_or_default(),
            from: match instance.follows.as_ref()? {
                Upstream::Member { name, .. } => Some(name.clone()),
                Upstream::Remote { .. } | Upstream::Nobody => None,
            },
            name: plan.me.application_name().into_owned(),
            settings: plan.effective.settings.clone(),
        })
    }
}

async fn watch_over(
    mut watched: watch::Receiver<Option<Standby>>,
    client: Client,
    mut forgotten: watch::Receiver<Option<Forgotten>>,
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
                () = keep_connected(&standby) => watched.changed().await,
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

/// Returns when the standby itself has ended.
async fn keep_connected(standby: &Standby) {
    let mut lost = clock::now();
    while standby.postmaster.is_alive() {
        if let Some(receiver) = receivers(&standby.postmaster).first() {
            let found = clock::now();
            receiver.exited().await;
            // One that ends at once was refused: the pauses go on growing.
            if clock::now().since(found) >= SILENT_PAUSE_MAX {
                lost = clock::now();
            }
        }
        let asking = ping_for_replication(&standby.upstream, &standby.user);
        let answer = tokio::time::timeout(ANSWER_LIMIT, asking).await;
        let longest = match answer {
            Ok(Ping::Accepting) => {
                wake_startup(&standby.postmaster);
                STARTING_PAUSE_MAX
            }
            Ok(Ping::Rejecting) => STARTING_PAUSE_MAX,
            Ok(Ping::NoResponse) | Err(_) => SILENT_PAUSE_MAX,
        };
        let past = clock::now().since(lost);
        // A server that has only crashed is back within a moment, and commits wait for this standby.
        let pause = if past < MOMENT { past / 8 } else { past / 4 };
        tokio::time::sleep(pause.clamp(FIRST_PAUSE, longest)).await;
    }
}

//! Detects at once that the leader's container has ended, while this node is a standby that could replace that leader before its lease ends.
//!
//! This module only listens. The core decides what follows from the container's end (`ha::writing::death`).

use std::cell::Cell;
use std::rc::Rc;

use howdah_core::backoff::Backoff;
use howdah_core::cluster::Leader;
use howdah_core::ha::observation::Death;
use howdah_support::clock;
use tokio::sync::watch;

use crate::agent::distance::RoundTrips;
use crate::peers::{Address, Peers};

/// The pauses before retries. A leader that has just got its key may not know it yet. A member that offers no lifeline for long may run another
/// program, or be reached through one.
const RETRY_DELAYS: Backoff = Backoff::millis(500, 60_000);

/// The leader, and the store session under which it holds its key.
#[derive(Debug, Clone, PartialEq, Eq)]
struct WatchedLeader {
    member: Address,
    session: String,
}

/// What is known about the leaders' containers.
#[derive(Debug, Clone, Default)]
struct Findings {
    /// The leader whose container is being watched, so that its end would be noticed at once.
    watched: Option<WatchedLeader>,
    /// The last container that ended while it was watched.
    death: Option<Death>,
    /// Why the last attempt to watch this leader failed.
    trouble: Option<(WatchedLeader, String)>,
}

/// The handle of the task that watches the leader's container. Dropping it ends the task.
pub struct Lifeline {
    target: watch::Sender<Option<WatchedLeader>>,
    findings: watch::Receiver<Findings>,
}

impl Lifeline {
    pub(crate) fn new(client: Rc<dyn Peers>, round_trips: RoundTrips) -> Self {
        let (target, watched) = watch::channel(None);
        let (told, findings) = watch::channel(Findings::default());
        tokio::task::spawn_local(listen(client, round_trips, watched, told));
        Lifeline { target, findings }
    }

    /// Sets the leader whose container is watched. With `None`, the task is idle.
    pub(crate) fn watch(&self, leader: Option<&Leader>, address: Option<Address>) {
        let session = leader.and_then(|leader| leader.session.clone());
        let target = address
            .zip(session)
            .map(|(member, session)| WatchedLeader { member, session });
        self.target.send_if_modified(|now| {
            // A pod that is deleted by force leaves the list of members before its container ends.
            let is_same = now.as_ref().zip(leader).is_some_and(|(watched, key)| {
                watched.member.name == key.name && key.session.as_ref() == Some(&watched.session)
            });
            if target.is_none() && is_same {
                return false;
            }
            let changed = *now != target;
            *now = target;
            changed
        });
    }

    /// The last container that ended while it was watched. The result is kept when the leader changes.
    pub(crate) fn death(&self) -> Option<Death> {
        self.findings.borrow().death.clone()
    }

    /// Whether the end of the present leader's container would be noticed at once.
    pub fn is_held(&self) -> bool {
        let wanted = self.target.borrow();
        wanted.is_some() && self.findings.borrow().watched == *wanted
    }

    /// Why the present leader's container cannot be watched, once that has been tried.
    pub fn trouble(&self) -> Option<String> {
        let (leader, trouble) = self.findings.borrow().trouble.clone()?;
        (*self.target.borrow() == Some(leader) && !self.is_held()).then_some(trouble)
    }

    /// Resolves when a leader's container has ended, or when watching it has begun or ceased.
    pub(crate) async fn changed(&mut self) {
        if self.findings.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

async fn listen(
    client: Rc<dyn Peers>,
    round_trips: RoundTrips,
    mut target: watch::Receiver<Option<WatchedLeader>>,
    findings: watch::Sender<Findings>,
) {
    loop {
        let leader = target.borrow_and_update().clone();
        let changed = match leader {
            None => target.changed().await,
            Some(leader) => tokio::select! {
                biased;
                () = await_container_exit(&*client, &round_trips, &leader, &findings) => {
                    findings.send_replace(Findings {
                        watched: None,
                        trouble: None,
                        death: Some(Death {
                            of: leader.member.name.clone(),
                            session: leader.session.clone(),
                            at: clock::now(),
                        }),
                    });
                    target.changed().await
                }
                changed = target.changed() => changed,
            },
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Returns when every process of the leader's container has ended.
async fn await_container_exit(
    client: &dyn Peers,
    round_trips: &RoundTrips,
    leader: &WatchedLeader,
    findings: &watch::Sender<Findings>,
) {
    let name = &leader.member.name;
    let mut backoff = RETRY_DELAYS;
    loop {
        let was_watched = Cell::new(false);
        let watching = || {
            tracing::debug!("if the container of {name} exits, this member detects it immediately");
            was_watched.set(true);
            findings.send_modify(|findings| findings.watched = Some(leader.clone()));
        };
        let end = client
            .watch_container(&leader.member, &leader.session, &watching, &|| {
                round_trips.to(name)
            })
            .await;
        if was_watched.get() {
            backoff.reset();
            findings.send_modify(|findings| findings.watched = None);
        }
        let Err(trouble) = end else { return };
        // A failure is not worth waking the loop. The next turn publishes it.
        findings.send_if_modified(|findings| {
            findings.trouble = Some((leader.clone(), trouble.clone()));
            false
        });
        // Log at info level only once, after several attempts have failed.
        if backoff.is_about_to_level_off() {
            tracing::info!(
                "if {name} is lost, the failover takes longer: its container cannot be watched from here ({trouble})"
            );
        } else {
            tracing::debug!("the container of {name} cannot be watched: {trouble}");
        }
        tokio::time::sleep_until(clock::beat(backoff.step())).await;
    }
}

#[cfg(test)]
mod tests {
    use howdah_core::types::{MemberName, Revision};

    use super::*;

    /// Kubernetes removes a pod that is deleted by force from the list of members while its container still runs.
    #[test]
    fn a_leader_that_leaves_the_list_of_members_stays_watched_under_its_session() {
        let lifeline = Lifeline {
            target: watch::channel(None).0,
            findings: watch::channel(Findings::default()).1,
        };
        let name = MemberName::new("a").unwrap();
        let listed = Some(Address {
            scope: "demo".to_owned(),
            name: name.clone(),
            api_url: "http://a/patroni".to_owned(),
            system_ids: Vec::new(),
        });
        let unlisted = None;
        let watched_session = |session: Option<&str>, address: &Option<Address>| {
            let leader = session.map(|session| Leader {
                name: name.clone(),
                revision: Revision(1),
                session: Some(session.to_owned()),
            });
            lifeline.watch(leader.as_ref(), address.clone());
            lifeline.target.borrow().clone().map(|it| it.session)
        };

        assert_eq!(watched_session(Some("1"), &listed).as_deref(), Some("1"));
        assert_eq!(watched_session(Some("1"), &unlisted).as_deref(), Some("1"));
        assert_eq!(watched_session(Some("2"), &unlisted), None);
        assert_eq!(watched_session(Some("2"), &listed).as_deref(), Some("2"));
        assert_eq!(watched_session(None, &unlisted), None);
    }
}

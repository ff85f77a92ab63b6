//! Checks, while this node leads, that at least one other member is reachable. That is cheap while one is: it sends a heartbeat every second over a
//! persistent connection, or answers requests, as Patroni's members do.
//!
//! This module only listens. The core decides what silence means (`ha::writing::isolation`).

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::Either;
use futures_util::stream::FuturesUnordered;
use howdah_core::types::Moment;
use howdah_support::clock;
use tokio::sync::watch;

use super::update;
use crate::agent::distance::RoundTrips;
use crate::peers::{Address, Connection, Peers};

/// How long the first member may take to answer before all the others are asked too.
const FAN_OUT_DELAY: Duration = Duration::from_millis(300);
/// The members count as silent if none has answered within this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(800);
/// How long a heartbeat may take to arrive before the members are asked.
const HEARTBEAT_TIMEOUT: Duration = clock::BEAT.saturating_add(Duration::from_millis(128));

/// The result of one round of heartbeats.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Round {
    /// When the last answered request was sent, or the last heartbeat arrived.
    heard: Option<Moment>,
    /// No member answered the last request.
    silent: bool,
}

/// The handle of the task that listens for the other members. Dropping it ends the task.
pub(crate) struct PeerHeartbeat {
    targets: watch::Sender<Vec<Address>>,
    round: watch::Receiver<Round>,
}

impl PeerHeartbeat {
    pub(crate) fn new(client: Rc<dyn Peers>, round_trips: RoundTrips) -> Self {
        let (targets, asked) = watch::channel(Vec::new());
        let (sender, round) = watch::channel(Round::default());
        tokio::task::spawn_local(listen(client, round_trips, asked, sender));
        PeerHeartbeat { targets, round }
    }

    /// Sets the members to listen to. With an empty list, the task is idle.
    pub(crate) fn listen_to(&self, targets: Vec<Address>) {
        update(&self.targets, targets);
    }

    /// When another member was last heard.
    pub(crate) fn heard(&self) -> Option<Moment> {
        self.round.borrow().heard
    }

    pub(crate) fn is_silent(&self) -> bool {
        self.round.borrow().silent
    }

    /// Resolves when all other members fall silent.
    pub(crate) async fn fell_silent(&mut self) {
        loop {
            if self.round.changed().await.is_err() {
                return std::future::pending().await;
            }
            if self.round.borrow_and_update().silent {
                return;
            }
        }
    }

    /// Resolves if or when all other members are silent.
    pub(crate) async fn silence(&self) {
        let mut round = self.round.clone();
        if round.wait_for(|round| round.silent).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

async fn listen(
    client: Rc<dyn Peers>,
    round_trips: RoundTrips,
    mut targets: watch::Receiver<Vec<Address>>,
    round: watch::Sender<Round>,
) {
    let mut members: VecDeque<Box<dyn Connection>> = VecDeque::new();
    let mut beats = clock::beats();
    loop {
        let Ok(others) = targets.has_changed() else {
            return;
        };
        if others || members.is_empty() {
            let now = targets.borrow_and_update().clone();
            members = now
                .iter()
                .map(|member| client.connection(member, None))
                .collect();
        }
        if members.is_empty() {
            round.send_if_modified(|round| std::mem::take(&mut round.silent));
            if targets.changed().await.is_err() {
                return;
            }
            targets.mark_changed();
            continue;
        }
        members.rotate_left(1);
        let asked = clock::now();
        let answered = tokio::select! {
            biased;
            answered = any_member_answers(members.make_contiguous(), &round_trips) => answered,
            changed = targets.changed() => match changed {
                Ok(()) => {
                    targets.mark_changed();
                    continue;
                }
                Err(_) => return,
            },
        };
        round.send_if_modified(|round| {
            let was = *round;
            if answered {
                round.heard = Some(asked);
            }
            round.silent = !answered;
            // Notify only when silence begins or ends.
            was.silent != round.silent
        });
        let next = async {
            if !answered || !falls_silent(&mut members[0], &round, &round_trips).await {
                beats.tick().await;
            }
        };
        tokio::select! {
            biased;
            () = next => {}
            changed = targets.changed() => match changed {
                Ok(()) => targets.mark_changed(),
                Err(_) => return,
            },
        }
    }
}

/// Listens to a member's heartbeats. Returns `true` if it missed one, in which case all members may be unreachable. Returns `false` if it sends none
/// and has to be asked.
async fn falls_silent(
    member: &mut Box<dyn Connection>,
    round: &watch::Sender<Round>,
    round_trips: &RoundTrips,
) -> bool {
    while let Ok(beats) =
        tokio::time::timeout(HEARTBEAT_TIMEOUT + round_trips.longest(), member.beats()).await
    {
        if !beats {
            return false;
        }
        round.send_if_modified(|round| {
            round.heard = Some(clock::now());
            false
        });
    }
    round_trips.doubt();
    true
}

/// Whether any member gives any answer. Another process at a member's address does not count. The first member is asked alone for a while, which is
/// usually enough.
async fn any_member_answers(members: &mut [Box<dyn Connection>], round_trips: &RoundTrips) -> bool {
    let Some((first, others)) = members.split_first_mut() else {
        return false;
    };
    let mut first = std::pin::pin!(first.answers());
    let alone = tokio::time::timeout(FAN_OUT_DELAY, &mut first).await;
    if alone == Ok(true) {
        return true;
    }
    let first = alone.is_err().then_some(Either::Left(first));
    let others = others
        .iter_mut()
        .map(|member| Either::Right(member.answers()));
    let mut calls: FuturesUnordered<_> = first.into_iter().chain(others).collect();
    let somebody = async {
        while let Some(answered) = calls.next().await {
            if answered {
                return true;
            }
        }
        false
    };
    tokio::time::timeout(
        round_trips.longest_timeout(RESPONSE_TIMEOUT - FAN_OUT_DELAY),
        somebody,
    )
    .await
    .unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A member that answers at once, or never.
    struct Fake(bool);

    #[async_trait::async_trait(?Send)]
    impl Connection for Fake {
        async fn answers(&mut self) -> bool {
            self.0 || std::future::pending().await
        }

        fn is_throttled(&self) -> bool {
            false
        }

        fn failure(&self) -> Option<howdah_core::leader_failure::LeaderFailure> {
            None
        }

        fn is_taken(&self) -> bool {
            false
        }

        async fn beats(&mut self) -> bool {
            false
        }
    }

    fn member(answers: bool) -> Box<dyn Connection> {
        Box::new(Fake(answers))
    }

    #[tokio::test(start_paused = true)]
    async fn one_member_that_answers_is_enough_whoever_is_asked_first() {
        let mut members = [member(false), member(true), member(false)];
        for _ in 0..members.len() {
            assert!(any_member_answers(&mut members, &RoundTrips::default()).await);
            members.rotate_left(1);
        }
        let mut silent = [member(false), member(false)];
        assert!(!any_member_answers(&mut silent, &RoundTrips::default()).await);
        assert!(!any_member_answers(&mut [], &RoundTrips::default()).await);
    }
}

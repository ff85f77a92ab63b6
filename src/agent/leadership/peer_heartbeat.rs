//! Checks, while this node leads, that at least one other member is reachable. That is cheap while one is: it sends a heartbeat every second over a
//! persistent connection, or answers requests, as Patroni's members do.
//!
//! This module only listens. The core decides what silence means (`ha::isolation`).

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::Either;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;

use crate::clock;
use crate::peers::persistent::MonitoredPeer;
use crate::peers::{Client, ExpectedIdentity};
use crate::types::Moment;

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
pub(in crate::agent) struct PeerHeartbeat {
    targets: watch::Sender<Vec<(ExpectedIdentity, String)>>,
    round: watch::Receiver<Round>,
}

impl PeerHeartbeat {
    pub(in crate::agent) fn new(client: Client) -> Self {
        let (targets, asked) = watch::channel(Vec::new());
        let (sender, round) = watch::channel(Round::default());
        tokio::spawn(listen(client, asked, sender));
        PeerHeartbeat { targets, round }
    }

    /// Sets the members to listen to. With an empty list, the task is idle.
    pub(in crate::agent) fn listen_to(&self, targets: Vec<(ExpectedIdentity, String)>) {
        self.targets.send_if_modified(|now| {
            let changed = *now != targets;
            *now = targets;
            changed
        });
    }

    /// When another member was last heard.
    pub(in crate::agent) fn heard(&self) -> Option<Moment> {
        self.round.borrow().heard
    }

    pub(in crate::agent) fn is_silent(&self) -> bool {
        self.round.borrow().silent
    }

    /// Resolves when all other members fall silent.
    pub(in crate::agent) async fn fell_silent(&mut self) {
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
    pub(in crate::agent) async fn silence(&self) {
        let mut round = self.round.clone();
        if round.wait_for(|round| round.silent).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

async fn listen(
    client: Client,
    mut targets: watch::Receiver<Vec<(ExpectedIdentity, String)>>,
    round: watch::Sender<Round>,
) {
    let mut members: VecDeque<MonitoredPeer> = VecDeque::new();
    let mut beats = clock::beats();
    loop {
        let Ok(others) = targets.has_changed() else {
            return;
        };
        if others || members.is_empty() {
            let now = targets.borrow_and_update().clone();
            members = now
                .iter()
                .map(|(member, api_url)| MonitoredPeer::new(client.only(member.clone()), api_url))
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
            answered = any_member_answers(members.make_contiguous()) => answered,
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
            if !answered || !falls_silent(&mut members[0], &round).await {
                beats.tick().await;
            }
        };
        tokio::select! {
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
async fn falls_silent(member: &mut MonitoredPeer, round: &watch::Sender<Round>) -> bool {
    while let Ok(beats) = tokio::time::timeout(HEARTBEAT_TIMEOUT, member.beats()).await {
        if !beats {
            return false;
        }
        round.send_if_modified(|round| {
            round.heard = Some(clock::now());
            false
        });
    }
    true
}

/// Whether any member gives any answer. Another process at a member's address does not count. The first member is asked alone for a while, which is
/// usually enough.
async fn any_member_answers(members: &mut [MonitoredPeer]) -> bool {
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
    tokio::time::timeout(RESPONSE_TIMEOUT - FAN_OUT_DELAY, somebody)
        .await
        .unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::peers::ClientSettings;

    async fn converse(mut stream: TcpStream, answers: bool) {
        let mut question = [0; 1024];
        while stream.read(&mut question).await.is_ok_and(|read| read > 0) {
            if answers {
                let answer = b"HTTP/1.1 200 OK\r\n\r\n";
                stream.write_all(answer).await.unwrap();
            }
        }
    }

    /// Starts a fake member that reads every request, and replies if `answers` is set.
    async fn member(answers: bool) -> MonitoredPeer {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/patroni", listener.local_addr().unwrap());
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                tokio::spawn(converse(stream, answers));
            }
        });
        let client = Client::new(&ClientSettings::default()).unwrap();
        MonitoredPeer::new(client, &url)
    }

    #[tokio::test]
    async fn one_member_that_answers_is_enough_whoever_is_asked_first() {
        let mut members = [member(false).await, member(true).await, member(false).await];
        for _ in 0..members.len() {
            assert!(any_member_answers(&mut members).await);
            members.rotate_left(1);
        }
        let mut silent = [member(false).await, member(false).await];
        assert!(!any_member_answers(&mut silent).await);
        assert!(!any_member_answers(&mut []).await);
    }
}

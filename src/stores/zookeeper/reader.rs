//! The session that only reads and watches. It pings as long as this process lives, which is harmless because it owns no key.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use howdah_core::cluster::Cluster;
use howdah_core::types::Moment;
use howdah_member::dcs::Timings;
use howdah_member::dcs::keys::{self, MEMBERS};
use howdah_support::clock;
use tokio::sync::{mpsc, oneshot, watch};

use super::connection::{Connection, ConnectionLost, NotConnected, Servers};
use super::proto::{Code, Reply, Request, Session};
use crate::calls::SharedTimings;
use crate::copy::{self, Contents, KeyCache, Stored, heartbeat};

/// A read request for the reader: its deadline, and the channel for the result or the error.
pub(super) type ReadRequest = (Moment, ReplyChannel);

pub(super) enum ReplyChannel {
    Cluster(oneshot::Sender<Result<Cluster, String>>),
    /// Every Citus group.
    Groups(oneshot::Sender<Result<BTreeMap<u32, Cluster>, String>>),
}

impl ReplyChannel {
    /// Replies with an error. The caller may already have given up.
    fn fail(self, detail: String) {
        let _gone = match self {
            ReplyChannel::Cluster(answer) => answer.send(Err(detail)).is_err(),
            ReplyChannel::Groups(answer) => answer.send(Err(detail)).is_err(),
        };
    }
}

/// The task that reads and watches, on its own session. A new session costs nothing, so it never tries to resume an old one.
pub(super) struct Reader {
    pub(super) servers: Arc<Servers>,
    pub(super) copy: Arc<KeyCache>,
    /// The cluster's path, without a trailing slash.
    pub(super) base: String,
    /// The path above all Citus groups, without a trailing slash.
    pub(super) above_groups: String,
    /// Whether to watch. A client that reads only once, such as ctl, never turns it on.
    pub(super) watches: watch::Receiver<bool>,
    pub(super) timings: Arc<SharedTimings>,
}

/// Every key of a cluster that is not a member's.
const DOCUMENTS: [&str; 12] = [
    "leader",
    "initialize",
    "config",
    "status",
    "sync",
    "failover",
    "history",
    "failsafe",
    "tenure",
    "primaries",
    "api_key",
    "optime/leader",
];

/// A failed read is not retried if less than this time is left.
const MIN_TIME_FOR_RETRY: Duration = Duration::from_millis(200);

impl Reader {
    /// Serves read requests until their channel is closed.
    pub(super) async fn run(self, mut asked: mpsc::Receiver<ReadRequest>) {
        let mut restarted = false;
        let mut waiting = None;
        while self
            .serve(&mut asked, &mut waiting, restarted)
            .await
            .is_some()
        {
            self.copy.set_alive(false);
            restarted = true;
        }
    }

    /// Runs one connection from start to end. Returns `None` if the request channel is closed. A request that is still in `waiting` at the end is
    /// served by the next connection.
    async fn serve(
        &self,
        asked: &mut mpsc::Receiver<ReadRequest>,
        waiting: &mut Option<ReadRequest>,
        restarted: bool,
    ) -> Option<()> {
        let mut watches = self.watches.clone();
        // A watching reader connects at once. Otherwise it waits for the first request.
        if waiting.is_none() && !*watches.borrow_and_update() {
            tokio::select! {
                next = asked.recv() => *waiting = Some(next?),
                begun = watches.changed() => begun.ok()?,
            }
        }
        let Timings { ttl, retry_timeout } = self.timings.get();
        let time_limit = retry_timeout;
        let deadline = waiting
            .as_ref()
            .map_or_else(|| clock::now() + time_limit, |(deadline, _)| *deadline);
        let timeout = i32::try_from(ttl.as_millis()).unwrap_or(i32::MAX);
        let fresh = Session::fresh(timeout);
        let connecting = self.servers.connect(&fresh, 0, deadline);
        let mut connection = match self.await_connection(asked, connecting).await? {
            Ok(connection) => connection,
            Err(detail) => {
                if let Some((_, answer)) = waiting.take() {
                    answer.fail(detail);
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
                return Some(());
            }
        };
        let mut first = restarted;
        if waiting.is_none() {
            match self
                .read(&mut connection, clock::now() + time_limit / 2)
                .await
            {
                Ok(_) => self.copy.set_alive(true),
                Err(lost) => {
                    tracing::debug!(
                        server = connection.address(),
                        "cannot read from zookeeper: {}",
                        lost.0
                    );
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    return Some(());
                }
            }
        }
        if std::mem::take(&mut first) {
            self.copy.announce();
        }
        loop {
            if let Some((deadline, answer)) = waiting.take() {
                // Use only half of the time, so that another server can be tried if this one is silent.
                let half = clock::now() + clock::now().until(deadline) / 2;
                if let Err((lost, answer)) = self.answer(&mut connection, half, answer).await {
                    if clock::now().until(deadline) < MIN_TIME_FOR_RETRY {
                        answer.fail(lost.0);
                    } else {
                        *waiting = Some((deadline, answer));
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                    return Some(());
                }
                if self.watches() {
                    self.copy.set_alive(true);
                }
            }
            let timings = self.timings.get();
            let mut begins = false;
            tokio::select! {
                next = asked.recv() => *waiting = Some(next?),
                begun = watches.changed() => {
                    begun.ok()?;
                    begins = true;
                }
                heard = connection.listen() => {
                    if let Err(lost) = heard {
                        tracing::debug!(server = connection.address(), "zookeeper: {}", lost.0);
                        return Some(());
                    }
                }
                () = tokio::time::sleep(heartbeat(timings.ttl)) => {
                    let ping = connection.exchange(&[Request::Ping]);
                    let time_limit = timings.retry_timeout / 4;
                    if !matches!(tokio::time::timeout(time_limit, ping).await, Ok(Ok(_))) {
                        return Some(());
                    }
                    self.copy.set_alive(true);
                }
            }
            if self.watches() && (begins || connection.take_fired()) {
                let deadline = clock::now() + timings.retry_timeout / 2;
                if self.read(&mut connection, deadline).await.is_err() {
                    return Some(());
                }
                self.copy.set_alive(true);
            }
        }
    }

    fn watches(&self) -> bool {
        *self.watches.borrow()
    }

    /// Waits for a connection. If connecting fails, all queued requests get that error. Returns `None` if the request channel is closed.
    async fn await_connection(
        &self,
        asked: &mut mpsc::Receiver<ReadRequest>,
        connecting: impl Future<Output = Result<Connection, NotConnected>>,
    ) -> Option<Result<Connection, String>> {
        let outcome = connecting.await.map_err(|failure| match failure {
            NotConnected::Expired => "the server refuses a new session".to_owned(),
            NotConnected::Unreachable(detail) => detail,
        });
        if let Err(detail) = &outcome {
            while let Ok((deadline, answer)) = asked.try_recv() {
                let _ = deadline;
                answer.fail(detail.clone());
            }
        }
        (!asked.is_closed()).then_some(outcome)
    }

    /// Does the requested read and replies. If the read fails, returns the unanswered request with the error.
    async fn answer(
        &self,
        connection: &mut Connection,
        deadline: Moment,
        answer: ReplyChannel,
    ) -> Result<(), (ConnectionLost, ReplyChannel)> {
        match answer {
            ReplyChannel::Cluster(answer) => match self.read(connection, deadline).await {
                Ok(cluster) => {
                    let _ = answer.send(Ok(cluster));
                    Ok(())
                }
                Err(lost) => Err((lost, ReplyChannel::Cluster(answer))),
            },
            ReplyChannel::Groups(answer) => match self.read_groups(connection, deadline).await {
                Ok(groups) => {
                    let _ = answer.send(Ok(groups));
                    Ok(())
                }
                Err(lost) => Err((lost, ReplyChannel::Groups(answer))),
            },
        }
    }

    /// Reads the Citus groups one after another, syncing with ZooKeeper's leader for each.
    async fn read_groups(
        &self,
        connection: &mut Connection,
        deadline: Moment,
    ) -> Result<BTreeMap<u32, Cluster>, ConnectionLost> {
        let reading = async {
            let above = &self.above_groups;
            let list = Request::Children {
                path: above.clone(),
                watch: false,
            };
            let sync = Request::Sync {
                path: above.clone(),
            };
            let answers = connection.exchange(&[sync, list]).await?;
            let names = match answers.get(1) {
                Some((_, Ok(Reply::Children(names)))) => names.clone(),
                Some((_, Err(Code::NoNode))) => Vec::new(),
                other => return Err(unexpected(connection, other)),
            };
            let mut contents = Contents::new();
            for name in names {
                if keys::split_group(&format!("{name}/")).is_none() {
                    continue;
                }
                let group = format!("{above}/{name}");
                let (found, _, _) = self.once(connection, &group, false).await?;
                contents.extend(
                    found
                        .into_iter()
                        .map(|(key, stored)| (format!("{name}/{key}"), stored)),
                );
            }
            Ok(copy::assemble_groups(&contents))
        };
        match tokio::time::timeout(clock::now().until(deadline), reading).await {
            Ok(read) => read,
            Err(_) => Err(ConnectionLost("no answer in time".to_owned())),
        }
    }

    /// Reads all of the cluster's keys after syncing with ZooKeeper's leader, and updates the copy.
    async fn read(
        &self,
        connection: &mut Connection,
        deadline: Moment,
    ) -> Result<Cluster, ConnectionLost> {
        let begun = self.copy.mark();
        let reading = self.consistent(connection);
        let (contents, zxid) =
            match tokio::time::timeout(clock::now().until(deadline), reading).await {
                Ok(read) => read?,
                Err(_) => {
                    return Err(ConnectionLost(format!(
                        "{}: no answer in time",
                        connection.address()
                    )));
                }
            };
        let cluster = copy::assemble(&contents);
        let index = u64::try_from(zxid).unwrap_or(0);
        self.copy.replace(contents, index, Some(begun));
        Ok(cluster)
    }

    /// Repeats the read until nothing changes during a pass, or until two passes in a row find the same leader key.
    async fn consistent(
        &self,
        connection: &mut Connection,
    ) -> Result<(Contents, i64), ConnectionLost> {
        let mut before: Option<(Contents, i64)> = None;
        loop {
            let (contents, first, last) = self.once(connection, &self.base, self.watches()).await?;
            let settled = before
                .as_ref()
                .is_some_and(|(before, _)| before.get("leader") == contents.get("leader"));
            if first == last || settled {
                return Ok((contents, first));
            }
            before = Some((contents, first));
        }
    }

    /// Reads a cluster's keys in one pass. Returns them with the server's zxid before and after the pass.
    async fn once(
        &self,
        connection: &mut Connection,
        base: &str,
        watch: bool,
    ) -> Result<(Contents, i64, i64), ConnectionLost> {
        let at = |relative: &str| format!("{base}/{relative}");
        let members = at(MEMBERS.trim_end_matches('/'));
        let children = |path: &str| Request::Children {
            path: path.to_owned(),
            watch,
        };
        // Also watch the lists of children, because `Get` cannot watch a key that does not exist.
        let lists = [
            Request::Sync {
                path: base.to_owned(),
            },
            Request::Exists {
                path: base.to_owned(),
                watch,
            },
            children(base),
            children(&members),
        ];
        let answers = connection.exchange(&lists).await?;
        let first = answers.get(1).map_or(0, |(zxid, _)| *zxid);
        let mut names: Vec<String> = DOCUMENTS.iter().map(|name| (*name).to_owned()).collect();
        match answers.get(3) {
            Some((_, Ok(Reply::Children(found)))) => {
                names.extend(found.iter().map(|name| format!("{MEMBERS}{name}")));
            }
            Some((_, Err(Code::NoNode))) => {}
            other => return Err(unexpected(connection, other)),
        }
        let reads: Vec<Request> = names
            .iter()
            .map(|name| Request::Get {
                path: at(name),
                watch,
            })
            .collect();
        let answers = connection.exchange(&reads).await?;
        let last = answers.last().map_or(first, |(zxid, _)| *zxid);
        let mut contents = Contents::new();
        for (name, answer) in names.into_iter().zip(answers) {
            match answer {
                (_, Ok(Reply::Data(value, stat))) => {
                    let stored = Stored {
                        value,
                        revision: u64::try_from(stat.changed).unwrap_or(0),
                        session: (stat.owner != 0).then(|| stat.owner.to_string()),
                    };
                    contents.insert(name, stored);
                }
                (_, Err(Code::NoNode)) => {}
                other => return Err(unexpected(connection, Some(&other))),
            }
        }
        Ok((contents, first, last))
    }
}

fn unexpected(
    connection: &Connection,
    answer: Option<&super::connection::Response>,
) -> ConnectionLost {
    let detail = match answer {
        Some((_, Err(code))) => format!("{code:?}"),
        other => format!("an unexpected answer: {other:?}"),
    };
    ConnectionLost(format!("{}: {detail}", connection.address()))
}

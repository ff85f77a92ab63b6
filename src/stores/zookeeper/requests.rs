//! Single requests, and how the outcome of an unanswered write is found out.

use howdah_core::cluster::Leader;
use howdah_core::types::{Moment, Revision};
use howdah_support::clock;
use tokio::sync::MutexGuard;

use super::super::copy::Stored;
use super::connection::Response;
use super::proto::{ANY_VERSION, Code, Request, Stat};
use super::{Failure, Owner, Zookeeper, found, index};
use crate::calls::{MIN_STEP_TIMEOUT, read_in_time};

impl Zookeeper {
    /// Sends requests on the owner's session and returns one answer for each.
    pub(super) async fn ask(
        &self,
        deadline: Moment,
        owner: &mut Owner,
        requests: &[Request],
    ) -> Result<Vec<Response>, Failure> {
        if owner.connection.is_none() {
            self.reopen(deadline, owner).await?;
        }
        let Some(connection) = &mut owner.connection else {
            return Err(Failure::Unreachable(self.error("not connected")));
        };
        // Reserve some time for reading back.
        let left = clock::now().until(deadline);
        let time_limit = left.saturating_sub(MIN_STEP_TIMEOUT).max(left / 2);
        let exchange = tokio::time::timeout(time_limit, connection.exchange(requests));
        let detail = match exchange.await {
            Ok(Ok(answers)) => {
                let gone = |code: &Code| matches!(code, Code::SessionExpired);
                let moved = |code: &Code| matches!(code, Code::SessionMoved | Code::AuthFailed);
                let codes = || {
                    answers
                        .iter()
                        .filter_map(|(_, answer)| answer.as_ref().err())
                };
                if codes().any(gone) {
                    owner.connection = None;
                    owner.session = None;
                    return Err(Failure::SessionGone);
                }
                if codes().any(moved) {
                    owner.connection = None;
                    return Err(Failure::Ambiguous(self.error("the session has moved")));
                }
                let newest = answers.iter().map(|(zxid, _)| *zxid).max();
                owner.seen = owner.seen.max(newest.unwrap_or(0));
                return Ok(answers);
            }
            Ok(Err(lost)) => format!("{}: {}", connection.address(), lost.0),
            Err(_) => format!("{}: no answer in time", connection.address()),
        };
        owner.connection = None;
        Err(Failure::Ambiguous(self.error(detail)))
    }

    /// Sends one request. Returns the zxid of the change that it made or saw, and the answer.
    pub(super) async fn one(
        &self,
        deadline: Moment,
        owner: &mut Owner,
        request: Request,
    ) -> Result<Response, Failure> {
        let mut answers = self.ask(deadline, owner, &[request]).await?;
        answers
            .pop()
            .ok_or_else(|| Failure::Ambiguous(self.error("no answer")))
    }

    /// Reads a node after syncing with ZooKeeper's leader.
    pub(super) async fn get(
        &self,
        deadline: Moment,
        owner: &mut Owner,
        path: &str,
    ) -> Result<Option<(String, Stat)>, Failure> {
        let requests = [
            Request::Sync {
                path: path.to_owned(),
            },
            Request::Get {
                path: path.to_owned(),
                watch: false,
            },
        ];
        // A read changes nothing, so it is retried once if the connection breaks.
        let mut answers = match self.ask(deadline, owner, &requests).await {
            Err(Failure::Ambiguous(_)) => self.ask(deadline, owner, &requests).await?,
            other => other?,
        };
        found(answers.pop())
    }

    /// Reads a node after a transaction that a majority of the servers must confirm.
    ///
    /// A ZooKeeper leader that is cut off keeps reopening sessions and answering `Sync` for up to half a `tickTime` after the next leader has
    /// restarted every session's timeout. A transaction needs the majority even if it changes nothing. So its answer proves that the client was heard
    /// before any later leader took over.
    pub(super) async fn confirmed(
        &self,
        deadline: Moment,
        owner: &mut Owner,
        path: &str,
    ) -> Result<Option<(String, Stat)>, Failure> {
        let path = path.to_owned();
        let check = Request::Check {
            path: path.clone(),
            version: ANY_VERSION,
        };
        let requests = [
            Request::Multi(vec![check]),
            Request::Get { path, watch: false },
        ];
        let mut answers = self.ask(deadline, owner, &requests).await?;
        found(answers.pop())
    }

    pub(super) async fn read_back(
        &self,
        deadline: Moment,
        owner: &mut Owner,
        path: &str,
    ) -> Option<Option<(String, Stat)>> {
        read_in_time(deadline, self.get(deadline, owner, path)).await
    }

    pub(super) fn create_request(&self, path: &str, data: &str, ephemeral: bool) -> Request {
        Request::Create {
            path: path.to_owned(),
            data: data.to_owned(),
            ephemeral,
            acl: self.acl.clone(),
        }
    }

    /// Creates a node, its parents first where they are missing.
    pub(super) async fn create(
        &self,
        deadline: Moment,
        owner: &mut Owner,
        path: &str,
        data: &str,
        ephemeral: bool,
    ) -> Result<Response, Failure> {
        let node = self.create_request(path, data, ephemeral);
        let answer = self.one(deadline, owner, node.clone()).await?;
        if !matches!(answer, (_, Err(Code::NoNode))) {
            return Ok(answer);
        }
        let parents: Vec<Request> = path
            .match_indices('/')
            .skip(1)
            .filter_map(|(at, _)| path.get(..at))
            .map(|parent| self.create_request(parent, "", false))
            .collect();
        for (_, answer) in self.ask(deadline, owner, &parents).await? {
            if let Err(code @ (Code::NoAuth | Code::Other(_))) = answer {
                return Ok((0, Err(code)));
            }
        }
        self.one(deadline, owner, node).await
    }

    /// Renews the owner's session, or opens a longer one if `ttl` was raised. If the servers allow none that long, the old session stays,
    /// and the call fails, so that the leader key is neither taken nor renewed on it.
    pub(super) async fn renewed(&self, deadline: Moment) -> Result<MutexGuard<'_, Owner>, Failure> {
        let mut owner = self.owner.lock().await;
        self.reopen(deadline, &mut owner).await?;
        let ttl = i32::try_from(self.timings.get().ttl.as_millis()).unwrap_or(i32::MAX);
        let known = owner.session.as_ref().map_or(0, |it| it.timeout);
        let allowed = owner
            .connection
            .as_ref()
            .map_or(0, |it| it.session().timeout);
        if known < ttl && ttl <= allowed {
            let old = owner.session.take();
            owner.previous.extend(old.map(|session| session.id));
            self.reopen(deadline, &mut owner).await?;
        }
        self.long_enough(&owner)?;
        Ok(owner)
    }

    /// Records this node's own write in the copy.
    pub(super) fn note(&self, relative: &str, value: &str, session: i64, zxid: i64) {
        let stored = Stored {
            value: value.to_owned(),
            revision: index(zxid),
            session: (session != 0).then(|| session.to_string()),
        };
        self.copy.wrote(relative, Some(stored), index(zxid));
    }

    /// Returns the node's version if its revision is still `at`. A recreated node starts with the same version numbers, so the zxid of its last
    /// change is compared first. Only a node that is recreated between this check and the following write could be mistaken for the old one.
    pub(super) async fn version_at(
        &self,
        deadline: Moment,
        owner: &mut Owner,
        path: &str,
        at: Revision,
    ) -> Result<Option<i32>, Failure> {
        let found = self.get(deadline, owner, path).await?;
        Ok(found
            .filter(|(_, stat)| index(stat.changed) == at.0)
            .map(|(_, stat)| stat.version))
    }

    /// Returns the transaction steps that delete the leader key, or `None` if the key has changed since the snapshot `leader`.
    pub(super) async fn removal(
        &self,
        deadline: Moment,
        owner: &mut Owner,
        leader: &Leader,
    ) -> Result<Option<Vec<Request>>, Failure> {
        // The holder's session may end at any moment, and another member's new leader node would have the same version. But the holder's member node
        // ends with that session too, so a transaction that also checks that node fails if it comes too late.
        let member = self.keys.member(&leader.name);
        let guard = self.get(deadline, owner, &member).await?;
        let path = self.keys.leader();
        let Some((name, held)) = self.get(deadline, owner, &path).await? else {
            return Ok(None);
        };
        let session = (held.owner != 0).then(|| held.owner.to_string());
        let unchanged = index(held.changed) == leader.revision.0;
        if !unchanged || name != leader.name.as_str() || session != leader.session {
            return Ok(None);
        }
        let guard = guard.filter(|(_, stat)| stat.owner == held.owner);
        let check = guard.map(|(_, stat)| Request::Check {
            path: member,
            version: stat.version,
        });
        let delete = Request::delete(&path, held.version);
        Ok(Some(check.into_iter().chain([delete]).collect()))
    }
}

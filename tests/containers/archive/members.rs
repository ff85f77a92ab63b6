//! What happens to the members: a standby that streams takes over, and all volumes are lost.

use std::fs;
use std::path::PathBuf;

use serde_json::json;
use testkit::members::Member as _;

use crate::ask::{Checked, rows, run, within};
use crate::cluster::Node;
use crate::history::{RepositoryFault, Step};
use crate::model::read;
use crate::site::Site;

/// Makes `node` the third node of the store, which has no PostgreSQL.
pub(crate) fn make_witness(node: &mut Node) {
    node.environment = node.variables();
    node.program = Some(
        [env!("CARGO_BIN_EXE_howdah"), "raft-controller"]
            .map(PathBuf::from)
            .into(),
    );
}

impl Site {
    /// The leader, and the standby if there is one.
    pub(crate) fn members(&self) -> &[Node] {
        &self.cluster.nodes[..self.cluster.nodes.len().min(2)]
    }

    /// Waits until a member takes writes, and makes it the first.
    pub(crate) fn find_leader(&mut self) -> Checked<()> {
        let leader = within(self.time_limit, "a member takes writes", || {
            self.members().iter().position(|node| rows(node).is_some())
        })?;
        self.cluster.nodes.swap(0, leader);
        Ok(())
    }

    /// Waits until the standby, if there is one, streams and has the leader's rows and WAL.
    pub(crate) fn await_standby(&self) -> Checked<()> {
        let Some(standby) = self.members().get(1) else {
            return Ok(());
        };
        let end = run(self.node(), &["SELECT pg_current_wal_lsn()"])?;
        let asked = format!(
            "SELECT string_agg(v::text, ',') FROM kept HAVING pg_last_wal_replay_lsn() >= '{end}'"
        );
        within(
            self.time_limit,
            "the standby streams and has the leader's rows",
            || {
                let is_known = self
                    .node()
                    .ask("GET", "/cluster", "")?
                    .1
                    .contains("streaming");
                (is_known
                    && standby.streams()
                    && Some(read(&run(standby, &[&asked]).ok()?)) == rows(self.node()))
                .then_some(())
            },
        )
    }

    /// Does an operator's duty after a clone, because a member keeps only one former data directory.
    pub(crate) fn delete_unrewindable(&self) {
        let kept = self
            .members()
            .iter()
            .map(|it| it.dir.join("data.unrewindable"));
        for kept in kept.filter(|it| it.exists()) {
            std::fs::remove_dir_all(kept).unwrap();
        }
    }

    /// Has the standby take over. Everything that waited for the archive then must get there.
    pub(crate) fn new_leader(&mut self, is_lost: bool, lags: bool) -> Checked<()> {
        self.await_standby()?;
        let lags = lags && self.is_healthy();
        if lags {
            self.await_no_backup()?;
            self.archive_all()?;
            self.repositories[0].harm(RepositoryFault::ReadOnly);
        }
        for step in [
            Step::Write(1),
            Step::Switch,
            Step::Write(1),
            Step::Switch,
            Step::Write(1),
        ] {
            self.take(step)?;
        }
        self.await_standby()?;
        let waiting = "SELECT string_agg(left(name, 24), ' ') FROM pg_ls_dir('pg_wal/archive_status') AS name WHERE name ~ '^[0-9A-F]{24}[.]ready$'";
        let waiting = run(self.node(), &[waiting])?;
        // A standby that was cloned while the archive was behind has never had the WAL from before.
        if !lags
            && waiting
                .split_whitespace()
                .any(|name| !self.members()[1].data().join("pg_wal").join(name).exists())
        {
            self.say("keeps its leader, which alone has WAL that the archive lacks");
            return Ok(());
        }
        self.owed
            .extend(waiting.split_whitespace().map(str::to_owned));
        let before = self.model.last().seen.rows.clone();
        if is_lost {
            let old = &mut self.cluster.nodes[0];
            old.kill();
            fs::remove_dir_all(old.data()).unwrap();
            // Without data it gives the leader key up, so nobody waits for the long lease to end.
            old.start();
        } else {
            let request = json!({"leader": self.node().name, "candidate": self.members()[1].name})
                .to_string();
            within(self.time_limit, "a switchover begins", || {
                let is_done = self
                    .node()
                    .ask("POST", "/switchover", &request)
                    .is_some_and(|(status, _)| status == 200);
                (is_done || self.members()[1].is_primary()).then_some(())
            })?;
        }
        self.cluster.nodes.swap(0, 1);
        self.goes_on_with(&before, &before)?;
        self.mark(&[])?;
        self.say(if is_lost {
            "has lost its leader"
        } else {
            "has switched over"
        });
        if lags {
            self.repositories[0].mend();
        }
        match self.is_healthy() {
            true => self.archive_all(),
            false => Ok(()),
        }
    }

    /// Loses everything but the repositories. The members start with the variables that they have always had.
    pub(crate) fn lose_everything(&mut self) -> Checked<()> {
        self.await_no_backup()?;
        self.archive_all()?;
        let before = self.model.last().seen.rows.clone();
        // A standby would take over from a leader that is killed first.
        self.cluster.nodes.iter_mut().rev().for_each(Node::kill);
        for node in &mut self.cluster.nodes {
            for entry in fs::read_dir(&node.dir).unwrap().map(Result::unwrap) {
                let name = entry.file_name().into_string().unwrap();
                if !["volume", "programs", "versions", "log"]
                    .iter()
                    .any(|start| name.starts_with(start))
                {
                    fs::remove_dir_all(entry.path())
                        .or_else(|_| fs::remove_file(entry.path()))
                        .unwrap();
                }
            }
            node.start();
        }
        self.find_leader()?;
        self.goes_on_with(&before, &before)?;
        self.mark(&[])?;
        self.say("is back after the loss of every volume");
        Ok(())
    }
}

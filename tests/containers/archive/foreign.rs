//! Other writers with the cluster's data: a copy of a disk, a standby that is promoted by hand, and the cluster itself after a return to snapshots.
//!
//! The model never learns of their rows, so the usual rules say that no restore may give one, or lack one of the cluster's.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;
use testkit::members::Member as _;

use crate::ask::{Checked, backups, look, rows, run, within};
use crate::cluster::{Cluster, Node, as_database_user, give};
use crate::history::{CopyStore, RepositoryFault, Step};
use crate::repository::New;
use crate::site::{Site, keep_backups, small};
use crate::template::copy;

/// What another writer does to the data. No history writes that many rows.
const SPOIL: [&str; 3] = [
    "DELETE FROM kept",
    "INSERT INTO kept VALUES (1000000)",
    "SELECT pg_switch_wal()",
];
const WAITING: &str =
    "SELECT count(*) FROM pg_ls_dir('pg_wal/archive_status') AS name WHERE name LIKE '%.ready'";

/// The directories that a member has on its volume.
fn volume(dir: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(dir)
        .unwrap()
        .map(|it| PathBuf::from(it.unwrap().file_name()));
    entries.filter(|it| {
        ["data", "data.pgbackrest", "howdah.raft"]
            .iter()
            .any(|name| it == Path::new(name))
    })
}

/// Copies the volume of each running node at one instant.
fn snapshot(nodes: &[Node], place: impl Fn(&Node) -> PathBuf) {
    // A process may start another just before it is stopped.
    for node in nodes.iter().chain(nodes) {
        node.signal_all(Signal::STOP);
    }
    for node in nodes {
        let to = place(node);
        fs::create_dir_all(&to).unwrap();
        volume(&node.dir).for_each(|name| copy(&node.dir.join(&name), &to.join(&name)));
        // On another host, or after a boot, the process in this file does not exist.
        let _ = fs::remove_file(to.join("data/postmaster.pid"));
    }
    for node in nodes {
        node.signal_all(Signal::CONT);
    }
}

impl Site {
    /// Starts a copy of the leader's disk with the same repositories, lets both write, and ends the copy.
    pub(crate) fn copy_disk(&mut self, store: CopyStore) -> Checked<()> {
        self.await_no_backup()?;
        self.archive_all()?;
        let mut staging = Cluster::prepare(if store == CopyStore::ContinuedAlone {
            3
        } else {
            1
        });
        let node = &mut staging.nodes[0];
        // A store that was copied while it had a leader would lead the copy to its original.
        let stops = matches!(store, CopyStore::Copied | CopyStore::MountedLate);
        if stops {
            self.cluster.nodes[0].stop();
        }
        snapshot(&self.members()[..1], |_| node.dir.clone());
        if stops {
            self.cluster.nodes[0].start();
            self.await_writes()?;
        }
        let shared = self.node().environment.clone().into_iter();
        (node.environment).extend(shared.filter(|(name, _)| !name.starts_with("PATRONI_RAFT")));
        "copy".clone_into(&mut node.name);
        small(node);
        let mount_points: Vec<PathBuf> = (0..self.repositories.len())
            .map(|it| node.dir.join(format!("share{it}")))
            .collect();
        match store {
            CopyStore::Copied => {}
            CopyStore::MountedLate => keep_backups(node, &mount_points),
            CopyStore::New => {
                fs::remove_dir_all(node.dir.join("howdah.raft")).unwrap();
                fs::write(node.data().join("standby.signal"), "").unwrap();
                give(&node.data().join("standby.signal"));
            }
            CopyStore::ContinuedAlone => {
                let mut command = Command::new(env!("CARGO_BIN_EXE_howdah"));
                command
                    .args(["ctl", "continue-alone", "--force"])
                    .env_clear()
                    .envs(node.variables());
                let output = as_database_user(command.current_dir(&node.dir))
                    .output()
                    .unwrap();
                assert!(output.status.success(), "{output:?}");
            }
        }
        node.start();
        let with_log = |late| format!("{late}\n{}", node.log());
        within(self.time_limit, "the copy takes writes", || rows(node)).map_err(with_log)?;
        if store == CopyStore::MountedLate {
            self.mount_late(node, &mount_points).map_err(with_log)?;
        }
        self.take(Step::Write(1))?;
        run(node, &SPOIL)?;
        within(
            self.time_limit,
            "the copy has archived or says why not",
            || {
                let told = backups(node);
                let is_presumed = told["trouble"]
                    .as_str()
                    .is_some_and(|it| it.contains("is a copy"));
                (run(node, &[WAITING]).ok()? == "0" || told["contested"] == true || is_presumed)
                    .then_some(())
            },
        )
        .map_err(with_log)?;
        self.say(&format!("has had a copy whose store is {store:?}"));
        self.is_all_restored()
    }

    /// Puts the repositories in the place of those that the copy has begun, and waits until it has seen them.
    fn mount_late(&self, copy: &Node, mount_points: &[PathBuf]) -> Checked<()> {
        within(self.time_limit, "the copy has its own backups", || {
            let told = backups(copy);
            (told["backups"].as_array()?.len() == mount_points.len()
                && told["running"].is_null()
                && run(copy, &[WAITING]).ok()? == "0")
                .then_some(())
        })?;
        for (mount_point, repository) in mount_points.iter().zip(&self.repositories) {
            fs::rename(mount_point, mount_point.with_extension("hidden")).unwrap();
            std::os::unix::fs::symlink(&repository.dir, mount_point).unwrap();
        }
        within(self.time_limit, "the copy is refused the stanza", || {
            (backups(copy)["contested"] == true).then_some(())
        })
    }

    /// Promotes the standby behind its agent's back, which notices only after the server has tried to archive.
    pub(crate) fn promote_by_hand(&mut self) -> Checked<()> {
        self.await_standby()?;
        self.archive_all()?;
        let standby = &self.members()[1];
        standby.signal(Signal::STOP);
        run(
            standby,
            &[
                &[
                    "SELECT pg_stat_reset_shared('archiver')",
                    "SELECT pg_promote()",
                ][..],
                &SPOIL,
            ]
            .concat(),
        )?;
        let has_tried = format!("SELECT failed_count > 0 OR ({WAITING}) = 0 FROM pg_stat_archiver");
        within(
            self.time_limit,
            "the promoted standby tries to archive",
            || (run(standby, &[&has_tried]).ok()? == "t").then_some(()),
        )?;
        standby.signal(Signal::CONT);
        self.say("has had a standby promoted by hand");
        self.is_all_restored()?;
        self.await_standby()
    }

    /// Takes all hosts back to snapshots from before their last archived rows. With `is_blind`, the repositories are away until the cluster has
    /// written again.
    pub(crate) fn revert(&mut self, is_blind: bool) -> Checked<()> {
        self.await_no_backup()?;
        self.archive_all()?;
        self.take(Step::Write(1))?;
        self.await_standby()?;
        // An earlier restore may have had the standby cloned.
        self.delete_unrewindable();
        let (from, then) = (self.model.all().end - 1, self.model.last().seen.clone());
        snapshot(&self.cluster.nodes, |node| node.dir.join("snapshot"));
        for _ in 0..3 {
            self.take(Step::Write(1))?;
            self.archive_all()?;
        }
        let archived = self.model.last().seen.rows.clone();
        self.cluster.nodes.iter_mut().rev().for_each(Node::kill);
        for repository in self.repositories.iter_mut().filter(|_| is_blind) {
            repository.harm(RepositoryFault::Away);
        }
        for node in &mut self.cluster.nodes {
            let snapshot = node.dir.join("snapshot");
            for name in volume(&snapshot) {
                fs::remove_dir_all(node.dir.join(&name)).unwrap();
                fs::rename(snapshot.join(&name), node.dir.join(&name)).unwrap();
            }
            node.start();
        }
        self.find_leader()?;
        self.goes_on_with(&then.rows, &archived)?;
        let seen = look(self.node(), &[])?;
        self.model.fail_over(from, seen);
        self.say("is back at its snapshots");
        self.take(Step::Write(1))?;
        self.take(Step::Switch)?;
        self.repositories.iter_mut().for_each(|it| it.mend());
        self.may_have_fork |= is_blind;
        // A list that was read before the new timeline has arrived cannot show the gap. `read_at` is the end of a reading, so only the third
        // one that is seen is sure to have begun later.
        let mut readings = BTreeSet::new();
        within(
            self.time_limit,
            "archiving and backups go on after the return to snapshots",
            || {
                rows(self.node())?;
                let is_archived = look(self.node(), &[]).ok()?.timeline > then.timeline
                    && run(self.node(), &[WAITING]).ok()? == "0";
                let told = backups(self.node());
                if is_archived {
                    readings.insert(told["read_at"].as_str()?.to_owned());
                }
                let is_fresh = is_archived && readings.len() >= 3;
                let is_whole = told["gaps"]
                    .as_array()?
                    .iter()
                    .all(|gap| gap["needs_backup"] == false);
                (is_fresh && is_whole && told["running"].is_null() && told["trouble"].is_null())
                    .then_some(())
            },
        )?;
        // A standby that starts after the repositories are back replays the abandoned history, and keeps that data aside. It keeps only one such
        // directory, so an operator has to delete it before the next.
        self.await_standby()?;
        if is_blind {
            self.delete_unrewindable();
        }
        self.has_its_backups(New::Any)?;
        self.is_all_restored()
    }

    fn is_all_restored(&mut self) -> Checked<()> {
        self.take(Step::Write(1))?;
        self.archive_all()?;
        let rows = self.model.last().seen.rows.clone();
        crate::rules::a_copy_has(self, 0..self.repositories.len(), None, &rows)
    }
}

mod tests {
    use std::time::Duration;

    use crate::history::{CopyStore, History, Step};
    use crate::planted::history;
    use crate::template::Template;

    fn keeps_the_rules(step: Step, has_standby: bool) {
        let steps = [Step::Write(1), step, Step::Write(1)];
        let history = History {
            has_standby,
            ..history(None, &steps, Duration::from_secs(120))
        };
        crate::run(&Template::whole(), &history, 0).unwrap_or_else(|broken| panic!("{broken}"));
    }

    #[test]
    fn a_copy_that_continues_alone_leaves_the_archive_alone() {
        keeps_the_rules(Step::CopyDisk(CopyStore::ContinuedAlone), true);
    }

    #[test]
    fn a_copy_of_a_single_server_leaves_the_archive_alone() {
        keeps_the_rules(Step::CopyDisk(CopyStore::Copied), false);
    }

    #[test]
    fn a_standby_that_is_promoted_by_hand_archives_nothing() {
        keeps_the_rules(Step::PromoteByHand, true);
    }

    #[test]
    fn reverted_hosts_replay_the_archive() {
        keeps_the_rules(Step::Revert { is_blind: false }, true);
    }

    #[test]
    fn reverted_hosts_that_have_written_leave_their_timeline() {
        keeps_the_rules(Step::Revert { is_blind: true }, true);
    }

    #[test]
    fn a_copy_that_gets_the_repository_late_leaves_the_archive_alone() {
        keeps_the_rules(Step::CopyDisk(CopyStore::MountedLate), false);
    }
}

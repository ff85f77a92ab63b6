//! The cluster whose archive is tested: its real members and repositories, and the model that follows it.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use testkit::members::Member as _;

use crate::ask::{Checked, backups, look, rows, run, within, written};
use crate::cluster::{Cluster, Node, PROGRAMS, as_database_user, give};
use crate::history::{Fault, History, RepositoryFault, Step};
use crate::model::{Model, Rows, shown};
use crate::repository::{New, Repository, replace};
use crate::small::Small;
use crate::template::{Template, place};

/// Settings that minimize PostgreSQL's use of memory, disk and CPU.
const SMALL: &str = "fsync: 'off', shared_buffers: 1MB, min_wal_size: 2MB, max_wal_size: 8MB, autovacuum: 'off', jit: 'off', \
    dynamic_shared_memory_type: mmap";

/// The real pgBackRest. A wrapper earlier in the member's `PATH` may shadow it.
const PGBACKREST: &str = "/usr/bin/pgbackrest";

/// How many rows are written during a backup or a restore. A backup takes a second or two.
pub(crate) const WRITES_MEANWHILE: usize = 6;

/// Configures a member and its PostgreSQL to use few resources.
pub(crate) fn small(node: &mut Node) {
    let parameters = format!(
        "{{unix_socket_directories: '{}', {SMALL}}}",
        node.dir.display()
    );
    for (name, value) in [
        ("PATRONI_POSTGRESQL_LOCAL_PARAMETERS", parameters.as_str()),
        // The lease is long, so that a busy machine does not make the member lose it.
        (
            "PATRONI_BOOTSTRAP_DCS",
            "{ttl: 60, loop_wait: 10, retry_timeout: 20}",
        ),
        // The default nightly schedule could start a backup that the history does not expect.
        ("PATRONI_BACKUP_SCHEDULE", "0 0 1 1 *"),
    ] {
        node.environment.insert(name.to_owned(), value.to_owned());
    }
}

/// Configures a member to back up to these repositories.
pub(crate) fn keep_backups(node: &mut Node, repositories: &[PathBuf]) {
    let name = "PATRONI_BACKUP_REPOSITORY".to_owned();
    let first = repositories[0].display().to_string();
    node.environment.insert(name, first);
    if let Some(second) = repositories.get(1) {
        second_repository(node, second);
    }
}

/// Adds a second repository, which is configured through pgBackRest's own variables.
pub(crate) fn second_repository(node: &mut Node, dir: &Path) {
    let dir = dir.display().to_string();
    for (name, value) in [("TYPE", "posix"), ("PATH", &dir), ("BUNDLE", "y")] {
        let name = format!("PGBACKREST_REPO2_{name}");
        node.environment.insert(name, value.to_owned());
    }
}

/// Picks the element at `choice` modulo the length, or `None` from an empty slice.
pub(crate) fn pick<T: Clone>(all: &[T], choice: u64) -> Option<T> {
    let at = usize::try_from(choice % u64::try_from(all.len().max(1)).unwrap()).unwrap();
    all.get(at).cloned()
}

/// The cluster under test, with its repositories and its model.
pub(crate) struct Site {
    pub(crate) cluster: Cluster,
    pub(crate) repositories: Vec<Repository>,
    pub(crate) model: Model,
    /// How many full backups are kept.
    pub(crate) keep: Option<usize>,
    /// The marks of the old version that a new cluster must still be able to restore.
    pub(crate) offered_before_upgrade: Vec<usize>,
    /// The segments that waited for the archive when the leader changed.
    pub(crate) owed: Vec<String>,
    /// The directory of the wrappers that all members find first.
    programs: PathBuf,
    /// The number of the last row that was written.
    last: u32,
    /// The timeout for each wait.
    pub(crate) time_limit: Duration,
    /// Rows that may or may not have been committed, because the server was stopped during the insert.
    pub(crate) unsure: Rows,
    /// Whether a step that may use the repositories began while one had a fault. A backup may then be overdue.
    backup_overdue: bool,
    /// The cluster has written on an earlier state of itself without seeing its archive.
    pub(crate) may_have_fork: bool,
    /// A readable log of the steps, for the failure report.
    pub(crate) told: Vec<String>,
}

impl Site {
    /// Starts a member from a copy of the template.
    pub(crate) fn start(template: &Template, history: &History) -> Checked<Site> {
        let mut cluster = Cluster::prepare(if history.has_standby { 3 } else { 1 });
        let node = &mut cluster.nodes[0];
        let mut mounted: Vec<Box<dyn std::any::Any>> = Vec::new();
        for repository in 0..history.repositories {
            let place = place(&node.dir, repository);
            let harm = RepositoryFault::Full;
            if history
                .steps
                .contains(&Step::RepositoryFault { repository, harm })
            {
                fs::create_dir(&place).unwrap();
                mounted.push(Box::new(Small::mount(&place, "size=32m,mode=700")));
            }
        }
        let (seen, dirs) = template.copy_to(node, history.repositories);
        small(node);
        keep_backups(node, &dirs);
        if history.has_unrelated {
            crate::aging::add_unrelated_repository(node);
        }
        if history.has_upgrades() {
            crate::upgrades::install(node);
        }
        let mut set = |name: &str, value: String| {
            node.environment.insert(name.to_owned(), value);
        };
        let programs = node.dir.join("programs");
        set("PATRONI_BACKUP_RESTORE_IF_LOST", "on".to_owned());
        set("PATH", format!("{}:/usr/bin:/bin", programs.display()));
        if let Some(Fault::Postgres(script)) = history.fault {
            for program in fs::read_dir(PROGRAMS).unwrap() {
                let program = program.unwrap();
                fs::create_dir_all(&programs).unwrap();
                symlink(program.path(), programs.join(program.file_name())).unwrap();
            }
            replace(&programs, &Path::new(PROGRAMS).join("postgres"), script);
            set("PATRONI_POSTGRESQL_BIN_DIR", programs.display().to_string());
        }
        if history.asynchronous {
            set("PGBACKREST_ARCHIVE_ASYNC", "y".to_owned());
        }
        if let Some(keep) = history.keep {
            set("PATRONI_BACKUP_KEEP", keep.to_string());
            set("PATRONI_BACKUP_KEEP_DAYS", "0".to_owned());
        }
        if let [first, second, witness] = &mut cluster.nodes[..] {
            // Both have the same data, and the election decides which one leads.
            copy(&first.data(), &second.data());
            let shared = first
                .environment
                .iter()
                .filter(|(name, _)| !name.starts_with("PATRONI_RAFT"));
            second
                .environment
                .extend(shared.map(|(name, value)| (name.clone(), value.clone())));
            small(second);
            if history.has_upgrades() {
                crate::upgrades::install(second);
            }
            crate::members::make_witness(witness);
        }
        cluster.nodes.iter_mut().for_each(Node::start);
        cluster.mounted = mounted;
        let mut site = Site {
            cluster,
            repositories: dirs.into_iter().map(Repository::with).collect(),
            model: Model::begin(seen),
            keep: history.keep,
            offered_before_upgrade: Vec::new(),
            owed: Vec::new(),
            programs: programs.clone(),
            last: 0,
            time_limit: history.time_limit,
            unsure: Rows::new(),
            backup_overdue: false,
            may_have_fork: false,
            told: Vec::new(),
        };
        site.find_leader()?;
        site.mark(&[])?;
        within(site.time_limit, "the repository is known", || {
            backups(site.node())["earliest"].is_string().then_some(())
        })?;
        if let Some(Fault::Pgbackrest(script)) = history.fault {
            replace(&programs, Path::new(PGBACKREST), script);
        }
        Ok(site)
    }

    pub(crate) fn node(&self) -> &Node {
        &self.cluster.nodes[0]
    }

    /// Whether no repository has an injected fault.
    pub(crate) fn is_healthy(&self) -> bool {
        self.repositories.iter().all(Repository::is_healthy)
    }

    pub(crate) fn say(&mut self, what: &str) {
        let seen = &self.model.last().seen;
        let line = format!(
            "{what:<60} {} on {}, 0/{:X}: {}",
            written(seen.at),
            seen.timeline,
            seen.position,
            shown(&seen.rows)
        );
        self.told.push(line);
    }

    pub(crate) fn await_writes(&self) -> Checked<Rows> {
        within(self.time_limit, "the cluster takes writes", || {
            rows(self.node())
        })
    }

    /// Runs `statements`, and records the resulting state in the model.
    pub(crate) fn mark(&mut self, statements: &[&str]) -> Checked<()> {
        let seen = look(self.node(), statements)?;
        self.model.go_on(seen);
        Ok(())
    }

    pub(crate) fn next_row(&mut self) -> u32 {
        self.last += 1;
        self.last
    }

    fn write(&mut self, count: u32) -> Checked<()> {
        let rows = (0..count).map(|_| self.next_row());
        let inserts = rows.map(|row| format!("INSERT INTO kept VALUES ({row})"));
        let inserts: Vec<String> = inserts.collect();
        let inserts: Vec<&str> = inserts.iter().map(String::as_str).collect();
        self.mark(&inserts)
    }

    /// Performs one step, and checks and records its result.
    pub(crate) fn take(&mut self, step: Step) -> Checked<()> {
        let is_quick = matches!(step, Step::Write(_) | Step::Name | Step::Switch);
        self.backup_overdue |= !self.is_healthy() && !is_quick;
        match step {
            Step::Write(count) => {
                self.write(count)?;
                self.say("writes");
            }
            Step::Name => {
                let name = format!("after {}", self.last);
                let make = format!("SELECT pg_create_restore_point('{name}')");
                self.mark(&[&make])?;
                self.say(&format!("makes the restore point {name:?}"));
                self.model.name(name);
            }
            Step::Switch => {
                run(self.node(), &["SELECT pg_switch_wal()"])?;
                self.say("switches the segment");
            }
            Step::Backup { full } => self.back_up(full)?,
            Step::Switchover => {
                let before = self.model.last().seen.rows.clone();
                self.cluster.nodes[0].stop();
                self.cluster.nodes[0].start();
                self.goes_on_with(&before, &before)?;
                self.mark(&[])?;
                self.say("goes on after a stop");
            }
            Step::Failover { lost } => self.fail_over(lost)?,
            Step::NewLeader { is_lost, lags } => self.new_leader(is_lost, lags)?,
            Step::LoseEverything => self.lose_everything()?,
            Step::CopyDisk(store) => self.copy_disk(store)?,
            Step::PromoteByHand => self.promote_by_hand()?,
            Step::Revert { is_blind } => self.revert(is_blind)?,
            Step::StrayPartial => self.archive_a_partial()?,
            Step::Restore(choice) => self.restore_in_place(choice)?,
            Step::Undo => self.undo()?,
            Step::ReturnToKept => self.return_to_kept_backup()?,
            Step::CopyRepositories(choice) => self.copy_repositories(choice)?,
            Step::Upgrade(end) => self.upgrade(end)?,
            Step::RepositoryFault { repository, harm } => {
                self.repositories[repository].harm(harm);
                if harm == RepositoryFault::Slow {
                    replace(&self.programs, Path::new(PGBACKREST), "sleep 0.5");
                }
                self.say(&format!("has repository {} {harm:?}", repository + 1));
            }
            Step::Mend => self.mend()?,
        }
        Ok(())
    }

    /// Repairs the repositories, waits until the pending WAL is archived, and makes a backup if one may be overdue.
    fn mend(&mut self) -> Checked<()> {
        self.repositories.iter_mut().for_each(Repository::mend);
        let slow = self.programs.join("pgbackrest");
        if slow.exists() {
            fs::remove_file(slow).unwrap();
        }
        self.say("has repositories that are well");
        self.archive_all()?;
        if std::mem::take(&mut self.backup_overdue) {
            self.make_backup("", New::Any)?;
        }
        self.say("has archived everything");
        Ok(())
    }

    /// Waits until the cluster takes writes, and checks that it has all rows of `least` and none outside `most`.
    pub(crate) fn goes_on_with(&mut self, least: &Rows, most: &Rows) -> Checked<()> {
        let rows = self.await_writes()?;
        match least.is_subset(&rows) && rows.is_subset(most) {
            true => Ok(()),
            false => Err(format!(
                "the cluster went on with {} instead of {} to {}",
                shown(&rows),
                shown(least),
                shown(most)
            )),
        }
    }

    /// Simulates a failover to a standby that has the current state, after the primary wrote `lost` more rows. The standby recovers those that were
    /// archived, and the rest are lost.
    fn fail_over(&mut self, lost: u32) -> Checked<()> {
        let standby = self.node().dir.join("standby");
        self.cluster.nodes[0].kill();
        let from = self.model.all().end - 1;
        let least = self.model.last().seen.rows.clone();
        copy(&self.node().data(), &standby);
        self.cluster.nodes[0].start();
        self.goes_on_with(&least, &least)?;
        self.take(Step::Write(lost))?;
        let most = self.model.last().seen.rows.clone();
        self.cluster.nodes[0].kill();
        let data = self.node().data();
        fs::remove_dir_all(&data).unwrap();
        fs::rename(&standby, &data).unwrap();
        fs::write(data.join("standby.signal"), "").unwrap();
        give(&data.join("standby.signal"));
        self.cluster.nodes[0].start();
        self.goes_on_with(&least, &most)?;
        let seen = look(self.node(), &[])?;
        self.model.fail_over(from, seen);
        self.say("fails over to a standby that was behind");
        Ok(())
    }

    fn archive_a_partial(&mut self) -> Checked<()> {
        let current = "SELECT pg_walfile_name(pg_current_wal_insert_lsn())";
        let segment = run(self.node(), &[current])?;
        let (dir, data) = (&self.node().dir, self.node().data());
        let partial = dir.join(format!("{segment}.partial"));
        copy(&data.join("pg_wal").join(&segment), &partial);
        let configuration = dir.join("data.pgbackrest/pgbackrest.conf");
        let mut push = Command::new(PGBACKREST);
        push.arg(format!("--config={}", configuration.display()))
            .args(["--stanza=demo", "archive-push"])
            .arg(&partial)
            .current_dir(data);
        assert!(as_database_user(&mut push).status().unwrap().success());
        self.say(&format!("finds {segment}.partial in the archive"));
        Ok(())
    }

    /// Makes a backup while rows are written, and waits for it.
    fn back_up(&mut self, full: bool) -> Checked<()> {
        let body = if full { r#"{"type": "full"}"# } else { "" };
        if self.is_healthy() {
            self.make_backup(body, New::Exactly(1))?;
            self.say("has made a backup");
        } else {
            let answer = self.node().ask("POST", "/backup", body);
            let (status, text) = answer.ok_or("no answer to a backup")?;
            let well = || self.repositories.iter().filter(|it| it.is_healthy());
            within(
                self.time_limit,
                "the repository that is well has a backup",
                || well().all(|it| it.news() > 0).then_some(()),
            )
            .map_err(|late| format!("{late}: {status} {text}"))?;
            self.await_no_backup()?;
            self.say(&format!("was asked for a backup: {status} {text}"));
        }
        Ok(())
    }

    fn make_backup(&mut self, body: &str, new: New) -> Checked<()> {
        let mut answer = String::new();
        let begun = within(self.time_limit, "a backup begins", || {
            let (status, text) = self.node().ask("POST", "/backup", body)?;
            answer = text;
            (status == 202).then_some(())
        });
        begun.map_err(|late| format!("{late}: {answer}"))?;
        self.await_backups(new)
    }

    /// Keeps writing until each repository has a new backup, then checks the backups.
    pub(crate) fn await_backups(&mut self, new: New) -> Checked<()> {
        let mut written = 0;
        let mut broken = None;
        within(self.time_limit, "a backup is complete", || {
            if written < WRITES_MEANWHILE {
                written += 1;
                broken = self.write(1).err();
            }
            let is_there = self.repositories.iter().all(|it| it.news() > 0);
            let is_over = is_there && backups(self.node())["running"].is_null();
            (is_over || broken.is_some()).then_some(())
        })?;
        broken.map_or(Ok(()), Err)?;
        self.has_its_backups(new)
    }

    /// Waits until no backup is being made.
    pub(crate) fn await_no_backup(&self) -> Checked<()> {
        within(self.time_limit, "the member rests", || {
            let told = backups(self.node());
            (told.is_object() && told["running"].is_null()).then_some(())
        })
    }

    /// Checks that the repositories have the expected backups, and that the member lists the same ones.
    pub(crate) fn has_its_backups(&mut self, new: New) -> Checked<()> {
        let keep = self.keep;
        let mut looks = self.repositories.iter_mut().map(|it| it.look(keep, new));
        looks.try_for_each(|look| look)?;
        let told = backups(self.node());
        let listed = told["backups"].as_array().ok_or("no backups are told")?;
        let label = |made: &serde_json::Value| made["label"].as_str().unwrap().to_owned();
        let earlier = told["earlier"]
            .as_array()
            .into_iter()
            .flatten()
            .flat_map(|part| part["backups"].as_array().unwrap());
        let mut listed: Vec<String> = listed.iter().chain(earlier).map(label).collect();
        listed.sort();
        let mut there = self.known_backups();

        there.sort();
        match listed == there {
            true => Ok(()),
            false => Err(format!(
                "the member tells of the backups {listed:?}, and there are {there:?}"
            )),
        }
    }

    pub(crate) fn known_backups(&self) -> Vec<String> {
        let known = self.repositories.iter().flat_map(Repository::known);
        known.cloned().collect()
    }

    /// Waits until all WAL written so far is archived, whichever member has written it.
    pub(crate) fn archive_all(&mut self) -> Checked<()> {
        let waiting = "SELECT count(*) FROM pg_ls_dir('pg_wal/archive_status') AS name WHERE name ~ '[.](ready|inherited)$'";
        // Commit once more, because recovery only recognizes a target time by the first commit after it.
        let end = ["SELECT txid_current()", "SELECT pg_switch_wal()"];
        run(self.node(), &end)?;
        within(self.time_limit, "all WAL is archived", || {
            (run(self.node(), &[waiting]).ok()? == "0").then_some(())
        })?;
        let owed = std::mem::take(&mut self.owed);
        within(
            self.time_limit,
            &format!("the archive has the last leader's {owed:?}"),
            || {
                self.repositories
                    .iter()
                    .all(|it| it.has_segments(&owed))
                    .then_some(())
            },
        )
    }
}

fn copy(from: &Path, to: &Path) {
    let mut copying = Command::new("cp");
    let status = copying.arg("-a").arg(from).arg(to).status();
    assert!(status.unwrap().success());
}

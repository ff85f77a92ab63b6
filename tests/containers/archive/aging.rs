//! What happens to a repository over the years: backups expire beside a kept one, it is copied, and another cluster has used its stanza's name.

use std::path::Path;
use std::process::Command;

use serde_json::json;
use testkit::members::Member as _;

use crate::ask::{Checked, within};
use crate::cluster::{Node, PROGRAMS, as_database_user};
use crate::history::Step;
use crate::repository::New;
use crate::site::Site;

/// Gives the member one more repository, whose stanza has another cluster's data.
pub(crate) fn add_unrelated_repository(node: &mut Node) {
    let script = format!(
        "{PROGRAMS}/initdb -N unrelated && pgbackrest --no-config --stanza=demo --repo1-path=$PWD/volume-unrelated --pg1-path=$PWD/unrelated \
         --lock-path=$PWD/unrelated --log-level-file=off --no-online stanza-create && rm -r unrelated"
    );
    shell(&node.dir, &script);
    let path = node.dir.join("volume-unrelated").display().to_string();
    node.environment
        .insert("PGBACKREST_REPO3_PATH".to_owned(), path);
}

fn shell(dir: &Path, script: &str) {
    let mut shell = Command::new("sh");
    let output = as_database_user(shell.args(["-c", script]).current_dir(dir))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

impl Site {
    /// Keeps a backup until the WAL and the history files after it have expired, restores it in place, and undoes that.
    pub(crate) fn return_to_kept_backup(&mut self) -> Checked<()> {
        self.insist("/backup", r#"{"type": "full"}"#)?;
        within(self.time_limit, "the backup is complete", || {
            self.repositories
                .iter()
                .all(|it| it.news() > 0)
                .then_some(())
        })?;
        self.await_no_backup()?;
        self.has_its_backups(New::Exactly(1))?;
        let (kept, rows) = (
            self.model.all().end - 1,
            self.model.last().seen.rows.clone(),
        );
        let label = self.repositories[0].keep_last();
        self.insist("/keep_backup", &json!({"backup": label}).to_string())?;
        for _ in 0..2 {
            self.take(match self.members().len() {
                1 => Step::Failover { lost: 1 },
                _ => Step::NewLeader {
                    is_lost: false,
                    lags: false,
                },
            })?;
        }
        let expired = kept + 1..self.model.all().end;
        for _ in 0..self.keep.unwrap() {
            self.take(Step::Backup { full: true })?;
        }
        self.go_back(&json!({"target_backup": label}), kept, &rows)?;
        self.take(Step::Write(1))?;
        self.await_standby()?;
        if self.offered()?.iter().any(|it| expired.contains(it)) {
            return Err("a moment is offered whose WAL has expired".to_owned());
        }
        self.take(Step::Undo)?;
        // The standby has been cloned, because the WAL after the kept backup is gone. It keeps only one former directory.
        self.await_standby()?;
        self.delete_unrewindable();
        Ok(())
    }

    fn insist(&self, path: &str, body: &str) -> Checked<()> {
        within(self.time_limit, &format!("POST {path} is accepted"), || {
            (self.node().ask("POST", path, body)?.0 < 300).then_some(())
        })
    }

    /// Gives every file the present time after a restore, as a copy of the repository has.
    pub(crate) fn copy_repositories(&mut self, choice: u64) -> Checked<()> {
        self.take(Step::Restore(choice))?;
        let at = within(
            self.time_limit,
            "a moment after the restore is offered",
            || {
                self.take(Step::Write(1)).ok()?;
                self.offered()
                    .ok()?
                    .pop()
                    .filter(|it| it + 1 == self.model.all().end)
            },
        )?;
        self.take(Step::Write(1))?;
        self.archive_all()?;
        for repository in &self.repositories {
            shell(&repository.dir, "find . -type f -exec touch -c {} +");
        }
        self.say("has copies of its repositories");
        let (time, rows) = (self.restore_spec(at, 2), self.model.rows_then(at).clone());
        crate::rules::a_copy_has(self, 0..self.repositories.len(), Some(&time), &rows)
    }
}

mod tests {
    use std::time::Duration;

    use crate::history::{History, Step};
    use crate::planted::history;
    use crate::template::Template;

    fn keeps_the_rules(steps: &[Step], change: impl FnOnce(&mut History)) {
        let steps = [&[Step::Write(1)], steps, &[Step::Write(1)]].concat();
        let mut history = history(None, &steps, Duration::from_secs(120));
        change(&mut history);
        crate::run(&Template::whole(), &history, 0).unwrap_or_else(|broken| panic!("{broken}"));
    }

    #[test]
    fn a_kept_backup_is_restored_after_its_own_history_file_has_expired() {
        let switchover = Step::NewLeader {
            is_lost: false,
            lags: false,
        };
        keeps_the_rules(&[switchover, Step::ReturnToKept], |it| {
            (it.keep, it.has_standby) = (Some(1), true)
        });
    }

    #[test]
    fn a_copied_repository_beside_an_unrelated_one_restores_everything() {
        keeps_the_rules(&[Step::CopyRepositories(2), Step::LoseEverything], |it| {
            it.has_unrelated = true
        });
    }
}

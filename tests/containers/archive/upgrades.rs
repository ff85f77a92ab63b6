//! Major upgrades that succeed and that fail. They need a second version of PostgreSQL, which the image has.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use serde_json::{Value, json};
use testkit::members::Member as _;

use crate::ask::{Checked, backups, run, within};
use crate::cluster::{Node, PROGRAMS};
use crate::history::Upgrade;
use crate::repository::{New, replace};
use crate::site::Site;

/// The image's own major version.
fn newer() -> String {
    std::env::var("PG_MAJOR").unwrap()
}

fn installed_newer_programs() -> PathBuf {
    format!("/usr/lib/postgresql/{}/bin", newer()).into()
}

fn newer_programs(node: &Node) -> PathBuf {
    node.dir.join("versions/newer/bin")
}

/// Gives the member both versions in its own directories, so that `pg_upgrade` can be replaced with a wrapper.
pub(crate) fn install(node: &mut Node) {
    let (older, newer) = (node.dir.join("versions/older/bin"), newer_programs(node));
    for (from, to) in [
        (PROGRAMS.into(), &older),
        (installed_newer_programs(), &newer),
    ] {
        fs::create_dir_all(to).unwrap();
        for program in fs::read_dir(from).unwrap().map(Result::unwrap) {
            symlink(program.path(), to.join(program.file_name())).unwrap();
        }
    }
    let name = "PATRONI_POSTGRESQL_BIN_DIR".to_owned();
    node.environment.insert(name, older.display().to_string());
}

impl Site {
    /// Runs an upgrade. Checks that the cluster keeps its rows however the upgrade ends, and has a backup before it and after a successful one.
    pub(crate) fn upgrade(&mut self, end: Upgrade) -> Checked<()> {
        let real = installed_newer_programs().join("pg_upgrade");
        let fault = match end {
            Upgrade::Succeeds => String::new(),
            Upgrade::FailsEarly => "exit 1".to_owned(),
            Upgrade::FailsLate => format!(r#"{} "$@"; exit 1"#, real.display()),
        };
        let script = format!(r#"case "$*" in *--check*|*--version*) ;; *) {fault} ;; esac"#);
        replace(&newer_programs(self.node()), &real, &script);
        let (rows, offered) = (self.model.last().seen.rows.clone(), self.offered()?);
        self.await_standby()?;
        let logged = self.node().log().len();
        let report = self.await_upgrade()?;
        self.goes_on_with(&rows, &rows)?;
        self.mark(&[])?;
        self.say(&format!("has had an upgrade: {end:?}"));
        let version = run(self.node(), &["SHOW server_version"])?;
        let succeeds = end == Upgrade::Succeeds;
        if version.starts_with(&newer()) != succeeds || report["failed"].is_null() != succeeds {
            return Err(format!("the upgrade left version {version}: {report}"));
        }
        if self.node().log()[logged..].contains("WAL could not be archived") {
            return Err("the archive lacks the last WAL before the upgrade".to_owned());
        }
        if !succeeds {
            return self.has_its_backups(New::Exactly(1));
        }
        self.model.upgrade();

        // With a retention limit, later backups expire those of the old version.
        if self.keep.is_none() {
            self.offered_before_upgrade = offered;
        }
        within(self.time_limit, "the new version has its backups", || {
            let told = backups(self.node());
            let is_upgraded =
                self.keep.is_some() || told["earlier"].as_array()?.len() == self.repositories.len();
            let fresh = told["backups"].as_array()?.iter().filter(|it| {
                !self
                    .known_backups()
                    .contains(&it["label"].as_str().unwrap().to_owned())
            });
            let fresh = fresh.count() == self.repositories.len()
                && told["backups"].as_array()?.len() == self.repositories.len();
            (is_upgraded && fresh && told["running"].is_null()).then_some(())
        })?;
        // A retention limit may expire the backup before the upgrade at once.
        self.has_its_backups(if self.keep.is_none() {
            New::Exactly(2)
        } else {
            New::Any
        })
    }

    fn await_upgrade(&self) -> Checked<Value> {
        let last = || {
            let (_, body) = self.node().ask("GET", "/upgrade", "")?;
            Some(serde_json::from_str::<Value>(&body).ok()?["upgrade"].take())
        };
        let before = within(self.time_limit, "the last upgrade is reported", last)?;
        let request = json!({"to": newer()}).to_string();
        let answer = self.node().ask("POST", "/upgrade", &request);
        let (status, text) = answer.ok_or("no answer to an upgrade")?;
        if status != 202 {
            return Err(format!("the upgrade is refused: {status} {text}"));
        }
        within(self.time_limit, "the upgrade ends", || {
            let report = last().filter(|it| it["since"] != before["since"])?;
            let is_over =
                report["failed"].is_string() || report["seconds_without_writes"].is_number();
            is_over.then_some(report)
        })
    }
}

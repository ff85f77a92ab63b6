//! The starting point of every history: a data directory with an empty table, and two repositories with a first backup. They are made once and
//! copied, because `initdb` and a first backup cost more than most of what follows.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, Weak};

use crate::ask::{Checked, Seen, backups, look, rows, until};
use crate::cluster::{Cluster, Node, PROGRAMS, as_database_user, give};
use crate::site::{keep_backups, small};

/// Dropping the template databases makes every backup and every copy smaller.
const DROP_TEMPLATES: &str = "UPDATE pg_database SET datistemplate = false\nDROP DATABASE template0\nDROP DATABASE template1\n";
/// Recent minor releases give each column an option that an early minor release of a later major version rejects in an upgrade.
const CREATE_TABLE: &str = "CREATE TABLE kept (v int PRIMARY KEY)\nUPDATE pg_attribute SET attoptions = NULL WHERE attrelid = 'kept'::regclass\n";

/// How many repositories a cluster has at most.
const REPOSITORIES: usize = 2;

/// The files of a stopped member, and its state.
pub(crate) struct Template {
    dir: tempfile::TempDir,
    /// The state when the member first took writes, without waiting for the first backup.
    seen: Seen,
}

impl Template {
    /// Returns the template that concurrent tests share, and creates it if none is in use.
    pub(crate) fn shared() -> Arc<Template> {
        static MADE: Mutex<Weak<Template>> = Mutex::new(Weak::new());
        let mut made = MADE.lock().unwrap();
        made.upgrade().unwrap_or_else(|| {
            let template =
                Arc::new(Template::make(&[DROP_TEMPLATES, CREATE_TABLE].concat()).unwrap());
            // These histories begin with repositories as older releases leave them.
            for number in 0..REPOSITORIES {
                let stanza = place(template.dir.path(), number).join("repository/archive/demo");
                let mut entries = fs::read_dir(stanza).unwrap().map(|it| it.unwrap().path());
                fs::remove_file(
                    entries
                        .find(|it| it.is_dir())
                        .unwrap()
                        .join("howdah-owner.json"),
                )
                .unwrap();
            }
            *made = Arc::downgrade(&template);
            template
        })
    }

    /// Creates a template that keeps the template databases, which `pg_upgrade` and `pg_rewind` need, and has a role for standbys.
    pub(crate) fn whole() -> Template {
        Template::make(&[CREATE_TABLE, "CREATE ROLE replicator LOGIN REPLICATION\n"].concat())
            .unwrap()
    }

    fn make(statements: &str) -> Checked<Template> {
        let mut cluster = Cluster::prepare(1);
        let node = &mut cluster.nodes[0];
        initdb(&node.data(), statements);
        let dirs = (0..REPOSITORIES).map(|number| {
            let place = place(&node.dir, number);
            let dir = place.join("repository");
            fs::create_dir_all(&dir).unwrap();
            give(&place);
            give(&dir);
            dir
        });
        let dirs: Vec<PathBuf> = dirs.collect();
        small(node);
        keep_backups(node, &dirs);
        node.start();
        let node = &cluster.nodes[0];
        until("the template takes writes", || rows(node))?;
        let seen = look(node, &[])?;
        until("the template has its backups", || {
            let told = backups(node);
            let is_complete = told["backups"].as_array()?.len() == REPOSITORIES;
            (is_complete && told["running"].is_null()).then_some(())
        })?;
        cluster.nodes[0].stop();
        let dir = tempfile::Builder::new().prefix("howdah-archive-").tempdir();
        let dir = dir.unwrap();
        let node = &cluster.nodes[0].dir;
        copy(&node.join("data"), &dir.path().join("data"));
        for number in 0..REPOSITORIES {
            copy(&place(node, number), &place(dir.path(), number));
        }
        Ok(Template { dir, seen })
    }

    /// Copies the template's files to `node`. Returns the initial state and the repositories' paths.
    pub(crate) fn copy_to(&self, node: &Node, repositories: usize) -> (Seen, Vec<PathBuf>) {
        let from = self.dir.path();
        copy(&from.join("data"), &node.dir.join("data"));
        let dirs = (0..repositories).map(|number| {
            let to = place(&node.dir, number);
            copy(&place(from, number), &to);
            to.join("repository")
        });
        (self.seen.clone(), dirs.collect())
    }
}

/// The directory that holds a repository, like the mount point of a volume.
pub(crate) fn place(dir: &Path, number: usize) -> PathBuf {
    dir.join(format!("volume{}", number + 1))
}

/// Copies the contents of `from` into `to`, which may already exist.
pub(crate) fn copy(from: &Path, to: &Path) {
    let mut copying = Command::new("cp");
    let status = copying.args(["-a", "-T"]).arg(from).arg(to).status();
    assert!(status.unwrap().success());
}

fn initdb(data: &Path, statements: &str) {
    let mut initdb = Command::new(format!("{PROGRAMS}/initdb"));
    initdb
        .args(["--no-sync", "--username=postgres", "--auth=trust"])
        .args(["--no-locale", "--encoding=UTF8", "--wal-segsize=1", "-D"])
        .arg(data)
        .stdout(Stdio::null());
    assert!(as_database_user(&mut initdb).status().unwrap().success());
    // Single-user mode would give the table an OID of the system's range, which `pg_upgrade` cannot carry over.
    let mut reset = Command::new(format!("{PROGRAMS}/pg_resetwal"));
    reset
        .arg("--next-oid=20000")
        .arg(data)
        .stdout(Stdio::null());
    assert!(as_database_user(&mut reset).status().unwrap().success());
    let mut server = Command::new(format!("{PROGRAMS}/postgres"));
    server
        .args(["--single", "-F", "-c", "log_checkpoints=off", "-D"])
        .arg(data)
        .arg("postgres")
        .stdin(Stdio::piped())
        .stdout(Stdio::null());
    let mut server = as_database_user(&mut server).spawn().unwrap();
    let mut input = server.stdin.take().unwrap();
    input.write_all(statements.as_bytes()).unwrap();
    drop(input);
    assert!(server.wait().unwrap().success());
}

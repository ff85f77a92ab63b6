//! Stands in for PostgreSQL's programs, users' scripts and the source of a clone. A fault can strike before each file that they write.

use std::cell::RefCell;
use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use rustix::io::Errno;

use super::layouts::{CONTROL, Data, KEY, Machine, TABLESPACE};
use super::{faults, power};
use crate::directory::{disk, name_of};
use crate::test_hooks::{HOOKS, Hooks, Program};

const CONTROL_DATA: &str = "Database system identifier: 1234567890\nDatabase cluster state: shut down\nLatest checkpoint location: 0/1000028\n\
    Latest checkpoint's REDO location: 0/1000028\nLatest checkpoint's TimeLineID: 1\nBytes per WAL segment: 16777216\n";

thread_local! {
    static MACHINE: RefCell<Option<Machine>> = const { RefCell::new(None) };
}

pub(super) fn install(machine: &Machine) {
    MACHINE.set(Some(machine.clone()));
    HOOKS.set(Some(Hooks {
        before_call: faults::before_call,
        run,
        ask_source,
    }));
}

fn machine() -> Machine {
    MACHINE.with_borrow(|it| it.clone().unwrap())
}

/// The source has the same tablespace, on another machine.
fn ask_source(statement: &str) -> Vec<Vec<Option<String>>> {
    let place = machine()
        .tablespace
        .filter(|_| statement.contains("pg_tablespace"));
    let row = |place: PathBuf| vec![Some("16384".to_owned()), Some(place.display().to_string())];
    place.map(row).into_iter().collect()
}

fn run(command: &Command) -> Program {
    let name = name_of(command.get_program().as_ref()).into_owned();
    let arguments = command.get_args().map(|it| it.to_str().unwrap().to_owned());
    let arguments: Vec<String> = arguments.collect();
    Box::pin(async move {
        match program(&name, &arguments).await {
            Ok(printed) => (ExitStatus::default(), printed.to_owned(), String::new()),
            Err(error) => (
                ExitStatus::from_raw(1 << 8),
                String::new(),
                error.to_string(),
            ),
        }
    })
}

async fn program(name: &str, arguments: &[String]) -> io::Result<&'static str> {
    let has = |word: &str| arguments.iter().any(|it| it == word);
    let option = |name: &str| {
        let found = arguments.iter().find(|it| it.starts_with(name))?;
        Some(Path::new(found.rsplit('=').next()?))
    };
    let own = &machine().data_dir;
    match name {
        "postgres" if has("ssl_key_file") => return Ok(KEY),
        "postgres" => {}
        "pg_controldata" => return Ok(CONTROL_DATA),
        "initdb" if has("--sync-only") => {
            let dir = option("--pgdata").unwrap();
            step(dir).await?;
            power::sync_data_directory(dir);
        }
        "initdb" | "pg_basebackup" => {
            let dir = option("--pgdata").unwrap_or(own);
            create_empty(dir).await?;
            for (name, link) in [("--waldir", "pg_wal"), ("--tablespace-mapping", TABLESPACE)] {
                if let Some(place) = option(name) {
                    create_empty(place).await?;
                    fs::create_dir_all(disk::parent(&dir.join(link)))?;
                    symlink(place, dir.join(link))?;
                }
            }
            write_version(dir, 15).await?;
            write_files(dir).await?;
            if !has("--no-sync") {
                sync_cluster(dir);
            }
        }
        "pg_rewind" if has("--dry-run") => {}
        "pg_rewind" => {
            let begun = |error| format!("rewinding from last common checkpoint\n{error}");
            write_files(own)
                .await
                .map_err(|error| io::Error::other(begun(error)))?;
        }
        "pg_upgrade" => {
            step(own).await?;
            fs::rename(own.join(CONTROL), own.join("global/pg_control.old"))?;
            // It rewrites files after its own sync.
            let new = option("--new-datadir").unwrap();
            write_version(new, 16).await?;
            write_files(new).await?;
        }
        "fails-half-way" => {
            write_version(own, 15).await?;
            step(own).await?;
            Data::New.write(own, CONTROL)?;
            step(own).await?;
            return Err(io::Error::other("the script has failed"));
        }
        other => panic!("{other} has no stand-in"),
    }
    Ok("")
}

/// The moment before a program changes `path`. A program that is killed or cancelled there never goes on.
async fn step(path: &Path) -> io::Result<()> {
    // The clock is paused. On it, each step takes long enough for the agent to look at the directory.
    tokio::time::sleep(Duration::from_millis(12)).await;
    match faults::before_call(faults::PROGRAM, path) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::CANCELED) => {
            DROP_JOB.notify_waiters();
            std::future::pending().await
        }
        result => result,
    }
}

static DROP_JOB: tokio::sync::Notify = tokio::sync::Notify::const_new();

/// Runs a job, and drops it if its program is killed or cancelled.
pub(super) async fn job(work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    tokio::select! {
        biased;
        () = DROP_JOB.notified() => anyhow::bail!("the job was dropped"),
        ended = work => ended,
    }
}

/// Like initdb and pg_basebackup, this refuses a directory with any entry.
async fn create_empty(dir: &Path) -> io::Result<()> {
    step(dir).await?;
    fs::create_dir_all(dir)?;
    match fs::read_dir(dir)?.next() {
        Some(_) => Err(io::ErrorKind::DirectoryNotEmpty.into()),
        None => Ok(()),
    }
}

async fn write_version(dir: &Path, major: u32) -> io::Result<()> {
    step(dir).await?;
    fs::create_dir_all(dir)?;
    fs::write(dir.join("PG_VERSION"), format!("{major}\n"))
}

async fn write_files(dir: &Path) -> io::Result<()> {
    let slots = dir.join("pg_replslot");
    fs::create_dir_all(&slots)?;
    machine().wipe(&slots);
    for name in machine().files() {
        step(&dir.join(name)).await?;
        Data::New.write(dir, name)?;
    }
    Data::New.write(dir, KEY)
}

pub(super) async fn write_cluster(dir: &Path, major: u32) -> io::Result<()> {
    write_version(dir, major).await?;
    write_files(dir).await?;
    sync_cluster(dir);
    Ok(())
}

/// The last step of a program that makes its result durable.
fn sync_cluster(dir: &Path) {
    let names = machine().files().chain([KEY, "PG_VERSION"]);
    names.for_each(|name| power::sync(&dir.join(name)));
}

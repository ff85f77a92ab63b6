//! Tests starting, finding and stopping a server, and cleaning up after a crash.

use std::fs;
use std::time::Duration;

use async_trait::async_trait;
use howdah_core::types::{Lsn, PgVersion};
use howdah_postgres::comparison;
use howdah_postgres::control::{self, ControlData, ControlState};
use howdah_postgres::process::pidfile::{self, Found};
use howdah_postgres::process::start::{self, Output, StartError};
use howdah_postgres::process::{self, Postmaster, Process, binaries};
use howdah_postgres::protocol::ready::{self, Ping, Readiness};
use howdah_postgres::server::stop::{self, Hooks, Mode, Stopped};
use howdah_postgres::sql::Target;
use howdah_postgres::wal::consumers::{self, Consumers};
use howdah_support::clock;
use rustix::process::Signal;

use crate::cluster::{Cluster, drop_root, eventually};

/// Records the hook calls of a stop, in order.
#[derive(Default)]
struct HookCalls(Vec<&'static str>, Option<ControlData>);

#[async_trait(?Send)]
impl Hooks for HookCalls {
    async fn safepoint(&mut self) {
        self.0.push("safe");
    }

    async fn shut_down(&mut self, control: &ControlData) {
        self.0.push("down");
        self.1 = Some(control.clone());
    }
}

#[tokio::test]
async fn start_find_and_stop() {
    drop_root();
    let cluster = Cluster::create();
    let settings = &cluster.settings;
    assert_eq!(pidfile::find(settings), Found::None);
    assert_eq!(ready::ping(settings).await, Ping::NoResponse);
    let fresh = control::read_file(&settings.data_dir).unwrap();
    assert_eq!(fresh.state, ControlState::ShutDown);

    let postmaster = cluster.start().await;
    assert_eq!(ready::ping(settings).await, Ping::Accepting);
    assert_eq!(
        pidfile::find(settings),
        Found::Postmaster(postmaster.clone())
    );
    assert!(matches!(
        start::start(settings, &[], Output::StandardError),
        Err(StartError::AlreadyRunning(_))
    ));
    assert_eq!(cluster.psql("show cluster_name"), "batman: the \"test\"");

    let mut diary = HookCalls::default();
    let how = stop::stop(
        settings,
        &postmaster,
        Mode::Fast,
        Some(Duration::from_secs(30)),
        &mut diary,
    )
    .await
    .unwrap();
    assert_eq!(how, Stopped::AsAsked);
    assert_eq!(diary.0, ["safe", "down"]);
    assert_eq!(pidfile::find(settings), Found::None);
    assert!(
        Process::open(postmaster.pid()).unwrap().is_none(),
        "collected"
    );

    let control = control::read(settings).await.unwrap();
    assert_eq!(Some(&control), diary.1.as_ref());
    let positions = control::shutdown_positions(settings, &control, PgVersion(150_000))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(positions.checkpoint, control.checkpoint);
    assert_eq!(positions.published, control.checkpoint);
}

/// A power failure while the lock file is being written leaves it empty.
#[tokio::test]
async fn an_empty_lock_file_does_not_keep_a_server_from_starting() {
    drop_root();
    let cluster = Cluster::create();
    std::fs::write(cluster.settings.data_dir.join("postmaster.pid"), "").unwrap();
    let postmaster = cluster.start().await;
    assert!(postmaster.is_alive());
}

/// Reading the control file directly gives the same result as parsing the output of `pg_controldata`.
#[tokio::test]
async fn both_readers_of_the_control_file_agree() {
    drop_root();
    let cluster = Cluster::create();
    let mut tool = cluster.settings.tool("pg_controldata");
    tool.arg(&cluster.settings.data_dir);
    let output = howdah_postgres::process::binaries::run_checked(tool)
        .await
        .unwrap();
    assert_eq!(
        control::parse(&output).unwrap(),
        control::read_file(&cluster.settings.data_dir).unwrap()
    );
}

/// PostgreSQL preallocates WAL segments, and a directory lists its files in any order.
#[tokio::test]
async fn the_shutdown_checkpoint_is_found_among_empty_wal_files() {
    drop_root();
    let cluster = Cluster::create();
    let (settings, version) = (&cluster.settings, PgVersion(150_000));
    let postmaster = cluster.start().await;
    stop::stop(settings, &postmaster, Mode::Fast, None, &mut ())
        .await
        .unwrap();
    let control = control::read(settings).await.unwrap();
    // Get the reference output of `pg_waldump` first, because the empty segments can make it fail.
    let mut tool = settings.tool("pg_waldump");
    tool.env("PGDATA", &settings.data_dir);
    tool.args(["-s", &control.checkpoint.to_string(), "-n", "2"]);
    let said = binaries::run(tool).await.unwrap().stderr;
    let size = u64::from(control.wal_segment_size);
    for ahead in 1..=8 {
        let at = Lsn(control.checkpoint.0 + ahead * size);
        let name = control::wal_file(control.timeline, at, control.wal_segment_size);
        let file = fs::File::create(settings.data_dir.join("pg_wal").join(name)).unwrap();
        file.set_len(size).unwrap();
    }
    let positions = control::shutdown_positions(settings, &control, version).await;
    let positions = positions.unwrap().expect("it is one");
    assert_eq!(positions.checkpoint, control.checkpoint);
    let end = comparison::end_of_wal(settings, version, &control).map(|(_, end)| end.last.next);
    let end = format!("invalid record length at {}:", end.expect("it has one"));
    assert!(said.contains(&end), "{end} {said}");
}

#[tokio::test]
async fn the_end_of_a_crashed_primarys_wal_is_found_many_segments_after_its_checkpoint() {
    drop_root();
    let cluster = Cluster::create();
    let settings = &cluster.settings;
    let postmaster = cluster.start().await;
    for number in 0..14 {
        cluster.psql(&format!("select pg_switch_wal(); create table t{number}()"));
    }
    stop::stop(settings, &postmaster, Mode::Immediate, None, &mut ())
        .await
        .unwrap();
    let control = control::read(settings).await.unwrap();
    let (wal, end) = comparison::end_of_wal(settings, PgVersion(150_000), &control).unwrap();
    let read_whole = howdah_postgres::wal::records::end_from(&wal, control.checkpoint);
    assert_eq!(Some(end.last), read_whole.map(|it| it.last));
    assert!(end.last.next.0 > control.checkpoint.0 + 13 * wal.segment_bytes());
}

#[tokio::test]
async fn a_restore_notes_the_commits_after_the_last_checkpoint_of_a_crashed_server() {
    use howdah_postgres::directory::exchange::Replacement;

    drop_root();
    let cluster = Cluster::create();
    let (settings, postmaster) = (&cluster.settings, cluster.start().await);
    cluster.psql("select pg_switch_wal(); create table t()");
    let committed = cluster.psql("select pg_current_wal_flush_lsn() - 8");
    let segment = cluster.psql("select pg_walfile_name(pg_current_wal_flush_lsn())");
    stop::stop(settings, &postmaster, Mode::Immediate, None, &mut ())
        .await
        .unwrap();
    let restored = Replacement::Restore.staging_path(&settings.data_dir);
    let history = restored.join("pg_wal/00000002.history");
    fs::create_dir_all(history.parent().unwrap()).unwrap();
    fs::write(&history, "1\t0/100\tno reason\n").unwrap();
    howdah_backup::restore::undo::note_end(settings)
        .await
        .unwrap();
    let text = fs::read_to_string(history).unwrap();
    let (_, noted) = text.lines().next().unwrap().rsplit_once(' ').unwrap();
    let lsn = |text: &str| text.trim().parse::<Lsn>().unwrap();
    assert!(lsn(noted) > lsn(&committed), "{text}");
    let last = howdah_backup::restore::undo::last_segment(settings).await;
    assert_eq!(last.unwrap(), segment.trim());
}

#[tokio::test]
async fn with_archiving_the_published_position_is_the_switch() {
    drop_root();
    let cluster = Cluster::create();
    cluster.configure("archive_mode = on\narchive_command = 'true'\nwal_keep_size = '128MB'\n");
    let postmaster = cluster.start().await;
    cluster.psql("create table t()");
    stop::stop(&cluster.settings, &postmaster, Mode::Fast, None, &mut ())
        .await
        .unwrap();
    let control = control::read(&cluster.settings).await.unwrap();
    let positions = control::shutdown_positions(&cluster.settings, &control, PgVersion(150_000))
        .await
        .unwrap()
        .unwrap();
    assert!(positions.published < positions.checkpoint, "{positions:?}");
}

/// A busy archiver keeps the postmaster alive. The shutdown checkpoint must be reported before the postmaster exits.
#[tokio::test]
async fn the_shutdown_checkpoint_is_reported_while_the_archiver_works() {
    struct Alive(Postmaster, Option<bool>);
    #[async_trait(?Send)]
    impl Hooks for Alive {
        async fn shut_down(&mut self, control: &ControlData) {
            assert_eq!(control.state, ControlState::ShutDown);
            self.1 = Some(self.0.is_alive());
        }
    }
    drop_root();
    let cluster = Cluster::create();
    cluster.configure("archive_mode = on\narchive_command = 'sleep 1'\n");
    let postmaster = cluster.start().await;
    cluster.psql("create table t()");
    cluster.psql("checkpoint");
    let mut hooks = Alive(postmaster.clone(), None);
    let how = stop::stop(&cluster.settings, &postmaster, Mode::Fast, None, &mut hooks)
        .await
        .unwrap();
    assert_eq!((how, hooks.1), (Stopped::AsAsked, Some(true)));
}

/// A server that another process started can be found, watched and stopped. That covers a server that outlived an earlier agent.
#[tokio::test]
async fn a_server_somebody_else_started_is_adopted() {
    drop_root();
    let cluster = Cluster::create();
    let mut command = cluster.settings.tool("pg_ctl");
    command
        .args(["start", "-w", "-s", "-l", "/dev/null", "-D"])
        .arg(&cluster.settings.data_dir)
        .args([
            "-o",
            &format!(
                "-p {} -k {}",
                cluster.settings.port,
                cluster.settings.unix_socket_directories.as_ref().unwrap()[0]
            ),
        ]);
    assert!(command.status().await.unwrap().success());
    let Found::Postmaster(postmaster) = pidfile::find(&cluster.settings) else {
        panic!("not found");
    };
    assert_eq!(
        ready::now(&cluster.settings, &postmaster).await,
        Some(Readiness::Accepting)
    );
    let mut diary = HookCalls::default();
    stop::stop(&cluster.settings, &postmaster, Mode::Fast, None, &mut diary)
        .await
        .unwrap();
    assert_eq!(diary.0, ["safe", "down"]);
}

/// A client that stays connected delays the safe point. The stop escalates to an immediate one, which writes no checkpoint.
#[tokio::test]
async fn a_smart_stop_waits_for_its_clients_then_escalates() {
    drop_root();
    let cluster = Cluster::create();
    let postmaster = cluster.start().await;
    let _client = tokio::process::Command::new(cluster.settings.program("psql"))
        .args([
            "-d",
            &format!("{} dbname=postgres", cluster.conninfo()),
            "-c",
            "select pg_sleep(600)",
        ])
        .stderr(std::process::Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    eventually("the client is busy", async || {
        cluster.psql("select count(*) from pg_stat_activity where query like '%sleep(600)' and state = 'active' and pid <> pg_backend_pid()") == "1"
    })
    .await;
    let mut diary = HookCalls::default();
    let how = stop::stop(
        &cluster.settings,
        &postmaster,
        Mode::Smart,
        // This timeout is long enough that the immediate stop gets its full second, which it needs on a busy machine.
        Some(Duration::from_secs(2)),
        &mut diary,
    )
    .await
    .unwrap();
    assert_eq!(how, Stopped::Immediate);
    assert_eq!(
        diary.0,
        ["safe"],
        "only after everything was gone, and there was no checkpoint"
    );
    assert_eq!(
        control::read(&cluster.settings).await.unwrap().state,
        ControlState::InProduction
    );
}

#[tokio::test]
async fn a_hanging_server_is_killed_with_all_its_children() {
    drop_root();
    let cluster = Cluster::create();
    // An immediate stop is for a server that must accept no more writes, so it has a default timeout.
    let modes = [
        (Mode::Fast, Some(Duration::from_millis(100))),
        (Mode::Immediate, None),
    ];
    for (mode, rung) in modes {
        let postmaster = cluster.start().await;
        let children = postmaster.children();
        assert!(children.len() >= 5);
        postmaster.signal(Signal::STOP).unwrap();
        let mut hooks = ();
        let stopping = stop::stop(&cluster.settings, &postmaster, mode, rung, &mut hooks);
        let how = tokio::time::timeout(Duration::from_secs(20), stopping).await;
        assert_eq!(how.expect("it ends").unwrap(), Stopped::Killed);
        assert!(children.iter().all(|child| !child.is_alive()));
    }
}

/// Otherwise the other clients would have no server for as long as one backend hangs.
#[tokio::test]
async fn a_client_that_hangs_does_not_hold_up_a_fast_stop() {
    struct ShortClientTimeout;
    impl Hooks for ShortClientTimeout {
        fn clients_limit(&self) -> Duration {
            Duration::from_millis(300)
        }
    }
    drop_root();
    let cluster = Cluster::create();
    let postmaster = cluster.start().await;
    let session = Target::local(&cluster.settings).connect().await.unwrap();
    let pid = session.simple("SELECT pg_backend_pid()").await.unwrap();
    let pid = pid[0][0].as_ref().unwrap().parse().unwrap();
    let client = Process::open(pid).unwrap().expect("it runs");
    client.signal(Signal::STOP).unwrap();
    let mut hooks = ShortClientTimeout;
    let stopping = stop::stop(&cluster.settings, &postmaster, Mode::Fast, None, &mut hooks);
    let how = tokio::time::timeout(Duration::from_secs(20), stopping).await;
    // PostgreSQL itself kills a backend five seconds into an immediate stop, but the timeout here is shorter.
    assert_eq!(how.expect("it ends").unwrap(), Stopped::Killed);
    assert!(!client.is_alive());
    cluster.start().await;
}

#[tokio::test]
async fn a_fast_stop_during_the_restart_after_a_crash_ends() {
    drop_root();
    let cluster = Cluster::create();
    let postmaster = cluster.start().await;
    cluster.psql("CREATE TABLE replayed AS SELECT generate_series(1, 10)");
    // Recovery reads this file before it replays anything. Replacing it with a pipe blocks recovery there.
    let data_dir = &cluster.settings.data_dir;
    let origins = data_dir.join("pg_logical/replorigin_checkpoint");
    let content = fs::read(&origins).unwrap();
    fs::remove_file(&origins).unwrap();
    let made = std::process::Command::new("mkfifo").arg(&origins).status();
    assert!(made.unwrap().success());
    let child = |name: &str| {
        let has_title = |it: &Process| it.command_line().is_some_and(|title| title.contains(name));
        postmaster.children().into_iter().find(has_title)
    };
    child("checkpointer").unwrap().signal(Signal::KILL).unwrap();
    let mut pipe = fs::File::options().write(true).open(&origins).unwrap();
    let resume = async {
        eventually("the postmaster has been told to stop", async || {
            let file = pidfile::PidFile::read(data_dir);
            file.is_some_and(|file| file.status == Some(pidfile::Status::Stopping))
        })
        .await;
        fs::remove_file(&origins).unwrap();
        fs::write(&origins, &content).unwrap();
        std::io::Write::write_all(&mut pipe, &content).unwrap();
        drop(pipe);
    };
    let mut hooks = ();
    let stopping = stop::stop(&cluster.settings, &postmaster, Mode::Fast, None, &mut hooks);
    let stopping = tokio::time::timeout(Duration::from_secs(30), stopping);
    let (how, ()) = tokio::join!(stopping, resume);
    how.expect("it ends").unwrap();
    cluster.start().await;
    assert_eq!(cluster.psql("SELECT count(*) FROM replayed"), "10");
}

/// The immediate stop that follows a timed-out fast stop does not get the full timeout again.
#[tokio::test]
async fn a_stop_takes_hardly_longer_than_its_bound() {
    drop_root();
    let cluster = Cluster::create();
    let postmaster = cluster.start().await;
    postmaster.signal(Signal::STOP).unwrap();
    let bound = Duration::from_secs(4);
    let (settings, began) = (&cluster.settings, clock::now());
    let how = stop::stop(settings, &postmaster, Mode::Fast, Some(bound), &mut ()).await;
    assert_eq!(how.unwrap(), Stopped::Killed);
    let took = clock::now().since(began);
    assert!(took < bound + Duration::from_secs(3), "{took:?}");
}

#[tokio::test]
async fn backends_that_outlive_their_postmaster_are_found_and_ended() {
    drop_root();
    let cluster = Cluster::create();
    let postmaster = cluster.start().await;
    // Freeze the postmaster before listing its children. It still starts background processes after accepting the first client.
    postmaster.signal(Signal::STOP).unwrap();
    let children = postmaster.children();
    for child in &children {
        child.signal(Signal::STOP).unwrap();
    }
    postmaster.signal(Signal::KILL).unwrap();
    postmaster.exited().await;
    assert!(matches!(
        pidfile::find(&cluster.settings),
        Found::Stale { .. }
    ));
    assert!(
        matches!(start::start(&cluster.settings, &cluster.arguments, Output::StandardError), Err(StartError::Survivors(left)) if left.len() == children.len())
    );
    stop::kill_leftovers(&cluster.settings).await;
    assert!(children.iter().all(|child| !child.is_alive()));
    // The stale lock file does not prevent a new start.
    cluster.start().await;
}

#[tokio::test]
async fn a_server_whose_directory_was_removed_is_found_and_ended() {
    drop_root();
    let cluster = Cluster::create();
    let data = &cluster.settings.data_dir;
    let postmaster = cluster.start().await;
    // Freeze the postmaster, or it may notice the removal and exit by itself.
    postmaster.signal(Signal::STOP).unwrap();
    // Retry, because its children may create a file during the removal.
    eventually("the directory is gone", async || {
        let _ = fs::remove_dir_all(data);
        !data.exists()
    })
    .await;
    assert!(postmaster.is_alive());
    assert_eq!(pidfile::find(&cluster.settings), Found::None);
    fs::create_dir(data).unwrap();
    assert!(matches!(
        start::start(&cluster.settings, &cluster.arguments, Output::StandardError),
        Err(StartError::Survivors(_))
    ));
    stop::kill_leftovers(&cluster.settings).await;
    assert!(!postmaster.is_alive());
    assert!(process::survivors(&cluster.settings).is_empty());
}

/// A pid file left by an earlier container names an unrelated running process.
#[tokio::test]
async fn a_lock_file_that_names_a_stranger() {
    drop_root();
    let cluster = Cluster::create();
    let postmaster = cluster.start().await;
    stop::stop(
        &cluster.settings,
        &postmaster,
        Mode::Immediate,
        None,
        &mut (),
    )
    .await
    .unwrap();
    let file = cluster.settings.data_dir.join("postmaster.pid");
    let mut stranger = tokio::process::Command::new("/bin/sleep")
        .arg("600")
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let pid = stranger.id().unwrap();
    fs::write(
        &file,
        format!("{pid}\n{}\n1\n5432\n", cluster.settings.data_dir.display()),
    )
    .unwrap();
    assert_eq!(
        pidfile::find(&cluster.settings),
        Found::Stale {
            pid: i32::try_from(pid).unwrap()
        }
    );
    cluster.start().await;
    assert!(stranger.try_wait().unwrap().is_none(), "the stranger lives");
}

/// Starts a server with a frozen consumer of the slot `cdc`, and inserts a row that the consumer has not received.
async fn with_a_consumer_that_stands_still() -> (Cluster, Postmaster, Process, tokio::process::Child)
{
    let mut cluster = Cluster::create();
    cluster.arguments.push("--wal_level=logical".to_owned());
    cluster.arguments.push("--wal_sender_timeout=0".to_owned());
    let postmaster = cluster.start().await;
    cluster.psql("CREATE TABLE t (x int)");
    cluster.psql("SELECT pg_create_logical_replication_slot('cdc', 'test_decoding')");
    let consumer = tokio::process::Command::new(cluster.settings.program("pg_recvlogical"))
        .args([
            "-d",
            &format!("{} dbname=postgres", cluster.conninfo()),
            "--slot=cdc",
            "--start",
            "--file=-",
            "--fsync-interval=1",
            "--status-interval=1",
        ])
        .stdout(std::process::Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    eventually("it consumes", async || {
        cluster.psql("SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'") == "1"
    })
    .await;
    let pid = i32::try_from(consumer.id().expect("it runs")).unwrap();
    let process = Process::open(pid).unwrap().expect("it runs");
    process.signal(Signal::STOP).unwrap();
    cluster.psql("INSERT INTO t VALUES (1)");
    (cluster, postmaster, process, consumer)
}

/// Hooks that list the consumers before the stop, and give them this long to confirm.
struct Asks<'a>(&'a Cluster, Duration);

#[async_trait(?Send)]
impl Hooks for Asks<'_> {
    async fn before_signal(&mut self) -> Consumers {
        Consumers::find(&self.0.settings, self.1).await
    }
}

/// Kills the consumer and returns what it has received.
async fn received(mut consumer: tokio::process::Child) -> String {
    consumer.start_kill().unwrap();
    let output = consumer.wait_with_output().await.unwrap();
    String::from_utf8(output.stdout).unwrap()
}

/// A stopping server waits until its consumers have confirmed everything. This consumer never does.
#[tokio::test]
async fn a_consumer_that_never_confirms_does_not_keep_the_server_from_stopping() {
    drop_root();
    let (cluster, postmaster, _, consumer) = with_a_consumer_that_stands_still().await;
    let mut hooks = Asks(&cluster, consumers::STOP_GRACE);
    let stopping = stop::stop(&cluster.settings, &postmaster, Mode::Fast, None, &mut hooks);
    let how = tokio::time::timeout(Duration::from_secs(20), stopping).await;
    assert_eq!(how.expect("it stops").unwrap(), Stopped::AsAsked);
    let control = control::read(&cluster.settings).await.unwrap();
    assert_eq!(control.state, ControlState::ShutDown);
    assert!(!received(consumer).await.contains("INSERT"));
}

/// An upgrade migrates a slot only if all its changes were confirmed, so consumers get longer than in an ordinary stop.
#[tokio::test]
async fn a_consumer_catches_up_before_an_upgrade() {
    drop_root();
    let (cluster, postmaster, process, consumer) = with_a_consumer_that_stands_still().await;
    let mut hooks = Asks(&cluster, consumers::UPGRADE_CATCH_UP_TIMEOUT);
    let more_than_a_moment = clock::now() + consumers::STOP_GRACE * 2;
    let stopping = async {
        let how = stop::stop(&cluster.settings, &postmaster, Mode::Fast, None, &mut hooks);
        (how.await.unwrap(), clock::now())
    };
    let goes_on = async {
        eventually("the time has passed", async || {
            clock::now() >= more_than_a_moment
        })
        .await;
        process.signal(Signal::CONT).unwrap();
    };
    let both = async { tokio::join!(stopping, goes_on).0 };
    let ended = tokio::time::timeout(Duration::from_secs(40), both).await;
    let (how, at) = ended.expect("it stops");
    assert_eq!(how, Stopped::AsAsked);
    assert!(at >= more_than_a_moment, "the consumer was cut off");
    assert!(received(consumer).await.contains("INSERT"));
}

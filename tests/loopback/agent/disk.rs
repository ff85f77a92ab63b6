//! A file system that blocks all writes, like a stalled cloud volume. The leader on it gives up the leader key, and no other member waits for it.
//!
//! These tests mount a file system from a loop device and freeze it. Without the privilege to do so, they fail and say why.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use howdah_support::clock;
use rustix::process::{Signal, kill_process};
use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, TIMEOUT, give, short_lease, wait_until};
use crate::etcd::Etcd;

/// Enough for a small cluster and its WAL. The image file is sparse.
const SIZE: u64 = 600 << 20;

/// A separate file system that is unmounted on drop.
struct Volume {
    place: PathBuf,
}

fn run(program: &str, arguments: &[&str]) -> Result<(), String> {
    let output = Command::new(program).args(arguments).output();
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(format!(
            "{program}: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        )),
    }
}

impl Volume {
    /// Mounts a new file system below the node's directory, owned by the database user.
    #[track_caller]
    fn mount(node: &Node) -> Volume {
        let (image, place) = (node.dir.join("image"), node.dir.join("volume"));
        File::create(&image).unwrap().set_len(SIZE).unwrap();
        fs::create_dir(&place).unwrap();
        let volume = Volume { place };
        let [from, to] = [&image, &volume.place].map(|path| path.to_str().unwrap());
        let mounted = run("/sbin/mkfs.ext4", &["-q", "-F", from])
            .and_then(|()| run("mount", &["-o", "loop", from, to]));
        if let Err(error) = mounted {
            panic!(
                "NOT TESTED: a disk that hangs needs the right to mount a loop device here: {error}"
            );
        }
        give(&volume.place);
        volume
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        let place = self.place.to_str().unwrap_or_default();
        let _ = run("fsfreeze", &["-u", place]);
        let until = clock::now() + Duration::from_secs(10);
        while run("umount", &[place]).is_err() && clock::now() < until {
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

/// A frozen file system. Writes to it block until this value is dropped.
struct Frozen(String);

impl Frozen {
    #[track_caller]
    fn new(place: &Path) -> Frozen {
        let frozen = Frozen(place.to_str().unwrap().to_owned());
        run("fsfreeze", &["-f", &frozen.0]).unwrap();
        frozen
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = run("fsfreeze", &["-u", &self.0]);
    }
}

/// Starts two members. The first one leads and has its data on a separate volume, whose path is returned.
fn led_from_a_volume(etcd: &Etcd) -> (Cluster, PathBuf) {
    let (mut cluster, _wires) = Cluster::prepare_over(etcd, 2);
    let volume = Volume::mount(&cluster.nodes[0]);
    let place = volume.place.clone();
    cluster.mounted.push(Box::new(volume));
    for node in &mut cluster.nodes {
        let settings = [("PATRONI_DISK_TIMEOUT", "3"), ("PATRONI_GUARD", "on")];
        let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned()));
        node.environment.extend(settings);
    }
    let data = place.join("data").display().to_string();
    let setting = "PATRONI_POSTGRESQL_DATA_DIR".to_owned();
    cluster.nodes[0].environment.insert(setting, data);
    cluster.nodes[0].start();
    cluster.await_healthy();
    cluster.nodes[1].start();
    cluster.await_healthy();
    (cluster, place)
}

/// Waits until the second member leads, and asserts that the old leader's API responds promptly throughout.
#[track_caller]
fn others_take_over_and_its_api_answers(cluster: &Cluster) {
    let old = &cluster.nodes[0];
    let mut slowest = Duration::ZERO;
    wait_until("the other member leads", TIMEOUT, || {
        let asked = clock::now();
        assert!(old.status_of("/liveness").is_some(), "its API is silent");
        slowest = slowest.max(clock::now().since(asked));
        cluster.nodes[1].is_primary()
    });
    assert!(slowest < Duration::from_secs(2), "it took {slowest:?}");
    assert_ne!(old.status_of("/primary"), Some(200));
}

#[test]
fn a_leader_whose_disk_hangs_makes_way_and_comes_back_by_itself() {
    short_lease();
    let etcd = Etcd::start();
    let (cluster, volume) = led_from_a_volume(&etcd);
    let [old, new] = [&cluster.nodes[0], &cluster.nodes[1]];
    old.query("CREATE TABLE kept AS SELECT 1 AS v");
    cluster.await_healthy();

    let frozen = Frozen::new(&volume);
    let session = old.session();
    let waiting = std::thread::spawn(move || session.run("INSERT INTO kept VALUES (2)"));
    others_take_over_and_its_api_answers(&cluster);
    assert!(
        old.log()
            .contains("killing PostgreSQL to give the leader key away")
    );
    wait_until("the new leader takes writes", TIMEOUT, || {
        new.sql("INSERT INTO kept VALUES (3)").is_ok()
    });
    assert!(!waiting.is_finished(), "its process waits for the disk");

    drop(frozen);
    let told = waiting.join().unwrap();
    assert!(told.is_err(), "a killed server has acknowledged a commit");
    cluster.await_healthy();
    assert_eq!(old.query("SELECT v FROM kept ORDER BY v"), "1\n3");
    // The agent had already killed PostgreSQL, so init had nothing to stop when the lease ended.
    assert!(!old.log().contains("was not renewed: stopping PostgreSQL"));
}

/// When the postmaster dies, the loop, the jobs and init must not block on the frozen disk.
#[test]
fn a_postmaster_that_dies_over_a_disk_that_hangs_stops_nobody_else() {
    short_lease();
    let etcd = Etcd::start();
    let (cluster, volume) = led_from_a_volume(&etcd);
    let old = &cluster.nodes[0];
    let file = fs::read_to_string(volume.join("data/postmaster.pid")).unwrap();
    let postmaster = file.lines().next().unwrap().parse().unwrap();

    let frozen = Frozen::new(&volume);
    let session = old.session();
    let waiting = std::thread::spawn(move || session.run("CREATE TABLE never (v int)"));
    let postmaster = rustix::process::Pid::from_raw(postmaster).unwrap();
    kill_process(postmaster, Signal::KILL).unwrap();
    others_take_over_and_its_api_answers(&cluster);

    drop(frozen);
    assert!(waiting.join().unwrap().is_err());
    cluster.await_healthy();
}

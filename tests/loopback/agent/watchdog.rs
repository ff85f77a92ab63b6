//! The watchdog: arming a required one, with a named pipe as the device, and what an unusable device means in each mode. `docs/development/ci.md`
//! describes a manual test with a real device.

use std::fs::{File, OpenOptions};
use std::io::Read as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

use howdah_support::clock;
use rustix::process::Signal;
use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, TIMEOUT, give, short_lease, wait_until};

/// With the short `ttl` of these clusters, the default margin would leave no time at all.
const MARGIN: (&str, &str) = ("PATRONI_WATCHDOG_SAFETY_MARGIN", "1");

#[test]
fn a_node_without_its_required_watchdog_creates_no_cluster_and_leads_none() {
    short_lease();
    let mut cluster = Cluster::prepare(2);
    for node in &mut cluster.nodes {
        let device = node.dir.join("watchdog").display().to_string();
        let mode = if node.name == "n1" {
            "required"
        } else {
            "automatic"
        };
        for (name, value) in [
            MARGIN,
            ("PATRONI_WATCHDOG_MODE", mode),
            ("PATRONI_WATCHDOG_DEVICE", &device),
        ] {
            node.environment.insert(name.to_owned(), value.to_owned());
        }
    }
    for node in &mut cluster.nodes {
        node.start();
    }
    cluster.await_healthy();
    assert_eq!(cluster.primary(), Some(1), "the other one leads");
    let [first, second] = &cluster.nodes[..] else {
        panic!("two nodes");
    };
    second.await_log("no watchdog: there is no device");
    assert_eq!(first.about()["watchdog_failed"], true);
    assert_eq!(second.about()["watchdog_failed"], serde_json::Value::Null);
    // A member without its required watchdog is not a switchover candidate either.
    let (status, answer) = second
        .ask("POST", "/switchover", r#"{"leader": "n2"}"#)
        .unwrap();
    assert_eq!(status, 412, "{answer}");
}

#[test]
fn what_is_no_watchdog_is_not_led_by_if_it_is_required() {
    short_lease();
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    let device = node.dir.join("watchdog");
    std::fs::write(&device, "").unwrap();
    crate::cluster::give(&device);
    for (name, value) in [
        MARGIN,
        ("PATRONI_WATCHDOG_MODE", "required"),
        ("PATRONI_WATCHDOG_DEVICE", device.to_str().unwrap()),
    ] {
        node.environment.insert(name.to_owned(), value.to_owned());
    }
    node.start();
    node.await_log("the required watchdog");
    wait_until("it gives the key back", TIMEOUT, || {
        node.log().contains("not leading: the required watchdog")
            && node.about()["watchdog_failed"] == true
            && !node.is_primary()
    });
    assert!(
        node.sql("CREATE TABLE t ()").is_err(),
        "nothing is writable"
    );
    // The agent wrote only `V`, the magic character that disarms a watchdog.
    assert_eq!(std::fs::read_to_string(&device).unwrap(), "V");
}

/// A named pipe in place of a watchdog device, and its only reader.
struct Pipe {
    reader: File,
    said: String,
}

impl Pipe {
    fn new(path: &Path) -> Pipe {
        let status = std::process::Command::new("mkfifo").arg(path).status();
        assert!(status.unwrap().success());
        give(path);
        let nonblock = i32::try_from(rustix::fs::OFlags::NONBLOCK.bits()).unwrap();
        let mut options = OpenOptions::new();
        // Open it for writing too, so that reads see no end of file while the agent reopens the device.
        let both = options.read(true).write(true).custom_flags(nonblock);
        Pipe {
            reader: both.open(path).unwrap(),
            said: String::new(),
        }
    }

    /// Returns what was written since the last call.
    fn news(&mut self) -> String {
        let mut bytes = [0; 4096];
        let length = self.reader.read(&mut bytes).unwrap_or(0);
        let news = String::from_utf8_lossy(&bytes[..length]).into_owned();
        self.said.push_str(&news);
        news
    }

    #[track_caller]
    fn await_text(&mut self, text: &str, limit: Duration) {
        wait_until(&format!("the device is told {text:?}"), limit, || {
            self.news();
            self.said.contains(text)
        });
        self.said.clear();
    }
}

#[test]
fn a_required_watchdog_is_armed_for_its_leader_and_disarmed_in_pause() {
    short_lease();
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    let device = node.dir.join("watchdog");
    let mut pipe = Pipe::new(&device);
    for (name, value) in [
        ("PATRONI_WATCHDOG_MODE", "required"),
        ("PATRONI_WATCHDOG_DRIVER", "testing"),
        ("PATRONI_WATCHDOG_SAFETY_MARGIN", "5"),
        ("PATRONI_WATCHDOG_DEVICE", device.to_str().unwrap()),
        (
            "PATRONI_BOOTSTRAP_DCS",
            "{ttl: 21, loop_wait: 1, retry_timeout: 2}",
        ),
    ] {
        node.environment.insert(name.to_owned(), value.to_owned());
    }
    node.start();
    pipe.await_text("Ctimeout=16\n1", TIMEOUT);
    cluster.await_healthy();
    pipe.await_text("11", TIMEOUT);

    cluster.configure(r#"{"ttl": 30}"#);
    pipe.await_text("Ctimeout=25\n1", TIMEOUT);
    cluster.configure(r#"{"pause": true}"#);
    pipe.await_text("V", Duration::from_secs(2));
    cluster.configure(r#"{"pause": false}"#);
    pipe.await_text("Ctimeout=25\n1", TIMEOUT);

    // A frozen agent sends no keepalives. Watch for longer than three renewals would take.
    let node = &cluster.nodes[0];
    node.signal(Signal::STOP);
    pipe.news();
    let frozen = clock::now();
    wait_until("nobody renews for a while", TIMEOUT, || {
        assert_eq!(pipe.news(), "");
        clock::now().since(frozen) > Duration::from_secs(4)
    });
    node.signal(Signal::CONT);
    pipe.await_text("1", TIMEOUT);
    assert!(cluster.nodes[0].is_primary());
}

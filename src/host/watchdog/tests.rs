use super::*;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// A device that records the calls that it gets.
#[derive(Debug, Clone, Default)]
struct Fake(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    events: Vec<String>,
    absent: bool,
    /// A timeout that the device keeps, whatever is set.
    fixed: Option<u64>,
    timeout: u64,
    watch_stalled: bool,
    on_close: Option<OnClose>,
}

impl Fake {
    fn change(&self, change: impl FnOnce(&mut Inner)) {
        change(&mut self.0.lock().unwrap());
    }

    fn events(&self) -> String {
        std::mem::take(&mut self.0.lock().unwrap().events).join(" ")
    }
}

impl Driver for Fake {
    fn open(&self, _kind: Kind, path: &Path) -> io::Result<Box<dyn Device>> {
        let mut inner = self.0.lock().unwrap();
        if inner.absent {
            return Err(io::ErrorKind::NotFound.into());
        }
        inner.events.push(format!("open:{}", path.display()));
        Ok(Box::new(self.clone()))
    }

    fn is_there(&self, _kind: Kind, _path: &Path) -> bool {
        !self.0.lock().unwrap().absent
    }
}

impl Device for Fake {
    fn set_timeout(&mut self, timeout: Duration) -> io::Result<()> {
        let mut inner = self.0.lock().unwrap();
        inner.timeout = timeout.as_secs();
        match inner.fixed {
            Some(_) => Err(io::ErrorKind::Unsupported.into()),
            None => Ok(()),
        }
    }

    fn timeout(&mut self) -> io::Result<Duration> {
        let inner = self.0.lock().unwrap();
        Ok(Duration::from_secs(inner.fixed.unwrap_or(inner.timeout)))
    }

    fn on_close(&mut self) -> io::Result<OnClose> {
        Ok(self
            .0
            .lock()
            .unwrap()
            .on_close
            .unwrap_or(OnClose::StopsIfDisarmed))
    }

    fn keep_alive(&mut self) -> io::Result<()> {
        let mut inner = self.0.lock().unwrap();
        if inner.watch_stalled {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        inner.events.push("1".to_owned());
        Ok(())
    }

    fn disarm(self: Box<Self>) -> io::Result<()> {
        self.0.lock().unwrap().events.push("V".to_owned());
        Ok(())
    }
}

fn rules(required: bool, timeout: u64) -> Option<Rules> {
    Some(Rules {
        driver: Kind::Linux,
        device: "w".into(),
        required,
        timeout: Duration::from_secs(timeout),
        shortest: Duration::from_secs(12),
    })
}

fn watchdog(rules: Option<Rules>) -> (Fake, Watchdog) {
    let fake = Fake::default();
    let watchdog = Watchdog::new(Box::new(fake.clone()), rules, None);
    (fake, watchdog)
}

#[test]
fn it_is_armed_kept_alive_and_disarmed() {
    let (fake, mut watchdog) = watchdog(rules(true, 25));
    assert!(watchdog.is_wanted() && watchdog.is_usable());
    // A device that is not armed gets no keepalive.
    watchdog.keep_alive();
    assert_eq!(fake.events(), "");
    watchdog.arm();
    assert_eq!(
        watchdog.armed(),
        Some((Path::new("w"), Duration::from_secs(25)))
    );
    assert!(!watchdog.is_wanted());
    watchdog.arm();
    watchdog.keep_alive();
    assert_eq!(fake.events(), "open:w 1 1");
    watchdog.disarm();
    watchdog.disarm();
    assert_eq!(fake.events(), "V");
    assert!(watchdog.is_wanted() && watchdog.armed().is_none());
}

#[test]
fn it_is_not_disarmed_by_being_dropped() {
    let (fake, mut watchdog) = watchdog(rules(false, 25));
    watchdog.arm();
    drop(watchdog);
    assert_eq!(fake.events(), "open:w 1", "the host is reset");
}

#[test]
fn a_device_that_cannot_be_stopped_gets_keepalives_while_it_guards_nothing() {
    let (fake, mut watchdog) = watchdog(rules(true, 25));
    fake.change(|device| device.on_close = Some(OnClose::GoesOn));
    watchdog.arm();
    assert_eq!(fake.events(), "open:w 1");
    watchdog.disarm();
    watchdog.disarm();
    assert_eq!(fake.events(), "1 1");
    assert!(watchdog.is_wanted() && watchdog.armed().is_none());
    // The kernel lets only one process open a device, and only once.
    watchdog.arm();
    watchdog.keep_alive();
    assert_eq!(fake.events(), "1 1");
    watchdog.configure(None);
    watchdog.keep_alive();
    assert_eq!(
        fake.events(),
        "1 1",
        "a leader goes on after the mode was turned off"
    );
}

#[test]
fn the_kernel_says_what_closing_does() {
    const WITH_MAGIC_CLOSE: u32 = 0x8180;
    const WITHOUT: u32 = 0x8080;
    let sysfs = tempfile::tempdir().unwrap();
    for (directory, major, minor) in [
        ("class/watchdog/watchdog0", 10, 130),
        ("dev/char/244:1", 244, 1),
    ] {
        let number = rustix::fs::makedev(major, minor);
        let found =
            || [WITH_MAGIC_CLOSE, WITHOUT].map(|it| device::on_close(it, number, sysfs.path()));
        let stoppable = [OnClose::StopsIfDisarmed, OnClose::Stops];
        assert_eq!(found(), stoppable);
        let directory = sysfs.path().join(directory);
        std::fs::create_dir_all(&directory).unwrap();
        std::fs::write(directory.join("nowayout"), "0\n").unwrap();
        assert_eq!(found(), stoppable);
        std::fs::write(directory.join("nowayout"), "1\n").unwrap();
        assert_eq!(found(), [OnClose::GoesOn; 2]);
    }
}

#[test]
fn off_means_off() {
    let (fake, mut watchdog) = watchdog(None);
    assert!(!watchdog.is_wanted() && watchdog.is_usable());
    watchdog.arm();
    assert_eq!(fake.events(), "");
}

#[test]
fn what_is_missing_matters_only_when_it_is_required() {
    for required in [false, true] {
        let (fake, mut watchdog) = watchdog(rules(required, 25));
        fake.change(|device| device.absent = true);
        assert_eq!(watchdog.is_usable(), !required);
        watchdog.arm();
        assert_eq!(watchdog.is_wanted(), required);
        // A failed device is not tried again, even once it exists.
        fake.change(|device| device.absent = false);
        watchdog.arm();
        assert_eq!(watchdog.is_usable(), !required);
        assert_eq!(fake.events(), "");
        // Changed settings allow another attempt.
        watchdog.configure(rules(required, 24));
        assert!(watchdog.is_usable());
        watchdog.arm();
        assert_eq!(fake.events(), "open:w 1");
    }
}

#[test]
fn a_timeout_must_leave_time_to_stop_postgres() {
    let (fake, mut watchdog) = watchdog(rules(true, 11));
    assert!(!watchdog.is_usable());
    watchdog.arm();
    assert_eq!(fake.events(), "", "it was not even opened");

    // A device with a fixed timeout.
    let cases = [
        (false, 11, "open:w V", false),
        (false, 60, "open:w 1", true),
        (true, 60, "open:w V", false),
        (true, 20, "open:w 1", true),
    ];
    for (required, fixed, events, armed) in cases {
        let (fake, mut watchdog) = self::watchdog(rules(required, 25));
        fake.change(|device| device.fixed = Some(fixed));
        watchdog.arm();
        assert_eq!(fake.events(), events, "{required} {fixed}");
        assert_eq!(watchdog.armed().is_some(), armed, "{required} {fixed}");
    }
}

#[test]
fn a_device_that_takes_no_keepalive_has_failed() {
    let (fake, mut watchdog) = watchdog(rules(true, 25));
    watchdog.arm();
    fake.change(|device| device.watch_stalled = true);
    watchdog.keep_alive();
    assert!(watchdog.is_wanted() && !watchdog.is_usable());
    assert_eq!(fake.events(), "open:w 1 V");
}

#[test]
fn other_settings_arm_it_anew() {
    let (fake, mut watchdog) = watchdog(rules(false, 25));
    watchdog.arm();
    watchdog.configure(rules(false, 25));
    assert_eq!(fake.events(), "open:w 1", "the same settings");
    watchdog.configure(rules(false, 20));
    assert!(watchdog.is_wanted());
    watchdog.arm();
    assert_eq!(
        watchdog.armed(),
        Some((Path::new("w"), Duration::from_secs(20)))
    );
    watchdog.configure(None);
    assert_eq!(fake.events(), "V open:w 1 V");
}

#[test]
fn what_a_dead_agent_left_counting_is_disarmed_or_taken_over() {
    let fake = Fake::default();
    let left = || Watchdog::new(Box::new(fake.clone()), rules(false, 25), Some("w".into()));
    let mut watchdog = left();
    watchdog.disarm();
    watchdog.disarm();
    assert_eq!(fake.events(), "open:w V");
    let mut watchdog = left();
    watchdog.arm();
    assert_eq!(fake.events(), "open:w 1");
}

#[test]
fn a_file_that_is_no_device_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("watchdog");
    assert!(!HostDriver.is_there(Kind::Linux, &path));
    std::fs::write(&path, "").unwrap();
    assert!(HostDriver.is_there(Kind::Linux, &path));
    let arm = |required| {
        let rules = rules(required, 25).map(|rules| Rules {
            device: path.clone(),
            ..rules
        });
        let mut watchdog = Watchdog::new(Box::new(HostDriver), rules, None);
        watchdog.arm();
        watchdog
    };
    assert!(!arm(true).is_usable());
    assert!(!arm(false).is_wanted());
    // The file was disarmed before it was closed, although it is not a device.
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "V");
}

#[test]
fn a_pipe_shows_what_is_written_to_a_device() {
    use std::io::Read as _;
    use std::os::unix::fs::OpenOptionsExt as _;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("watchdog");
    let status = std::process::Command::new("mkfifo").arg(&path).status();
    assert!(status.unwrap().success());
    // Opening a pipe without a reader fails instead of blocking.
    assert!(HostDriver.open(Kind::Linux, &path).is_err());
    let nonblock = rustix::fs::OFlags::NONBLOCK.bits() as i32;
    let mut reader = std::fs::OpenOptions::new()
        .read(true)
        .custom_flags(nonblock)
        .open(&path)
        .unwrap();
    let mut device = HostDriver.open(Kind::Linux, &path).unwrap();
    assert!(device.set_timeout(Duration::from_secs(25)).is_err());
    assert!(device.timeout().is_err() && device.on_close().is_err());
    device.keep_alive().unwrap();
    device.disarm().unwrap();
    let mut written = String::new();
    reader.read_to_string(&mut written).unwrap();
    assert_eq!(written, "1V");
}

#[test]
fn the_testing_driver_writes_down_what_a_device_is_told() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("watchdog");
    let rules = |driver, timeout| {
        let device = path.clone();
        rules(true, timeout).map(|rules| Rules {
            driver,
            device,
            ..rules
        })
    };
    let mut watchdog = Watchdog::new(Box::new(HostDriver), rules(Kind::Testing, 16), None);
    assert!(!watchdog.is_usable(), "there is no such file");
    std::fs::write(&path, "").unwrap();
    watchdog.arm();
    watchdog.keep_alive();
    watchdog.configure(rules(Kind::Testing, 25));
    watchdog.arm();
    let written = std::fs::read_to_string(&path).unwrap();
    assert_eq!(written, "Ctimeout=16\n11VCtimeout=25\n1");
    watchdog.configure(rules(Kind::named("ipmi"), 25));
    assert!(!watchdog.is_usable(), "any other driver has no device");
}

#[test]
fn a_pipe_that_nobody_reads_is_worth_another_try() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("watchdog");
    let status = std::process::Command::new("mkfifo").arg(&path).status();
    assert!(status.unwrap().success());
    let rules = rules(true, 25).map(|rules| Rules {
        driver: Kind::Testing,
        device: path.clone(),
        ..rules
    });
    let mut watchdog = Watchdog::new(Box::new(HostDriver), rules, None);
    assert!(!watchdog.arm_if_read() && watchdog.is_usable());
    // Opening a pipe for both reading and writing does not wait for a writer.
    let both = std::fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open(&path);
    assert!(watchdog.arm_if_read() && watchdog.armed().is_some());
    drop(both);
    watchdog.disarm();
    watchdog.arm();
    assert!(!watchdog.is_usable(), "there is a last try");
}

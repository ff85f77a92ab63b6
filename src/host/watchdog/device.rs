//! Linux watchdog devices (Documentation/watchdog/watchdog-api.rst of the kernel).

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::Duration;

use rustix::fs::{Access, Dev, major, minor};

use super::{Device, Driver, Kind, OnClose, testing};

/// The driver for this host: it opens a device such as `/dev/watchdog`, or the pipe or file that replaces it in tests.
#[derive(Debug, Clone, Copy, Default)]
pub struct HostDriver;

impl Driver for HostDriver {
    fn open(&self, kind: Kind, path: &Path) -> io::Result<Box<dyn Device>> {
        match kind {
            Kind::Linux => Ok(Box::new(OpenDevice(open_without_waiting(path, false)?))),
            Kind::Testing => Ok(testing::device(open_without_waiting(path, true)?)),
            Kind::Absent => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn is_there(&self, kind: Kind, path: &Path) -> bool {
        kind != Kind::Absent && rustix::fs::access(path, Access::WRITE_OK).is_ok()
    }
}

/// Opens the path write-only and non-blocking, because it may be something other than a device, such as a pipe.
fn open_without_waiting(path: &Path, append: bool) -> io::Result<File> {
    let nonblock = i32::try_from(rustix::fs::OFlags::NONBLOCK.bits()).unwrap_or_default();
    OpenOptions::new()
        .write(true)
        .append(append)
        .custom_flags(nonblock)
        .open(path)
}

/// What closing does to the device with these `options` and this `number`. Only sysfs shows `nowayout`, and some kernels leave it out.
pub(super) fn on_close(options: u32, number: Dev, sysfs: &Path) -> OnClose {
    /// Closing stops the device only if `V` was the last thing written to it.
    const MAGIC_CLOSE: u32 = 0x0100;
    /// `/dev/watchdog`, which is a second name for the first device.
    const FIRST_DEVICE: (u32, u32) = (10, 130);
    let directory = match (major(number), minor(number)) {
        FIRST_DEVICE => "class/watchdog/watchdog0".to_owned(),
        (major, minor) => format!("dev/char/{major}:{minor}"),
    };
    let nowayout = std::fs::read_to_string(sysfs.join(directory).join("nowayout"));
    if nowayout.is_ok_and(|it| it.trim() == "1") {
        OnClose::GoesOn
    } else if options & MAGIC_CLOSE != 0 {
        OnClose::StopsIfDisarmed
    } else {
        OnClose::Stops
    }
}

#[derive(Debug)]
struct OpenDevice(File);

impl Device for OpenDevice {
    fn set_timeout(&mut self, timeout: Duration) -> io::Result<()> {
        let seconds = i32::try_from(timeout.as_secs()).unwrap_or(i32::MAX);
        control::set_timeout(self.0.as_fd(), seconds).map(drop)
    }

    fn timeout(&mut self) -> io::Result<Duration> {
        let seconds = control::timeout(self.0.as_fd())?;
        Ok(Duration::from_secs(
            u64::try_from(seconds).unwrap_or_default(),
        ))
    }

    fn on_close(&mut self) -> io::Result<OnClose> {
        let options = control::options(self.0.as_fd())?;
        Ok(on_close(
            options,
            self.0.metadata()?.rdev(),
            Path::new("/sys"),
        ))
    }

    fn keep_alive(&mut self) -> io::Result<()> {
        self.0.write_all(b"1")
    }

    fn disarm(mut self: Box<Self>) -> io::Result<()> {
        self.0.write_all(b"V")
    }
}

/// The three ioctl requests. They are unsafe because the compiler cannot check that the kernel writes the type named here for each request. The types
/// are those of <linux/watchdog.h>.
#[allow(
    unsafe_code,
    reason = "rustix offers ioctl only so; no well-kept crate drives watchdogs"
)]
mod control {
    use std::io;
    use std::os::fd::BorrowedFd;

    use rustix::ioctl::{Getter, Updater, ioctl, opcode};

    /// `struct watchdog_info`.
    #[repr(C)]
    struct Info {
        options: u32,
        firmware_version: u32,
        identity: [u8; 32],
    }

    /// `WDIOC_SETTIMEOUT`. Returns the timeout that the kernel has set.
    pub(super) fn set_timeout(device: BorrowedFd<'_>, seconds: i32) -> io::Result<i32> {
        const REQUEST: u32 = opcode::read_write::<i32>(b'W', 6);
        let mut value = seconds;
        // SAFETY: the request reads and writes one int.
        unsafe { ioctl(device, Updater::<REQUEST, i32>::new(&mut value)) }?;
        Ok(value)
    }

    /// `WDIOC_GETTIMEOUT`.
    pub(super) fn timeout(device: BorrowedFd<'_>) -> io::Result<i32> {
        const REQUEST: u32 = opcode::read::<i32>(b'W', 7);
        // SAFETY: the request writes one int.
        Ok(unsafe { ioctl(device, Getter::<REQUEST, i32>::new()) }?)
    }

    /// `WDIOC_GETSUPPORT`: what the device can do.
    pub(super) fn options(device: BorrowedFd<'_>) -> io::Result<u32> {
        const REQUEST: u32 = opcode::read::<Info>(b'W', 0);
        // SAFETY: the request writes one struct watchdog_info.
        let info: Info = unsafe { ioctl(device, Getter::<REQUEST, Info>::new()) }?;
        Ok(info.options)
    }
}

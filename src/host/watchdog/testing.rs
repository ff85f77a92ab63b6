//! The driver `testing`: it writes a device's commands to a named pipe or a file, where a test can read them. The format is Patroni's:
//! `Ctimeout=SECONDS`, `1` for a keepalive, and `V` before closing.

use std::fs::File;
use std::io::{self, Write as _};
use std::time::Duration;

use super::{Device, OnClose};

/// A transcript instead of a device.
#[derive(Debug)]
struct Transcript {
    file: File,
    timeout: Duration,
}

/// Wraps a pipe or a file, opened for appending, as a device.
pub(super) fn device(file: File) -> Box<dyn Device> {
    Box::new(Transcript {
        file,
        timeout: Duration::ZERO,
    })
}

impl Device for Transcript {
    fn set_timeout(&mut self, timeout: Duration) -> io::Result<()> {
        let line = format!("Ctimeout={}\n", timeout.as_secs());
        self.file.write_all(line.as_bytes())?;
        self.timeout = timeout;
        Ok(())
    }

    fn timeout(&mut self) -> io::Result<Duration> {
        Ok(self.timeout)
    }

    fn on_close(&mut self) -> io::Result<OnClose> {
        Ok(OnClose::StopsIfDisarmed)
    }

    fn keep_alive(&mut self) -> io::Result<()> {
        self.file.write_all(b"1")
    }

    fn disarm(mut self: Box<Self>) -> io::Result<()> {
        self.file.write_all(b"V")
    }
}

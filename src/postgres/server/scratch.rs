//! A server that runs beside the member's own for one piece of work, on data that is thrown away or used later. It is reachable only through a socket
//! in a private directory, and is killed when its handle is dropped.

use std::io;
use std::path::Path;
use std::pin::Pin;

use rustix::process::Signal;
use tokio::process::Command;

use crate::Settings;
use crate::process::binaries::{CANCEL_GRACE, ToolError, ToolOutput};
use crate::process::pidfile::{self, Found};

/// The settings for a server on `data_dir` whose socket is in `sockets`.
#[must_use]
pub fn settings(like: &Settings, data_dir: &Path, sockets: &Path) -> Settings {
    Settings {
        data_dir: data_dir.to_owned(),
        config_dir: data_dir.to_owned(),
        unix_socket_directories: Some(vec![sockets.display().to_string()]),
        use_unix_socket: true,
        ..like.clone()
    }
}

/// Makes `postgres` run with these [`settings`], and listen to no network.
pub fn confine(postgres: &mut Command, settings: &Settings) {
    let sockets = settings
        .unix_socket_directories
        .as_deref()
        .unwrap_or_default();
    postgres
        .arg("-D")
        .arg(&settings.data_dir)
        .kill_on_drop(true);
    for option in [
        format!("unix_socket_directories={}", sockets.join(",")),
        "listen_addresses=".to_owned(),
        format!("port={}", settings.port),
    ] {
        postgres.arg("-c").arg(option);
    }
}

/// How the server's process has ended.
pub type Exit = Result<ToolOutput, ToolError>;

pub struct ScratchServer<'a, F> {
    settings: &'a Settings,
    run: Pin<Box<F>>,
}

impl<'a, F: Future<Output = Exit>> ScratchServer<'a, F> {
    /// `run` runs the server until it exits. It begins with the first call of [`Self::during`].
    pub fn new(settings: &'a Settings, run: F) -> Self {
        ScratchServer {
            settings,
            run: Box::pin(run),
        }
    }

    /// Keeps the server running while `work` does.
    ///
    /// # Errors
    /// Fails if the server exits first. The handle is then of no further use.
    pub async fn during<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Exit> {
        tokio::select! {
            exit = &mut self.run => Err(exit),
            done = work => Ok(done),
        }
    }

    /// Shuts the server down cleanly, so that its data can be used.
    ///
    /// # Errors
    /// Fails if the server cannot be signalled or awaited.
    pub async fn stop<E: From<io::Error> + From<ToolError>>(self) -> Result<ToolOutput, E> {
        self.end_with(Signal::INT).await
    }

    /// Ends the server without a checkpoint.
    ///
    /// # Errors
    /// Fails if the server cannot be signalled or awaited.
    pub async fn abort<E: From<io::Error> + From<ToolError>>(self) -> Result<ToolOutput, E> {
        self.end_with(Signal::QUIT).await
    }

    async fn end_with<E: From<io::Error> + From<ToolError>>(
        self,
        signal: Signal,
    ) -> Result<ToolOutput, E> {
        if let Found::Postmaster(postmaster) = pidfile::find(self.settings) {
            postmaster.signal(signal)?;
            return Ok(self.run.await?);
        }
        // It is exiting, or has never got as far as its lock file.
        let exit = tokio::time::timeout(CANCEL_GRACE, self.run).await;
        Ok(exit.map_err(|_| {
            io::Error::other("the scratch server has no lock file, and does not exit")
        })??)
    }
}

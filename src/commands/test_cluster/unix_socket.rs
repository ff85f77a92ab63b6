//! PostgreSQL's usual Unix socket in the image. It leads to the primary, so that `psql` and `pg_isready` work in the container without options.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use tokio::net::{UnixListener, UnixStream};

use super::directory::home_of;
use super::network::ACCEPT_BACKOFF;
use super::supervisor::Supervisor;

fn path_in(directory: &Path, port: u16) -> PathBuf {
    directory.join(format!(".s.PGSQL.{port}"))
}

pub(super) fn listen(directory: &Path, port: u16) -> anyhow::Result<UnixListener> {
    let path = path_in(directory, port);
    let is_live = std::os::unix::net::UnixStream::connect(&path).is_ok();
    ensure!(!is_live, "another server listens on {}", path.display());
    // Remove a socket left by an earlier run. If that fails, `bind` reports the error.
    let _ = std::fs::remove_file(&path);
    UnixListener::bind(&path).with_context(|| format!("cannot listen on {}", path.display()))
}

pub(super) async fn serve(supervisor: Arc<Supervisor>, listener: UnixListener) {
    loop {
        match listener.accept().await {
            Ok((client, _)) => drop(tokio::spawn(forward(supervisor.clone(), client))),
            Err(_) => tokio::time::sleep(ACCEPT_BACKOFF).await,
        }
    }
}

/// Closes the connection at once while there is no primary, which `pg_isready` reports as no response.
async fn forward(supervisor: Arc<Supervisor>, mut client: UnixStream) {
    let Some(leader) = supervisor.statuses().await.leader() else {
        return;
    };
    let port = supervisor.layout.members[leader.0].postgres.own;
    let path = path_in(&home_of(&supervisor.path, leader), port);
    if let Ok(mut server) = UnixStream::connect(path).await {
        // Either side may leave at any time.
        let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
    }
}

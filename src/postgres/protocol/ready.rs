//! Detects within milliseconds when a server begins to accept connections.
//!
//! From PostgreSQL 10 on, the server writes its progress into `postmaster.pid`, and that file is watched. For older releases, and for a server that
//! is found running, [`ping`] probes it as `pg_isready` would. Neither needs a password.

use std::time::Duration;

use crate::process::Postmaster;
use crate::process::pidfile::{PidFile, Status};
use crate::process::watch::Watch;
use crate::protocol::wire;
use crate::{LocalHost, Settings, local_tcp_host};

pub use crate::protocol::wire::{Address, Ping};
pub use howdah_member::server::Readiness;

/// Asks the local server whether it accepts connections.
pub async fn ping(settings: &Settings) -> Ping {
    ping_at(settings, &settings.local_host()).await
}

async fn ping_at(settings: &Settings, host: &LocalHost) -> Ping {
    let address = local_address(settings, host);
    // Use an existing role, so that the server logs no error.
    let user = settings.superuser.username.as_deref().unwrap_or("postgres");
    let parameters = [("user", user), ("database", settings.database.as_str())];
    let asked = wire::ping(&address, &parameters);
    match tokio::time::timeout(Duration::from_secs(3), asked).await {
        Ok(ping) => ping,
        Err(_) => Ping::NoResponse,
    }
}

/// The address of the local server. Until it is restarted, it listens where it was configured to at its start, even if the configuration has changed
/// (spec/configuration.md §3.3). Probing the new address would make a healthy server look dead.
#[must_use]
pub fn local_address(settings: &Settings, host: &LocalHost) -> Address {
    let file = PidFile::read(&settings.data_dir);
    let port = file.as_ref().and_then(|file| file.port);
    let port = port.unwrap_or(settings.port);
    let socket = file.and_then(|file| file.socket_dir);
    let socket = socket.filter(|directory| directory.is_absolute());
    match host {
        LocalHost::Tcp(host) => {
            let started = listened_on(settings);
            let host = started.as_deref().map_or(host.as_str(), local_tcp_host);
            Address::Tcp(host.to_owned(), port)
        }
        LocalHost::Socket(directory) => {
            Address::Unix(socket.unwrap_or_else(|| directory.clone()), port)
        }
        LocalHost::DefaultSocket => {
            Address::Unix(socket.unwrap_or_else(|| "/var/run/postgresql".into()), port)
        }
    }
}

/// Whether the running server, if there is one, listens on the currently configured addresses and port.
#[must_use]
pub fn is_where_configured(settings: &Settings) -> bool {
    let port = PidFile::read(&settings.data_dir).and_then(|file| file.port);
    port.is_none_or(|port| port == settings.port)
        && listened_on(settings).is_none_or(|started| started == settings.listen_addresses)
}

/// The `listen_addresses` of the last start, if they were on its command line.
fn listened_on(settings: &Settings) -> Option<Vec<String>> {
    let options = crate::process::start::last_start(&settings.data_dir);
    let (_, addresses) = (options.into_iter()).find(|(name, _)| name == "listen_addresses")?;
    Some((addresses.split(',').map(|a| a.trim().to_owned())).collect())
}

/// The server's current readiness, or `None` if it is still starting.
async fn look(settings: &Settings, postmaster: &Postmaster) -> Option<Readiness> {
    if !postmaster.is_alive() {
        return Some(Readiness::Exited);
    }
    let file = PidFile::read(&settings.data_dir).filter(|file| file.pid == postmaster.pid())?;
    match file.status {
        Some(Status::Ready) => Some(Readiness::Accepting),
        Some(Status::Standby) => Some(Readiness::Standby),
        Some(Status::Stopping) => Some(Readiness::Stopping),
        Some(Status::Starting) => None,
        None if writes_status(settings) => None,
        None => {
            let answer = match ping(settings).await {
                // The private server of a bootstrap has only a socket.
                Ping::NoResponse if file.socket_dir.is_some_and(|it| it.is_absolute()) => {
                    ping_at(settings, &LocalHost::DefaultSocket).await
                }
                answer @ (Ping::Accepting | Ping::Rejecting | Ping::NoResponse) => answer,
            };
            matches!(answer, Ping::Accepting).then_some(Readiness::Accepting)
        }
    }
}

/// Whether this release writes its progress into `postmaster.pid`. If so, a file without a status is not complete yet.
fn writes_status(settings: &Settings) -> bool {
    let text = std::fs::read_to_string(settings.data_dir.join("PG_VERSION")).unwrap_or_default();
    // The file's first line is `9.x` for the releases before 10.
    !text.is_empty() && !text.starts_with("9.")
}

/// Waits until the start-up has an outcome. That may take for ever, so use a timeout. Dropping the future has no effect on the server.
pub async fn wait(settings: &Settings, postmaster: &Postmaster) -> Readiness {
    let mut watch = Watch::new(&settings.data_dir, Duration::from_millis(50));
    loop {
        if let Some(readiness) = look(settings, postmaster).await {
            return readiness;
        }
        tokio::select! {
            () = watch.changed() => {}
            () = postmaster.exited() => {}
        }
    }
}

/// Checks once, without waiting, whether the start-up has an outcome.
pub async fn now(settings: &Settings, postmaster: &Postmaster) -> Option<Readiness> {
    look(settings, postmaster).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_server_is_asked_where_it_was_told_to_listen() {
        let data = tempfile::tempdir().unwrap();
        let configured = Settings {
            data_dir: data.path().to_owned(),
            listen_addresses: vec!["10.0.0.5".to_owned(), "localhost".to_owned()],
            port: 5433,
            unix_socket_directories: Some(vec!["/new".to_owned()]),
            ..Settings::for_tests()
        };
        let asked = |unix| {
            let settings = Settings {
                use_unix_socket: unix,
                ..configured.clone()
            };
            format!("{:?}", local_address(&settings, &settings.local_host()))
        };
        assert_eq!(asked(false), r#"Tcp("localhost", 5433)"#);
        assert_eq!(asked(true), r#"Unix("/new", 5433)"#);
        let write = |name, text| std::fs::write(data.path().join(name), text).unwrap();
        write("postmaster.pid", "4711\n/data\n1\n5432\n/old\n10.0.0.5\n");
        write(
            "postmaster.opts",
            r#"postgres "-D" "/data" "--listen_addresses=10.0.0.5" "--port=5432""#,
        );
        assert_eq!(asked(false), r#"Tcp("10.0.0.5", 5432)"#);
        assert_eq!(asked(true), r#"Unix("/old", 5432)"#);
    }
}

//! The pooler's own session through PgBouncer, as the role that looks up users.
//!
//! While it is open, PgBouncer keeps a server connection of that role. By that connection, an agent that is about to stop the server sees that there
//! is a pooler and whether its clients have finished. Through the session, the pooler notices a new server version, changed settings and a new password of its role.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use howdah_config::pooler::{password_file, password_in_use};
use howdah_config::superusers::is_password;
use howdah_core::backoff::Backoff;
use howdah_core::secret::Secret;
use howdah_postgres::upkeep::pooler::{self, PrimaryFacts, ROLE};
use howdah_support::{causes, clock};
use tokio::sync::watch;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

use super::files::place;
use super::instance::Instance;
use super::{Primary, Surroundings};

/// The first and the longest delay before the session is reopened.
const RECONNECT_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(250), Duration::from_secs(30));
/// How often the role is checked for a password that it is expected to get.
const PASSWORD_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a draining primary's pools are checked for transactions.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(3);
/// How long a trial login may take.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The passwords of the role that looks up users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Passwords {
    /// The one that PgBouncer has.
    pub(super) in_use: Secret,
    /// The one that the configuration gives. During a rotation, the leader sets it later.
    pub(super) configured: Secret,
    /// The data directory in which the one in use is kept for the next start, if this is a member's pooler.
    pub(super) data_dir: Option<PathBuf>,
}

fn login(instance: &Instance, password: &Secret) -> tokio_postgres::Config {
    let mut session = instance.socket();
    session.user(ROLE).password(password.expose()).dbname(ROLE);
    session
}

/// Asks about the primary through a PgBouncer that has just started with this password. Fails if it cannot log in to the server.
pub(super) async fn query_primary(
    instance: &Instance,
    password: &Secret,
) -> anyhow::Result<PrimaryFacts> {
    let asking = async {
        let (client, connection) = login(instance, password).connect(NoTls).await?;
        tokio::spawn(connection);
        PrimaryFacts::take(&client).await
    };
    let answer = tokio::time::timeout(LOGIN_TIMEOUT, asking).await;
    answer.context("the primary does not answer")?
}

/// Counts the primary's connections, of all roles. It keeps its session, because in session mode there is a count for nearly every new connection.
pub(super) struct Census {
    login: tokio_postgres::Config,
    client: Option<Client>,
}

impl Census {
    pub(super) fn new(instance: &Instance, password: &Secret) -> Census {
        Census {
            login: login(instance, password),
            client: None,
        }
    }

    pub(super) async fn take(&mut self) -> anyhow::Result<u32> {
        let asking = async {
            let client = match self.client.take().filter(|it| !it.is_closed()) {
                Some(client) => client,
                None => {
                    let (client, connection) = self.login.connect(NoTls).await?;
                    tokio::spawn(connection);
                    client
                }
            };
            let count = pooler::count_connections(&client).await?;
            self.client = Some(client);
            Ok(count)
        };
        let answer = tokio::time::timeout(LOGIN_TIMEOUT, asking).await;
        answer.context("the primary does not answer")?
    }
}

/// The time after which a changed setting or connection limit is noticed.
const FACTS_INTERVAL: Duration = clock::BEAT.saturating_mul(4);

/// Keeps the session open. Returns only when the role may have got the configured password in place of the one in use.
pub(super) async fn keep(
    instance: &Instance,
    passwords: Passwords,
    mut surroundings: Surroundings,
    facts: &RefCell<PrimaryFacts>,
) {
    let mut wait = RECONNECT_BACKOFF;
    loop {
        let attending = async {
            let (client, connection) = login(instance, &passwords.in_use).connect(NoTls).await?;
            tokio::select! {
                ended = connection => Ok(ended.map(|()| Finding::Closed)?),
                found = watch_server(instance, &client, &passwords, &mut surroundings, &mut wait, facts) => found,
            }
        };
        let found = attending.await;
        if matches!(found, Ok(Finding::ConfiguredPassword)) {
            return;
        }
        tokio::time::sleep(wait.step()).await;
        if found.is_err() && passwords.in_use != passwords.configured {
            return;
        }
    }
}

/// Why the session ends.
enum Finding {
    Closed,
    ConfiguredPassword,
}

/// Looks at each new primary and every few seconds, and more often while the role's password is expected to change. Resets `backoff` when all is well.
async fn watch_server(
    instance: &Instance,
    client: &Client,
    passwords: &Passwords,
    surroundings: &mut Surroundings,
    backoff: &mut Backoff,
    facts: &RefCell<PrimaryFacts>,
) -> anyhow::Result<Finding> {
    let primary = &mut surroundings.primary;
    let is_rotating = passwords.in_use != passwords.configured;
    let mut has_warned = false;
    let look = "SELECT rolpassword FROM pg_catalog.pg_authid WHERE rolname = current_user";
    loop {
        let exists = |it: &Primary| matches!(it, Primary::Serves | Primary::Drains);
        if *primary.wait_for(exists).await? == Primary::Drains {
            // In session mode the clients give nothing back, and their sessions end like those of the router's other clients.
            if !surroundings.servers.is_session_mode() {
                outlast_clients(instance, client, primary).await?;
            }
            primary.wait_for(|it| *it != Primary::Drains).await?;
            continue;
        }
        let taken = PrimaryFacts::take(client).await?;
        instance
            .outdated()
            .add(taken.changed_since(&facts.borrow()));
        facts.replace(taken);
        let messages = match is_rotating {
            true => client.simple_query(look).await?,
            false => Vec::new(),
        };
        for message in messages {
            let SimpleQueryMessage::Row(row) = message else {
                continue;
            };
            let stored = row.try_get(0)?;
            if stored.and_then(|it| is_password(it, passwords.configured.expose())) == Some(true) {
                // The delay limits the trials if the login fails for another reason.
                tokio::time::sleep(RECONNECT_BACKOFF.pause()).await;
                return Ok(Finding::ConfiguredPassword);
            }
        }
        backoff.reset();
        tokio::select! {
            _ = primary.changed() => {}
            () = tokio::time::sleep(PASSWORD_POLL_INTERVAL), if is_rotating => {}
            () = tokio::time::sleep_until(clock::beat(FACTS_INTERVAL)) => {}
            () = remember(passwords, &mut has_warned) => {}
        }
    }
}

/// Keeps this role's server connection until the applications have given theirs back. The server takes a session for idle once it has sent the last
/// row, while megabytes may still be on their way to a slow client. Only PgBouncer knows when that client has them.
async fn outlast_clients(
    instance: &Instance,
    client: &Client,
    primary: &watch::Receiver<Primary>,
) -> anyhow::Result<()> {
    client.batch_execute("BEGIN").await?;
    let mut console = instance.console();
    while *primary.borrow() == Primary::Drains && !console.is_drained().await? {
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }
    Ok(client.batch_execute("ROLLBACK").await?)
}

/// Keeps the password that works on disk, for a start with another replication password before the leader has changed the role's. It runs
/// after each look at the primary, because a rewind or a clone removes the file. Never returns.
async fn remember(passwords: &Passwords, has_warned: &mut bool) {
    if let Some(data_dir) = passwords.data_dir.clone() {
        let password = passwords.in_use.clone();
        let writing = tokio::task::spawn_blocking(move || write_down(&data_dir, &password));
        if let Ok(Err(error)) = writing.await
            && !std::mem::replace(has_warned, true)
        {
            let error = causes::line(&error);
            tracing::warn!(
                "this pooler may refuse logins during a rotation of the replication password: {error}"
            );
        }
    }
    std::future::pending().await
}

fn write_down(data_dir: &Path, password: &Secret) -> anyhow::Result<()> {
    // Nothing is written into a directory that is being filled or emptied.
    let has_run = data_dir.join("postmaster.opts").exists();
    if !has_run || password_in_use(data_dir).as_ref() == Some(password) {
        return Ok(());
    }
    place(&password_file(data_dir), password.expose())
}

//! Runs PgBouncer beside the router. In transaction mode, its clients keep their sessions while the server behind them is replaced.
//!
//! PgBouncer is a child of the router's process and connects through the router, which knows where the primary is. A primary reports that it is
//! draining before it stops. PgBouncer is then paused, and resumed once a primary serves again (`pause`). It cannot be left paused by a dead router,
//! because it exits with the router and the next one starts unpaused.

mod access;
mod console;
mod counters;
mod drain;
mod files;
mod instance;
mod outdated;
mod own_session;
mod pause;
mod program;
mod reset;
mod rules;
mod server_key;
mod servers;
mod settings;
mod share;
mod upkeep;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use howdah_config::Loaded;
use howdah_core::backoff::Backoff;
use howdah_support::{causes, clock};
use rustix::process::Signal;
use tokio::sync::watch;

use console::Console;
use instance::Instance;
use pause::{AdminCommand, Pause};
use settings::PgBouncerSettings;
use upkeep::Upkeep;

pub(crate) use counters::SharedCounters;
pub use pause::Primary;
pub use program::{BECOME_POOLER, prepare_exec};
pub use servers::Listeners;
pub(crate) use servers::Servers;
pub(crate) use settings::server_wait;
pub use upkeep::validate;

/// The first and the longest delay before PgBouncer is restarted.
const RESTART_BACKOFF: Backoff = Backoff::millis(500, 30_000);
/// After PgBouncer has run for this long, the restart delay is reset.
const BACKOFF_RESET_UPTIME: Duration = Duration::from_secs(60);
/// How often PgBouncer's figures are read, and its files are checked for changes.
const CHECK_INTERVAL: Duration = clock::BEAT.saturating_mul(2);

/// What the router provides for its pooler.
#[derive(Clone)]
pub struct Surroundings {
    pub server: Listeners,
    /// What the router knows of the primary.
    pub primary: watch::Receiver<Primary>,
    /// Where the pooler's figures go.
    pub counters: SharedCounters,
    /// The number of the cluster's members.
    pub members: watch::Receiver<usize>,
    /// Where the limit goes to which the router holds the pooler's server connections.
    pub(crate) servers: Arc<Servers>,
    /// Whether the router runs beside an agent, and so has a server's files.
    pub(crate) is_member: bool,
}

/// Supervises one PgBouncer.
pub struct Pooler {
    surroundings: Surroundings,
    upkeep: Upkeep,
    /// The running PgBouncer. It outlives [`Pooler::run`], so that it can be drained.
    instance: Option<Instance>,
}

impl Pooler {
    /// Each signal of `hangups` reloads the configuration.
    pub fn new(
        loaded: Loaded,
        surroundings: Surroundings,
        hangups: tokio::signal::unix::Signal,
    ) -> Pooler {
        let limit = loaded.config.pooler.max_connections.into();
        surroundings.counters.note(|it| it.clients_limit = limit);
        Pooler {
            upkeep: Upkeep::new(loaded, surroundings.clone(), hangups),
            surroundings,
            instance: None,
        }
    }

    /// Keeps PgBouncer running. Never returns.
    pub async fn run(&mut self) {
        let (mut wait, mut is_first) = (RESTART_BACKOFF, true);
        loop {
            let started = clock::now();
            let served = self.serve().await;
            self.surroundings.counters.record(None);
            match served {
                // PgBouncer was stopped because its new settings need a restart, or its member is partitioned.
                Ok(()) => continue,
                Err(error) => {
                    if clock::now().since(started) >= BACKOFF_RESET_UPTIME {
                        wait.reset();
                        is_first = false;
                    }
                    let (error, seconds) = (causes::line(&error), wait.pause().as_secs_f32());
                    // The first failure may be temporary, because a predecessor may still hold the port.
                    if std::mem::take(&mut is_first) {
                        tracing::info!("no pooler yet: {error}");
                    } else {
                        tracing::error!(
                            "the pooler is not running; retrying in {seconds} s: {error}"
                        );
                    }
                }
            }
            tokio::select! {
                () = tokio::time::sleep(wait.step()) => {},
                () = self.upkeep.reloaded() => wait.reset(),
            }
        }
    }

    /// Runs PgBouncer from its start to its exit. Returns `Ok` if it was stopped on purpose.
    async fn serve(&mut self) -> anyhow::Result<()> {
        let program = program::find().await;
        (self.surroundings.counters).note(|it| it.lacks_program = program.is_err());
        let program = program?;
        // Until there is a primary, no user can be looked up. A closed port sends clients on to their next host.
        let serves = self
            .surroundings
            .primary
            .wait_for(|it| *it == Primary::Serves);
        serves
            .await
            .map(drop)
            .context("updates from the members have stopped")?;
        let start = self.upkeep.first_settings(&program).await?;
        let started = Instance::start(
            &program,
            &start.settings,
            self.surroundings.server,
            self.surroundings.counters.clone(),
        )
        .await?;
        let instance = &*self.instance.insert(started);
        announce(&program.title, &start.settings, instance);
        let mut primary = self.surroundings.primary.clone();
        let is_on_purpose = tokio::select! {
            // Its clients would wait for minutes, while another member could serve them.
            Ok(_) = primary.wait_for(|it| *it == Primary::Partitioned) => true,
            () = instance.exited() => false,
            () = follow_primary(instance, self.surroundings.clone()) => false,
            () = self.upkeep.maintain(&program, instance, start) => true,
        };
        if let Some(instance) = self.instance.take() {
            let status = instance.end().await?;
            if !is_on_purpose {
                bail!("PgBouncer ended: {status}");
            }
        }
        Ok(())
    }
}

/// Pauses and resumes PgBouncer as the primary stops and returns, and reads its figures in between. Returns if the router's updates end.
///
/// Every command that overrides PgBouncer's limits is given from here, so that none lifts the limits that another relies on.
async fn follow_primary(instance: &Instance, mut surroundings: Surroundings) {
    let (mut pause, mut console) = (Pause::default(), instance.console());
    loop {
        let primary = *surroundings.primary.borrow_and_update();
        if let Some(order) = pause.next(primary, clock::now()) {
            give(order, primary, instance, &mut console).await;
        }
        if primary == Primary::Serves {
            tend_pools(instance, &mut console, surroundings.primary.clone()).await;
        }
        surroundings.counters.record(console.counters().await.ok());
        let pause_left = pause.ends().map(|end| clock::now().until(end));
        tokio::select! {
            changed = surroundings.primary.changed() => if changed.is_err() { return },
            () = instance.outdated().added() => {}
            () = tokio::time::sleep_until(clock::beat(CHECK_INTERVAL)) => {}
            () = tokio::time::sleep(pause_left.unwrap_or_default()), if pause_left.is_some() => {}
        }
    }
}

/// Lets stuck cancel requests out, and renews outdated pools. A primary that stops serving interrupts it, because the pause must not wait.
async fn tend_pools(
    instance: &Instance,
    console: &mut Console,
    mut primary: watch::Receiver<Primary>,
) {
    let tending = async {
        console.pass_cancel_requests().await?;
        instance.outdated().renew(console).await
    };
    let outcome = tokio::select! {
        done = tending => done,
        _ = primary.wait_for(|it| *it != Primary::Serves) => Ok(()),
    };
    // A console that does not answer at all shows in the pooler's figures.
    if console.has_changed_limits {
        let restored = instance.restore_limits(console).await;
        if let Err(error) = outcome.and(restored.context("restore PgBouncer's limits")) {
            let error = causes::line(&error);
            tracing::warn!(
                "the pooler may hold up a cancel request, or give new sessions old settings, until it tries again: {error}"
            );
        }
    }
}

fn announce(title: &str, settings: &PgBouncerSettings, instance: &Instance) {
    let (listen, place) = (settings.listen(), instance.directory().display());
    let port = listen.port.unwrap_or_default();
    tracing::info!(
        "{title} listens on {listen}; its console: psql -h {place} -p {port} -U pgbouncer pgbouncer"
    );
    if settings.shares_sessions() {
        tracing::info!(
            "through the pooler, session state does not outlive a transaction: SET, temporary tables, advisory locks and LISTEN do not persist, \
             nor does SQL's PREPARE. For those, use the router's port or PostgreSQL's, or `ALTER ROLE … SET` for a setting"
        );
    }
}

/// Pauses or resumes PgBouncer. The signals do what `PAUSE` and `RESUME` do on its console.
async fn give(order: AdminCommand, primary: Primary, instance: &Instance, console: &mut Console) {
    let (given, what) = match (order, primary) {
        (AdminCommand::Pause, _) => {
            let stopped = console.stop_logins().await;
            let stopped = stopped.and_then(|all| {
                all.then_some(())
                    .context("a login to the server has not finished")
            });
            if let Err(error) = stopped {
                tracing::warn!(
                    "the pooler's pause may disconnect some clients: {}",
                    causes::line(&error)
                );
            }
            (
                instance.signal(Signal::USR1),
                "clients wait: the primary is about to stop",
            )
        }
        (AdminCommand::Resume, Primary::Serves) => (
            instance.resume(console).await,
            "clients go on: there is a primary",
        ),
        (AdminCommand::Resume, _) => (
            instance.resume(console).await,
            "the pause ends, although there is no primary",
        ),
    };
    match given {
        Ok(()) => tracing::info!("pooler: {what}"),
        Err(error) => tracing::error!("the pooler cannot be told that {what}: {error}"),
    }
}

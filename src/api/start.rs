//! Binds the API's port, and serves it.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock, RwLock};

use anyhow::Context as _;
use howdah_peers::Client;
use howdah_view::node::{CommandSender, ViewReceiver};
use tokio::sync::{Semaphore, watch};

use super::listener::{ConnectionLimits, Listener};
use super::settings::{ApiSettings, StoreSlot};
use super::tickets::Tickets;
use super::tls::Tls;
use super::{
    ActiveSettings, Api, LOAD_CLIENT_CERTIFICATES, LOAD_SERVER_CERTIFICATES, MAX_CONCURRENT_POLLS,
    MAX_LONG_CALLS, dashboard, feed, heartbeat, routes,
};

/// A bound, not yet serving API.
pub struct Bound {
    pub(super) api: Arc<Api>,
    pub(super) listener: Listener,
    pub(super) settings: watch::Receiver<Arc<ApiSettings>>,
}

/// Checks that the certificates named in the settings can be loaded.
///
/// # Errors
/// Fails for the first certificate that cannot be loaded, and names its configuration section.
pub fn check_certificates(settings: &ApiSettings) -> anyhow::Result<()> {
    Tls::load(settings.tls.as_ref()).context(LOAD_SERVER_CERTIFICATES)?;
    Client::new(&settings.client).context(LOAD_CLIENT_CERTIFICATES)?;
    Ok(())
}

/// Binds the port and loads the certificates, which finds every error in the settings. Must be called on a runtime.
///
/// # Errors
/// Fails if the port is in use or cannot be bound, or if a certificate cannot be loaded.
pub async fn bind(
    settings: watch::Receiver<Arc<ApiSettings>>,
    view: ViewReceiver,
    commands: CommandSender,
    store: StoreSlot,
) -> anyhow::Result<Bound> {
    let current = settings.borrow().clone();
    let listener = Listener::open(&current)?;
    let client = Client::new(&current.client).context(LOAD_CLIENT_CERTIFICATES)?;
    let limits = ConnectionLimits::of(&current);
    let room = limits.active;
    let api = Arc::new(Api {
        view,
        departures: heartbeat::DisconnectNotifier::new(&commands),
        commands,
        store,
        client,
        time_limit: current.time_limit,
        live: RwLock::new(Arc::new(ActiveSettings::new(&current).await)),
        rendered: Mutex::new(None),
        long_calls: Semaphore::new(MAX_LONG_CALLS),
        polls: Semaphore::new(MAX_CONCURRENT_POLLS),
        surveys: Default::default(),
        has_joined: false.into(),
        feeds: Semaphore::new(feed::STREAMS_PER_YIELD),
        // Together with the long calls, these limits leave some connections for requests that are answered at once.
        requests: Tickets::new(room / 4),
        peers: Tickets::new(room / 8),
        heartbeats: Tickets::new(room / 4),
        pages: Tickets::new(dashboard::MAX_OPEN_PAGES.min(room / 8)),
        routers: Tickets::new(limits.routers),
        router_report: Mutex::new(None),
        router_counters: Mutex::new(None),
        router: OnceLock::new(),
        password_checks: Default::default(),
        callers: watch::Sender::new(None),
    });
    let _ = api.router.set(routes::router(&api)?);
    Ok(Bound {
        api,
        listener,
        settings,
    })
}

impl Bound {
    /// Returns the bound address, which changes when a reload moves the API.
    #[must_use]
    pub fn address(&self) -> watch::Receiver<SocketAddr> {
        self.listener.address()
    }

    /// Returns the client for calls to other members. It follows the API's settings.
    #[must_use]
    pub fn client(&self) -> Client {
        self.api.client.clone()
    }

    /// Serves until dropped. New settings are applied in place.
    pub async fn serve(self) {
        let mut changes = self.settings.clone();
        let api = self.api.clone();
        // This runs beside the accept loop, because an allowlist may hold names that take a while to resolve.
        let applying = async move {
            while changes.changed().await.is_ok() {
                let settings = changes.borrow_and_update().clone();
                api.apply(&settings).await;
            }
            std::future::pending::<()>().await;
        };
        let data_dir = self.settings.borrow().data_dir.clone();
        tokio::select! {
            () = self.listener.run(self.api.clone(), self.settings) => {}
            () = self.api.follow_callers(data_dir) => {}
            () = applying => {}
        }
    }
}

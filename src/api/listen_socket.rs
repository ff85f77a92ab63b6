//! The API's listening socket, which can move to another address at run time.

use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};

use anyhow::Context as _;
use howdah_peers::end_to_end;
use howdah_support::listen;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;

use super::{ApiSettings, pending};

pub(super) struct ListenSocket {
    /// The value of `listen` that the socket was bound for.
    listen: String,
    /// `None` if the socket was closed in order to move, and neither the new nor the old address could be bound.
    listener: Option<AsyncFd<TcpListener>>,
    address: watch::Sender<SocketAddr>,
    /// The last error from moving the socket, kept so that it is logged only once.
    last_problem: Option<String>,
}

impl ListenSocket {
    pub(super) fn open(settings: &ApiSettings) -> anyhow::Result<ListenSocket> {
        let mut listen = settings.listen.clone();
        let mut bound = bind(&listen, settings.request_queue_size);
        if settings.may_listen_elsewhere && bound.as_ref().is_err_and(is_in_use) {
            // `follow` keeps trying the configured address.
            "127.0.0.1:0".clone_into(&mut listen);
            bound = bind(&listen, settings.request_queue_size);
            tracing::warn!(
                "{} is in use: the REST API listens on another port of this machine until it is free, and patronictl and the health check do not find it; PATRONI_RESTAPI_LISTEN chooses a port",
                settings.listen
            );
        }
        let listener = bound.with_context(|| {
            format!(
                "REST API can not listen on {} (restapi.listen)",
                settings.listen
            )
        })?;
        Ok(ListenSocket {
            listen,
            address: watch::Sender::new(listener.get_ref().local_addr()?),
            listener: Some(listener),
            last_problem: None,
        })
    }

    /// Returns a receiver of the bound address and its later changes.
    pub(super) fn address(&self) -> watch::Receiver<SocketAddr> {
        self.address.subscribe()
    }

    /// Accepts the next connection, without registering it with the runtime.
    pub(super) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match &self.listener {
            Some(listener) => {
                listener
                    .async_io(Interest::READABLE, TcpListener::accept)
                    .await
            }
            None => std::future::pending().await,
        }
    }

    /// Moves the socket to the configured address if it is not there. A failed move is retried on the next call.
    pub(super) fn follow(&mut self, settings: &ApiSettings) {
        if self.listen == settings.listen && self.listener.is_some() {
            return;
        }
        match self.move_to(&settings.listen, settings.request_queue_size) {
            Ok(()) => {
                tracing::info!("REST API listens on {}", settings.listen);
                self.listen.clone_from(&settings.listen);
                self.last_problem = None;
            }
            Err(error) => {
                let last_problem = format!(
                    "REST API can not listen on {}: {error:#}; still on {}",
                    settings.listen, self.listen
                );
                if self.last_problem.as_ref() != Some(&last_problem) {
                    tracing::error!("{last_problem}");
                    self.last_problem = Some(last_problem);
                }
            }
        }
    }

    fn move_to(&mut self, listen: &str, queue: u32) -> anyhow::Result<()> {
        let old = *self.address.borrow();
        let mut bound = bind(listen, queue);
        if bound.as_ref().is_err_and(is_in_use) && listen.ends_with(&format!(":{}", old.port())) {
            // The old socket may be the conflict, because it has the same port on another address.
            self.listener = None;
            bound = bind(listen, queue);
            if bound.is_err() {
                self.listener = listen::bind_one(old, queue).and_then(watched).ok();
            }
        }
        let listener = bound?;
        self.address.send_replace(listener.get_ref().local_addr()?);
        self.listener = Some(listener);
        Ok(())
    }
}

fn is_in_use(error: &anyhow::Error) -> bool {
    let cause = error.root_cause().downcast_ref::<io::Error>();
    cause.is_some_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}

fn bind(listen: &str, queue: u32) -> anyhow::Result<AsyncFd<TcpListener>> {
    Ok(watched(listen::bind(listen, queue)?)?)
}

fn watched(listener: TcpListener) -> io::Result<AsyncFd<TcpListener>> {
    if let Err(error) = end_to_end::keep_openings(&listener) {
        tracing::debug!("no member can hold a lifeline to this one: {error}");
    }
    pending::watched(listener)
}

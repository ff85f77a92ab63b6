//! `GET /liveness` for who asks for server-sent events (new beyond Patroni): a line a second, until the caller has to ask again.
//!
//! A leader listens to another member all the time. One that speaks by itself costs it less than one that it has to ask. So many may listen
//! at once; their connections do not give way to others, for an end would look as if this member had gone.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::http::{HeaderValue, Method, Response, StatusCode};
use futures_util::stream;
use hyper::Request;
use hyper::body::{Bytes, Incoming};
use tokio::runtime::Handle;

use super::connections::{Busy, IDLE_DEADLINE, Mark};
use super::health::Query;
use super::permits::Permit;
use crate::clock;
use crate::node::{Command, CommandSender};
use crate::page;

/// How long one answer goes on: who still listens asks again, and others are forgotten.
const LENGTH: u128 = IDLE_DEADLINE.as_millis() * 4 / 5;
/// Who asks for more than this would keep the node from its rest.
const FASTEST: Duration = clock::BEAT.checked_div(4).expect("not zero");

/// PostgreSQL, too, has noticed by then that the other one's connection has ended.
const NOTICED: Duration = Duration::from_millis(300);

pub(super) fn is_wanted(request: &Request<Incoming>) -> bool {
    request.method() == Method::GET && page::wants_events(request.headers())
}

/// The time between two lines: a second, or less if `beat` says so, in milliseconds.
pub(super) fn pace(query: &Query) -> Duration {
    let wanted = query.get("beat").and_then(|text| text.parse().ok());
    wanted.map_or(clock::BEAT, |wanted| {
        Duration::from_millis(wanted).clamp(FASTEST, clock::BEAT)
    })
}

/// Tells the agent when somebody who listened has gone: a standby, perhaps, that commits wait for.
pub(super) struct Departures {
    commands: CommandSender,
    /// It is about to be told.
    due: Arc<AtomicBool>,
}

impl Departures {
    pub(super) fn new(commands: &CommandSender) -> Self {
        Departures {
            commands: commands.clone(),
            due: Arc::default(),
        }
    }

    pub(super) fn listener(&self, mark: Arc<Mark>, permit: Permit) -> Listener {
        Listener {
            mark,
            busy: None,
            _permit: permit,
            commands: self.commands.clone(),
            due: self.due.clone(),
            left: 0,
        }
    }
}

/// One who listens, until the answer ends.
pub(super) struct Listener {
    mark: Arc<Mark>,
    /// There from the first line on.
    busy: Option<Busy>,
    _permit: Permit,
    commands: CommandSender,
    due: Arc<AtomicBool>,
    /// So many lines are still to come.
    left: u128,
}

impl Drop for Listener {
    fn drop(&mut self) {
        let Ok(runtime) = Handle::try_current() else {
            return;
        };
        if self.left > 0 && !self.due.swap(true, Ordering::Relaxed) {
            let (commands, due) = (self.commands.clone(), self.due.clone());
            runtime.spawn(async move {
                tokio::time::sleep(NOTICED).await;
                due.store(false, Ordering::Relaxed);
                // A full queue wakes it, too.
                let _ = commands.try_send(Command::Wake);
            });
        }
    }
}

/// The status is that of the moment when it was asked for.
pub(super) fn answer(
    status: StatusCode,
    every: Duration,
    mut listener: Listener,
) -> Response<Body> {
    listener.left = (LENGTH / every.as_millis()).max(1);
    let beats = clock::beats_every(every);
    let beats = stream::unfold((beats, listener), |(mut beats, mut listener)| async {
        listener.left = listener.left.checked_sub(1)?;
        if listener.busy.is_none() {
            listener.busy = Some(listener.mark.busy());
        }
        beats.tick().await;
        // Nothing but the end of an event that has not begun.
        let line = Ok::<_, Infallible>(Bytes::from_static(b"\n"));
        Some((line, (beats, listener)))
    });
    let mut response = Response::new(Body::from_stream(beats));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

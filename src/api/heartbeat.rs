//! `GET /liveness` as server-sent events (not in Patroni): one line a second, until the response ends and the caller asks again. The line is empty,
//! or a comment that says that this member is throttled, or why it does not serve. A change of the latter is sent at once.
//!
//! A leader monitors another member all the time, and receiving heartbeats costs it less than polling. The number of listeners is limited. Their
//! connections are never evicted, because a closed connection would look as if this member had gone.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::http::{HeaderValue, Method, Response, StatusCode};
use futures_util::stream;
use howdah_core::leader_failure::{FailureReport, THROTTLED};
use howdah_support::{clock, control_groups};
use howdah_view::node::{Command, CommandSender};
use howdah_view::page;
use hyper::Request;
use hyper::body::{Bytes, Incoming};
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::connections::{Busy, ConnectionState, IDLE_TIMEOUT};
use super::health::Query;
use super::tickets::Ticket;

/// The duration of one response, in milliseconds. A caller that is still listening asks again, and the others are dropped.
const STREAM_DURATION_MS: u128 = IDLE_TIMEOUT.as_millis() * 4 / 5;
/// The shortest interval that a caller may ask for. A shorter one would wake an idle node too often.
const MIN_HEARTBEAT_INTERVAL: Duration = clock::BEAT.checked_div(4).expect("not zero");

/// The delay before the agent is woken. By then PostgreSQL, too, has noticed that the other member's connection has ended.
const WAKE_DELAY: Duration = Duration::from_millis(300);

pub(super) fn is_wanted(request: &Request<Incoming>) -> bool {
    request.method() == Method::GET && page::wants_events(request.headers())
}

/// Returns the time between two lines: a second, or less if the query parameter `beat` asks for it, in milliseconds.
pub(super) fn interval(query: &Query) -> Duration {
    let wanted = query.get("beat").and_then(|text| text.parse().ok());
    wanted.map_or(clock::BEAT, |wanted| {
        Duration::from_millis(wanted).clamp(MIN_HEARTBEAT_INTERVAL, clock::BEAT)
    })
}

/// Wakes the agent when a listener has gone, because it may be a standby that commits wait for.
pub(super) struct DisconnectNotifier {
    commands: CommandSender,
    /// A wake-up is already scheduled.
    due: Arc<AtomicBool>,
}

impl DisconnectNotifier {
    pub(super) fn new(commands: &CommandSender) -> Self {
        DisconnectNotifier {
            commands: commands.clone(),
            due: Arc::default(),
        }
    }

    pub(super) fn listener(&self, mark: Arc<ConnectionState>, ticket: Ticket) -> Listener {
        Listener {
            mark,
            busy: None,
            _ticket: ticket,
            commands: self.commands.clone(),
            due: self.due.clone(),
            left: 0,
        }
    }
}

/// One listener, for the duration of a response.
pub(super) struct Listener {
    mark: Arc<ConnectionState>,
    /// Marks the connection as a long call from the first line on.
    busy: Option<Busy>,
    _ticket: Ticket,
    commands: CommandSender,
    due: Arc<AtomicBool>,
    /// The number of lines still to be sent.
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
                tokio::time::sleep(WAKE_DELAY).await;
                due.store(false, Ordering::Relaxed);
                // If the queue is full, the agent will wake up anyway.
                let _ = commands.try_send(Command::Wake);
            });
        }
    }
}

/// Starts the stream of heartbeats. `status` is the liveness at the time of the request.
pub(super) fn answer(
    status: StatusCode,
    every: Duration,
    failure_report: watch::Receiver<Option<FailureReport>>,
    mut listener: Listener,
) -> Response<Body> {
    listener.left = (STREAM_DURATION_MS / every.as_millis()).max(1);
    let beats = clock::beats_every(every);
    let beats = stream::unfold(
        (beats, failure_report, listener),
        |(mut beats, mut failure_report, mut listener)| async {
            listener.left = listener.left.checked_sub(1)?;
            if listener.busy.is_none() {
                listener.busy = Some(listener.mark.busy());
            }
            tokio::select! {
                _ = beats.tick() => {}
                Ok(()) = failure_report.changed() => {}
            }
            let line = match *failure_report.borrow_and_update() {
                Some(failure_report) => {
                    Bytes::from(format!(":{}\n", failure_report.failure.word()))
                }
                None if control_groups::is_throttled() => Bytes::from(format!(":{THROTTLED}\n")),
                // An empty line ends an event, so without an event before it, it has no effect.
                None => Bytes::from_static(b"\n"),
            };
            Some((Ok::<_, !>(line), (beats, failure_report, listener)))
        },
    );
    let mut response = Response::new(Body::from_stream(beats));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

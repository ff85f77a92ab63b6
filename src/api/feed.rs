//! Streams of server-sent events that resend a document whenever it changes. When there are too many streams, the oldest is closed. Its reader
//! reconnects if it is still there.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::CACHE_CONTROL;
use axum::http::{HeaderValue, Response, StatusCode};
use futures_util::stream;
use howdah_core::types::Moment;
use howdah_support::clock;
use howdah_view::node::{NodeView, ViewReceiver};
use hyper::body::Bytes;

use super::connections::{Busy, ConnectionState};
use super::tickets::{Ticket, Tickets};
use super::{Api, Context};

/// The time between two keepalives. They let the node notice that a reader has gone, and the reader that the node has gone.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE: &str = ":\n\n";
/// How many streams are served before other tasks get to run.
pub(super) const STREAMS_PER_YIELD: usize = 16;

/// Builds an event's data from the published view. Returns `None` if there is nothing to send yet.
type EventBuilder = fn(&Api, &Arc<NodeView>, Moment) -> Option<String>;

/// One open stream.
struct Feed {
    api: Arc<Api>,
    views: ViewReceiver,
    mark: Arc<ConnectionState>,
    contents: EventBuilder,
    /// The minimum time between two events.
    pause: Duration,
    has_begun: bool,
    shown: Option<String>,
    _busy: Option<Busy>,
    _ticket: Ticket,
}

/// Opens a stream. Responds with 503 if the client is anonymous and authenticated clients hold all tickets.
pub(super) fn answer(
    api: &Arc<Api>,
    request: &Request,
    tickets: &Tickets,
    pause: Duration,
    contents: EventBuilder,
) -> Response<Body> {
    let Some(context) = request.extensions().get::<Context>() else {
        return api.text(503, "The stream can not be started");
    };
    let is_known = api.live().rules.knows(context.caller, request.headers());
    let open = context.mark.clone();
    // On eviction, close the connection. Ending the stream would have no effect on a client that does not read.
    let Some(ticket) = tickets.take(is_known, move || open.close()) else {
        return api.text(503, "Too many such streams are open on this node");
    };
    let feed = Feed {
        views: api.view.clone(),
        api: api.clone(),
        mark: context.mark.clone(),
        contents,
        pause,
        has_begun: false,
        shown: None,
        _busy: None,
        _ticket: ticket,
    };
    let events = stream::unfold(feed, |mut feed| async move {
        let event = feed.next().await?;
        Some((Ok::<_, !>(Bytes::from(event)), feed))
    });
    let mut response = api.reply(
        StatusCode::OK,
        "text/event-stream",
        Body::from_stream(events),
    );
    let headers = response.headers_mut();
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

impl Feed {
    /// The next event; `None` when the agent or the reader is gone.
    async fn next(&mut self) -> Option<String> {
        let mark = self.mark.clone();
        tokio::select! {
            biased;
            event = self.event() => event,
            () = mark.abandoned() => None,
        }
    }

    async fn event(&mut self) -> Option<String> {
        if !std::mem::replace(&mut self.has_begun, true) {
            // The response has begun by now. Mark it as a long call, so that the connection counts as neither idle nor overdue.
            self._busy = Some(self.mark.busy());
            return Some(self.news().unwrap_or_else(|| KEEPALIVE.to_owned()));
        }
        let until = clock::beat(KEEPALIVE_INTERVAL);
        loop {
            tokio::time::sleep(self.pause).await;
            if let Ok(Err(_)) = tokio::time::timeout_at(until, self.views.changed()).await {
                return None;
            }
            // Thousands of streams wake together, and must not delay a heartbeat or the loop.
            if let Ok(_turn) = self.api.feeds.acquire().await {
                tokio::task::yield_now().await;
            }
            let is_due = until.elapsed() > Duration::ZERO;
            if let Some(event) = self.news().or_else(|| is_due.then(|| KEEPALIVE.to_owned())) {
                return Some(event);
            }
        }
    }

    fn news(&mut self) -> Option<String> {
        let view = self.views.borrow_and_update().clone();
        let text = (self.contents)(&self.api, &view, clock::now())
            .filter(|it| self.shown.as_ref() != Some(it))?;
        Some(format!("data: {}\n\n", self.shown.insert(text)))
    }
}

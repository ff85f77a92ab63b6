//! Answers that do not end: what is asked for, again whenever it has changed, as server-sent events. One too many ends the stream that has
//! been open for longest; its reader asks again if it is still there.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::CACHE_CONTROL;
use axum::http::{HeaderValue, Response, StatusCode};
use futures_util::stream;
use hyper::body::Bytes;

use crate::clock;
use crate::node::{NodeView, ViewReceiver};
use crate::types::Moment;

use super::connections::{Busy, Mark};
use super::permits::{Permit, Permits};
use super::{Api, Context};

/// Time between two signs of life; a reader that has gone is noticed by them, and so is a node.
const SIGN_OF_LIFE: Duration = Duration::from_secs(5);

/// What an event says, by the published view; `None`: nothing yet.
type Contents = fn(&Api, &NodeView, Moment) -> Option<String>;

/// One open stream.
struct Feed {
    api: Arc<Api>,
    views: ViewReceiver,
    mark: Arc<Mark>,
    contents: Contents,
    /// Time between two events, at least.
    pause: Duration,
    has_begun: bool,
    shown: Option<String>,
    _busy: Option<Busy>,
    _permit: Permit,
}

/// The stream, unless all that may be open belong to clients that are known and this one is not.
pub(super) fn answer(
    api: &Arc<Api>,
    request: &Request,
    permits: &Permits,
    pause: Duration,
    contents: Contents,
) -> Response<Body> {
    let Some(context) = request.extensions().get::<Context>() else {
        return api.text(503, "The stream can not be started");
    };
    let is_known = api.live().rules.knows(context.caller, request.headers());
    let open = context.mark.clone();
    // Closed, not asked to end: a reader that takes nothing would never hear of it.
    let Some(permit) = permits.take(is_known, move || open.close()) else {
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
        _permit: permit,
    };
    let events = stream::unfold(feed, |mut feed| async move {
        let event = feed.next().await?;
        Some((Ok::<_, Infallible>(Bytes::from(event)), feed))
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
        if std::mem::replace(&mut self.has_begun, true) {
            tokio::time::sleep(self.pause).await;
            let until = clock::beat(SIGN_OF_LIFE);
            if let Ok(Err(_)) = tokio::time::timeout_at(until, self.views.changed()).await {
                return None;
            }
        } else {
            // The answer has begun by now: from here on the connection is neither idle nor late.
            self._busy = Some(self.mark.busy());
        }
        let view = self.views.borrow_and_update().clone();
        let text = (self.contents)(&self.api, &view, clock::now());
        if text.is_none() || self.shown == text {
            return Some(":\n\n".to_owned());
        }
        let event = format!("data: {}\n\n", text.as_deref().unwrap_or_default());
        self.shown = text;
        Some(event)
    }
}

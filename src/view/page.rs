//! The web page that shows the cluster. It is a single file with no external resources. Its data comes from the server that serves it, as
//! server-sent events at the same path.

use std::sync::LazyLock;

use axum::body::Body;
use axum::http::header::{ACCEPT, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, VARY};
use axum::http::{HeaderMap, HeaderValue, Response, StatusCode};
use base64::Engine as _;
use sha2::{Digest as _, Sha256};

const PAGE: &str = include_str!("page.html");

/// The content security policy. The page may only run its own script and connect to the node it came from.
static CONTENT_POLICY: LazyLock<String> = LazyLock::new(|| {
    let script = PAGE
        .split_once("<script>")
        .and_then(|(_, rest)| rest.split_once("</script>"))
        .map_or("", |(script, _)| script);
    // A browser hashes the script with Unix line ends, whichever the checkout had.
    let script = script.replace('\r', "");
    let hash = base64::engine::general_purpose::STANDARD.encode(Sha256::digest(script));
    format!(
        "default-src 'none'; script-src 'sha256-{hash}'; style-src 'unsafe-inline'; img-src data:; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )
});

/// Whether the caller is a browser that wants a page. Probes send no `Accept` header or accept anything. Some HTTP libraries, such as Java's,
/// ask for HTML, but not for XHTML as well, which every browser does.
pub fn is_wanted(headers: &HeaderMap) -> bool {
    accepts(headers, "text/html") && accepts(headers, "application/xhtml+xml")
}

/// Whether the caller asks for server-sent events.
pub fn wants_events(headers: &HeaderMap) -> bool {
    accepts(headers, "text/event-stream")
}

fn accepts(headers: &HeaderMap, kind: &str) -> bool {
    headers
        .get(ACCEPT)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|value| value.contains(kind))
}

/// The page, with this status.
pub fn answer(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::from(PAGE));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    let kind = HeaderValue::from_static("text/html; charset=utf-8");
    headers.insert(CONTENT_TYPE, kind);
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(VARY, HeaderValue::from_static("Accept"));
    if let Ok(policy) = HeaderValue::try_from(CONTENT_POLICY.as_str()) {
        headers.insert(CONTENT_SECURITY_POLICY, policy);
    }
    response
}

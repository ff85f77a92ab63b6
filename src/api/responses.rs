//! Answers that need nothing from the member.

use axum::body::Body;
use axum::http::header::{CONNECTION, CONTENT_TYPE};
use axum::http::{HeaderValue, Method, Response, StatusCode};

/// The status with which a health check or a probe is answered.
pub(super) fn check_status(passes: bool) -> StatusCode {
    if passes {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    }
}

/// Builds a response with only a status, for HEAD, OPTIONS and the probes.
pub(super) fn status_only(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

/// The small HTML page of spec §1, "send error".
pub(super) fn error_page(status: u16, message: &str, explanation: &str) -> Response<Body> {
    let escape = |text: &str| {
        text.replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;")
    };
    let (message, explanation) = (escape(message), escape(explanation));
    let page = format!(
        "<!DOCTYPE HTML>\n<html lang=\"en\">\n    <head>\n        <meta charset=\"utf-8\">\n        <title>Error response</title>\n    </head>\n    \
         <body>\n        <h1>Error response</h1>\n        <p>Error code: {status}</p>\n        <p>Message: {message}.</p>\n        \
         <p>Error code explanation: {status} - {explanation}.</p>\n    </body>\n</html>\n"
    );
    let mut response = Response::new(Body::from(page));
    *response.status_mut() =
        StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response.headers_mut().insert(
        CONTENT_TYPE,
        HeaderValue::from_static("text/html;charset=utf-8"),
    );
    response
        .headers_mut()
        .insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

pub(super) async fn unsupported(method: Method) -> Response<Body> {
    let message = format!("Unsupported method ('{method}')");
    error_page(501, &message, "Server does not support this operation")
}

pub(super) fn bad_request(why: &str) -> Response<Body> {
    error_page(400, "Bad Request", why)
}

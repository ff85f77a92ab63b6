//! Captures the alert with which a server rejects a client's certificate. In TLS 1.3 it arrives after the handshake, and the HTTP client only
//! sees the connection end.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use howdah_core::mutex::lock;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The latest certificate alert on any of a client's connections. It is kept until it is taken.
#[derive(Debug, Default)]
pub struct Alert(Mutex<Option<String>>);

impl Alert {
    fn note(&self, error: &io::Error) {
        let words = error.to_string();
        if is_certificate_rejected(&words) {
            *self.last() = Some(words);
        }
    }

    pub fn take(&self) -> Option<String> {
        self.last().take()
    }

    fn last(&self) -> std::sync::MutexGuard<'_, Option<String>> {
        // The value is replaced whole, so it stays usable after a panic elsewhere.
        lock(&self.0)
    }
}

/// Whether this error message means that the server rejects the client's certificate, or requires one.
pub fn is_certificate_rejected(words: &str) -> bool {
    let alerts = [
        "AccessDenied",
        "BadCertificate",
        "CertificateExpired",
        "CertificateRequired",
        "CertificateRevoked",
        "CertificateUnknown",
        "UnknownCA",
        "UnsupportedCertificate",
    ];
    let alert = words.split_once("received fatal alert: ");
    alert.is_some_and(|(_, alert)| alerts.iter().any(|it| alert.starts_with(it)))
}

/// A connection that records certificate alerts.
pub struct AlertRecorder<S> {
    pub stream: S,
    pub alert: Arc<Alert>,
}

impl<S: AsyncRead + Unpin> AsyncRead for AlertRecorder<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        Poll::Ready(read.inspect_err(|error| self.alert.note(error)))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AlertRecorder<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use rustls::AlertDescription as Description;

    use super::*;

    #[test]
    fn a_server_that_wants_another_certificate_is_understood() {
        let says = |alert| format!("transport error: {}", rustls::Error::AlertReceived(alert));
        assert!(is_certificate_rejected(&says(
            Description::CertificateExpired
        )));
        assert!(is_certificate_rejected(&says(Description::BadCertificate)));
        assert!(is_certificate_rejected(&says(Description::UnknownCA)));
        assert!(!is_certificate_rejected(&says(Description::InternalError)));
        assert!(!is_certificate_rejected("connection refused"));
    }
}

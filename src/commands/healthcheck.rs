//! `howdah healthcheck`: one GET to the local REST API, or with `--watch` the image's HEALTHCHECK. It uses no async runtime, store or PostgreSQL.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use howdah_api::ApiSettings;
use howdah_config::address::local_host;
use howdah_peers::{ClientSettings, Verify, tls};
use howdah_support::clock;

/// Time for connecting, and for each read and write.
pub(crate) const IO_TIMEOUT: Duration = Duration::from_secs(3);

/// Sends `GET /<endpoint>`, usually `liveness`, to the listener of these settings.
///
/// # Errors
/// Fails if the node does not count as healthy, with the reason for the user. The caller exits with 1.
pub fn run(settings: &ApiSettings, endpoint: &str) -> Result<(), String> {
    let (host, port) = local_address(&settings.listen)
        .ok_or_else(|| format!("{:?} is not host:port (restapi.listen)", settings.listen))?;
    let context = |error: std::io::Error| format!("REST API on {host}:{port}: {error}");
    let addresses = (host.as_str(), port).to_socket_addrs().map_err(context)?;
    let mut failure = format!("{host} has no address");
    for address in addresses {
        match TcpStream::connect_timeout(&address, IO_TIMEOUT) {
            Ok(stream) => {
                return ask(stream, settings, endpoint)
                    .map_err(context)
                    .and_then(judge);
            }
            Err(error) => failure = context(error),
        }
    }
    Err(failure)
}

/// The timing of [`watch`].
#[derive(Debug, Clone, Copy)]
pub struct WatchTiming {
    /// The longest time that one check runs.
    pub limit: Duration,
    /// The interval between polls of a member that has not been ready yet.
    pub before: Duration,
    /// The interval between polls once the member has been ready.
    pub after: Duration,
}

impl Default for WatchTiming {
    fn default() -> WatchTiming {
        WatchTiming {
            limit: Duration::from_secs(55),
            before: Duration::from_millis(200),
            after: Duration::from_secs(10),
        }
    }
}

/// The states that a check leaves in its note file for the next one.
const NOTE_WAS_READY: &str = "ready once";
const NOTE_CHECKING: &str = "looking";

/// Runs one health check of a container. The container becomes healthy when the member is first ready, and that check ends at once. After that
/// it is healthy as long as the agent is alive. Those later checks keep polling while all is well, because starting a program costs a hundred
/// times as much as a request.
///
/// `ask` queries the endpoint of that name. `note` is a file that lasts as long as the container runs. If it shows that the previous check was
/// cut off, the time limit is shorter than assumed, and this check answers at once.
///
/// # Errors
/// Fails if the container does not count as healthy, with the reason.
pub fn watch(
    ask: impl Fn(&str) -> Result<(), String>,
    note: &Path,
    timing: WatchTiming,
) -> Result<(), String> {
    let end = clock::now() + timing.limit;
    // If the file cannot be written, only the state for the next check is lost, not this result.
    let leave = |text: &str| drop(fs::write(note, text));
    let found = fs::read_to_string(note).unwrap_or_default();
    if found.is_empty() {
        loop {
            match ask("readiness") {
                Ok(()) => break leave(NOTE_WAS_READY),
                Err(reason) if clock::now() + timing.before >= end => return Err(reason),
                Err(_) => std::thread::sleep(timing.before),
            }
        }
        return Ok(());
    }
    ask("liveness")?;
    if found == NOTE_CHECKING {
        return Ok(());
    }
    leave(NOTE_CHECKING);
    let mut outcome = Ok(());
    while outcome.is_ok() && clock::now() + timing.after < end {
        std::thread::sleep(timing.after);
        outcome = ask("liveness");
    }
    leave(NOTE_WAS_READY);
    outcome
}

/// The listener's own address, or loopback when it listens everywhere.
pub(crate) fn local_address(listen: &str) -> Option<(String, u16)> {
    let (host, port) = listen.rsplit_once(':')?;
    let host = local_host(host.trim_start_matches('[').trim_end_matches(']'));
    Some((host.to_owned(), port.parse().ok()?))
}

fn ask(stream: TcpStream, settings: &ApiSettings, endpoint: &str) -> std::io::Result<String> {
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    let request = format!("GET /{endpoint} HTTP/1.0\r\nConnection: close\r\n\r\n");
    if settings.tls.as_ref().is_none_or(|tls| tls.allow_plain) {
        return exchange(stream, &request);
    }
    // Our own certificate need not name the loopback address.
    let client = ClientSettings {
        verify: Verify::Nothing,
        ..settings.client.clone()
    };
    let config = tls::client_config(&client).map_err(std::io::Error::other)?;
    let name =
        rustls::pki_types::ServerName::try_from("localhost").map_err(std::io::Error::other)?;
    let connection =
        rustls::ClientConnection::new(Arc::new(config), name).map_err(std::io::Error::other)?;
    exchange(rustls::StreamOwned::new(connection, stream), &request)
}

/// Sends the request and returns the status line of the response.
fn exchange(mut stream: impl Read + Write, request: &str) -> std::io::Result<String> {
    stream.write_all(request.as_bytes())?;
    let mut answer = Vec::new();
    let mut part = [0; 512];
    while !answer.contains(&b'\n') && answer.len() < 4096 {
        match stream.read(&mut part)? {
            0 => break,
            length => answer.extend_from_slice(&part[..length]),
        }
    }
    let text = String::from_utf8_lossy(&answer);
    Ok(text.lines().next().unwrap_or_default().to_owned())
}

fn judge(status_line: String) -> Result<(), String> {
    match status_line.split(' ').nth(1) {
        Some("200") => Ok(()),
        _ => Err(format!("REST API answered {status_line:?}")),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn addresses() {
        assert_eq!(
            local_address("*:8008"),
            Some(("127.0.0.1".to_owned(), 8008))
        );
        assert_eq!(local_address("[::]:8008"), Some(("::1".to_owned(), 8008)));
        assert_eq!(
            local_address("10.0.0.1:80"),
            Some(("10.0.0.1".to_owned(), 80))
        );
        assert_eq!(local_address("nonsense"), None);
    }

    #[test]
    fn an_answer_is_judged_by_its_status() {
        for (answer, healthy) in [
            ("HTTP/1.0 200 OK\r\n\r\n", true),
            ("HTTP/1.0 503 Service Unavailable\r\n\r\n", false),
            ("", false),
        ] {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let settings = ApiSettings {
                listen: listener.local_addr().unwrap().to_string(),
                ..ApiSettings::default()
            };
            let server = std::thread::spawn(move || {
                let (mut stream, _) = listener.accept().unwrap();
                let mut request = [0; 256];
                let length = stream.read(&mut request).unwrap();
                stream.write_all(answer.as_bytes()).unwrap();
                String::from_utf8_lossy(&request[..length]).into_owned()
            });
            assert_eq!(run(&settings, "liveness").is_ok(), healthy, "{answer:?}");
            assert!(
                server
                    .join()
                    .unwrap()
                    .starts_with("GET /liveness HTTP/1.0\r\n")
            );
        }
    }

    #[test]
    fn nobody_listens() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let settings = ApiSettings {
            listen: listener.local_addr().unwrap().to_string(),
            ..ApiSettings::default()
        };
        drop(listener);
        assert!(run(&settings, "liveness").is_err());
    }

    /// Mocks a member that gives these answers in order, and then repeats the last one.
    fn member(answers: &[bool]) -> (Cell<usize>, impl Fn(&Cell<usize>) -> Result<(), String>) {
        let answers = answers.to_vec();
        let ask = move |asked: &Cell<usize>| {
            let answer = answers[asked.get().min(answers.len() - 1)];
            asked.set(asked.get() + 1);
            answer.then_some(()).ok_or_else(|| "no".to_owned())
        };
        (Cell::new(0), ask)
    }

    #[test]
    fn a_container_is_healthy_once_its_member_has_been_ready() {
        let dir = tempfile::tempdir().unwrap();
        let note = dir.path().join("note");
        let timing = WatchTiming {
            limit: Duration::from_millis(50),
            before: Duration::from_millis(1),
            after: Duration::from_millis(10),
        };
        let check = |answers: &[bool], question: &str| {
            let (asked, ask) = member(answers);
            let ask = |name: &str| {
                assert_eq!(name, question);
                ask(&asked)
            };
            let outcome = watch(ask, &note, timing);
            (outcome.is_ok(), asked.get())
        };
        assert!(!check(&[false], "readiness").0);
        assert_eq!(check(&[false, false, true], "readiness"), (true, 3));
        // Once the member has been ready, a check keeps polling and reports what it sees.
        let (well, asked) = check(&[true], "liveness");
        assert!(well && asked > 1);
        assert_eq!(check(&[true, false], "liveness"), (false, 2));
        assert_eq!(check(&[false], "liveness"), (false, 1));
        // After a check was cut off, the next one answers at once.
        fs::write(&note, NOTE_CHECKING).unwrap();
        assert_eq!(check(&[true], "liveness"), (true, 1));
    }
}

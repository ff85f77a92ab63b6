//! A single etcd server, and a TCP proxy for each member that can be cut.

use base64::Engine as _;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use super::cluster::{TIMEOUT, wait_until};
use crate::port::free_port;

/// An etcd process that is killed on drop.
pub struct Etcd {
    process: Child,
    pub port: u16,
    _dir: tempfile::TempDir,
}

impl Etcd {
    pub fn start() -> Etcd {
        Etcd::start_with(&[])
    }

    /// Like `start`, but with extra command-line options.
    pub fn start_with(options: &[&str]) -> Etcd {
        let dir = tempfile::Builder::new()
            .prefix("howdah-etcd-")
            .tempdir()
            .unwrap();
        let (port, peer) = (free_port(), free_port());
        let local = |port: u16| format!("http://127.0.0.1:{port}");
        let process = Command::new("etcd")
            .args(["--name", "etcd", "--data-dir"])
            .arg(dir.path())
            .args(["--listen-client-urls", &local(port)])
            .args(["--advertise-client-urls", &local(port)])
            .args(["--listen-peer-urls", &local(peer)])
            .args(["--initial-advertise-peer-urls", &local(peer)])
            .args(["--initial-cluster", &format!("etcd={}", local(peer))])
            .args(["--logger", "zap", "--log-level", "error"])
            .args(options)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("etcd is installed");
        // etcd listens before it knows its cluster version. Patroni's client fails permanently if it connects before that.
        wait_until("etcd knows its cluster's version", TIMEOUT, || {
            version(port)
                .is_some_and(|said| said.contains("etcdcluster") && !said.contains("not_decided"))
        });
        Etcd {
            process,
            port,
            _dir: dir,
        }
    }

    /// Writes a key directly, bypassing the members.
    pub fn put(&self, key: &str, value: &str) {
        let body = format!(
            r#"{{"key": "{}", "value": "{}"}}"#,
            coded(key),
            coded(value)
        );
        self.post("/v3/kv/put", &body);
    }

    /// Copies every key to `other`, as a restored snapshot does. Keys with a lease get `ttl` seconds, or are left out as expired.
    pub fn copy_to(&self, other: &Etcd, ttl: Option<u32>) {
        let said = self.post("/v3/kv/range", r#"{"key": "AA==", "range_end": "AA=="}"#);
        let (_, body) = said.split_once("\r\n\r\n").expect("a body");
        let body: serde_json::Value = serde_json::from_str(body).unwrap();
        if let Some(ttl) = ttl {
            other.post("/v3/lease/grant", &format!(r#"{{"ID": 1, "TTL": {ttl}}}"#));
        }
        for pair in body["kvs"].as_array().expect("keys") {
            let has_lease = !pair["lease"].is_null();
            if !has_lease || ttl.is_some() {
                let put = serde_json::json!({"key": pair["key"], "value": pair["value"], "lease": u8::from(has_lease)});
                other.post("/v3/kv/put", &put.to_string());
            }
        }
    }

    /// Deletes a key directly, bypassing the members.
    pub fn delete(&self, key: &str) {
        self.post(
            "/v3/kv/deleterange",
            &format!(r#"{{"key": "{}"}}"#, coded(key)),
        );
    }

    /// Deletes every key that starts with `prefix`, which must end in `/`.
    pub fn wipe(&self, prefix: &str) {
        // The range ends at the first key after the prefix: `0` follows `/` in ASCII.
        let end = prefix.strip_suffix('/').expect("a folder").to_owned() + "0";
        let (key, end) = (coded(prefix), coded(&end));
        let range = format!(r#"{{"key": "{key}", "range_end": "{end}"}}"#);
        self.post("/v3/kv/deleterange", &range);
    }

    /// Enables authentication, with `root` as the only user.
    pub fn protect(&self, password: &str) {
        self.admit(&[], password);
    }

    /// Enables authentication for `root` and `users`. They all have every permission and the same `password`.
    pub fn admit(&self, users: &[&str], password: &str) {
        self.post("/v3/auth/role/add", r#"{"name": "root"}"#);
        for user in users.iter().chain(&["root"]) {
            let added = format!(r#"{{"name": "{user}", "password": "{password}"}}"#);
            self.post("/v3/auth/user/add", &added);
            let granted = format!(r#"{{"user": "{user}", "role": "root"}}"#);
            self.post("/v3/auth/user/grant", &granted);
        }
        self.post("/v3/auth/enable", "{}");
    }

    /// Deletes `user` from an etcd with authentication. `password` is that of `root`.
    pub fn delete_user(&self, user: &str, password: &str) {
        let login = format!(r#"{{"name": "root", "password": "{password}"}}"#);
        let said = self.post("/v3/auth/authenticate", &login);
        let (_, body) = said.split_once("\r\n\r\n").expect("a body");
        let body: serde_json::Value = serde_json::from_str(body).unwrap();
        let token = body["token"].as_str().expect("a token");
        let body = format!(r#"{{"name": "{user}"}}"#);
        self.post_as(Some(token), "/v3/auth/user/delete", &body);
    }

    /// Calls etcd's JSON gateway and returns the whole HTTP response.
    pub fn post(&self, path: &str, body: &str) -> String {
        self.post_as(None, path, body)
    }

    fn post_as(&self, token: Option<&str>, path: &str, body: &str) -> String {
        let authorization = token.map_or_else(String::new, |it| format!("Authorization: {it}\r\n"));
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        write!(
            stream,
            "POST {path} HTTP/1.0\r\n{authorization}Content-Length: {}\r\n\r\n{body}",
            body.len()
        )
        .unwrap();
        let mut said = String::new();
        stream.read_to_string(&mut said).unwrap();
        assert!(said.contains(" 200 OK"), "{said}");
        said
    }

    /// Starts a proxy to this etcd for one member.
    pub fn wire(&self) -> Wire {
        Wire::new(self.port)
    }
}

/// etcd's response to `GET /version`.
fn version(port: u16) -> Option<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.write_all(b"GET /version HTTP/1.0\r\n\r\n").ok()?;
    let mut said = String::new();
    stream.read_to_string(&mut said).ok()?;
    Some(said)
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A TCP proxy that forwards nothing while it is cut. Connections that were open during a cut are closed by `mend`.
pub struct Wire {
    pub port: u16,
    state: Arc<State>,
}

#[derive(Default)]
struct State {
    now: Mutex<Cut>,
    changed: Condvar,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Cut {
    cut: bool,
    mended: u64,
    forgotten: u64,
}

impl State {
    /// Waits until the wire is not cut.
    fn whole(&self) -> Cut {
        let now = self.now.lock().unwrap();
        *self.changed.wait_while(now, |now| now.cut).unwrap()
    }

    fn set(&self, change: impl FnOnce(&mut Cut)) {
        change(&mut self.now.lock().unwrap());
        self.changed.notify_all();
    }
}

impl Wire {
    fn new(target: u16) -> Wire {
        Wire::at(0, target)
    }

    /// Forwards the local `port` to `target`. Port 0 picks any free port.
    pub fn at(port: u16, target: u16) -> Wire {
        let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let state = Arc::new(State::default());
        let shared = Arc::clone(&state);
        std::thread::spawn(move || {
            for accepted in listener.incoming() {
                let (Ok(near), state) = (accepted, Arc::clone(&shared)) else {
                    return;
                };
                std::thread::spawn(move || join(&near, target, &state));
            }
        });
        Wire { port, state }
    }

    pub fn cut(&self) {
        self.state.set(|state| state.cut = true);
    }

    /// Ends a cut, and delivers what has waited on the existing connections.
    pub fn release(&self) {
        self.state.set(|state| state.cut = false);
    }

    pub fn mend(&self) {
        self.state.set(|state| {
            state.cut = false;
            state.mended += 1;
        });
    }

    /// Silently drops all further traffic on the existing connections, like a NAT that has lost its table.
    pub fn forget(&self) {
        self.state.set(|state| state.forgotten += 1);
    }
}

fn join(near: &TcpStream, target: u16, state: &Arc<State>) {
    let born = state.whole();
    let Ok(far) = TcpStream::connect(("127.0.0.1", target)) else {
        return;
    };
    let (Ok(near_too), Ok(far_too)) = (near.try_clone(), far.try_clone()) else {
        return;
    };
    // Without `TCP_NODELAY`, a request that is sent in two parts is delayed by 40 ms on each side.
    for stream in [near, &far] {
        let _ = stream.set_nodelay(true);
    }
    let back = Arc::clone(state);
    std::thread::spawn(move || pump(&far_too, &near_too, &back, born));
    pump(near, &far, state, born);
}

fn pump(mut from: &TcpStream, mut to: &TcpStream, state: &State, born: Cut) {
    let _ = from.set_read_timeout(Some(Duration::from_millis(50)));
    let mut buffer = [0; 16 * 1024];
    loop {
        let read = from.read(&mut buffer);
        let now = state.whole();
        if now.forgotten != born.forgotten {
            loop {
                std::thread::park();
            }
        }
        let done = match read {
            _ if now != born => true,
            Ok(0) => true,
            Ok(length) => to.write_all(&buffer[..length]).is_err(),
            Err(error) => !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut),
        };
        if done {
            let _ = from.shutdown(Shutdown::Both);
            let _ = to.shutdown(Shutdown::Both);
            return;
        }
    }
}

/// Encodes a key or value in Base64, as etcd's gateway requires.
pub fn coded(text: &str) -> String {
    base64::engine::general_purpose::STANDARD.encode(text)
}

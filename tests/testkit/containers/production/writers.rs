//! Clients that commit one row at a time through libpq, and record what they are told.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::clock;
use howdah_core::types::Moment;

use super::PASSWORD;
use super::machines::pid;
use crate::containers::docker::Container;
use crate::containers::judge::Ack;

/// How long an application waits for an answer before it connects again.
const PATIENCE: Duration = Duration::from_secs(20);

pub struct Writers {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    /// The process whose network and files the clients use.
    pid: String,
    /// The time between two statements. A new session follows after five times that.
    pause: Duration,
    stop: AtomicBool,
    next: AtomicU64,
    /// Each acknowledgement, and whether it came through the printed string.
    acks: Mutex<Vec<(Ack, bool)>>,
}

impl Writers {
    /// Starts one writer on the `printed` string, and one on each of the `direct` ones, which would find two primaries.
    pub fn start(client: &Container, printed: &str, direct: &[String], pause: Duration) -> Writers {
        let shared = Arc::new(Shared {
            pid: pid(client),
            pause,
            stop: AtomicBool::new(false),
            // Writers that come later use later numbers.
            next: AtomicU64::new(clock::wall().0.unsigned_abs() * 1000),
            acks: Mutex::default(),
        });
        let urls = direct.iter().map(|url| (url.clone(), false));
        let writer = |(url, is_printed): (String, bool)| {
            let shared = Arc::clone(&shared);
            std::thread::spawn(move || {
                while !shared.stop.load(Ordering::Relaxed) {
                    shared.converse(&url, is_printed);
                    std::thread::sleep(shared.pause * 5);
                }
            })
        };
        let threads = urls
            .chain([(printed.to_owned(), true)])
            .map(writer)
            .collect();
        Writers { shared, threads }
    }

    /// The acknowledgements so far, in order. With `printed`, only those through the printed string.
    pub fn acks(&self, printed: bool) -> Vec<Ack> {
        let all = self.shared.acks.lock().unwrap();
        let wanted = all.iter().filter(|(_, is_printed)| *is_printed || !printed);
        wanted.map(|(ack, _)| ack.clone()).collect()
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

impl Shared {
    /// Writes until anything but a row or a standby's silence comes back. A commit with a warning may not have reached a standby.
    fn converse(&self, url: &str, is_printed: bool) {
        let script =
            r#"cd /tmp; exec /usr/lib/postgresql/*/bin/psql -XqwAt -v ON_ERROR_STOP=1 "$0" 2>&1"#;
        let mut psql = Command::new("nsenter")
            .args(["-t", &self.pid, "-n", "-m", "sh", "-c", script, url])
            .env("PGPASSWORD", PASSWORD)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (mut input, output) = (psql.stdin.take().unwrap(), psql.stdout.take().unwrap());
        let (tell, lines) = mpsc::channel();
        let mut said = BufReader::new(output).lines().map_while(Result::ok);
        std::thread::spawn(move || said.try_for_each(|line| tell.send(line)));
        let mut ask = |sql: &str| {
            writeln!(input, "{sql};")
                .ok()
                .and_then(|()| lines.recv_timeout(PATIENCE).ok())
        };
        while !self.stop.load(Ordering::Relaxed) {
            std::thread::sleep(self.pause);
            match ask("SELECT pg_is_in_recovery()").as_deref() {
                Some("f") => {}
                Some("t") => continue,
                _ => break,
            }
            let (id, sent) = (self.next.fetch_add(1, Ordering::Relaxed), clock::now());
            let answer = ask(&format!(
                "INSERT INTO chaos VALUES ({id}, repeat('x', 1500)) RETURNING pg_postmaster_start_time(), \
                 left(pg_walfile_name(pg_current_wal_insert_lsn()), 8), (extract(epoch FROM clock_timestamp()) * 1000)::bigint"
            ));
            let Some(ack) = answer.and_then(|it| read(id, sent, &it)) else {
                break;
            };
            self.acks.lock().unwrap().push((ack, is_printed));
        }
        let _ended = psql.kill();
        psql.wait().unwrap();
    }
}

fn read(id: u64, sent: Moment, answer: &str) -> Option<Ack> {
    let (acknowledged, wall) = (clock::now(), clock::wall().0);
    let mut columns = answer.split('|');
    let (server, timeline, executed) = (columns.next()?, columns.next()?, columns.next()?);
    let ago = Duration::from_millis(wall.saturating_sub(executed.parse().ok()?).unsigned_abs());
    Some(Ack {
        id,
        node: server.into(),
        timeline: u32::from_str_radix(timeline, 16).ok()?,
        sent,
        executed: Moment(acknowledged.0.saturating_sub(ago)).clamp(sent, acknowledged),
        acknowledged,
    })
}

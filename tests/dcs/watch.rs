//! Detects a blocked test thread. All cases share one thread, so blocking it also disables their timeouts.
//! A second thread monitors it and reports which cases were running.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::Write as _;
use std::sync::Mutex;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use howdah_core::types::Moment;
use howdah_support::clock;

/// After this long without a heartbeat, the test thread counts as blocked and not just busy.
const BLOCKED: Duration = Duration::from_secs(90);

static RUNNING: Mutex<BTreeMap<String, Moment>> = Mutex::new(BTreeMap::new());
static LAST_ROUND: Mutex<Option<Moment>> = Mutex::new(None);

/// Lists a case or a server start as running until this is dropped.
pub(crate) struct Running(String);

impl Running {
    pub(crate) fn of(what: String) -> Self {
        RUNNING.lock().unwrap().insert(what.clone(), clock::now());
        Running(what)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        RUNNING.lock().unwrap().remove(&self.0);
    }
}

/// Records a heartbeat of the test thread twice a second.
pub(crate) async fn heartbeat() {
    loop {
        *LAST_ROUND.lock().unwrap() = Some(clock::now());
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Runs `cases` on a new thread and returns the result. Returns `None` if that thread panics or blocks; a blocked thread is reported first.
pub(crate) fn over<T: Send + 'static>(cases: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (result, ended) = channel();
    std::thread::spawn(move || {
        let thread = format!("/proc/self/task/{}", rustix::thread::gettid());
        let _ = result.send(Err(thread));
        let _ = result.send(Ok(cases()));
    });
    let mut thread = String::new();
    loop {
        match ended.recv_timeout(Duration::from_secs(1)) {
            Ok(Ok(value)) => return Some(value),
            Ok(Err(name)) => thread = name,
            Err(RecvTimeoutError::Disconnected) => return None,
            Err(RecvTimeoutError::Timeout) => {
                let last = *LAST_ROUND.lock().unwrap();
                if last.is_some_and(|last| clock::now().since(last) > BLOCKED) {
                    let _ = std::io::stdout().write_all(report(&thread).as_bytes());
                    return None;
                }
            }
        }
    }
}

/// Lists what is running, oldest first, and the system call in which the thread is blocked.
fn report(thread: &str) -> String {
    let mut text =
        format!("the thread of all cases has been blocked for {BLOCKED:?}; these ran:\n");
    let running = RUNNING.lock().unwrap();
    let mut running: Vec<_> = running.iter().collect();
    running.sort_by_key(|(_, since)| **since);
    for (what, since) in running {
        let _ = writeln!(
            text,
            "    {what}, for {} s",
            clock::now().since(*since).as_secs()
        );
    }
    for file in ["syscall", "wchan"] {
        let said = std::fs::read_to_string(format!("{thread}/{file}")).unwrap_or_default();
        let _ = writeln!(text, "{file}: {}", said.trim());
    }
    text
}

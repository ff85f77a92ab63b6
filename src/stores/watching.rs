//! The task that watches a store for changes on behalf of one connection. It ends when the connection is dropped.

use std::pin::Pin;
use std::sync::{Mutex, MutexGuard};

use howdah_core::mutex::lock;
use tokio::task::JoinHandle;

type WatchFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The watch task of a connection. For a member it starts at once. Other clients, such as ctl, may read once and exit, so their watch starts only
/// when they ask for changes.
pub(super) struct WatchTask(Mutex<State>);

enum State {
    Wanted(Option<WatchFuture>),
    Running(JoinHandle<()>),
}

impl WatchTask {
    /// Starts `work` at once if `is_member` is set, which needs a running tokio runtime.
    pub(super) fn new(is_member: bool, work: impl Future<Output = ()> + Send + 'static) -> Self {
        let watching = WatchTask(Mutex::new(State::Wanted(Some(Box::pin(work)))));
        if is_member {
            watching.begin();
        }
        watching
    }

    /// Starts the task unless it has already been started. Starting it needs a running tokio runtime.
    pub(super) fn begin(&self) {
        let mut state = self.state();
        if let State::Wanted(work) = &mut *state
            && let Some(work) = work.take()
        {
            *state = State::Running(tokio::spawn(work));
        }
    }

    pub(super) fn has_begun(&self) -> bool {
        matches!(*self.state(), State::Running(_))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }
}

impl Drop for WatchTask {
    fn drop(&mut self) {
        if let State::Running(task) = &*self.state() {
            task.abort();
        }
    }
}

//! The task that hears of changes for one connection to a store. It ends with the connection.

use std::pin::Pin;
use std::sync::{Mutex, MutexGuard};

use tokio::task::JoinHandle;

use crate::mutex::lock;

type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A member watches from the beginning. Everybody else may read once and leave, as ctl does, and watches from the moment at which somebody
/// asks for changes.
pub(super) struct Watching(Mutex<State>);

enum State {
    Wanted(Option<Work>),
    Running(JoinHandle<()>),
}

impl Watching {
    /// Needs a running tokio runtime.
    pub(super) fn new(is_member: bool, work: impl Future<Output = ()> + Send + 'static) -> Self {
        let watching = Watching(Mutex::new(State::Wanted(Some(Box::pin(work)))));
        if is_member {
            watching.begin();
        }
        watching
    }

    /// Needs a running tokio runtime, the first time.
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

impl Drop for Watching {
    fn drop(&mut self) {
        if let State::Running(task) = &*self.state() {
            task.abort();
        }
    }
}

//! Runs file operations beside the loop, with a time limit. A hanging disk blocks its caller, which then cannot even be killed.
//!
//! A worker handles its requests in order, including those whose caller has timed out, so an older write never follows a newer one.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use howdah_core::mutex::lock;
use howdah_core::types::Moment;
use howdah_support::clock;

/// Runs blocking operations one at a time. It uses no thread while it is idle.
#[derive(Debug, Clone, Default)]
pub(super) struct BlockingWorker {
    turn: Arc<tokio::sync::Mutex<()>>,
    began: Arc<Mutex<Option<Moment>>>,
}

/// Marks the worker as busy until it is dropped, which also happens on a panic.
struct BusyGuard(Arc<Mutex<Option<Moment>>>);

impl BusyGuard {
    fn begin(began: &Arc<Mutex<Option<Moment>>>) -> BusyGuard {
        *lock(began) = Some(clock::now());
        BusyGuard(Arc::clone(began))
    }
}

impl Drop for BusyGuard {
    fn drop(&mut self) {
        *lock(&self.0) = None;
    }
}

impl BlockingWorker {
    /// Runs `work` and waits for the result.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::TimedOut`] if `work` has not finished within `limit`. Work that has begun still completes once the disk answers.
    /// Returns another error if `work` panics.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        limit: Duration,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let late = || {
            let text = format!("the disk has not answered within {} ms", limit.as_millis());
            io::Error::new(io::ErrorKind::TimedOut, text)
        };
        // Fail at once if the running operation has already hung for `limit`.
        let hangs = |since| clock::now().since(since) >= limit;
        if self.busy_since().is_some_and(hangs) {
            return Err(late());
        }
        let done = async {
            let turn = Arc::clone(&self.turn).lock_owned().await;
            let at_work = BusyGuard::begin(&self.began);
            let task = tokio::task::spawn_blocking(move || {
                let (_turn, _at_work) = (turn, at_work);
                work()
            });
            task.await.map_err(io::Error::other)
        };
        tokio::time::timeout(limit, done)
            .await
            .unwrap_or_else(|_| Err(late()))
    }

    /// Starts `work` without waiting for it. Does nothing if the worker is busy.
    pub(super) fn begin(&self, work: impl FnOnce() + Send + 'static) {
        let Ok(turn) = Arc::clone(&self.turn).try_lock_owned() else {
            return;
        };
        let at_work = BusyGuard::begin(&self.began);
        tokio::task::spawn_blocking(move || {
            let (_turn, _at_work) = (turn, at_work);
            work();
        });
    }

    /// Waits until all earlier work is done.
    pub(super) async fn settled(&self) {
        let _turn = self.turn.lock().await;
    }

    /// Returns when the running operation began, or `None` if the worker is idle.
    pub(super) fn busy_since(&self) -> Option<Moment> {
        *lock(&self.began)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const LONG: Duration = Duration::from_secs(20);

    #[tokio::test]
    async fn what_hangs_is_not_waited_for_and_comes_before_what_follows() {
        let blocking_worker = BlockingWorker::default();
        let (answer, disk) = mpsc::channel::<()>();
        let written = Arc::new(Mutex::new(Vec::new()));
        let old = Arc::clone(&written);
        let late = blocking_worker.run(Duration::from_millis(10), move || {
            disk.recv().unwrap();
            old.lock().unwrap().push("old");
        });
        assert_eq!(late.await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!(blocking_worker.busy_since().is_some());
        blocking_worker.begin(|| unreachable!("something is at work"));
        let never = blocking_worker.run(Duration::from_millis(10), || {
            unreachable!("given up before")
        });
        assert!(never.await.is_err());

        answer.send(()).unwrap();
        let new = Arc::clone(&written);
        let done = blocking_worker.run(LONG, move || new.lock().unwrap().push("new"));
        done.await.unwrap();
        blocking_worker.settled().await;
        assert_eq!(*written.lock().unwrap(), ["old", "new"]);
    }

    #[tokio::test]
    async fn a_fault_in_the_work_leaves_the_lane_open() {
        let blocking_worker = BlockingWorker::default();
        let fault = blocking_worker.run(LONG, || panic!("a fault that this test has planted"));
        assert!(fault.await.is_err());
        assert!(blocking_worker.busy_since().is_none());
        assert_eq!(blocking_worker.run(LONG, || 7).await.unwrap(), 7);
    }
}

//! Limits the requests that wait for something slow: the store, the agent, PostgreSQL, or a stream of events. Each kind has a fixed number
//! of permits. When none is free, a new request evicts the one that has waited longest, and anonymous clients are evicted before
//! authenticated ones. So a flood of requests leaves connections for the health checks, and no kind blocks another.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::Semaphore;

use crate::mutex::lock;

/// Called when a request loses its permit.
type OnEviction = Box<dyn FnOnce() + Send>;

/// Whether the client is authenticated, and an increasing ticket. The lowest key is evicted first.
type Key = (bool, u64);

/// The permits of one kind.
#[derive(Clone)]
pub(super) struct Permits(Arc<Shared>);

struct Shared {
    limit: usize,
    taken: Mutex<HeldPermits>,
}

#[derive(Default)]
struct HeldPermits {
    tickets: u64,
    permits: BTreeMap<Key, OnEviction>,
}

impl Permits {
    pub(super) fn new(limit: usize) -> Permits {
        Permits(Arc::new(Shared {
            limit: limit.max(1),
            taken: Mutex::default(),
        }))
    }

    /// Takes a permit, evicting another request if none is free. Returns `None` if the client is anonymous and authenticated clients hold all
    /// permits. `on_eviction` is called if this permit is evicted before it is dropped.
    pub(super) fn take(
        &self,
        is_known: bool,
        on_eviction: impl FnOnce() + Send + 'static,
    ) -> Option<Permit> {
        let mut taken = self.0.taken();
        taken.tickets += 1;
        let key = (is_known, taken.tickets);
        taken.permits.insert(key, Box::new(on_eviction));
        let (lost, on_eviction) = if taken.permits.len() > self.0.limit {
            taken.permits.pop_first()?
        } else {
            return Some(self.permit(key));
        };
        drop(taken);
        if lost == key {
            return None;
        }
        on_eviction();
        Some(self.permit(key))
    }

    /// Takes a permit only if one is free, without evicting another request.
    pub(super) fn take_free(&self) -> Option<Permit> {
        let mut taken = self.0.taken();
        if taken.permits.len() >= self.0.limit {
            return None;
        }
        taken.tickets += 1;
        let key = (true, taken.tickets);
        taken.permits.insert(key, Box::new(|| ()));
        Some(self.permit(key))
    }

    /// Takes a permit whose eviction can be awaited with [`Waiting::lost`].
    pub(super) fn wait(&self, is_known: bool) -> Option<Waiting> {
        let lost = Arc::new(Semaphore::new(0));
        let notified = lost.clone();
        let permit = self.take(is_known, move || notified.close())?;
        Some(Waiting {
            lost,
            _permit: permit,
        })
    }

    fn permit(&self, key: Key) -> Permit {
        Permit {
            key,
            shared: self.0.clone(),
        }
    }
}

impl Shared {
    fn taken(&self) -> MutexGuard<'_, HeldPermits> {
        lock(&self.taken)
    }
}

/// A permit, which is released when it is dropped.
pub(super) struct Permit {
    key: Key,
    shared: Arc<Shared>,
}

impl Drop for Permit {
    fn drop(&mut self) {
        let on_eviction = self.shared.taken().permits.remove(&self.key);
        // Drop the callback outside the lock, because it may hold the last handle of something.
        drop(on_eviction);
    }
}

/// See [`Permits::wait`].
pub(super) struct Waiting {
    lost: Arc<Semaphore>,
    _permit: Permit,
}

impl Waiting {
    /// Resolves when the permit has been evicted.
    pub(super) async fn lost(&self) {
        // There are no permits: this ends when the semaphore is closed.
        let _closed = self.lost.acquire().await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn strangers_give_way_first_and_the_oldest_of_them() {
        let permits = Permits::new(3);
        let (sender, lost) = mpsc::channel();
        let take = |name: &'static str, is_known| {
            let sender = sender.clone();
            permits.take(is_known, move || sender.send(name).unwrap())
        };
        let lost = || lost.try_iter().collect::<Vec<_>>();
        let _known = take("known", true).unwrap();
        let _first = take("first", false).unwrap();
        let second = take("second", false).unwrap();
        assert!(lost().is_empty());
        let _third = take("third", false).unwrap();
        assert_eq!(lost(), ["first"]);
        drop(second);
        let _fourth = take("fourth", false).unwrap();
        assert!(lost().is_empty(), "a place had become free");
        assert!(permits.take_free().is_none());
        let _more = [take("a", true).unwrap(), take("b", true).unwrap()];
        assert_eq!(lost(), ["third", "fourth"]);
        assert!(take("stranger", false).is_none(), "all are known");
        assert!(lost().is_empty());
        let _last = take("c", true).unwrap();
        assert_eq!(lost(), ["known"]);
    }

    #[tokio::test]
    async fn who_has_lost_a_place_is_told() {
        let permits = Permits::new(1);
        let first = permits.wait(false).unwrap();
        let second = permits.wait(false).unwrap();
        first.lost().await;
        drop(first);
        assert!(permits.take_free().is_none(), "the second has it");
        drop(second);
        assert!(permits.take_free().is_some());
    }
}

//! Limits the requests that wait for something slow: the store, the agent, PostgreSQL, or a stream of events. Each kind has a fixed number
//! of tickets. When none is free, a new request evicts the one that has waited longest, and anonymous clients are evicted before
//! authenticated ones. So a flood of requests leaves connections for the health checks, and no kind blocks another.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use howdah_core::mutex::lock;
use tokio::sync::Semaphore;

/// Called when a request loses its ticket.
type OnEviction = Box<dyn FnOnce() + Send>;

/// Whether the client is authenticated, and an increasing number. The lowest key is evicted first.
type Key = (bool, u64);

/// The tickets of one kind.
#[derive(Clone)]
pub(super) struct Tickets(Arc<Shared>);

struct Shared {
    limit: usize,
    taken: Mutex<HeldPermits>,
}

#[derive(Default)]
struct HeldPermits {
    issued: u64,
    tickets: BTreeMap<Key, OnEviction>,
}

impl Tickets {
    pub(super) fn new(limit: usize) -> Tickets {
        Tickets(Arc::new(Shared {
            limit: limit.max(1),
            taken: Mutex::default(),
        }))
    }

    /// Takes a ticket, evicting another request if none is free. Returns `None` if the client is anonymous and authenticated clients hold all
    /// tickets. `on_eviction` is called if this ticket is evicted before it is dropped.
    pub(super) fn take(
        &self,
        is_known: bool,
        on_eviction: impl FnOnce() + Send + 'static,
    ) -> Option<Ticket> {
        let mut taken = self.0.taken();
        taken.issued += 1;
        let key = (is_known, taken.issued);
        taken.tickets.insert(key, Box::new(on_eviction));
        let (lost, on_eviction) = if taken.tickets.len() > self.0.limit {
            taken.tickets.pop_first()?
        } else {
            return Some(self.ticket(key));
        };
        drop(taken);
        if lost == key {
            return None;
        }
        on_eviction();
        Some(self.ticket(key))
    }

    /// Takes a ticket only if one is free, without evicting another request.
    pub(super) fn take_free(&self) -> Option<Ticket> {
        let mut taken = self.0.taken();
        if taken.tickets.len() >= self.0.limit {
            return None;
        }
        taken.issued += 1;
        let key = (true, taken.issued);
        taken.tickets.insert(key, Box::new(|| ()));
        Some(self.ticket(key))
    }

    /// Takes a ticket whose eviction can be awaited with [`Waiting::lost`].
    pub(super) fn wait(&self, is_known: bool) -> Option<Waiting> {
        let lost = Arc::new(Semaphore::new(0));
        let notified = lost.clone();
        let ticket = self.take(is_known, move || notified.close())?;
        Some(Waiting {
            lost,
            _ticket: ticket,
        })
    }

    pub(super) fn held(&self) -> usize {
        self.0.taken().tickets.len()
    }

    fn ticket(&self, key: Key) -> Ticket {
        Ticket {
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

/// A ticket, which is released when it is dropped.
pub(super) struct Ticket {
    key: Key,
    shared: Arc<Shared>,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let on_eviction = self.shared.taken().tickets.remove(&self.key);
        // Drop the callback outside the lock, because it may hold the last handle of something.
        drop(on_eviction);
    }
}

/// See [`Tickets::wait`].
pub(super) struct Waiting {
    lost: Arc<Semaphore>,
    _ticket: Ticket,
}

impl Waiting {
    /// Resolves when the ticket has been evicted.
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
        let tickets = Tickets::new(3);
        let (sender, lost) = mpsc::channel();
        let take = |name: &'static str, is_known| {
            let sender = sender.clone();
            tickets.take(is_known, move || sender.send(name).unwrap())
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
        assert!(tickets.take_free().is_none());
        let _more = [take("a", true).unwrap(), take("b", true).unwrap()];
        assert_eq!(lost(), ["third", "fourth"]);
        assert!(take("stranger", false).is_none(), "all are known");
        assert!(lost().is_empty());
        let _last = take("c", true).unwrap();
        assert_eq!(lost(), ["known"]);
    }

    #[tokio::test]
    async fn who_has_lost_a_place_is_told() {
        let tickets = Tickets::new(1);
        let first = tickets.wait(false).unwrap();
        let second = tickets.wait(false).unwrap();
        first.lost().await;
        drop(first);
        assert!(tickets.take_free().is_none(), "the second has it");
        drop(second);
        assert!(tickets.take_free().is_some());
    }
}

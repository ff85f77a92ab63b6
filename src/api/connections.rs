//! Connections on which something has been said: what each is waiting for, how long it may, and which gives way when there are too many
//! (spec/rest-api.md D3). The silent ones wait in `pending`.
//!
//! A connection begins until its first request is complete; then it is by turns answering and idle. Of those that begin and those that
//! are idle, whichever are more give way, the longest-waiting of them first: a crowd of handshakes that do not end keeps nobody out, and
//! neither does a crowd that has asked once. One that is being answered never does, so whatever keeps an answer waiting has a limit of its
//! own in `permits`.
//!
//! Clients that ask without pause on connections that they keep are answered a few at a time. Everything else on this thread has its turn
//! in between: health checks, which mostly come on a connection of their own, and the member's own work.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use tokio::sync::{Semaphore, watch};
use tokio::task::AbortHandle;

use crate::clock;
use crate::mutex::lock;
use crate::types::Moment;

/// Time for a TLS handshake and the head of the first request together.
pub(super) const HEAD_DEADLINE: Duration = Duration::from_secs(5);
/// Time for an answer to be there and sent, long calls excepted.
const EXCHANGE_DEADLINE: Duration = Duration::from_secs(30);
/// Time until the next request is complete; longer than a usual scrape interval of a minute.
pub(super) const IDLE_DEADLINE: Duration = Duration::from_secs(75);
/// Time that a request still has when its client has hung up: it may have closed its side only, as some do when they have asked.
const LAST_WORDS: Duration = Duration::from_millis(500);
/// So many further requests are answered before everybody else has had a turn.
const TOGETHER: usize = 8;

/// Where a connection is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Beginning,
    Idle,
    Answering,
    LongCall,
    /// It has given way or ended.
    Gone,
}

#[derive(Debug)]
pub(super) struct Connections {
    table: Mutex<Table>,
    further: Semaphore,
}

impl Default for Connections {
    fn default() -> Self {
        Connections {
            table: Mutex::default(),
            further: Semaphore::new(TOGETHER),
        }
    }
}

#[derive(Debug, Default)]
struct Table {
    open: BTreeMap<u64, Arc<Mark>>,
    /// The number of the last one.
    came: u64,
    /// One for each change of a phase: whoever has the lowest of a queue has waited longest.
    tickets: u64,
    beginning: Queue,
    idle: Queue,
}

type Queue = BTreeMap<u64, Arc<Mark>>;

impl Table {
    /// The queue of connections that wait in this phase. `None` means that the phase does not wait for the client.
    fn queue(&mut self, phase: Phase) -> Option<&mut Queue> {
        match phase {
            Phase::Beginning => Some(&mut self.beginning),
            Phase::Idle => Some(&mut self.idle),
            Phase::Answering | Phase::LongCall | Phase::Gone => None,
        }
    }

    /// Who has gone stays so, whatever of it is still being dropped.
    fn enter(&mut self, phase: Phase, mark: &Arc<Mark>) {
        let mut place = mark.place();
        if place.phase == Phase::Gone {
            return;
        }
        if let Some(queue) = self.queue(place.phase) {
            queue.remove(&place.ticket);
        }
        self.tickets += 1;
        *place = QueuePosition {
            phase,
            since: clock::now(),
            ticket: self.tickets,
        };
        if let Some(queue) = self.queue(phase) {
            queue.insert(place.ticket, mark.clone());
        } else if phase == Phase::Gone {
            self.open.remove(&mark.number);
        }
    }
}

impl Connections {
    /// No other code runs while the table is locked: dropping a task locks it again.
    fn lock(&self) -> MutexGuard<'_, Table> {
        lock(&self.table)
    }

    /// Makes room for one more below `cap`; `false` = every connection is being answered.
    pub(super) fn make_room(&self, cap: usize) -> bool {
        self.lock().open.len() < cap || self.close_one()
    }

    /// Closes the connection that can best be spared; `false` = there is none.
    pub(super) fn close_one(&self) -> bool {
        let spared = {
            let table = self.lock();
            let queue = if table.beginning.len() >= table.idle.len() {
                &table.beginning
            } else {
                &table.idle
            };
            queue.values().next().cloned()
        };
        let Some(mark) = spared else { return false };
        mark.close();
        true
    }

    /// The client of this connection has closed its side, or all of it.
    pub(super) fn hung_up(&self, number: u64) {
        if let Some(mark) = self.lock().open.get(&number) {
            mark.hung_up.send_replace(true);
        }
    }

    /// Runs a connection as a task of its own that is in the table while it lasts.
    pub(super) fn run<Connection: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        connection: impl FnOnce(Arc<Mark>) -> Connection,
    ) -> Arc<Mark> {
        let mut table = self.lock();
        table.came += 1;
        let mark = Arc::new(Mark {
            number: table.came,
            connections: self.clone(),
            hung_up: watch::Sender::new(false),
            place: Mutex::new(QueuePosition {
                phase: Phase::Beginning,
                since: clock::now(),
                ticket: 0,
            }),
            task: OnceLock::new(),
        });
        table.open.insert(mark.number, mark.clone());
        table.enter(Phase::Beginning, &mark);
        drop(table);
        let registered = Registered(mark.clone());
        let connection = connection(mark.clone());
        let task = tokio::spawn(async move {
            let _registered = registered;
            connection.await;
        });
        let _ = mark.task.set(task.abort_handle());
        mark
    }
}

/// Shared between a connection, its requests and the table.
#[derive(Debug)]
pub(crate) struct Mark {
    number: u64,
    connections: Arc<Connections>,
    hung_up: watch::Sender<bool>,
    /// Locked after the table.
    place: Mutex<QueuePosition>,
    task: OnceLock<AbortHandle>,
}

#[derive(Debug, Clone, Copy)]
struct QueuePosition {
    phase: Phase,
    since: Moment,
    ticket: u64,
}

impl Mark {
    fn place(&self) -> MutexGuard<'_, QueuePosition> {
        lock(&self.place)
    }

    fn enter(self: &Arc<Self>, phase: Phase) {
        self.connections.lock().enter(phase, self);
    }

    /// What the connection is known by while it is open.
    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// Ends the connection, whatever is going on there.
    pub(super) fn close(self: &Arc<Self>) {
        self.enter(Phase::Gone);
        if let Some(task) = self.task.get() {
            task.abort();
        }
    }

    /// Resolves when nobody waits for an answer any more.
    pub(super) async fn abandoned(&self) {
        let mut hung_up = self.hung_up.subscribe();
        // The sender lives as long as this does.
        let _ = hung_up.wait_for(|hung_up| *hung_up).await;
        tokio::time::sleep(LAST_WORDS).await;
    }

    /// A request is complete; until the guard is dropped it is being answered. A further one on the same connection waits for its turn.
    pub(super) async fn answering(self: &Arc<Self>) -> Answering {
        let first = self.place().phase == Phase::Beginning;
        self.enter(Phase::Answering);
        let answering = Answering(self.clone());
        if !first && let Ok(_turn) = self.connections.further.acquire().await {
            // Returns when all that was ready has run, and what has arrived meanwhile.
            tokio::task::yield_now().await;
        }
        answering
    }

    /// The request is a long call until the guard is dropped: it must not be cut off.
    pub(crate) fn busy(self: &Arc<Self>) -> Busy {
        let before = self.place().phase;
        self.enter(Phase::LongCall);
        Busy(self.clone(), before)
    }

    /// Since when a request has been answered; `None`: it is a long call.
    pub(super) fn answering_since(&self) -> Option<Moment> {
        let QueuePosition { phase, since, .. } = *self.place();
        (phase == Phase::Answering).then_some(since)
    }

    /// When the connection has waited too long, as things stand.
    pub(super) fn deadline(&self) -> Moment {
        let QueuePosition { phase, since, .. } = *self.place();
        match phase {
            Phase::Beginning => since + HEAD_DEADLINE,
            Phase::Idle => since + IDLE_DEADLINE,
            Phase::Answering => since + EXCHANGE_DEADLINE,
            Phase::LongCall => clock::now() + EXCHANGE_DEADLINE,
            Phase::Gone => since,
        }
    }
}

/// See [`Mark::answering`].
pub(super) struct Answering(Arc<Mark>);

impl Drop for Answering {
    fn drop(&mut self) {
        self.0.enter(Phase::Idle);
    }
}

/// See [`Mark::busy`].
pub(crate) struct Busy(Arc<Mark>, Phase);

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.enter(self.1);
    }
}

/// Removes a connection from the table however its task ends.
struct Registered(Arc<Mark>);

impl Drop for Registered {
    fn drop(&mut self) {
        self.0.enter(Phase::Gone);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(table: &Arc<Connections>) -> Arc<Mark> {
        table.run(|_| std::future::pending())
    }

    fn are_open(marks: &[&Arc<Mark>]) -> Vec<bool> {
        let gone = |mark: &&Arc<Mark>| mark.place().phase == Phase::Gone;
        marks.iter().map(|mark| !gone(mark)).collect()
    }

    #[tokio::test]
    async fn whichever_wait_in_greater_number_give_way_and_answers_never() {
        let table = Arc::new(Connections::default());
        let marks = [(); 5].map(|()| open(&table));
        let [answered, idle, first, second, calling] = &marks;
        let seen = || are_open(&[answered, idle, first, second, calling]);
        let _answering = answered.answering().await;
        let _calling = calling.busy();
        drop(idle.answering().await);
        assert!(table.make_room(6), "there is room");
        assert_eq!(seen(), [true; 5]);
        assert!(table.make_room(5));
        assert_eq!(seen(), [true, true, false, true, true], "two had not asked");
        assert!(table.make_room(4));
        assert_eq!(seen(), [true, true, false, false, true]);
        assert!(table.make_room(3));
        assert_eq!(seen(), [true, false, false, false, true], "the idle one");
        assert!(!table.make_room(2), "nobody is left who can be spared");
    }

    #[tokio::test]
    async fn the_one_that_waited_longest_gives_way() {
        let table = Arc::new(Connections::default());
        let marks = [(); 3].map(|()| open(&table));
        for at in [0, 2, 1, 0] {
            drop(marks[at].answering().await);
        }
        let seen = || are_open(&[&marks[0], &marks[1], &marks[2]]);
        assert!(table.close_one());
        assert_eq!(
            seen(),
            [true, true, false],
            "the third had not asked for longest"
        );
        assert!(table.close_one());
        assert_eq!(seen(), [true, false, false]);
    }

    #[tokio::test]
    async fn who_asks_for_the_first_time_does_not_wait_for_those_who_ask_again() {
        let table = Arc::new(Connections::default());
        let (answered, mut order) = tokio::sync::mpsc::unbounded_channel();
        let ask = |mark: Arc<Mark>, name| {
            let answered = answered.clone();
            tokio::spawn(async move {
                let _answering = mark.answering().await;
                answered.send(name).unwrap();
            });
        };
        for _ in 0..TOGETHER * 8 {
            let mark = open(&table);
            drop(mark.answering().await);
            ask(mark, "again");
        }
        ask(open(&table), "first");
        drop(answered);
        let mut all = Vec::new();
        while let Some(name) = order.recv().await {
            all.push(name);
        }
        assert_eq!(all.len(), TOGETHER * 8 + 1, "nobody is forgotten");
        let before = all.iter().position(|name| *name == "first");
        assert!(before.is_some_and(|before| before <= TOGETHER), "{all:?}");
    }

    #[tokio::test]
    async fn one_that_ends_makes_room() {
        let table = Arc::new(Connections::default());
        let mark = table.run(|_| std::future::ready(()));
        while mark.place().phase != Phase::Gone {
            tokio::task::yield_now().await;
        }
        // What still holds it changes nothing any more.
        drop(mark.answering().await);
        let table = table.lock();
        assert!(table.open.is_empty() && table.idle.is_empty() && table.beginning.is_empty());
    }

    #[tokio::test]
    async fn deadlines_follow_the_phase() {
        let mark = open(&Arc::default());
        let left = || mark.deadline().since(clock::now());
        assert!(left() <= HEAD_DEADLINE);
        let answering = mark.answering().await;
        assert!(left() > HEAD_DEADLINE && left() <= EXCHANGE_DEADLINE);
        drop(answering);
        assert!(left() > EXCHANGE_DEADLINE && left() <= IDLE_DEADLINE);
    }
}

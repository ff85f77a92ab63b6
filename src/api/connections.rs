//! Tracks the connections that have sent data: their phase, their deadline, and which one is closed when there are too many
//! (spec/rest-api.md D3). Connections that have sent nothing wait in `pending`.
//!
//! A connection is *beginning* until its first request is complete. After that it alternates between *answering* and *idle*. To make room, the
//! longest-waiting connection is closed, from the beginning or the idle ones, whichever group is larger. So neither a flood of unfinished
//! handshakes nor a flood of idle connections keeps other clients out. A connection that is being answered is never closed to make room, so
//! everything that can delay an answer has its own limit in `tickets`.
//!
//! Clients that send request after request on persistent connections are answered a few at a time. Everything else on this thread runs in
//! between: health checks, which mostly use a new connection, and the member's own work.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use howdah_core::mutex::lock;
use howdah_core::types::Moment;
use howdah_support::clock;
use tokio::sync::{Semaphore, watch};
use tokio::task::AbortHandle;

/// The default for [`ClientTimeouts::handshake`] and [`ClientTimeouts::request`].
pub(super) const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for producing and sending a response, except in long calls.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for the next request on an idle connection. It is longer than the usual scrape interval of a minute.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// How long a request continues after its client has hung up. Some clients close only their sending side after the request.
const HANGUP_GRACE_PERIOD: Duration = Duration::from_millis(500);
/// How many requests on reused connections are answered before other tasks get to run.
const REQUESTS_PER_YIELD: usize = 8;

/// How long a client may take to send something.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClientTimeouts {
    /// For its first byte.
    pub(super) silence: Duration,
    /// For the rest of the TLS handshake.
    pub(super) handshake: Duration,
    /// For the head of the first request, and for the body of each.
    pub(super) request: Duration,
}

/// The phase of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Beginning,
    Idle,
    Answering,
    LongCall,
    /// The connection was evicted or has ended.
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
            further: Semaphore::new(REQUESTS_PER_YIELD),
        }
    }
}

#[derive(Debug, Default)]
struct Table {
    open: BTreeMap<u64, Arc<ConnectionState>>,
    /// The number of the most recent connection.
    came: u64,
    /// Counts the changes of phase. The connection with the lowest ticket in a queue has waited longest.
    tickets: u64,
    beginning: Queue,
    idle: Queue,
}

type Queue = BTreeMap<u64, Arc<ConnectionState>>;

impl Table {
    /// The queue of connections that wait in this phase. `None` means that the phase does not wait for the client.
    fn queue(&mut self, phase: Phase) -> Option<&mut Queue> {
        match phase {
            Phase::Beginning => Some(&mut self.beginning),
            Phase::Idle => Some(&mut self.idle),
            Phase::Answering | Phase::LongCall | Phase::Gone => None,
        }
    }

    /// Moves a connection to another phase. `Gone` is final, even if guards of that connection are dropped later.
    fn enter(&mut self, phase: Phase, mark: &Arc<ConnectionState>) {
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
    /// Locks the table. No other code may run while it is locked, because dropping a task locks it again.
    fn lock(&self) -> MutexGuard<'_, Table> {
        lock(&self.table)
    }

    /// Makes room for one more connection within `cap`. Returns `false` if every connection is being answered.
    pub(super) fn make_room(&self, cap: usize) -> bool {
        self.lock().open.len() < cap || self.close_one()
    }

    /// Closes the longest-waiting connection of the longer queue. Returns `false` if no connection is waiting.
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

    /// Records that the client has closed this connection, or its sending side.
    pub(super) fn hung_up(&self, number: u64) {
        if let Some(mark) = self.lock().open.get(&number) {
            mark.hung_up.send_replace(true);
        }
    }

    /// Runs a connection as a task of its own that is in the table while it lasts.
    pub(super) fn run<Connection: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        timeouts: ClientTimeouts,
        connection: impl FnOnce(Arc<ConnectionState>) -> Connection,
    ) -> Arc<ConnectionState> {
        let mut table = self.lock();
        table.came += 1;
        let mark = Arc::new(ConnectionState {
            number: table.came,
            timeouts,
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
        let registered = RegistrationGuard(mark.clone());
        let connection = connection(mark.clone());
        let task = tokio::spawn(async move {
            let _registered = registered;
            connection.await;
        });
        let _ = mark.task.set(task.abort_handle());
        mark
    }
}

/// The state of one connection, shared between its task, its requests and the table.
#[derive(Debug)]
pub struct ConnectionState {
    number: u64,
    pub(super) timeouts: ClientTimeouts,
    connections: Arc<Connections>,
    hung_up: watch::Sender<bool>,
    /// Lock order: the table first, then this.
    place: Mutex<QueuePosition>,
    task: OnceLock<AbortHandle>,
}

#[derive(Debug, Clone, Copy)]
struct QueuePosition {
    phase: Phase,
    since: Moment,
    ticket: u64,
}

impl ConnectionState {
    fn place(&self) -> MutexGuard<'_, QueuePosition> {
        lock(&self.place)
    }

    fn enter(self: &Arc<Self>, phase: Phase) {
        self.connections.lock().enter(phase, self);
    }

    /// Returns the number that identifies the connection while it is open.
    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// Starts the time for the first request, once the TLS handshake is done.
    pub(super) fn shook_hands(self: &Arc<Self>) {
        self.enter(Phase::Beginning);
    }

    /// Closes the connection, whatever its phase.
    pub(super) fn close(self: &Arc<Self>) {
        self.enter(Phase::Gone);
        if let Some(task) = self.task.get() {
            task.abort();
        }
    }

    /// Resolves shortly after the client has hung up.
    pub(super) async fn abandoned(&self) {
        let mut hung_up = self.hung_up.subscribe();
        // The sender lives as long as this does.
        let _ = hung_up.wait_for(|hung_up| *hung_up).await;
        tokio::time::sleep(HANGUP_GRACE_PERIOD).await;
    }

    /// Marks the connection as answering until the guard is dropped. Any request after a connection's first one waits for its turn.
    pub(super) async fn answering(self: &Arc<Self>) -> Answering {
        let first = self.place().phase == Phase::Beginning;
        self.enter(Phase::Answering);
        let answering = Answering(self.clone());
        if !first && let Ok(_turn) = self.connections.further.acquire().await {
            // This returns after all ready tasks have run, including those woken by I/O that has arrived meanwhile.
            tokio::task::yield_now().await;
        }
        answering
    }

    /// Marks the request as a long call until the guard is dropped, so that it is not cut off.
    pub fn busy(self: &Arc<Self>) -> Busy {
        let before = self.place().phase;
        self.enter(Phase::LongCall);
        Busy(self.clone(), before)
    }

    /// Returns when answering the current request began, or `None` in any other phase, such as a long call.
    pub(super) fn answering_since(&self) -> Option<Moment> {
        let QueuePosition { phase, since, .. } = *self.place();
        (phase == Phase::Answering).then_some(since)
    }

    /// Returns when the connection times out if it stays in its current phase.
    pub(super) fn deadline(&self) -> Moment {
        let QueuePosition { phase, since, .. } = *self.place();
        match phase {
            Phase::Beginning => since + self.timeouts.request,
            Phase::Idle => since + IDLE_TIMEOUT,
            Phase::Answering => since + RESPONSE_TIMEOUT,
            Phase::LongCall => clock::now() + RESPONSE_TIMEOUT,
            Phase::Gone => since,
        }
    }
}

/// See [`ConnectionState::answering`].
pub(super) struct Answering(Arc<ConnectionState>);

impl Drop for Answering {
    fn drop(&mut self) {
        self.0.enter(Phase::Idle);
    }
}

/// See [`ConnectionState::busy`].
pub struct Busy(Arc<ConnectionState>, Phase);

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.enter(self.1);
    }
}

/// Removes a connection from the table however its task ends.
struct RegistrationGuard(Arc<ConnectionState>);

impl Drop for RegistrationGuard {
    fn drop(&mut self) {
        self.0.enter(Phase::Gone);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(table: &Arc<Connections>) -> Arc<ConnectionState> {
        table.run(timeouts(), |_| std::future::pending())
    }

    fn timeouts() -> ClientTimeouts {
        crate::ApiSettings::default().client_timeouts()
    }

    fn are_open(marks: &[&Arc<ConnectionState>]) -> Vec<bool> {
        let gone = |mark: &&Arc<ConnectionState>| mark.place().phase == Phase::Gone;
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
        let ask = |mark: Arc<ConnectionState>, name| {
            let answered = answered.clone();
            tokio::spawn(async move {
                let _answering = mark.answering().await;
                answered.send(name).unwrap();
            });
        };
        for _ in 0..REQUESTS_PER_YIELD * 8 {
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
        assert_eq!(all.len(), REQUESTS_PER_YIELD * 8 + 1, "nobody is forgotten");
        let before = all.iter().position(|name| *name == "first");
        assert!(
            before.is_some_and(|before| before <= REQUESTS_PER_YIELD),
            "{all:?}"
        );
    }

    #[tokio::test]
    async fn one_that_ends_makes_room() {
        let table = Arc::new(Connections::default());
        let mark = table.run(timeouts(), |_| std::future::ready(()));
        while mark.place().phase != Phase::Gone {
            tokio::task::yield_now().await;
        }
        // A late use of the mark does not put the connection back into the table.
        drop(mark.answering().await);
        let table = table.lock();
        assert!(table.open.is_empty() && table.idle.is_empty() && table.beginning.is_empty());
    }

    #[tokio::test]
    async fn deadlines_follow_the_phase() {
        let mark = open(&Arc::default());
        let left = || mark.deadline().since(clock::now());
        assert!(left() <= CLIENT_TIMEOUT);
        let answering = mark.answering().await;
        assert!(left() > CLIENT_TIMEOUT && left() <= RESPONSE_TIMEOUT);
        drop(answering);
        assert!(left() > RESPONSE_TIMEOUT && left() <= IDLE_TIMEOUT);
    }
}

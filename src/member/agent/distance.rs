//! Measures the round trip to each member, which every timeout of an exchange with that member includes.
//!
//! The measurement runs on the connection that requests to the member use, and so also keeps that connection open and notices when it has broken.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use howdah_core::lease::{MAX_ROUND_TRIP, ROUND_TRIPS_PER_REQUEST};
use howdah_core::mutex::lock;
use howdah_core::types::MemberName;
use howdah_support::clock;
use tokio::sync::{Notify, watch};

use crate::peers::{Address, Peers};

const MEASURE_INTERVAL: Duration = Duration::from_secs(5);
/// Enough for a new connection at twice the supported distance.
const PING_TIMEOUT: Duration = Duration::from_millis(2500);
/// A slower answer says more about the member than about its distance.
const MAX_MEASURED: Duration = MAX_ROUND_TRIP.saturating_mul(2);
/// A round trip that has grown by more than this is measured again at once.
const NOISE: Duration = Duration::from_millis(10);

/// The last measurements. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct RoundTrips(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    measured: Mutex<BTreeMap<MemberName, Duration>>,
    doubted: Notify,
}

impl RoundTrips {
    #[must_use]
    pub fn all(&self) -> BTreeMap<MemberName, Duration> {
        lock(&self.0.measured).clone()
    }

    /// The round trip to the farthest member.
    pub(crate) fn longest(&self) -> Duration {
        lock(&self.0.measured)
            .values()
            .max()
            .copied()
            .unwrap_or_default()
    }

    /// The round trip to this member. One that has not been measured counts as the farthest.
    pub(crate) fn to(&self, member: &MemberName) -> Duration {
        let measured = lock(&self.0.measured).get(member).copied();
        measured.unwrap_or_else(|| self.longest())
    }

    /// The timeout of a request to this member that may take `nearby` if the member is close.
    pub(crate) fn timeout(&self, member: &MemberName, nearby: Duration) -> Duration {
        nearby + self.to(member) * ROUND_TRIPS_PER_REQUEST
    }

    /// Like [`RoundTrips::timeout`], for a request to any member.
    pub(crate) fn longest_timeout(&self, nearby: Duration) -> Duration {
        nearby + self.longest() * ROUND_TRIPS_PER_REQUEST
    }

    /// Measures at once, because a member is late and may only have moved away.
    pub(crate) fn doubt(&self) {
        self.0.doubted.notify_waiters();
    }
}

/// The handle of the task that measures. Dropping it ends the task.
pub(crate) struct Rangefinder(watch::Sender<Vec<Address>>);

impl Rangefinder {
    pub(crate) fn new(client: Rc<dyn Peers>, round_trips: RoundTrips) -> Self {
        let (members, mut wanted) = watch::channel(Vec::<Address>::new());
        tokio::task::spawn_local(async move {
            loop {
                let members = wanted.borrow_and_update().clone();
                lock(&round_trips.0.measured)
                    .retain(|name, _| members.iter().any(|it| it.name == *name));
                let measuring = members
                    .iter()
                    .map(|it| keep_measuring(&*client, it, &round_trips));
                let changed = tokio::select! {
                    biased;
                    changed = wanted.changed() => changed,
                    _ = join_all(measuring), if !members.is_empty() => return,
                };
                if changed.is_err() {
                    return;
                }
            }
        });
        Rangefinder(members)
    }

    pub(crate) fn measure(&self, members: Vec<Address>) {
        self.0
            .send_if_modified(|now| std::mem::replace(now, members) != *now);
    }
}

async fn keep_measuring(client: &dyn Peers, member: &Address, round_trips: &RoundTrips) -> ! {
    let ping = async || {
        let sent = clock::now();
        let has_answered = client.ping(member, PING_TIMEOUT).await;
        has_answered.then(|| clock::now().since(sent).min(MAX_MEASURED))
    };
    let record = |took| lock(&round_trips.0.measured).insert(member.name.clone(), took);
    loop {
        if let Some(took) = ping().await {
            // The time may include a new connection, or a moment in which one of the two machines stalled.
            let before = record(took).unwrap_or_default();
            if took > before + NOISE {
                record(ping().await.map_or(before, |again| again.min(took)));
            }
        }
        let next = clock::beat(MEASURE_INTERVAL);
        let _ = tokio::time::timeout_at(next, round_trips.0.doubted.notified()).await;
    }
}

//! The answer to `GET /overview`: the state of the cluster in one sentence, and each member's figures. It needs no credential, so it has only
//! counts, ages and totals.

pub mod state;

use std::time::Duration;

use howdah_core::types::Moment;
use howdah_support::build;
use serde::{Deserialize, Serialize};

use self::state::State;
use crate::node::NodeView;
use crate::readings::Sample;

/// How far back the graphs go.
pub const GRAPH_PERIOD: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Overview {
    pub scope: String,
    /// The member that has asked the others.
    pub told_by: String,
    /// `None` if too little is known, or if the cluster's only member is well.
    pub state: Option<State>,
    /// Commits wait while no standby is there.
    #[serde(default)]
    pub needs_standby: bool,
    /// The members that are in the store or in the configuration, by name.
    pub members: Vec<Presence>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Presence {
    pub name: String,
    pub condition: Condition,
    /// `None` for a member that is down, or runs Patroni.
    pub figures: Option<Figures>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// It is the leader, and its PostgreSQL serves.
    Leads,
    /// It is the leader, and no standby confirms its commits.
    CommitsWait,
    /// Its standby receives WAL.
    Follows,
    /// Its agent answers, and its PostgreSQL does not do its work.
    NotReady,
    /// Its agent does not answer.
    Down,
}

/// What a member says about itself, at `GET /overview?only=self`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Figures {
    pub howdah_version: String,
    pub postgres_version: Option<String>,
    /// Of the volume that has the smallest part free.
    pub free_bytes: Option<u64>,
    pub volume_bytes: Option<u64>,
    pub data_bytes: Option<u64>,
    pub connections: Option<i64>,
    pub connection_limit: Option<i64>,
    pub lock_waits: Option<i64>,
    pub longest_lock_wait_seconds: Option<i64>,
    pub oldest_transaction_seconds: Option<i64>,
    /// Oldest first.
    pub history: Vec<Point>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Point {
    pub seconds_ago: u64,
    pub transactions_per_second: Option<f64>,
    pub lag_bytes: Option<u64>,
}

impl Figures {
    /// Returns the member's last readings, and asks for new ones.
    #[must_use]
    pub fn of(view: &NodeView, now: Moment) -> Figures {
        let readings = view.readings.scrape();
        let rooms = readings.volumes.iter().map(|it| it.bytes);
        let fullest = rooms.filter_map(|it| Some((it.free.checked_div(it.total / 1000)?, it)));
        let fullest = fullest.min_by_key(|(share, _)| *share).map(|(_, it)| it);
        let server = readings.server.as_ref();
        let earlier = std::iter::once(None).chain(readings.history.iter().map(Some));
        let point = |(sample, earlier): (&Sample, Option<&Sample>)| Point {
            seconds_ago: now.since(sample.at).as_secs(),
            // A crash resets the count.
            transactions_per_second: (earlier.filter(|it| it.transactions <= sample.transactions))
                .map(|it| {
                    let seconds = sample.at.since(it.at).as_secs_f64();
                    (10.0 * (sample.transactions - it.transactions) as f64 / seconds).round() / 10.0
                }),
            lag_bytes: sample.lag,
        };
        Figures {
            howdah_version: build::VERSION.to_owned(),
            postgres_version: view.postgres.as_ref().map(|it| it.server_version.release()),
            free_bytes: fullest.map(|it| it.free),
            volume_bytes: fullest.map(|it| it.total),
            data_bytes: readings.data_size,
            connections: server.map(|it| it.connections),
            connection_limit: server.map(|it| it.connection_limit),
            lock_waits: server.map(|it| it.lock_waits),
            longest_lock_wait_seconds: server.map(|it| it.longest_lock_wait_seconds),
            oldest_transaction_seconds: server.map(|it| it.oldest_transaction_seconds),
            history: readings.history.iter().zip(earlier).map(point).collect(),
        }
    }
}

//! What the manual recommends: three hosts in the production mode, and an application that commits through a router beside it.

use std::time::Duration;

use howdah_core::types::Moment;

use super::machines::Machines;
use super::writers::Writers;
use super::{await_whole, prepare_client};
use crate::clock;
use crate::containers::docker::{Container, wait_until};
use crate::containers::judge::{self, Rows};
use crate::safety::Rule;

const WRITE_INTERVAL: Duration = Duration::from_millis(20);
const PATIENCE: Duration = Duration::from_secs(180);

pub struct Application {
    /// They are dropped first, because they enter the client's host by its process ID.
    pub writers: Writers,
    pub machines: Machines,
    /// The connection string.
    pub url: String,
}

/// Runs a statement in the application's database, as the superuser.
pub fn query(member: &Container, sql: &str) -> Result<String, String> {
    member.exec(&["psql", "-U", "postgres", "-d", "app", "-Atc", sql])
}

impl Application {
    pub fn on(machines: Machines) -> Application {
        await_whole(&machines.members());
        prepare_client(&machines.all[0].member, &machines.client);
        let url = machines.start_router();
        let writers = Writers::start(&machines.client, &url, &[], WRITE_INTERVAL);
        let application = Application {
            machines,
            writers,
            url,
        };
        application.await_commit(clock::now() + Duration::from_secs(2));
        application
    }

    /// Waits until the cluster is whole, and returns the leader's index.
    pub fn leader(&self) -> usize {
        await_whole(&self.machines.members())
    }

    /// Waits for a commit that was sent after this moment, and returns its timeline.
    pub fn await_commit(&self, after: Moment) -> u32 {
        let last = || self.writers.acks(true).pop().filter(|it| it.sent > after);
        wait_until("the application commits", PATIENCE, || last().is_some());
        last().unwrap().timeline
    }

    /// Waits until the application commits on a later timeline.
    pub fn await_timeline_after(&self, timeline: u32) {
        wait_until("another member leads", PATIENCE, || {
            self.await_commit(clock::now()) > timeline
        });
    }

    /// Checks that this member has every acknowledged row.
    pub fn assert_kept_by(&self, member: usize) {
        let acks = self.writers.acks(true);
        Rule::Kept.check(|| {
            wait_until(
                "every acknowledged row is there",
                Duration::from_secs(60),
                || {
                    let rows = query(&self.machines.all[member].member, Rows::QUERY);
                    rows.is_ok_and(|rows| {
                        judge::missing(acks.iter(), &Rows::read(&rows)).is_empty()
                    })
                },
            );
        });
    }
}

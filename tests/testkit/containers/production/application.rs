//! What the manual recommends: three hosts in the production mode, and an application that commits through a router beside it.

use std::time::Duration;

use howdah_core::types::Moment;

use super::machines::Machines;
use super::{await_whole, prepare_client};
use crate::clock;
use crate::containers::docker::Container;
use crate::judge::await_kept;
use crate::recorder::Recorder;

const WRITE_INTERVAL: Duration = Duration::from_millis(20);
const PATIENCE: Duration = Duration::from_secs(180);

pub struct Application {
    /// It is dropped first, because it enters the client's host by its process ID.
    pub recorder: Recorder,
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
        Application::through(machines, url)
    }

    /// Starts writing to a table that exists.
    pub fn through(machines: Machines, url: String) -> Application {
        let recorder = Recorder::in_container(&machines.client, &url, &[], WRITE_INTERVAL);
        let application = Application {
            machines,
            recorder,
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
        self.recorder.written_after(after, PATIENCE).timeline
    }

    /// Waits until the application commits on a later timeline.
    pub fn await_timeline_after(&self, timeline: u32) {
        self.recorder
            .written("another member leads", PATIENCE, |it| {
                it.timeline > timeline
            });
    }

    /// Checks that this member has every acknowledged row.
    pub fn assert_kept_by(&self, member: usize) {
        await_kept(&self.recorder.acks(), &self.machines.all[member].member);
    }
}

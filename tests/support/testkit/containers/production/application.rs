//! What the manual recommends: three hosts in the production mode, and an application that commits through a router beside it.

use std::time::Duration;

use howdah_core::types::Moment;

use super::machines::Machines;
use super::{await_whole, prepare_client};
use crate::clock;
use crate::containers::docker::{Container, wait_until};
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

    /// Ends the application's session, and waits until the leader has had nothing to write for longer than its background writer's interval.
    pub fn fall_quiet(&mut self) {
        self.recorder = Recorder::through([], WRITE_INTERVAL);
        let leader = self.machines.members()[self.leader()];
        for sql in [
            "ALTER SYSTEM SET autovacuum = off",
            "SELECT pg_reload_conf()",
            "CHECKPOINT",
        ] {
            query(leader, sql).unwrap();
        }
        let mut last = (String::new(), clock::now());
        wait_until("the WAL stands still", PATIENCE, || {
            let lsn = query(leader, "SELECT pg_current_wal_insert_lsn()").unwrap();
            if lsn != last.0 {
                last = (lsn, clock::now());
            }
            clock::now().since(last.1) > Duration::from_secs(26)
        });
    }

    /// Connects again at this time, and returns how long the first commit has taken from then.
    pub fn resume_at(&mut self, time: Moment) -> Duration {
        wait_until("the quiet has lasted", PATIENCE, || clock::now() >= time);
        let began = clock::now();
        self.recorder =
            Recorder::in_container(&self.machines.client, &self.url, &[], WRITE_INTERVAL);
        self.recorder
            .written_after(began, PATIENCE)
            .acknowledged
            .since(began)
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

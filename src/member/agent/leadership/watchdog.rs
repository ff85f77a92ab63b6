//! The agent's use of the watchdog device (spec/ha.md §21): its settings, and its timing relative to the other two guards.
//!
//! The agent stops PostgreSQL first and init second. The device acts only if both have failed. With an armed device, everything that depends on the
//! lease's end therefore happens earlier, by the time between the device's reset and that end.

use std::time::Duration;

use howdah_core::ha::observation::{HaSettings, Observation};
use howdah_support::clock;

use crate::agent::Agent;
use crate::watchdog::Rules;

/// How long to wait for a reader when a pipe stands in for the device.
const PIPE_READER_TIMEOUT: Duration = Duration::from_secs(1);

impl Agent {
    /// Puts new settings in force for the core, the device and the store.
    pub fn configure(&mut self, settings: HaSettings, rules: Option<Rules>) {
        self.settings = settings;
        self.lead.configure_watchdog(rules);
        self.update_margins();
        // The store applies a lower `ttl` with the next request, even if its answer is lost.
        if self.lead.shorten_lease(clock::now() + self.settings.ttl) {
            self.confirm_lease();
        }
        self.store
            .set_timings(self.settings.ttl, self.settings.retry_timeout);
    }

    /// Updates the core's stop and reset margins, which depend on the armed device's timeout.
    fn update_margins(&mut self) {
        let margins = self.lead.margins(self.settings.ttl);
        self.settings.stop_margin = margins.stop;
        self.settings.reset_margin = margins.reset;
    }

    /// Arms the device. Call it only right after the lease was confirmed.
    pub(crate) async fn arm_watchdog(&mut self, obs: &mut Observation) {
        let until = clock::now() + self.budget(PIPE_READER_TIMEOUT);
        while !self.lead.try_arm_watchdog() && clock::now() < until {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        self.lead.arm_watchdog();
        self.update_margins();
        obs.settings.stop_margin = self.settings.stop_margin;
        obs.settings.reset_margin = self.settings.reset_margin;
        obs.watchdog = self.lead.watchdog_view();
        // Pass the deadlines on again, because the device makes them earlier.
        self.confirm_lease();
    }

    /// Disarms init's guard and the device. Call it only when nothing here accepts writes, or the cluster is paused.
    pub(crate) fn disarm(&mut self) {
        self.lead.disarm();
        self.update_margins();
    }
}

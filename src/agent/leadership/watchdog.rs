//! The agent's use of the watchdog device (spec/ha.md §21): its settings, and its timing relative to the other two guards.
//!
//! The agent stops PostgreSQL first and init second. The device acts only if both have failed. With an armed device, everything that depends on the
//! lease's end therefore happens earlier, by the time between the device's reset and that end.

use std::time::Duration;

use crate::clock;
use crate::config::{self, WatchdogMode};
use crate::ha::observation::Observation;
use crate::lease;
use crate::watchdog::{Kind, Rules};

use crate::agent::Agent;

/// How long to wait for a reader when a pipe stands in for the device.
const PIPE_READER_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the device's rules under these settings, or `None` if the watchdog is off.
pub(in crate::agent) fn rules(
    watchdog: &config::Watchdog,
    ttl: Duration,
    loop_wait: Duration,
) -> Option<Rules> {
    let required = match watchdog.mode {
        WatchdogMode::Off => return None,
        WatchdogMode::Automatic => false,
        WatchdogMode::Required => true,
    };
    let timeout = lease::watchdog_timeout(ttl, watchdog.safety_margin);
    Some(Rules {
        driver: Kind::named(&watchdog.driver),
        device: watchdog.device.clone(),
        required,
        timeout,
        shortest: lease::shortest_watchdog_timeout(ttl, loop_wait, timeout),
    })
}

impl Agent {
    /// Applies the current settings to the device, and updates the margins.
    pub(in crate::agent) fn configure_watchdog(&mut self) {
        let (ttl, loop_wait) = (self.settings.ttl, self.settings.loop_wait);
        let rules = rules(&self.loaded.config.watchdog, ttl, loop_wait);
        self.lead.configure_watchdog(rules);
        self.update_margins();
    }

    /// Updates the core's stop and reset margins, which depend on the armed device's timeout.
    fn update_margins(&mut self) {
        let margins = self.lead.margins(self.settings.ttl);
        self.settings.stop_margin = margins.stop;
        self.settings.reset_margin = margins.reset;
    }

    /// Arms the device. Call it only right after the lease was confirmed.
    pub(in crate::agent) async fn arm_watchdog(&mut self, obs: &mut Observation) {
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
    pub(in crate::agent) fn disarm(&mut self) {
        self.lead.disarm();
        self.update_margins();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn with(mode: WatchdogMode, safety_margin: i64, ttl: u64, loop_wait: u64) -> Option<Rules> {
        let watchdog = config::Watchdog {
            mode,
            device: "/dev/watchdog".into(),
            safety_margin,
            driver: "default".to_owned(),
        };
        rules(&watchdog, seconds(ttl), seconds(loop_wait))
    }

    #[test]
    fn the_timeout_follows_from_ttl_and_margin() {
        let timeout = |margin, ttl, loop_wait| {
            let rules = with(WatchdogMode::Automatic, margin, ttl, loop_wait).unwrap();
            (rules.timeout.as_secs(), rules.timeout >= rules.shortest)
        };
        assert_eq!(timeout(5, 30, 10), (25, true));
        assert_eq!(timeout(-1, 30, 10), (15, true));
        assert_eq!(timeout(-1, 21, 10), (10, true));
        assert_eq!(timeout(0, 30, 10), (30, true));
        // Not even one turn fits, or no time is left to stop PostgreSQL in.
        assert_eq!(timeout(25, 30, 10), (5, false));
        assert_eq!(timeout(20, 30, 10), (10, false));
        assert_eq!(timeout(40, 30, 10), (0, false));
        assert_eq!(with(WatchdogMode::Off, 5, 30, 10), None);
        let required = with(WatchdogMode::Required, 5, 30, 10).unwrap();
        assert!(required.required);
    }
}

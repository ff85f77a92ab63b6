//! The watchdog device in the agent's hands (spec/ha.md §21): what the settings make of it, and how it fits between the other two guards.
//!
//! The agent stops PostgreSQL first, init second, and only what both could not do is left to the device. So with an armed device everything
//! that depends on the lease's end happens earlier, by the time between the device's reset and that end.

use std::time::Duration;

use crate::clock;
use crate::config::{self, WatchdogMode};
use crate::ha::observation::Observation;
use crate::lease;
use crate::watchdog::{Kind, Rules};

use crate::agent::Agent;

/// How long a pipe in place of a device may take to find its reader.
const FOR_A_READER: Duration = Duration::from_secs(1);

/// What the settings make of the device; `None`: off.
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
    /// The settings in force for the device, and what follows from it.
    pub(in crate::agent) fn configure_watchdog(&mut self) {
        let (ttl, loop_wait) = (self.settings.ttl, self.settings.loop_wait);
        let rules = rules(&self.loaded.config.watchdog, ttl, loop_wait);
        self.lead.configure_watchdog(rules);
        self.update_margins();
    }

    /// Tells the core how much of the lease the device leaves it.
    fn update_margins(&mut self) {
        let margins = self.lead.margins(self.settings.ttl);
        self.settings.stop_margin = margins.stop;
        self.settings.reset_margin = margins.reset;
    }

    /// Arms the device; only right after the lease was confirmed.
    pub(in crate::agent) async fn arm_watchdog(&mut self, obs: &mut Observation) {
        let until = clock::now() + self.budget(FOR_A_READER);
        while !self.lead.arm_watchdog_if_read() && clock::now() < until {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        self.lead.arm_watchdog();
        self.update_margins();
        obs.settings.stop_margin = self.settings.stop_margin;
        obs.settings.reset_margin = self.settings.reset_margin;
        obs.watchdog = self.lead.watchdog_view();
        // Whoever depends on the lease has less time now.
        self.confirm_lease();
    }

    /// Nothing here accepts writes (any more), or the cluster is paused: neither init nor the device has anything to guard.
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

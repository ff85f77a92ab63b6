//! Reads the watchdog's settings (spec/ha.md §21).

use std::time::Duration;

use howdah_config::{Watchdog, WatchdogMode};

use crate::host::watchdog::{Kind, Rules};

/// Returns the device's rules under these settings, or `None` if the watchdog is off.
pub(in crate::host) fn rules(
    watchdog: &Watchdog,
    ttl: Duration,
    loop_wait: Duration,
) -> Option<Rules> {
    let required = match watchdog.mode {
        WatchdogMode::Off => return None,
        WatchdogMode::Automatic => false,
        WatchdogMode::Required => true,
    };
    let (driver, device) = (Kind::named(&watchdog.driver), watchdog.device.clone());
    let margin = watchdog.safety_margin;
    Some(Rules::new(driver, device, required, margin, ttl, loop_wait))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn with(mode: WatchdogMode, safety_margin: i64, ttl: u64, loop_wait: u64) -> Option<Rules> {
        let watchdog = howdah_config::Watchdog {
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

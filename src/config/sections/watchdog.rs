//! The section `watchdog`.

use crate::reader::Reader;
use crate::value;
use std::path::PathBuf;

/// Use of the watchdog device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchdogMode {
    Off,
    Automatic,
    Required,
}

/// Section `watchdog` (§3.9).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Watchdog {
    pub mode: WatchdogMode,
    pub device: PathBuf,
    /// How many seconds before the end of the `ttl` the watchdog fires, or -1 for half of the `ttl`.
    pub safety_margin: i64,
    pub driver: String,
}

pub(super) fn watchdog(reader: &mut Reader<'_>) -> Watchdog {
    let word = reader
        .get("watchdog.mode")
        .map(|mode| value::text(mode).to_lowercase())
        .unwrap_or_default();
    let mode = match word.as_str() {
        "off" | "disable" | "disabled" | "false" => WatchdogMode::Off,
        // Patroni treats `on` as off, with a warning. But a user who writes `on` wants the watchdog.
        "auto" | "automatic" | "true" => WatchdogMode::Automatic,
        "require" | "required" => WatchdogMode::Required,
        other => {
            reader.warnings.push(format!(
                "watchdog.mode {other:?} is not off, automatic or required; the watchdog is off"
            ));
            WatchdogMode::Off
        }
    };
    let driver = reader
        .text("watchdog.driver")
        .unwrap_or_else(|| "default".to_owned());
    if !matches!(driver.as_str(), "default" | "testing") {
        reader.warnings.push(format!(
            "watchdog.driver {driver:?} is not known: there is no watchdog device"
        ));
    }
    Watchdog {
        mode,
        device: reader
            .path("watchdog.device")
            .unwrap_or_else(|| PathBuf::from("/dev/watchdog")),
        safety_margin: reader
            .integer("watchdog.safety_margin", -1, i64::MAX)
            .unwrap_or(5),
        driver,
    }
}

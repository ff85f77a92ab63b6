//! The drivers of the watchdog device. `howdah_member::watchdog` has its rules.

mod device;
mod testing;

pub use device::HostDriver;
pub use howdah_member::watchdog::{Device, Driver, Kind, OnClose, Rules, Watchdog};

#[cfg(test)]
mod tests;

//! Gathers this member's facts for `patronictl check`.

use crate::config::dynamic::SynchronousMode;
use crate::config::production;
use crate::postgres;
use crate::view::production::Facts;

use super::{Agent, Host};

impl Host {
    /// Returns a future that can run beside the loop.
    pub(super) fn production_facts(&self, agent: &Agent) -> impl Future<Output = Facts> + use<> {
        let config = self.loaded.config.clone();
        let settings = self.task_settings.postgres.borrow().clone();
        let is_synchronous = self.dynamic.synchronous_mode != SynchronousMode::Off
            || self.dynamic.standby_cluster.is_some();
        let millis =
            |time: std::time::Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let round_trips = agent.monitors.round_trips.all().into_iter();
        let round_trips = round_trips
            .map(|(name, time)| (name.to_string(), millis(time)))
            .collect();
        let mut missed_defaults = production::missed_defaults(&self.dynamic.document);
        missed_defaults.retain(|_, _| config.production.is_some());
        async move {
            let asking = async {
                // A default in the dynamic configuration would override what the user has written there.
                for name in postgres::production::parameters_in_files(&settings).await? {
                    missed_defaults.remove(&format!("postgresql.parameters.{name}"));
                }
                postgres::production::facts(&settings).await
            };
            let server = asking.await.map_err(|error| format!("{error:#}"));
            // This file system is in memory, so the call cannot hang. One without a limit reports no blocks.
            let mount = rustix::fs::statvfs("/dev/shm").ok();
            let size = mount.map(|it| it.f_blocks.saturating_mul(it.f_frsize));
            let facts = Facts::of(
                &config,
                is_synchronous,
                size.filter(|size| *size > 0),
                server,
            );
            Facts {
                round_trips,
                missed_defaults,
                ..facts
            }
        }
    }
}

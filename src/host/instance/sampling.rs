//! Takes the running server's sample in each turn, and says what follows from it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use howdah_core::cluster::Cluster;
use howdah_core::ha::observation::{ControlState, StandbyNames, Upstream};
use howdah_core::slots::lost::POSITION;
use howdah_core::types::{Lsn, PgVersion, SystemId, Timeline};
use howdah_postgres::files::conninfo::Conninfo;
use howdah_postgres::inspection::observe::{Sample, SampleOptions, Slot};
use howdah_postgres::sql::{Session, SqlError};
use howdah_view::node::{PgTimestamp, PostgresStatus};

use super::Instance;
use super::lineage::DataPosition;
use super::plan::address_of;

impl Instance {
    /// Runs the status query on the persistent connection, within `limit`. With `checkpointer`, it also asks what the checkpointer is doing.
    pub(in crate::host) async fn take_sample(
        &mut self,
        limit: Duration,
        checkpointer: bool,
    ) -> Result<(), SqlError> {
        let settings = self.plan.effective.settings.clone();
        let wants = SampleOptions {
            slots: self.plan.effective.use_slots,
            checkpointer,
        };
        let result = tokio::time::timeout(limit, self.observer.observe(&settings, wants)).await;
        self.refusal = None;
        match result {
            Ok(Ok(sample)) => {
                let before = std::mem::replace(&mut self.checkpointer, sample.checkpointer);
                if before
                    .zip(sample.checkpointer)
                    .is_some_and(|(before, now)| before != now)
                {
                    self.lifecycle.note_crash_of_a_process();
                }
                self.lifecycle.is_crash_pending = false;
                self.adopt_standby_names(&sample);
                self.sample = Some(sample);
                Ok(())
            }
            Ok(Err(error)) => {
                self.sample = None;
                if error.is_not_accepting_connections() && self.checkpointer.take().is_some() {
                    self.lifecycle.note_crash_of_a_process();
                }
                if !error.is_server_failure() {
                    let remedy = error.remedy().map(|remedy| format!("; {remedy}"));
                    self.refusal = Some(format!("{error}{}", remedy.unwrap_or_default()));
                }
                Err(error)
            }
            Err(_) => {
                self.observer.forget();
                self.sample = None;
                Err(SqlError::Timeout("query"))
            }
        }
    }

    /// Adopts a running server's `synchronous_standby_names` after a restart of the agent. It stays until the core decides otherwise.
    fn adopt_standby_names(&mut self, sample: &Sample) {
        if self.plan.standby_names.is_some() {
            return;
        }
        let running = sample.synchronous_standby_names.as_str();
        let configured = self
            .plan
            .effective
            .parameters
            .get("synchronous_standby_names")
            .unwrap_or_default();
        let names = if running == configured && !self.plan.synchronous {
            StandbyNames::Configured
        } else {
            StandbyNames::Managed((!running.is_empty()).then(|| running.to_owned()))
        };
        Arc::make_mut(&mut self.plan).standby_names = Some(names);
    }

    /// Whether this standby had replayed all received WAL at the last sample, and runs with the planned settings.
    pub(in crate::host) fn is_caught_up(&self) -> bool {
        !self.is_unsettled() && self.sample.as_ref().is_some_and(Sample::has_replayed_all)
    }

    /// Closes the persistent connection, so that a fast shutdown does not wait for it.
    pub(in crate::host) fn disconnect(&mut self) {
        self.observer.forget();
        self.sample = None;
        self.refusal = None;
    }

    /// Returns the timeline and position of the local data, or `None` if there is no data or only a base backup that has yet to be recovered.
    pub(in crate::host) fn place(&self) -> Option<DataPosition> {
        if let Some(sample) = self.sample.as_ref().filter(|sample| sample.in_recovery)
            && let Some(timeline) = sample.timeline()
        {
            let reached = sample.received_effectively().max(sample.replayed);
            return Some(DataPosition {
                timeline,
                reached: Some(reached),
            });
        }
        let control = self.control.as_ref()?;
        if self.files.has_backup_label() {
            return None;
        }
        let is_end_known = matches!(
            control.state,
            ControlState::ShutDown
                | ControlState::ShutDownInRecovery
                | ControlState::InArchiveRecovery
        );
        // The checkpoint record begins at that position, so the WAL extends beyond it.
        let reached = Lsn(control.checkpoint.0 + 1).max(control.min_recovery_end);
        Some(DataPosition {
            timeline: control.latest_timeline(),
            reached: is_end_known.then_some(reached),
        })
    }

    /// Whether this is a running standby that may restore WAL from an archive. Before version 12 that is unknown and assumed.
    pub(in crate::host) fn restores(&self) -> bool {
        self.sample.as_ref().is_some_and(|sample| {
            sample.in_recovery && (sample.restores || !sample.version.at_least(12))
        })
    }

    /// The timeline of the WAL that the server streams, or `None` if it is not streaming.
    pub(in crate::host) fn received_timeline(&self) -> Option<Timeline> {
        let receiver = self.sample.as_ref()?.receiver.as_ref()?;
        receiver.timeline.filter(|_| receiver.status == "streaming")
    }

    /// Derives the upstream from the running WAL receiver if this agent has not set it, as after a restart of the agent. `remote` is the remote
    /// primary of a standby cluster.
    pub(in crate::host) fn derive_upstream(
        &mut self,
        cluster: Option<&Cluster>,
        remote: Option<&Upstream>,
    ) {
        if self.follows.is_some() {
            return;
        }
        let Some(receiver) = self
            .sample
            .as_ref()
            .and_then(|sample| sample.receiver.as_ref())
        else {
            return;
        };
        let Ok(conninfo) = Conninfo::parse(&receiver.conninfo) else {
            return;
        };
        let (host, port) = (
            conninfo.get("host").unwrap_or_default(),
            conninfo.get("port").unwrap_or("5432"),
        );
        let is_there = |upstream: &Upstream| {
            address_of(upstream).is_some_and(|address| {
                address.host == host && (address.port == port || address.port.is_empty())
            })
        };
        if let Some(remote) = remote.filter(|remote| is_there(remote)) {
            self.follows = Some(remote.clone());
            return;
        }
        // A standby that streams through another member's slot would block that member, so its upstream must be set again.
        if (receiver.slot_name.as_ref()).is_some_and(|slot| *slot != self.plan.slot) {
            return;
        }
        let of = cluster.and_then(|cluster| {
            cluster.members.values().find_map(|member| {
                let conn_url = member.conn_url.clone()?;
                let upstream = Upstream::Member {
                    name: member.name.clone(),
                    conn_url,
                };
                is_there(&upstream).then_some(upstream)
            })
        });
        self.follows = of;
        self.adopt_host_address(&conninfo);
    }

    pub(in crate::host) fn system_id(&self) -> Option<SystemId> {
        self.control
            .as_ref()
            .map(|control| control.system_id.clone())
    }

    pub(in crate::host) fn server_version(&self) -> Option<PgVersion> {
        self.sample.as_ref().map(|sample| sample.version)
    }

    pub(in crate::host) fn postmaster_start_time(&self) -> Option<PgTimestamp> {
        self.sample
            .as_ref()
            .map(|sample| sample.postmaster_start_time)
    }

    pub(in crate::host) fn status(&self) -> Option<PostgresStatus> {
        self.sample.as_ref().map(Sample::status)
    }

    /// Returns the slots' positions for the status document: `restart_lsn` for a physical slot, `confirmed_flush_lsn` for a logical one. Returns
    /// `None` if the server has not reported its slots.
    pub(in crate::host) fn slot_positions(&self) -> Option<BTreeMap<String, Lsn>> {
        let slots = self.sample.as_ref()?.slots.as_ref()?;
        let position = |slot: &Slot| {
            if slot.physical {
                slot.restart_lsn
            } else if slot.is_lost() {
                Some(POSITION)
            } else {
                slot.confirmed_flush_lsn
            }
        };
        let positions = slots
            .iter()
            .filter(|slot| !(slot.temporary || slot.failover && slot.synced))
            .filter_map(|slot| Some((slot.name.clone(), position(slot)?)));
        Some(positions.collect())
    }

    /// The persistent session, for further statements in the same turn.
    pub(in crate::host) fn session(&self) -> Option<&Session> {
        self.observer.session()
    }
}

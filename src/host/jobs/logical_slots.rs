//! Copies the leader's logical replication slots to this standby.

use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use howdah_core::ha::observation::{JobEnd, Upstream};
use howdah_postgres::control;
use howdah_postgres::process::hooks::Event;
use howdah_postgres::server::stop::Mode;
use howdah_postgres::wal::slot_copy;

use super::{JobContext, STANDBY_START_TIMEOUT, SessionShutdown};
use crate::host::instance::callbacks::CallbackState;
use crate::host::instance::plan::{StartAs, address_of};
use crate::host::job::Ended;

/// How long reading the leader's slots and replaying up to their positions may take.
const COPY_TIMEOUT: Duration = Duration::from_secs(5);

impl JobContext {
    /// Copies the slots, which needs a restart. They are read first, so the server is not stopped if that fails (spec/postgres-management.md §11.6).
    pub(super) async fn copy_slots(
        &self,
        from: &Upstream,
        slots: &[String],
        reporter: &crate::host::job::Reporter,
    ) -> anyhow::Result<Ended> {
        let settings = self.settings();
        let address = address_of(from).ok_or_else(|| anyhow!("no address to copy slots from"))?;
        let mut wanted = self.logical_slots.clone();
        wanted.retain(|name, _| slots.contains(name));
        let here = control::read(settings).await?;
        let reading = async {
            let copies = slot_copy::read(settings, self.version, &address, &wanted, &here).await?;
            slot_copy::await_replay(settings, &copies).await?;
            Ok::<_, slot_copy::CopyError>(copies)
        };
        let copies = tokio::time::timeout(COPY_TIMEOUT, reading)
            .await
            .with_context(|| {
                let limit = COPY_TIMEOUT.as_secs();
                format!(
                    "the WAL was not received, or not replayed up to the position of the slots' consumers, within {limit} s; will retry"
                )
            })
            .and_then(|copies| Ok(copies?))
            .with_context(|| format!("read slots from {}", address.host))?;
        if copies.is_empty() {
            bail!(
                "nothing to copy on {} for the slots {}",
                address.host,
                slots.join(", ")
            );
        }
        let _turn = slot_copy::take_turn(settings, self.version, &address).await?;
        if let Some(postmaster) = self.postmaster() {
            self.prepare_stop(super::preparing::PREPARATION_TIMEOUT, reporter)
                .await;
            let sessions = SessionShutdown::Drained;
            self.stop_server(&postmaster, Mode::Fast, None, sessions, &mut ())
                .await?;
            self.caller.run_callback(&self.plan, CallbackState::stopped);
        }
        self.caller.known().starting(Event::OnStart);
        let installed = match control::read(settings).await {
            Ok(here) => slot_copy::install(&settings.data_dir, &copies, &here).map_err(Into::into),
            Err(error) => Err(anyhow::Error::from(error)),
        };
        let way = match &self.restart_upstream {
            Some(upstream) => StartAs::Standby(upstream),
            None => StartAs::AnyStandby,
        };
        let limit = settings.pg_ctl_timeout.max(STANDBY_START_TIMEOUT);
        let raised = self.start(&way, limit).await?;
        tracing::info!(slots = ?installed?, "copied logical replication slots");
        Ok(Ended {
            raised: Some(raised),
            ..JobEnd::Done.into()
        })
    }
}

//! Detects that a standby's recovery settings were changed outside the agent, by `ALTER SYSTEM` or in the files.
//!
//! The running settings are compared with the agent's only when it may matter: while the standby receives nothing, or receives from another server.
//! If they differ, the agent forgets the upstream, and the core sets it again.

use std::time::Duration;

use howdah_core::types::Moment;
use howdah_postgres::files::changes::{self, RequiredAction, RunningRecovery};
use howdah_postgres::files::conninfo::Conninfo;
use howdah_postgres::inspection::observe::Receiver;
use howdah_support::clock;

use super::plan::address_of;
use super::{Instance, setting_rows};
use crate::host::{Agent, Host};

/// The pause after the settings were restored. A value that returns comes from a place that the agent cannot write, such as the command line.
const MIN_RESET_INTERVAL: Duration = Duration::from_secs(600);

/// A difference counts if it lasts this long, because the agent's own reload may not have reached its session.
const RELOAD_TIME: Duration = Duration::from_secs(1);

impl Instance {
    /// Whether the standby may have been pointed at another upstream.
    fn may_have_wrong_upstream(&self) -> bool {
        let (Some(sample), Some(address)) =
            (&self.sample, self.follows.as_ref().and_then(address_of))
        else {
            return false;
        };
        let same = |receiver: &Receiver| {
            Conninfo::parse(&receiver.conninfo).is_ok_and(|live| {
                let port = |port: Option<&str>| port.filter(|it| !it.is_empty()).map(str::to_owned);
                live.get("host") == Some(address.host.as_str())
                    && port(live.get("port")).unwrap_or("5432".to_owned())
                        == port(Some(&address.port)).unwrap_or("5432".to_owned())
            })
        };
        // An empty `conninfo` means that this user may not see the connection, so it proves nothing.
        let shown = |receiver: &&Receiver| !receiver.conninfo.is_empty();
        sample.in_recovery && !sample.receiver.as_ref().filter(shown).is_some_and(same)
    }

    /// Returns whether the running standby needs a reload or a restart to get the recovery settings that this agent has set.
    async fn recovery_need(&self) -> anyhow::Result<RequiredAction> {
        let (Some(session), Some(follows)) = (self.session(), &self.follows) else {
            return Ok(RequiredAction::Nothing);
        };
        let version = self.version();
        let rows = setting_rows(session).await?;
        let plan = self.plan();
        let (wanted, _) = plan.recovery(version.first_of_major(), follows);
        let running = RunningRecovery {
            has_signal: self.files.standby,
            rows: &rows,
            // Compare only the settings, because the connection may predate a change to them.
            receiver: None,
            passwords_match: true,
            managed_file: &plan.effective.settings.config_file().display().to_string(),
        };
        Ok(changes::recovery_need(
            &wanted.parameters,
            &running,
            version,
        ))
    }
}

impl Host {
    /// Makes sure that a standby still follows the upstream that it was given.
    pub(in crate::host) async fn keep_following(&mut self, agent: &mut Agent, limit: Duration) {
        let now = clock::now();
        let since = |at: Option<Moment>| at.map(|at| now.since(at));
        let (looked, restored) = (
            self.replication.settings_compared,
            self.replication.settings_restored,
        );
        let interval = if self.replication.settings_differed {
            RELOAD_TIME
        } else {
            agent.settings.loop_wait
        };
        // Before version 12 the settings are in recovery.conf, and cannot change while the server runs.
        let is_due = since(looked).is_none_or(|past| past >= interval)
            && since(restored).is_none_or(|past| past >= MIN_RESET_INTERVAL)
            && self.instance.version().at_least(12)
            && !agent.settings.pause
            && self.instance.receive_stop().is_none();
        let differed = is_due && std::mem::take(&mut self.replication.settings_differed);
        if !is_due || self.instance.is_unsettled() || !self.instance.may_have_wrong_upstream() {
            return;
        }
        self.replication.settings_compared = Some(now);
        match tokio::time::timeout(limit, self.instance.recovery_need()).await {
            Ok(Ok(RequiredAction::Nothing)) => {}
            Ok(Ok(RequiredAction::Reload | RequiredAction::Restart)) if !differed => {
                self.replication.settings_differed = true;
                agent.wake_by(now + RELOAD_TIME);
            }
            Ok(Ok(RequiredAction::Reload | RequiredAction::Restart)) => {
                tracing::warn!(
                    "the recovery settings of this standby (such as primary_conninfo) differ from the expected ones: applying them again"
                );
                self.replication.settings_restored = Some(now);
                self.instance.follows = None;
                agent.wake_by(now);
            }
            Ok(Err(error)) => tracing::debug!("cannot compare the recovery settings: {error:#}"),
            Err(_) => self.instance.disconnect(),
        }
    }
}

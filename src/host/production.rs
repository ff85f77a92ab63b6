//! Gathers this member's facts for `patronictl check`.

use howdah_backup::repository::unmounted;
use howdah_config::Config;
use howdah_config::address::local_host;
use howdah_config::dynamic::SynchronousMode;
use howdah_postgres::files::conninfo::Upstream;
use howdah_postgres::upkeep::application::{self, PasswordMatch};
use howdah_support::causes;
use howdah_view::production::Facts;
use howdah_view::production::clients::FailedLogin;

use super::{Agent, Host};

impl Host {
    /// Returns a future that can run beside the loop.
    pub(super) fn production_facts(
        &self,
        agent: &Agent,
        logs_in: bool,
    ) -> impl Future<Output = Facts> + use<> {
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
        let stored = self
            .view
            .borrow()
            .snapshot
            .as_ref()
            .and_then(|it| it.cluster.config.clone());
        let stored = stored
            .as_ref()
            .map_or(&self.dynamic.document, |it| &it.data);
        let mut advice =
            super::tasks::variables::advice(&config, &self.applied.previous_variables, stored);
        let (compares, view) = (logs_in, self.view.borrow().clone());
        advice.extend(view.tasks.advice());
        let logs_in = logs_in && !howdah_core::moving::is_closed(stored);
        let stored = stored.clone();
        let has_primary = self.dynamic.standby_cluster.is_none();
        let is_applying =
            self.instance.is_unsettled() || self.instance.pending_restart_refresh_at().is_some();
        let failure = (self.view.borrow().last_failure.as_ref()).map(ToString::to_string);
        async move {
            let asking = async {
                let missing =
                    super::tasks::defaults::missing(&config, &stored, &view, &settings).await?;
                anyhow::Ok((
                    howdah_postgres::inspection::production::facts(
                        &config,
                        &settings,
                        &view.member_names(),
                    )
                    .await?,
                    missing,
                ))
            };
            let trying = async {
                let application = config.bootstrap.application.as_ref().filter(|_| logs_in)?;
                let role = application::compare(&settings, application).await.ok()?;
                advice.extend(role.advice(application));
                (has_primary && role != PasswordMatch::Missing).then_some(())?;
                try_ports(&config, &settings, role).await
            };
            let comparing = async {
                match compares {
                    true => {
                        super::tasks::declared::advice(&config.bootstrap.declared, &settings, &view)
                            .await
                    }
                    false => Vec::new(),
                }
            };
            let (server, failed_login, of_entries) =
                tokio::join!(asking, trying, Box::pin(comparing));
            advice.extend(of_entries);
            let server = server.map(|(server, missing)| {
                advice.extend(missing.advice);
                server
            });
            let server = server.map_err(|error| failure.unwrap_or_else(|| causes::line(&error)));
            // This file system is in memory, so the call cannot hang. One without a limit reports no blocks.
            let mount = rustix::fs::statvfs("/dev/shm").ok();
            let size = mount.map(|it| it.f_blocks.saturating_mul(it.f_frsize));
            let facts = Facts::of(
                &config,
                is_synchronous,
                size.filter(|size| *size > 0),
                server,
            );
            if config.backup.as_ref().is_some_and(|it| it.start_anew)
                && config.bootstrap.restore.is_none()
            {
                advice.push("PATRONI_BACKUP_START_ANEW is on, so a lost cluster would come back empty. Remove it, unless this one is to be made anew".to_owned());
            }
            let looking = tokio::task::spawn_blocking(move || {
                unmounted::in_container(config.backup.as_ref()?)
            });
            let looked = tokio::time::timeout(std::time::Duration::from_secs(1), looking).await;
            Facts {
                // A directory that hangs is a mount.
                vanishing_repository: looked.ok().and_then(Result::ok).flatten(),
                advice,
                failed_login,
                is_applying,
                round_trips,
                ..facts
            }
        }
    }
}

/// Logs in as the application through this member's router, and then through its pooler.
async fn try_ports(
    config: &Config,
    settings: &howdah_postgres::Settings,
    role: PasswordMatch,
) -> Option<FailedLogin> {
    let application = config.bootstrap.application.as_ref()?;
    for (through, listen) in [
        ("router", &config.router.listen),
        ("pooler", &config.pooler.listen),
    ] {
        let Some(listen) = listen else { continue };
        let address = Upstream {
            host: local_host(&listen.host).to_owned(),
            port: listen.port?.to_string(),
            dbname: None,
        };
        if let Some(failure) = application::try_login(&address, application, role).await {
            return Some(FailedLogin {
                role: application.username.clone(),
                database: application.database.clone(),
                through: through.to_owned(),
                has_address_rule: application::has_address_rule(settings, application)
                    .await
                    .unwrap_or(false),
                failure,
            });
        }
    }
    None
}

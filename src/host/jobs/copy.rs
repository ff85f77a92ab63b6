//! Fills the data directory with a copy of another server, for a new member or to replace the data that is there.

use std::time::Duration;

use anyhow::bail;
use howdah_core::ha::decision::ReplaceReason;
use howdah_core::ha::observation::{Divergence, JobEnd, Upstream};
use howdah_postgres::creation::clone::{self, CloneRequest};
use howdah_postgres::directory::{self, Removal};
use howdah_postgres::files::conninfo::Conninfo;
use howdah_postgres::files::write;
use howdah_postgres::server::stop::Mode;
use howdah_postgres::sql::{SqlError, Target};
use howdah_postgres::{control, operations};

use super::{ARCHIVE_COMMAND_TIMEOUT, JobContext, SessionShutdown, passwords};
use crate::host::instance::callbacks::CallbackState;
use crate::host::instance::plan::{StartAs, address_of};
use crate::host::job::{Ended, Reporter};

impl JobContext {
    pub(super) async fn copy_from(
        &self,
        from: &Upstream,
        because: Option<ReplaceReason>,
        reporter: &Reporter,
    ) -> anyhow::Result<Ended> {
        match self.with_binaries_of(from).await? {
            Some(fitting) => fitting.copy(from, because, reporter).await,
            None => self.copy(from, because, reporter).await,
        }
    }

    async fn copy(
        &self,
        from: &Upstream,
        because: Option<ReplaceReason>,
        reporter: &Reporter,
    ) -> anyhow::Result<Ended> {
        let settings = &*self
            .settings()
            .towards(&address_of(from).unwrap_or_default());
        let effective = &self.plan.effective;
        let source_name = from.as_source(self.leader.as_ref());
        if because.is_some() {
            tracing::info!("trying to bootstrap from {source_name}");
        }
        let section = |name: &str| effective.section.0.get(name);
        // No backup exists yet of data that has just been upgraded.
        let is_from_leader = matches!(
            because,
            Some(ReplaceReason::RequestedFromLeader | ReplaceReason::Upgraded)
        );
        let names = match (&self.plan.standby_cluster, from) {
            // An empty list means a base backup.
            _ if is_from_leader => &Vec::new(),
            (Some(standby), Upstream::Remote { .. } | Upstream::Nobody)
                if !standby.create_replica_methods.is_empty() =>
            {
                &standby.create_replica_methods
            }
            _ => &effective.create_replica_methods,
        };
        let replace = because.map(|because| match because.on_request() {
            true => Removal::Reinitialise,
            false => Removal::Configured,
        });
        // Under the member's own name, the copy's WAL stream would confirm commits for a directory that cannot start.
        let name = format!("clone for {}", self.plan.me.application_name());
        let source = address_of(from).map(|address| clone::Source {
            conninfo: Conninfo::new(
                &address,
                &settings.replication,
                &settings.database,
                self.version,
            )
            .with("application_name", &name),
            passwords: passwords(&address, &settings.replication),
            version: self.version,
            sql: Some(Target::remote(
                &address,
                &settings.database,
                settings.rewind_credentials(self.version),
            )),
        });
        let (mut methods, problems) =
            clone::methods(names, section, source.is_some(), self.version);
        for problem in problems {
            tracing::warn!("{problem}");
        }
        let begins_there = matches!(methods.first(), Some(clone::Method::BaseBackup(_)));
        let is_automatic = because.is_some_and(|because| !because.on_request());
        self.check_source(from, is_automatic || (replace.is_some() && begins_there))
            .await?;
        let followed = self.followed_backup(from).await?;
        let forgets_archive = followed.is_some();
        if let Some(backup) = followed {
            methods = vec![backup];
        }
        // Try the last backup first only if the user has configured no other methods.
        if matches!(methods[..], [clone::Method::BaseBackup(_)])
            && !is_from_leader
            && let Some(backup) = self.backup_as_seed(from).await
        {
            methods.insert(0, backup);
        }
        let progress = clone::Progress::default();
        let request = CloneRequest {
            settings,
            scope: &self.plan.scope,
            methods: &methods,
            source: source.as_ref(),
            replace,
            keep_replaced: effective.keep_diverged,
            only_if_kept: because == Some(ReplaceReason::Irreparable),
            forgets_archive,
            membership: self.membership.as_deref(),
            system_id: self.system_id.as_ref(),
            progress: &progress,
        };
        let copying = clone::clone(&request);
        let method = super::meter::metered(
            "copying",
            reporter,
            async || Some(progress.bytes()),
            copying,
        )
        .await?;
        tracing::info!("replica has been created using {method}");
        Box::pin(self.adopt_remote(from)).await?;
        let mut plan = (*self.plan).clone();
        // The copied postgresql.conf has the values that the source keeps in place of rejected ones.
        if plan.verdicts.lacks_earlier_value()
            && let Err(error) = Box::pin(plan.validate_again(self.version)).await
        {
            tracing::warn!("cannot validate the settings with PostgreSQL: {error}");
        }
        let mut layout = plan.layout(self.version, &StartAs::Standby(from), None);
        // A member's rules stay until the start, because they show whether the cluster has those of the sample configuration.
        (layout.wanted.hba)
            .take_if(|_| effective.is_production && matches!(from, Upstream::Member { .. }));
        write::restore(
            settings,
            &layout.wanted.parameters,
            layout.wanted.custom_conf.is_some(),
        )?;
        write::write(settings, &layout.wanted)?;
        tracing::info!("bootstrapped from {source_name}");
        Ok(Ended {
            follows: Some(from.clone()),
            divergence: Some(Divergence::Unchecked),
            ..JobEnd::Done.into()
        })
    }

    /// Checks that the source of a copy accepts this node and has this cluster's data. The local data must not be given up for a copy that never
    /// begins, or for another cluster's data. A failed connection is an error only if `must_answer` is set.
    pub(super) async fn check_source(
        &self,
        source: &Upstream,
        must_answer: bool,
    ) -> anyhow::Result<()> {
        let Some(address) = address_of(source) else {
            return Ok(());
        };
        let settings = &*self.settings().towards(&address);
        let wanted = match &self.system_id {
            Some(known) => Some(known.clone()),
            None => control::system_id(settings).await,
        };
        let target = Target::remote(&address, &settings.database, &settings.replication)
            .replication()
            .of_system(wanted);
        match target.connect().await {
            Ok(_) => Ok(()),
            Err(error @ SqlError::OtherSystem { .. }) => bail!(
                "nothing is copied from {}: {error}; the data directory is left as it is",
                address.host
            ),
            Err(error) if must_answer => bail!(
                "the source, {}, refuses this node's connection: {error}; the data directory is left as it is",
                address.host
            ),
            Err(_) => Ok(()),
        }
    }

    pub(super) async fn replace(
        &self,
        from: &Upstream,
        because: ReplaceReason,
        reporter: &Reporter,
    ) -> anyhow::Result<Ended> {
        self.check_source(from, !because.on_request()).await?;
        if let Some(postmaster) = self.postmaster() {
            // The server keeps serving reads if the replacement is bound to be refused.
            if because == ReplaceReason::Irreparable
                && let Some(limit) = self.plan.effective.keep_diverged
            {
                let data_dir = self.settings().data_dir.clone();
                directory::check_set_aside(&data_dir, limit)
                    .map_err(|reason| clone::CloneError::NotKept { data_dir, reason })?;
            }
            let limit = Some(Duration::from_secs(10));
            self.stop_server(
                &postmaster,
                Mode::Immediate,
                limit,
                SessionShutdown::Immediate,
                &mut (),
            )
            .await?;
            self.caller.run_callback(&self.plan, CallbackState::stopped);
        }
        let archive = self.archive_waiting(ARCHIVE_COMMAND_TIMEOUT);
        operations::prepare_replacement(self.settings(), archive).await;
        let in_place = Box::pin(self.copy_from(from, Some(because), reporter));
        // A user's own method may write to the data directory, whatever directory it is given.
        let has_own_methods = self.plan.standby_cluster.is_some()
            || (self.plan.effective.create_replica_methods.iter()).any(|it| it != "basebackup");
        if because == ReplaceReason::RequestedFromLeader
            || (because == ReplaceReason::Requested && !has_own_methods)
        {
            let beside = Box::pin(self.clone_beside(from, because, reporter));
            return operations::reinitialise(&self.settings().data_dir, beside, in_place).await;
        }
        in_place.await
    }
}

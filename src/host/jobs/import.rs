//! Lends the job to an import or a move (`moving/import.rs`).

use std::sync::Arc;

use howdah_config::Dynamic;
use howdah_core::ha::observation::Upstream;
use howdah_member::task::ViewReceiver;
use howdah_moving::import::{Findings, NewCluster};

use super::JobContext;
use crate::host::instance::effective::Effective;
use crate::host::instance::plan::address_of;
use crate::host::job::{Ended, Reporter};

impl JobContext {
    pub(super) fn for_import(&self) -> NewCluster<'_> {
        NewCluster {
            settings: self.settings(),
            version: self.version,
            is_production: self.plan.effective.is_production,
            names_at_source: (self.initial.as_deref())
                .map(|(config, _)| howdah_config::name_at_source::of_members(config))
                .unwrap_or_default(),
            parameters: &self.plan.effective.parameters,
            initial: self.initial.as_deref().map(|(_, initial)| initial),
            view: ViewReceiver::new(self.view.subscribe()),
            report: (self.view.borrow().moves.as_ref()).map(|it| it.report.clone()),
        }
    }

    /// Returns a copy of this `JobContext` that runs with the configuration that the findings complete, and that configuration.
    pub(super) fn with_findings(
        &self,
        findings: &Findings,
    ) -> anyhow::Result<(JobContext, Option<Box<Dynamic>>)> {
        let dynamic = self.for_import().configuration_with(findings)?;
        let mut configured = self.clone();
        if let Some(((config, _), dynamic)) = self.initial.as_deref().zip(dynamic.as_deref()) {
            let effective = &mut Arc::make_mut(&mut configured.plan).effective;
            for (name, setting) in Effective::build(config, dynamic, None).0.parameters.iter() {
                if findings.parameters.contains_key(name) {
                    effective.parameters.set(name, setting);
                }
            }
        }
        Ok((configured, dynamic))
    }

    /// Clones a server, which may begin a physical move.
    pub(super) async fn clone_server(
        &self,
        from: &Upstream,
        reporter: &Reporter,
    ) -> anyhow::Result<Ended> {
        let cluster = self.for_import();
        if matches!(from, Upstream::Remote { .. }) {
            cluster.rest_if_cancelled().await;
        }
        let copy = Box::pin(self.copy_from(from, None, reporter));
        let (Some(record), Some(import), Upstream::Remote { .. }) =
            (cluster.new_move(), &self.plan.bootstrap.import, from)
        else {
            return copy.await;
        };
        let (ended, findings) = cluster.copy_physically(import, record, copy).await?;
        let dynamic = cluster.configuration_with(&findings)?;
        Ok(Ended { dynamic, ..ended })
    }

    /// Fits a fresh copy to this host, if it is of another cluster's server.
    pub(super) async fn adopt_remote(&self, from: &Upstream) -> anyhow::Result<()> {
        match (from, address_of(from)) {
            (Upstream::Remote { .. }, Some(address)) => {
                self.for_import().adopt_remote(&address).await
            }
            _ => Ok(()),
        }
    }
}

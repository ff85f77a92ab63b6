//! Gives a new cluster its declared roles and databases.

use anyhow::{Context as _, bail};
use howdah_postgres::Settings;
use howdah_postgres::declared::{Occasion, Run};

use super::JobContext;

impl JobContext {
    /// A new cluster would be ready without the entries that are skipped.
    pub(super) fn refuse_faulty_entries(&self) -> anyhow::Result<()> {
        let faults = Vec::from_iter(
            self.plan
                .bootstrap
                .declared
                .faults
                .iter()
                .map(ToString::to_string),
        );
        if !faults.is_empty() {
            bail!("{}", faults.join(". "));
        }
        Ok(())
    }

    /// Applies the entries to the server that `settings` reach. A move gets them after its cutover.
    pub(super) async fn apply_declared(
        &self,
        settings: &Settings,
        occasion: Occasion,
    ) -> anyhow::Result<()> {
        if self.for_import().new_move().is_some() {
            return Ok(());
        }
        let applying = Run::locally(settings, &self.plan.bootstrap.declared, occasion);
        let outcome = match Box::pin(applying).await {
            // Data that has taken hours to arrive is not given up for this. The member tries again, and reports what is left.
            Err(error) if occasion == Occasion::ForeignData => {
                tracing::warn!("cannot apply the declared roles yet: {error:#}");
                return Ok(());
            }
            outcome => outcome.context("create the declared roles and databases")?,
        };
        if occasion == Occasion::AfterScripts && !outcome.failures.is_empty() {
            bail!("{}", outcome.failures.join(". "));
        }
        // A script may create what an entry needs, or fail without that entry.
        for failure in outcome
            .failures
            .iter()
            .filter(|_| occasion == Occasion::BeforeScripts)
        {
            tracing::warn!("{failure}. This is tried again after the init scripts");
        }
        Ok(())
    }
}

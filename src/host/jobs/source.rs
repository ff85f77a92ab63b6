//! Selects the binaries for a copy. They must have the source's major version, which may differ from the one that this member has run so far.

use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use howdah_core::ha::observation::Upstream;
use howdah_core::types::PgVersion;
use howdah_postgres::files::introspect;
use howdah_postgres::server::majors;
use howdah_postgres::sql::{SqlError, Target};

use super::JobContext;
use crate::host::instance::plan::address_of;

impl JobContext {
    /// Returns a copy of this `JobContext` with the binaries that match the source. Returns `None` if the present ones match, or if the source does not
    /// report its version, in which case the copy itself reports the error.
    pub(super) async fn with_binaries_of(
        &self,
        from: &Upstream,
    ) -> anyhow::Result<Option<JobContext>> {
        let Some(address) = address_of(from) else {
            return Ok(None);
        };
        let settings = self.settings().towards(&address);
        let target = Target::remote(&address, &settings.database, &settings.replication);
        let asked: Result<PgVersion, SqlError> = async {
            let session = target.replication().connect().await?;
            session.version().await
        }
        .await;
        let version = match asked {
            Ok(version) if version.first_of_major() != self.version.first_of_major() => version,
            Ok(_) | Err(_) => return Ok(None),
        };
        let fitting = self
            .with_binaries_for_version(version, &address.host)
            .await?;
        Ok(Some(fitting))
    }

    /// Returns a copy of this `JobContext` with the binaries of this major version. `whose` names the data's origin in the error message.
    pub(super) async fn with_binaries_for_version(
        &self,
        version: PgVersion,
        whose: &str,
    ) -> anyhow::Result<JobContext> {
        let programs = majors::of(self.settings(), version).await.ok_or_else(|| {
            anyhow!(
                "{whose} has PostgreSQL {}, and this member has no binaries of that version: use an image or packages that include them",
                version.major()
            )
        })?;
        let mut fitting = self.clone();
        fitting.version = version.first_of_major();
        let plan = Arc::make_mut(&mut fitting.plan);
        plan.effective.settings.bin_dir = Some(programs);
        let known = introspect::known_names(&plan.effective.settings).await;
        plan.known_names = Some(Arc::new(known.context("list the settings")?));
        let validated = plan.validate_again(fitting.version).await;
        validated.context("validate the settings")?;
        Ok(fitting)
    }
}

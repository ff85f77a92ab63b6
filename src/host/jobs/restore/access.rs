//! Gives an ordinary cluster that is restored from a backup of the production mode access rules that it can use.

use std::fs;

use howdah_config::production::CERTIFICATE_MAP;
use howdah_postgres::files::write::{self, ManagedFiles};

use super::JobContext;

impl JobContext {
    /// Replaces the restored pg_hba.conf if it needs the certificates of the production mode, and nothing else will overwrite it. Returns whether it
    /// did. The new rules are those of a new cluster.
    pub(super) fn replace_rules_of_production(&self) -> anyhow::Result<bool> {
        let settings = self.settings();
        let restored = fs::read(ManagedFiles::of(settings).hba).unwrap_or_default();
        let needs_certificates =
            String::from_utf8_lossy(&restored).contains(&format!(" cert map={CERTIFICATE_MAP}"));
        if !needs_certificates || self.plan.effective.pg_hba.is_some() {
            return Ok(false);
        }
        let (own_local, own_remote): (Vec<_>, Vec<_>) = (self.hba_of_new_cluster().into_iter())
            .partition(|line| line.trim_start().starts_with("local"));
        let socket = match (
            self.plan.bootstrap.trusts_socket,
            &settings.superuser.password,
        ) {
            (true, _) => "trust",
            (false, Some(_)) => "md5",
            (false, None) => "peer",
        };
        // The method `md5` takes passwords of either form.
        let of_this_host = [
            format!("local all,replication all {socket}"),
            "host all,replication all 127.0.0.1/32 md5".to_owned(),
            "host all,replication all ::1/128 md5".to_owned(),
        ];
        write::replace_hba(
            settings,
            &[&own_local[..], &of_this_host, &own_remote].concat(),
        )?;
        tracing::warn!(
            "the backup's pg_hba.conf needs the certificates of the production mode, so this cluster has the rules of a new one; set postgresql.pg_hba to choose others"
        );
        Ok(true)
    }
}

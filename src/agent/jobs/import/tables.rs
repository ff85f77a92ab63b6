//! Restores the rows and constraints of an imported database, each table with the rights of its owner. Functions that constraints, domains and
//! generated columns call then never run with more rights than that.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::Context as _;
use tokio::process::Command;

use crate::postgres::loader::Loader;
use crate::postgres::process::binaries;

use super::{Importer, rows};

/// The owner of each table and check constraint of a database, by catalog and OID as the dump's list has them.
pub(super) type Owners = BTreeMap<(u32, u32), String>;

impl Importer<'_> {
    /// Reads the owners of a database's tables and check constraints from the source.
    pub(super) async fn owners(&self, database: &str) -> anyhow::Result<Owners> {
        let query = "SELECT 0::pg_catalog.oid, oid, pg_catalog.pg_get_userbyid(relowner) FROM pg_catalog.pg_class WHERE relkind IN ('r', 'p') \
                     UNION ALL SELECT c.tableoid, c.oid, pg_catalog.pg_get_userbyid(COALESCE(t.relowner, d.typowner)) \
                     FROM pg_catalog.pg_constraint c LEFT JOIN pg_catalog.pg_class t ON t.oid = c.conrelid \
                     LEFT JOIN pg_catalog.pg_type d ON d.oid = c.contypid WHERE c.contype = 'c'";
        let found = rows(self.outside("psql", database), query).await?;
        let owner = |row: Vec<String>| {
            let [catalog, oid, owner] = <[String; 3]>::try_from(row).ok()?;
            Some(((catalog.parse().ok()?, oid.parse().ok()?), owner))
        };
        Ok(found.into_iter().filter_map(owner).collect())
    }

    /// Restores this section of the dump into the existing tables.
    pub(super) async fn restore(
        &self,
        section: &str,
        database: &str,
        dump: &Path,
        owners: &Owners,
    ) -> anyhow::Result<()> {
        let chosen = dump.with_extension("list");
        let mut list = self.inside.tool("pg_restore");
        list.arg(format!("--section={section}"));
        list.args(["--list", "--file"]).arg(&chosen).arg(dump);
        binaries::run_checked(list).await?;
        let listed = fs::read(&chosen).with_context(|| format!("read {}", chosen.display()))?;
        let superusers = "SELECT rolname FROM pg_catalog.pg_roles WHERE rolsuper";
        let superusers = rows(self.inside("psql", database), superusers).await?;
        let superusers: BTreeSet<String> = superusers.into_iter().flatten().collect();

        let shares = shares(&String::from_utf8_lossy(&listed), owners, &superusers)?;
        // The superuser goes last, because its entries, such as comments, may depend on a constraint.
        for (owner, entries) in shares.into_iter().rev() {
            fs::write(&chosen, entries).with_context(|| format!("write {}", chosen.display()))?;
            let Some(owner) = owner else {
                let restore = self.inside("pg_restore", database);
                self.restore_listed(restore, section, &chosen, dump).await?;
                continue;
            };
            let loader = Loader::create(self.inside).await?;
            let limit = loader.grant_owner(owner, database).await?;
            let (login, options) = loader.login();
            let mut restore = login.client("dbname", "pg_restore", database, self.version);
            restore.env("PGOPTIONS", options);
            self.restore_listed(restore, section, &chosen, dump)
                .await
                .with_context(|| format!("restore the tables of the role {owner}"))?;
            loader.revoke_owner(owner, database, limit).await?;
            loader.remove().await?;
        }
        fs::remove_file(&chosen).with_context(|| format!("remove {}", chosen.display()))
    }

    async fn restore_listed(
        &self,
        mut restore: Command,
        section: &str,
        list: &Path,
        dump: &Path,
    ) -> anyhow::Result<()> {
        restore
            .arg(format!("--section={section}"))
            .args(["--exit-on-error", "--no-tablespaces"])
            .arg(format!("--jobs={}", self.jobs))
            .arg("--use-list")
            .args([list, dump]);
        binaries::run_checked(restore).await?;
        Ok(())
    }
}

/// Returns the numbers of the entries that each role restores, one per line. The key `None` is the superuser. It restores the tables of superusers,
/// and entries that evaluate no user's expressions, such as large objects.
fn shares<'a>(
    list: &str,
    owners: &'a Owners,
    superusers: &BTreeSet<String>,
) -> anyhow::Result<BTreeMap<Option<&'a str>, String>> {
    let mut shares: BTreeMap<Option<&str>, String> = BTreeMap::new();
    for line in list.lines().filter(|line| !line.starts_with(';')) {
        // As in `3331; 0 16385 TABLE DATA public sales ann`.
        let mut words = line.split(' ');
        let Some(number) = words.next().and_then(|word| word.strip_suffix(';')) else {
            continue;
        };
        let mut next_oid = || words.next()?.parse().ok();
        let object = next_oid().zip(next_oid());
        let kind = (words.next(), words.next());
        let has_expressions = matches!(
            kind,
            (Some("TABLE"), Some("DATA")) | (Some("CHECK"), Some("CONSTRAINT"))
        );
        let owner = match object.filter(|_| has_expressions) {
            Some(object) => {
                let owner = owners.get(&object);
                let owner = owner.with_context(|| {
                    format!("a table was created and dropped during the copy ({line}): try again")
                })?;
                Some(owner.as_str()).filter(|owner| !superusers.contains(*owner))
            }
            None => None,
        };
        let share = shares.entry(owner).or_default();
        share.push_str(number);
        share.push('\n');
    }
    Ok(shares)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_owner_writes_his_own_tables() {
        let list = ";\n; Archive created at 2026-01-01\n\
             3331; 0 16385 TABLE DATA public sales ann\n\
             3333; 0 16390 TABLE DATA public x ann postgres\n\
             3334; 0 16391 TABLE DATA sales data Mary Ann\n\
             3201; 2606 16391 CHECK CONSTRAINT sales data positive Mary Ann\n\
             3202; 2606 16385 FK CONSTRAINT public sales sales_to_fkey ann\n\
             3350; 0 0 SEQUENCE SET public sales_id_seq ann\n\
             3351; 0 0 BLOBS - BLOBS \n";
        let owners: Owners = [
            ((0, 16385), "ann"),
            ((0, 16390), "postgres"),
            ((0, 16391), "Mary Ann"),
            ((2606, 16391), "Mary Ann"),
        ]
        .map(|(object, owner)| (object, owner.to_owned()))
        .into();
        let superusers = BTreeSet::from(["postgres".to_owned()]);
        let wanted = [
            (None, "3333\n3202\n3350\n3351\n"),
            (Some("Mary Ann"), "3334\n3201\n"),
            (Some("ann"), "3331\n"),
        ];
        let wanted = wanted.map(|(owner, entries)| (owner, entries.to_owned()));
        assert_eq!(shares(list, &owners, &superusers).unwrap(), wanted.into());
        assert!(shares(list, &Owners::new(), &superusers).is_err());
    }
}

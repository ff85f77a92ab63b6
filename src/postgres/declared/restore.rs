//! Carries passwords and the cluster's record into the data of a restore in place, so that it brings back no retired password.

use std::collections::{BTreeMap, BTreeSet};

use super::record::{self, Record};
use super::{Occasion, catalog, connect};
use crate::Settings;
use crate::config::Secret;
use crate::sql::{Target, quote_identifier, quote_literal};
use crate::support::causes;

/// What the running server has just before the restore.
struct Present {
    key: Option<Secret>,
    record: Record,
    roles: BTreeMap<String, catalog::Role>,
    databases: BTreeMap<String, catalog::Database>,
}

async fn read(running: &Settings) -> anyhow::Result<Present> {
    let session = Target::local(running).connect().await?;
    let (key, record) = record::read(&session).await?;
    Ok(Present {
        key,
        record,
        roles: catalog::roles(&session).await?,
        databases: catalog::databases(&session).await?,
    })
}

/// Gives the roles in `names`, and all that were ever declared, the verifiers that they have on the running server. Returns warnings for the user.
///
/// # Errors
/// The restored server cannot be reached or rejects a statement.
pub async fn keep_passwords(
    running: &Settings,
    restored: &Settings,
    names: &[String],
) -> anyhow::Result<Vec<String>> {
    let mut present = match read(running).await {
        Ok(present) => present,
        Err(_) if names.is_empty() => return Ok(Vec::new()),
        Err(error) => {
            return Ok(vec![format!(
                "the roles {names:?} have the passwords of the restored moment, because their present ones cannot be read: {}. \
                 `patronictl check` names those that differ",
                causes::line(&error)
            )]);
        }
    };
    let names: BTreeSet<String> = names
        .iter()
        .chain(present.record.roles.keys())
        .cloned()
        .collect();
    if names.is_empty() && present.key.is_none() {
        return Ok(Vec::new());
    }
    let target = Target::local(restored).statement_limit(None);
    let session = connect(&target, Occasion::ForeignData).await?;
    let (roles, mut warnings) = (catalog::roles(&session).await?, Vec::new());
    for name in names {
        match (present.roles.get(&name), roles.get(&name)) {
            (Some(now), Some(then)) if now.verifier != then.verifier => {
                let verifier = now.verifier.as_ref().map(|it| quote_literal(it.expose()));
                let (role, verifier) = (quote_identifier(&name), verifier.as_deref().unwrap_or("NULL"));
                session.execute(&format!("ALTER ROLE {role} PASSWORD {verifier}")).await?;
            }
            // A role that the record lacks is created again from its entry.
            (Some(_), None) => drop(present.record.roles.remove(&name)),
            (None, Some(_)) => warnings.push(format!(
                "the role {name:?} had been dropped, and is back with the password of the restored moment"
            )),
            (Some(_), Some(_)) | (None, None) => {}
        }
    }
    let databases = catalog::databases(&session).await?;
    let is_lost =
        |name: &&String| present.databases.contains_key(*name) && !databases.contains_key(*name);
    warnings.extend(present.record.databases.keys().filter(is_lost).map(|name| {
        format!("the declared database {name:?} did not exist at the restored moment; `patronictl apply` creates an empty one")
    }));
    // The members' next changes are measured against the present record.
    if let Some(key) = &present.key {
        record::set_key(&session, key).await?;
        record::write(&session, &present.record).await?;
    }
    Ok(warnings)
}

//! Carries the declared roles and the cluster's record into the data of a restore in place, so that it brings back no retired password or right.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use howdah_core::secret::Secret;
use howdah_support::causes;

use super::catalog::Grant;
use super::record::{self, DeclaredRecord};
use super::{Occasion, catalog, connect, roles};
use crate::Settings;
use crate::sql::{Session, SqlError, Target, quote_identifier, quote_literal};

/// The time for a statement on the running server, which includes the wait for open transactions that have changed a role.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Holds up changes of roles, memberships and the record, but no login.
const LOCK_SQL: &str = "BEGIN; LOCK pg_authid, pg_auth_members, pg_shdescription IN SHARE MODE";

/// Keeps the running server's roles as they were read, until it is dropped or that server stops. The restore would undo a later change.
#[derive(Default)]
pub struct RoleLock {
    _session: Option<Session>,
}

/// What the running server has just before the restore.
struct Present {
    lock: Result<RoleLock, SqlError>,
    key: Option<Secret>,
    record: DeclaredRecord,
    roles: BTreeMap<String, catalog::CatalogRole>,
    databases: BTreeMap<String, catalog::Database>,
}

/// Returns `None` if there is nothing to keep.
async fn read(running: &Settings, names: &[String]) -> anyhow::Result<Option<Present>> {
    let target = Target::local(running).statement_limit(Some(STATEMENT_TIMEOUT));
    let session = target.until_shutdown().connect().await?;
    if names.is_empty() && record::read(&session).await? == (None, DeclaredRecord::default()) {
        return Ok(None);
    }
    let locked = session.execute(LOCK_SQL).await;
    if locked.is_err() {
        session.execute("ROLLBACK").await?;
    }
    let (key, record) = record::read(&session).await?;
    Ok(Some(Present {
        key,
        record,
        roles: catalog::roles(&session).await?,
        databases: catalog::databases(&session).await?,
        lock: locked.map(|()| RoleLock {
            _session: Some(session),
        }),
    }))
}

/// Gives the roles in `names`, and all that were ever declared, the verifiers and the declared keys that they have on the running server.
/// Returns the lock to hold until that server has stopped, and warnings for the user.
///
/// # Errors
/// The restored server cannot be reached or rejects a statement.
pub async fn keep_passwords(
    running: &Settings,
    restored: &Settings,
    names: &[String],
) -> anyhow::Result<(RoleLock, Vec<String>)> {
    let present = match read(running, names).await {
        Ok(Some(present)) => present,
        Err(error) if !names.is_empty() => {
            let warning = format!(
                "the roles {names:?} have the passwords of the restored moment, because their present ones cannot be read: {}. \
                 `patronictl check` names those that differ",
                causes::line(&error)
            );
            return Ok((RoleLock::default(), vec![warning]));
        }
        Ok(None) | Err(_) => return Ok(Default::default()),
    };
    let mut warnings = carry_over(&present, restored, names).await?;
    let lock = present.lock.unwrap_or_else(|error| {
        warnings.push(format!(
            "a password that was changed in the last seconds before the restore may be the old one again, because the roles could not be locked: \
             {error}. `patronictl check` names those that differ"
        ));
        RoleLock::default()
    });
    Ok((lock, warnings))
}

/// Returns warnings.
async fn carry_over(
    present: &Present,
    restored: &Settings,
    names: &[String],
) -> anyhow::Result<Vec<String>> {
    let names = BTreeSet::from_iter(names.iter().chain(present.record.roles.keys()));
    let target = Target::local(restored).statement_limit(None);
    let session = connect(&target, Occasion::ForeignData).await?;
    let (roles, mut warnings) = (catalog::roles(&session).await?, Vec::new());
    for name in names {
        match (present.roles.get(name), roles.get(name)) {
            (Some(now), then) => {
                let recorded = present.record.roles.get(name);
                let is_declared = |it| recorded.is_some_and(|role| role.attributes.contains_key(it));
                // What has been taken away stays so, whoever did that.
                let is_closed = |value: &str| matches!(value, "false" | "0");
                let kept = now.attributes.iter().filter(|(it, value)| then.is_none() || is_declared(*it) || is_closed(value));
                let mut clauses = String::from_iter(kept.map(|(it, value)| roles::clause(*it, value)));
                if now.valid_until.as_ref() != then.and_then(|it| it.valid_until.as_ref()) {
                    clauses += &format!(" VALID UNTIL {}", quote_literal(now.valid_until.as_deref().unwrap_or("infinity")));
                }
                let verifier = now.verifier.as_ref().map(|it| quote_literal(it.expose()));
                let verb = if then.is_some() { "ALTER" } else { "CREATE" };
                let (role, verifier) = (quote_identifier(name), verifier.as_deref().unwrap_or("NULL"));
                if !clauses.is_empty() || then.is_none_or(|it| it.verifier != now.verifier) {
                    session.execute(&format!("{verb} ROLE {role}{clauses} PASSWORD {verifier}")).await?;
                }
            }
            (None, Some(_)) => warnings.push(format!(
                "the role {name:?} had been dropped, and is back with the password of the restored moment"
            )),
            (None, None) => {}
        }
    }
    warnings.extend(keep_memberships(&session, present).await?);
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

/// Makes each membership that a list has ever named what it is on the running server. Returns warnings.
async fn keep_memberships(session: &Session, present: &Present) -> anyhow::Result<Vec<String>> {
    let (has_options, mut warnings) = (session.version().await?.at_least(16), Vec::new());
    // A grant may be the reverse of one that has to go first.
    for revokes in [true, false] {
        let restored = catalog::roles(session).await?;
        let mut statements = Vec::new();
        for (name, recorded) in &present.record.roles {
            let Some((now, then)) = present.roles.get(name).zip(restored.get(name)) else {
                continue;
            };
            for group in recorded.member_of.keys() {
                let [now, then] =
                    [now, then].map(|it| it.grants.get(group).cloned().unwrap_or_default());
                let (role, quoted) = (quote_identifier(name), quote_identifier(group));
                let administers = |grantor: &&String| {
                    let grants = restored.get(*grantor).and_then(|it| it.grants.get(group));
                    grants.is_some_and(|all| all.iter().any(|it| it.admin))
                };
                for Grant {
                    grantor,
                    admin,
                    inherit,
                    set,
                } in if revokes {
                    then.difference(&now)
                } else {
                    now.difference(&then)
                } {
                    let grantor = grantor.as_ref().filter(administers);
                    let by = grantor
                        .map(|it| format!(" GRANTED BY {}", quote_identifier(it)))
                        .unwrap_or_default();
                    statements.push(match (revokes, has_options, admin) {
                        (true, ..) => format!("REVOKE {quoted} FROM {role}{by} CASCADE"),
                        (_, true, _) => format!("GRANT {quoted} TO {role} WITH ADMIN {admin}, INHERIT {inherit}, SET {set}{by}"),
                        (.., true) => format!("GRANT {quoted} TO {role} WITH ADMIN OPTION"),
                        _ => format!("GRANT {quoted} TO {role}"),
                    });
                }
            }
        }
        for statement in statements {
            match session.execute(&statement).await {
                Err(error) if error.is_connection() => return Err(error.into()),
                Err(error) => warnings.push(format!("a declared membership is as it was at the restored moment, because {statement} fails: {error}")),
                Ok(()) => {}
            }
        }
    }
    Ok(warnings)
}

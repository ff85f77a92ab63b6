//! Keeps a role of the source apart from the cluster's own role of the same name, if merging the two would give anyone more rights. On a managed
//! service, `postgres` is an ordinary role, and applications are often members of it.

use anyhow::Context as _;
use howdah_postgres::Settings;
use howdah_postgres::creation::provision;
use howdah_postgres::sql::{SqlError, quote_identifier};
use howdah_postgres::upkeep::pooler;

/// A name for a superuser that no role of the source can have been given, because the two would be merged.
pub(super) fn unguessable(purpose: &str) -> String {
    format!("howdah_{purpose}_{:016x}", rand::random::<u64>())
}

fn as_role(settings: &Settings, role: &str) -> Settings {
    let mut settings = settings.clone();
    settings.superuser.username = Some(role.to_owned());
    settings
}

/// Frees the name of the superuser. Returns the settings with which it connects until [`restore_superuser`].
pub(super) async fn move_superuser_aside(
    inside: &Settings,
    superuser: &str,
) -> anyhow::Result<Settings> {
    let renamed = rename_superuser(inside, superuser, &unguessable("import")).await;
    renamed.with_context(|| format!("make room for the source's role {superuser}"))
}

/// Renames the source's role, and gives the superuser its name back.
pub(super) async fn restore_superuser(interim: &Settings, superuser: &str) -> anyhow::Result<()> {
    rename_imported(interim, superuser, "the superuser").await?;
    let name = interim.superuser.username.as_deref().unwrap_or_default();
    let renamed = rename_superuser(interim, name, superuser).await;
    renamed.with_context(|| format!("name the superuser {superuser}"))?;
    Ok(())
}

async fn rename_superuser(settings: &Settings, from: &str, to: &str) -> Result<Settings, SqlError> {
    let run = async |role: &str, statement: String| {
        let session = provision::session(&as_role(settings, role), &settings.database).await?;
        session.execute(&statement).await
    };
    // A role cannot rename itself.
    let renamer = unguessable("renamer");
    run(from, format!("CREATE ROLE {renamer} SUPERUSER LOGIN")).await?;
    run(&renamer, rename(from, to)).await?;
    run(to, format!("DROP ROLE {renamer}")).await?;
    Ok(as_role(settings, to))
}

/// Renames the imported roles that have members or own objects, and are about to get the rights of the replication user, the rewind user or the pooler's role.
pub(super) async fn set_service_roles_apart(inside: &Settings) -> anyhow::Result<()> {
    // From PostgreSQL 16 on, the creator of a role is a member of it.
    const IS_SHARED: &str = "SELECT FROM pg_catalog.pg_roles r WHERE r.rolname = $1::text AND NOT r.rolsuper AND NOT ($2 AND r.rolreplication) AND r.oid IN (
        SELECT m.roleid FROM pg_catalog.pg_auth_members m JOIN pg_catalog.pg_roles u ON u.oid = m.member WHERE NOT u.rolsuper
        UNION ALL SELECT refobjid FROM pg_catalog.pg_shdepend WHERE deptype = 'o')";

    let session = provision::session(inside, &inside.database).await?;
    let rewind = inside.rewind.as_ref().and_then(|it| it.username.as_deref());
    let replication = inside.replication.username.as_deref();
    for (role, purpose, only_replicates) in [
        (rewind, "the rewind user", false),
        (replication, "the replication user", true),
        (Some(pooler::ROLE), "the pooler's role", false),
    ] {
        if let Some(role) = role
            && !session
                .query(IS_SHARED, &[&role, &only_replicates])
                .await?
                .is_empty()
        {
            rename_imported(inside, role, purpose).await?;
        }
    }
    Ok(())
}

async fn rename_imported(inside: &Settings, role: &str, purpose: &str) -> anyhow::Result<()> {
    let session = provision::session(inside, &inside.database).await?;
    let taken = "SELECT FROM pg_catalog.pg_roles WHERE rolname = $1::text::name";
    let mut new = format!("imported_{role}");
    while !session.query(taken, &[&new]).await?.is_empty() {
        new.insert(0, '_');
    }
    let renamed = session.execute(&rename(role, &new)).await;
    renamed.with_context(|| format!("rename the imported role {role} to {new}"))?;
    tracing::warn!(
        "the source's role {role} is imported as {new}, with its objects, privileges and members, because {role} is {purpose} here and has more rights"
    );
    Ok(())
}

fn rename(from: &str, to: &str) -> String {
    let [from, to] = [from, to].map(quote_identifier);
    format!("ALTER ROLE {from} RENAME TO {to}")
}

//! Sets up Citus in a new cluster: the database, the extension, and the credentials for connections between nodes (spec/ha.md §20).

use howdah_core::secret::Secret;

use super::bootstrap::suppress_logging;
use super::provision::create_database;
use crate::Settings;
use crate::files::conninfo::Conninfo;
use crate::sql::{SqlError, Target, quote_literal};

/// Creates the database if it does not exist, and the Citus extension in it. On a node of the coordinator's group, `coordinator` is the host and port
/// at which the workers reach this node. Commits do not wait for standbys, because there are none yet.
///
/// # Errors
/// A statement failed, or the server cannot be reached.
pub async fn set_up(
    settings: &Settings,
    database: &str,
    coordinator: Option<(&str, u16)>,
) -> Result<(), SqlError> {
    let target = Target::local(settings)
        .named("Patroni citus")
        .statement_limit(None);
    if database != settings.database {
        let session = target.connect().await?;
        session.execute("SET synchronous_commit TO 'local'").await?;
        create_database(&session, database).await?;
    }
    // Logging stays suppressed until this session ends, so it need not be restored.
    let session = target.database(database).connect().await?;
    session.execute(&suppress_logging()).await?;
    session
        .execute("SET synchronous_commit TO 'local'; CREATE EXTENSION IF NOT EXISTS citus")
        .await?;
    if let Some(login) = login(settings) {
        let insert = format!(
            "INSERT INTO pg_catalog.pg_dist_authinfo VALUES (0, pg_catalog.current_user(), {})",
            quote_literal(&login)
        );
        session.execute(&insert).await?;
    }
    if let Some((host, port)) = coordinator {
        let set = format!(
            "SELECT pg_catalog.citus_set_coordinator_host({}, {port}, 'primary', 'default')",
            quote_literal(host)
        );
        session.execute(&set).await?;
    }
    Ok(())
}

/// The credentials with which nodes connect to each other as the superuser, or `None` if there is no password, certificate or key.
fn login(settings: &Settings) -> Option<String> {
    let superuser = &settings.superuser;
    let parts = [
        ("password", superuser.password.as_ref().map(Secret::expose)),
        ("sslcert", superuser.sslcert.as_deref()),
        ("sslkey", superuser.sslkey.as_deref()),
    ];
    let login = parts
        .into_iter()
        .filter_map(|(key, value)| Some((key, value?)))
        .fold(Conninfo::default(), |login, (key, value)| {
            login.with(key, value)
        })
        .to_string();
    (!login.is_empty()).then_some(login)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_login_has_what_the_superuser_has() {
        let mut settings = Settings::for_tests();
        assert_eq!(login(&settings), None);
        settings.superuser.username = Some("postgres".to_owned());
        settings.superuser.password = Some("it's".into());
        settings.superuser.sslkey = Some("/k".to_owned());
        let login = login(&settings).unwrap();
        assert!(login.starts_with("password="), "{login}");
        let read = Conninfo::parse(&login).unwrap();
        assert_eq!(read.get("password"), Some("it's"));
        assert_eq!(read.get("sslkey"), Some("/k"));
        assert_eq!(read.get("user"), None);
    }
}

//! Limits the privileges of functions in databases that are being imported. Some functions run while the schema is restored: those that a generated
//! column calls with constants, and those that a constraint or a cast calls for existing rows. They must not get the privileges of the superuser that
//! restores the dump. So until a database is complete, each function of an ordinary role runs as that role (`SECURITY DEFINER`).

use super::Settings;
use super::provision::session;
use super::sql::SqlError;

/// The template from which every database of a dump is created.
const TEMPLATE_DATABASE: &str = "template0";

/// Installs an event trigger that makes the functions of ordinary roles `SECURITY DEFINER`. It also fires on `ALTER`, because `pg_restore` creates
/// each function as a superuser and then changes its owner. An owner can also create and alter functions from within a called function.
const INSTALL_TRIGGER_SQL: &str = "CREATE SCHEMA howdah_import; \
    CREATE TABLE howdah_import.changed (routine oid); \
    CREATE FUNCTION howdah_import.watch() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog AS $$ \
    DECLARE made oid; \
    BEGIN \
        FOR made IN SELECT p.oid FROM pg_event_trigger_ddl_commands() c \
            JOIN pg_proc p ON c.classid = 'pg_proc'::regclass AND p.oid = c.objid JOIN pg_roles r ON r.oid = p.proowner \
            WHERE p.prokind IN ('f', 'p') AND NOT p.prosecdef AND NOT r.rolsuper \
        LOOP \
            EXECUTE format('ALTER ROUTINE %s SECURITY DEFINER', made::regprocedure); \
            INSERT INTO howdah_import.changed VALUES (made); \
        END LOOP; \
    END $$; \
    CREATE EVENT TRIGGER howdah_import ON ddl_command_end \
        WHEN TAG IN ('CREATE FUNCTION', 'CREATE PROCEDURE', 'ALTER FUNCTION', 'ALTER PROCEDURE', 'ALTER ROUTINE') \
        EXECUTE FUNCTION howdah_import.watch()";

const REMOVE_TRIGGER_SQL: &str = "DROP EVENT TRIGGER howdah_import; \
    DO $$ \
    DECLARE made oid; \
    BEGIN \
        FOR made IN SELECT oid FROM pg_catalog.pg_proc WHERE oid IN (SELECT routine FROM howdah_import.changed) \
        LOOP \
            EXECUTE pg_catalog.format('ALTER ROUTINE %s SECURITY INVOKER', made::pg_catalog.regprocedure); \
        END LOOP; \
    END $$; \
    DROP SCHEMA howdah_import CASCADE";

/// Installs the event trigger in the template, so that functions in every new database run with their owners' privileges.
///
/// # Errors
/// The server cannot be reached or rejects a statement.
pub async fn watch(inside: &Settings) -> Result<(), SqlError> {
    in_origin(inside, INSTALL_TRIGGER_SQL).await
}

/// Removes the event trigger from the template, so that databases created later are ordinary ones.
///
/// # Errors
/// The server cannot be reached or rejects a statement.
pub async fn end(inside: &Settings) -> Result<(), SqlError> {
    in_origin(inside, REMOVE_TRIGGER_SQL).await
}

/// Removes the event trigger from a completely restored database, and makes the changed functions `SECURITY INVOKER` again.
///
/// # Errors
/// The server cannot be reached or rejects a statement.
pub async fn release(inside: &Settings, database: &str) -> Result<(), SqlError> {
    session(inside, database)
        .await?
        .execute(REMOVE_TRIGGER_SQL)
        .await
}

async fn in_origin(inside: &Settings, statements: &str) -> Result<(), SqlError> {
    let first = session(inside, &inside.database).await?;
    let allow = |allowed| format!("ALTER DATABASE {TEMPLATE_DATABASE} ALLOW_CONNECTIONS {allowed}");
    first.execute(&allow(true)).await?;
    session(inside, TEMPLATE_DATABASE)
        .await?
        .execute(statements)
        .await?;
    first.execute(&allow(false)).await
}

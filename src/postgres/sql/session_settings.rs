//! The session settings for our own statements and tools, on any server. A database owner can change settings for every session in that database
//! (`ALTER DATABASE … SET`). With a `search_path` that puts the owner's functions before PostgreSQL's, a superuser would call them.
//!
//! What users run themselves, in scripts, hooks and `ctl query`, keeps the server's settings for them.

/// Fixed values for the settings that a database owner may set and that change what a statement does, or whether it is accepted at all. All supported
/// releases have them and let any role set them.
const FIXED_SETTINGS: [(&str, &str); 10] = [
    ("search_path", "pg_catalog"),
    ("role", "none"),
    ("local_preload_libraries", ""),
    ("default_transaction_read_only", "off"),
    // A standby rejects serializable transactions.
    ("default_transaction_isolation", "read committed"),
    ("default_transaction_deferrable", "off"),
    ("statement_timeout", "0"),
    ("lock_timeout", "0"),
    ("standard_conforming_strings", "on"),
    ("quote_all_identifiers", "off"),
];

/// The login of a session that creates extensions, because PostGIS's scripts go back to the value of the login and look for their objects there. It is
/// PostgreSQL's default, and as a literal it still overrides what the database's owner has set.
pub(crate) const PATH_FOR_EXTENSIONS: (&str, &str) = ("search_path", r#""$user",public"#);

/// What such a session runs first, and again after each script.
pub(crate) const FIXED_PATH_SQL: &str = "SET search_path = pg_catalog";

/// The `options` of a connection, in the form of the startup packet and `PGOPTIONS`. They override the settings of the server, the database and the
/// role. `more` are further settings, which override the fixed ones.
#[must_use]
pub fn options(more: &[(&str, &str)]) -> String {
    let all = FIXED_SETTINGS.iter().chain(more);
    let all = all.map(|(name, value)| format!("-c {name}={}", escaped(value)));
    all.collect::<Vec<_>>().join(" ")
}

fn escaped(value: &str) -> String {
    value.replace('\\', r"\\").replace(' ', r"\ ")
}

/// Applies, in an open session, the settings that only some releases have or that only a superuser may set. It returns no row if all have their
/// values already. A persistent session may be idle for long, and the users' triggers and statistics should not apply to it. The planner
/// overestimates queries of the catalogues, and compiling one would take longer than its time limit.
pub const REMAINING_SETTINGS_SQL: &str = "SELECT pg_catalog.set_config(s.name, w.value, false) FROM (VALUES ('idle_session_timeout', '0'), \
     ('idle_in_transaction_session_timeout', '0'), ('transaction_timeout', '0'), ('event_triggers', 'off'), \
     ('session_replication_role', 'origin'), ('pg_stat_statements.track', 'none'), ('jit', 'off')) w (name, value) \
     JOIN pg_catalog.pg_settings s ON s.name = w.name \
     WHERE s.setting <> w.value AND (s.context = 'user' OR pg_catalog.current_setting('is_superuser') = 'on')";

/// Wraps a query for `psql` into one message that applies the relevant settings within its transaction. This also works behind a pooler that rejects
/// `options`, and does not affect the pooler's other clients. The transaction is left to end with the connection, because `psql` before 15 shows only
/// the last result.
#[must_use]
pub fn in_transaction(query: &str) -> String {
    let counts_later = |name: &str| !name.starts_with("default_") && !name.ends_with("_libraries");
    let sets: String = FIXED_SETTINGS
        .iter()
        .chain(&[("client_encoding", "UTF8")])
        .filter(|(name, _)| counts_later(name))
        .map(|(name, value)| format!("SET LOCAL {name} TO '{value}'; "))
        .collect();
    format!("BEGIN ISOLATION LEVEL READ COMMITTED; {sets}{query}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_escaped_as_the_server_reads_them() {
        let options = options(&[("application_name", r"a \b")]);
        assert!(options.starts_with("-c search_path=pg_catalog -c role=none "));
        assert!(options.contains(r"-c default_transaction_isolation=read\ committed -c"));
        assert!(options.ends_with(r" -c application_name=a\ \\b"));
    }
}

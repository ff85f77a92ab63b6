//! The settings under which our own statements and programs work, at whichever server. Whoever owns a database may set others for everybody who
//! connects to it (`ALTER DATABASE … SET`): with a `search_path` that finds his functions before PostgreSQL's a superuser would call them.
//!
//! What people run themselves, in scripts, hooks and `ctl query`, has the settings that the server has for them.

/// The settings that the owner of a database may set and that change what a statement does, or whether it is let in at all. All supported releases
/// know them, and let everybody set them.
const FIXED: [(&str, &str); 10] = [
    ("search_path", "pg_catalog"),
    ("role", "none"),
    ("local_preload_libraries", ""),
    ("default_transaction_read_only", "off"),
    // A standby refuses statements that would be serializable.
    ("default_transaction_isolation", "read committed"),
    ("default_transaction_deferrable", "off"),
    ("statement_timeout", "0"),
    ("lock_timeout", "0"),
    ("standard_conforming_strings", "on"),
    ("quote_all_identifiers", "off"),
];

/// What a client asks for when it connects, as the startup packet and `PGOPTIONS` have it: it wins over what is set for the server, the
/// database and the role. `more`: further settings, which win over these.
#[must_use]
pub fn options(more: &[(&str, &str)]) -> String {
    let all = FIXED.iter().chain(more);
    let all = all.map(|(name, value)| format!("-c {name}={}", escaped(value)));
    all.collect::<Vec<_>>().join(" ")
}

fn escaped(value: &str) -> String {
    value.replace('\\', r"\\").replace(' ', r"\ ")
}

/// Sets in an open session what only some releases know, and what only a superuser may set; no row where all is so already. A kept session
/// may be idle for long, and no trigger or statistic of the users' has anything to do with it.
pub const REST: &str = "SELECT pg_catalog.set_config(s.name, w.value, false) FROM (VALUES ('idle_session_timeout', '0'), \
     ('idle_in_transaction_session_timeout', '0'), ('transaction_timeout', '0'), ('event_triggers', 'off'), \
     ('session_replication_role', 'origin'), ('pg_stat_statements.track', 'none')) w (name, value) \
     JOIN pg_catalog.pg_settings s ON s.name = w.name \
     WHERE s.setting <> w.value AND (s.context = 'user' OR pg_catalog.current_setting('is_superuser') = 'on')";

/// A query for `psql`, as one message that sets within its transaction what counts: it does so behind a pooler that refuses `options`, too, whose
/// other clients go on with their own. The transaction ends with the connection: `psql` before 15 shows only the last answer.
#[must_use]
pub fn in_transaction(query: &str) -> String {
    let counts_later = |name: &str| !name.starts_with("default_") && !name.ends_with("_libraries");
    let sets: String = FIXED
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

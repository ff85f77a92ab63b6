//! The query with which PgBouncer resets a server connection for the next client.
//!
//! It has no spare spaces, because PgBouncer closes the connection instead if the query does not fit in a packet of 512 bytes.
//!
//! Keeping `application_name` would save PgBouncer a round trip in each transaction. But the next client would run under that name if its own is very
//! long or differs only in case, because PgBouncer does not set such a name.

/// A connection on which the reset fails is ended, because PgBouncer would reuse it.
const BEGINNING: &str = "SET exit_on_error=on;SET SESSION AUTHORIZATION DEFAULT;";

/// Ends a connection whose reset PgBouncer would not learn of. It would take a client's parameters for still being set, and that client's next
/// transaction would run in the wrong schema.
const UNREPORTED: &str = "SELECT pg_catalog.pg_terminate_backend(pg_catalog.pg_backend_pid())FROM(VALUES('search_path'),('default_transaction_read_only'))t(n)\
    WHERE pg_catalog.current_setting(n)OPERATOR(pg_catalog.<>)pg_catalog.set_config(n,NULL,true);";

/// With `RESET ALL`, this does what `DISCARD ALL` does, but keeps the named statements that PgBouncer shares among clients, and their plans. Like any
/// simple query, it drops the unnamed statement.
const DISCARD: &str = "SET search_path='';CLOSE ALL;UNLISTEN *;DISCARD TEMP;DISCARD SEQUENCES;SELECT pg_advisory_unlock_all()";

/// Ends a connection with statements from SQL `PREPARE`, because `DEALLOCATE` needs their names.
const PREPARED: &str = ",(SELECT pg_terminate_backend(pg_backend_pid())FROM pg_prepared_statement()WHERE from_sql LIMIT 1);";

/// `misses_resets` says that PgBouncer keeps parameters whose changes the server does not report.
pub(super) fn query(shares_sessions: bool, misses_resets: bool) -> String {
    let statements = if shares_sessions {
        PREPARED
    } else {
        ";DEALLOCATE ALL;"
    };
    let unreported = if misses_resets { UNREPORTED } else { "" };
    [BEGINNING, unreported, DISCARD, statements, "RESET ALL"].concat()
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_form_fits_in_pgbouncers_packet() {
        for (shares, misses) in [(true, true), (true, false), (false, true)] {
            // The packet also has a type, a length and a final zero.
            let length = super::query(shares, misses).len() + 6;
            assert!(length <= 512, "{length} bytes");
        }
    }
}

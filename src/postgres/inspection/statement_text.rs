//! Shortens the statements that can hold a password, before they leave the server's host.

/// A statement with a password has one of these before it, so they are found in a text that was cut off too.
const SIGNS: [&str; 15] = [
    "passw",
    "passphrase",
    "pwd",
    "secret",
    "token",
    "://",
    "conninfo",
    "connection",
    "dblink",
    "crypt",
    "hmac",
    "program",
    "options",
    "system",
    "set_config",
];
const QUERIES: [&str; 5] = ["select", "insert", "update", "delete", "with"];
const WORDS_SHOWN: usize = 3;

/// The statement, or only its first words if it can hold a password.
pub(super) fn without_passwords(statement: &str) -> String {
    let lower = statement.to_ascii_lowercase();
    if !SIGNS.iter().any(|it| lower.contains(it)) || is_query_without_text(&lower) {
        return statement.to_owned();
    }
    let is_bare = |word: &&str| {
        word.bytes()
            .all(|it| it.is_ascii_alphabetic() || it == b'_')
    };
    let words = statement.split_whitespace().take_while(is_bare);
    Vec::from_iter(words.take(WORDS_SHOWN).chain(["…"])).join(" ")
}

/// Such a query may name a column `password`, but its values are parameters.
fn is_query_without_text(lower: &str) -> bool {
    let lower = lower.trim().trim_end_matches(';');
    let is_parameter = |after: &str| after.starts_with(|it: char| it.is_ascii_digit());
    QUERIES.iter().any(|it| lower.starts_with(it))
        && !["'", ";", "--", "/*"].iter().any(|it| lower.contains(it))
        && lower.split('$').skip(1).all(is_parameter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_statement_that_can_hold_a_password_shows_its_first_words() {
        for (statement, shown) in [
            ("ALTER ROLE ann PASSWORD 'hush'", "ALTER ROLE ann …"),
            ("create user\n\"a\" password $x$hush$x$", "create user …"),
            ("ALTER ROLE ann PASSWORD hush", "ALTER ROLE ann …"),
            ("BEGIN; ALTER ROLE ann PASSWORD 'hush'", "…"),
            ("SELECT 1; ALTER ROLE ann PASSWORD \"hush\"", "SELECT …"),
            ("DO $$BEGIN CREATE ROLE a PASSWORD 'hush'; END$$", "DO …"),
            (
                "CREATE SUBSCRIPTION s CONNECTION 'postgres://a:hush@b'",
                "CREATE SUBSCRIPTION s …",
            ),
            ("SELECT dblink_exec($$password=hush$$)", "SELECT …"),
            ("SELECT pgp_sym_encrypt($1, 'hush')", "SELECT …"),
            ("UPDATE users SET passwd = 'hush'", "UPDATE users SET …"),
            ("SET app.secret = hush", "SET …"),
            ("COPY t FROM PROGRAM 'curl -u a:hush'", "COPY t FROM …"),
        ] {
            assert_eq!(without_passwords(statement), shown);
        }
    }

    #[test]
    fn other_statements_stay_whole() {
        for statement in [
            "",
            "ALTER TABLE orders ADD note text DEFAULT 'none'",
            "SELECT id, passwd FROM users WHERE name = $1;",
            "UPDATE orders SET note = 'größer'",
        ] {
            assert_eq!(without_passwords(statement), statement);
        }
    }
}

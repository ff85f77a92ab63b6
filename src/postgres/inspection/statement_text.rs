//! Shortens the statements that can hold a password, before they leave the server's host.

/// A statement with a password has one of these before it, so they are found in a text that was cut off too.
const SIGNS: [&str; 10] = [
    "passw",
    "passphrase",
    "pwd",
    "secret",
    "token",
    "conninfo",
    "dblink",
    "crypt",
    "hmac",
    "set_config",
];
/// These are signs only as keywords, which a statement about tables does not have.
const KEYWORDS: [&str; 4] = ["connection", "program", "options", "system"];
const ABOUT_TABLES: [&str; 11] = [
    "select",
    "insert",
    "update",
    "delete",
    "with",
    "alter table",
    "create table",
    "create index",
    "create unique index",
    "drop",
    "lock",
];
const WORDS_SHOWN: usize = 3;
const HIDDEN: &str = "<hidden>";

/// The statement, or only its first words if it can hold a password.
pub(super) fn without_passwords(statement: &str) -> String {
    if !can_hold_password(statement.to_ascii_lowercase().trim().trim_end_matches(';')) {
        return statement.to_owned();
    }
    let is_bare = |word: &&str| {
        word.bytes()
            .all(|it| it.is_ascii_alphabetic() || it == b'_')
    };
    let words = statement.split_whitespace().take_while(is_bare);
    Vec::from_iter(words.take(WORDS_SHOWN).chain([HIDDEN])).join(" ")
}

fn can_hold_password(lower: &str) -> bool {
    let has_any = |words: &[&str]| words.iter().any(|it| lower.contains(it));
    let is_about_tables =
        ABOUT_TABLES.iter().any(|it| lower.starts_with(it)) && !lower.contains(';');
    let is_parameter = |after: &str| after.starts_with(|it: char| it.is_ascii_digit());
    let has_text = has_any(&["'", "--", "/*"]) || !lower.split('$').skip(1).all(is_parameter);
    let has_login = |url: &str| {
        url.split(['/', '\'', ' '])
            .next()
            .is_some_and(|it| it.contains([':', '@']))
    };
    let has_sign = has_any(&SIGNS) || lower.split("://").skip(1).any(has_login);
    match is_about_tables {
        // It may name a column `password`, and have only parameters as values.
        true => has_sign && has_text,
        false => has_sign || has_any(&KEYWORDS),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_statement_that_can_hold_a_password_shows_its_first_words() {
        for (statement, shown) in [
            ("ALTER ROLE ann PASSWORD 'hush'", "ALTER ROLE ann <hidden>"),
            (
                "create user\n\"a\" password $x$hush$x$",
                "create user <hidden>",
            ),
            ("ALTER ROLE ann PASSWORD hush", "ALTER ROLE ann <hidden>"),
            ("BEGIN; ALTER ROLE ann PASSWORD 'hush'", "<hidden>"),
            (
                "SELECT 1; ALTER ROLE ann PASSWORD \"hush\"",
                "SELECT <hidden>",
            ),
            (
                "DO $$BEGIN CREATE ROLE a PASSWORD 'hush'; END$$",
                "DO <hidden>",
            ),
            (
                "CREATE SUBSCRIPTION s CONNECTION 'postgres://a:hush@b'",
                "CREATE SUBSCRIPTION s <hidden>",
            ),
            ("SELECT dblink_exec($$password=hush$$)", "SELECT <hidden>"),
            ("SELECT pgp_sym_encrypt($1, 'hush')", "SELECT <hidden>"),
            (
                "UPDATE users SET passwd = 'hush'",
                "UPDATE users SET <hidden>",
            ),
            ("SELECT f('https://a:hush@example.com')", "SELECT <hidden>"),
            ("SET app.secret = hush", "SET <hidden>"),
            (
                "COPY t FROM PROGRAM 'curl -u a:hush'",
                "COPY t FROM <hidden>",
            ),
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
            "alter table orders add column token_count int",
            "SELECT id FROM orders WHERE note = 'open connections' /* app=system */",
            "INSERT INTO orders (note) VALUES ('https://example.com/a:b')",
        ] {
            assert_eq!(without_passwords(statement), statement);
        }
    }
}

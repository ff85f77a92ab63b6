//! Forbids secrets as plain strings in types that derive `Debug`, because they would eventually be logged. `config::Secret` hides its value.

use crate::sources;

/// A field or variant holds a secret if its name ends in one of these words.
const NAMES: [&str; 7] = [
    "password",
    "passwords",
    "secret",
    "token",
    "credential",
    "basic",
    "bearer",
];
/// The types whose `Debug` output shows their contents.
const PLAIN: [&str; 3] = ["String", "str", "Vec<u8>"];

/// Lines between `#[derive(…Debug…)]` and the end of the type that follows.
fn printed(text: &str) -> Vec<(usize, &str)> {
    let mut end = None;
    let mut found = Vec::new();
    for (number, line) in text.lines().enumerate() {
        if line.trim_start().starts_with("#[derive(") && line.contains("Debug") {
            let indent = line.len() - line.trim_start().len();
            end = Some(format!("{:indent$}}}", ""));
        } else if end.as_deref() == Some(line) || line.ends_with(';') {
            end = None;
        } else if end.is_some() {
            found.push((number + 1, line));
        }
    }
    found
}

fn is_plain_secret(line: &str) -> bool {
    let code = line.split("//").next().unwrap().trim();
    let Some((name, kind)) = code.split_once([':', '(']) else {
        return false;
    };
    let name = name.rsplit(' ').next().unwrap().to_lowercase();
    let last = name.rsplit('_').next().unwrap();
    NAMES.contains(&last) && PLAIN.iter().any(|plain| kind.contains(plain))
}

#[test]
fn secrets_do_not_print_themselves() {
    let mut found = Vec::new();
    for (path, text) in sources("src") {
        for (number, line) in printed(&text) {
            if is_plain_secret(line) {
                found.push(format!("{path}:{number}: {}", line.trim()));
            }
        }
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn a_plain_secret_is_seen() {
    let text = "#[derive(Debug, Clone)]\npub struct A {\n    /// Its password: none.\n    pub key_password: Option<String>,\n    pub user: String,\n}\n\nstruct B {\n    token: String,\n}\n#[derive(Debug)]\nenum C {\n    Token(String),\n    Other(Secret),\n}\n";
    let seen: Vec<usize> = printed(text)
        .into_iter()
        .filter(|(_, line)| is_plain_secret(line))
        .map(|(number, _)| number)
        .collect();
    assert_eq!(seen, [4, 13]);
}

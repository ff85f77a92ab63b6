//! Finds values that are read differently from how they look. They keep the meaning that they have for Patroni, and cause a warning. No warning
//! shows the value, which may be a password.

use super::layers::Layers;
use super::variables::{self, Kind};
use super::yaml::Written;

/// Warnings about keys that a file has twice, and about texts that YAML reads as numbers or booleans.
pub(super) fn of_files(layers: &Layers) -> Vec<String> {
    let mut found = Vec::new();
    for (file, keys) in &layers.written {
        for Written {
            key,
            line,
            replaces,
            is_respelt,
        } in keys
        {
            if let Some(first) = replaces {
                found.push(format!("{key} ({file}) is written twice: the value in line {first} is ignored (line {line})"));
            }
            if *is_respelt && is_text(key) {
                found.push(format!(
                    "{key} ({file}) is read as a number or a boolean, which changes its text; put it in quotes to keep it as written (line {line})"
                ));
            }
        }
    }
    found
}

fn is_text(key: &str) -> bool {
    let mut rows = variables::table().iter();
    key.ends_with(".password") || rows.any(|row| row.key == key && row.kind == Kind::Text)
}

#[cfg(test)]
mod tests {
    use crate::{Config, FakeEnvironment};

    const FILE: &str = "name: a\nrestapi: {listen: '127.0.0.1:8008', connect_address: 'a:8008'}\nraft: {self_addr: '127.0.0.1:2222'}\n";

    fn warnings(more: &str, variables: &[(&str, &str)]) -> String {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("patroni.yml");
        std::fs::write(&file, format!("{FILE}{more}")).unwrap();
        let variables = [&[("PATRONI_SCOPE", "demo")], variables].concat();
        let loaded = Config::load(Some(&file), &FakeEnvironment::new(&variables));
        loaded.unwrap().warnings.join("\n")
    }

    #[test]
    fn a_slip_in_a_file_is_told_with_its_line() {
        for (more, told, line) in [
            (
                "pg_hba: [local all all trust]",
                "belongs in its section `postgresql`",
                4,
            ),
            (
                "parameters: {work_mem: 8MB}",
                "belongs in its section `postgresql`",
                4,
            ),
            (
                "tags: {nofailover: true}\ntags: {}",
                "the value in line 4 is ignored",
                5,
            ),
            ("scope: 2024.10", "put it in quotes", 4),
            (
                "postgresql:\n  authentication: {superuser: {password: 007123}}",
                "put it in quotes",
                5,
            ),
        ] {
            let said = warnings(more, &[]);
            assert!(
                said.contains(told) && said.ends_with(&format!("(line {line})")),
                "{more}: {said}"
            );
            assert!(!said.contains("007123") && !said.contains("3667"), "{said}");
        }
        let fine = "scope: 2024\nlog: {mode: 0640}\npostgresql: {parameters: {unix_socket_permissions: 0770, fsync: on}}";
        assert_eq!(warnings(fine, &[]), "");
    }

    #[test]
    fn what_follows_a_value_in_an_environment_file_is_told() {
        for (name, text, told) in [
            (
                "PATRONI_SUPERUSER_PASSWORD",
                "hidden ",
                "white space at its end",
            ),
            (
                "PATRONI_NAMESPACE",
                "hidden  # production",
                "looks like a comment",
            ),
            ("POSTGRES_PASSWORD", "hidden\r", "white space at its end"),
        ] {
            let said = warnings("", &[(name, text)]);
            assert!(
                said.contains(name) && said.contains(told) && !said.contains("hidden"),
                "{said}"
            );
        }
        assert_eq!(warnings("", &[("PATRONI_SUPERUSER_PASSWORD", "a#b c")]), "");
    }
}

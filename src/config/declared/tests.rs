use super::*;
use crate::{Config, FakeEnvironment};

fn load(variables: &[(&str, &str)]) -> Config {
    let variables = [&[("POSTGRES_PASSWORD", "other")], variables].concat();
    let loaded = Config::load(None, &FakeEnvironment::new(&variables)).unwrap();
    assert!(!loaded.warnings.concat().contains("hush"));
    loaded.config
}

fn roles(text: &str) -> Declared {
    (*load(&[("PATRONI_ROLES", text)]).bootstrap.declared).clone()
}

#[test]
fn block_and_flow_forms_mean_the_same_and_open_no_port() {
    let flow = roles("{shop: {password: 1234}, 'Ö.\"x': {member_of: [a, b], login: off}}");
    assert_eq!(flow.faults, []);
    assert_eq!(
        flow.roles.entries["shop"].password,
        Some(Password::Text("1234".into()))
    );
    assert_eq!(flow.roles.entries["Ö.\"x"].login, Some(false));
    for text in [
        "shop: {password: 1234}, 'Ö.\"x': {member_of: [a, b], login: off}",
        "shop: {password: '1234'} # the owner\n'Ö.\"x': {member_of: [b, a], login: false}\n",
        "shop:\n  password: 1234\n'Ö.\"x':\n  member_of:\n  - a\n  - b\n  login: no\n",
    ] {
        assert_eq!(roles(text), flow, "{text}");
    }
    let config = load(&[("PATRONI_ROLES", "a: {}"), ("PATRONI_DATABASES", "a:")]);
    assert_eq!(config.bootstrap.declared.databases.entries.len(), 1);
}

#[test]
fn a_faulty_entry_is_named_and_skipped_and_no_password_is_shown() {
    let long = "ö".repeat(32);
    let too_long = format!("{long}: {{}}");
    for (entry, name, reason) in [
        ("x: {pasword: hush}", "x", "did you mean password?"),
        ("x: {superuser: true}", "x", "unknown key superuser"),
        ("x: {password: a,hush}", "x", "needs quotes"),
        ("x: {password:hush}", "x", "unknown key"),
        ("x:hush", "x", "a colon and a space"),
        ("x=hush", "x", "a colon and a space"),
        ("x: hush", "x", "is not a map"),
        ("x: {password: 007}", "x", "in quotes"),
        ("x: {password: yes}", "x", "in quotes"),
        ("x: {password: }", "x", "in quotes"),
        ("x: {password: ''}", "x", "empty password"),
        ("x: {password: SCRAM-SHA-256$hush}", "x", "damaged"),
        (
            "x: {password: md50123456789abcdef0123456789abcdef}",
            "x",
            "MD5",
        ),
        ("x: {password: hush, password_file: /a}", "x", "both"),
        ("x: {password: hush}, x: {password: b}", "x", "twice"),
        ("x: {password: hush, password: b}", "x", "twice"),
        ("x: {password_file: /absent}", "x", "cannot read /absent"),
        ("x: {connection_limit: -2}", "x", "connection_limit"),
        ("x: {member_of: [postgres]}", "x", "cannot be a member"),
        ("x: {member_of: [howdah_pooler]}", "x", "cannot be a member"),
        ("postgres: {}", "postgres", "superuser"),
        ("replicator: {}", "replicator", "own roles"),
        ("howdah_record: {}", "howdah_record", "own roles"),
        ("pg_x: {}", "pg_x", "reserves"),
        (&too_long, &long, "63 bytes"),
    ] {
        let declared = roles(&format!("{{good: {{}}, {entry}}}"));
        let said = Vec::from_iter(declared.faults.iter().map(Fault::to_string)).join("\n");
        let start = format!("PATRONI_ROLES: the role \"{name}\" ");
        assert!(
            said.starts_with(&start) && said.contains(reason),
            "{entry}: {said}"
        );
        assert!(!said.contains("hush"), "{said}");
        assert_eq!(Vec::from_iter(declared.roles.entries.keys()), ["good"]);
        assert!(!declared.roles.omits(name) && declared.roles.omits("other"));
    }
    let longest = format!("{}a: {{}}, howdah_app: {{}}", "ö".repeat(31));
    assert_eq!(roles(&longest).roles.entries.len(), 2);
}

#[test]
fn a_list_that_cannot_be_read_omits_nothing() {
    let many = |count: usize| String::from_iter((0..count).map(|n| format!("r{n}: {{}}\n")));
    assert_eq!(roles(&many(MAX_ENTRIES)).roles.entries.len(), MAX_ENTRIES);
    for text in [
        "{x: {password: hush}",
        "x: {password: !hush }",
        "\"{x: {password: hush}}\"",
        "- x: {password: hush}",
        &many(MAX_ENTRIES + 1),
    ] {
        let declared = roles(text);
        let [fault] = &declared.faults[..] else {
            panic!("{text}: {:?}", declared.faults);
        };
        assert!(
            fault.name == "PATRONI_ROLES" && !fault.reason.contains("hush"),
            "{fault}"
        );
        assert!(declared.is_empty() && !declared.roles.omits("x"));
    }
    let absent = load(&[
        ("PATRONI_ROLES_FILE", "/absent"),
        ("PATRONI_DATABASES_FILE", "/absent"),
    ]);
    assert_eq!(absent.bootstrap.declared.faults.len(), 2);
}

#[test]
fn the_applications_role_may_be_declared_without_a_second_password() {
    let faults = |entry| {
        let config = load(&[
            ("PATRONI_APPLICATION_USERNAME", "app"),
            ("PATRONI_APPLICATION_PASSWORD", "hush"),
            ("PATRONI_ROLES", entry),
        ]);
        config.bootstrap.declared.faults.clone()
    };
    assert_eq!(faults("app: {connection_limit: 5}"), []);
    assert!(
        faults("app: {password: hush}")[0]
            .reason
            .contains("PATRONI_APPLICATION_PASSWORD")
    );
}

#[test]
fn a_reload_reads_a_password_file_again() {
    let dir = tempfile::tempdir().unwrap();
    let (file, word) = (dir.path().join("patroni.yml"), dir.path().join("word"));
    let text = format!(
        "scope: demo\nraft: {{self_addr: '127.0.0.1:2222'}}\nroles: {{shop: {{password_file: {}}}}}",
        word.display()
    );
    std::fs::write(&file, text).unwrap();
    std::fs::write(&word, "first\n").unwrap();
    let loaded = Config::load(Some(&file), &FakeEnvironment::new(&[])).unwrap();
    assert!(!loaded.warnings.concat().contains("roles"));
    let verifier = postgres_protocol::password::scram_sha_256(b"second");
    std::fs::write(&word, &verifier).unwrap();
    let password = |it: &crate::Loaded| {
        it.config.bootstrap.declared.roles.entries["shop"]
            .password
            .clone()
    };
    assert_eq!(password(&loaded), Some(Password::Text("first".into())));
    assert_eq!(
        password(&loaded.reload().unwrap()),
        Some(Password::Verifier(verifier.into()))
    );
}

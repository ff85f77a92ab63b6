//! Keeps the suites sorted by what they need, and the filters of nextest in step with them.

use std::io::Write as _;

use crate::{sources, texts};

/// The names of the folders in `tests/<need>`.
fn suites(need: &str) -> Vec<String> {
    let folders = std::fs::read_dir(format!("tests/{need}")).unwrap();
    let mut names =
        Vec::from_iter(folders.map(|it| it.unwrap().file_name().into_string().unwrap()));
    names.sort();
    names
}

#[test]
fn those_that_need_servers_run_only_when_they_are_named() {
    let manifest = texts("Cargo.toml").remove(0).1;
    let mut hint = "\nMore tests need servers (docs/development/ci.md). `make test` adds failovers on loopback, and `make test ALL=1` these suites:\n".to_owned();
    for need in ["loopback", "containers"] {
        let suites = suites(need);
        for suite in &suites {
            let entry = format!(
                "name = \"{need}-{suite}\"\npath = \"tests/{need}/{suite}/main.rs\"\ntest = false\n"
            );
            assert!(manifest.contains(&entry), "Cargo.toml lacks:\n{entry}");
        }
        let names = suites.iter().filter(|it| *it != "kubelet");
        let names = Vec::from_iter(names.map(|it| format!("{need}-{it}")));
        hint += &format!("    {}\n", names.join(", "));
    }
    // `cargo test` would hide what `eprintln` writes.
    std::io::stderr().write_all(hint.as_bytes()).unwrap();
}

/// What the filters of the form `test(#start*)` select.
fn starts_of_names(filters: &str) -> Vec<&str> {
    let filters = filters.split("test(#").skip(1);
    Vec::from_iter(filters.filter_map(|it| Some(it.split_once("*)")?.0)))
}

/// If a name matched nothing, the tests of a safety rule could be left out without a word.
#[test]
fn the_tests_that_nextest_is_told_of_exist() {
    let mut names = Vec::new();
    for (path, text) in [sources("tests/loopback"), sources("tests/containers")].concat() {
        let module = Vec::from_iter(path.trim_end_matches(".rs").split('/').skip(3)).join("::");
        let module = if module == "main" {
            String::new()
        } else {
            module + "::"
        };
        let functions = text.lines().filter_map(|line| line.strip_prefix("fn "));
        names.extend(functions.map(|function| format!("{module}{function}")));
    }
    let settings = texts(".config/nextest.toml").remove(0).1;
    let starts = starts_of_names(&settings);
    assert!(starts.len() > 20, "only {starts:?} were found");
    for start in starts {
        let exists = names.iter().any(|it| it.starts_with(start));
        assert!(exists, "no test's name begins with {start}");
    }
}

#[test]
fn no_budget_leaves_out_the_test_of_a_safety_rule() {
    let settings = texts(".config/nextest.toml").remove(0).1;
    let (_, profile) = settings.split_once("[profile.safety]").unwrap();
    let starts = starts_of_names(profile.split("\n\n").next().unwrap());
    let page = texts("docs/development/guarantee-tests.md").remove(0).1;
    let (rules, _) = page.split_once("## A new primary is elected").unwrap();
    let in_part = ["tests/loopback/agent/", "tests/containers/e2e/"];
    let named =
        (rules.split('`')).filter_map(|it| in_part.iter().find_map(|suite| it.strip_prefix(suite)));
    let named = Vec::from_iter(named.map(|it| it.replace(".rs::", "::").replace('/', "::")));
    assert!(named.len() > 30, "only {named:?} were found");
    for name in named {
        let is_kept = starts.iter().any(|it| name.starts_with(it));
        assert!(is_kept, "nextest's profile `safety` lacks {name}");
    }
}

//! Keeps the borders of the crates visible, and their chains short. An edit compiles every crate above it again.

use std::collections::BTreeSet;

use crate::{sources, texts};

/// The crates of this project that a crate's product code uses. The top-level one has an empty name.
fn used_by(name: &str) -> Vec<String> {
    let manifest = match name {
        "" => texts("Cargo.toml"),
        name => texts(&format!("src/{name}/Cargo.toml")),
    };
    let (_, rest) = manifest[0].1.split_once("\n[dependencies]\n").unwrap();
    let lines = rest.lines().take_while(|line| !line.is_empty());
    let names = lines.filter_map(|line| line.strip_prefix("howdah-")?.split(['.', ' ']).next());
    names.map(str::to_owned).collect()
}

fn longest_chain(name: &str) -> Vec<String> {
    let below = used_by(name)
        .iter()
        .map(|it| longest_chain(it))
        .max_by_key(Vec::len);
    [vec![name.to_owned()], below.unwrap_or_default()].concat()
}

fn all_below(name: &str) -> BTreeSet<String> {
    let used = used_by(name);
    let below: Vec<_> = used.iter().flat_map(|it| all_below(it)).collect();
    used.into_iter().chain(below).collect()
}

#[test]
fn no_chain_of_crates_is_longer_than_seven() {
    let chain = longest_chain("");
    assert!((3..=7).contains(&chain.len()), "{chain:?}");
}

#[test]
fn the_router_depends_on_neither_backups_nor_moves() {
    let below = all_below("router");
    assert!(
        below.contains("core") && !below.contains("backup") && !below.contains("moving"),
        "{below:?}"
    );
}

#[test]
fn a_path_that_begins_with_crate_stays_in_the_crate() {
    let exists = |path: String| std::path::Path::new(&path).exists();
    let mut found = Vec::new();
    for (path, text) in sources("src") {
        let folder = path.split('/').nth(1).unwrap();
        let root = match exists(format!("src/{folder}/Cargo.toml")) {
            true => format!("src/{folder}"),
            false => "src".to_owned(),
        };
        for rest in text.split("crate::").skip(1) {
            let (name, after) = rest.split_at(
                rest.find(|c: char| !c.is_ascii_lowercase() && c != '_')
                    .unwrap_or(0),
            );
            let is_module =
                exists(format!("{root}/{name}.rs")) || exists(format!("{root}/agent/{name}.rs"));
            if !name.is_empty() && after.starts_with("::") && !is_module {
                found.push(format!("{path}: crate::{name}"));
            }
        }
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

/// The libraries that the tests of these packages are compiled with, each with its features.
fn libraries(packages: &[&str]) -> BTreeSet<String> {
    let tree = std::process::Command::new("cargo")
        .args(["tree", "--frozen", "--prefix=none"])
        .args(["--format", "{p} {f}"])
        .args(packages.iter().flat_map(|it| ["--package", it]))
        .output()
        .unwrap();
    assert!(tree.status.success(), "{tree:?}");
    let lines = str::from_utf8(&tree.stdout).unwrap().lines();
    let others = lines.filter(|line| !line.contains("(/"));
    others.map(|line| line.replace(" (*)", "")).collect()
}

#[test]
fn the_tests_of_one_crate_compile_no_library_a_second_time() {
    let all = libraries(&[]);
    assert!(all.len() > 100, "{all:?}");
    for name in all_below("") {
        let own = libraries(&[&format!("howdah-{name}")]);
        let again: Vec<_> = own.difference(&all).collect();
        assert!(
            again.is_empty(),
            "{name}: add to tests/support/libraries/Cargo.toml what sets the features of {again:?}"
        );
    }
}

//! Forbids dependency cycles between modules, because modules in a cycle can only be read and changed together.
//!
//! The check compares the modules of one folder, each including its submodules. A module and its submodules may use each other.

use std::collections::{BTreeMap, BTreeSet};

use crate::sources;

/// A module path such as `ha::facts::lease`, split into its segments.
type Path = Vec<String>;
/// Maps each module to the modules that it uses.
type Uses = BTreeMap<String, BTreeSet<String>>;

/// Every module of the library with its code, except test modules.
fn modules() -> BTreeMap<Path, String> {
    let mut found = BTreeMap::new();
    for (path, text) in sources("src") {
        let name = path.trim_start_matches("src/").trim_end_matches(".rs");
        if name != "main" && !name.ends_with("lib") && !name.ends_with("/tests") {
            found.insert(name.split('/').map(str::to_owned).collect(), code(&text));
        }
    }
    found
}

/// The source without comments and without the test module at its end.
fn code(text: &str) -> String {
    let text = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let lines = text.lines().map(|line| line.split("//").next().unwrap());
    lines.collect::<Vec<_>>().join("\n")
}

/// The absolute form of every path in `code` that begins with `crate` or `super`.
fn named(module: &Path, code: &str) -> Vec<Path> {
    let mut found = Vec::new();
    let root = usize::from(std::fs::exists(format!("src/{}/Cargo.toml", module[0])).unwrap());
    for (start, base) in [
        ("crate::", &module[..root]),
        ("super::", &module[..module.len() - 1]),
    ] {
        for (at, _) in code.match_indices(start) {
            let is_inside = |c: char| c.is_alphanumeric() || c == '_' || c == ':';
            if !code[..at].ends_with(is_inside) {
                branch(&code[at + start.len()..], base.to_vec(), &mut found);
            }
        }
    }
    found
}

/// Parses one `use` tree, which may have nested braces, and adds its paths to `found`. Returns the remaining text.
fn branch<'a>(mut rest: &'a str, mut path: Path, found: &mut Vec<Path>) -> &'a str {
    loop {
        rest = rest.trim_start();
        if let Some(mut inner) = rest.strip_prefix('{') {
            while !inner.trim_start().starts_with('}') {
                inner = branch(inner, path.clone(), found);
                // This also skips `as NAME`.
                inner = &inner[inner.find([',', '}']).expect("a closed brace")..];
                inner = inner.strip_prefix(',').unwrap_or(inner);
            }
            return &inner.trim_start()[1..];
        }
        let is_end = |c: char| !(c.is_alphanumeric() || c == '_');
        let (name, after) = rest.split_at(rest.find(is_end).unwrap_or(rest.len()));
        match name {
            "super" => drop(path.pop()),
            "self" | "" => {}
            name => path.push(name.to_owned()),
        }
        match after.strip_prefix("::") {
            Some(after) => rest = after,
            None => {
                found.push(path);
                return after;
            }
        }
    }
}

/// The parts of the core's memory count as submodules of `ha::memory`. They are in their groups' folders to keep their fields private.
fn layer_of(module: &Path) -> Path {
    let mut module = module.clone();
    if module.len() == 4 && module[1] == "ha" && module[3] == "memory" {
        module.swap(2, 3);
    }
    module
}

/// The dependencies between the modules of each folder.
fn uses(modules: &BTreeMap<Path, String>) -> BTreeMap<Path, Uses> {
    let mut folders: BTreeMap<Path, Uses> = BTreeMap::new();
    for (user, code) in modules {
        for mut used in named(user, code) {
            while !used.is_empty() && !modules.contains_key(&used) {
                used.pop();
            }
            let (user, used) = (layer_of(user), layer_of(&used));
            let shared = user.iter().zip(&used).take_while(|(a, b)| a == b).count();
            if let (Some(from), Some(to)) = (user.get(shared), used.get(shared)) {
                let folder = folders.entry(user[..shared].to_vec()).or_default();
                folder.entry(from.clone()).or_default().insert(to.clone());
            }
        }
    }
    folders
}

/// Finds the cycles. It repeatedly removes modules that use no remaining module, or that no remaining module uses.
fn circles(mut uses: Uses) -> Uses {
    loop {
        let before = uses.clone();
        let used: BTreeSet<&String> = before.values().flatten().collect();
        uses.retain(|name, _| used.contains(name));
        for whom in uses.values_mut() {
            whom.retain(|name| before.contains_key(name));
        }
        uses.retain(|_, whom| !whom.is_empty());
        if uses == before {
            return uses;
        }
    }
}

#[test]
fn no_modules_use_each_other_in_a_circle() {
    let folders = uses(&modules());
    assert!(folders.len() > 5, "not read: {folders:#?}");
    let found: Vec<_> = folders
        .into_iter()
        .map(|(folder, uses)| (folder.join("::"), circles(uses)))
        .filter(|(_, circles)| !circles.is_empty())
        .collect();
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn circles_are_found_through_any_form_of_use() {
    let sources = [
        ("a", "use crate::{b::{self, X as Y}, c};"),
        ("b", "fn f() { super::c::inner::g() }"),
        ("c/inner", "use super::super::{\n    d,\n    a::Z,\n};"),
        ("c", "use crate::c::inner;"),
        ("d", "use std::fmt;"),
    ];
    let modules = sources
        .map(|(name, code)| {
            (
                name.split('/').map(str::to_owned).collect(),
                code.to_owned(),
            )
        })
        .into();
    let found = circles(uses(&modules).remove(&vec![]).unwrap());
    assert_eq!(found.keys().collect::<Vec<_>>(), ["a", "b", "c"]);
}

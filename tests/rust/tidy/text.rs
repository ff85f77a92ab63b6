//! Text that must not appear in any file.

use crate::texts;

/// The files that people read or run, without generated ones.
fn everything() -> Vec<(String, String)> {
    let mut all = Vec::new();
    for place in [
        "src",
        "tests",
        "docker",
        "compose",
        "Makefile",
        "Cargo.toml",
        "README.md",
        "CHANGELOG.md",
        "ARCHITECTURE.md",
        "CONTRIBUTING.md",
        "SECURITY.md",
        "docs",
        ".ci",
        ".github",
    ] {
        let found = texts(place);
        assert!(!found.is_empty(), "{place} is not there");
        all.extend(found);
    }
    all.retain(|(path, _)| !path.ends_with("Cargo.lock"));
    all
}

fn check(rule: &str, is_wrong: impl Fn(&str, &str) -> bool) {
    let mut found = Vec::new();
    for (path, text) in everything() {
        for (number, line) in text.lines().enumerate() {
            if is_wrong(&path, line) {
                found.push(format!("{path}:{}: {rule}: {}", number + 1, line.trim()));
            }
        }
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

/// The forbidden words are split, so that this file does not contain them. `#FIXME` is allowed, because Patroni's samples use it.
#[test]
fn nothing_is_left_for_later() {
    let words = [["TO", "DO"].concat(), ["FIX", "ME"].concat()];
    let macros = [["to", "do!("].concat(), ["unimple", "mented!("].concat()];
    check("do it or drop it", |path, line| {
        let remark = if path.ends_with(".rs") {
            line.split_once("//").map_or("", |(_, remark)| remark)
        } else {
            line
        };
        words.iter().any(|word| {
            remark
                .replace(&format!("#{word}"), "")
                .contains(word.as_str())
        }) || macros.iter().any(|word| line.contains(word.as_str()))
    });
}

/// The repository must build anywhere, so it must not contain paths of the machine that it was written on.
#[test]
fn no_path_of_one_machine() {
    let mut paths: Vec<String> = ["work", "root"]
        .map(|folder| format!("/{folder}/"))
        .to_vec();
    let here = env!("CARGO_MANIFEST_DIR");
    if here.matches('/').count() > 1 {
        paths.push(here.to_owned());
    }
    check("a path of one machine", |_, line| {
        paths.iter().any(|path| line.contains(path.as_str()))
    });
}

/// Whether this address, without its scheme, is a page of PostgreSQL's manual or a bug report.
fn is_reference(address: &str) -> bool {
    let parts: Vec<&str> = address.split('/').collect();
    matches!(
        parts[..],
        ["www.postgresql.org", "docs" | "message-id", ..]
            | ["github.com", _, _, "issues" | "pull", ..]
    )
}

/// Code must not name a host. A comment or a page may link to a [reference](is_reference).
fn names_a_host(path: &str, line: &str) -> bool {
    const EXAMPLES: [&str; 4] = ["example.org", "example.com", "example", "localhost"];
    let is_prose = path.ends_with(".md") || line.trim_start().starts_with(['/', '#']);
    // An SVG file has a namespace URL, which is never fetched.
    let is_picture = line.starts_with("<svg ");
    let addresses = line.split("://").skip(1);
    let mut addresses = addresses.filter(|it| !(is_prose && is_reference(it)));
    !is_picture
        && addresses.any(|rest| {
            let rest = rest.rsplit_once('@').map_or(rest, |(_, host)| host);
            let host: String = rest
                .chars()
                .take_while(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-'))
                .collect();
            let top = host.rsplit('.').next().unwrap_or_default();
            let is_domain =
                host.contains('.') && top.len() > 1 && top.chars().all(|c| c.is_ascii_alphabetic());
            is_domain && !EXAMPLES.iter().any(|known| host.ends_with(known))
        })
}

#[test]
fn only_hosts_of_examples() {
    check("a host on the network", names_a_host);
}

#[test]
fn prose_may_link_to_the_manual_and_to_bug_reports() {
    let link = |address: &str| ["https:", address].join("//");
    for address in [
        "www.postgresql.org/docs/17/wal.html",
        "github.com/hashicorp/consul/issues/13578",
    ] {
        assert!(!names_a_host("a.md", &link(address)));
        assert!(!names_a_host(
            "a.rs",
            &format!("    // See <{}>.", link(address))
        ));
        assert!(names_a_host("a.rs", &format!("get({:?})", link(address))));
    }
    assert!(names_a_host(
        "a.md",
        &link("github.com/hashicorp/consul/releases")
    ));
}

/// Images must have names that any Docker installation resolves, or be built from this repository.
#[test]
fn no_registry_is_named() {
    check("an image of a particular registry", |path, line| {
        let image = line.trim().strip_prefix("image:").or_else(|| {
            let is_recipe = path.ends_with("Dockerfile");
            line.strip_prefix("FROM ").filter(|_| is_recipe)
        });
        (path.starts_with("compose") || path.starts_with("docker"))
            && image.is_some_and(|image| image.contains('/'))
    });
}

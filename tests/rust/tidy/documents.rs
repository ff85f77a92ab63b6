//! Checks that the variables, files, tests, links and figures in the documentation are correct.

use std::path::Path;

use howdah_config::variables::{self, PARAMETER_PREFIX};

use crate::texts;

const BEGIN: &str = "<!-- variables: begin -->\n";
const END: &str = "<!-- variables: end -->\n";

/// The page with the generated table.
const SETTINGS: &str = "docs/settings.md";

/// The locations of the documentation.
const PLACES: [&str; 6] = [
    "README.md",
    "CHANGELOG.md",
    "ARCHITECTURE.md",
    "CONTRIBUTING.md",
    "SECURITY.md",
    "docs",
];

/// The path and text of every Markdown page in `PLACES`.
fn documents() -> Vec<(String, String)> {
    let mut all: Vec<_> = PLACES.iter().flat_map(|place| texts(place)).collect();
    all.retain(|(path, _)| path.ends_with(".md"));
    assert!(all.len() > 10, "the pages were not found");
    all
}

/// The pages that describe Howdah. The specification is left out, because it also names Patroni's own files and variables.
fn our_documents() -> Vec<(String, String)> {
    let mut all = documents();
    all.retain(|(path, _)| !path.starts_with("docs/spec/") || path.ends_with("/differences.md"));
    all
}

/// `HOWDAH_UPDATE=1` (`make settings`) writes the table.
#[test]
fn the_settings_page_has_the_table_of_variables() {
    let text = texts(SETTINGS).remove(0).1;
    let (before, rest) = text
        .split_once(BEGIN)
        .expect("the page has the mark where the table begins");
    let (table, after) = rest
        .split_once(END)
        .expect("the page has the mark where the table ends");
    let wanted = variables::reference();
    if std::env::var_os("HOWDAH_UPDATE").is_some() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(SETTINGS);
        std::fs::write(path, format!("{before}{BEGIN}{wanted}{END}{after}")).unwrap();
        return;
    }
    let first = table
        .lines()
        .zip(wanted.lines())
        .find(|(is, should)| is != should);
    assert!(
        table == wanted,
        "the table in {SETTINGS} is not what `howdah --print-variables` prints; `make settings` writes it. First difference: {first:?}"
    );
}

/// The `PATRONI_` variables that `text` mentions. The flag is true if only a prefix is given.
fn named(text: &str) -> Vec<(String, bool)> {
    text.match_indices("PATRONI_")
        .filter(|(at, _)| !text[..*at].ends_with(|c: char| c.is_ascii_alphanumeric() || c == '_'))
        .map(|(at, _)| {
            let rest = &text[at..];
            let end = rest
                .find(|c: char| !(c.is_ascii_alphanumeric() || c == '_'))
                .unwrap_or(rest.len());
            (
                rest[..end].to_owned(),
                rest[end..].starts_with(['*', '<']) || end == "PATRONI_".len(),
            )
        })
        .collect()
}

fn exists(name: &str, is_beginning: bool) -> bool {
    let rows = variables::table();
    if is_beginning {
        return rows.iter().any(|row| row.name.starts_with(name))
            || PARAMETER_PREFIX.starts_with(name);
    }
    name.starts_with(PARAMETER_PREFIX)
        || rows.iter().any(|row| {
            row.name == name
                || (row.secret && name.strip_suffix("_FILE") == Some(row.name.as_str()))
        })
}

/// A misspelt variable in an example would cause only a warning, which is easily missed.
#[test]
fn every_variable_that_is_named_exists() {
    let mut found = Vec::new();
    let mut seen = 0;
    let others = [
        "Makefile",
        "compose",
        "docker",
        "tests/containers/chaos",
        "tests/support/testkit/containers",
        "tests/containers/e2e",
        "tests/support/bench",
    ];
    let others = others.iter().flat_map(|place| texts(place));
    for (path, text) in our_documents().into_iter().chain(others) {
        for (number, line) in text.lines().enumerate() {
            for (name, is_beginning) in named(line) {
                seen += 1;
                if !exists(&name, is_beginning) {
                    found.push(format!(
                        "{path}:{}: there is no variable {name}",
                        number + 1
                    ));
                }
            }
        }
    }
    assert!(seen > 100, "only {seen} were found");
    assert!(found.is_empty(), "{}", found.join("\n"));
}

/// Every span between backticks, with its line number.
fn quoted(text: &str) -> Vec<(usize, &str)> {
    text.lines()
        .enumerate()
        .flat_map(|(number, line)| {
            line.split('`')
                .skip(1)
                .step_by(2)
                .map(move |part| (number + 1, part))
        })
        .collect()
}

/// The documentation names the test of a guarantee as `tests/folder/file.rs::name`.
#[test]
fn tests_that_are_named_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let (mut seen, mut missing) = (0, Vec::new());
    for (document, text) in documents() {
        for (line, part) in quoted(&text) {
            let Some((file, name)) = part.split_once(".rs::") else {
                continue;
            };
            seen += 1;
            let source =
                std::fs::read_to_string(root.join(format!("{file}.rs"))).unwrap_or_default();
            if !source.contains(&format!("fn {name}(")) {
                missing.push(format!("{document}:{line}: there is no test {part}"));
            }
        }
    }
    assert!(seen > 10, "only {seen} were found");
    assert!(missing.is_empty(), "{}", missing.join("\n"));
}

/// Each guarantee has a section of the same title, with at least one test, on the page that lists the tests.
#[test]
fn every_guarantee_names_its_tests() {
    let guarantees = texts("docs/guarantees.md").remove(0).1;
    let (path, tests) = texts("docs/development/guarantee-tests.md").remove(0);
    let titles: Vec<&str> = guarantees
        .lines()
        .filter_map(|line| line.strip_prefix("### "))
        .collect();
    assert!(titles.len() > 10, "only {titles:?} were found");
    for title in titles {
        let is_tested = tests
            .split("\n## ")
            .any(|section| section.lines().next() == Some(title) && section.contains(".rs::"));
        assert!(is_tested, "{path} names no test for {title:?}");
    }
}

/// The target of every `[text](target)` that is not a URL, with its line number.
fn links(text: &str) -> Vec<(usize, &str)> {
    text.lines()
        .enumerate()
        .flat_map(|(number, line)| {
            line.split("](")
                .skip(1)
                .filter_map(|rest| rest.split_once(')'))
                .map(move |(target, _)| (number + 1, target))
        })
        .filter(|(_, target)| !target.contains("://"))
        .collect()
}

/// The link anchor of a heading, as GitHub and similar sites generate it.
fn anchor(heading: &str) -> String {
    heading
        .trim_start_matches('#')
        .trim()
        .to_lowercase()
        .chars()
        .filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'))
        .map(|c| if c == ' ' { '-' } else { c })
        .collect()
}

#[test]
fn links_lead_somewhere() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let (mut seen, mut broken) = (0, Vec::new());
    for (document, text) in documents()
        .into_iter()
        .chain(texts("tests/support/released/README.md"))
    {
        let folder = root
            .join(&document)
            .parent()
            .expect("a file is in a folder")
            .to_owned();
        for (line, target) in links(&text) {
            seen += 1;
            let (file, heading) = target.split_once('#').unwrap_or((target, ""));
            let path = if file.is_empty() {
                root.join(&document)
            } else {
                folder.join(file)
            };
            let leads = path.exists()
                && (heading.is_empty()
                    || std::fs::read_to_string(&path)
                        .unwrap_or_default()
                        .lines()
                        .any(|line| line.starts_with('#') && anchor(line) == heading));
            if !leads {
                broken.push(format!("{document}:{line}: {target} leads nowhere"));
            }
        }
    }
    assert!(seen > 10, "only {seen} were found");
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

#[test]
fn every_metric_is_described() {
    let page = texts("docs/reference/metrics.md").remove(0).1;
    for file in [
        "src/api/metrics.rs",
        "src/api/metrics/readings.rs",
        "src/view/routers/counters.rs",
    ] {
        let source = texts(file).remove(0).1;
        let names: Vec<&str> = (source.split('"'))
            .filter(|it| it.strip_prefix("howdah_").is_some_and(is_metric_name))
            .collect();
        assert!(names.len() > 3, "only {names:?} were found in {file}");
        for name in names {
            let is_described = page.contains(&format!("`{name}`"));
            assert!(is_described, "docs/reference/metrics.md lacks {name}");
        }
    }
}

fn is_metric_name(text: &str) -> bool {
    !text.is_empty()
        && text
            .bytes()
            .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_')
}

/// The README repeats a few figures. They must match docs/figures.md, where they are maintained.
#[test]
fn the_headline_figures_are_those_of_their_page() {
    let readme = texts("README.md").remove(0).1;
    let page = texts("docs/figures.md").remove(0).1;
    let rows: Vec<&str> = readme
        .split_once("\n## Beside Patroni\n")
        .expect("README.md has the section")
        .1
        .split("\n## ")
        .next()
        .unwrap_or_default()
        .lines()
        .filter(|line| line.starts_with("| ") && !line.starts_with("| ---"))
        .collect();
    assert!(rows.len() > 3, "only {rows:?} were found");
    for row in rows {
        assert!(
            page.lines().any(|line| line == row),
            "docs/figures.md does not have this row of README.md: {row}"
        );
    }
}

/// Podman drops an image's health check, so `compose.yaml` repeats it.
#[test]
fn the_demo_has_the_health_check_of_the_image() {
    let recipe = texts("docker/Dockerfile").remove(0).1;
    let line = recipe
        .lines()
        .find_map(|it| it.strip_prefix("HEALTHCHECK "));
    let (options, command) = line.unwrap().split_once(" CMD [").unwrap();
    let options: Vec<String> = (options.split(' '))
        .map(|it| it[2..].replace('-', "_").replace('=', ": "))
        .collect();
    let wanted = format!(
        "healthcheck: {{test: [CMD, {}, {}}}",
        command.replace('"', ""),
        options.join(", ")
    );
    let file = texts("compose.yaml").remove(0).1;
    assert!(file.contains(&wanted), "compose.yaml lacks {wanted}");
}

/// The documentation must not name files that have moved. A path may leave out the leading `src/`.
#[test]
fn files_that_are_named_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    for (document, text) in our_documents() {
        for (line, part) in quoted(&text) {
            // Absolute paths refer to the reader's machine.
            let is_file = [".rs", ".yml", ".sh", ".cfg"]
                .iter()
                .any(|ending| part.ends_with(ending))
                && !part.starts_with('/')
                && part
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "./_-".contains(c));
            let is_folder =
                part.ends_with('/') && part.starts_with(|c: char| c.is_ascii_alphabetic());
            if !is_file && !is_folder {
                continue;
            }
            assert!(
                ["", "src"]
                    .iter()
                    .any(|base| root.join(base).join(part).exists()),
                "{document}:{line}: {part} does not exist"
            );
        }
    }
}

#[test]
fn every_page_is_in_the_book_and_names_no_commit() {
    let summary = texts("docs/SUMMARY.md").remove(0).1;
    let outside = ["spec/", "development/", "SUMMARY.md"];
    let releases = std::fs::read_dir("tests/support/released")
        .unwrap()
        .flatten()
        .filter(|it| it.path().is_dir());
    let releases: Vec<String> = releases
        .map(|it| it.file_name().into_string().unwrap())
        .collect();
    for (path, text) in documents() {
        let Some(page) = path
            .strip_prefix("docs/")
            .filter(|page| !outside.iter().any(|it| page.starts_with(it)))
        else {
            continue;
        };
        assert!(
            summary.contains(&format!("]({page})")),
            "docs/SUMMARY.md lacks {page}"
        );
        assert_eq!(
            releases.iter().find(|it| text.contains(*it)),
            None,
            "{path} names a commit instead of a version"
        );
    }
}

#[test]
fn only_the_changelog_names_earlier_versions() {
    let changelog = texts("CHANGELOG.md").remove(0).1;
    let versions: Vec<&str> = changelog
        .lines()
        .filter_map(|it| it.strip_prefix("## "))
        .collect();
    assert_eq!(versions[0], env!("CARGO_PKG_VERSION"));
    for (path, text) in documents().iter().filter(|it| it.0 != "CHANGELOG.md") {
        let mut words = text.split(|c: char| !c.is_ascii_digit() && c != '.');
        let named = words.find(|it| versions[1..].contains(&it.trim_end_matches('.')));
        assert_eq!(named, None, "{path}");
    }
}

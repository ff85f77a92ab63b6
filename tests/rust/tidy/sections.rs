//! Checks `tests/rust/tidy/sections.md`, which maps each section of the specification to its code and its test. Moving a function or deleting a test therefore
//! requires an update of the table.

use std::collections::BTreeSet;
use std::path::Path;

use crate::citations;

const TABLE: &str = "tests/rust/tidy/sections.md";

/// The text of both cells in the row of a heading that has no text of its own.
const CHAPTER: &str = "its subsections";

/// The prefix of a cell that names no code or test. The reason follows it.
const NOTHING: &str = "none: ";

/// The pages whose sections have a row each.
const PAGES: [&str; 2] = ["ha.md", "postgres-management.md"];

/// The part of the table with a row for each of Patroni's weaknesses, which `ha.md` numbers in a table of its own.
const WEAKNESSES: &str = "ha.md §24";

struct Row {
    line: usize,
    part: String,
    number: String,
    code: String,
    test: String,
}

impl Row {
    fn section(&self) -> String {
        format!("{} {}", self.part, self.number)
    }
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: &str) -> Option<String> {
    std::fs::read_to_string(root().join(path)).ok()
}

/// Parses the table. Returns its rows and any format errors.
fn rows(text: &str) -> (Vec<Row>, Vec<String>) {
    let (mut rows, mut wrong) = (Vec::new(), Vec::new());
    let mut part = String::new();
    for (index, text) in text.lines().enumerate() {
        let line = index + 1;
        if let Some(heading) = text.strip_prefix("## ") {
            part = heading.to_owned();
        }
        let Some(cells) = text.strip_prefix('|').and_then(|it| it.strip_suffix('|')) else {
            continue;
        };
        let cells: Vec<&str> = cells.split('|').map(str::trim).collect();
        if cells.iter().all(|cell| cell.starts_with("---")) || cells.first() == Some(&"section") {
            continue;
        }
        let [section, code, test] = cells[..] else {
            wrong.push(format!("{TABLE}:{line}: {} cells, not 3", cells.len()));
            continue;
        };
        let Some((number, title)) = section.split_once(' ') else {
            wrong.push(format!("{TABLE}:{line}: a number and a title are wanted"));
            continue;
        };
        if [title, code, test]
            .iter()
            .any(|cell| cell.trim().is_empty())
        {
            wrong.push(format!("{TABLE}:{line}: an empty cell"));
        }
        rows.push(Row {
            line,
            part: part.clone(),
            number: number.to_owned(),
            code: code.to_owned(),
            test: test.to_owned(),
        });
    }
    (rows, wrong)
}

/// Every section of the specification, in the format of [`Row::section`].
fn sections() -> BTreeSet<String> {
    let pages = citations::pages();
    let mut all: BTreeSet<String> = PAGES
        .iter()
        .flat_map(|page| {
            pages[*page]
                .iter()
                .map(move |number| format!("{page} {number}"))
        })
        .collect();
    let text = read("docs/spec/ha.md").unwrap_or_default();
    let weaknesses = text
        .split_once("\n## 24. ")
        .and_then(|(_, rest)| rest.split("\n## ").next())
        .unwrap_or_default();
    for row in weaknesses
        .lines()
        .filter_map(|line| line.strip_prefix("| "))
    {
        let number = row.split(' ').next().unwrap_or_default();
        if number.parse::<u32>().is_ok() {
            all.insert(format!("{WEAKNESSES} {number}"));
        }
    }
    all
}

fn has_subsections(row: &Row, all: &BTreeSet<String>) -> bool {
    let below = format!("{}.", row.section());
    all.iter().any(|section| section.starts_with(&below))
}

/// The file and name of each item in a cell. A bare `::name` belongs to the previously named file.
fn names(cell: &str) -> Vec<(String, String)> {
    let mut file = String::new();
    let mut names = Vec::new();
    for quoted in cell.split('`').skip(1).step_by(2) {
        if let Some((path, name)) = quoted.split_once("::") {
            if !path.is_empty() {
                file = if path.starts_with("tests/") {
                    path.to_owned()
                } else {
                    format!("src/{path}")
                };
            }
            names.push((file.clone(), name.to_owned()));
        }
    }
    names
}

fn is_word_at(text: &str, at: usize, length: usize) -> bool {
    let is_part = |c: char| c.is_ascii_alphanumeric() || c == '_';
    !text[..at].ends_with(is_part) && !text[at + length..].starts_with(is_part)
}

/// Whether the source defines something of this name.
fn defines(source: &str, name: &str) -> bool {
    ["fn", "struct", "enum", "trait", "const", "static", "type"]
        .iter()
        .map(|keyword| format!("{keyword} {name}"))
        .any(|wanted| {
            source
                .match_indices(&wanted)
                .any(|(at, _)| is_word_at(source, at, wanted.len()))
        })
}

/// Whether `name` is a test that runs: a function with a test attribute, a story, or an entry in the list of a suite with its own runner.
fn is_test(path: &str, source: &str, name: &str) -> bool {
    if path.ends_with(".txt") {
        let title = format!("== {name}");
        return source.lines().any(|line| line == title);
    }
    match path {
        "tests/rust/pid1/stories.rs" => {
            return source.contains(&format!("\"{name}\"")) && defines(source, name);
        }
        "tests/containers/dcs/suite.rs" => {
            return source.contains(&format!("\n        {name},\n")) && defines(source, name);
        }
        _ => {}
    }
    let wanted = format!("fn {name}(");
    let mut attributed = false;
    for line in source.lines().map(str::trim) {
        if line.starts_with("#[test]") || line.starts_with("#[tokio::test") {
            attributed = true;
        } else if line.contains(&wanted) && attributed {
            return true;
        } else if !line.starts_with("#[") && !line.starts_with("//") {
            attributed = false;
        }
    }
    false
}

/// Returns the problems of one cell.
fn judge(row: &Row, cell: &str, are_tests: bool, all: &BTreeSet<String>) -> Vec<String> {
    let place = format!("{TABLE}:{}: {}", row.line, row.section());
    if cell == CHAPTER {
        return if has_subsections(row, all) && row.code == row.test {
            Vec::new()
        } else {
            vec![format!("{place} has text of its own")]
        };
    }
    let names = names(cell);
    if let Some(reason) = cell.strip_prefix(NOTHING) {
        let stands = names.is_empty() && reason.len() >= 20;
        return (!stands)
            .then(|| format!("{place}: a reason is wanted instead of names: {cell}"))
            .into_iter()
            .collect();
    }
    if names.is_empty() {
        return vec![format!("{place}: no name in {cell:?}")];
    }
    names
        .iter()
        .filter_map(|(path, name)| {
            let Some(source) = read(path) else {
                return Some(format!("{place}: {path} does not exist"));
            };
            let found = if are_tests {
                is_test(path, &source, name)
            } else {
                path.starts_with("src/") && defines(&source, name)
            };
            let what = if are_tests { "test" } else { "definition" };
            (!found).then(|| format!("{place}: there is no {what} {name} in {path}"))
        })
        .collect()
}

#[test]
fn every_section_of_the_specification_has_code_and_a_test() {
    let text = read(TABLE).unwrap_or_default();
    let (rows, mut wrong) = rows(&text);
    let all = sections();
    let mut seen = BTreeSet::new();
    for row in &rows {
        let section = row.section();
        if !all.contains(&section) {
            wrong.push(format!(
                "{TABLE}:{}: there is no section {section}",
                row.line
            ));
        }
        if !seen.insert(section.clone()) {
            wrong.push(format!("{TABLE}:{}: {section} again", row.line));
        }
        if row.code.starts_with(NOTHING) != row.test.starts_with(NOTHING) {
            wrong.push(format!(
                "{TABLE}:{}: {section}: code without a test, or the reverse",
                row.line
            ));
        }
        wrong.extend(judge(row, &row.code, false, &all));
        wrong.extend(judge(row, &row.test, true, &all));
    }
    for section in &all {
        if !seen.contains(section) {
            wrong.push(format!("{section} has no row"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

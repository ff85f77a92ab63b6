//! Checks that every citation of the Patroni specification in `docs/spec/`, such as `spec/ha.md §5.2`, names an existing section.

use std::collections::{BTreeMap, BTreeSet};

use crate::texts;

/// The sections and ids that can be cited, by the file name of their page.
pub(crate) type Pages = BTreeMap<String, BTreeSet<String>>;

/// Collects each page's heading numbers, and the ids that begin a table row (`| D12 |`).
pub(crate) fn pages() -> Pages {
    let mut pages = Pages::new();
    for (path, text) in texts("docs/spec") {
        let name = path.rsplit('/').next().unwrap_or_default();
        pages.insert(name.to_owned(), text.lines().filter_map(section).collect());
    }
    assert!(pages.len() > 5, "the pages were not found");
    pages
}

/// The number or id in a line such as `## 5. The cycle`, `### 5.2 An action runs`, `## Appendix A. Rules` or `| D12 | …`.
fn section(line: &str) -> Option<String> {
    if let Some(row) = line.strip_prefix("| ") {
        return row
            .split(' ')
            .next()
            .filter(|id| is_id(id))
            .map(str::to_owned);
    }
    let heading = line.strip_prefix("##")?.trim_start_matches('#').trim();
    let heading = heading.strip_prefix("Appendix ").unwrap_or(heading);
    Some(number(heading)).filter(|number| !number.is_empty())
}

/// The section number at the start of `text`, or the letter of an appendix.
fn number(text: &str) -> String {
    let end = text
        .find(|c: char| !(c.is_ascii_digit() || c.is_ascii_uppercase() || c == '.'))
        .unwrap_or(text.len());
    let number = text[..end].trim_end_matches('.');
    let is_word = number.len() > 1 && number.starts_with(|c: char| c.is_ascii_uppercase());
    let goes_on = text[end..].starts_with(char::is_alphabetic);
    if is_word || goes_on { "" } else { number }.to_owned()
}

/// Whether `text` is the id of a Patroni defect: a letter for the page, followed by a number.
fn is_id(text: &str) -> bool {
    text.strip_prefix(['C', 'D', 'P'])
        .is_some_and(|rest| !rest.is_empty() && rest.chars().all(|c| c.is_ascii_digit()))
}

/// Joins a file's comments without their markers, because a citation may continue on the next line.
fn remarks(source: &str) -> String {
    source
        .lines()
        .filter_map(|line| line.split_once("//"))
        .map(|(_, remark)| remark.trim_start_matches(['/', '!']))
        .collect()
}

/// A page, if the same phrase names one, and a section. An empty section cites the whole page.
type Citation = (Option<String>, String);

fn citations(text: &str, pages: &Pages) -> Vec<Citation> {
    let mut found: Vec<Citation> = Vec::new();
    let mut page = None;
    for word in text.split(' ') {
        if let Some((before, _)) = word.split_once(".md") {
            let name = before.rsplit(['(', '/', '`']).next().unwrap_or_default();
            let name = format!("{name}.md");
            if before.contains("spec/") || pages.contains_key(&name) {
                page = Some(name);
                found.push((page.clone(), String::new()));
            }
        }
        for part in word.split('§').skip(1) {
            found.push((page.clone(), number(part)));
        }
        let id = word.trim_end_matches([')', ',', '.', ';', ':']);
        if page.is_some() && is_id(id) {
            found.push((page.clone(), id.to_owned()));
        }
        if word.contains(')') || word.ends_with(['.', ':']) {
            page = None;
        }
    }
    found
}

#[test]
fn every_citation_of_the_specification_leads_to_a_section() {
    let pages = pages();
    let cited: BTreeMap<String, Vec<Citation>> = [texts("src"), texts("tests")]
        .concat()
        .into_iter()
        .filter(|(path, _)| path.ends_with(".rs") && !path.starts_with("tests/rust/tidy/"))
        .map(|(path, source)| (path, citations(&remarks(&source), &pages)))
        .collect();
    // A section without a page refers to a page that is named elsewhere in the same file, or in its parent module's file.
    let named = |path: &str| -> BTreeSet<&String> {
        let (folder, _) = path.rsplit_once('/').unwrap_or_default();
        [
            path.to_owned(),
            format!("{folder}.rs"),
            format!("{folder}/lib.rs"),
        ]
        .iter()
        .filter_map(|file| cited.get(file))
        .flatten()
        .filter_map(|(page, _)| page.as_ref())
        .collect()
    };
    let (mut seen, mut wrong) = (0, Vec::new());
    for (path, all) in &cited {
        for (page, section) in all {
            seen += 1;
            let has = |name: &String| {
                let page = pages.get(name);
                page.is_some_and(|all| section.is_empty() || all.contains(section))
            };
            let leads = match page {
                Some(name) => has(name),
                None => {
                    let named = named(path);
                    named.iter().any(|name| has(name)) || named.is_empty() && pages.keys().any(has)
                }
            };
            if !leads {
                let page = page.as_deref().unwrap_or("the specification");
                wrong.push(format!("{path}: {page} has no section {section:?}"));
            }
        }
    }
    assert!(seen > 300, "only {seen} were found");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

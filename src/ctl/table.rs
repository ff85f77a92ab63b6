//! Output formats (spec/ctl.md §4): the boxed table, tsv, one-line JSON, YAML.

use std::borrow::Cow;

use howdah_support::json_text;
use howdah_support::printable::on_terminal;
use serde_json::{Map, Value};
use unicode_width::UnicodeWidthStr;

use super::yaml;

/// `-f/--format`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(super) enum Format {
    /// Boxed table.
    #[default]
    Pretty,
    /// Tab-separated.
    Tsv,
    /// One line of JSON.
    Json,
    /// YAML.
    #[value(alias = "yml")]
    Yaml,
    /// Boxed table in tree form.
    #[value(skip)]
    Topology,
}

/// A heading and how its column is aligned.
#[derive(Debug, Clone)]
pub(super) struct Column {
    pub(super) heading: Cow<'static, str>,
    pub(super) right: bool,
}

/// A left-aligned column.
pub(super) fn column(heading: impl Into<Cow<'static, str>>) -> Column {
    Column {
        heading: heading.into(),
        right: false,
    }
}

/// A right-aligned column.
pub(super) fn numbers(heading: &'static str) -> Column {
    Column {
        heading: heading.into(),
        right: true,
    }
}

/// The colour of a cell (parameters of SGR) by its heading and text.
pub(super) type CellColour = fn(&str, &str) -> Option<&'static str>;

pub(super) const PLAIN: CellColour = |_, _| None;

/// Text of a value in tsv and in a box.
pub(super) fn plain(value: &Value) -> String {
    match value {
        Value::Object(_) | Value::Array(_) => yaml::flow(value),
        scalar => howdah_config::value::text(scalar),
    }
}

/// Renders rows without a title.
pub(super) fn render(
    columns: &[Column],
    rows: &[Vec<Value>],
    format: Format,
    delimiter: &str,
) -> String {
    match format {
        Format::Pretty | Format::Topology => boxed(columns, rows, None, PLAIN),
        Format::Tsv => {
            let mut out = columns
                .iter()
                .map(|column| column.heading.as_ref())
                .collect::<Vec<_>>()
                .join(delimiter);
            out.push('\n');
            for row in rows {
                out.push_str(&row.iter().map(plain).collect::<Vec<_>>().join(delimiter));
                out.push('\n');
            }
            out
        }
        Format::Json => json_text::render(&objects(columns, rows)) + "\n",
        Format::Yaml => yaml::document(&objects(columns, rows).into()) + "\n",
    }
}

pub(super) fn objects(columns: &[Column], rows: &[Vec<Value>]) -> Vec<Value> {
    let object = |row: &Vec<Value>| -> Value {
        let pairs = columns
            .iter()
            .zip(row)
            .map(|(column, value)| (column.heading.clone().into_owned(), value.clone()));
        Value::Object(pairs.collect::<Map<_, _>>())
    };
    rows.iter().map(object).collect()
}

/// The boxed table, for people. The title overwrites the top rule from its second character.
pub(super) fn boxed(
    columns: &[Column],
    rows: &[Vec<Value>],
    title: Option<&str>,
    paint: CellColour,
) -> String {
    let columns: Vec<Column> = columns
        .iter()
        .map(|column| Column {
            heading: cell(&column.heading).into(),
            right: column.right,
        })
        .collect();
    let rows: Vec<Vec<String>> = rows
        .iter()
        .map(|row| row.iter().map(|value| cell(&plain(value))).collect())
        .collect();
    let title = title.map(cell);
    let mut widths: Vec<usize> = columns
        .iter()
        .map(|column| column.heading.width())
        .collect();
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell
                .split('\n')
                .map(UnicodeWidthStr::width)
                .max()
                .unwrap_or(0)
                .max(*width);
        }
    }
    let rule = widths.iter().fold("+".to_owned(), |rule, width| {
        rule + &"-".repeat(width + 2) + "+"
    });
    let every_row = rows.iter().flatten().any(|cell| cell.contains('\n'));
    let mut out = match title {
        None => rule.clone(),
        Some(title) => {
            let title: String = title.chars().take(rule.len() - 2).collect();
            let rest: String = rule.chars().skip(1 + title.width()).collect();
            format!("+{title}{rest}")
        }
    };
    out.push('\n');
    let headings: Vec<String> = columns
        .iter()
        .map(|column| column.heading.clone().into_owned())
        .collect();
    push_row(&mut out, &columns, &widths, &headings, PLAIN);
    out.push_str(&rule);
    out.push('\n');
    for (number, row) in rows.iter().enumerate() {
        push_row(&mut out, &columns, &widths, row, paint);
        if every_row && number + 1 < rows.len() {
            out.push_str(&rule);
            out.push('\n');
        }
    }
    out.push_str(&rule);
    out.push('\n');
    out
}

/// Wraps the widest columns until the boxed table has this width, or its columns would be too narrow to read.
pub(super) fn fit(columns: &[Column], rows: &mut [Vec<Value>], width: usize) {
    const MIN_WIDTH: usize = 20;
    let widest = |at: usize| {
        rows.iter()
            .map(|row| plain(&row[at]).width())
            .fold(columns[at].heading.len(), usize::max)
    };
    let widths: Vec<usize> = (0..columns.len()).map(widest).collect();
    let fits = |limit: &usize| widths.iter().map(|it| it.min(limit) + 3).sum::<usize>() < width;
    let limit = (MIN_WIDTH..width).rfind(fits).unwrap_or(MIN_WIDTH);
    for cell in rows.iter_mut().flatten() {
        if let Value::String(text) = cell {
            *text = wrapped(text, limit);
        }
    }
}

/// Breaks lines between clauses, or within a clause that is too long for a line.
fn wrapped(text: &str, limit: usize) -> String {
    let fits = |text: &str| text.trim_end().width() <= limit;
    let mut pieces = vec![text];
    for separator in ["; ", ": ", ", ", " "] {
        let split = |piece| {
            if fits(piece) {
                vec![piece]
            } else {
                str::split_inclusive(piece, separator).collect()
            }
        };
        pieces = pieces.into_iter().flat_map(split).collect();
    }
    let mut lines: Vec<String> = Vec::new();
    for piece in pieces {
        match lines
            .last_mut()
            .filter(|line| fits(&format!("{line}{piece}")))
        {
            Some(line) => line.push_str(piece),
            None => lines.push(piece.to_owned()),
        }
    }
    lines
        .iter()
        .map(|it| it.trim_end())
        .collect::<Vec<_>>()
        .join("\n")
}

/// Escapes a cell's text. Line breaks stay, but tabs are escaped because their width varies.
fn cell(text: &str) -> String {
    on_terminal(text).replace('\t', "\\t")
}

fn push_row(
    out: &mut String,
    columns: &[Column],
    widths: &[usize],
    row: &[String],
    paint: CellColour,
) {
    let lines = row
        .iter()
        .map(|cell| cell.split('\n').count())
        .max()
        .unwrap_or(1);
    for number in 0..lines {
        out.push('|');
        for ((column, width), cell) in columns.iter().zip(widths).zip(row) {
            let text = cell.split('\n').nth(number).unwrap_or("");
            let pad = " ".repeat(width - text.width());
            let (before, after) = if column.right {
                (pad.as_str(), "")
            } else {
                ("", pad.as_str())
            };
            match paint(&column.heading, text) {
                Some(colour) => {
                    out.push_str(&format!(" {before}\x1b[{colour}m{text}\x1b[0m{after} |"));
                }
                None => out.push_str(&format!(" {before}{text}{after} |")),
            }
        }
        out.push('\n');
    }
}

//! YAML 1.1, safe subset, into JSON values: the scalar rules of PyYAML's safe loader on the events of `saphyr-parser`
//! (spec/configuration.md §1.1). Anchors, aliases and merge keys work; tags other than YAML's own scalars are faults.
//!
//! Never reads files, never constructs anything but plain values, and bounds what it builds (aliases cannot explode).

use std::collections::HashMap;

use saphyr_parser::{Event, Parser, ScalarStyle, Span, Tag};
use serde_json::{Map, Number, Value};

/// The limits of a document, with its aliases expanded. A value with an anchor counts twice, because a copy of it is kept.
pub const MAX_DEPTH: usize = 100;
const MAX_NODES: usize = 200_000;
const MAX_BYTES: usize = super::text::MAX_BYTES;
/// The parser holds all tokens of a bracket before it reports the first one, which takes up to 260 times the size of the text.
pub(crate) const MAX_TEXT_BYTES: usize = 512 << 10;

/// It does not name the tag, which may be a password without quotes.
const UNKNOWN_TAG: &str = "this tag is not supported; put a text that begins with ! in quotes";

/// Why a text is not YAML, and where.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}, column {column}: {reason}")]
pub struct YamlError {
    /// The line, counted from 1.
    pub line: usize,
    /// The column, counted from 1.
    pub column: usize,
    pub reason: String,
}

/// How a key of a document was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Written {
    /// The dotted key.
    pub key: String,
    pub line: usize,
    /// The line of the same key earlier in its mapping, whose value is dropped.
    pub replaces: Option<usize>,
    /// The value has no quotes, and was read as a number or boolean whose text is different.
    pub is_respelt: bool,
}

/// Parses one document; an empty text is null.
///
/// # Errors
/// Fails, with line and column, on anything that PyYAML's `safe_load` refuses, except for tabs between words.
pub fn parse(text: &str) -> Result<Value, YamlError> {
    parse_with_keys(text).map(|(value, _)| value)
}

/// Like [`parse`], and also tells how each key was written.
pub(crate) fn parse_with_keys(text: &str) -> Result<(Value, Vec<Written>), YamlError> {
    // The text may have a byte-order mark if a shell copied a file into a variable.
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    if text.len() > MAX_TEXT_BYTES {
        return Err(YamlError {
            line: 1,
            column: 1,
            reason: format!("the document is larger than {} KiB", MAX_TEXT_BYTES >> 10),
        });
    }
    let mut builder = Builder {
        parser: Parser::new_from_str(text),
        anchors: HashMap::new(),
        size: Size::default(),
        deepest: 0,
        path: Vec::new(),
        written: Vec::new(),
    };
    let mut document = None;
    loop {
        let (event, span) = builder.next()?;
        match event {
            Event::StreamEnd => return Ok((document.unwrap_or(Value::Null), builder.written)),
            Event::StreamStart | Event::DocumentStart(_) | Event::DocumentEnd | Event::Nothing => {}
            other => {
                if document.is_some() {
                    return Err(at(&span, "expected a single document, found another one"));
                }
                document = Some(builder.node(other, &span, 0)?);
            }
        }
    }
}

fn at(span: &Span, reason: impl Into<String>) -> YamlError {
    YamlError {
        line: span.start.line(),
        column: span.start.col() + 1,
        reason: reason.into(),
    }
}

struct Builder<'input> {
    parser: Parser<'input, saphyr_parser::StrInput<'input>>,
    /// Each anchor's value, with its size and the number of levels below it.
    anchors: HashMap<usize, (Value, Size, usize)>,
    size: Size,
    /// The deepest level reached in the node that is being built.
    deepest: usize,
    /// The keys of the mappings around that node.
    path: Vec<String>,
    written: Vec<Written>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Size {
    nodes: usize,
    bytes: usize,
}

impl Size {
    fn of_text(text: &str) -> Size {
        let bytes = text.len();
        Size { nodes: 0, bytes }
    }
}

impl<'input> Builder<'input> {
    fn next(&mut self) -> Result<(Event<'input>, Span), YamlError> {
        match self.parser.next() {
            Some(Ok(pair)) => Ok(pair),
            Some(Err(error)) => {
                let mark = error.marker();
                Err(YamlError {
                    line: mark.line(),
                    column: mark.col() + 1,
                    reason: error.info().to_owned(),
                })
            }
            None => Ok((Event::StreamEnd, Span::default())),
        }
    }

    fn node(
        &mut self,
        event: Event<'input>,
        span: &Span,
        depth: usize,
    ) -> Result<Value, YamlError> {
        let (before, deepest_before) = (self.size, std::mem::take(&mut self.deepest));
        self.grow(Size { nodes: 1, bytes: 0 }, depth, span)?;
        let (value, anchor) = match event {
            Event::Scalar(text, style, anchor, tag) => {
                self.grow(Size::of_text(&text), depth, span)?;
                (scalar(&text, style, tag.as_deref(), span)?, anchor)
            }
            Event::SequenceStart(anchor, tag) => {
                only_own_tag(tag.as_deref(), "seq", span)?;
                let mut items = Vec::new();
                loop {
                    match self.next()? {
                        (Event::SequenceEnd, _) => break,
                        (event, span) => items.push(self.node(event, &span, depth + 1)?),
                    }
                }
                (Value::Array(items), anchor)
            }
            Event::MappingStart(anchor, tag) => {
                only_own_tag(tag.as_deref(), "map", span)?;
                (Value::Object(self.mapping(depth)?), anchor)
            }
            Event::Alias(id) => {
                let unknown = || at(span, "an alias inside its own anchor, or of an unknown one");
                let &(_, size, levels) = self.anchors.get(&id).ok_or_else(unknown)?;
                self.grow(size, depth + levels, span)?;
                (self.anchors[&id].0.clone(), 0)
            }
            _ => return Err(at(span, "unexpected end of the document")),
        };
        if anchor != 0 {
            let size = Size {
                nodes: self.size.nodes - before.nodes,
                bytes: self.size.bytes - before.bytes,
            };
            self.grow(size, depth, span)?;
            self.anchors
                .insert(anchor, (value.clone(), size, self.deepest - depth));
        }
        self.deepest = self.deepest.max(deepest_before);
        Ok(value)
    }

    /// Accounts for what is about to be built, which reaches down to `depth`.
    fn grow(&mut self, by: Size, depth: usize, span: &Span) -> Result<(), YamlError> {
        self.size.nodes += by.nodes;
        self.size.bytes += by.bytes;
        self.deepest = self.deepest.max(depth);
        let limit = match self.size {
            _ if depth > MAX_DEPTH => {
                return Err(at(span, format!("nested deeper than {MAX_DEPTH} levels")));
            }
            size if size.nodes > MAX_NODES => format!("{MAX_NODES} values"),
            size if size.bytes > MAX_BYTES => format!("{} MB", MAX_BYTES >> 20),
            _ => return Ok(()),
        };
        Err(at(
            span,
            format!(
                "the document is too large: with its aliases expanded, it has more than {limit}"
            ),
        ))
    }

    fn mapping(&mut self, depth: usize) -> Result<Map<String, Value>, YamlError> {
        let mut map = Map::new();
        let mut merged = Map::new();
        let mut lines = HashMap::new();
        loop {
            let (event, span) = self.next()?;
            let (key, merges) = match event {
                Event::MappingEnd => break,
                // The key keeps its spelling: `on:` stays "on", `1:` stays "1".
                Event::Scalar(text, style, _, _) => {
                    let merges = style == ScalarStyle::Plain && text == "<<";
                    (text.into_owned(), merges)
                }
                Event::Alias(_) => match self.node(event, &span, depth + 1)? {
                    Value::String(text) => (text, false),
                    Value::Number(number) => (number.to_string(), false),
                    _ => return Err(at(&span, "a key must be a plain word")),
                },
                _ => return Err(at(&span, "a key must be a plain word")),
            };
            let line = span.start.line();
            self.path.push(key.clone());
            let path = self.path.join(".");
            self.grow(Size::of_text(&path), depth, &span)?;
            let (event, span) = self.next()?;
            let spelling = match &event {
                Event::Scalar(text, ScalarStyle::Plain, _, None) => Some(text.to_string()),
                _ => None,
            };
            let value = self.node(event, &span, depth + 1)?;
            self.path.pop();
            if !merges {
                self.written.push(Written {
                    key: path,
                    line,
                    replaces: lines.insert(key.clone(), line),
                    is_respelt: !value.is_null()
                        && spelling.is_some_and(|it| it != super::value::text(&value)),
                });
                map.insert(key, value);
                continue;
            }
            let sources = match value {
                Value::Object(_) => vec![value],
                Value::Array(items) => items,
                _ => return Err(at(&span, "`<<` needs a mapping or a list of mappings")),
            };
            // The first mapping of a list wins; explicit keys win over all.
            for source in sources {
                let Value::Object(source) = source else {
                    return Err(at(&span, "`<<` needs a mapping or a list of mappings"));
                };
                for (key, value) in source {
                    merged.entry(key).or_insert(value);
                }
            }
        }
        for (key, value) in merged {
            map.entry(key).or_insert(value);
        }
        Ok(map)
    }
}

fn only_own_tag(tag: Option<&Tag>, own: &str, span: &Span) -> Result<(), YamlError> {
    let Some(tag) = tag else { return Ok(()) };
    let is_own = tag.is_yaml_core_schema() && tag.suffix == own;
    let is_non_specific = tag.handle.is_empty() && tag.suffix == "!";
    if is_own || is_non_specific {
        Ok(())
    } else {
        Err(at(span, UNKNOWN_TAG))
    }
}

fn scalar(
    text: &str,
    style: ScalarStyle,
    tag: Option<&Tag>,
    span: &Span,
) -> Result<Value, YamlError> {
    let Some(tag) = tag else {
        return Ok(if style == ScalarStyle::Plain {
            plain(text)
        } else {
            Value::String(text.to_owned())
        });
    };
    if !tag.is_yaml_core_schema() {
        return if tag.suffix == "!" || (tag.handle == "!" && tag.suffix.is_empty()) {
            Ok(Value::String(text.to_owned()))
        } else {
            Err(at(span, UNKNOWN_TAG))
        };
    }
    let wrong = || at(span, format!("{text:?} is not a valid !!{}", tag.suffix));
    match tag.suffix.as_str() {
        "str" => Ok(Value::String(text.to_owned())),
        "null" => Ok(Value::Null),
        "bool" => boolean(text).map(Value::Bool).ok_or_else(wrong),
        "int" => integer(text).ok_or_else(wrong),
        "float" => float(text)
            .or_else(|| integer(text))
            .or_else(|| Number::from_f64(text.parse().ok()?).map(Value::Number))
            .ok_or_else(wrong),
        "timestamp" => Ok(Value::String(text.to_owned())),
        _ => Err(at(
            span,
            format!("the tag !!{} is not supported", tag.suffix),
        )),
    }
}

/// What PyYAML's implicit resolvers make of an unquoted scalar. Dates and infinities stay text: JSON has neither.
fn plain(text: &str) -> Value {
    if matches!(text, "" | "~" | "null" | "Null" | "NULL") {
        return Value::Null;
    }
    boolean(text)
        .map(Value::Bool)
        .or_else(|| integer(text))
        .or_else(|| float(text))
        .unwrap_or_else(|| Value::String(text.to_owned()))
}

fn boolean(text: &str) -> Option<bool> {
    match text {
        "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => Some(true),
        "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => Some(false),
        _ => None,
    }
}

fn signed(text: &str) -> (bool, &str) {
    match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    }
}

fn integer(text: &str) -> Option<Value> {
    let (negative, digits) = signed(text);
    let radix = |digits: &str, radix: u32| -> Option<i128> {
        let bare: String = digits.chars().filter(|c| *c != '_').collect();
        let valid = !bare.is_empty() && bare.chars().all(|c| c.is_digit(radix));
        valid
            .then(|| i128::from_str_radix(&bare, radix).ok())
            .flatten()
    };
    let first = digits.chars().next()?;
    let magnitude = if let Some(binary) = digits.strip_prefix("0b") {
        radix(binary, 2)?
    } else if let Some(hex) = digits.strip_prefix("0x") {
        radix(hex, 16)?
    } else if digits == "0" {
        0
    } else if first == '0' {
        radix(&digits[1..], 8)?
    } else if !('1'..='9').contains(&first) {
        return None;
    } else if digits.contains(':') {
        sexagesimal(digits)?
    } else {
        radix(digits, 10)?
    };
    let number = if negative { -magnitude } else { magnitude };
    let number = i64::try_from(number)
        .map(Number::from)
        .ok()
        .or_else(|| u64::try_from(number).map(Number::from).ok())?;
    Some(Value::Number(number))
}

fn sexagesimal(digits: &str) -> Option<i128> {
    let mut total: i128 = 0;
    for (position, part) in digits.split(':').enumerate() {
        let bare: String = part.chars().filter(|c| *c != '_').collect();
        let valid = !bare.is_empty() && bare.bytes().all(|b| b.is_ascii_digit());
        if !valid
            || (position > 0
                && (part.len() > 2 || part.contains('_') || bare.parse::<u8>().ok()? > 59))
        {
            return None;
        }
        total = total.checked_mul(60)?.checked_add(bare.parse().ok()?)?;
    }
    Some(total)
}

fn float(text: &str) -> Option<Value> {
    let (negative, digits) = signed(text);
    let (mantissa, exponent) = match digits.find(['e', 'E']) {
        Some(position) => (&digits[..position], Some(&digits[position + 1..])),
        None => (digits, None),
    };
    // PyYAML requires a decimal point, and a sign in the exponent: `1e5` and `1.5e5` are text.
    let (whole, fraction) = mantissa.split_once('.')?;
    let is_digits = |part: &str| part.bytes().all(|b| b.is_ascii_digit() || b == b'_');
    let starts_with_digit = |part: &str| part.bytes().next().is_some_and(|b| b.is_ascii_digit());
    if !is_digits(fraction)
        || (whole.is_empty() && (!starts_with_digit(fraction) || text.starts_with(['-', '+'])))
    {
        return None;
    }
    if let Some(exponent) = exponent {
        let unsigned = exponent.strip_prefix(['+', '-'])?;
        if unsigned.is_empty()
            || !unsigned.bytes().all(|b| b.is_ascii_digit())
            || whole.contains(':')
        {
            return None;
        }
    }
    let whole = if whole.contains(':') {
        sexagesimal(whole)?.to_string()
    } else if whole.is_empty() || (starts_with_digit(whole) && is_digits(whole)) {
        whole.replace('_', "")
    } else {
        return None;
    };
    let exponent = exponent.map(|e| format!("e{e}")).unwrap_or_default();
    let number: f64 = format!("0{whole}.{}0{exponent}", fraction.replace('_', ""))
        .parse()
        .ok()?;
    Number::from_f64(if negative { -number } else { number }).map(Value::Number)
}

/// Block-style text of a value, ready to be parsed again.
#[must_use]
pub fn emit(value: &Value) -> String {
    let writer = Writer {
        sorts_keys: false,
        scalar: |value, _| emit_scalar(value),
    };
    writer.document(value)
}

/// Writes block style. Lists start at their key's column, as PyYAML writes them.
pub struct Writer {
    pub sorts_keys: bool,
    /// Writes a scalar or an empty collection, within a block of this indentation.
    pub scalar: fn(&Value, usize) -> String,
}

impl Writer {
    /// A whole document, with a final newline.
    pub fn document(&self, value: &Value) -> String {
        self.block(value, 0)
            .unwrap_or_else(|| (self.scalar)(value, 0) + "\n")
    }

    /// The lines of a collection that is not empty. The caller indents the first one.
    fn block(&self, value: &Value, indent: usize) -> Option<String> {
        let scalar = |value| (self.scalar)(value, indent) + "\n";
        let entries: Vec<String> = match value {
            Value::Object(map) => {
                let mut pairs: Vec<_> = map.iter().collect();
                if self.sorts_keys {
                    pairs.sort_by_key(|(key, _)| *key);
                }
                let entries = pairs.into_iter().map(|(key, value)| {
                    let inner = if value.is_object() {
                        indent + 2
                    } else {
                        indent
                    };
                    match self.block(value, inner) {
                        Some(block) => format!("{}:\n{:inner$}{block}", emit_text(key, false), ""),
                        None => format!("{}: {}", emit_text(key, false), scalar(value)),
                    }
                });
                entries.collect()
            }
            Value::Array(items) => (items.iter())
                .map(|it| self.block(it, indent + 2).unwrap_or_else(|| scalar(it)))
                .map(|item| format!("- {item}"))
                .collect(),
            _ => return None,
        };
        (!entries.is_empty()).then(|| entries.join(&" ".repeat(indent)))
    }
}

fn emit_scalar(value: &Value) -> String {
    match value {
        Value::String(text) => emit_text(text, false),
        // A float keeps its point, or it would come back as text or as an integer.
        Value::Number(number) if number.is_f64() && !number.to_string().contains('.') => {
            format!("!!float '{number}'")
        }
        // Empty collections are the same in JSON.
        other => other.to_string(),
    }
}

/// Writes a string unquoted if it would be read back as the same string, and quoted otherwise. `in_flow` is for one within brackets or braces.
#[must_use]
pub fn emit_text(string: &str, in_flow: bool) -> String {
    let is_special = |c: char| c.is_control() || matches!(c, '\u{2028}' | '\u{2029}' | '\u{feff}');
    if string.chars().any(is_special) {
        let mut out = String::from("\"");
        for c in string.chars() {
            match c {
                '"' => out.push_str("\\\""),
                '\\' => out.push_str("\\\\"),
                '\n' => out.push_str("\\n"),
                '\t' => out.push_str("\\t"),
                '\r' => out.push_str("\\r"),
                c if c.is_control() => out.push_str(&format!("\\x{:02X}", u32::from(c))),
                c if is_special(c) => out.push_str(&format!("\\u{:04X}", u32::from(c))),
                c => out.push(c),
            }
        }
        out.push('"');
        return out;
    }
    if is_plain(string, in_flow) {
        string.to_owned()
    } else {
        format!("'{}'", string.replace('\'', "''"))
    }
}

fn is_plain(string: &str, in_flow: bool) -> bool {
    let Some(first) = string.chars().next() else {
        return false;
    };
    let indicator = "!&*%@`'\"#|>,[]{}".contains(first)
        || ("-?:".contains(first)
            && string[1..]
                .chars()
                .next()
                .is_none_or(|c| c == ' ' || (in_flow && ",[]{}".contains(c))));
    !indicator
        && !string.starts_with(' ')
        && !string.ends_with([' ', ':'])
        && !string.contains(": ")
        && !string.contains(" #")
        && !string.starts_with("---")
        && !string.starts_with("...")
        && !(in_flow && string.contains([',', '[', ']', '{', '}', '?']))
        && !reads_as_other_type(string)
}

/// Whether a reader of YAML 1.1 would take the unquoted string for something else. Others know types that [`plain`] leaves as text.
fn reads_as_other_type(string: &str) -> bool {
    let unsigned = signed(string).1;
    let year = string.split_once('-').map(|(year, _)| year);
    let is_date = string.len() >= 8
        && year.is_some_and(|year| year.len() == 4 && year.parse::<u16>().is_ok())
        && (string.chars()).all(|c| c.is_ascii_digit() || "-:.+TtZ ".contains(c));
    !plain(string).is_string()
        || ["<<", "=", ".inf", ".nan"].contains(&unsigned.to_lowercase().as_str())
        || has_form_of_number(unsigned)
        || is_date
}

/// Includes numbers that are too large for JSON.
fn has_form_of_number(unsigned: &str) -> bool {
    let digits = unsigned.replace('_', "");
    let is_integer = match digits.split_at_checked(2) {
        Some(("0x" | "0b", rest)) => rest.bytes().all(|it| it.is_ascii_hexdigit()),
        _ => digits.bytes().all(|it| it.is_ascii_digit() || it == b':'),
    };
    is_integer || digits.contains('.') && digits.parse().is_ok_and(f64::is_infinite)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn scalars_follow_pyyaml() {
        for (text, expected) in [
            ("on", json!(true)),
            ("Off", json!(false)),
            ("yes", json!(true)),
            ("oN", json!("oN")),
            ("y", json!("y")),
            ("0644", json!(420)),
            ("-010", json!(-8)),
            ("0o644", json!("0o644")),
            ("08", json!("08")),
            ("0x10", json!(16)),
            ("0b101", json!(5)),
            ("1_000", json!(1000)),
            ("1:30", json!(90)),
            ("1:99", json!("1:99")),
            ("h1:2379", json!("h1:2379")),
            ("127.0.0.1:5432", json!("127.0.0.1:5432")),
            ("1.5", json!(1.5)),
            ("1.", json!(1.0)),
            (".5", json!(0.5)),
            ("1e5", json!("1e5")),
            ("1.0e+5", json!(100_000.0)),
            ("1.5e5", json!("1.5e5")),
            ("1:30.5", json!(90.5)),
            ("~", json!(null)),
            ("null", json!(null)),
            ("", json!(null)),
            ("'on'", json!("on")),
            ("\"1\"", json!("1")),
            ("!!str 1", json!("1")),
            ("!!int '7'", json!(7)),
            ("2024-01-01", json!("2024-01-01")),
            ("1.2.3", json!("1.2.3")),
            ("\u{feff}a: 1", json!({"a": 1})),
            ("-", json!([null])),
            ("+", json!("+")),
            (
                "18446744073709551615",
                json!(18_446_744_073_709_551_615_u64),
            ),
        ] {
            assert_eq!(parse(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn collections_anchors_and_merge_keys() {
        let text = "base: &b {a: 1, c: 3}\nuse:\n  <<: *b\n  a: 2\nboth:\n  <<: [{a: 9}, *b]\nlist:\n- &x 5\n- *x\n1: one\non: x\n";
        assert_eq!(
            parse(text).unwrap(),
            json!({"base": {"a": 1, "c": 3}, "use": {"a": 2, "c": 3}, "both": {"a": 9, "c": 3}, "list": [5, 5], "1": "one", "on": "x"})
        );
        assert_eq!(
            parse("{app: patroni, k: v}").unwrap(),
            json!({"app": "patroni", "k": "v"})
        );
        assert_eq!(
            parse("[h1:2379,'h2:2379']").unwrap(),
            json!(["h1:2379", "h2:2379"])
        );
        assert_eq!(
            parse("a: |\n  x\n  y\nb: >-\n  p\n  q\n").unwrap(),
            json!({"a": "x\ny\n", "b": "p q"})
        );
        assert_eq!(
            parse("a: |\n x\n \nb: |\n\nc: d\n  --- e\n").unwrap(),
            json!({"a": "x\n", "b": "", "c": "d --- e"})
        );
        assert_eq!(
            parse("[a: 1, b: {c: 1, d: 2}, e -]").unwrap(),
            json!([{"a": 1}, {"b": {"c": 1, "d": 2}}, "e -"])
        );
        assert_eq!(parse("a: 1\na: 2\n").unwrap(), json!({"a": 2}));
    }

    #[test]
    fn faults_say_where() {
        let error = parse("a: 1\nb: [1, 2\nc: 3\n").unwrap_err();
        assert!(error.line >= 2, "{error}");
        assert_eq!(parse("a: !!python/object:os.system x").unwrap_err().line, 1);
        assert!(
            parse("a: 1\n---\nb: 2\n")
                .unwrap_err()
                .reason
                .contains("single document")
        );
        assert!(parse("a: *nowhere").is_err());
        assert!(parse("[1, 2]: x").is_err());
    }

    #[test]
    fn what_is_emitted_comes_back() {
        let value = json!({
            "a": {"b": [1, 2.5, {"c": "on", "d": {"e": null}}, ["x", "0644"], {}, []], "f": "it's: so"},
            "on": "-", "plain": "some text, with # not a comment#", "date": "2024-01-01", "lines": "a\nb\t", "empty": "",
            "hash": "#FIXME", "format": "%(asctime)s %(levelname)s", "star": "*", "addr": "[::1]:5432", "t": true, "big": 1e300,
        });
        let text = emit(&value);
        assert_eq!(parse(&text).unwrap(), value, "{text}");
        assert!(
            text.starts_with("a:\n  b:\n  - 1\n  - 2.5\n  - c: 'on'\n    d:\n      e: null\n"),
            "{text}"
        );
        assert_eq!(
            parse(&emit(&json!([["a"], "b"]))).unwrap(),
            json!([["a"], "b"])
        );
    }

    #[test]
    fn aliases_cannot_explode() {
        let mut text = String::from("a0: &a0 [x,x,x,x,x,x,x,x,x,x]\n");
        for level in 1..12 {
            let below = format!("*a{}", level - 1);
            text.push_str(&format!(
                "a{level}: &a{level} [{}]\n",
                vec![below; 10].join(",")
            ));
        }
        let reason = |text: &str| parse(text).unwrap_err().reason;
        assert!(reason(&text).ends_with("more than 200000 values"));
        let nested = |inner: &str| format!("{}{inner}{}", "[".repeat(60), "]".repeat(60));
        let deep = format!("a: &a {}\nb: {}", nested("x"), nested("*a"));
        assert_eq!(reason(&deep), "nested deeper than 100 levels");
        let wide = format!("a: &a {}\nb: [{}]", "x".repeat(100_000), "*a,".repeat(300));
        assert!(reason(&wide).ends_with("more than 16 MB"));
        assert!(parse(&"[".repeat(5000)).is_err());
    }

    #[test]
    fn a_long_text_is_refused_before_it_is_parsed() {
        let long = format!("a: {}", "x".repeat(MAX_TEXT_BYTES - 3));
        assert!(parse(&long).is_ok());
        let error = parse(&(long + "x")).unwrap_err();
        assert_eq!(error.reason, "the document is larger than 512 KiB");
    }
}

//! Writes YAML as Patroni's tools do: block style, sorted keys, lists not indented below their key, and Unicode unescaped.

use howdah_config::yaml::{Writer, emit_text as text};
use serde_json::{Map, Value};

/// A whole document, with a final newline.
pub(super) fn document(value: &Value) -> String {
    let writer = Writer {
        sorts_keys: true,
        scalar: block_scalar,
    };
    writer.document(value)
}

/// One line: `{a: 1, b: x}`.
pub(super) fn flow(value: &Value) -> String {
    match value {
        Value::Object(map) => {
            let pairs: Vec<String> = sorted(map)
                .into_iter()
                .map(|(key, value)| format!("{}: {}", text(key, true), flow(value)))
                .collect();
            format!("{{{}}}", pairs.join(", "))
        }
        Value::Array(items) => format!(
            "[{}]",
            items.iter().map(flow).collect::<Vec<_>>().join(", ")
        ),
        other => scalar(other, true),
    }
}

fn sorted(map: &Map<String, Value>) -> Vec<(&String, &Value)> {
    let mut pairs: Vec<_> = map.iter().collect();
    pairs.sort_by_key(|(key, _)| *key);
    pairs
}

fn block_scalar(value: &Value, indent: usize) -> String {
    match value {
        Value::String(string) if folds(string) => folded(string, indent + 2),
        other => scalar(other, false),
    }
}

/// Whether the string has several lines and can be single-quoted. That requires no spaces around line breaks, and no other control characters.
fn folds(string: &str) -> bool {
    string.contains('\n')
        && !string.contains("\n ")
        && !string.contains(" \n")
        && !string.chars().any(|c| c.is_control() && c != '\n')
}

/// Single-quotes a multi-line string. Each run of line breaks gets one more, because YAML drops one when reading.
fn folded(string: &str, indent: usize) -> String {
    let mut out = String::from("'");
    let mut after_break = false;
    for c in string.replace('\'', "''").chars() {
        if c == '\n' {
            if !after_break {
                out.push('\n');
            }
            out.push('\n');
        } else {
            if after_break {
                out.push_str(&" ".repeat(indent));
            }
            out.push(c);
        }
        after_break = c == '\n';
    }
    if after_break {
        out.push_str(&" ".repeat(indent));
    }
    out.push('\'');
    out
}

fn scalar(value: &Value, in_flow: bool) -> String {
    match value {
        Value::String(string) => text(string, in_flow),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn blocks() {
        let value = json!({
            "ttl": 30,
            "b": {"y": "on", "x": ["a", {"k": 1, "j": []}], "z": {}},
            "a": null,
            "text": "64MB",
            "odd": "a: b",
            "quote": "it's",
            "empty": "",
            "number": "12",
            "star": "*",
            "command": "cp /a/%f \"%p\"",
            "two": "x\ny",
            "f": 0.5
        });
        let want = "a: null\nb:\n  x:\n  - a\n  - j: []\n    k: 1\n  y: 'on'\n  z: {}\ncommand: cp /a/%f \"%p\"\nempty: ''\nf: 0.5\n\
                    number: '12'\nodd: 'a: b'\nquote: it's\nstar: '*'\ntext: 64MB\nttl: 30\ntwo: 'x\n\n  y'\n";
        assert_eq!(document(&value), want);
        assert_eq!(howdah_config::yaml::parse(want).unwrap(), value);
        assert_eq!(document(&json!({})), "{}\n");
        let lines =
            json!({"two": "x\ny\n\nz\n", "l": ["a\nb"], "m": {"k": "it's\nb"}, "t": "a \nb"});
        let want = "l:\n- 'a\n\n  b'\nm:\n  k: 'it''s\n\n    b'\nt: \"a \\nb\"\ntwo: 'x\n\n  y\n\n\n  z\n\n  '\n";
        assert_eq!(document(&lines), want);
    }

    #[test]
    fn texts_that_look_like_something_else_are_quoted() {
        for text in [
            "1",
            "-1",
            "0x1f",
            "0xFFFFFFFFFFFFFFFFFFFFF",
            "1_000_000_000_000_000_000_000",
            "9999999999999999999:30",
            "0_",
            "0x_",
            "1.0e+999",
            "1.5",
            "1.",
            ".5",
            "1.5e+3",
            "12:30",
            "2030-01-01",
            "2030-01-01T00:00:00+00:00",
            "~",
            "No",
            "a:",
            "- a",
            "a #b",
            "@x",
        ] {
            assert_eq!(super::text(text, false), format!("'{text}'"));
        }
        for text in [
            "0/5000148",
            "1.2.3",
            "10.0.0.1",
            "a-b",
            "a:b",
            "-a",
            "1e3",
            "host:5432",
        ] {
            assert_eq!(super::text(text, false), text);
        }
        assert_eq!(flow(&json!({"b": "x, y", "a": 1})), "{a: 1, b: 'x, y'}");
    }
}

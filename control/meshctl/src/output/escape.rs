//! Makes text from containers, labels and registries safe to show on a terminal.

use std::fmt::Write as _;

use serde_json::Value;

/// Returns the text with its control characters written out, such as `\n` and `\x1b`. The result
/// stays on one line and cannot move the cursor. Backslashes are not doubled, so escaping twice
/// is the same as escaping once.
pub(crate) fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        // Writing to a string cannot fail.
        let _ = match c {
            '\n' | '\r' | '\t' => write!(out, "{}", c.escape_default()),
            c if c.is_ascii_control() => write!(out, "\\x{:02x}", u32::from(c)),
            c if is_control(c) => write!(out, "{}", c.escape_unicode()),
            c => out.write_char(c),
        };
    }
    out
}

/// Matches control characters, Unicode's line separators, and the bidirectional controls that
/// reorder the rest of a line.
fn is_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes multi-line text, but keeps its line ends and tabs.
pub(super) fn escaped_lines(text: &str) -> String {
    let line = |line: &str| line.split('\t').map(escaped).collect::<Vec<_>>().join("\t");
    let lines = |text: &str| text.split('\n').map(line).collect::<Vec<_>>().join("\n");
    text.split("\r\n").map(lines).collect::<Vec<_>>().join("\r\n")
}

/// Escapes control characters in all keys and strings of an object, so that they cannot break a
/// template's layout.
pub(super) fn escaped_fields(value: &Value) -> Value {
    match value {
        Value::String(text) => escaped(text).into(),
        Value::Array(items) => items.iter().map(escaped_fields).collect(),
        Value::Object(fields) => {
            fields.iter().map(|(key, field)| (escaped(key), escaped_fields(field))).collect()
        }
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn control_characters_are_written_out() {
        assert_eq!(escaped("a\x1b[2J\r\n\tb\x07\x7f"), r"a\x1b[2J\r\n\tb\x07\x7f");
        assert_eq!(escaped("\u{9b}1m\u{202e}\u{2028}"), r"\u{9b}1m\u{202e}\u{2028}");
        let harmless = "ä 日本 👩\u{200d}💻 \\_ \"web\"";
        assert_eq!(escaped(harmless), harmless);
        assert_eq!(escaped_lines("a\tb\r\nc\nd\re\x1b"), "a\tb\r\nc\nd\\re\\x1b");
    }

    proptest! {
        #[test]
        fn no_control_character_is_left(text in prop::collection::vec(any::<char>(), 0..20)) {
            let once = escaped(&String::from_iter(text));
            prop_assert!(!once.contains(is_control));
            prop_assert_eq!(escaped(&once), once);
        }
    }
}

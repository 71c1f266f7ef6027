//! Prints a Compose file's tree as YAML. Both our parser and other YAML parsers must read the
//! output back as the same tree.

use super::{
    scalar,
    yaml::{Node, Value},
};

/// Formats a tree as YAML. Unless `skip_interpolation` is set, `$` is doubled, so that nothing is
/// substituted when the output is loaded again.
pub(super) fn yaml(node: &Node, skip_interpolation: bool) -> String {
    let mut text = String::new();
    write(node, 0, skip_interpolation, &mut text);
    text.truncate(text.trim_end().len());
    text
}

/// Writes a value after its key or dash.
fn write(node: &Node, depth: usize, skip_interpolation: bool, out: &mut String) {
    let indent = "  ".repeat(depth);
    let scalar = match &node.value {
        Value::Map(fields) if !fields.is_empty() => {
            for (index, (key, value)) in fields.iter().enumerate() {
                // The first field of a list item is on the same line as the dash.
                if index > 0 || out.ends_with('\n') || out.is_empty() {
                    out.push_str(&indent);
                }
                out.push_str(&quoted(key));
                out.push(':');
                let nested = matches!(&value.value, Value::Map(fields) if !fields.is_empty())
                    || matches!(&value.value, Value::List(items) if !items.is_empty());
                out.push(if nested { '\n' } else { ' ' });
                write(value, depth + 1, skip_interpolation, out);
            }
            return;
        }
        Value::List(items) if !items.is_empty() => {
            for item in items {
                out.push_str(&indent);
                out.push_str("- ");
                write(item, depth + 1, skip_interpolation, out);
            }
            return;
        }
        Value::Map(_) => "{}".to_owned(),
        Value::List(_) => "[]".to_owned(),
        Value::Null => "null".to_owned(),
        Value::Int(number) => number.to_string(),
        Value::Float(number) => number.to_string(),
        Value::Flag(flag) => flag.to_string(),
        Value::Plain(text) | Value::Text(text) if skip_interpolation => quoted(text),
        Value::Plain(text) | Value::Text(text) => quoted(&text.replace('$', "$$")),
    };
    out.push_str(&scalar);
    out.push('\n');
}

/// Quotes a string if a parser for any YAML version might read it as something else.
pub(crate) fn quoted(text: &str) -> String {
    let is_safe = |c: char| c.is_ascii_alphanumeric() || "_./:@+=,- ".contains(c);
    let is_safe_start = |c: char| c.is_ascii_alphanumeric() || "_/".contains(c);
    let has_letter = text.contains(|c: char| c.is_ascii_alphabetic() || c == '/');
    let is_other_type = scalar::flag(text).is_some()
        || ["null", "~"].contains(&&*text.to_ascii_lowercase())
        || scalar::int(text).is_some()
        || scalar::float(text).is_some()
        || scalar::is_date(text);
    let is_ambiguous = text.contains(": ") || text.ends_with([':', ' ']);
    if text.starts_with(is_safe_start)
        && text.chars().all(is_safe)
        && has_letter
        && !is_other_type
        && !is_ambiguous
    {
        text.to_owned()
    } else {
        // A JSON string is valid YAML, except that Docker's parser rejects these characters or
        // treats them as line ends.
        let escape = |c: char| match c {
            '\u{7f}'..='\u{9f}'
            | '\u{2028}'
            | '\u{2029}'
            | '\u{feff}'
            | '\u{fffe}'
            | '\u{ffff}' => {
                format!("\\u{:04x}", u32::from(c))
            }
            c => c.to_string(),
        };
        serde_json::Value::from(text).to_string().chars().map(escape).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{super::yaml::parse, *};

    #[test]
    fn printed_yaml_parses_back() {
        let text = "a: x\nb:\n  - c: \"1\"\n    d:\n      - \"yes\"\n      - \"22:22\"\n  - {}\n  - \
                    \"a: b\"\ne: \"ü\\n$\"\nf: []\n\"no\": v1.2\ng: \"\"\nh: null";
        let tree = parse("f", text, &mut Vec::new()).unwrap();
        assert_eq!(yaml(&tree, true), text);
        assert_eq!(quoted("\u{7f}\u{85}\u{2028}"), r#""\u007f\u0085\u2028""#);
        assert!(yaml(&tree, false).contains(r#"e: "ü\n$$""#));
    }
}

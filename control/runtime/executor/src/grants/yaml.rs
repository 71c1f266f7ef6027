//! Converts machine-generated YAML, as in CDI files, to JSON values. Aliases are not supported.

use saphyr_parser::{Event, Parser, ScalarStyle, StrInput};
use serde_json::{Map, Value};

const DEPTH_MAX: usize = 16;

/// Converts the first YAML document in `text` to JSON. `numbers` lists the keys whose values are
/// numbers. The scalars of all other keys become strings, so `name: 0` needs no quotes.
pub(super) fn to_json(text: &str, numbers: &[&str]) -> Result<Value, String> {
    let mut reader = Reader { events: Parser::new_from_str(text), numbers };
    Ok(reader.value("", 0)?.unwrap_or_default())
}

struct Reader<'a> {
    events: Parser<'a, StrInput<'a>>,
    numbers: &'a [&'a str],
}

impl Reader<'_> {
    /// Reads the next value, or returns `None` at the end of the enclosing collection. `key` is the
    /// mapping key that the value belongs to.
    fn value(&mut self, key: &str, depth: usize) -> Result<Option<Value>, String> {
        let Some(next) = self.events.next() else { return Ok(None) };
        let (event, span) = next.map_err(|error| error.to_string())?;
        let invalid = |reason: &str| format!("line {}: {reason}", span.start.line());
        Ok(Some(match event {
            _ if depth > DEPTH_MAX => return Err(invalid("values are nested too deeply")),
            Event::StreamStart | Event::DocumentStart(_) => return self.value(key, depth),
            Event::Alias(_) => return Err(invalid("aliases are not supported")),
            Event::Scalar(text, ScalarStyle::Plain, ..) if ["", "~", "null"].contains(&&*text) => {
                Value::Null
            }
            Event::Scalar(text, ..) if self.numbers.contains(&key) => {
                number(&text).ok_or_else(|| invalid("expected a number"))?.into()
            }
            Event::Scalar(text, ..) => text.into_owned().into(),
            Event::SequenceStart(..) => {
                let items = std::iter::from_fn(|| self.value(key, depth + 1).transpose());
                Value::Array(items.collect::<Result<_, _>>()?)
            }
            Event::MappingStart(..) => {
                let mut fields = Map::new();
                while let Some(key) = self.value("", depth + 1)? {
                    let Value::String(key) = key else { return Err(invalid("expected a key")) };
                    let value = self.value(&key, depth + 1)?;
                    fields.extend(value.map(|value| (key, value)));
                }
                Value::Object(fields)
            }
            _ => return Ok(None),
        }))
    }
}

/// Parses a number. A leading `0` or `0o` means octal, which is common for file modes.
fn number(text: &str) -> Option<u32> {
    let radix = if text.starts_with('0') { 8 } else { 10 };
    u32::from_str_radix(text.strip_prefix("0o").unwrap_or(text), radix).ok()
}

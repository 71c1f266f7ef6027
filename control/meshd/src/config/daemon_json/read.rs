//! Reads `daemon.json` by dockerd's rules, most of which come from Go's JSON decoder.

use std::fmt;

use ipnetwork::IpNetwork;
use serde::de::{Deserializer as _, Error as _, MapAccess, Visitor};
use serde_json::{Map, Value};

/// Returns the keys that a file sets. To dockerd, `null` and `""` mean the default.
pub(super) fn settings(bytes: &[u8]) -> serde_json::Result<Map<String, Value>> {
    let Some(text) = decode(bytes) else {
        return Err(serde_json::Error::custom("it is neither UTF-8 nor UTF-16: save it as UTF-8"));
    };
    if matches!(text.trim(), "" | "null") {
        return Ok(Map::new());
    }

    let mut parser = serde_json::Deserializer::from_str(text.trim_end());
    let mut settings = parser.deserialize_map(Merged)?;
    parser.end()?;

    settings.retain(|_, value| is_set(value));
    Ok(settings)
}

pub(super) fn is_set(value: &Value) -> bool {
    !value.is_null() && value.as_str() != Some("")
}

/// Decodes the encoding that the byte-order mark names, or UTF-8 if there is none.
fn decode(bytes: &[u8]) -> Option<String> {
    match bytes {
        [0xff, 0xfe, text @ ..] => utf16(text, u16::from_le_bytes),
        [0xfe, 0xff, text @ ..] => utf16(text, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, text @ ..] | text => String::from_utf8(text.to_vec()).ok(),
    }
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Option<String> {
    let (pairs, []) = bytes.as_chunks::<2>() else { return None };
    String::from_utf16(&Vec::from_iter(pairs.iter().copied().map(unit))).ok()
}

/// Reads the outer object. A repeated key adds to an object, and replaces any other value.
struct Merged;

impl<'de> Visitor<'de> for Merged {
    type Value = Map<String, Value>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
        let mut settings = Map::new();
        while let Some((mut key, value)) = entries.next_entry::<String, Value>()? {
            // This key escapes dockerd's check of the spelling, which sees only the keys inside it.
            if key.eq_ignore_ascii_case("proxies") {
                key.make_ascii_lowercase();
            }

            match (settings.entry(key).or_insert(Value::Null), value) {
                (Value::Object(earlier), Value::Object(later)) => earlier.extend(later),
                (earlier, later) => *earlier = later,
            }
        }
        Ok(settings)
    }
}

/// Reads an entry of `default-ulimits` as `NAME=SOFT:HARD`. Its `Name` overrides its `key`.
pub(super) fn ulimit(key: &str, entry: &Value) -> Option<String> {
    let name = field(entry, "name")?;
    let name = if is_set(name) { name.as_str()? } else { key };

    // Docker reads a missing limit as 0. Beside an unknown field, it was probably misspelled.
    let is_known = |key: &String| matches!(key.to_lowercase().as_str(), "name" | "soft" | "hard");
    let all_are_known = entry.as_object()?.keys().all(is_known);
    let limit = |which: &str| match field(entry, which)? {
        Value::Null if all_are_known => Some(0),
        number => number.as_i64(),
    };

    let soft = limit("soft")?;
    let hard = limit("hard")?;
    Some(format!("{name}={soft}:{hard}"))
}

/// Reads an entry of `default-address-pools`: its range without host bits, and its subnets' size.
pub(super) fn pool(entry: &Value) -> Option<(IpNetwork, u64)> {
    let base: IpNetwork = field(entry, "base")?.as_str()?.parse().ok()?;
    let range = IpNetwork::new(base.network(), base.prefix()).ok()?;
    Some((range, field(entry, "size")?.as_u64()?))
}

/// A field in any letter case, or `null` if it is missing. Returns `None` if two spellings
/// disagree, or if `object` is not an object.
fn field<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    let mut found = object.as_object()?.iter().filter(|(key, _)| key.eq_ignore_ascii_case(name));
    let Some((_, first)) = found.next() else { return Some(&Value::Null) };
    found.all(|(_, other)| other == first).then_some(first)
}

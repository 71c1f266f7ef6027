//! Entries for the journal, in its native protocol, with Docker's names for the fields.

use std::collections::BTreeMap;

use super::message::{Message, Writer};

/// Encodes a journal entry as one datagram. `ordinal` numbers the entries since the task's latest
/// start, from 1.
pub(super) fn entry(writer: &Writer, ordinal: u64, message: &Message) -> Vec<u8> {
    let standard = [
        ("CONTAINER_ID", writer.id.chars().take(12).collect()),
        ("CONTAINER_ID_FULL", writer.id.clone()),
        ("CONTAINER_NAME", writer.name.clone()),
        ("CONTAINER_TAG", writer.tag.clone()),
        ("SYSLOG_IDENTIFIER", writer.tag.clone()),
        ("IMAGE_NAME", writer.image.clone()),
        ("CONTAINER_LOG_EPOCH", writer.unique_id(0)),
    ];
    let mut fields = BTreeMap::from(standard.map(|(name, value)| (name.to_owned(), value)));
    // As in Docker, a label or variable that has the name of a standard field, such as
    // `SYSLOG_IDENTIFIER`, overrides that field.
    fields.extend(writer.attributes.iter().map(|(key, value)| (name(key), value.clone())));
    let mut set = |name: &str, value: String| fields.insert(name.to_owned(), value);
    set("PRIORITY", message.severity().to_string());
    set("SYSLOG_TIMESTAMP", message.at.to_string());
    set("CONTAINER_LOG_ORDINAL", ordinal.to_string());
    if let Some(part) = message.part {
        let [id, ordinal, last] = part.fields(writer);
        set("CONTAINER_PARTIAL_ID", id);
        set("CONTAINER_PARTIAL_ORDINAL", ordinal);
        set("CONTAINER_PARTIAL_LAST", last);
        if !part.last {
            set("CONTAINER_PARTIAL_MESSAGE", "true".to_owned());
        }
    }
    let mut out = Vec::new();
    for (name, value) in &fields {
        field(&mut out, name, value.as_bytes());
    }
    field(&mut out, "MESSAGE", &message.text);
    out
}

/// Appends `NAME=value`. A value with newlines is length-prefixed instead.
fn field(out: &mut Vec<u8>, name: &str, value: &[u8]) {
    out.extend_from_slice(name.as_bytes());
    if value.contains(&b'\n') {
        out.push(b'\n');
        out.extend_from_slice(&(value.len() as u64).to_le_bytes());
    } else {
        out.push(b'=');
    }
    out.extend_from_slice(value);
    out.push(b'\n');
}

/// Converts a key into a valid field name. The journal drops fields whose names begin with an
/// underscore, or contain anything but capitals, digits and underscores.
fn name(key: &str) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
    let name: String = key.chars().map(plain).collect();
    name.trim_start_matches('_').to_owned()
}

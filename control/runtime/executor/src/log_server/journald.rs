//! Entries for the journal, in its native protocol, with Docker's names for the fields.

use super::{Message, Writer};

/// One datagram.
pub(super) fn entry(writer: &Writer, message: &Message) -> Vec<u8> {
    let mut out = Vec::new();
    let short: String = writer.id.chars().take(12).collect();
    let fields = [
        ("CONTAINER_ID", &*short),
        ("CONTAINER_ID_FULL", &writer.id),
        ("CONTAINER_NAME", &writer.name),
        ("CONTAINER_TAG", &writer.tag),
        ("SYSLOG_IDENTIFIER", &writer.tag),
        ("IMAGE_NAME", &writer.image),
        ("PRIORITY", if message.stderr { "3" } else { "6" }),
    ];
    fields.into_iter().for_each(|(name, value)| field(&mut out, name, value.as_bytes()));
    for (key, value) in &writer.attributes {
        field(&mut out, &name(key), value.as_bytes());
    }
    if message.partial {
        field(&mut out, "CONTAINER_PARTIAL_MESSAGE", b"true");
    }
    field(&mut out, "MESSAGE", &message.text);
    out
}

/// `NAME=value`; a value of several lines comes with its length.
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

/// The journal drops fields whose names have anything but capitals, digits and underscores, or
/// begin with an underscore.
fn name(key: &str) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
    let name: String = key.chars().map(plain).collect();
    name.trim_start_matches('_').to_owned()
}

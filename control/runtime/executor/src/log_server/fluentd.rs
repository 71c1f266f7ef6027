//! Encodes events for Fluentd's forward protocol, in MessagePack.

use std::collections::BTreeMap;

use super::message::{Message, Writer};

/// Encodes a message as the array `[tag, time, record]`. With `exact`, the time includes
/// nanoseconds.
pub(super) fn event(writer: &Writer, exact: bool, message: &Message) -> Vec<u8> {
    let mut out = vec![0x93];
    text(&mut out, writer.tag.as_bytes());
    let seconds = u32::try_from(message.at.as_second()).unwrap_or_default();
    if exact {
        // EventTime: seconds and nanoseconds, as extension type 0 of 8 bytes.
        let nanos = message.at.subsec_nanosecond().unsigned_abs();
        out.extend([0xd7, 0x00]);
        out.extend(seconds.to_be_bytes());
        out.extend(nanos.to_be_bytes());
    } else {
        out.push(0xce);
        out.extend(seconds.to_be_bytes());
    }
    let source = if message.stderr { "stderr" } else { "stdout" };
    let mut record: BTreeMap<&str, &[u8]> = BTreeMap::from([
        ("container_id", writer.id.as_bytes()),
        ("container_name", writer.name.as_bytes()),
        ("source", source.as_bytes()),
        // Send the raw bytes even if they are not UTF-8, so that the receiver can convert them from
        // another encoding.
        ("log", message.text.as_slice()),
    ]);
    record.extend(writer.attributes.iter().map(|(key, value)| (key.as_str(), value.as_bytes())));
    let part = message.part.map(|part| part.fields(writer));
    if let Some([id, ordinal, last]) = &part {
        // Every part of a split line gets `partial_message`, even the last. The journald driver
        // differs: it does not mark the last part.
        record.extend([
            ("partial_message", "true".as_bytes()),
            ("partial_id", id.as_bytes()),
            ("partial_ordinal", ordinal.as_bytes()),
            ("partial_last", last.as_bytes()),
        ]);
    }
    // Encode the record as a MessagePack map with a 16-bit length, which is enough for any record.
    let length = u16::try_from(record.len()).unwrap_or(u16::MAX);
    out.push(0xde);
    out.extend(length.to_be_bytes());
    for (key, value) in record.into_iter().take(length.into()) {
        text(&mut out, key.as_bytes());
        text(&mut out, value);
    }
    out
}

/// Appends a string with a 32-bit length.
fn text(out: &mut Vec<u8>, text: &[u8]) {
    out.push(0xdb);
    out.extend((text.len() as u32).to_be_bytes());
    out.extend_from_slice(text);
}

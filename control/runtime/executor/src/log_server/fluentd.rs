//! Events for Fluentd: its forward protocol, in MessagePack.

use super::{Message, Writer};

/// `[tag, time, record]`.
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
    let line = message.text();
    let mut record: Vec<(&str, &str)> = vec![
        ("container_id", &writer.id),
        ("container_name", &writer.name),
        ("source", if message.stderr { "stderr" } else { "stdout" }),
        ("log", &line),
    ];
    if message.partial {
        record.push(("partial_message", "true"));
    }
    record.extend(writer.attributes.iter().map(|(key, value)| (&**key, &**value)));
    // A map with a length of 16 bits: there are never so many.
    record.truncate(usize::from(u16::MAX));
    out.push(0xde);
    out.extend((record.len() as u16).to_be_bytes());
    for (key, value) in record {
        text(&mut out, key.as_bytes());
        text(&mut out, value.as_bytes());
    }
    out
}

/// A string with a length of 32 bits.
fn text(out: &mut Vec<u8>, text: &[u8]) {
    out.push(0xdb);
    out.extend((text.len() as u32).to_be_bytes());
    out.extend_from_slice(text);
}

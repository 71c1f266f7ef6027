//! Encodes messages for Graylog as GELF 1.1 JSON, in chunks if they exceed one datagram.

use std::io::{self, Write as _};

use flate2::{
    Compression as Level,
    write::{GzEncoder, ZlibEncoder},
};
use mesh_types::logging::Compression;
use serde_json::{Value, json};

use super::message::{Message, Writer};

/// The size of a datagram including its header, as in Docker's library.
const DATAGRAM_BYTES: usize = 1420;
const HEADER_BYTES: usize = 12;
/// The protocol's limit on chunks per message.
const CHUNKS_MAX: usize = 128;

pub(super) fn json(writer: &Writer, message: &Message) -> Vec<u8> {
    let seconds = |ms: i64| ms as f64 / 1000.0;
    let created = jiff::Timestamp::from_millisecond(writer.created_ms.cast_signed());
    let mut fields = json!({
        "version": "1.1",
        "host": writer.node,
        "short_message": String::from_utf8_lossy(&message.text),
        "timestamp": seconds(message.at.as_millisecond()),
        "level": message.severity(),
        "_command": writer.command,
        "_container_id": writer.id,
        "_container_name": writer.name,
        "_created": created.unwrap_or_default().to_string(),
        "_image_name": writer.image,
        "_tag": writer.tag,
    });
    if let Value::Object(fields) = &mut fields {
        let name = |key: &str| format!("_{}", key.strip_prefix('_').unwrap_or(key));
        fields.extend(writer.attributes.iter().map(|(key, value)| (name(key), json!(value))));
    }
    fields.to_string().into_bytes()
}

/// Compresses a message and splits it into UDP datagrams.
///
/// # Errors
/// When the message needs too many chunks. That cannot happen to a line of at most 16 KiB.
pub(super) fn datagrams(
    json: &[u8],
    compression: Compression,
    number: u64,
) -> io::Result<Vec<Vec<u8>>> {
    let compressed = match compression {
        Compression::None => json.to_vec(),
        Compression::Gzip => {
            let mut encoder = GzEncoder::new(Vec::new(), Level::fast());
            encoder.write_all(json)?;
            encoder.finish()?
        }
        Compression::Zlib => {
            let mut encoder = ZlibEncoder::new(Vec::new(), Level::fast());
            encoder.write_all(json)?;
            encoder.finish()?
        }
    };
    if compressed.len() <= DATAGRAM_BYTES {
        return Ok(vec![compressed]);
    }
    let chunks: Vec<&[u8]> = compressed.chunks(DATAGRAM_BYTES - HEADER_BYTES).collect();
    let count = u8::try_from(chunks.len()).ok().filter(|count| usize::from(*count) <= CHUNKS_MAX);
    let count = count.ok_or_else(|| io::Error::other("a line is too long for GELF over UDP"))?;
    let chunk = |(at, chunk): (u8, &[u8])| {
        [&[0x1e, 0x0f], &number.to_be_bytes()[..], &[at, count], chunk].concat()
    };
    Ok((0..).zip(chunks).map(chunk).collect())
}

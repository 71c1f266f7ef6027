//! Docker's framing of stdout and stderr in one stream.

use bytes::{BufMut as _, BytesMut};

/// Appends a frame in Docker's format.
pub(crate) fn frame(out: &mut BytesMut, stream: u8, payload: &[u8]) {
    out.put_slice(&[stream, 0, 0, 0]);
    out.put_u32(u32::try_from(payload.len()).unwrap_or(u32::MAX));
    out.put_slice(payload);
}

//! The bytes of an archive on their way: counted, summed, and decompressed.

use std::io::{self, BufRead, BufReader, Cursor, Read, Write};

use flate2::bufread::GzDecoder;
use mesh_tar::invalid;
use serde::{Deserialize, Serialize};

/// This is less than a chunk, so that most of a large file bypasses the buffer.
const BUFFER_BYTES: usize = 64 << 10;
const GZIP: &[u8] = b"\x1f\x8b";

/// Describes a whole archive as it was written or received, that is, before any decompression.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// Its length.
    pub bytes: u64,
    /// Its CRC-32, as gzip computes it.
    pub crc32: u32,
}

/// A reader or a writer that keeps a [`Summary`].
pub(super) struct Summed<T> {
    stream: T,
    bytes: u64,
    crc32: crc32fast::Hasher,
}

impl<T> Summed<T> {
    pub(super) fn new(stream: T) -> Self {
        Self { stream, bytes: 0, crc32: crc32fast::Hasher::new() }
    }

    /// Describes the bytes so far.
    pub(super) fn summary(&self) -> Summary {
        Summary { bytes: self.bytes, crc32: self.crc32.clone().finalize() }
    }

    pub(super) fn into_inner(self) -> T {
        self.stream
    }

    fn count(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len() as u64;
        self.crc32.update(bytes);
    }
}

impl<T: Read> Read for Summed<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.stream.read(buffer)?;
        self.count(&buffer[..read]);
        Ok(read)
    }
}

impl<T: Write> Write for Summed<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.stream.write(bytes)?;
        self.count(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

/// Decompresses gzip, names the other common compressions, and passes anything else through.
pub(super) fn decompress<'a>(mut input: impl Read + 'a) -> io::Result<Box<dyn BufRead + 'a>> {
    let mut start = Vec::new();
    input.by_ref().take(8).read_to_end(&mut start)?;

    let other = match start.as_slice() {
        [] => return Err(invalid("it is empty")),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Some("zstd"),
        [0xfd, b'7', b'z', b'X', b'Z', ..] => Some("xz"),
        [b'B', b'Z', b'h', _, b'1', b'A', b'Y', b'&'] => Some("bzip2"),
        _ => None,
    };
    if let Some(program) = other {
        return Err(invalid(&format!("it is compressed with {program}, and needs `{program} -d`")));
    }

    let is_gzip = start.starts_with(GZIP);
    let input = BufReader::with_capacity(BUFFER_BYTES, Cursor::new(start).chain(input));
    if is_gzip {
        let plain = Gunzip(Some(GzDecoder::new(input)));
        return Ok(Box::new(BufReader::with_capacity(BUFFER_BYTES, plain)));
    }
    Ok(Box::new(input))
}

/// Skips to the next byte that is not zero, or to the end. Returns how far that was.
pub(super) fn skip_zeros(input: &mut impl BufRead) -> io::Result<u64> {
    let mut skipped = 0;
    loop {
        let zeros = input.fill_buf()?.iter().take_while(|byte| **byte == 0).count();
        if zeros == 0 {
            return Ok(skipped);
        }
        input.consume(zeros);
        skipped += zeros as u64;
    }
}

/// Reads all members of a gzip stream. Unlike `MultiGzDecoder`, it accepts the zeros that bsdtar
/// appends when it writes to a pipe.
struct Gunzip<R>(Option<GzDecoder<R>>);

impl<R: BufRead> Read for Gunzip<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(member) = &mut self.0 {
            let read = member.read(buffer)?;
            if read > 0 || buffer.is_empty() {
                return Ok(read);
            }

            let zeros = skip_zeros(member.get_mut())?;
            if member.get_mut().fill_buf()?.is_empty() {
                self.0 = None;
            } else if zeros > 0 {
                return Err(invalid("zeros have replaced a part of its gzip stream"));
            } else {
                self.0 = self.0.take().map(|ended| GzDecoder::new(ended.into_inner()));
            }
        }
        Ok(0)
    }
}

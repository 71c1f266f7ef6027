//! Detects a layer's compression from its magic bytes, because media types are too often wrong.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use flate2::bufread::MultiGzDecoder;
use ruzstd::decoding::{
    BlockDecodingStrategy, FrameDecoder,
    errors::{FrameDecoderError, ReadFrameHeaderError},
};

const GZIP: &[u8] = &[0x1f, 0x8b];
const ZSTD: u32 = 0xfd2f_b528;
/// The magic number of zstd's skippable frames, in which some image builders store an index. Its
/// last hexadecimal digit may have any value.
const ZSTD_SKIPPABLE: u32 = 0x184d_2a50;
const BUFFER: usize = 128 << 10;

/// Decompresses gzip or zstd, and passes any other data through unchanged.
pub(crate) fn decompress<'a>(mut source: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let start = peek(&mut source)?;
    let is_gzip = start.starts_with(GZIP);
    let is_zstd = is_zstd(&start);
    let source = BufReader::with_capacity(BUFFER, Cursor::new(start).chain(source));
    Ok(match (is_gzip, is_zstd) {
        (true, _) => Box::new(MultiGzDecoder::new(source)),
        (_, true) => Box::new(Zstd { source, decoder: FrameDecoder::new() }),
        _ => Box::new(source),
    })
}

/// Reads the next four bytes, or fewer at the end of the stream.
fn peek(source: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut start = Vec::with_capacity(4);
    source.take(4).read_to_end(&mut start)?;
    Ok(start)
}

fn is_zstd(start: &[u8]) -> bool {
    let magic = start.first_chunk().map(|magic| u32::from_le_bytes(*magic));
    magic.is_some_and(|magic| magic == ZSTD || magic & !0xf == ZSTD_SKIPPABLE)
}

/// Reads a zstd stream of any number of frames. The decoder itself handles only one at a time.
struct Zstd<R> {
    source: R,
    decoder: FrameDecoder,
}

impl<R: BufRead> Read for Zstd<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.decoder.can_collect() == 0 {
            if !self.decoder.is_finished() {
                let one = BlockDecodingStrategy::UptoBlocks(1);
                self.decoder.decode_blocks(&mut self.source, one).map_err(io::Error::other)?;
                continue;
            }
            if self.source.fill_buf()?.is_empty() {
                return Ok(0);
            }
            match self.decoder.reset(&mut self.source) {
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                    length,
                    ..
                })) => {
                    io::copy(&mut self.source.by_ref().take(length.into()), &mut io::sink())?;
                }
                frame => frame.map_err(io::Error::other)?,
            }
        }
        self.decoder.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::{Compression, write::GzEncoder};
    use ruzstd::encoding::{CompressionLevel, compress_to_vec};

    use super::*;

    fn plain(compressed: &[u8]) -> io::Result<Vec<u8>> {
        let mut plain = Vec::new();
        decompress(compressed)?.read_to_end(&mut plain)?;
        Ok(plain)
    }

    fn gzip(text: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(text).unwrap();
        encoder.finish().unwrap()
    }

    fn zstd(text: &[u8]) -> Vec<u8> {
        compress_to_vec(text, CompressionLevel::Fastest)
    }

    #[test]
    fn every_form_and_any_number_of_parts_is_read() {
        let text = b"some text ".repeat(30_000);
        let note = [&[0x5e, 0x2a, 0x4d, 0x18, 3, 0, 0, 0][..], b"abc"].concat();
        for compressed in [
            text.clone(),
            [gzip(&text[..1000]), gzip(&text[1000..])].concat(),
            [note.clone(), zstd(&text[..1000]), note, zstd(&text[1000..])].concat(),
        ] {
            assert!(plain(&compressed).unwrap() == text, "{:?}", &compressed[..4]);
        }
        assert_eq!(plain(b"").unwrap(), b"");
        assert_eq!(plain(b"ab").unwrap(), b"ab");
    }

    #[test]
    fn truncated_input_is_an_error() {
        let text = b"some text ".repeat(30_000);
        for mut compressed in [gzip(&text), zstd(&text)] {
            compressed.truncate(compressed.len() - 5);
            assert!(plain(&compressed).is_err());
        }
    }
}

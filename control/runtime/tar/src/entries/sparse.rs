//! Reads the map of a sparse file, in the four formats of GNU tar. In each of them, a map is a list
//! of numbers: an offset and a length for each range that has data.

use std::{
    io::{self, Read},
    iter,
    ops::Range,
};

use tar::{EntryType, Header};

use super::{BLOCK, Entries, Entry, invalid, parse, unsigned};

/// Limits the memory that a map takes.
pub const SPARSE_RANGES_MAX: usize = 1 << 23;
const NUMBERS_MAX: usize = 2 * SPARSE_RANGES_MAX;

// The positions of the fields in the old GNU format. The byte after a part of the map says whether
// another block follows.
const MAP_IN_HEADER: Range<usize> = 386..482;
const MAP_IN_BLOCK: Range<usize> = 0..504;
const REAL_SIZE: Range<usize> = 483..495;
const NUMBER_BYTES: usize = 12;

/// Where an entry's content belongs in its file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    /// The file's size, with its holes.
    pub size: u64,
    /// The ranges that the content fills, in ascending order.
    pub data: Vec<Range<u64>>,
}

impl<R: Read> Entries<R> {
    /// Reads the layout of the current entry. Call it once, before reading the content.
    pub fn layout(&mut self, entry: &Entry) -> io::Result<Layout> {
        if entry.kind != EntryType::GNUSparse {
            return Ok(Layout { size: entry.size, data: iter::once(0..entry.size).collect() });
        }

        if let Some(header) = self.sparse_header.take() {
            let size = unsigned(&header, REAL_SIZE)?;
            let map = self.map_in_headers(header)?;
            return checked(&map, size, self.content).ok_or_else(damaged);
        }

        let size = entry.record("GNU.sparse.realsize").or_else(|| entry.record("GNU.sparse.size"));
        let size = size.and_then(parse::<u64>).ok_or_else(damaged)?;
        let map = match entry.record("GNU.sparse.major") {
            None | Some(b"0") => map_in_records(entry).ok_or_else(damaged)?,
            Some(b"1") => self.map_in_content()?,
            Some(_) => return Err(invalid("it is a sparse file in an unknown format")),
        };
        checked(&map, size, self.content).ok_or_else(damaged)
    }

    /// Reads the old GNU format, whose further blocks do not count as content.
    fn map_in_headers(&mut self, mut block: Header) -> io::Result<Vec<u64>> {
        let mut map = Vec::new();
        let mut part = MAP_IN_HEADER;
        while map.len() < NUMBERS_MAX {
            for start in part.clone().step_by(NUMBER_BYTES) {
                if block.as_bytes()[start] != 0 {
                    map.push(unsigned::<u64>(&block, start..start + NUMBER_BYTES)?);
                }
            }
            if block.as_bytes()[part.end] == 0 {
                return Ok(map);
            }

            self.archive.read_exact(block.as_mut_bytes())?;
            part = MAP_IN_BLOCK;
        }
        Err(too_long())
    }

    /// Reads format 1.0: the count of ranges and then the map, a number a line, in whole blocks.
    fn map_in_content(&mut self) -> io::Result<Vec<u64>> {
        let before = self.content;
        let count = self.number_line()?.saturating_mul(2);
        if count > NUMBERS_MAX as u64 {
            return Err(too_long());
        }
        let map = (0..count).map(|_| self.number_line()).collect::<io::Result<Vec<u64>>>()?;

        let padding = (before - self.content).wrapping_neg() % BLOCK;
        io::copy(&mut self.by_ref().take(padding), &mut io::sink())?;
        Ok(map)
    }

    fn number_line(&mut self) -> io::Result<u64> {
        let mut line = [0_u8; 21];
        let mut length = 0;
        while length < line.len() {
            self.read_exact(&mut line[length..=length])?;
            if line[length] == b'\n' {
                return parse(&line[..length]).ok_or_else(damaged);
            }
            length += 1;
        }
        Err(damaged())
    }
}

/// Reads format 0.0, which has a record for each number, or 0.1, which has one for all.
fn map_in_records(entry: &Entry) -> Option<Vec<u64>> {
    const KEYS: [&[u8]; 3] = [b"GNU.sparse.offset", b"GNU.sparse.numbytes", b"GNU.sparse.map"];

    let records = entry.records.iter().filter(|(key, _)| KEYS.contains(&key.as_slice()));
    records.flat_map(|(_, value)| value.split(|byte| *byte == b',')).map(parse::<u64>).collect()
}

/// Returns `None` unless the ranges ascend, lie within `size`, and add up to `content` bytes.
fn checked(map: &[u64], size: u64, content: u64) -> Option<Layout> {
    let mut data = Vec::new();
    let mut end = 0;
    let mut total = 0;
    for pair in map.chunks(2) {
        let &[offset, length] = pair else { return None };
        if offset < end {
            return None;
        }
        end = offset.checked_add(length)?;
        total += length;
        data.push(offset..end);
    }
    (end <= size && total == content).then_some(Layout { size, data })
}

fn damaged() -> io::Error {
    invalid("the map of its holes is damaged")
}

fn too_long() -> io::Error {
    invalid("it has more than 8 million holes")
}

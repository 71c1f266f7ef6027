//! The format of a log segment file: consecutive records, then zeros.
//!
//! ```text
//! 0   "meshlog1", index of the first record (8 bytes, little endian like all numbers here)
//! 16  length, !length, batch, !batch (4 bytes each); encrypted entry; 0xff up to a multiple of 16
//! …   more records; zeros to the end of the file
//! ```
//!
//! Records are written in batches, and each batch is synced before the next one begins. `batch` is
//! the offset at which a record's batch begins. A header lies within one sector, and an entry's
//! authentication tag shows whether the entry is intact. A write torn by a power cut can therefore
//! be distinguished from disk corruption: a torn batch has a sector that is still zero, and no
//! later batch follows it.

use std::ops::Range;

/// The first bytes of a segment file.
const MAGIC: &[u8; 8] = b"meshlog1";
/// The size of the file header, in bytes.
pub(crate) const HEADER: usize = 16;
/// The size of a record header, in bytes. Records are also aligned to this size.
const RECORD: usize = 16;
/// The smallest unit that a disk writes atomically.
const SECTOR: usize = 512;

/// Builds the header of a file whose first record has index `first`.
pub(crate) fn header(first: u64) -> [u8; HEADER] {
    let mut out = [0; HEADER];
    out[..8].copy_from_slice(MAGIC);
    out[8..].copy_from_slice(&first.to_le_bytes());
    out
}

/// Returns the size of the record for an encrypted entry of `length` bytes.
pub(crate) fn size(length: usize) -> usize {
    (RECORD + length).next_multiple_of(RECORD)
}

/// Appends a record to `out`. The record will be written at file offset `at`, in a batch that
/// starts at offset `batch`. Returns the byte range of the encrypted entry in the file.
pub(crate) fn put(out: &mut Vec<u8>, at: u32, batch: u32, ciphertext: &[u8]) -> Range<u32> {
    let length = ciphertext.len() as u32;
    for word in [length, !length, batch, !batch] {
        out.extend(word.to_le_bytes());
    }
    out.extend(ciphertext);
    out.resize(out.len().next_multiple_of(RECORD), 0xff);
    let from = at + RECORD as u32;
    from..from + length
}

/// The result of scanning a segment file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Scan {
    /// The byte range of each encrypted log entry in the file, in log order.
    pub(crate) records: Vec<Range<u32>>,
    /// The offset of the next record.
    pub(crate) end: usize,
    /// Whether the bytes after `end` are left over from an interrupted write. They must be zeroed
    /// before the next write.
    pub(crate) torn: bool,
}

/// The kinds of corruption in a segment file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Damage {
    /// The file header is invalid, or its first log index is not the expected one.
    NotALog,
    /// The record header at this offset is invalid.
    Header(usize),
    /// The record with this index fails to decrypt, and a torn write does not explain that.
    Record(u64),
    /// Records are missing at this offset: the file has data from later writes after the gap.
    Lost(usize),
}

/// Parses the record header at offset `at`. Returns the entry's length and the offset at which its
/// write batch begins, or `None` if the header is invalid.
fn record(bytes: &[u8], at: usize) -> Option<(usize, usize)> {
    let (words, _) = bytes.get(at..at + RECORD)?.as_chunks::<4>();
    let [length, not_length, batch, not_batch] = *words else { return None };
    let [length, batch] = [length, batch].map(u32::from_le_bytes);
    let is_valid =
        u32::from_le_bytes(not_length) == !length && u32::from_le_bytes(not_batch) == !batch;
    is_valid.then_some((length as usize, batch as usize))
}

/// Scans a whole file. `is_intact` returns whether an encrypted entry is intact and has the given
/// index.
pub(crate) fn scan(
    bytes: &[u8],
    first: u64,
    mut is_intact: impl FnMut(u64, &[u8]) -> bool,
) -> Result<Scan, Damage> {
    if bytes.get(..HEADER) != Some(&header(first)) {
        return Err(Damage::NotALog);
    }
    let mut scan = Scan { end: HEADER, ..Scan::default() };
    let is_zero = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
    while let Some(head) = bytes.get(scan.end..scan.end + RECORD) {
        if is_zero(head) {
            break;
        }
        let Some((length, _)) = record(bytes, scan.end) else {
            return Err(Damage::Header(scan.end));
        };
        let from = scan.end + RECORD;
        let Some(ciphertext) = bytes.get(from..from + length) else {
            return Err(Damage::Header(scan.end));
        };
        let index = first + scan.records.len() as u64;
        if !is_intact(index, ciphertext) {
            let to = (scan.end + size(length)).min(bytes.len());
            if !sectors(scan.end..to).any(|part| is_zero(&bytes[part])) {
                return Err(Damage::Record(index));
            }
            break;
        }
        scan.records.push(from as u32..(from + length) as u32);
        scan.end += size(length);
    }
    let rest = bytes.get(scan.end..).unwrap_or_default();
    scan.torn = !is_zero(rest);
    if scan.torn {
        let later = (scan.end..bytes.len()).step_by(RECORD);
        let later = later.filter_map(|at| record(bytes, at));
        if later.into_iter().any(|(_, batch)| batch > scan.end) {
            return Err(Damage::Lost(scan.end));
        }
    }
    Ok(scan)
}

/// Splits a byte range at sector boundaries.
fn sectors(range: Range<usize>) -> impl Iterator<Item = Range<usize>> {
    let first = range.start / SECTOR * SECTOR;
    (first..range.end)
        .step_by(SECTOR)
        .map(move |at| at.max(range.start)..(at + SECTOR).min(range.end))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const FIRST: u64 = 7;

    /// Builds a fake encrypted entry without zero bytes. The content depends only on the arguments,
    /// so a test can rebuild it to check for damage.
    fn ciphertext(index: u64, length: usize) -> Vec<u8> {
        let bytes = (0..length as u64).map(|n| ((index * 31 + n * 17) % 251) as u8 + 1);
        bytes.collect()
    }

    fn is_intact(lengths: &[usize]) -> impl Fn(u64, &[u8]) -> bool {
        move |index, bytes| {
            let at = (index - FIRST) as usize;
            lengths.get(at).is_some_and(|length| bytes == ciphertext(index, *length))
        }
    }

    /// Builds a segment file. Each item of `batches` lists the lengths of the entries that are
    /// written together. Also returns the end offset of each batch.
    fn file(batches: &[Vec<usize>]) -> (Vec<u8>, Vec<usize>) {
        let (mut bytes, mut ends, mut index) = (header(FIRST).to_vec(), Vec::new(), FIRST);
        for batch in batches {
            let begin = bytes.len() as u32;
            for length in batch {
                let at = bytes.len() as u32;
                put(&mut bytes, at, begin, &ciphertext(index, *length));
                index += 1;
            }
            ends.push(bytes.len());
        }
        bytes.resize(bytes.len() + 3 * SECTOR, 0);
        (bytes, ends)
    }

    fn batches() -> impl Strategy<Value = Vec<Vec<usize>>> {
        let length = prop_oneof![1..60usize, 400..1800usize];
        prop::collection::vec(prop::collection::vec(length, 1..5), 1..6)
    }

    proptest! {
        #[test]
        fn records_round_trip(batches in batches()) {
            let (bytes, ends) = file(&batches);
            let lengths = batches.concat();
            let scan = scan(&bytes, FIRST, is_intact(&lengths)).unwrap();
            prop_assert_eq!(scan.records.len(), lengths.len());
            prop_assert_eq!(Some(&scan.end), ends.last());
            prop_assert!(!scan.torn);
            prop_assert_eq!(super::scan(&bytes, FIRST + 1, |_, _| true), Err(Damage::NotALog));
        }

        /// Simulates a power cut by zeroing random sectors of the last write batch. The scan must
        /// find every record of the earlier batches. From the last batch, it may return only intact
        /// records. After the rest of the file is zeroed, a second scan must find the same records.
        #[test]
        fn a_torn_batch_loses_nothing_older(batches in batches(), missing: u64) {
            let (mut bytes, ends) = file(&batches);
            let synced = ends.len().checked_sub(2).map_or(HEADER, |last| ends[last]);
            let older = batches[..batches.len() - 1].concat().len();
            for (n, part) in sectors(synced..ends[ends.len() - 1]).enumerate() {
                if missing >> (n % 64) & 1 == 1 {
                    bytes[part].fill(0);
                }
            }
            let lengths = batches.concat();
            let found = scan(&bytes, FIRST, is_intact(&lengths)).unwrap();
            prop_assert!((older..=lengths.len()).contains(&found.records.len()));
            prop_assert!(found.end >= synced);
            // Zero the tail, as opening the log does.
            bytes[found.end..].fill(0);
            let again = scan(&bytes, FIRST, is_intact(&lengths)).unwrap();
            prop_assert_eq!(again, Scan { torn: false, ..found });
        }

        /// A flipped bit is never mistaken for the end of the log.
        #[test]
        fn a_flipped_bit_is_detected(batches in batches(), at: prop::sample::Index, bit in 0..8u8) {
            let (mut bytes, ends) = file(&batches);
            bytes[at.index(ends[ends.len() - 1])] ^= 1 << bit;
            let lengths = batches.concat();
            // The scan may succeed if the bit was in a record's padding. It must then find every
            // record.
            if let Ok(found) = scan(&bytes, FIRST, is_intact(&lengths)) {
                prop_assert_eq!(found.records.len(), lengths.len());
            }
        }

        /// Zeroes a sector in any write batch but the last. A batch is written only after the
        /// previous one is synced, so a power cut cannot explain the gap. The scan must report
        /// corruption.
        #[test]
        fn a_lost_sector_is_detected(batches in batches(), at: prop::sample::Index) {
            let (mut bytes, ends) = file(&batches);
            prop_assume!(ends.len() > 1);
            let synced = ends[ends.len() - 2];
            let parts: Vec<_> = sectors(HEADER..synced).collect();
            bytes[parts[at.index(parts.len())].clone()].fill(0);
            let lengths = batches.concat();
            prop_assert!(scan(&bytes, FIRST, is_intact(&lengths)).is_err());
        }

        #[test]
        fn garbage_never_panics(garbage in prop::collection::vec(any::<u8>(), 0..3000)) {
            let bytes = [&header(FIRST)[..], &garbage].concat();
            let _ = scan(&bytes, FIRST, |_, ciphertext| ciphertext.len() > 3);
        }
    }
}

//! Checks how an archive without checksums ends.
//!
//! Zeros in place of a header look like the end marker. But tar writes only that marker, and then
//! fills its last record. Any other number of zeros means that they have replaced entries.

use std::io::{self, BufRead};

use mesh_tar::{BLOCK, Entry, invalid};

use super::{END_MARKER, stream::skip_zeros};

/// The blocks in a record that are accepted: up to tar's default, and the usual larger numbers.
/// Accepting all would accept any archive, as one that consists of a single record.
const BLOCKING_FACTORS: &[u64] = &[
    1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 32, 40, 64, 100, 126,
    128, 256, 512, 1024, 2048,
];
/// Release 0.5 fills no record, and `tar --append` fills one of the default size.
const BLOCKING_FACTORS_OF_0_5: &[u64] = &[1, 20];

/// The blocking factors that an archive with this first entry may have.
pub(super) fn blocking_factors(first: &Entry) -> &'static [u64] {
    let is_of_0_5 = first.pax_name == b"PaxHeader" && first.path == b"./";
    if is_of_0_5 { BLOCKING_FACTORS_OF_0_5 } else { BLOCKING_FACTORS }
}

/// Reads the `rest` of an archive, of which `position` bytes have been read. These include the
/// first block of the end marker, if there is one.
pub(super) fn check(mut rest: impl BufRead, position: u64, factors: &[u64]) -> io::Result<()> {
    let start = position.saturating_sub(BLOCK);
    let length = position + skip_zeros(&mut rest)?;
    let zeros = length - start;

    if !rest.fill_buf()?.is_empty() {
        return Err(invalid(&format!(
            "data follows its end, at byte {length}, so it is damaged or joins several archives"
        )));
    }
    if zeros < END_MARKER.len() as u64 {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "it has no end marker"));
    }
    if !length.is_multiple_of(BLOCK) {
        return Err(invalid("it does not have whole blocks, so it was cut or converted as text"));
    }

    let end = start + END_MARKER.len() as u64;
    if !factors.iter().any(|factor| end.next_multiple_of(factor * BLOCK) == length) {
        return Err(invalid(&format!(
            "it ends in {zeros} zeros from byte {start}, which is more than tar writes, so they \
             may have replaced files"
        )));
    }
    Ok(())
}

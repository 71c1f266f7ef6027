//! A volume's content as a tar stream. [`pack`] writes the PAX format, with holes and extended
//! attributes as GNU tar has them, and with the checksums of [`checkpoint`]. [`unpack`] also reads
//! what other programs write.

mod acl;
mod checkpoint;
mod ending;
#[cfg(feature = "fuzz")]
pub mod fuzz;
pub(crate) mod pack;
pub(crate) mod refusal;
mod stream;
#[cfg(test)]
mod tests;
pub(crate) mod unpack;
mod verify;

use std::ops::Range;

pub use self::{
    stream::Summary,
    verify::{Damage, Verifier},
};

const END_MARKER: [u8; 1024] = [0; 1024];
/// Content moves in pieces of this size, which need few system calls and still fit a core's cache.
const CHUNK_BYTES: usize = 256 << 10;

/// Cuts ranges of a file into pieces. Yields the offset and the length of each.
fn chunks(ranges: &[Range<u64>]) -> impl Iterator<Item = (u64, usize)> {
    ranges.iter().cloned().flat_map(|range| {
        let end = range.end;
        let offsets = range.step_by(CHUNK_BYTES);
        offsets.map(move |offset| (offset, (end - offset).min(CHUNK_BYTES as u64) as usize))
    })
}

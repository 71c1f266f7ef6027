//! The tar format, for images and volumes. This crate touches no files.

mod entries;
mod pax;

pub use self::{
    entries::{BLOCK, EXTENSION_BYTES_MAX, Entries, Entry, Layout, SPARSE_RANGES_MAX, invalid},
    pax::{record, set_text},
};

//! The tar format, for images and volumes. This crate touches no files.

mod entries;
mod pax;

pub use self::{
    entries::{BLOCK, Entries, Entry, Layout, invalid},
    pax::{record, set_text},
};

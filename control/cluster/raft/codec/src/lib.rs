//! What raft stores and sends, and its encoding.
//!
//! serde's code is generic, so it is compiled in the crate that calls it, at that crate's level of
//! optimisation. For the store and its commands it has megabytes, and `mesh-raft` is built for
//! speed. So that crate calls [`decode_entry`] and the methods of [`Image`], which are neither
//! generic nor inlined. They are compiled here for size, and the daemon reuses their code for calls
//! and backups.

#![forbid(unsafe_code)]

mod entry;
mod image;

use serde::{Serialize, de::DeserializeOwned};
use thiserror::Error;

pub use entry::{Answer, Entry, LeaderId, Member, Write, WriteId, decode_entry};
pub use image::Image;

/// A value that could not be encoded or decoded.
#[derive(Debug, Error)]
pub enum CodecError {
    /// The value cannot be represented in msgpack.
    #[error("cannot encode: {0}")]
    Encode(#[from] rmp_serde::encode::Error),
    /// The bytes do not decode as the expected type.
    #[error("cannot decode, perhaps because a newer version of meshd wrote it: {0}")]
    Decode(#[from] rmp_serde::decode::Error),
}

/// Encodes a value with named fields, so that a later version can add fields.
///
/// # Errors
/// When the value cannot be represented in msgpack.
pub fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    Ok(rmp_serde::to_vec_named(value)?)
}

/// Decodes a value. An [`Entry`] and an [`Image`] have functions of their own.
///
/// # Errors
/// When the bytes are not a `T`.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    Ok(rmp_serde::from_slice(bytes)?)
}

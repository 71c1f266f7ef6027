//! The contents of a snapshot.

use std::collections::VecDeque;

use mesh_control::store::Store;
use serde::{Deserialize, Serialize};

use crate::{Answer, CodecError, WriteId, decode, encode};

/// The replicated state.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Image {
    /// The cluster's objects.
    pub store: Store,
    /// The results of recent writes, oldest first.
    pub recent: VecDeque<(WriteId, Answer)>,
}

impl Image {
    /// Encodes the image as a msgpack map.
    ///
    /// # Errors
    /// When a value cannot be represented in msgpack.
    #[inline(never)]
    pub fn encode(&self) -> Result<Vec<u8>, CodecError> {
        encode(self)
    }

    /// Decodes an image.
    ///
    /// # Errors
    /// When the bytes are not an image that this release understands.
    #[inline(never)]
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        decode(bytes)
    }
}

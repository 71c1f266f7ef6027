//! How far a pull is, in the words of Docker's CLI, which draws bars from them.

use std::fmt;

use crate::Digest;

/// The state of all layers of a pull, the lowest first. It is a state, not a history: who looks
/// seldom misses steps, never the end.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Progress {
    /// Empty until the manifest has come.
    pub layers: Vec<LayerProgress>,
}

/// The state of one layer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LayerProgress {
    /// The digest of the layer as it is downloaded; Docker shows its first 12 digits.
    pub digest: Digest,
    /// How far it is.
    pub state: LayerState,
}

/// How far a layer is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LayerState {
    /// Its turn has not come.
    Waiting,
    /// It is downloaded and unpacked at the same time.
    Downloading {
        /// Bytes that have come.
        done: u64,
        /// Bytes altogether.
        total: u64,
    },
    /// All of it has come. The rest is written to the disk.
    Extracting,
    /// It is there.
    Complete,
    /// It was there before.
    Exists,
}

impl fmt::Display for LayerState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Waiting => "Pulling fs layer",
            Self::Downloading { .. } => "Downloading",
            Self::Extracting => "Extracting",
            Self::Complete => "Pull complete",
            Self::Exists => "Already exists",
        })
    }
}

//! The progress of a pull. The status texts match Docker's, because its CLI draws progress bars
//! from them.

use std::{fmt, time::Duration};

use crate::Digest;

/// The state of all layers of a pull, lowest first. This is a snapshot, not a history: a slow
/// reader may miss intermediate states, but never the final one.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Progress {
    /// Empty until the manifest has been received.
    pub layers: Vec<LayerProgress>,
    /// Set while a failed request waits to be sent again.
    pub retry: Option<Retry>,
}

impl From<Vec<LayerProgress>> for Progress {
    fn from(layers: Vec<LayerProgress>) -> Self {
        Self { layers, retry: None }
    }
}

/// The wait before a failed request is sent again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Retry {
    /// Why the request failed.
    pub reason: String,
    /// The total length of the wait, not the time that remains.
    pub wait: Duration,
    /// Which retry this is, from 1.
    pub number: usize,
    /// How many retries there may be.
    pub of: usize,
}

impl fmt::Display for Retry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { reason, wait, number, of } = self;
        write!(f, "Retrying in {} s ({number} of {of}): {reason}", wait.as_secs_f32().ceil())
    }
}

/// The state of one layer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LayerProgress {
    /// The digest of the layer as it is downloaded; Docker shows its first 12 digits.
    pub digest: Digest,
    /// Its current state.
    pub state: LayerState,
}

/// The stage that a layer has reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LayerState {
    /// The download has not started yet.
    Waiting,
    /// The layer is being downloaded and unpacked at the same time.
    Downloading {
        /// The bytes received so far.
        done: u64,
        /// The size of the download, in bytes.
        total: u64,
    },
    /// The download is complete, and the remaining files are being written to disk.
    Extracting,
    /// The layer is stored.
    Complete,
    /// The layer was already present.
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

//! The volumes of a node: directories that outlive the containers that use them.
//!
//! | path below the store's directory | holds |
//! |---|---|
//! | `NAME/_data` | what containers see |
//! | `NAME/volume.json` | the volume's record: when it was made, labels, options, who uses it |
//! | `NAME/copy.part`, `NAME/copy` | an image's content on its way into the volume ([`fill`]) |
//! | `.half/` | volumes that are being made or removed |
//!
//! [`Volumes`] has them all; [`device`] mounts what a volume's options name in place of a directory
//! of the node. Nothing here knows what a task or a container is: users are names.

mod copy;
mod device;
mod fill;
mod remove;
mod store;

use std::{io, path::Path};

use thiserror::Error;

pub use self::{
    device::is_mounted,
    remove::remove_tree,
    store::{ANONYMOUS, NewVolume, Volume, Volumes},
};

/// Why something was not done with a volume.
#[derive(Debug, Error)]
pub enum VolumeError {
    /// What was asked for can never be.
    #[error("{0}")]
    Invalid(String),
    /// There is none of this name.
    #[error("get {0}: no such volume")]
    NotFound(String),
    /// It stays for those who use it.
    #[error("remove {name}: volume is in use - [{users}]")]
    InUse {
        /// The volume.
        name: String,
        /// Who uses it.
        users: String,
    },
    /// What its options name could not be mounted.
    #[error("failed to mount local volume {name}: {reason}")]
    Mount {
        /// The volume.
        name: String,
        /// Why not, and what was tried.
        reason: String,
    },
    /// Somebody waits already for what its options name.
    #[error("volume {name}: still waiting for {device}: see whether its server answers")]
    Busy {
        /// The volume.
        name: String,
        /// What does not answer.
        device: String,
    },
    /// The disk or the directory.
    #[error("cannot {what}: {source}")]
    Io {
        /// What was tried, with what.
        what: String,
        /// Why it failed.
        source: io::Error,
    },
}

/// Says of an error what was tried.
fn doing<E: Into<io::Error>>(what: &str, path: &Path) -> impl FnOnce(E) -> VolumeError {
    let what = format!("{what} {}", path.display());
    move |error| VolumeError::Io { what, source: error.into() }
}

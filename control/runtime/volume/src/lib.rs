//! The volumes of a node: directories that outlive the containers that use them.
//!
//! | path below the store's directory | holds |
//! |---|---|
//! | `NAME/_data` | what containers see |
//! | `NAME/volume.json` | the volume's record: creation time, labels, options, users |
//! | `NAME/copy.part`, `NAME/copy` | image files that are being copied into the volume ([`fill`]) |
//! | `NAME/filled` | the fingerprint of those files, which shows whether they have changed |
//! | `.half/` | volumes that are being created or removed, and unpacked archives ([`Staged`]) |
//!
//! [`Volumes`] is the store. [`device`] mounts the file system that a volume's options describe.
//! This crate knows nothing about tasks or containers: a volume's user is just a name.

mod archive;
mod attributes;
mod blank;
mod copy;
mod device;
mod fill;
mod outsiders;
mod remove;
mod short_path;
mod store;
pub mod tree;

use std::{io, path::Path};

use thiserror::Error;

#[cfg(feature = "fuzz")]
pub use self::archive::fuzz;
pub use self::{
    archive::{Damage, Summary, Verifier},
    device::is_mounted,
    outsiders::Outsider,
    remove::remove_tree,
    store::{
        ANONYMOUS, Access, Exclude, Frozen, Listener, NewVolume, Staged, Visit, Volume, Volumes,
    },
};

/// Why a volume operation failed.
#[derive(Debug, Error)]
pub enum VolumeError {
    /// The request is invalid, or a `volume.json` was written by a newer release.
    #[error("{0}")]
    Invalid(String),
    /// No volume has this name.
    #[error("get {0}: no such volume")]
    NotFound(String),
    /// The volume cannot be removed, frozen or replaced because it is in use.
    #[error("remove {name}: volume is in use - [{users}]")]
    InUse {
        /// The volume.
        name: String,
        /// Its users, separated by commas.
        users: String,
    },
    /// The file system in the volume's options could not be mounted.
    #[error("failed to mount local volume {name}: {reason}")]
    Mount {
        /// The volume.
        name: String,
        /// What was tried, and why it failed.
        reason: String,
    },
    /// An earlier operation is still waiting for the volume's device.
    #[error("volume {name}: still waiting for {device}: check that its server is up")]
    Busy {
        /// The volume.
        name: String,
        /// The device that does not respond, with its mount options.
        device: String,
    },
    /// The volume's `volume.json` cannot be read. Using or removing the volume is unsafe, because
    /// it might be on a file server or still be in use.
    #[error(
        "volume {name} cannot be used: {path} is damaged ({reason}), so its mount options are \
         unknown. Restore that file, or delete it: the volume is then a local directory, which you \
         can remove and create again with its options"
    )]
    Damaged {
        /// The volume.
        name: String,
        /// The path of its `volume.json`.
        path: String,
        /// What is wrong with the record.
        reason: String,
    },
    /// A file system operation failed.
    #[error("cannot {what}: {source}")]
    Io {
        /// The operation and its path.
        what: String,
        /// Why it failed.
        source: io::Error,
    },
}

/// Returns a function that adds the operation and its path to an I/O error.
fn io_context<E: Into<io::Error>>(what: &str, path: &Path) -> impl FnOnce(E) -> VolumeError {
    let what = format!("{what} {}", path.display());
    move |error| VolumeError::Io { what, source: error.into() }
}

//! The errors of changing one kernel object, and of starting the data plane's `Engine`.

use std::{io, path::PathBuf};

use mesh_dataplane::Key;

use crate::netlink::NetlinkError;

/// Why one operation failed. The enclosing [`Failure`] names the object.
#[derive(Debug, thiserror::Error)]
pub enum OpError {
    /// The kernel refused a netlink request.
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
    /// A system call failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// `nft` refused our table.
    #[error("nft: {0}")]
    Nft(String),
    /// A link that the object needs is missing. Either creating the link failed, which is reported
    /// separately, or it has just vanished.
    #[error("its link does not exist")]
    NoLink,
    /// The task's namespace is gone or not attached.
    #[error("its network namespace is gone")]
    NoNetns,
    /// Another VXLAN device or socket in the namespace uses the port.
    #[error("UDP port {0} is taken: free the port, or choose another data path port")]
    PortTaken(u16),
    /// The map is full.
    #[error(
        "the map is full: remove ports or tasks, or on a machine with less than 2 GiB set \
         `full_size_maps` in meshd.toml"
    )]
    MapFull,
}

/// An operation that failed. The next reconciliation retries it.
#[derive(Debug)]
pub struct Failure {
    /// The affected object, or `None` if the failure does not belong to a single operation.
    pub key: Option<Key>,
    /// The operation, its object, and the reason for the failure.
    pub message: String,
}

/// Why the engine cannot start.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// This machine does not meet a requirement. Nothing was changed.
    #[error("this machine cannot run the data plane:{}", list(.0))]
    Missing(Vec<Missing>),
    /// No link has the underlay address, or no link has the configured uplink name.
    #[error("no uplink: {0}")]
    Uplink(String),
    /// Programs and maps could not be loaded.
    #[error("cannot load the BPF programs: {0}")]
    Load(String),
    /// A map that an earlier daemon pinned has an incompatible layout.
    #[error(
        "the pinned map {} has a different layout (key and value of {found:?} bytes, expected \
         {expected:?}): remove the directory {} and start again; established flows are lost",
        path.display(), path.parent().unwrap_or(path).display()
    )]
    Layout {
        /// The map's pin.
        path: PathBuf,
        /// Key and value sizes found.
        found: (usize, usize),
        /// Key and value sizes expected.
        expected: (usize, usize),
    },
    /// A system call failed.
    #[error("{what}: {source}")]
    Io {
        /// The action that failed.
        what: String,
        /// The underlying error.
        source: io::Error,
    },
}

pub(crate) fn failed(what: &str) -> impl FnOnce(io::Error) -> OpenError {
    let what = what.to_owned();
    move |source| OpenError::Io { what, source }
}

/// A requirement that the machine does not meet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Missing {
    /// A description of the problem.
    pub what: String,
    /// How to fix the problem.
    pub remedy: String,
}

fn list(missing: &[Missing]) -> String {
    missing.iter().map(|m| format!("\n  - {}: {}", m.what, m.remedy)).collect()
}

//! What the driver keeps for the next daemon.

use std::{io, path::Path};

use mesh_dataplane::PublishedPort;
use mesh_linux::PublishOn;
use mesh_types::whole;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// Which leases hold, for the next daemon.
pub(super) const LEASES: &str = "leases.json";
/// Who has published ports here, also after the next start of the machine.
pub(super) const PORTS: &str = "ports.json";

/// What [`PORTS`] holds.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeptPorts {
    pub(super) publish_on: PublishOn,
    pub(super) ports: Vec<PublishedPort>,
}

/// That of the releases that kept none.
impl Default for KeptPorts {
    fn default() -> Self {
        Self { publish_on: PublishOn::Uplink, ports: Vec::new() }
    }
}

/// What an earlier daemon kept. Without it the agent attaches every running task again, and who has
/// which port is looked up anew: that costs a moment of traffic at most.
pub(super) fn read_kept<T: DeserializeOwned + Default>(path: &Path) -> T {
    let bytes = std::fs::read(path).unwrap_or_default();
    // Empty: a power cut came before it was written.
    if bytes.is_empty() {
        return T::default();
    }
    serde_json::from_slice(&bytes).unwrap_or_else(|error| {
        tracing::error!(path = %path.display(), %error, "what was kept cannot be read");
        T::default()
    })
}

/// Keeps it for the next daemon, by one of the two ways to replace a file; whether that worked.
pub(super) fn keep(
    path: &Path,
    what: &impl Serialize,
    write: fn(&Path, &[u8]) -> io::Result<()>,
) -> bool {
    let kept = serde_json::to_vec(what)
        .map_err(anyhow::Error::from)
        .and_then(|bytes| Ok(write(path, &bytes)?));
    if let Err(error) = &kept {
        tracing::error!(path = %path.display(), error = %whole(error), "this is not kept");
    }
    kept.is_ok()
}

//! Supports encryption in the BPF programs: provides the descriptors of the ESP key maps for the
//! packet process, and erases keys that a dead packet process left in the maps.

use std::os::fd::OwnedFd;

use mesh_dataplane::{EncryptedLink, EncryptedLinkKind};

use super::{Engine, Report};
use crate::{bpf::BpfPath, error::Failure};

/// The name of the packet process's TAP.
pub const TAP_NAME: &str = "mesh-vtep";

/// The device that carries encrypted networks, and the keys that depend on it.
#[derive(Debug, Default)]
pub(super) struct Encryption {
    pub(super) link: Option<EncryptedLink>,
    /// Whether the ESP keys in the BPF maps have been erased. It is reset whenever the packet
    /// process's TAP is in use, because that process may write new keys.
    keys_erased: bool,
}

impl Engine {
    /// Whether the BPF programs encrypt and decrypt packets themselves, bypassing the packet
    /// process.
    ///
    /// Some programs are loaded on first use. If the kernel rejects one then, the result changes
    /// from [`BpfPath::On`] to [`BpfPath::Refused`].
    #[must_use]
    pub fn bpf_path(&self) -> BpfPath {
        self.bpf.path().clone()
    }

    /// Duplicates the descriptors of `ESP_PEERS` and `ESP_INBOUND` for the packet process. Returns
    /// `None` if encryption in the BPF programs is not [on](BpfPath::On), or if this process is out
    /// of file descriptors.
    #[must_use]
    pub fn esp_maps(&self) -> Option<(OwnedFd, OwnedFd)> {
        self.bpf.esp_maps()
    }

    /// Erases the encryption keys from the BPF maps if the packet process that wrote them is gone.
    /// The process counts as gone once its TAP device no longer exists.
    pub(super) fn erase_orphaned_keys(&mut self, report: &mut Report) {
        if matches!(
            self.encryption.link.as_ref().map(|link| &link.kind),
            Some(EncryptedLinkKind::Tap { .. })
        ) {
            self.encryption.keys_erased = false;
            return;
        }
        if self.encryption.keys_erased {
            return;
        }
        // Keep the keys while the packet process's TAP device exists. The process may be running
        // and writing keys, although the daemon has not called `set_encrypted_link` yet.
        let Ok(host) = self.host() else { return };
        if !host.links.iter().any(|link| link.name == TAP_NAME) {
            self.erase_keys(report);
        }
    }

    pub(super) fn erase_keys(&mut self, report: &mut Report) {
        match self.bpf.erase_keys() {
            Ok(found) => {
                self.encryption.keys_erased = true;
                report.applied.extend(found.then(|| "delete the keys of the BPF path".to_owned()));
            }
            Err(error) => {
                let message = format!("cannot erase the keys of the BPF path: {error}");
                report.failures.push(Failure { key: None, message });
            }
        }
    }
}

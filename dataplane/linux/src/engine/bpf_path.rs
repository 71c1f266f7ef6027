//! The engine's part in the BPF path: handing out its maps, and erasing keys that nobody owns.

use std::os::fd::OwnedFd;

use mesh_dataplane::EncryptedLinkKind;

use super::{Engine, Report};
use crate::{bpf::BpfPath, error::Failure};

/// The name of the packet process's TAP.
pub const TAP_NAME: &str = "mesh-vtep";

impl Engine {
    /// Whether the BPF programs encrypt and decrypt packets themselves, bypassing the packet
    /// process.
    ///
    /// Some programs are loaded on first use, so a later round may change [`BpfPath::On`] to
    /// [`BpfPath::Refused`].
    #[must_use]
    pub fn bpf_path(&self) -> BpfPath {
        self.bpf.path().clone()
    }

    /// Duplicates the descriptors of `ESP_PEERS` and `ESP_INBOUND` for the packet process. Returns
    /// `None` unless the BPF path is [on](BpfPath::On) and this process can open two more files.
    #[must_use]
    pub fn esp_maps(&self) -> Option<(OwnedFd, OwnedFd)> {
        self.bpf.esp_maps()
    }

    /// Erases the keys that a packet process has left in the maps, once it and its TAP are gone.
    pub(super) fn erase_orphaned_keys(&mut self, report: &mut Report) {
        if matches!(
            self.encrypted_link.as_ref().map(|link| &link.kind),
            Some(EncryptedLinkKind::Tap { .. })
        ) {
            self.keys_erased = false;
            return;
        }
        if self.keys_erased {
            return;
        }
        // If the TAP exists, a packet process that the engine has not been told about yet may be
        // writing keys, so leave them.
        let Ok(host) = self.host() else { return };
        if !host.links.iter().any(|link| link.name == TAP_NAME) {
            self.erase_keys(report);
        }
    }

    pub(super) fn erase_keys(&mut self, report: &mut Report) {
        match self.bpf.erase_keys() {
            Ok(found) => {
                self.keys_erased = true;
                report.applied.extend(found.then(|| "delete the keys of the BPF path".to_owned()));
            }
            Err(error) => {
                let message = format!("cannot erase the keys of the BPF path: {error}");
                report.failures.push(Failure { key: None, message });
            }
        }
    }
}

//! The maps that hold the ESP keys with which the BPF programs encrypt and decrypt.
//!
//! The packet process writes them. The daemon never reconciles or copies them, and erases them only
//! when there is no packet process to do it. They are pinned only while encryption in BPF is on. A
//! new version of a map starts empty, because copying a sequence counter could reuse nonces.

use std::{
    io,
    mem::offset_of,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    sync::atomic::Ordering,
};

use mesh_ebpf_abi::esp;

use super::pins::{self, open_map};
use crate::{
    bpf_sys::{self, RawMap, SharedArray},
    error::OpenError,
};

/// The maps that are pinned while encryption in the BPF programs is on.
pub(super) const NAMES: [&str; 2] = [esp::PEERS, esp::INBOUND];

/// Whether the BPF programs encrypt and decrypt single packets themselves, instead of leaving all
/// packets to the packet process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BpfPath {
    /// The BPF programs encrypt and decrypt, once the packet process has given them keys.
    On,
    /// [`EngineConfig::encrypt_in_bpf`](crate::EngineConfig::encrypt_in_bpf) is off.
    Off,
    /// The kernel rejected the BPF programs that contain the cipher, so the node runs programs
    /// without it. The text gives the reason in one line, and ends with the verifier's verdict if
    /// there is one.
    Refused(String),
}

/// The open maps that hold keys.
#[derive(Debug)]
pub(super) struct EspMaps {
    peers: RawMap,
    inbound: RawMap,
}

impl EspMaps {
    /// Opens the pinned maps, and checks that they have the sizes that the packet process expects
    /// to `mmap`.
    pub(super) fn open(pin_dir: &Path) -> Result<Self, OpenError> {
        let open = |name, value: usize, capacity: u32| {
            let path = pins::path(pin_dir, name);
            let (map, entries) = open_map(&path, (size_of::<u32>(), value))?;
            if entries != capacity {
                let path = path.display();
                return Err(OpenError::Load(format!(
                    "{path} has {entries} entries, not {capacity}"
                )));
            }
            Ok(map)
        };
        Ok(Self {
            peers: open(esp::PEERS, size_of::<esp::Peer>(), esp::PEERS_CAPACITY)?,
            inbound: open(esp::INBOUND, size_of::<esp::Inbound>(), esp::INBOUND_CAPACITY)?,
        })
    }

    /// Duplicates the descriptors of `ESP_PEERS` and `ESP_INBOUND`.
    pub(super) fn duplicate(&self) -> io::Result<(OwnedFd, OwnedFd)> {
        Ok((self.peers.as_fd().try_clone_to_owned()?, self.inbound.as_fd().try_clone_to_owned()?))
    }

    /// Erases all entries in the order that [`esp`] requires: it marks them invalid, waits for
    /// running BPF programs, and then zeroes them. Returns whether there were any.
    pub(super) fn erase(&self) -> io::Result<bool> {
        // Erase `ESP_INBOUND` first, because its entries refer to entries of `ESP_PEERS`.
        let maps = [
            Entries::map(&self.inbound, esp::INBOUND_CAPACITY)?,
            Entries::map(&self.peers, esp::PEERS_CAPACITY)?,
        ];
        if maps.iter().all(Entries::is_empty) {
            return Ok(false);
        }
        maps.iter().for_each(Entries::unpublish);
        bpf_sys::wait_for_running_programs();
        maps.iter().for_each(Entries::zero);
        Ok(true)
    }
}

/// A map of ESP keys, accessed through `mmap` so that no key is copied into this process.
struct Entries {
    words: SharedArray,
    words_per_entry: usize,
}

// `unpublish` invalidates an entry by zeroing its first word. So the field that marks an entry as
// valid (`node` or `spi_be`) must come first.
const _: () = assert!(offset_of!(esp::Peer, node) == 0 && offset_of!(esp::Inbound, spi_be) == 0);

impl Entries {
    fn map(map: &RawMap, capacity: u32) -> io::Result<Self> {
        let words_per_entry = map.sizes().1 / size_of::<u64>();
        let words = SharedArray::map(map.as_fd(), words_per_entry * capacity as usize)?;
        Ok(Self { words, words_per_entry })
    }

    fn is_empty(&self) -> bool {
        self.words.slots().iter().all(|word| word.load(Ordering::Relaxed) == 0)
    }

    fn unpublish(&self) {
        let first_words = self.words.slots().iter().step_by(self.words_per_entry);
        first_words.for_each(|word| word.store(0, Ordering::Release));
    }

    fn zero(&self) {
        self.words.slots().iter().for_each(|word| word.store(0, Ordering::Relaxed));
    }
}

/// The name and pin path of each map that holds ESP keys.
pub(super) fn pins(pin_dir: &Path) -> impl Iterator<Item = (&'static str, PathBuf)> {
    NAMES.into_iter().map(|name| (name, pins::path(pin_dir, name)))
}

//! Former names of exported items.

use std::{collections::BTreeSet, io, path::Path, time::Duration};

use mesh_dataplane::EncryptedLink;
use mesh_types::{
    NodeNumber,
    trace::{Filter, ProbeResult},
};

use crate::{Engine, KernelEncryptor, Missing, PacketSocket, Sender, Tap};

#[doc(hidden)]
#[deprecated(note = "use `KernelEncryptor`")]
pub type KernelSealer = KernelEncryptor;

impl Engine {
    #[doc(hidden)]
    #[deprecated(note = "use `scan_unguarded_listeners`")]
    pub fn look_for_unheard(&mut self) -> impl FnOnce() -> Vec<Missing> + Send + use<> {
        self.scan_unguarded_listeners()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `set_encrypted_link`")]
    pub fn set_sealed(&mut self, link: Option<EncryptedLink>) {
        self.set_encrypted_link(link);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `set_withdrawn_encrypted`")]
    pub fn set_withdrawn_sealed(&mut self, nodes: BTreeSet<NodeNumber>) {
        self.set_withdrawn_encrypted(nodes);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `encrypted_ifindex`")]
    pub fn sealed_ifindex(&mut self) -> Option<u32> {
        self.encrypted_ifindex()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `port_check_error`")]
    pub fn unseen(&self) -> Option<&str> {
        self.port_check_error()
    }
}

impl KernelEncryptor {
    #[doc(hidden)]
    #[deprecated(note = "use `has_leftover_socket`")]
    pub fn is_left(directory: &Path) -> bool {
        Self::has_leftover_socket(directory)
    }
}

impl PacketSocket {
    #[doc(hidden)]
    #[deprecated(note = "use `capture_matching`")]
    pub fn overhear(at: usize, bytes: [u8; 4]) -> io::Result<Self> {
        Self::capture_matching(at, bytes)
    }
}

impl Sender {
    #[doc(hidden)]
    #[deprecated(note = "use `outcome`")]
    pub fn heard(&mut self) -> Option<ProbeResult> {
        self.outcome()
    }
}

impl Tap {
    #[doc(hidden)]
    #[deprecated(note = "use `set_filter`")]
    pub fn look(&mut self, filter: &Filter, time: Duration) -> io::Result<()> {
        self.set_filter(filter, time)
    }
}

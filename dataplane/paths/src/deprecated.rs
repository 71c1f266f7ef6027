//! Former names of exported items.

use std::time::Duration;

use mesh_types::{Mtu, NodeNumber};

use crate::{blame::Measured, path_mtu::PathMtus, probe::Probes};

impl Measured {
    #[doc(hidden)]
    #[deprecated(note = "use `empty`")]
    pub fn nothing(mtu: Mtu) -> Self {
        Self::empty(mtu)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `has_low_mtu`")]
    pub fn is_narrow(&self, peer: NodeNumber) -> bool {
        self.has_low_mtu(peer)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `low_mtu_paths`")]
    pub fn narrow(&self) -> impl Iterator<Item = (NodeNumber, Mtu)> {
        self.low_mtu_paths()
    }
}

impl PathMtus {
    #[doc(hidden)]
    #[deprecated(note = "use `may_be_stale`")]
    pub fn in_doubt(&self) -> bool {
        self.may_be_stale()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_reportable`")]
    pub fn stands(&self, now: Duration) -> bool {
        self.is_reportable(now)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `set_max_size`")]
    pub fn set_want(&mut self, max_size: Mtu) {
        self.set_max_size(max_size);
    }
}

impl Probes {
    #[doc(hidden)]
    #[deprecated(note = "use `probe_now`")]
    pub fn look(&mut self, peers: impl IntoIterator<Item = NodeNumber>) {
        self.probe_now(peers);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_settled`")]
    pub fn judged(&self) -> bool {
        self.is_settled()
    }
}

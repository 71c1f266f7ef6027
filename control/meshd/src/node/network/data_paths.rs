//! Which peers this node reaches, by unencrypted and by encrypted probes.

use std::collections::BTreeSet;

use mesh_types::NodeNumber;

/// The combined results of probing the peers' data paths.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct DataPaths {
    /// Peers that answer unencrypted or encrypted probes.
    pub(crate) reached: BTreeSet<NodeNumber>,
    /// Peers that answer no probes at all, or that need an encrypted path to this node and do not
    /// answer encrypted probes.
    pub(crate) missed: BTreeSet<NodeNumber>,
    /// Peers that answer only encrypted probes. The managers decide whether that matters, since
    /// they know whether unencrypted networks are in use.
    pub(crate) encrypted_only: BTreeSet<NodeNumber>,
    /// Peers in `missed` that answer unencrypted probes, so only their encrypted path is broken.
    pub(crate) clear_only: BTreeSet<NodeNumber>,
}

/// Which peers answer probes and which do not, for either the unencrypted or the encrypted path.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Answers {
    pub(crate) reached: BTreeSet<NodeNumber>,
    pub(crate) missed: BTreeSet<NodeNumber>,
}

impl DataPaths {
    /// Combines the results of unencrypted and encrypted probes.
    ///
    /// A peer that answers only encrypted probes does not count as missed. A peer in
    /// `encrypted.missed` always does, because that set lists only peers to which this node needs
    /// an encrypted path.
    pub(crate) fn combine(clear: &Answers, encrypted: &Answers) -> Self {
        let missed = &(&clear.missed - &encrypted.reached) | &encrypted.missed;
        Self {
            reached: &clear.reached | &encrypted.reached,
            encrypted_only: &clear.missed - &missed,
            clear_only: &(&missed & &clear.reached) - &clear.missed,
            missed,
        }
    }
}

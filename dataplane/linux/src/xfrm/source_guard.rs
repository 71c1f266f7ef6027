//! Keeps the host's own NAT rules from translating a packet that awaits its outgoing address.
//!
//! A firewall's reload can remove our nft table while such a packet is between two of its chains.
//! No routing rule can stop the packet, because routing precedes source NAT. But the kernel looks
//! up XFRM policies again whenever NAT changes a source (`nf_xfrm_me_harder`), and a flush of the
//! rules leaves those alone.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;
use mesh_dataplane::{Family, egress::UNTRANSLATED_MARK};

use super::message::{MarkPolicy, Policy};
use crate::{
    error::OpError,
    netlink::{Socket, ignore_missing},
};

/// Maintains the policies of the calling thread's namespace.
#[derive(Debug, Default)]
pub(crate) struct SourceGuard {
    /// This is false at first, because an earlier daemon may have left policies.
    is_removed: bool,
    /// Why the policies could not be set.
    pub(crate) error: Option<OpError>,
}

impl SourceGuard {
    /// Blocks the marked packets whose source is not in `senders`.
    pub(crate) fn keep(&mut self, senders: &[IpNetwork]) {
        self.is_removed = false;
        self.error = set(senders).err();
    }

    pub(crate) fn remove(&mut self) {
        if self.is_removed {
            return;
        }

        // Policies that cannot be removed block nothing, since no packet has their mark any more.
        let _ = set(&[]);
        *self = Self { is_removed: true, error: None };
    }
}

/// A family without senders has no policy.
fn set(senders: &[IpNetwork]) -> Result<(), OpError> {
    let mark = UNTRANSLATED_MARK;
    let mut desired = BTreeSet::new();
    for &source in senders {
        let everything = Family::of(source.ip()).everything();
        desired.insert(MarkPolicy { blocks: false, source, mark });
        desired.insert(MarkPolicy { blocks: true, source: everything, mark });
    }

    let mut socket = Socket::open(libc::NETLINK_XFRM)?;
    let replies = socket.dump(&Policy::dump())?;
    let policies = replies.iter().filter_map(|reply| MarkPolicy::parse(&reply.body));
    let observed: BTreeSet<_> = policies.filter(|policy| policy.mark == mark).collect();

    // Policies that allow sort first, so in this order none blocks without its exceptions.
    for policy in desired.difference(&observed) {
        socket.change(policy.set())?;
    }
    for policy in observed.iter().rev().filter(|policy| !desired.contains(*policy)) {
        ignore_missing(socket.change(policy.delete()))?;
    }
    Ok(())
}

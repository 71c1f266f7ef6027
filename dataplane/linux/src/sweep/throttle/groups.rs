//! Puts the links of each workload into one device group, by which the table counts.
//!
//! Counted by link, a service could hide a flood among its replicas. A map in the table would do
//! too, but each task's start would then run `nft`.

use std::collections::BTreeMap;

use mesh_dataplane::PortEntry;
use mesh_net_types::traffic::Identity;

use crate::{
    error::OpError,
    netlink::{Socket, ignore_missing},
    rtnl::{self, Link},
};

/// Administrators number their own groups from 1, and `ip` prints a group as a signed number.
const FIRST: u32 = 1 << 30;

/// Returns `None` for a link whose packets never pass the host's conntrack.
pub(super) fn group_of(port: &PortEntry) -> Option<u32> {
    if !port.gateway && !port.local && !port.endpoint.is_egress_link() {
        return None;
    }

    let is_known = port.identity != Identity::UNKNOWN;
    let owner = if is_known { port.identity.bits() } else { port.endpoint.get() };
    Some(FIRST + (owner ^ (owner >> 32)) as u32 % FIRST)
}

/// Sets the groups that differ. Each port comes with its link's index, and `observed` may lack the
/// newest links.
pub(crate) fn assign<'a>(
    socket: &mut Socket,
    ports: impl Iterator<Item = (u32, &'a PortEntry)>,
    observed: &[Link],
) -> Result<(), OpError> {
    let current = BTreeMap::from_iter(observed.iter().map(|link| (link.index, link.group)));

    for (index, port) in ports {
        let Some(group) = group_of(port) else { continue };
        if current.get(&index) != Some(&group) {
            ignore_missing(rtnl::set_group(socket, index, group))?;
        }
    }
    Ok(())
}

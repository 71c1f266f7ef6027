//! The frames of release 0.4. [`crate::floating::election::frames`] describes their format.

use std::net::IpAddr;

use mesh_net_types::{
    ClusterId, Mac, NodeNumber,
    record::{from_wide, wide},
};

use super::{Bid, Cost, Heard, Message, Role};
pub use crate::floating::election::frames::{ARP, BID, IPV6};
use crate::floating::{
    Site,
    election::frames::{
        ADVERTISEMENT, ARP_HEADER, ARP_REPLY, BROADCAST, NDP, announcement, ask, at, ethernet,
    },
};

/// An offset in a frame, and two bytes that the frames of interest have there.
#[must_use]
pub fn signature(ethertype: u16) -> Option<(usize, [u8; 2])> {
    match ethertype {
        ARP => Some((20, [0, ARP_REPLY])),
        IPV6 => Some((20, NDP)),
        _ => None,
    }
}

/// Builds the frame of a message about `address`.
#[must_use]
pub fn encode(cluster: ClusterId, site: &Site, address: IpAddr, message: Message) -> Vec<u8> {
    match message {
        Message::Ask(to) => ask(site, address, to),
        Message::Announce { .. } => announcement(site, address),
        Message::Bid(Bid { node, cost, role }) => {
            let mut payload = cluster.bits().to_be_bytes().to_vec();
            payload.extend(wide(address));
            payload.extend(node.get().to_be_bytes());
            payload.extend(cost.load.to_be_bytes());
            payload.extend([cost.reluctant.into(), role as u8]);
            ethernet(site, BROADCAST, BID, &payload)
        }
    }
}

/// Returns the address that a frame is about, its sender and its meaning. Returns `None` for all
/// other frames, including the bids of another cluster.
#[must_use]
pub fn decode(cluster: ClusterId, frame: &[u8]) -> Option<(IpAddr, Mac, Heard)> {
    let (address, received) = match u16::from_be_bytes(at(frame, 12)?) {
        ARP if at(frame, 14)? == ARP_HEADER && at(frame, 21)? == [ARP_REPLY] => {
            (IpAddr::from(at::<4>(frame, 28)?), Heard::Answer)
        }
        IPV6 if at(frame, 20)? == NDP && at(frame, 54)? == [ADVERTISEMENT, 0] => {
            (IpAddr::from(at::<16>(frame, 62)?), Heard::Answer)
        }
        BID if u128::from_be_bytes(at(frame, 14)?) == cluster.bits() => {
            let node = NodeNumber::new(u64::from_be_bytes(at(frame, 46)?)).ok()?;
            let load = u16::from_be_bytes(at(frame, 54)?);
            let [reluctant, role] = at(frame, 56)?;

            let cost = Cost { reluctant: reluctant != 0, load };
            let role = *[Role::Standby, Role::Holder, Role::Leaver].get(usize::from(role))?;
            (from_wide(at(frame, 30)?), Heard::Bid(Bid { node, cost, role }))
        }
        _ => return None,
    };
    Some((address, Mac(at(frame, 6)?), received))
}

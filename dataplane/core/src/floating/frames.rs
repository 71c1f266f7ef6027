//! The Ethernet frames of the election: ARP (RFC 826, RFC 5227), neighbour discovery (RFC 4861),
//! and bids.
//!
//! A bid is a broadcast frame of the EtherType [`BID`]. Numbers are big-endian, and later releases
//! may append fields:
//!
//! | bytes | field |
//! |---|---|
//! | 16 | the cluster's id |
//! | 16 | the address; IPv4 is IPv4-mapped |
//! | 8 | the node's number |
//! | 2 | its load |
//! | 1 | 1 if it is reluctant, or else 0 |
//! | 1 | its role: 0 standby, 1 holder, 2 leaver |

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use mesh_types::{
    ClusterId, Mac, NodeNumber,
    record::{from_wide, wide},
};

use super::{Bid, Cost, Heard, Message, Role, Site};

/// The EtherType of bids: "local experimental 2" of IEEE 802.
pub const BID: u16 = 0x88b6;
/// The EtherType of ARP.
pub const ARP: u16 = 0x0806;
/// The EtherType of IPv6.
pub const IPV6: u16 = 0x86dd;

const BROADCAST: Mac = Mac([0xff; 6]);
/// The shortest Ethernet frame, without its checksum.
const FRAME_MIN: usize = 60;
/// The start of an ARP packet for IPv4 over Ethernet, up to the low byte of the operation.
const ARP_HEADER: [u8; 7] = [0, 1, 8, 0, 6, 4, 0];
const ARP_REQUEST: u8 = 1;
const ARP_REPLY: u8 = 2;
/// The next header and hop limit of every packet of neighbour discovery.
const NDP: [u8; 2] = [58, 255];
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
const OVERRIDE: u8 = 0x20;

/// An offset in a frame, and two bytes that the frames of interest have there. A socket filter on
/// them keeps a busy link's other frames from waking the daemon.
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
    let (to, ethertype, payload) = match (message, address, site.source) {
        (Message::Bid(Bid { node, cost, role }), ..) => {
            let (id, node) = (cluster.bits().to_be_bytes(), node.get().to_be_bytes());
            let flags = [cost.reluctant.into(), role as u8];
            (
                BROADCAST,
                BID,
                [&id[..], &wide(address), &node, &cost.load.to_be_bytes(), &flags].concat(),
            )
        }
        (Message::Ask(to), IpAddr::V4(target), source) => {
            let source =
                if let IpAddr::V4(source) = source { source } else { Ipv4Addr::UNSPECIFIED };
            (to.unwrap_or(BROADCAST), ARP, arp_request(site.mac, source, target))
        }
        (Message::Announce { .. }, IpAddr::V4(own), _) => {
            (BROADCAST, ARP, arp_request(site.mac, own, own))
        }
        (Message::Ask(to), IpAddr::V6(target), source) => {
            let solicited = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0);
            let group = solicited | target & Ipv6Addr::from_bits(0xff_ffff);
            let ends = [wide(source).into(), if to.is_some() { target } else { group }];
            let packet = discovery(ends, [SOLICITATION, 0], target, (1, site.mac));
            (to.unwrap_or(group_mac(group)), IPV6, packet)
        }
        (Message::Announce { .. }, IpAddr::V6(own), _) => {
            let all = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
            let packet = discovery([own, all], [ADVERTISEMENT, OVERRIDE], own, (2, site.mac));
            (group_mac(all), IPV6, packet)
        }
    };
    let mut frame = [&to.0[..], &site.mac.0, &ethertype.to_be_bytes(), &payload].concat();
    frame.resize(frame.len().max(FRAME_MIN), 0);
    frame
}

fn arp_request(mac: Mac, source: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    [&ARP_HEADER[..], &[ARP_REQUEST], &mac.0, &source.octets(), &[0; 6], &target.octets()].concat()
}

/// RFC 2464 section 7.
fn group_mac(group: Ipv6Addr) -> Mac {
    let [.., a, b, c, d] = group.octets();
    Mac([0x33, 0x33, a, b, c, d])
}

/// An IPv6 packet with a solicitation or an advertisement, and one option with a MAC.
fn discovery(
    ends: [Ipv6Addr; 2],
    [kind, flags]: [u8; 2],
    target: Ipv6Addr,
    (option, mac): (u8, Mac),
) -> Vec<u8> {
    const LENGTH: u8 = 32;
    let ends = ends.map(|it| it.octets()).concat();
    let head = [kind, 0, 0, 0, flags, 0, 0, 0];
    let mut icmp = [&head[..], &target.octets(), &[option, 1], &mac.0].concat();
    let summed = [&ends[..], &[0, LENGTH, 0, NDP[0]], &icmp].concat();
    let words = summed.as_chunks().0.iter().map(|word| u16::from_be_bytes(*word));
    let sum = words.fold(0_u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(word);
        sum + u16::from(carry)
    });
    icmp[2..4].copy_from_slice(&(!sum).to_be_bytes());
    [&[0x60, 0, 0, 0, 0, LENGTH][..], &NDP, &ends, &icmp].concat()
}

/// Returns the address that a frame is about, its sender and its meaning. Returns `None` for all
/// other frames, including the bids of another cluster.
#[must_use]
pub fn decode(cluster: ClusterId, frame: &[u8]) -> Option<(IpAddr, Mac, Heard)> {
    fn at<const N: usize>(frame: &[u8], offset: usize) -> Option<[u8; N]> {
        frame.get(offset..)?.first_chunk().copied()
    }
    let (address, heard) = match u16::from_be_bytes(at(frame, 12)?) {
        ARP if at(frame, 14)? == ARP_HEADER && at(frame, 21)? == [ARP_REPLY] => {
            (IpAddr::from(at::<4>(frame, 28)?), Heard::Answer)
        }
        IPV6 if at(frame, 20)? == NDP && at(frame, 54)? == [ADVERTISEMENT, 0] => {
            (IpAddr::from(at::<16>(frame, 62)?), Heard::Answer)
        }
        BID if u128::from_be_bytes(at(frame, 14)?) == cluster.bits() => {
            let node = NodeNumber::new(u64::from_be_bytes(at(frame, 46)?)).ok()?;
            let (load, [reluctant, role]) = (u16::from_be_bytes(at(frame, 54)?), at(frame, 56)?);
            let cost = Cost { reluctant: reluctant != 0, load };
            let role = *[Role::Standby, Role::Holder, Role::Leaver].get(usize::from(role))?;
            (from_wide(at(frame, 30)?), Heard::Bid(Bid { node, cost, role }))
        }
        _ => return None,
    };
    Some((address, Mac(at(frame, 6)?), heard))
}

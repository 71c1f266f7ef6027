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
//! | 1 | its handicaps, the gravest in the highest bit; 0 if it is only drained |
//! | 1 | its load; 192 more if it is obstructed |
//! | 1 | 1 if it has any handicap, or else 0 |
//! | 1 | the role: 0 standby, 1 holder, 2 leaver, 3 bystander, 4 relay, 5 witness |
//! | 6 | the MAC that a relay or a witness names |
//! | 16 | the lease's service |
//! | 8 | the lease's revision |
//! | 1 | its standing: 0 sound, 1 without a quorum, 2 outnumbered |

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use mesh_net_types::{
    ClusterId, Mac, NodeNumber, Revision, ServiceId,
    record::{from_wide, wide},
};

use super::{Bid, Cost, Handicaps, Lease, Message, Received, Role, Site, Standing};

/// The EtherType of bids: "local experimental 2" of IEEE 802.
pub const BID: u16 = 0x88b6;
/// The EtherType of ARP.
pub const ARP: u16 = 0x0806;
/// The EtherType of IPv6.
pub const IPV6: u16 = 0x86dd;

/// The bit of [`Handicaps::drained`]. On its own it is sent as 0.
const DRAINED: u8 = 1;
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
const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;

/// An offset in a frame, and two bytes that the frames of interest have there. A socket filter on
/// them keeps a busy link's other frames from waking the daemon.
#[must_use]
pub fn signature(ethertype: u16) -> Option<(usize, [u8; 2])> {
    (ethertype == IPV6).then_some((20, NDP))
}

/// Builds the frame of a message about `address`.
#[must_use]
pub fn encode(cluster: ClusterId, site: &Site, address: IpAddr, message: Message) -> Vec<u8> {
    match message {
        Message::Bid(bid) => ethernet(site, BROADCAST, BID, &encode_bid(cluster, address, bid)),
        Message::AskRouter(router) => ask(site, router),
        Message::Ask => ask(site, address),
        Message::Announce { .. } | Message::Remind => announcement(site, address),
    }
}

/// Asks the link who has `target`.
fn ask(site: &Site, target: IpAddr) -> Vec<u8> {
    match target {
        IpAddr::V4(target) => {
            let source =
                if let IpAddr::V4(source) = site.source { source } else { Ipv4Addr::UNSPECIFIED };
            ethernet(site, BROADCAST, ARP, &arp_request(site.mac, source, target))
        }
        IpAddr::V6(target) => {
            let solicited = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0);
            let group = solicited | target & Ipv6Addr::from_bits(0xff_ffff);
            let ends = [wide(site.source).into(), group];
            let packet = discovery(ends, [SOLICITATION, 0], target, (1, site.mac));
            ethernet(site, group_mac(group), IPV6, &packet)
        }
    }
}

fn announcement(site: &Site, address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(own) => ethernet(site, BROADCAST, ARP, &arp_request(site.mac, own, own)),
        IpAddr::V6(own) => {
            let all = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
            let packet = discovery([own, all], [ADVERTISEMENT, OVERRIDE], own, (2, site.mac));
            ethernet(site, group_mac(all), IPV6, &packet)
        }
    }
}

fn ethernet(site: &Site, to: Mac, ethertype: u16, payload: &[u8]) -> Vec<u8> {
    let mut frame = [&to.0[..], &site.mac.0, &ethertype.to_be_bytes(), payload].concat();
    frame.resize(frame.len().max(FRAME_MIN), 0);
    frame
}

fn encode_bid(cluster: ClusterId, address: IpAddr, bid: Bid) -> Vec<u8> {
    let Handicaps { no_backend, alone, leaving, port_held, no_route, cut_off, behind, drained } =
        bid.cost.handicaps;
    let flags = [no_backend, alone, leaving, port_held, no_route, cut_off, behind, drained];
    let bits = flags.into_iter().fold(0, |bits, flag| bits << 1 | u8::from(flag));
    let (role, named) = match bid.role {
        Role::Standby => (0, [0; 6]),
        Role::Holder => (1, [0; 6]),
        Role::Leaver => (2, [0; 6]),
        Role::Bystander => (3, [0; 6]),
        Role::Relay(mac) => (4, mac.0),
        Role::Witness(mac) => (5, mac.0),
    };

    let standing = match bid.cost.standing {
        Standing::Sound => 0,
        Standing::WithoutQuorum => 1,
        Standing::Outnumbered => 2,
    };

    let mut payload = cluster.bits().to_be_bytes().to_vec();
    payload.extend(wide(address));
    payload.extend(bid.node.get().to_be_bytes());
    payload.push(if bits == DRAINED { 0 } else { bits });
    payload.extend([bid.cost.load, u8::from(bits != 0), role]);
    payload.extend(named);
    payload.extend(bid.lease.service.bits().to_be_bytes());
    payload.extend(bid.lease.revision.get().to_be_bytes());
    payload.push(standing);
    payload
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
pub fn decode(cluster: ClusterId, frame: &[u8]) -> Option<(IpAddr, Mac, Received)> {
    let is_unicast = frame.first()? & 1 == 0;
    let (address, received) = match u16::from_be_bytes(at(frame, 12)?) {
        ARP if at(frame, 14)? == ARP_HEADER => {
            let sender = IpAddr::from(at::<4>(frame, 28)?);
            let target = IpAddr::from(at::<4>(frame, 38)?);
            match at(frame, 21)? {
                [ARP_REPLY] if sender != target => (sender, Received::Answer),
                [ARP_REQUEST] if sender != target && is_unicast => (target, Received::Ask),
                // Hosts learn from the sender's fields of any packet (RFC 5227 section 2.4).
                [ARP_REQUEST | ARP_REPLY] => (sender, Received::Announcement),
                _ => return None,
            }
        }
        IPV6 if at(frame, 20)? == NDP => {
            let received = match at(frame, 54)? {
                [ADVERTISEMENT, 0, _, _, flags] if flags & SOLICITED != 0 => Received::Answer,
                [ADVERTISEMENT, 0, ..] => Received::Announcement,
                [SOLICITATION, 0, ..] if is_unicast => Received::Ask,
                _ => return None,
            };
            (IpAddr::from(at::<16>(frame, 62)?), received)
        }
        BID if u128::from_be_bytes(at(frame, 14)?) == cluster.bits() => {
            (from_wide(at(frame, 30)?), Received::Bid(decode_bid(frame)?))
        }
        _ => return None,
    };
    Some((address, Mac(at(frame, 6)?), received))
}

fn decode_bid(frame: &[u8]) -> Option<Bid> {
    let node = NodeNumber::new(u64::from_be_bytes(at(frame, 46)?)).ok()?;
    let [bits, load, has_any, role] = at(frame, 54)?;

    let bits = if has_any == 0 { 0 } else { bits.max(DRAINED) };
    let [no_backend, alone, leaving, port_held, no_route, cut_off, behind, drained] =
        std::array::from_fn(|index| bits & (0x80 >> index) != 0);
    let handicaps =
        Handicaps { no_backend, alone, leaving, port_held, no_route, cut_off, behind, drained };

    let role = match role {
        0 => Role::Standby,
        1 => Role::Holder,
        2 => Role::Leaver,
        3 => Role::Bystander,
        4 => Role::Relay(Mac(at(frame, 58)?)),
        5 => Role::Witness(Mac(at(frame, 58)?)),
        _ => return None,
    };
    let lease = decode_lease(frame)?;
    let standing = match at(frame, 88)? {
        [0] => Standing::Sound,
        [1] => Standing::WithoutQuorum,
        _ => Standing::Outnumbered,
    };
    Some(Bid { node, cost: Cost { handicaps, standing, load }, role, lease })
}

fn decode_lease(frame: &[u8]) -> Option<Lease> {
    let service = ServiceId::from_bits(u128::from_be_bytes(at(frame, 64)?));
    let revision = Revision::new(u64::from_be_bytes(at(frame, 80)?)).ok()?;
    Some(Lease { service, revision })
}

fn at<const N: usize>(frame: &[u8], offset: usize) -> Option<[u8; N]> {
    frame.get(offset..)?.first_chunk().copied()
}

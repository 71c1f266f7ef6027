//! Anti-spoofing and isolation checks for packets from tasks and from tunnels.
//!
//! Each address check has two versions: a `const fn` for IPv4, and a generic function whose name
//! ends in `_any`. They are separate because a `const fn` cannot call the methods of [`Address`].

use mesh_ebpf_abi::{Addr, Config, Counter, EP_ENCRYPTED, Endpoint, Port};

use crate::{
    addr,
    family::{Address, V6},
    mac::{self, Mac},
};

/// A task may send from its endpoint's MAC only.
#[inline(always)]
pub const fn source_mac(port: &Port, source: Mac) -> Result<(), Counter> {
    if source.0 == Mac::new(mac::ENDPOINT, port.endpoint).0 {
        Ok(())
    } else {
        Err(Counter::DropSourceMac)
    }
}

/// Whether a packet's address equals the interface's address. If the interface has no address of
/// this family, `own` is all zeros, and must not match a packet whose address is zero too.
#[inline(always)]
fn is_own<A: Address>(own: A, found: A) -> bool {
    own == found && own != A::NONE
}

/// Whether an endpoint has this address on this network.
#[inline(always)]
fn has<A: Address>(endpoint: &Endpoint, vni: u32, address: A) -> bool {
    endpoint.vni == vni && is_own(A::of_endpoint(endpoint), address)
}

/// [`has`] for IPv4.
#[inline(always)]
const fn has_v4(endpoint: &Endpoint, vni: u32, address: u32) -> bool {
    endpoint.vni == vni && addr::is_v4(&endpoint.addr, address)
}

/// Compares two addresses as two words each.
#[inline(always)]
const fn is_same(a: Addr, b: Addr) -> bool {
    let (a, b) = (V6::from_octets(a), V6::from_octets(b));
    a.prefix_be == b.prefix_be && a.interface_be == b.interface_be
}

#[inline(always)]
const fn require(holds: bool, otherwise: Counter) -> Result<(), Counter> {
    if holds { Ok(()) } else { Err(otherwise) }
}

/// A task may send from its endpoint's address only.
#[inline(always)]
pub const fn source_addr(port: &Port, source: u32) -> Result<(), Counter> {
    require(addr::is_v4(&port.addr, source), Counter::DropSourceAddr)
}

/// [`source_addr`] for either family.
#[inline(always)]
pub fn source_addr_any<A: Address>(port: &Port, source: A) -> Result<(), Counter> {
    require(is_own(A::of_port(port), source), Counter::DropSourceAddr)
}

/// The destination endpoint must be on the sender's network and own the packet's destination
/// address. Otherwise a task could leave its network by choosing a MAC.
#[inline(always)]
pub const fn destination(endpoint: &Endpoint, vni: u32, dst: u32) -> Result<(), Counter> {
    require(has_v4(endpoint, vni, dst), Counter::DropNoEndpoint)
}

/// [`destination`] for either family.
#[inline(always)]
pub fn destination_any<A: Address>(endpoint: &Endpoint, vni: u32, dst: A) -> Result<(), Counter> {
    require(has(endpoint, vni, dst), Counter::DropNoEndpoint)
}

/// Checks a tunnel packet's sender. The inner source endpoint must be on the network `vni` and have
/// the address `src`, and its node's VTEP must be the `outer` source address.
#[inline(always)]
pub const fn owner(source: &Endpoint, vni: u32, src: u32, outer: u32) -> Result<(), Counter> {
    require(has_v4(source, vni, src) && is_behind(source, outer), Counter::DropTunnelOwner)
}

/// [`owner`] for an inner packet of either family.
#[inline(always)]
pub fn owner_any<A: Address>(
    source: &Endpoint,
    vni: u32,
    src: A,
    outer: u32,
) -> Result<(), Counter> {
    require(has(source, vni, src) && is_behind(source, outer), Counter::DropTunnelOwner)
}

#[inline(always)]
const fn is_behind(endpoint: &Endpoint, vtep: u32) -> bool {
    is_same(endpoint.vtep, addr::wide(vtep))
}

/// Like [`owner`], for an IPv6 underlay, where the outer source is already resolved to a node.
#[inline(always)]
pub const fn owner_by_node(
    source: &Endpoint,
    vni: u32,
    src: u32,
    node: u64,
) -> Result<(), Counter> {
    require(is_clear_on(source, node) && has_v4(source, vni, src), Counter::DropTunnelOwner)
}

/// [`owner_by_node`] for an inner packet of either family.
#[inline(always)]
pub fn owner_by_node_any<A: Address>(
    source: &Endpoint,
    vni: u32,
    src: A,
    node: u64,
) -> Result<(), Counter> {
    require(is_clear_on(source, node) && has(source, vni, src), Counter::DropTunnelOwner)
}

#[inline(always)]
const fn is_clear_on(endpoint: &Endpoint, node: u64) -> bool {
    endpoint.flags & EP_ENCRYPTED == 0 && endpoint.node == node
}

/// Like [`owner`], for a decrypted packet. `node` is the node whose key decrypted it, or 0 if the
/// packet process has already checked the sender.
#[inline(always)]
pub const fn check_encrypted_source(
    source: &Endpoint,
    vni: u32,
    src: u32,
    node: u64,
) -> Result<(), Counter> {
    require(is_encrypted_on(source, node) && has_v4(source, vni, src), Counter::DropTunnelOwner)
}

/// [`check_encrypted_source`] for either family.
#[inline(always)]
pub fn check_encrypted_source_any<A: Address>(
    source: &Endpoint,
    vni: u32,
    src: A,
    node: u64,
) -> Result<(), Counter> {
    require(is_encrypted_on(source, node) && has(source, vni, src), Counter::DropTunnelOwner)
}

#[inline(always)]
const fn is_encrypted_on(endpoint: &Endpoint, node: u64) -> bool {
    endpoint.flags & EP_ENCRYPTED != 0 && (node == 0 || endpoint.node == node)
}

/// Returns the smaller of the network's MTU and the path MTU. A path MTU of 0 sets no limit.
#[inline(always)]
#[must_use]
pub const fn path_mtu(network: u32, path: u32) -> u32 {
    if path != 0 && path < network { path } else { network }
}

/// Whether an address is in one of the subnets of tasks' gateway interfaces (`gw0`).
#[inline(always)]
#[must_use]
pub const fn is_gateway_peer(config: &Config, dst: u32) -> bool {
    let [local, ingress] = &config.gateway_subnets;
    addr::contains(local, dst) || addr::contains(ingress, dst)
}

/// [`is_gateway_peer`] for either family.
#[inline(always)]
#[must_use]
pub fn is_gateway_peer_any<A: Address>(config: &Config, dst: A) -> bool {
    if A::IS_V6 {
        V6::narrow(dst.wide()).is_gateway()
    } else {
        is_gateway_peer(config, dst.digest())
    }
}

/// Whether a packet fits the MTU. A GSO packet fits if each of its segments does.
///
/// `len` is the length of the whole IP packet. `segment` is the payload length of one segment
/// (`gso_size`), or 0 without GSO. `headers` is the length of the IP and transport headers.
#[inline(always)]
#[must_use]
pub const fn fits(len: u32, segment: u32, headers: u32, mtu: u32) -> bool {
    if segment == 0 { len <= mtu } else { segment.saturating_add(headers) <= mtu }
}

/// Whether the address is this node's VTEP.
#[inline(always)]
#[must_use]
pub const fn is_vtep(config: &Config, outer_dst: u32) -> bool {
    is_same(config.vtep, addr::wide(outer_dst))
}

/// [`is_vtep`] for either family.
#[inline(always)]
#[must_use]
pub fn is_vtep_any<A: Address>(config: &Config, outer_dst: A) -> bool {
    is_same(config.vtep, outer_dst.wide())
}

/// Whether the node's underlay is IPv6.
#[inline(always)]
#[must_use]
pub fn is_over_v6(config: &Config) -> bool {
    let vtep = V6::narrow(config.vtep);
    vtep.prefix_be != 0 || vtep.interface_be as u32 != addr::MAPPED
}

#[cfg(test)]
mod tests {
    use mesh_ebpf_abi::Subnet;
    use proptest::prelude::*;

    use super::*;
    use crate::addr::wide;

    const fn endpoint(vni: u32, address: u32, vtep: u32) -> Endpoint {
        Endpoint {
            addr: wide(address),
            vtep: wide(vtep),
            next_hop: wide(vtep),
            node: 1,
            vni,
            ifindex: 0,
            flags: 0,
            mtu: 0,
            addr6: [0; 16],
            identity: 0,
        }
    }

    proptest! {
        /// Only the endpoint's own MAC and address pass. A change to either is refused.
        #[test]
        fn a_task_cannot_spoof_its_source(
            id in 1u64..1 << 40,
            address in 1u32..,
            other_id: u64,
            other: u32,
        ) {
            let addr = wide(address);
            let port = Port {
                addr, endpoint: id, vni: 1, mtu: 1450, flags: 0, multicast_ns: 0, addr6: [0; 16],
                identity: 0,
            };
            let other_mac = Mac(other_id & 0xffff_ffff_ffff);
            prop_assert_eq!(source_mac(&port, Mac::new(mac::ENDPOINT, id)), Ok(()));
            prop_assert_eq!(
                source_mac(&port, other_mac).is_ok(),
                other_mac == Mac::new(mac::ENDPOINT, id)
            );
            prop_assert_eq!(source_addr(&port, address), Ok(()));
            prop_assert_eq!(source_addr_any(&port, other), source_addr(&port, other));
            prop_assert_eq!(source_addr(&port, other).is_ok(), other == address);
        }

        #[test]
        fn endpoints_are_found_on_their_network_only(
            vni: u32,
            other_vni: u32,
            a in 1u32..,
            b: u32,
            v: u32,
            w: u32,
        ) {
            let ep = endpoint(vni, a, v);
            prop_assert_eq!(destination(&ep, other_vni, b).is_ok(), vni == other_vni && a == b);
            prop_assert_eq!(destination(&ep, vni, a), Ok(()));
            prop_assert_eq!(owner(&ep, vni, a, v), Ok(()));
            prop_assert_eq!(owner(&ep, vni, a, w).is_ok(), v == w);
            prop_assert_eq!(owner(&ep, vni, b, v).is_ok(), a == b);
        }

        /// On an IPv6 underlay, the sender is checked by node number instead of by VTEP. An
        /// unencrypted packet from an endpoint of an encrypted network is refused.
        #[test]
        fn owners_are_checked_by_node(
            vni: u32,
            other_vni: u32,
            a in 1u32..,
            b: u32,
            node in 1u64..9,
            other in 0u64..9,
        ) {
            let ep = Endpoint { node, ..endpoint(vni, a, 7) };
            prop_assert_eq!(owner_by_node(&ep, vni, a, node), Ok(()));
            let good = vni == other_vni && a == b && node == other;
            prop_assert_eq!(owner_by_node(&ep, other_vni, b, other).is_ok(), good);
            let encrypted = Endpoint { flags: EP_ENCRYPTED, ..ep };
            prop_assert!(owner_by_node(&encrypted, vni, a, node).is_err());
        }

        /// The unencrypted tunnel must reject packets from an endpoint of an encrypted network. The
        /// encrypted tunnel must reject packets from an endpoint of an unencrypted network.
        #[test]
        fn each_tunnel_rejects_endpoints_of_the_other(
            vni: u32,
            other_vni: u32,
            a in 1u32..,
            b: u32,
            node in 1u64..9,
            other in 0u64..9,
        ) {
            let clear = Endpoint { node, ..endpoint(vni, a, 7) };
            let mut ep =
                Endpoint { flags: EP_ENCRYPTED, vtep: [0; 16], next_hop: [0; 16], ..clear };
            prop_assert_eq!(check_encrypted_source(&ep, vni, a, node), Ok(()));
            prop_assert!(check_encrypted_source(&clear, vni, a, node).is_err());
            let good = vni == other_vni && a == b && (other == 0 || other == node);
            prop_assert_eq!(check_encrypted_source(&ep, other_vni, b, other).is_ok(), good);
            // An unencrypted packet from an encrypted endpoint must be refused whatever its outer
            // source address. That includes 0.0.0.0, even though the endpoint's `vtep` is all
            // zeros.
            for outer in [0, b, 7] {
                prop_assert!(owner(&ep, vni, a, outer).is_err());
            }
            ep.mtu = b;
            prop_assert_eq!(path_mtu(a, ep.mtu), if b == 0 { a } else { a.min(b) });
        }

        #[test]
        fn the_generic_checks_agree_on_ipv4(
            vni in 1u32..3,
            a in 0u32..3,
            outer in 6u32..8,
            node in 0u64..3,
            encrypted: bool,
        ) {
            let flags = if encrypted { EP_ENCRYPTED } else { 0 };
            let ep = Endpoint { flags, ..endpoint(1, 1, 7) };
            prop_assert_eq!(destination_any(&ep, vni, a), destination(&ep, vni, a));
            prop_assert_eq!(owner_any(&ep, vni, a, outer), owner(&ep, vni, a, outer));
            prop_assert_eq!(owner_by_node_any(&ep, vni, a, node), owner_by_node(&ep, vni, a, node));
            prop_assert_eq!(
                check_encrypted_source_any(&ep, vni, a, node),
                check_encrypted_source(&ep, vni, a, node)
            );
        }

        #[test]
        fn gso_packets_fit_by_their_segment_size(
            len in 0u32..70_000,
            segment in 0u32..70_000,
            headers in 0u32..120,
            mtu in 68u32..9000,
        ) {
            let largest = if segment == 0 { len } else { segment + headers };
            prop_assert_eq!(fits(len, segment, headers, mtu), largest <= mtu);
        }
    }

    /// The checks called below must stay `const fn`, because that is part of this crate's public
    /// API in releases 1 and 2.
    const _: () = {
        let (clear, encrypted) =
            (endpoint(1, 5, 7), Endpoint { flags: EP_ENCRYPTED, ..endpoint(1, 5, 7) });
        assert!(destination(&clear, 1, 5).is_ok() && owner(&clear, 1, 5, 7).is_ok());
        assert!(
            owner_by_node(&clear, 1, 5, 1).is_ok()
                && check_encrypted_source(&encrypted, 1, 5, 1).is_ok()
        );
    };

    #[test]
    fn an_interface_without_an_address_of_a_family_owns_none() {
        let only_v4 = endpoint(1, 5, 7);
        assert!(destination_any(&only_v4, 1, V6::NONE).is_err());
        assert!(destination_any(&only_v4, 1, V6::narrow(wide(5))).is_err());
        let only_v6 = Endpoint { addr: [0; 16], addr6: [9; 16], ..only_v4 };
        assert_eq!(destination_any(&only_v6, 1, V6::narrow([9; 16])), Ok(()));
        assert!(destination_any(&only_v6, 1, 0_u32).is_err());
    }

    #[test]
    fn both_gateway_subnets_are_matched() {
        let range = |base: [u8; 4]| Subnet {
            addr: wide(u32::from_ne_bytes(base)),
            mask: wide(u32::from_ne_bytes([255, 255, 0, 0])),
        };
        let mut config = Config {
            gateway_subnets: [range([172, 18, 0, 0]), Subnet::default()],
            ..Config::default()
        };
        assert!(is_gateway_peer(&config, u32::from_ne_bytes([172, 18, 3, 4])));
        assert!(!is_gateway_peer(&config, u32::from_ne_bytes([8, 8, 8, 8])));
        config.gateway_subnets[1] = range([10, 255, 0, 0]);
        assert!(is_gateway_peer(&config, u32::from_ne_bytes([10, 255, 0, 1])));
    }
}

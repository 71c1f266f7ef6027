//! Anti-spoofing and isolation checks for packets from tasks and from tunnels.

use mesh_ebpf_abi::{Config, Counter, EP_SEALED, Endpoint, Port};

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

/// Whether a packet's address is this own address. An interface without an address of the family
/// has the unspecified one in the maps, which must match nothing.
#[inline(always)]
fn is_own<A: Address>(own: A, found: A) -> bool {
    own == found && own != A::NONE
}

/// Whether an endpoint has this address on this network.
#[inline(always)]
fn has<A: Address>(endpoint: &Endpoint, vni: u32, address: A) -> bool {
    endpoint.vni == vni && is_own(A::of_endpoint(endpoint), address)
}

/// A task may send from its endpoint's address only.
#[inline(always)]
pub fn source_addr<A: Address>(port: &Port, source: A) -> Result<(), Counter> {
    if is_own(A::of_port(port), source) { Ok(()) } else { Err(Counter::DropSourceAddr) }
}

/// The destination endpoint must be on the sender's network and own the packet's destination
/// address. Otherwise a task could leave its network by choosing a MAC.
#[inline(always)]
pub fn destination<A: Address>(endpoint: &Endpoint, vni: u32, dst: A) -> Result<(), Counter> {
    if has(endpoint, vni, dst) { Ok(()) } else { Err(Counter::DropNoEndpoint) }
}

/// The tunnel's outer source must be the node of the inner source, which must be an endpoint of
/// this network with this address.
#[inline(always)]
pub fn owner<A: Address>(source: &Endpoint, vni: u32, src: A, outer: u32) -> Result<(), Counter> {
    if has(source, vni, src) && V6::narrow(source.vtep) == V6::narrow(outer.wide()) {
        Ok(())
    } else {
        Err(Counter::DropTunnelOwner)
    }
}

/// Like [`owner`], for an IPv6 underlay, where the outer source is already resolved to a node.
#[inline(always)]
pub fn owner_by_node<A: Address>(
    source: &Endpoint,
    vni: u32,
    src: A,
    node: u64,
) -> Result<(), Counter> {
    let clear = source.flags & EP_SEALED == 0;
    if clear && source.node == node && has(source, vni, src) {
        Ok(())
    } else {
        Err(Counter::DropTunnelOwner)
    }
}

/// Like [`owner`], for a decrypted packet. `node` is the node whose key decrypted it, or 0 if the
/// packet process has already checked the sender.
#[inline(always)]
pub fn sealed_owner<A: Address>(
    source: &Endpoint,
    vni: u32,
    src: A,
    node: u64,
) -> Result<(), Counter> {
    let known = source.flags & EP_SEALED != 0 && (node == 0 || source.node == node);
    if known && has(source, vni, src) { Ok(()) } else { Err(Counter::DropTunnelOwner) }
}

/// Returns the smaller of the network's MTU and the path MTU. A path MTU of 0 sets no limit.
#[inline(always)]
#[must_use]
pub const fn path_mtu(network: u32, path: u32) -> u32 {
    if path != 0 && path < network { path } else { network }
}

/// Whether an address is one that only `gw0` links have.
#[inline(always)]
#[must_use]
pub fn is_gateway_peer<A: Address>(config: &Config, dst: A) -> bool {
    if A::IS_V6 {
        return V6::narrow(dst.wide()).is_gateway();
    }
    let ([local, ingress], dst) = (&config.gateway_subnets, dst.digest());
    addr::contains(local, dst) || addr::contains(ingress, dst)
}

/// Whether a packet of this size fits: by its own length, or by that of its segments.
///
/// `len` is the whole IP packet; `segment` the payload of one segment (`gso_size`; 0: no GSO),
/// `headers` the bytes of IP and transport headers before it.
#[inline(always)]
#[must_use]
pub const fn fits(len: u32, segment: u32, headers: u32, mtu: u32) -> bool {
    if segment == 0 { len <= mtu } else { segment.saturating_add(headers) <= mtu }
}

/// Whether the address is this node's VTEP.
#[inline(always)]
#[must_use]
pub fn is_vtep<A: Address>(config: &Config, outer_dst: A) -> bool {
    V6::narrow(config.vtep) == V6::narrow(outer_dst.wide())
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

    fn endpoint(vni: u32, address: u32, vtep: u32) -> Endpoint {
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
        }
    }

    proptest! {
        /// Only the endpoint's own pair passes; every other single change is refused.
        #[test]
        fn a_task_is_held_to_its_own(
            id in 1u64..1 << 40,
            address in 1u32..,
            other_id: u64,
            other: u32,
        ) {
            let addr = wide(address);
            let port =
                Port { addr, endpoint: id, vni: 1, mtu: 1450, flags: 0, pad: 0, addr6: [0; 16] };
            let other_mac = Mac(other_id & 0xffff_ffff_ffff);
            prop_assert_eq!(source_mac(&port, Mac::new(mac::ENDPOINT, id)), Ok(()));
            prop_assert_eq!(
                source_mac(&port, other_mac).is_ok(),
                other_mac == Mac::new(mac::ENDPOINT, id)
            );
            prop_assert_eq!(source_addr(&port, address), Ok(()));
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

        /// Over IPv6 the node is compared, and nothing clear comes from an encrypted network.
        #[test]
        fn owners_by_node(vni: u32, other_vni: u32, a in 1u32.., b: u32, node in 1u64..9,
                          other in 0u64..9) {
            let ep = Endpoint { node, ..endpoint(vni, a, 7) };
            prop_assert_eq!(owner_by_node(&ep, vni, a, node), Ok(()));
            let good = vni == other_vni && a == b && node == other;
            prop_assert_eq!(owner_by_node(&ep, other_vni, b, other).is_ok(), good);
            let sealed = Endpoint { flags: EP_SEALED, ..ep };
            prop_assert!(owner_by_node(&sealed, vni, a, node).is_err());
        }

        /// Neither kind of tunnel brings packets of the other's endpoints.
        #[test]
        fn sealed_senders(vni: u32, other_vni: u32, a in 1u32.., b: u32, node in 1u64..9,
                          other in 0u64..9) {
            let clear = Endpoint { node, ..endpoint(vni, a, 7) };
            let mut ep = Endpoint { flags: EP_SEALED, vtep: [0; 16], next_hop: [0; 16], ..clear };
            prop_assert_eq!(sealed_owner(&ep, vni, a, node), Ok(()));
            prop_assert!(sealed_owner(&clear, vni, a, node).is_err());
            let good = vni == other_vni && a == b && (other == 0 || other == node);
            prop_assert_eq!(sealed_owner(&ep, other_vni, b, other).is_ok(), good);
            // No outer IPv4 source matches an encrypted endpoint, not even 0.0.0.0.
            for outer in [0, b, 7] {
                prop_assert!(owner(&ep, vni, a, outer).is_err());
            }
            ep.mtu = b;
            prop_assert_eq!(path_mtu(a, ep.mtu), if b == 0 { a } else { a.min(b) });
        }

        #[test]
        fn sizes(
            len in 0u32..70_000,
            segment in 0u32..70_000,
            headers in 0u32..120,
            mtu in 68u32..9000,
        ) {
            let largest = if segment == 0 { len } else { segment + headers };
            prop_assert_eq!(fits(len, segment, headers, mtu), largest <= mtu);
        }
    }

    #[test]
    fn an_interface_without_an_address_of_a_family_owns_none() {
        let only_v4 = endpoint(1, 5, 7);
        assert!(destination(&only_v4, 1, V6::NONE).is_err());
        assert!(destination(&only_v4, 1, V6::narrow(wide(5))).is_err());
        let only_v6 = Endpoint { addr: [0; 16], addr6: [9; 16], ..only_v4 };
        assert_eq!(destination(&only_v6, 1, V6::narrow([9; 16])), Ok(()));
        assert!(destination(&only_v6, 1, 0).is_err());
    }

    #[test]
    fn gateway_ranges() {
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

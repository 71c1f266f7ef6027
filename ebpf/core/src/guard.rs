//! Anti-spoofing and isolation checks for packets from tasks and from tunnels.

use mesh_ebpf_abi::{Addr, Config, Counter, EP_SEALED, Endpoint, Port};

use crate::{
    addr,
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

/// A task may send from its endpoint's address only.
#[inline(always)]
pub const fn source_addr(port: &Port, source: u32) -> Result<(), Counter> {
    if addr::is_v4(&port.addr, source) { Ok(()) } else { Err(Counter::DropSourceAddr) }
}

/// The destination endpoint must be on the sender's network and own the packet's destination
/// address. Otherwise a task could leave its network by choosing a MAC.
#[inline(always)]
pub const fn destination(endpoint: &Endpoint, vni: u32, dst: u32) -> Result<(), Counter> {
    if endpoint.vni == vni && addr::is_v4(&endpoint.addr, dst) {
        Ok(())
    } else {
        Err(Counter::DropNoEndpoint)
    }
}

/// The tunnel's outer source must be the node of the inner source, which must be an endpoint of
/// this network with this address.
#[inline(always)]
pub const fn owner(source: &Endpoint, vni: u32, src: u32, outer: u32) -> Result<(), Counter> {
    if source.vni == vni && addr::is_v4(&source.addr, src) && addr::is_v4(&source.vtep, outer) {
        Ok(())
    } else {
        Err(Counter::DropTunnelOwner)
    }
}

/// Like [`owner`], for an IPv6 underlay, where the outer source is already resolved to a node.
#[inline(always)]
pub const fn owner_by_node(
    source: &Endpoint,
    vni: u32,
    src: u32,
    node: u64,
) -> Result<(), Counter> {
    let clear = source.flags & EP_SEALED == 0;
    if clear && source.node == node && source.vni == vni && addr::is_v4(&source.addr, src) {
        Ok(())
    } else {
        Err(Counter::DropTunnelOwner)
    }
}

/// Like [`owner`], for a decrypted packet. `node` is the node whose key decrypted it, or 0 if the
/// packet process has already checked the sender.
#[inline(always)]
pub const fn sealed_owner(source: &Endpoint, vni: u32, src: u32, node: u64) -> Result<(), Counter> {
    let known = source.flags & EP_SEALED != 0 && (node == 0 || source.node == node);
    if known && source.vni == vni && addr::is_v4(&source.addr, src) {
        Ok(())
    } else {
        Err(Counter::DropTunnelOwner)
    }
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
pub const fn is_gateway_peer(config: &Config, dst: u32) -> bool {
    let [local, ingress] = &config.gateway_subnets;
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
pub const fn is_vtep(config: &Config, outer_dst: u32) -> bool {
    let vtep: &Addr = &config.vtep;
    addr::is_v4(vtep, outer_dst)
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
        }
    }

    proptest! {
        /// Only the endpoint's own pair passes; every other single change is refused.
        #[test]
        fn a_task_is_held_to_its_own(id in 1u64..1 << 40, address: u32, other_id: u64, other: u32) {
            let addr = wide(address);
            let port = Port { addr, endpoint: id, vni: 1, mtu: 1450, flags: 0, pad: 0 };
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
            a: u32,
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
        fn owners_by_node(vni: u32, other_vni: u32, a: u32, b: u32, node in 1u64..9,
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
        fn sealed_senders(vni: u32, other_vni: u32, a: u32, b: u32, node in 1u64..9,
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

//! Keeps tasks away from the ports that are reserved for traffic between nodes.

use mesh_ebpf_abi::{CONFIG_BEHIND_NAT, Config, ENCRYPTED_VXLAN_PORT, NODE_PORTS};
use mesh_ebpf_core::wire::{PROTOCOL_TCP, PROTOCOL_UDP, is_extension};

use crate::{
    ip::{Family, Ip, shape},
    local,
    maps::{VTEPS, get},
};

/// Whether a task's packet is for a port that is reserved for traffic between nodes. Such packets
/// must be dropped. After masquerading they would appear to come from this node, so a task could
/// forge tunnel frames from any other local task.
#[inline(always)]
pub fn is_node_port<A: Family>(config: &Config, ip: &Ip<A>) -> bool {
    // A node that is not in a cluster has no VXLAN port, and reserves no ports.
    if config.vxlan_port_be == 0 {
        return false;
    }

    let port = ip.tuple.dport_be;
    let hidden = !ip.is(shape::TRANSPORT);

    // Reserved ports are normally blocked only at the nodes' known addresses. But NAT makes a node
    // reachable at addresses that the BPF maps do not list, so behind NAT block the VXLAN port for
    // every destination.
    let tunnel = ip.tuple.protocol == PROTOCOL_UDP && (hidden || port == config.vxlan_port_be);
    if tunnel && config.flags & CONFIG_BEHIND_NAT != 0 {
        return true;
    }

    let suspect = match ip.tuple.protocol {
        // The ports of a packet with IP options are not parsed, so assume that it is for a reserved
        // port. No legitimate packet to a node has options.
        PROTOCOL_TCP | PROTOCOL_UDP if hidden => true,
        PROTOCOL_UDP if port == config.vxlan_port_be || port == config.esp_port_be => true,
        PROTOCOL_UDP if port == ENCRYPTED_VXLAN_PORT.to_be() => true,
        PROTOCOL_TCP | PROTOCOL_UDP if port == config.gossip_port_be => port != 0,
        PROTOCOL_TCP | PROTOCOL_UDP => NODE_PORTS.iter().any(|of| of.to_be() == port),
        protocol => A::IS_V6 && is_extension(protocol),
    };
    suspect && (get!(VTEPS, &ip.tuple.dst.wide()).is_some() || local::is_own(ip.tuple.dst))
}

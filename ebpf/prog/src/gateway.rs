//! Packets that tasks send through their gateway interface (`gw0`), and connections to a published
//! port of the client's own node.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{
    Config, Counter, FLOW_MESH_REPLY, FLOW_SELF, FlowKey, FlowValue, PORT_EGRESS, PORT_INGRESS,
    PORT_LOCAL, PORT_MASQUERADED6, PORT_ROUTED, Port, Published,
};
use mesh_ebpf_core::{
    family::{Address, V6},
    flow, guard,
};

use crate::{
    egress, errors, flows,
    global::global,
    interface,
    ip::{End, Family, Ip, Refusal},
    local,
    maps::{NODES, count, get},
    mesh::{FROM_HERE, ingress},
    node_ports::is_node_port,
    packet::{self, L3, PASS, ROUTE, Verdict, ifindex, to_link, zero},
    peer, published,
    refuse::{self, oversize},
    reply::leave,
    routed, share, translate,
    way::Way,
    withheld,
};

/// Handles a packet from a task's gateway interface (`gw0`): a reply from a published port, a
/// request to a published port, or outbound traffic.
#[inline(always)]
pub fn from_gateway<A: Family>(
    ctx: &TcContext,
    config: &Config,
    port: &Port,
    ip: &mut Ip<A>,
    way: &mut Way,
) -> Verdict {
    if ip.origin != 0 {
        // Flows are found by their addresses, so a container that routes could take over those of
        // others. The packets that it forwards go only to the host's stack.
    } else if ip.has_ports() {
        if port.flags & PORT_INGRESS != 0 {
            let now = flows::now();
            let flags = ip.tcp_flags;
            let key = ip.key(FLOW_MESH_REPLY, 0);
            // An earlier owner of the address may have left the entry, which then idles out.
            if let Some(entry) = flows::find(key, now)
                && entry.value().endpoint == port.endpoint
            {
                entry.watch(ctx, key, true);
                let value = entry.value();
                let reply = Reply {
                    addr: A::narrow(value.addr),
                    port_be: value.port_be,
                    client_port_be: value.client_port_be,
                    state: value.state,
                    // On a local (single-node) network, the ingress node is always this node.
                    // Ignore the node number in the flow entry, which is stale if the node has
                    // since joined a cluster.
                    node: if port.flags & PORT_LOCAL == 0 { value.node } else { config.node },
                };
                entry.advance(key, true, flags, now);
                return reply_out(ctx, config, port, ip, way, &reply);
            }
        }
        if let Some(found) = published::called(&ip.tuple, 0)
            && local::answers(ctx, ip.tuple.dst)
        {
            // The task connects to a published port of its own node.
            interface::sent(ctx, ip, port, peer::OWN_PORT, 0)?;
            let node = ip.tuple.dst;
            return from_here(ctx, config, ip, way, found, port.endpoint, node);
        }
    } else if port.flags & PORT_INGRESS != 0 && ip.is_error() {
        // The task sends an ICMP error. Check network policy first, because `from_backend` rewrites
        // the packet. Enforce the verdict only if `from_backend` finds that the error is about a
        // connection to a published port.
        let allowed = interface::sent(ctx, ip, port, peer::CLIENT, 0);
        let mut node = 0;
        if errors::from_backend::<A>(ctx, &mut node) != 0 {
            allowed?;
            ip.parse(ctx, L3)?;
            return send_out(ctx, config, port, ip, way, node);
        }
    }
    if guard::is_gateway_peer_any(config, ip.tuple.dst) {
        return Err(Counter::DropGatewayPeer);
    }
    if is_node_port(config, ip) {
        return Err(Counter::DropNodePort);
    }
    if port.flags & PORT_EGRESS != 0 && egress::is_direct(ctx, ip, port.identity) == 0 {
        interface::sent(ctx, ip, port, peer::HOST, 0)?;
        return egress::verdict(egress::send(ctx, ip, way));
    }
    if A::IS_V6 && port.flags & PORT_ROUTED != 0 && !local::is_own(ip.tuple.dst) {
        routed::pass_hop(ctx)?;
        interface::sent(ctx, ip, port, peer::ROUTED, 0)?;
        count(Counter::MeshOut);
        return Ok(ROUTE);
    }
    if A::IS_V6 && port.flags & (PORT_MASQUERADED6 | PORT_ROUTED) == 0 {
        interface::refused_without_route(ctx, ip, port);
        refuse::at_once(ctx, ip, Refusal::NoRoute, Counter::DropIpv6)?;
        return to_link(ifindex(ctx));
    }
    interface::sent(ctx, ip, port, peer::HOST, 0)?;
    if !flow::may_answer(ip.tcp_flags) && share::is_refused_by_host(port.identity) != 0 {
        return Err(Counter::DropFlowTable);
    }
    count(Counter::ToHost);
    if !packet::is_to_host(ctx) {
        ctx.change_type(0).map_err(|_| Counter::DropHelper)?;
    }
    Ok(PASS)
}

struct Reply<A> {
    addr: A,
    port_be: u16,
    client_port_be: u16,
    state: u16,
    node: u64,
}

/// Restores the published address and port as the source of a backend's reply, and sends the reply.
#[inline(always)]
fn reply_out<A: Family>(
    ctx: &TcContext,
    config: &Config,
    port: &Port,
    ip: &mut Ip<A>,
    way: &mut Way,
    reply: &Reply<A>,
) -> Verdict {
    // A reply whose destination is the published address itself is for a client on the ingress
    // node. That node applies network policy and counts the connection, so skip both for such a
    // reply.
    if reply.addr != ip.tuple.dst {
        interface::sent(ctx, ip, port, peer::CLIENT, 0)?;
    }
    if reply.node != config.node {
        let path = get!(NODES, &reply.node).map_or(0, |node| node.mtu);
        let (mtu, encrypted) = (guard::path_mtu(port.mtu, path), config.sealed_ingress_vni != 0);
        if let Some(verdict) = oversize(ctx, config, ip, mtu, encrypted) {
            return verdict;
        }
    }
    translate::end(ctx, ip, End::Source, reply.addr, reply.port_be)?;
    translate::port(ctx, ip, End::Destination, reply.client_port_be)?;

    if withheld::is_due(ctx, ip, reply.state) {
        return withheld::divert(ctx, reply.node, port.endpoint);
    }
    send_out(ctx, config, port, ip, way, reply.node)
}

/// Sends a packet to the client through the flow's ingress node.
#[inline(always)]
fn send_out<A: Family>(
    ctx: &TcContext,
    config: &Config,
    port: &Port,
    ip: &mut Ip<A>,
    way: &mut Way,
    node: u64,
) -> Verdict {
    if node == config.node {
        return leave(ctx, config, ip);
    }
    let ingress = get!(NODES, &node).ok_or(Counter::DropNoNode)?;
    count(Counter::ToTunnel);
    way.back(config, node, ingress, port.endpoint, ip, guard::path_mtu(port.mtu, ingress.mtu))
}

/// Handles a packet that a local task or this host sends to one of this node's published ports.
/// `endpoint` is the task's endpoint id, or 0 for the host. `node` is this node's address.
#[inline(always)]
pub fn from_here<A: Family>(
    ctx: &TcContext,
    config: &Config,
    ip: &mut Ip<A>,
    way: &mut Way,
    published: &Published,
    endpoint: u64,
    node: A,
) -> Verdict {
    let (now, flags) = (flows::now(), ip.tcp_flags);
    let key = ip.key(FLOW_SELF, 0);
    let mut client_port_be = 0;
    if let Some(entry) = flows::find(key, now) {
        let port_be = entry.value().client_port_be;
        if entry.value().endpoint != endpoint {
            // The replies would go to an earlier owner of the client's address.
            entry.forget(key);
        } else if entry.advance(key, false, flags, now) {
            client_port_be = port_be;
        }
    }
    if client_port_be == 0 {
        // `| zero()` keeps LLVM from seeing that `endpoint` is 0 when the client is the host.
        // Otherwise it would clear that field and the leading zeros of the IPv4-mapped `node` with
        // a call to `memset`, which is a loop.
        let mut caller = Caller { endpoint: endpoint | zero(), node: V6::narrow(node.wide()) };
        let hash = ip.tuple.hash();
        client_port_be = call_self::<A>(ctx, ip.key(FLOW_SELF, 0), &mut caller, hash) as u16;
    }
    if client_port_be == 0 {
        return Err(Counter::DropFlowTable);
    }
    ip.called = ip.tuple.dst;
    if ip.tuple.dst != node {
        let port_be = ip.tuple.dport_be;
        translate::end(ctx, ip, End::Destination, node, port_be)?;
    }
    translate::end(ctx, ip, End::Source, node, client_port_be)?;
    ingress::<A, FROM_HERE>(ctx, config, ip, way, published, 0)
}

/// A client that connects to a published port of its own node.
#[repr(C)]
struct Caller {
    /// The endpoint id of the client's gateway interface (`gw0`), or 0 if the client is the host.
    endpoint: u64,
    /// The node's address, with IPv4 in IPv4-mapped form.
    node: V6,
}

global! {
    /// Creates the source NAT flow for a client that connects to a published port of its own node.
    /// Returns the new source port in network order, or 0 on failure.
    ///
    /// The client's source becomes the node's address and a free port. Replies then pass through
    /// the BPF programs even if the client is its own backend.
    fn call_self(ctx, key: &mut FlowKey, caller: &mut Caller; hash: u32)
    = try_call_self as call_self4, call_self6
}

#[inline(always)]
fn try_call_self<A: Family>(ctx: &TcContext, key: &FlowKey, caller: &Caller, hash: u32) -> u32 {
    let now = flows::now();
    let endpoint = caller.endpoint;
    let created = flows::create::<FLOW_SELF>(key, true, hash, |value| {
        *value = FlowValue {
            addr: caller.node.wide(),
            endpoint,
            node: flow::remember_called(A::narrow(key.dst)),
            last_ns: now,
            port_be: key.dport_be,
            client_port_be: key.sport_be,
            state: 0,
            pad: 0,
        };
        value.pad = share::of_link(ifindex(ctx));
    });
    created.map_or(0, u32::from)
}

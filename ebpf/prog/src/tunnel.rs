//! Receives frames from tunnels: `from_vxlan`, `from_sealed`, and the code that they share with
//! `from_uplink`.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{CONFIG_ENCRYPTED_DEVICE, Config, Counter, EP_ENCRYPTED, Endpoint};
use mesh_ebpf_core::{
    addr, guard,
    mac::{self, Mac},
    probe,
    wire::EthHeader,
};

use crate::{
    device::{self, Source},
    encap::{ENCAP, ENCAP_V6, strip, to_node},
    flood::progress::{Flood, audience},
    fragments::{
        self,
        datagram::{Origin, role},
    },
    frame::{DEVICE, DIRECT, ENCRYPTED, Frame},
    interface,
    ip::{Family, Ip},
    maps::{ENDPOINTS, VTEPS, config, count, get},
    mesh,
    packet::{
        FLOOD, L3, PASS, REMAINDER, REPLAY, Verdict, carries, pull, read, segment, to_peer, untag,
        vlan, zero,
    },
    policy::deny::needs_device,
    routes::{self, admitted},
    translate, vip,
    work::Work,
};

#[inline(always)]
pub fn from_vxlan<A: Family>(ctx: &TcContext, work: &mut Work<A>) -> Verdict {
    let config = config()?;
    let source = device::source(ctx, config, &mut work.frame, 0);
    pull(ctx, L3 + A::PARSED);
    work.frame.eth = read(ctx, 0).ok_or(Counter::DropMalformed)?;
    if source != Source::Known {
        // A copy of a client's packet may still have its priority tag.
        untag(ctx);
        let dst = Mac::from_words(work.frame.eth.dst);
        return match dst.kind() {
            mac::DETOUR if source == Source::Program => {
                translate::ethernet(ctx, Mac::from_words(work.frame.eth.src), Mac::GATEWAY)?;
                to_peer(ctx, config, dst.id() as u32)
            }
            mac::REPLAY if source == Source::Program => Ok(REPLAY),
            mac::REMAINDER if source == Source::Program => Ok(REMAINDER),
            _ => Err(Counter::DropTunnelSource),
        };
    }
    if vlan(ctx).is_some() {
        return Err(Counter::DropEtherType);
    }
    receive::<A, DEVICE>(ctx, config, work)
}

#[inline(always)]
pub fn from_sealed<A: Family>(ctx: &TcContext, work: &mut Work<A>) -> Verdict {
    let (config, frame) = (config()?, &mut work.frame);
    if config.flags & CONFIG_ENCRYPTED_DEVICE == 0 {
        (frame.vni, frame.vtep, frame.node, frame.tos) = (config.sealed_ingress_vni, 0, zero(), 0);
    } else if device::source(ctx, config, frame, 1) != Source::Known {
        return Err(Counter::DropTunnelSource);
    }
    if vlan(ctx).is_some() {
        return Err(Counter::DropEtherType);
    }
    pull(ctx, L3 + A::PARSED);
    frame.eth = read(ctx, 0).ok_or(Counter::DropMalformed)?;
    if !A::IS_V6 && frame.eth.ethertype_be == probe::ETHERTYPE.to_be() {
        return crate::probe::reflect_encrypted(ctx, config, frame.vni, frame.node);
    }
    count(Counter::FromSealed);
    receive::<A, ENCRYPTED>(ctx, config, work)
}

/// Handles a packet that [`crate::link::sort`] has identified as unencrypted VXLAN.
#[inline(always)]
pub fn from_underlay<A: Family>(ctx: &TcContext, work: &mut Work<A>) -> Verdict {
    receive::<A, DIRECT>(ctx, config()?, work)
}

/// Dispatches a tunnelled frame by its destination MAC. If `VIA` is `DIRECT`, the frame comes
/// straight from the underlay and still has its outer headers. Otherwise they have been removed.
#[inline(always)]
fn receive<A: Family, const VIA: u8>(
    ctx: &TcContext,
    config: &Config,
    Work { frame, way, datagram, flood, ip }: &mut Work<A>,
) -> Verdict {
    if !carries::<A>(&frame.eth) {
        return Err(unknown::<VIA>(frame, Counter::DropEtherType));
    }
    let dst = Mac::from_words(frame.eth.dst);
    if VIA == DIRECT && dst.kind() == mac::MESH_RETURN && segment(ctx) != 0 {
        // This is a GSO packet of routing mesh replies, which this node must forward to the client.
        // If its outer headers were stripped here, its GSO type would still mark it as tunnelled.
        // So let the VXLAN device decapsulate it and hand it to `from_vxlan`.
        return Ok(PASS);
    }
    match VIA {
        DIRECT if frame.is_over_v6() => parse_at(ctx, L3 + ENCAP_V6, ip)?,
        DIRECT => parse_at(ctx, L3 + ENCAP, ip)?,
        _ => ip.parse(ctx, L3)?,
    }
    if ip.is_fragment() {
        // A fragment may have to be stored until its datagram's first fragment arrives. It is
        // stored without outer headers, so let the VXLAN device remove them first.
        if VIA == DIRECT {
            return Ok(PASS);
        }
        // Identify the sender. At most one of `node` and `vtep` is set. The top bit marks
        // unencrypted frames, so that a forged unencrypted fragment cannot join a datagram that
        // arrived encrypted.
        let node = frame.node | u64::from(frame.vtep) | u64::from(VIA == DEVICE) << 63;
        let src = Mac::from_words(frame.eth.src);
        let origin = Origin { node, mac: src.0 };
        // Each fragment of a multicast is copied on its own.
        if (dst.kind() != mac::ENDPOINT
            || routes::admit(ctx, ip, src.id(), dst.id()) != admitted::MULTICAST)
            && let Some(verdict) = fragments::arrive(ctx, L3, ip, datagram, origin, role::LATER)
        {
            return verdict;
        }
    }
    match dst.kind() {
        mac::ENDPOINT => to_endpoint::<A, VIA>(ctx, config, frame, ip, flood, dst),
        mac::MESH_FORWARD => mesh::forwarded::<A, VIA>(ctx, config, frame, ip, way, dst),
        mac::MESH_RETURN => mesh::returned::<A, VIA>(ctx, config, frame, ip, dst),
        // A `MESH_RELAYED` MAC never appears on the wire: this node writes it after decrypting a
        // frame. So accept it only from the packet process's TAP device.
        mac::MESH_RELAYED if VIA == ENCRYPTED && frame.node == 0 => {
            mesh::forwarded::<A, VIA>(ctx, config, frame, ip, way, dst)
        }
        _ => Err(unknown::<VIA>(frame, Counter::DropNoEndpoint)),
    }
}

#[inline(always)]
fn parse_at<A: Family>(ctx: &TcContext, offset: usize, ip: &mut Ip<A>) -> Result<(), Counter> {
    pull(ctx, offset + A::PARSED);
    ip.parse(ctx, offset)
}

/// Delivers a packet from a remote endpoint to a local endpoint, or a multicast to all of them.
#[inline(always)]
fn to_endpoint<A: Family, const VIA: u8>(
    ctx: &TcContext,
    config: &Config,
    frame: &Frame,
    ip: &mut Ip<A>,
    flood: &mut Flood,
    dst: Mac,
) -> Verdict {
    let (source, endpoint) =
        allowed::<A, VIA>(ctx, frame, ip, dst).map_err(|reason| unknown::<VIA>(frame, reason))?;
    if ip.tuple.src != A::of_endpoint(source)
        || guard::destination_any(endpoint, endpoint.vni, ip.tuple.dst).is_err()
    {
        let sender = Mac::from_words(frame.eth.src).id();
        match routes::admit(ctx, ip, sender, dst.id()) {
            admitted::UNICAST => {}
            admitted::MULTICAST => {
                flood.begin(endpoint.vni, sender, source.identity, audience::ALLOWED)?;
                if VIA == DIRECT && !strip::<A>(ctx, frame)? {
                    return Ok(PASS);
                }
                count(Counter::FromTunnel);
                return Ok(FLOOD);
            }
            admitted::WRONG_DESTINATION => return Err(Counter::DropNoEndpoint),
            _ if endpoint.ifindex == 0 => return Err(Counter::DropNoEndpoint),
            _ => return Err(Counter::DropTunnelOwner),
        }
    }
    if endpoint.ifindex == 0 {
        return Err(Counter::DropNoEndpoint);
    }
    if VIA == DIRECT && (needs_device(endpoint, ip) || !strip::<A>(ctx, frame)?) {
        return Ok(PASS);
    }
    count(Counter::FromTunnel);
    vip::to_client(ctx, endpoint.ifindex, endpoint.vni, ip)?;
    interface::received(ctx, ip, endpoint, ip.sender(), source.identity)?;
    to_peer(ctx, config, endpoint.ifindex)
}

/// Checks that the source endpoint may send to the destination endpoint, and returns both. The
/// caller must check the packet's addresses, and that the destination of a unicast is local.
#[inline(always)]
fn allowed<A: Family, const VIA: u8>(
    ctx: &TcContext,
    frame: &Frame,
    ip: &mut Ip<A>,
    dst: Mac,
) -> Result<(&'static Endpoint, &'static Endpoint), Counter> {
    let endpoint = match get!(ENDPOINTS, &dst.id()) {
        Some(endpoint) => endpoint,
        None => multicast_sender(ctx, frame, ip).ok_or(Counter::DropNoEndpoint)?,
    };
    let by_mac = VIA == ENCRYPTED && frame.node == 0;
    if endpoint.vni != frame.vni && !by_mac {
        return Err(Counter::DropTunnelVni);
    }
    if (endpoint.flags & EP_ENCRYPTED != 0) != (VIA == ENCRYPTED) {
        return Err(Counter::DropClear);
    }
    let src = Mac::from_words(frame.eth.src);
    if src.kind() != mac::ENDPOINT {
        return Err(Counter::DropTunnelOwner);
    }
    let source = get!(ENDPOINTS, &src.id()).ok_or(Counter::DropTunnelOwner)?;
    let own = A::of_endpoint(source);
    if VIA == ENCRYPTED {
        guard::check_encrypted_source_any(source, endpoint.vni, own, frame.node)?;
    } else if frame.node != 0 {
        guard::owner_by_node_any(source, endpoint.vni, own, frame.node)?;
    } else {
        guard::owner_any(source, endpoint.vni, own, frame.vtep)?;
    }
    Ok((source, endpoint))
}

/// The endpoint that has sent the packet, if that is a multicast.
///
/// The destination MAC of a copy only leads it to this node, and that endpoint may be gone. The
/// sender is on the same network, so it takes the destination's place in the guards.
#[inline(always)]
fn multicast_sender<A: Family>(
    ctx: &TcContext,
    frame: &Frame,
    ip: &mut Ip<A>,
) -> Option<&'static Endpoint> {
    let sender = Mac::from_words(frame.eth.src).id();
    if routes::admit(ctx, ip, sender, sender) != admitted::MULTICAST {
        return None;
    }
    get!(ENDPOINTS, &sender)
}

/// Returns `reason`, or the more useful `DropTunnelSource` if the sender is not a cluster node.
#[inline(always)]
fn unknown<const VIA: u8>(frame: &Frame, reason: Counter) -> Counter {
    if VIA != ENCRYPTED && frame.node == 0 && is_stranger(frame.vtep) != 0 {
        Counter::DropTunnelSource
    } else {
        reason
    }
}

/// Returns 1 if no node has this VTEP.
#[inline(never)]
fn is_stranger(vtep: u32) -> u32 {
    u32::from(get!(VTEPS, &addr::wide(vtep)).is_none())
}

/// Sets the tunnel destination of data path probes that leave through the VXLAN device for
/// encrypted networks.
///
/// No probe arrives here with usable tunnel metadata. The daemon's requests come from a socket, so
/// they have none. A reply to another node's probe still carries the request's metadata.
#[inline(always)]
pub fn to_sealed(ctx: &TcContext) -> Verdict {
    let Some(eth) = read::<EthHeader>(ctx, 0) else { return Err(Counter::DropMalformed) };
    if eth.ethertype_be != probe::ETHERTYPE.to_be() {
        return Ok(PASS);
    }
    let config = config()?;
    let dst = Mac::from_words(eth.dst);
    if config.flags & CONFIG_ENCRYPTED_DEVICE == 0 || dst.kind() != mac::MESH_RETURN {
        return Err(Counter::DropProbe);
    }
    to_node(ctx, config, probe::VNI, dst.id(), false)?;
    Ok(PASS)
}

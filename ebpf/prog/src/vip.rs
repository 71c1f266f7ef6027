//! VIPs, which are translated on the client's node. The backend sees the client's own address, and
//! replies get the VIP as their source when they are delivered to the client.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{
    ADDR_GATEWAY, ADDR_VIP, AddrKey, Config, Counter, EP_ENCRYPTED, EP_WITHDRAWN, Endpoint,
    FLOW_STATE_COUNTED, FLOW_STATE_HAIRPIN, FLOW_STATE_WATCHED, FLOW_VIP, FLOW_VIP_REPLY, FlowKey,
    Port, SERVICE_IDLE, SERVICE_WATCHED, VIP_CLIENTS_CAPACITY,
};
use mesh_ebpf_core::{
    flow, guard, icmp,
    mac::{self, Mac},
    reset::is_midstream,
    wire::{EthHeader, PROTOCOL_UDP},
};

use crate::{
    balance::{backend_in, is_empty, is_foreign, pick, slot_avoiding},
    flows,
    global::{self, global},
    interface,
    ip::{Change, End, Family, Ip, Refusal},
    maps::{ADDRESSES, ENDPOINTS, SERVICES, VIP_CLIENTS, count, get},
    neighbours,
    packet::{Verdict, header, ifindex, to_link, to_peer, zero},
    peer, quote,
    refuse::{self, oversize},
    source_ports, translate,
    way::Way,
};

/// Handles a packet to the gateway's MAC, which must be for a VIP or be a ping of the gateway. It
/// also handles the direct connections that have [another source port](crate::source_ports).
///
/// Returns no action if the destination [is an endpoint's](passes_to_endpoint) by now.
#[inline(always)]
pub fn from_client<A: Family>(
    ctx: &TcContext,
    config: &Config,
    port: &Port,
    ip: &mut Ip<A>,
    way: &mut Way,
) -> Result<Option<i32>, Counter> {
    if !ip.has_ports() {
        if passes_to_endpoint(ctx, port, ip) {
            return Ok(None);
        }
        if ip.tuple.protocol != A::ICMP || ip.icmp != [A::ECHO, 0] {
            return Err(Counter::DropProtocol);
        }
        return answer_echo(ctx, port, ip).map(Some);
    }
    source_ports::note_client(ctx, ip.tuple.protocol);

    let now = flows::now();
    // The flow's hash shares a word with the result of `after_silence`, because the stack is
    // scarce.
    let (flags, mut basis) = (ip.tcp_flags, u64::from(ip.tuple.hash()));
    let opens = ip.opens();
    let key = ip.key(FLOW_VIP, port.vni);
    if let Some(entry) = flows::find(key, now) {
        entry.watch(ctx, key, flow::is_hairpin_reply(entry.value().state));
        let value = entry.value();
        let (id, hairpin) = (value.endpoint, value.state & FLOW_STATE_HAIRPIN != 0);
        let (reply, client_port_be) = (flow::is_hairpin_reply(value.state), value.client_port_be);
        match get!(ENDPOINTS, &id) {
            // The backend is gone, so balance the packet again. The new backend will accept a
            // datagram, or reset a TCP connection.
            None => entry.forget(key),
            // A UDP client with a fixed port never begins a new flow, so check once a second. An
            // open connection stays with its backend, but the next one from that port must not.
            Some(_)
                if (key.protocol == PROTOCOL_UDP && flow::is_stale(now, value)
                    || opens && !flow::restarts(value.state, flags))
                    && is_reassigned::<A>(ctx, key, id) != 0 =>
            {
                entry.forget(key);
            }
            Some(endpoint) => {
                if !flow::may_answer(flags)
                    && let slot @ 1.. = after_silence::<A>(ctx, key, basis as u32)
                {
                    basis = u64::from(slot) << 32;
                    entry.forget(key);
                } else if !entry.advance(key, reply, flags, now) {
                    // The packet starts a new flow, which is balanced below.
                } else if endpoint.flags & EP_WITHDRAWN != 0 && entry.is_half_open(key) {
                    entry.forget(key);
                } else {
                    ip.target.client_port_be = client_port_be;
                    return forward(ctx, config, port, ip, way, id, endpoint, hairpin).map(Some);
                }
            }
        }
    }
    let error = Counter::DropNoBackend;
    let mut chosen =
        Choice { endpoint: zero(), empty: false, idle: false, state: FLOW_STATE_COUNTED, error };
    balance::<A>(ctx, key, &mut chosen, basis);
    if chosen.endpoint == 0 {
        if passes_to_endpoint(ctx, port, ip) {
            return Ok(None);
        }
        interface::refused_at_vip(ctx, ip, port);
        if chosen.empty && is_midstream(flags) {
            refuse::reset(ctx, ip, Counter::DropBackendGone)?;
        } else if chosen.idle {
            refuse::error(ctx, ip, Refusal::Closed, 0)?;
            count(Counter::DropNoBackend);
        } else {
            return Err(chosen.error);
        }
        return to_link(ifindex(ctx)).map(Some);
    }
    let endpoint = get!(ENDPOINTS, &chosen.endpoint).ok_or(Counter::DropNoBackend)?;
    let (id, hairpin) = (chosen.endpoint, chosen.endpoint == port.endpoint);
    // The gateway's rules would take a packet that it has forwarded to itself for its own.
    if hairpin && ip.sender() != peer::TASK {
        return Err(Counter::DropSourceAddr);
    }
    (ip.target.endpoint, ip.target.addr) = (id, A::of_endpoint(endpoint));
    let state = if flow::may_answer(ip.tcp_flags) { FLOW_STATE_COUNTED } else { chosen.state };
    ip.target.state = state | u16::from(hairpin) * FLOW_STATE_HAIRPIN;
    if source_ports::open(ctx, ip) == 0 {
        return Err(Counter::DropFlowTable);
    }
    forward(ctx, config, port, ip, way, id, endpoint, hairpin).map(Some)
}

/// Whether an endpoint has the destination, which the sender still takes for a VIP. If so, the
/// frame gets that endpoint's MAC.
#[inline(always)]
fn passes_to_endpoint<A: Family>(ctx: &TcContext, port: &Port, ip: &Ip<A>) -> bool {
    Mac(neighbours::readdress(ctx, port, ip, Mac::GATEWAY)).id() != 0
}

global! {
    /// Returns the [slot](slot_avoiding) of another backend, if the flow's own has ignored its SYN.
    /// That backend may be gone, which a node without its daemon does not learn. Returns 0 if the
    /// flow stays.
    fn after_silence(ctx, key: &mut FlowKey; hash: u32)
    = try_after_silence as vip_after_silence4, vip_after_silence6
}

#[inline(always)]
fn try_after_silence<A: Family>(_: &TcContext, key: &FlowKey, hash: u32) -> u32 {
    let (key, now) = (&global::copy(key), flows::now());
    let Some(entry) = flows::find(key, now).filter(|entry| entry.is_half_open(key)) else {
        return 0;
    };
    let value = entry.value();
    // The client's own entry learns of a reply only from the client's next packet.
    let mut reply = global::copy(key);
    let is_answered = flow::write_partner_of(FLOW_VIP, key, value, &mut reply)
        && flows::find(&reply, now).is_some_and(|reply| flow::is_answered(reply.value().state));
    if is_answered || !flow::is_overdue(now, value) {
        return 0;
    }
    let found = get!(ADDRESSES, &AddrKey { vni: key.vni, addr: A::narrow(key.dst).wide() });
    // Several backends may be gone, so each retransmission starts from another hash.
    let vip = found.filter(|found| found.kind == ADDR_VIP);
    vip.map_or(0, |vip| slot_avoiding(vip.service, value.endpoint, hash ^ now as u32))
}

global! {
    /// Returns 1 if the flow's VIP has passed from the service of the backend `id` to a new owner.
    fn is_reassigned(ctx, key: &mut FlowKey; id: u64)
    = try_is_reassigned as vip_is_reassigned4, vip_is_reassigned6
}

#[inline(always)]
fn try_is_reassigned<A: Family>(_: &TcContext, key: &FlowKey, id: u64) -> u32 {
    let Some(backend) = get!(ENDPOINTS, &id) else { return 0 };
    let called = A::narrow(key.dst);

    match get!(ADDRESSES, &AddrKey { vni: key.vni, addr: called.wide() }) {
        Some(found) if found.kind == ADDR_VIP => {
            get!(SERVICES, &found.service).is_some_and(|owner| is_foreign(backend, owner)).into()
        }
        // A direct connection with another source port has the backend's own address as its VIP.
        Some(_) => u32::from(called != A::of_endpoint(backend)),
        None => 0,
    }
}

#[repr(C)]
struct Choice {
    /// The backend's endpoint id, or 0 if there is none.
    endpoint: u64,
    /// The service has no backend now, or has been removed.
    empty: bool,
    /// The service is scaled to zero, so no backend is expected.
    idle: bool,
    /// The flow's first state.
    state: u16,
    error: Counter,
}

global! {
    /// Chooses the backend of a new flow. The low half of `basis` is the flow's hash. The high half
    /// is 0, or the result of [`after_silence`].
    fn balance(ctx, key: &mut FlowKey, choice: &mut Choice; basis: u64)
    = try_balance as vip_balance4, vip_balance6
}

#[inline(always)]
fn try_balance<A: Family>(_: &TcContext, key: &FlowKey, choice: &mut Choice, basis: u64) -> u32 {
    let found = get!(ADDRESSES, &AddrKey { vni: key.vni, addr: A::narrow(key.dst).wide() });
    let Some(found) = found.filter(|found| found.kind == ADDR_VIP) else {
        // The service was removed, or has another VIP now.
        choice.empty = true;
        choice.error = Counter::DropNoEndpoint;
        return 0;
    };
    let Some(service) = get!(SERVICES, &found.service) else { return 0 };
    choice.state |= u16::from(service.flags & SERVICE_WATCHED != 0) * FLOW_STATE_WATCHED;
    let id = match (basis >> 32) as u32 {
        0 => pick::<A>(service, found.service, basis as u32, key),
        slot => backend_in(slot - 1),
    };
    let Some(id) = id else {
        choice.empty = is_empty(found.service);
        choice.idle = service.flags & SERVICE_IDLE != 0;
        return 0;
    };
    choice.endpoint = id;
    1
}

/// Translates and sends a packet to its backend.
#[inline(always)]
fn forward<A: Family>(
    ctx: &TcContext,
    config: &Config,
    port: &Port,
    ip: &mut Ip<A>,
    way: &mut Way,
    id: u64,
    endpoint: &Endpoint,
    hairpin: bool,
) -> Verdict {
    interface::sent(ctx, ip, port, peer::TASK, endpoint.identity)?;
    let vip = ip.tuple.dst;
    let (sport, dport) = (ip.tuple.sport_be, ip.tuple.dport_be);
    let backend = Mac::new(mac::ENDPOINT, id);
    let mtu = guard::path_mtu(port.mtu, endpoint.mtu);
    if endpoint.ifindex == 0
        && let Some(verdict) = oversize(ctx, config, ip, mtu, endpoint.flags & EP_ENCRYPTED != 0)
    {
        return verdict;
    }
    translate::end(ctx, ip, End::Destination, A::of_endpoint(endpoint), dport)?;
    if hairpin {
        // The task is its own backend, so use the VIP as the source. A reply to the task's own
        // address would stay inside its namespace, and would not be translated back.
        translate::end(ctx, ip, End::Source, vip, sport)?;
        translate::ethernet(ctx, backend, Mac::GATEWAY)?;
        count(Counter::ToLocal);
        interface::received(ctx, ip, endpoint, peer::TASK, port.identity)?;
        return to_peer(ctx, config, ifindex(ctx));
    }
    translate::port(ctx, ip, End::Source, ip.target.client_port_be)?;
    let client = Mac::new(mac::ENDPOINT, port.endpoint);
    translate::ethernet(ctx, backend, client)?;
    if endpoint.ifindex != 0 {
        return to_local(ctx, config, port, ip, endpoint);
    }
    count(Counter::ToTunnel);
    way.lead(port.vni, backend, client, endpoint, ip, mtu)
}

/// Restores the VIP as the source of a backend's reply, just before the reply is delivered.
/// `client` is the ifindex of the client's veth. The packet must have no outer headers.
#[inline(always)]
pub fn to_client<A: Family>(
    ctx: &TcContext,
    client: u32,
    vni: u32,
    ip: &mut Ip<A>,
) -> Result<(), Counter> {
    // Endpoints that have never sent to a VIP skip the flow look-up.
    if VIP_CLIENTS.get(client % VIP_CLIENTS_CAPACITY).is_none_or(|seen| *seen == 0) {
        return Ok(());
    }
    if !ip.has_ports() {
        if ip.is_error() {
            error_to_client::<A>(ctx, vni);
        }
        return Ok(());
    }
    let now = flows::now();
    let (flags, sport) = (ip.tcp_flags, ip.tuple.sport_be);
    let key = ip.key(FLOW_VIP_REPLY, vni);
    let Some(entry) = flows::find(key, now) else { return Ok(()) };
    if flow::answers_another(entry.value().state, flags) {
        entry.forget(key);
        return Ok(());
    }
    entry.watch(ctx, key, true);
    let (vip, client_port_be) = (A::narrow(entry.value().addr), entry.value().client_port_be);
    entry.advance(key, true, flags, now);
    translate::end(ctx, ip, End::Source, vip, sport)?;
    translate::port(ctx, ip, End::Destination, client_port_be)?;
    gateway_source(ctx)
}

#[inline(always)]
fn gateway_source(ctx: &TcContext) -> Result<(), Counter> {
    let at = header::<EthHeader>(ctx, 0).ok_or(Counter::DropHelper)?;
    // SAFETY: within the packet, as just checked.
    unsafe { (*at).src = Mac::GATEWAY.words() };
    Ok(())
}

global! {
    /// Translates a backend's ICMP error about a packet that the client sent to the VIP.
    fn error_to_client(ctx; vni: u32) = try_error_to_client as error_to_client4, error_to_client6
}

#[inline(always)]
fn try_error_to_client<A: Family>(ctx: &TcContext, vni: u32) -> u32 {
    let Some(quoted) = quote::read_own::<A>(ctx) else { return 0 };
    let key = flow::key_any(FLOW_VIP_REPLY, vni, &icmp::reversed(&quoted));
    let Some(entry) = flows::find(&key, flows::now()) else { return 0 };
    if A::translate_error(ctx, &Change::of(End::Source, entry.value())).is_none() {
        return 0;
    }
    count(Counter::IcmpRelayed);
    u32::from(gateway_source(ctx).is_ok())
}

/// Answers an ICMP echo request to a VIP or to the gateway.
#[inline(always)]
fn answer_echo<A: Family>(ctx: &TcContext, port: &Port, ip: &mut Ip<A>) -> Verdict {
    let key = AddrKey { vni: port.vni, addr: ip.tuple.dst.wide() };
    let known = get!(ADDRESSES, &key)
        .is_some_and(|found| found.kind == ADDR_VIP || found.kind == ADDR_GATEWAY);
    if !known {
        return Err(Counter::DropNoEndpoint);
    }
    ip.reverse();
    A::write_echo_reply(ctx).ok_or(Counter::DropMalformed)?;
    A::readdress(ctx, ip.tuple.src, ip.tuple.dst).ok_or(Counter::DropMalformed)?;
    translate::ethernet(ctx, Mac::new(mac::ENDPOINT, port.endpoint), Mac::GATEWAY)?;
    count(Counter::EchoAnswered);
    to_link(ifindex(ctx))
}

/// Delivers a task's packet to an endpoint on this node. A backend's reply gets its VIP back.
#[inline(always)]
pub fn to_local<A: Family>(
    ctx: &TcContext,
    config: &Config,
    port: &Port,
    ip: &mut Ip<A>,
    endpoint: &Endpoint,
) -> Verdict {
    count(Counter::ToLocal);
    to_client(ctx, endpoint.ifindex, port.vni, ip)?;
    interface::received(ctx, ip, endpoint, ip.sender(), port.identity)?;
    to_peer(ctx, config, endpoint.ifindex)
}

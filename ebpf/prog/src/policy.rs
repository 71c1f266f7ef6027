//! Enforces network policy at the tasks' interfaces.
//!
//! Every packet of a connection is checked against the current rules for the direction in which the
//! connection was opened. So replies pass, and removing a rule ends the connections that it
//! allowed.

pub mod check;
pub mod connections;
pub mod deny;
mod recent;
mod rules;

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{Counter, Published, policy};
use mesh_ebpf_core::{
    hash::Tuple,
    icmp,
    policy::relation,
    traffic::packet::{EXTERNAL, INBOUND, OUTBOUND},
};

use self::check::{AUDIT, also};
use crate::{
    global::global,
    ip::{Family, Ip, shape},
    local,
    maps::{SERVICES, config, count, get},
    packet::{L3, settle, skb, zero},
    peer::{self, NO_LINK},
    published, quote, traffic,
};

const _: () = assert!(INBOUND == policy::INBOUND as u32 && OUTBOUND == policy::OUTBOUND as u32);

global! {
    /// Checks a packet against network policy, and counts its connection. Returns 0 if the packet
    /// is denied.
    pub fn filter(ctx, ip: &mut Ip<A>; place: u64, own: u64, other: u64)
    = try_filter as policy_filter4, policy_filter6
}

#[inline(always)]
fn try_filter<A: Family>(ctx: &TcContext, ip: &mut Ip<A>, place: u64, own: u64, other: u64) -> u32 {
    let check = &mut ip.check;
    (check.link, check.bits) = ((place >> 32) as u32, place as u32);
    // A packet that a task has forwarded must not match the rules for that task.
    (check.own, check.other) = (own, if place as u32 & EXTERNAL == 0 { other } else { 0 });
    if deny::is_own_reset(ctx, ip) {
        return 1;
    }
    read_connection(skb(ctx), ip);
    if ip.check.bits & peer::IS_PUBLISHED != 0 {
        decide_at_own_port(ctx, ip);
    } else if recent::has(ip) != 0 {
        ip.check.violation = 0;
    } else {
        connections::find(skb(ctx), ip);
        decide(ip);
        connections::remember(ip);
        recent::note(ip);
    }
    count_violation(ctx, ip);
    if !ip.check.passes() {
        return 0;
    }
    traffic::observe(ctx, ip, ip.check.place(), ip.check.own, ip.check.other);
    1
}

#[inline(always)]
fn count_violation<A: Family>(ctx: &TcContext, ip: &mut Ip<A>) {
    settle(ip);
    if ip.check.violation & AUDIT != 0 {
        count(Counter::PolicyAudited);
    }
    if ip.check.violation != 0 && ip.has_ports() {
        let place = ip.check.place() | u64::from(ip.check.violation << peer::VIOLATION_SHIFT);
        traffic::observe(ctx, ip, place, ip.check.own, ip.check.other);
    }
}

/// Fills in [`Ip::observed`] and [`check::Check::relation`].
#[inline(never)]
fn read_connection<A: Family>(skb: *mut aya_ebpf::bindings::__sk_buff, ip: &mut Ip<A>) {
    let (protocol, is_parsed) = (ip.tuple.protocol, ip.is(shape::TRANSPORT));
    ip.check.relation = relation::<A>(protocol, is_parsed, ip.tcp_flags, ip.icmp[0]);
    ip.observed = Tuple { ..ip.tuple };
    settle(ip);
    // An ICMP error belongs to the quoted connection only if it goes to the quoted packet's sender.
    // On an overlay, which has no routers, it must also come from that packet's receiver. Otherwise
    // forged errors could carry data past the rules, or end others' connections.
    if ip.is(shape::TRANSPORT)
        && ip.is_error()
        && let Some(quoted) = quote::read_any::<A>(&TcContext::new(skb), L3)
        && quoted.src == ip.tuple.dst
        && (ip.check.bits & EXTERNAL != 0 || quote::comes_from(&TcContext::new(skb), quoted.dst))
    {
        (ip.observed, ip.check.relation) = (icmp::reversed(&quoted), relation::ERROR);
    }
    settle(ip);
    if ip.check.bits & INBOUND != 0 {
        ip.observed = icmp::reversed(&ip.observed);
    }
}

/// Applies the policy rules of the task that owns this interface, and stores the result in
/// `check.violation`.
#[inline(always)]
fn decide<A: Family>(ip: &mut Ip<A>) {
    let Ip { check, observed, .. } = ip;
    let query = &mut check.query;
    let is_inbound = query.direction == INBOUND;
    query.set_port(
        observed.protocol,
        if is_inbound { observed.sport_be } else { observed.dport_be },
    );
    if check.relation == relation::UNTRACKED {
        query.set_port(0, 0);
    }
    (query.workload, query.peer) = (check.own, check.other);
    query.set_address(observed.dst);
    if check.bits & EXTERNAL == 0 {
        query.address_kind = 0;
    }
    // A masqueraded packet from a task has the node's address, but must not match the rules that
    // allow the node.
    let is_forwarded = is_inbound && check.bits & peer::IS_FORWARDED != 0;
    if check.bits & peer::IS_UNSEEN != 0 && !is_forwarded {
        query.also |= also::NODE_IF_LOCAL;
    }
    check.violation = rules::violation(query);
}

/// Applies both the client's and the backend's network policy when a client connects to a published
/// port on its own node. The backend's node cannot do its own check, because the packet arrives
/// there with this node's address instead of the client's.
#[inline(always)]
fn decide_at_own_port<A: Family>(ctx: &TcContext, ip: &mut Ip<A>) {
    let Ip { check, observed, .. } = ip;
    (check.violation, check.source) = (0, connections::source::PLACE);
    let owner = published::owner(observed.protocol, observed.dport_be, observed.dst);
    let Some(Published { service, target_be, .. }) = owner else { return };
    check.other = get!(SERVICES, &service).map_or(0, |service| service.identity);
    check.query.set_address(observed.dst);
    if observed.dst.is_loopback()
        && let Ok(config) = config()
    {
        check.query.set_address(local::own::<A>(config));
    }

    let query = &mut check.query;
    (query.workload, query.peer, query.direction) = (check.other, check.own, INBOUND);
    query.also = also::NO_POLICY | if check.link == NO_LINK { also::NODE } else { 0 };
    query.name = 0;
    query.set_port(observed.protocol, target_be);
    check.violation = rules::violation(query);
    if check.bits & peer::IS_FILTERED == 0 || !check.passes() {
        return;
    }

    // In audit mode, a packet that violates the backend's rules still gets here. Count that
    // violation now, because the check of the client's rules overwrites `check.violation`.
    count_violation(ctx, ip);
    let Ip { check, observed, .. } = ip;
    check.violation = 0;

    // Either of two outbound rules can allow the client. First try the address and published port
    // that it connected to, then the service and its target port.
    let query = &mut check.query;
    (query.workload, query.peer, query.direction) = (check.own, zero(), OUTBOUND);
    query.also = if check.relation == relation::OPENS { 0 } else { also::EXPIRED_NAMES };
    query.set_port(observed.protocol, observed.dport_be);
    if rules::violation(query) == 0 {
        return;
    }
    (query.peer, query.address_kind) = (check.other, 0);
    query.set_port(observed.protocol, target_be);
    check.violation = rules::violation(query);
}

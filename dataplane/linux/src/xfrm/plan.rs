//! Computes a node's desired SAs and policies, and the order in which to apply them.
//!
//! ```text
//! priority 108  in   peer -> this node, UDP 4790   only by an SA of this peer (its reqid)
//!          108  out  this node -> peer, UDP 4790   by the SA of this SPI
//!          109  in, out, IPv4, IPv6, UDP 4790      dropped
//! ```
//!
//! Cleartext never passes. The four drop policies exist before the first peer is added and until
//! the last peer is removed. A peer without keys has no outbound policy of its own, so packets to
//! it match a drop policy.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use mesh_dataplane::object::ENCRYPTED_VXLAN_PORT;
use mesh_esp::{KeyMaterial, SaId, Suite, Tables};
use mesh_net_types::{NodeNumber, Spi};

use super::message::{Action, Direction, Policy, Sa, Selector, Usage, WINDOW};

/// The UDP port of the VXLAN packets that travel inside ESP.
const PORT: u16 = ENCRYPTED_VXLAN_PORT;
/// The first byte of our reqids. The other three bytes are the peer's node number.
const REQID: u32 = 0x6d << 24;
/// The priority of the per-peer policies. The lowest number wins, so it is low to take precedence
/// over other software's policies between the same nodes.
const PEER_PRIORITY: u32 = 108;
const FALLBACK_PRIORITY: u32 = 109;

/// Returns the reqid that ties a peer's SAs to its policies, or `None` if its number exceeds 24
/// bits.
pub(crate) fn reqid(node: NodeNumber) -> Option<u32> {
    u32::try_from(node.get()).ok().filter(|number| number >> 24 == 0).map(|number| REQID | number)
}

pub(crate) fn is_our_sa(sa: &Sa) -> bool {
    sa.reqid & 0xff << 24 == REQID
}

pub(crate) fn is_our_policy(policy: &Policy) -> bool {
    policy.selector.port == PORT && [PEER_PRIORITY, FALLBACK_PRIORITY].contains(&policy.priority)
}

/// The destination and the SPI, which identify an SA in the kernel.
pub(crate) type SaKey = (IpAddr, u32);

fn key(sa: &Sa) -> SaKey {
    (sa.to, sa.spi)
}

/// The observed kernel state.
#[derive(Debug, Default, Clone)]
pub(crate) struct Observed {
    /// The kernel's ESP SAs in transport mode. They include other software's SAs, which the planner
    /// ignores.
    pub(crate) sas: BTreeMap<SaKey, (Sa, Usage)>,
    /// All policies for UDP to one port, foreign ones too.
    pub(crate) policies: Vec<Policy>,
}

impl Observed {
    /// Whether the kernel has this SA. A kernel in lockdown mode hides the keys, so only the other
    /// fields are compared there.
    pub(crate) fn has(&self, sa: &Sa) -> bool {
        self.sas.get(&key(sa)).is_some_and(|(found, _)| {
            let hidden = found.keys == KeyMaterial { key: [0; 32], salt: [0; 4] };
            let keys = if hidden { sa.keys.clone() } else { found.keys.clone() };
            Sa { keys, ..found.clone() } == *sa
        })
    }
}

/// The desired kernel state.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Desired {
    /// The inbound SAs.
    pub(crate) rx: BTreeMap<SaId, Sa>,
    /// The outbound SAs, one per peer. Unlike the packet process, XFRM does not use a separate SA
    /// for each queue.
    pub(crate) tx: BTreeMap<SaId, Sa>,
    pub(crate) policies: BTreeMap<Selector, Policy>,
    /// The peers that get no SAs or policies, each with the reason.
    pub(crate) skipped: BTreeMap<NodeNumber, &'static str>,
}

/// The fallback policies, which drop packets that have no SA.
pub(crate) fn fallback_policies() -> impl Iterator<Item = Policy> {
    [Direction::In, Direction::Out].into_iter().flat_map(|direction| {
        [false, true].map(|v6| Policy {
            selector: Selector { direction, between: None, v6, port: PORT },
            action: Action::Block,
            priority: FALLBACK_PRIORITY,
        })
    })
}

fn peer_policy(direction: Direction, from: IpAddr, to: IpAddr, reqid: u32, spi: u32) -> Policy {
    Policy {
        selector: Selector { direction, between: Some((from, to)), v6: from.is_ipv6(), port: PORT },
        action: Action::Esp { reqid, spi },
        priority: PEER_PRIORITY,
    }
}

/// Builds an SA in mesh's wire format: ESP in UDP, with extended sequence numbers. `from` and `to`
/// are the two nodes' UDP addresses.
pub(crate) fn sa(
    (from, to): (SocketAddr, SocketAddr),
    reqid: u32,
    spi: Spi,
    suite: Suite,
    keys: &KeyMaterial,
) -> Sa {
    Sa {
        from: from.ip(),
        to: to.ip(),
        spi: spi.get(),
        reqid,
        suite: Some(suite),
        keys: keys.clone(),
        ports: Some((from.port(), to.port())),
        esn: true,
        window: WINDOW,
    }
}

/// Computes the desired state of the node at `local`. The SAs in `lost` are not recreated.
pub(crate) fn desired(local: SocketAddr, tables: &Tables, lost: &BTreeSet<SaId>) -> Desired {
    let mut all = Desired::default();
    all.policies.extend(fallback_policies().map(|policy| (policy.selector, policy)));
    for peer in &tables.peers {
        let remote = peer.address;
        if remote.is_ipv4() != local.is_ipv4() {
            all.skipped.insert(peer.node, "its address is in a different family");
            continue;
        }
        if tables.routes.outbound_peers.contains(&peer.node) {
            all.skipped.insert(peer.node, "it is outbound-only, and XFRM cannot follow NAT");
            continue;
        }
        let Some(reqid) = reqid(peer.node) else {
            all.skipped.insert(peer.node, "its number does not fit in 24 bits");
            continue;
        };
        // A peer that encrypts in BPF programs uses extra SAs for that, and `inbound` includes
        // them. They carry ordinary ESP and get the peer's reqid, so one inbound policy covers all
        // of the peer's SAs. This node encrypts with XFRM, so it needs no outbound BPF SA.
        for rx in peer.inbound().filter(|rx| !lost.contains(&rx.id)) {
            let sa = sa((remote, local), reqid, rx.spi, rx.suite, &rx.keys);
            all.rx.insert(rx.id, sa);
        }
        let mut policy = |policy: Policy| all.policies.insert(policy.selector, policy);
        policy(peer_policy(Direction::In, remote.ip(), local.ip(), reqid, 0));
        if let Some(tx) = peer.tx.iter().find(|tx| !lost.contains(&tx.id)) {
            let spi = tx.spi.get();
            policy(peer_policy(Direction::Out, local.ip(), remote.ip(), reqid, spi));
            let sa = sa((local, remote), reqid, tx.spi, tx.suite, &tx.keys);
            all.tx.insert(tx.id, sa);
        }
    }
    all
}

/// Finds the SAs that we created and that are now missing or changed. They must not be recreated
/// with the same keys, because that would reset the sequence counter and the replay window.
pub(crate) fn lost(
    local: SocketAddr,
    tables: &Tables,
    created: &BTreeSet<SaId>,
    observed: &Observed,
) -> BTreeSet<SaId> {
    let Desired { rx, tx, .. } = desired(local, tables, &BTreeSet::new());
    let is_lost = |(id, sa): &(SaId, Sa)| created.contains(id) && !observed.has(sa);
    rx.into_iter().chain(tx).filter(is_lost).map(|(id, _)| id).collect()
}

/// One change to the kernel's SAs or policies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Op {
    SetPolicy(Policy),
    DeletePolicy(Selector),
    AddSa(SaId, Sa),
    DeleteSa(Sa),
}

/// Plans the steps from `observed` to `desired`. No cleartext passes between any two steps, and
/// traffic continues wherever both sides have keys.
pub(crate) fn plan(desired: &Desired, observed: &Observed) -> Vec<Op> {
    let mut ops = Vec::new();
    let found: BTreeMap<_, _> = observed.policies.iter().map(|p| (p.selector, p)).collect();
    let missing = |policy: &&Policy| found.get(&policy.selector) != Some(policy);
    let set = |policies: &mut dyn Iterator<Item = &Policy>| {
        policies.filter(missing).map(|policy| Op::SetPolicy(*policy)).collect::<Vec<_>>()
    };
    let peer_policies = |direction| {
        desired.policies.values().filter(move |policy| {
            policy.action != Action::Block && policy.selector.direction == direction
        })
    };
    ops.extend(set(&mut desired.policies.values().filter(|p| p.action == Action::Block)));
    ops.extend(set(&mut peer_policies(Direction::In)));
    for (id, sa) in desired.rx.iter().chain(&desired.tx).filter(|(_, sa)| !observed.has(sa)) {
        if let Some((stale, _)) = observed.sas.get(&key(sa)).filter(|(sa, _)| is_our_sa(sa)) {
            ops.push(Op::DeleteSa(stale.clone()));
        }
        ops.push(Op::AddSa(*id, sa.clone()));
    }
    ops.extend(set(&mut peer_policies(Direction::Out)));
    // Delete obsolete policies first, and obsolete SAs last. Packets that have matched a policy may
    // still be in flight, and need its SA.
    let mut obsolete: Vec<_> = observed
        .policies
        .iter()
        .filter(|p| is_our_policy(p) && !desired.policies.contains_key(&p.selector))
        .map(|policy| policy.selector)
        .collect();
    obsolete
        .sort_by_key(|selector| (selector.between.is_none(), selector.direction == Direction::In));
    ops.extend(obsolete.into_iter().map(Op::DeletePolicy));
    let wanted: BTreeSet<_> = desired.rx.values().chain(desired.tx.values()).map(key).collect();
    let stale = observed.sas.values().map(|(sa, _)| sa);
    let stale = stale.filter(|sa| is_our_sa(sa) && !wanted.contains(&key(sa)));
    ops.extend(stale.cloned().map(Op::DeleteSa));
    ops
}

/// Plans the steps that remove all our SAs and policies.
pub(crate) fn teardown(observed: &Observed) -> Vec<Op> {
    plan(&Desired::default(), observed)
}

#[cfg(test)]
mod tests;

//! Checks the tunnel between each pair of nodes, using the reports from both ends. It evaluates
//! each direction, and the path MTU.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api::{Finding, Verdict};
use mesh_control::{store::Store, warnings::private_only::PrivateOnly};
use mesh_types::{
    Mtu, NodeId, ServiceId,
    doctor::{NodeFacts, PathFacts, TunnelFacts, TunnelState},
};

use super::{finding::finding, responses::Responses, state::runs};
use crate::listed::listed;

/// The tolerance when comparing path MTUs, in bytes. ESP pads packets to a multiple of four bytes,
/// so encrypted probes may underestimate a path MTU by this much.
pub(super) const PADDING: u32 = 3;
/// The message for two outbound-only nodes that cannot reach each other. Opening a port would not
/// help, because neither accepts inbound traffic.
const NO_RELAY: &str = "get no answer. Two outbound-only nodes need a relay unless they share a \
    LAN: let both reach that port of a manager or another reachable node";

/// The facts about NAT and private addresses that can explain unanswered probes. Only a manager
/// knows them.
#[derive(Debug, Default)]
pub(super) struct NatFacts {
    outbound_only: BTreeSet<NodeId>,
    private_only: PrivateOnly,
}

impl NatFacts {
    pub(super) fn from_store(store: &Store) -> Self {
        let outbound_only = store.nodes.values().filter(|node| node.is_outbound_only());
        let outbound_only = outbound_only.map(|node| node.id).collect();
        Self { outbound_only, private_only: PrivateOnly::of(store) }
    }

    /// Explains unanswered probes between two nodes, if NAT or a private address is the cause.
    fn cause(&self, from: NodeId, to: NodeId) -> Option<String> {
        if self.outbound_only.contains(&from) && self.outbound_only.contains(&to) {
            return Some(NO_RELAY.to_owned());
        }
        let reason = self.private_only.why(self.private_only.blamed(from, to)?)?;
        Some(format!("get no answer: {reason}"))
    }
}

/// Whether other nodes have probed a node's tunnels, and none got an answer.
pub(super) fn is_unreachable(answers: &Responses, node: NodeId) -> bool {
    let paths = answers.values().flat_map(|it| &it.answer.node).flat_map(|facts| &facts.paths);
    let paths = paths.filter(|path| path.peer == node);
    let mut tunnels = paths.flat_map(|path| path.encrypted.iter().chain([&path.clear])).peekable();
    tunnels.peek().is_some() && tunnels.all(|tunnel| tunnel.state != TunnelState::Answered)
}

/// Finds the nodes that are cut off from a service: they reach none of its running tasks over the
/// ingress network.
pub(super) fn cut_off(
    store: &Store,
    answers: &Responses,
    services: &BTreeSet<ServiceId>,
) -> BTreeSet<(NodeId, ServiceId)> {
    let is_encrypted = store.ingress().is_some_and(|network| network.spec.encrypted);
    let is_broken = |path: &&PathFacts| {
        let tunnel = if is_encrypted { path.encrypted.as_ref() } else { Some(&path.clear) };
        tunnel.is_some_and(|tunnel| {
            !matches!(tunnel.state, TunnelState::Answered | TunnelState::Unused)
        })
    };
    let mut pairs = BTreeSet::new();
    for (node, response) in answers {
        let paths = response.answer.node.iter().flat_map(|facts| &facts.paths);
        let lost: BTreeSet<NodeId> = paths.filter(is_broken).map(|path| path.peer).collect();
        for service in services {
            let running = store.tasks.of(*service).filter(|task| runs(task));
            let mut hosts = running.filter_map(|task| task.node).peekable();
            if hosts.peek().is_some() && hosts.all(|host| lost.contains(&host)) {
                pairs.insert((*node, *service));
            }
        }
    }
    pairs
}

/// Turns the nodes' tunnel probes into findings.
///
/// Paths to the nodes in `excluded` are skipped, because the state of those nodes already explains
/// any failure. `silent` lists the nodes whose daemons did not answer. A failed path to one of
/// those is marked as a consequence (`secondary`).
pub(super) fn evaluate(
    answers: &Responses,
    excluded: &BTreeSet<NodeId>,
    silent: &BTreeSet<NodeId>,
    nat: &NatFacts,
) -> Vec<Finding> {
    let facts =
        answers.iter().filter_map(|(id, response)| Some((*id, response.answer.node.as_ref()?)));
    let facts: BTreeMap<NodeId, &NodeFacts> = facts.collect();
    let paths =
        facts.iter().flat_map(|(id, report)| report.paths.iter().map(|it| ((*id, it.peer), it)));
    let paths: BTreeMap<_, &PathFacts> = paths.collect();
    let mut findings = Vec::new();
    for (id, response) in answers {
        let (Some(own), name) = (facts.get(id), &response.name) else { continue };
        let (mut working, mut slowest) = (0, None);
        // Group the unreachable peers by cause, so that each cause yields one finding.
        let mut causes: BTreeMap<(String, bool), Vec<&str>> = BTreeMap::new();
        for path in own.paths.iter().filter(|path| !excluded.contains(&path.peer)) {
            let reverse = paths.get(&(path.peer, *id));
            let clear = Some(&path.clear).filter(|tunnel| tunnel.state != TunnelState::Unused);
            let clear = ("clear", clear, reverse.map(|reverse| &reverse.clear));
            let encrypted =
                ("encrypted", path.encrypted.as_ref(), reverse.and_then(|b| b.encrypted.as_ref()));
            let mut passes = clear.1.or(encrypted.1).is_some();
            for (kind, tunnel, reverse) in [clear, encrypted] {
                let Some(tunnel) = tunnel.filter(|tunnel| tunnel.state != TunnelState::Answered)
                else {
                    continue;
                };
                passes = false;
                let by_nat =
                    nat.cause(*id, path.peer).filter(|_| tunnel.state == TunnelState::Silent);
                if let Some(cause) = by_nat.or_else(|| cause(name, tunnel, reverse)) {
                    let detail = format!("{kind} packets (UDP port {}) {cause}", tunnel.port);
                    let is_peers_fault =
                        matches!(tunnel.state, TunnelState::Silent | TunnelState::NoKeys(_));
                    let secondary = is_peers_fault && silent.contains(&path.peer);
                    causes.entry((detail, secondary)).or_default().push(&path.name);
                }
            }
            working += usize::from(passes);
            slowest = slowest.max(path.round_trip_us.filter(|_| passes).zip(Some(&path.name)));
        }
        if working > 0 {
            let to = format!("{working} {}", if working == 1 { "node" } else { "nodes" });
            let time =
                slowest.map(|(us, peer)| format!(", last by {peer} in {:.1} ms", us as f64 / 1e3));
            let detail = format!("probes are answered{}", time.unwrap_or_default());
            findings.push(finding("path", (name, &to), Verdict::Ok, detail));
        }
        for ((detail, secondary), peers) in causes {
            let failed = finding("path", (name, &listed(peers)), Verdict::Failed, detail);
            findings.push(Finding { secondary, ..failed });
        }
        findings.extend(mtu_findings((*id, name), own, &facts));
    }
    findings
}

/// Explains why the probes of node `from` get no answer. `reverse` is the peer's view of the path.
/// Returns `None` if the reverse direction is at fault, because that has its own finding.
fn cause(from: &str, tunnel: &TunnelFacts, reverse: Option<&TunnelFacts>) -> Option<String> {
    Some(match (&tunnel.state, reverse) {
        (TunnelState::Answered | TunnelState::Unused, _) => return None,
        (TunnelState::NotSent(error), _) => format!(
            "are refused at the sender: {error}. Check the firewall and the routes of {from}"
        ),
        (TunnelState::NoKeys(reason), _) => format!("have no keys: {reason}"),
        (TunnelState::AnswersDropped, _) => {
            format!("are answered, but the firewall of {from} drops the answers as they come in")
        }
        (TunnelState::Silent, None) => {
            "leave, and get no answer. The peer was not asked, so either direction may fail".into()
        }
        (TunnelState::Silent, Some(TunnelFacts { received: false, .. })) => {
            "are lost on the way: they are sent and do not arrive. Open the port in the firewalls \
             on the way and at the receiver"
                .into()
        }
        (TunnelState::Silent, Some(reverse))
            if reverse.state != TunnelState::Answered && !tunnel.received =>
        {
            return None;
        }
        (TunnelState::Silent, Some(_)) => {
            "arrive, but no answer comes back: a firewall drops packets \
             from that port, or the peer drops them (see `meshctl node stats` there)"
                .into()
        }
    })
}

/// Checks the MTU of a node's interface against its path MTUs to other nodes. If the peer's
/// interface limits a path, the finding is reported for the peer instead.
fn mtu_findings(
    (id, name): (NodeId, &str),
    own: &NodeFacts,
    all: &BTreeMap<NodeId, &NodeFacts>,
) -> Vec<Finding> {
    let mtu = own.mtu;
    let within = |size: Mtu, path_mtu: Mtu| size.get() <= path_mtu.get() + PADDING;
    let measured = own.paths.iter().filter_map(|path| Some((path, path.carries?)));
    let Some(widest) = measured.clone().map(|(_, path_mtu)| path_mtu).max() else {
        return Vec::new();
    };
    let lost = measured.filter(|(path, path_mtu)| {
        *path_mtu < mtu && all.get(&path.peer).is_none_or(|peer| !within(peer.mtu, *path_mtu))
    });
    let lost: Vec<_> = lost.collect();
    let link = |bytes: Mtu| format!("the link of {name} carries {bytes} bytes");
    if let Some(path_mtu) = own.link.filter(|_| !lost.is_empty()) {
        let detail = format!(
            "{}, though its MTU is {mtu}: repair the link, or set its MTU to {path_mtu}",
            link(path_mtu)
        );
        return vec![finding("mtu", (name, ""), Verdict::Failed, detail)];
    }
    let wider = all.values().filter(|peer| peer.mtu > mtu).count();
    let mut findings = vec![if wider * 2 >= all.len() && !own.on_vpn {
        let detail = format!(
            "the link of {name} has MTU {mtu}, lower than on {wider} of the {} nodes: give all \
             nodes the same MTU",
            all.len()
        );
        finding("mtu", (name, ""), Verdict::Warning, detail)
    } else if widest < mtu {
        // All paths have a lower MTU than this node's interface. The peers' ends may be the cause,
        // so report both values without blaming this node.
        let detail =
            format!("the link of {name} has MTU {mtu}; its paths carry up to {widest} bytes");
        finding("mtu", (name, ""), Verdict::Ok, detail)
    } else {
        finding("mtu", (name, ""), Verdict::Ok, link(widest))
    }];
    let mut low_mtu: BTreeMap<(Mtu, bool), Vec<&str>> = BTreeMap::new();
    for (path, path_mtu) in lost {
        let peer_reports = all.get(&path.peer).is_some_and(|peer| {
            path.peer < id || peer.link.is_some_and(|link_mtu| within(link_mtu, path_mtu))
        });
        if !peer_reports {
            low_mtu.entry((path_mtu, all.contains_key(&path.peer))).or_default().push(&path.name);
        }
    }
    findings.extend(low_mtu.into_iter().map(|((path_mtu, was_queried), peers)| {
        if !was_queried {
            let detail = format!(
                "the path carries {path_mtu} bytes, and the MTU is {mtu}. The peer was not asked: \
                 its own MTU may be that low, as on a VPN"
            );
            return finding("mtu", (name, &listed(peers)), Verdict::Skipped, detail);
        }
        let detail = format!(
            "the path carries {path_mtu} bytes, though the MTU is {mtu}: check the links, tunnels \
             and routers on the way"
        );
        finding("mtu", (name, &listed(peers)), Verdict::Failed, detail)
    }));
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_low_mtu_is_attributed_only_to_its_own_node() {
        let [m1, w1] = [1, 2].map(NodeId::from_bits);
        let facts = |mtu: u32, peer| -> NodeFacts {
            let clear = TunnelFacts { port: 4789, received: true, state: TunnelState::Answered };
            let (mtu, low) = (Mtu::new(mtu).unwrap(), Mtu::new(1200).unwrap());
            let path = PathFacts {
                peer,
                name: String::new(),
                carries: Some(low),
                clear,
                encrypted: None,
                round_trip_us: None,
            };
            let facts = serde_json::json!({
                "mtu": mtu, "paths": [path], "managers": [], "servers": [], "advice": [],
            });
            serde_json::from_value(facts).unwrap()
        };
        let (high, low) = (facts(1500, w1), facts(1200, m1));
        let all = BTreeMap::from([(m1, &high), (w1, &low)]);
        let detail = |id, name| mtu_findings((id, name), all[&id], &all).remove(0).detail;
        assert_eq!(
            detail(m1, "m1"),
            "the link of m1 has MTU 1500; its paths carry up to 1200 bytes"
        );
        assert!(detail(w1, "w1").contains("has MTU 1200, lower than on 1 of the 2 nodes"));
    }

    #[test]
    fn the_direction_that_fails_is_named() {
        let tunnel = |state, received| TunnelFacts { port: 4500, received, state };
        let assert_cause =
            |forward: &TunnelFacts, reverse: Option<&TunnelFacts>, expected: &str| {
                let cause = cause("m1", forward, reverse).unwrap();
                assert!(cause.contains(expected), "{cause}");
            };
        // m1 receives the peer's probes, but the peer receives none of m1's. Only the direction
        // from m1 must be reported.
        let (receiving, not_receiving) =
            (tunnel(TunnelState::Silent, true), tunnel(TunnelState::Silent, false));
        assert_cause(&receiving, Some(&not_receiving), "lost on the way");
        assert_eq!(cause("w1", &not_receiving, Some(&receiving)), None);
        assert_cause(&not_receiving, Some(&not_receiving), "lost on the way");
        // m1's probes are lost, but its answers to the peer's probes arrive, since answers go to a
        // different port. m1's probes must still be reported as lost.
        assert_cause(&receiving, Some(&tunnel(TunnelState::Answered, false)), "lost on the way");
        assert_cause(
            &receiving,
            Some(&tunnel(TunnelState::Answered, true)),
            "no answer comes back",
        );
        assert_cause(&receiving, Some(&receiving), "no answer comes back");
        assert_cause(&not_receiving, None, "either direction");
        assert_cause(
            &tunnel(TunnelState::NotSent("EPERM".into()), true),
            Some(&not_receiving),
            "at the sender: EPERM",
        );
    }
}

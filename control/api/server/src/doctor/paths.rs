//! Evaluates each path's reachability in both directions and its MTU, from the reports of both
//! ends.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api::{Finding, Verdict};
use mesh_control::{store::Store, warnings::private_only::PrivateOnly};
use mesh_types::{
    Mtu, NodeId, ServiceId,
    doctor::{NodeFacts, PathFacts, Way, WayState},
};

use super::{Answers, finding, plan::listed, tasks::runs};

/// ESP pads to four bytes, so a size that only encrypted probes measured may be this much too low.
const PADDING: u32 = 3;
/// Why two outbound-only nodes get no answer from each other. Neither has a port to open.
const NO_RELAY: &str = "get no answer. Two outbound-only nodes need a relay unless they share a \
    LAN: let both reach that port of a manager or another reachable node";

/// The causes of silent paths that lie in the nodes' addresses. Only a manager knows them.
#[derive(Debug, Default)]
pub(super) struct NatFacts {
    outbound_only: BTreeSet<NodeId>,
    private_only: PrivateOnly,
}

impl NatFacts {
    pub(super) fn of(store: &Store) -> Self {
        let outbound_only = store.nodes.values().filter(|node| node.is_outbound_only());
        let outbound_only = outbound_only.map(|node| node.id).collect();
        Self { outbound_only, private_only: PrivateOnly::of(store) }
    }

    /// Why probes between two nodes get no answer, if no firewall is needed to explain it.
    fn cause(&self, from: NodeId, to: NodeId) -> Option<String> {
        if self.outbound_only.contains(&from) && self.outbound_only.contains(&to) {
            return Some(NO_RELAY.to_owned());
        }
        let why = self.private_only.why(self.private_only.blamed(from, to)?)?;
        Some(format!("get no answer: {why}"))
    }
}

/// Whether other nodes have probed a node's tunnels, and none got an answer.
pub(super) fn is_unreachable(answers: &Answers, node: NodeId) -> bool {
    let paths = answers.values().flat_map(|it| &it.answer.node).flat_map(|facts| &facts.paths);
    let paths = paths.filter(|path| path.peer == node);
    let mut ways = paths.flat_map(|path| path.sealed.iter().chain([&path.clear])).peekable();
    ways.peek().is_some() && ways.all(|way| way.state != WayState::Answered)
}

/// Pairs each of these services with the nodes whose tunnel for published ports reaches none of its
/// running tasks.
pub(super) fn cut_off(
    store: &Store,
    answers: &Answers,
    services: &BTreeSet<ServiceId>,
) -> BTreeSet<(NodeId, ServiceId)> {
    let is_encrypted = store.ingress().is_some_and(|network| network.spec.encrypted);
    let is_broken = |path: &&PathFacts| {
        let way = if is_encrypted { path.sealed.as_ref() } else { Some(&path.clear) };
        way.is_some_and(|way| !matches!(way.state, WayState::Answered | WayState::Unused))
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

/// Paths to the nodes in `away` are skipped: the state of those nodes already explains any failure.
/// Failed paths to the nodes in `silent`, whose daemons did not answer, are secondary.
pub(super) fn evaluate(
    answers: &Answers,
    away: &BTreeSet<NodeId>,
    silent: &BTreeSet<NodeId>,
    nat: &NatFacts,
) -> Vec<Finding> {
    let facts = answers.iter().filter_map(|(id, said)| Some((*id, said.answer.node.as_ref()?)));
    let facts: BTreeMap<NodeId, &NodeFacts> = facts.collect();
    let paths = facts.iter().flat_map(|(id, of)| of.paths.iter().map(|it| ((*id, it.peer), it)));
    let paths: BTreeMap<_, &PathFacts> = paths.collect();
    let mut found = Vec::new();
    for (id, said) in answers {
        let (Some(own), name) = (facts.get(id), &said.name) else { continue };
        let mut well = 0;
        // One row for all peers with the same cause.
        let mut causes: BTreeMap<(String, bool), Vec<&str>> = BTreeMap::new();
        for path in own.paths.iter().filter(|path| !away.contains(&path.peer)) {
            let back = paths.get(&(path.peer, *id));
            let clear = Some(&path.clear).filter(|way| way.state != WayState::Unused);
            let clear = ("clear", clear, back.map(|back| &back.clear));
            let sealed = ("encrypted", path.sealed.as_ref(), back.and_then(|b| b.sealed.as_ref()));
            let mut passes = clear.1.or(sealed.1).is_some();
            for (kind, way, back) in [clear, sealed] {
                let Some(way) = way.filter(|way| way.state != WayState::Answered) else { continue };
                passes = false;
                let by_nat = nat.cause(*id, path.peer).filter(|_| way.state == WayState::Silent);
                if let Some(cause) = by_nat.or_else(|| cause(name, way, back)) {
                    let detail = format!("{kind} packets (UDP port {}) {cause}", way.port);
                    let is_peers_fault =
                        matches!(way.state, WayState::Silent | WayState::NoKeys(_));
                    let secondary = is_peers_fault && silent.contains(&path.peer);
                    causes.entry((detail, secondary)).or_default().push(&path.name);
                }
            }
            well += usize::from(passes);
        }
        if well > 0 {
            let to = format!("{well} {}", if well == 1 { "node" } else { "nodes" });
            found.push(finding("path", (name, &to), Verdict::Ok, "probes are answered"));
        }
        for ((detail, secondary), peers) in causes {
            let failed = finding("path", (name, &listed(peers)), Verdict::Failed, detail);
            found.push(Finding { secondary, ..failed });
        }
        found.extend(mtu_findings((*id, name), own, &facts));
    }
    found
}

/// Why probes of node `from` get no answer. `back` is what the peer saw. `None`: the other
/// direction is to blame, and has its own row.
fn cause(from: &str, way: &Way, back: Option<&Way>) -> Option<String> {
    Some(match (&way.state, back) {
        (WayState::Answered | WayState::Unused, _) => return None,
        (WayState::NotSent(error), _) => format!(
            "are refused at the sender: {error}. Look at the firewall and the routes of {from}"
        ),
        (WayState::NoKeys(why), _) => format!("have no keys: {why}"),
        (WayState::AnswersDropped, _) => {
            format!("are answered, but the firewall of {from} drops the answers as they come in")
        }
        (WayState::Silent, None) => {
            "leave, and get no answer. The peer was not asked, so either direction may fail".into()
        }
        (WayState::Silent, Some(Way { heard: false, .. })) => "are lost on the way: they are sent \
            and do not arrive. Open the port in the firewalls on the way and at the receiver"
            .into(),
        (WayState::Silent, Some(back)) if back.state != WayState::Answered && !way.heard => {
            return None;
        }
        (WayState::Silent, Some(_)) => "arrive, but no answer comes back: a firewall drops what \
            comes from that port, or the peer drops them (see `meshctl node stats` there)"
            .into(),
    })
}

/// Evaluates the MTU of a node's link and paths. A link with a low MTU is reported only for its own
/// node.
fn mtu_findings(
    (id, name): (NodeId, &str),
    own: &NodeFacts,
    all: &BTreeMap<NodeId, &NodeFacts>,
) -> Vec<Finding> {
    let mtu = own.mtu;
    let within = |size: Mtu, carries: Mtu| size.get() <= carries.get() + PADDING;
    let measured = own.paths.iter().filter_map(|path| Some((path, path.carries?)));
    let Some(widest) = measured.clone().map(|(_, carries)| carries).max() else {
        return Vec::new();
    };
    let lost = measured.filter(|(path, carries)| {
        *carries < mtu && all.get(&path.peer).is_none_or(|peer| !within(peer.mtu, *carries))
    });
    let lost: Vec<_> = lost.collect();
    let link = |bytes: Mtu| format!("the link of {name} carries {bytes} bytes");
    if let Some(carries) = own.link.filter(|_| !lost.is_empty()) {
        let detail = format!(
            "{}, though its MTU is {mtu}: repair the link, or set its MTU to {carries}",
            link(carries)
        );
        return vec![finding("mtu", (name, ""), Verdict::Failed, detail)];
    }
    let wider = all.values().filter(|peer| peer.mtu > mtu).count();
    let mut found = vec![if wider * 2 >= all.len() && !own.on_vpn {
        let detail = format!("{}, as its MTU says: most nodes have more", link(mtu));
        finding("mtu", (name, ""), Verdict::Warning, detail)
    } else {
        finding("mtu", (name, ""), Verdict::Ok, link(widest))
    }];
    let mut low_mtu: BTreeMap<(Mtu, bool), Vec<&str>> = BTreeMap::new();
    for (path, carries) in lost {
        let left_to_it = all.get(&path.peer).is_some_and(|peer| {
            path.peer < id || peer.link.is_some_and(|its| within(its, carries))
        });
        if !left_to_it {
            low_mtu.entry((carries, all.contains_key(&path.peer))).or_default().push(&path.name);
        }
    }
    found.extend(low_mtu.into_iter().map(|((carries, was_asked), peers)| {
        if !was_asked {
            let detail = format!(
                "the path carries {carries} bytes, and the MTU is {mtu}. The peer was not asked: \
                 its own MTU may be that low, as on a VPN"
            );
            return finding("mtu", (name, &listed(peers)), Verdict::Skipped, detail);
        }
        let detail = format!(
            "the path carries {carries} bytes, though the MTU is {mtu}: look at the links, tunnels \
             and routers on the way"
        );
        finding("mtu", (name, &listed(peers)), Verdict::Failed, detail)
    }));
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_direction_that_fails_is_named() {
        let way = |state, heard| Way { port: 4500, heard, state };
        let says = |there: &Way, back: Option<&Way>, words: &str| {
            let cause = cause("m1", there, back).unwrap();
            assert!(cause.contains(words), "{cause}");
        };
        // The packets of m1 are lost: m1 receives the peer's probes, but the peer receives none.
        let (hears, deaf) = (way(WayState::Silent, true), way(WayState::Silent, false));
        says(&hears, Some(&deaf), "lost on the way");
        assert_eq!(cause("w1", &deaf, Some(&hears)), None);
        says(&deaf, Some(&deaf), "lost on the way");
        // The peer's own probes succeed, since answers use another port than probes.
        says(&hears, Some(&way(WayState::Answered, false)), "lost on the way");
        says(&hears, Some(&way(WayState::Answered, true)), "no answer comes back");
        says(&hears, Some(&hears), "no answer comes back");
        says(&deaf, None, "either direction");
        says(&way(WayState::NotSent("EPERM".into()), true), Some(&deaf), "at the sender: EPERM");
    }
}

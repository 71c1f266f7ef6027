//! Whose link a narrow path is due to, and the words for it. Sizes are those of the underlay's IP
//! packets, as `ip link` says them.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{Mtu, NodeNumber, path::LinkResponse};

/// Peers of narrow paths that are asked at once, at most. Of further ones nothing is said.
const ASKED_MAX: usize = 8;
/// A node holds its MTU against that of so many others.
const COMPARED: usize = 3;
/// ESP pads to four bytes: a size that only sealed probes found may be less by so many.
const PADDING: u32 = 3;
const ADAPTS: &str = "Tasks are told to send smaller packets";

/// What this node's paths carry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Measured {
    /// Of its own link.
    pub mtu: Mtu,
    /// By peer, of those that answer large probes.
    pub paths: BTreeMap<NodeNumber, Mtu>,
}

impl Measured {
    pub fn nothing(mtu: Mtu) -> Self {
        Self { mtu, paths: BTreeMap::new() }
    }

    /// From the largest inner packets that pass in the clear and sealed, to the peers that answer.
    pub fn new(
        (mtu, v6): (Mtu, bool),
        reached: &BTreeSet<NodeNumber>,
        clear: &BTreeMap<NodeNumber, Mtu>,
        sealed: &BTreeMap<NodeNumber, Mtu>,
    ) -> Self {
        let path = |peer: &NodeNumber| {
            let clear = clear.get(peer).map(|inner| inner.outside_vxlan(v6));
            let whole = |inner: Mtu| inner >= mtu.inside_esp(v6);
            let sealed = sealed.get(peer).map(|n| if whole(*n) { mtu } else { n.outside_esp(v6) });
            let carries = match (clear, sealed) {
                (Some(clear), Some(sealed)) if sealed.get() + PADDING < clear.get() => sealed,
                _ => clear.or(sealed)?,
            };
            Some((*peer, carries.min(mtu)))
        };
        Self { mtu, paths: reached.iter().filter_map(path).collect() }
    }

    pub fn is_narrow(&self, peer: NodeNumber) -> bool {
        self.paths.get(&peer).is_some_and(|carries| *carries < self.mtu)
    }

    /// The paths that carry less than the own link should.
    pub fn narrow(&self) -> impl Iterator<Item = (NodeNumber, Mtu)> {
        let paths = self.paths.iter().map(|(peer, carries)| (*peer, *carries));
        paths.filter(|(_, carries)| *carries < self.mtu)
    }

    /// What the own link carries, if all paths say that it is less than its MTU. One path alone
    /// does not tell at which end it is narrow.
    pub fn own_link(&self) -> Option<Mtu> {
        let widest = self.paths.values().copied().max()?;
        (self.paths.len() > 1 && widest < self.mtu).then_some(widest)
    }

    /// Whose answers [`Measured::explain`] needs. `compare`: also of some whose paths are whole.
    pub fn to_ask(&self, compare: bool) -> BTreeSet<NodeNumber> {
        let others = self.paths.keys().copied().take(if compare { COMPARED } else { 0 });
        self.narrow().map(|(peer, _)| peer).take(ASKED_MAX).chain(others).collect()
    }

    /// What node `own` says. What a peer says itself is left to it.
    pub fn explain(
        &self,
        own: NodeNumber,
        answers: &BTreeMap<NodeNumber, LinkResponse>,
        name: impl Fn(NodeNumber) -> String,
    ) -> Vec<String> {
        let (mtu, me) = (self.mtu, name(own));
        let within = |size: Mtu, carries: Mtu| size.get() <= carries.get() + PADDING;
        let by_its_mtu = |peer: NodeNumber, carries: Mtu| {
            answers.get(&peer).is_some_and(|answer| within(answer.mtu, carries))
        };
        let asked: Vec<_> = self.narrow().take(ASKED_MAX).collect();
        // Of a peer that never answered nothing is known: its MTU may be just that small.
        let lost = asked
            .iter()
            .any(|(peer, size)| answers.contains_key(peer) && !by_its_mtu(*peer, *size));
        if let Some(carries) = self.own_link().filter(|_| lost) {
            return vec![format!(
                "the link of {me} carries {carries} bytes, though its MTU is {mtu}: larger packets \
                 are lost. {ADAPTS}. Mend the link, or set its MTU to {carries}"
            )];
        }
        let mut said = Vec::new();
        let wider: Vec<_> = answers.values().map(|it| it.mtu).filter(|it| *it > mtu).collect();
        if let Some(others) = wider.iter().min().filter(|_| wider.len() * 2 > answers.len()) {
            said.push(format!(
                "the link of {me} carries {mtu} bytes, as its MTU says, and those of other nodes \
                 {others}. {ADAPTS}. Give all nodes the same MTU"
            ));
        }
        let mut paths: BTreeMap<(Mtu, bool), Vec<String>> = BTreeMap::new();
        for (peer, carries) in asked {
            // Of the two ends the one with the lower number speaks, if the other answers at all.
            let left_to_it = answers.get(&peer).is_some_and(|answer| {
                peer < own || answer.carries.is_some_and(|its| within(its, carries))
            });
            if !left_to_it && !by_its_mtu(peer, carries) {
                paths.entry((carries, answers.contains_key(&peer))).or_default().push(name(peer));
            }
        }
        said.extend(paths.into_iter().map(|((carries, answered), peers)| {
            let peers = peers.join(", ");
            if !answered {
                return format!(
                    "the path between {me} and {peers} carries {carries} bytes, and the MTU of \
                     {me} is {mtu}; that of the other end is not known. {ADAPTS}. Compare the \
                     MTUs, then look at the links, tunnels and routers on the way"
                );
            }
            format!(
                "the path between {me} and {peers} carries {carries} bytes, though the MTU is \
                 {mtu}: larger packets are lost. {ADAPTS}. Look at the links, tunnels and routers \
                 on the way"
            )
        }));
        said
    }
}

/// The answers of the peers that were just called. One that gave none keeps its last: a daemon that
/// restarts has the same link as before.
pub fn or_last(
    called: Vec<(NodeNumber, Option<LinkResponse>)>,
    mut last: BTreeMap<NodeNumber, LinkResponse>,
) -> BTreeMap<NodeNumber, LinkResponse> {
    last.retain(|peer, _| called.iter().any(|(number, _)| number == peer));
    last.extend(called.into_iter().filter_map(|(peer, answer)| Some((peer, answer?))));
    last
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mtu(bytes: u32) -> Mtu {
        Mtu::new(bytes).unwrap()
    }

    fn number(number: u64) -> NodeNumber {
        NodeNumber::new(number).unwrap()
    }

    /// What all nodes of a cluster say together, up to the first comma.
    fn said(mtus: &[u32], carries: impl Fn(u64, u64) -> u32) -> Vec<String> {
        let nodes = || (1..).zip(mtus.iter().copied());
        let measured = |(own, size): (u64, u32)| {
            let path = |(peer, its): (u64, u32)| {
                let carries = carries(own.min(peer), own.max(peer));
                (number(peer), mtu(carries.min(its).min(size)))
            };
            let paths = nodes().filter(|(peer, _)| *peer != own).map(path).collect();
            (number(own), Measured { mtu: mtu(size), paths })
        };
        let all: BTreeMap<_, _> = nodes().map(measured).collect();
        let said = all.iter().flat_map(|(own, measured)| {
            let answer = |peer| {
                let its: &Measured = &all[&peer];
                (peer, LinkResponse { mtu: its.mtu, carries: its.own_link() })
            };
            let answers = measured.to_ask(true).into_iter().map(answer).collect();
            measured.explain(*own, &answers, |number| format!("n{number}"))
        });
        said.map(|line| line.split(',').next().unwrap().to_owned()).collect()
    }

    #[test]
    fn one_cause_is_said_once() {
        assert_eq!(said(&[1500; 5], |_, _| 9000), [""; 0]);
        let link = |a, b| if a == 3 || b == 3 { 1320 } else { 1500 };
        assert_eq!(said(&[1500; 40], link), ["the link of n3 carries 1320 bytes"]);
        let pair = |a, b| if (a, b) == (2, 4) { 1320 } else { 1500 };
        assert_eq!(said(&[1500; 5], pair), ["the path between n2 and n4 carries 1320 bytes"]);
        let two = said(&[1500; 2], |_, _| 1320);
        assert_eq!(two, ["the path between n1 and n2 carries 1320 bytes"]);
        let set = said(&[1500, 1320, 1500, 1500], |_, _| 9000);
        assert_eq!(set, ["the link of n2 carries 1320 bytes"]);
        assert_eq!(said(&[9000, 1500, 1500, 1500], |_, _| 9000), [""; 0], "nothing is lost");
    }

    #[test]
    fn a_peer_that_does_not_answer_is_no_proof_of_loss() {
        // All is well: the others' MTU is smaller.
        let peers = [number(2), number(3)];
        let measured = Measured { mtu: mtu(9000), paths: peers.map(|it| (it, mtu(1500))).into() };
        let says = |answers: &BTreeMap<NodeNumber, LinkResponse>| {
            measured.explain(number(1), answers, |number| format!("n{number}"))
        };
        let silent = || Vec::from(peers.map(|peer| (peer, None)));
        let never = says(&or_last(silent(), BTreeMap::new()));
        assert!(matches!(&never[..], [one] if !one.contains("lost")), "{never:?}");
        let last = peers.map(|peer| (peer, LinkResponse { mtu: mtu(1500), carries: None }));
        let kept = or_last(silent(), last.into());
        assert_eq!(says(&kept), [""; 0]);
        assert!(or_last(Vec::new(), kept).is_empty(), "who is not asked is forgotten");
    }

    #[test]
    fn sizes_are_the_links_own() {
        let peer = number(2);
        let of = |clear: Option<u32>, sealed: Option<u32>| {
            let map = |size: Option<u32>| size.map(|size| (peer, mtu(size))).into_iter().collect();
            let measured =
                Measured::new((mtu(1502), false), &[peer].into(), &map(clear), &map(sealed));
            measured.paths.get(&peer).map(|carries| carries.get())
        };
        assert_eq!(of(None, None), None);
        assert_eq!(of(None, Some(1408)), Some(1502), "padding is no loss");
        assert_eq!(of(Some(1272), Some(1228)), Some(1322), "clear probes are exact");
        assert_eq!(of(Some(1452), Some(1228)), Some(1320), "only large ESP is lost");
        assert_eq!(of(Some(1270), Some(1408)), Some(1320));
    }
}

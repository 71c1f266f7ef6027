//! Determines whether a low path MTU is due to this node's uplink, a peer's uplink or the path
//! between them, and writes the warning. All sizes refer to the underlay's IP packets, like the
//! MTUs that `ip link` shows.

use std::collections::{BTreeMap, BTreeSet};

use mesh_net_types::{Mtu, NodeNumber, path::LinkResponse};

/// If the path MTU to a peer is low, this node asks that peer about its uplink. It asks at most
/// this many peers at once, and leaves the rest out of its warnings.
const QUERIED_MAX: usize = 8;
/// How many peers a node asks for their uplink's MTU, to detect that its own differs.
const COMPARED: usize = 3;
/// ESP pads packets to a multiple of four bytes. So a path MTU that was measured with encrypted
/// probes may be up to this many bytes too low.
const PADDING: u32 = 3;
const MITIGATION: &str = "Tasks are told to send smaller packets";

/// The path MTUs that this node has measured.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Measured {
    /// The MTU of this node's uplink.
    pub mtu: Mtu,
    /// The path MTU to each peer that answers large probes.
    pub paths: BTreeMap<NodeNumber, Mtu>,
}

impl Measured {
    /// Creates a measurement without any paths.
    pub fn empty(mtu: Mtu) -> Self {
        Self { mtu, paths: BTreeMap::new() }
    }

    /// Computes the underlay's path MTU to each peer in `reached`, from what was measured inside
    /// the tunnels. `clear` and `encrypted` hold the results for the unencrypted and the encrypted
    /// tunnel. Each maps a peer to the largest inner packet that reaches it.
    pub fn new(
        (mtu, v6): (Mtu, bool),
        reached: &BTreeSet<NodeNumber>,
        clear: &BTreeMap<NodeNumber, Mtu>,
        encrypted: &BTreeMap<NodeNumber, Mtu>,
    ) -> Self {
        let path = |peer: &NodeNumber| {
            let clear = clear.get(peer).map(|inner| inner.outside_vxlan(v6));
            let is_full_size = |inner: Mtu| inner >= mtu.inside_esp(v6);
            let encrypted =
                encrypted.get(peer).map(|n| if is_full_size(*n) { mtu } else { n.outside_esp(v6) });
            let carries = match (clear, encrypted) {
                (Some(clear), Some(encrypted)) if encrypted.get() + PADDING < clear.get() => {
                    encrypted
                }
                _ => clear.or(encrypted)?,
            };
            Some((*peer, carries.min(mtu)))
        };
        Self { mtu, paths: reached.iter().filter_map(path).collect() }
    }

    /// Whether the path MTU to `peer` is lower than the MTU of this node's uplink.
    pub fn has_low_mtu(&self, peer: NodeNumber) -> bool {
        self.paths.get(&peer).is_some_and(|carries| *carries < self.mtu)
    }

    /// The paths whose MTU is lower than the MTU of this node's uplink.
    pub fn low_mtu_paths(&self) -> impl Iterator<Item = (NodeNumber, Mtu)> {
        let paths = self.paths.iter().map(|(peer, carries)| (*peer, *carries));
        paths.filter(|(_, carries)| *carries < self.mtu)
    }

    /// Returns the largest packet size that this node's uplink really carries, if that is less than
    /// its configured MTU.
    ///
    /// The uplink is taken to be the limit if the path MTU to every peer is low. There must be at
    /// least two peers, because a single path does not show which end limits it.
    pub fn own_link(&self) -> Option<Mtu> {
        let largest = self.paths.values().copied().max()?;
        (self.paths.len() > 1 && largest < self.mtu).then_some(largest)
    }

    /// The peers to ask for their uplink's MTU, which [`Measured::explain`] needs. These are the
    /// peers with a low path MTU. With `compare`, a few more are asked, to detect MTUs that differ
    /// between nodes.
    pub fn to_ask(&self, compare: bool) -> BTreeSet<NodeNumber> {
        let others = self.paths.keys().copied().take(if compare { COMPARED } else { 0 });
        self.low_mtu_paths().map(|(peer, _)| peer).take(QUERIED_MAX).chain(others).collect()
    }

    /// Returns the MTU warnings for this node, `own`. A problem that a peer reports is omitted, so
    /// that it appears only once in the cluster.
    pub fn explain(
        &self,
        own: NodeNumber,
        answers: &BTreeMap<NodeNumber, LinkResponse>,
        name: impl Fn(NodeNumber) -> String,
    ) -> Vec<String> {
        let (mtu, own_name) = (self.mtu, name(own));
        let within = |size: Mtu, carries: Mtu| size.get() <= carries.get() + PADDING;
        let peer_mtu_explains = |peer: NodeNumber, carries: Mtu| {
            answers.get(&peer).is_some_and(|answer| within(answer.mtu, carries))
        };
        let queried: Vec<_> = self.low_mtu_paths().take(QUERIED_MAX).collect();
        // A low path MTU points to a faulty link only if the peer has reported an interface MTU
        // above it. If the peer has not reported its MTU, its interface may simply be that small.
        let lost = queried
            .iter()
            .any(|(peer, size)| answers.contains_key(peer) && !peer_mtu_explains(*peer, *size));
        if let Some(carries) = self.own_link().filter(|_| lost) {
            return vec![format!(
                "the link of {own_name} carries {carries} bytes, though its MTU is {mtu}: larger \
                 packets are lost. {MITIGATION}. Fix the link, or set its MTU to {carries}"
            )];
        }
        let mut warnings = Vec::new();
        let larger: Vec<_> = answers.values().map(|it| it.mtu).filter(|it| *it > mtu).collect();
        if let Some(others) = larger.iter().min().filter(|_| larger.len() * 2 > answers.len()) {
            warnings.push(format!(
                "the link of {own_name} carries {mtu} bytes, because its MTU is set lower than \
                 that of other nodes ({others}). {MITIGATION}. Give all nodes the same MTU"
            ));
        }
        let mut paths: BTreeMap<(Mtu, bool), Vec<String>> = BTreeMap::new();
        for (peer, carries) in queried {
            // Only one end should warn about a path. The peer does so if it has the lower node
            // number, or if it has found its own uplink to be the cause. Rely on that only if the
            // peer answered our query about its uplink.
            let peer_reports = answers.get(&peer).is_some_and(|answer| {
                peer < own || answer.carries.is_some_and(|limit| within(limit, carries))
            });
            if !peer_reports && !peer_mtu_explains(peer, carries) {
                paths.entry((carries, answers.contains_key(&peer))).or_default().push(name(peer));
            }
        }
        warnings.extend(paths.into_iter().map(|((carries, answered), peers)| {
            let peers = peers.join(", ");
            if !answered {
                return format!(
                    "the path between {own_name} and {peers} carries {carries} bytes, and the MTU \
                     of {own_name} is {mtu}; the MTU of the other end is unknown. {MITIGATION}. \
                     Compare the MTUs, then check the links, tunnels and routers on the way"
                );
            }
            format!(
                "the path between {own_name} and {peers} carries {carries} bytes, though the MTU \
                 is {mtu}: larger packets are lost. {MITIGATION}. Check the links, tunnels and \
                 routers on the way"
            )
        }));
        warnings
    }
}

/// Merges peers' new answers about their uplinks into their previous answers, `last`. A peer that
/// did not answer this time keeps its previous answer: its daemon may just be restarting, which
/// does not change its uplink.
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

    /// Simulates a cluster, and returns all nodes' warnings, each cut at its first comma. `mtus`
    /// holds each node's uplink MTU, and `carries` gives the path MTU between two nodes.
    fn warnings(mtus: &[u32], carries: impl Fn(u64, u64) -> u32) -> Vec<String> {
        let nodes = || (1..).zip(mtus.iter().copied());
        let measured = |(own, size): (u64, u32)| {
            let path = |(peer, other): (u64, u32)| {
                let carries = carries(own.min(peer), own.max(peer));
                (number(peer), mtu(carries.min(other).min(size)))
            };
            let paths = nodes().filter(|(peer, _)| *peer != own).map(path).collect();
            (number(own), Measured { mtu: mtu(size), paths })
        };
        let all: BTreeMap<_, _> = nodes().map(measured).collect();
        let warnings = all.iter().flat_map(|(own, measured)| {
            let answer = |peer| {
                let other: &Measured = &all[&peer];
                (peer, LinkResponse { mtu: other.mtu, carries: other.own_link() })
            };
            let answers = measured.to_ask(true).into_iter().map(answer).collect();
            measured.explain(*own, &answers, |number| format!("n{number}"))
        });
        warnings.map(|line| line.split(',').next().unwrap().to_owned()).collect()
    }

    #[test]
    fn each_cause_is_reported_once() {
        assert_eq!(warnings(&[1500; 5], |_, _| 9000), [""; 0]);
        let link = |a, b| if a == 3 || b == 3 { 1320 } else { 1500 };
        assert_eq!(warnings(&[1500; 40], link), ["the link of n3 carries 1320 bytes"]);
        let pair = |a, b| if (a, b) == (2, 4) { 1320 } else { 1500 };
        assert_eq!(warnings(&[1500; 5], pair), ["the path between n2 and n4 carries 1320 bytes"]);
        let two = warnings(&[1500; 2], |_, _| 1320);
        assert_eq!(two, ["the path between n1 and n2 carries 1320 bytes"]);
        let set = warnings(&[1500, 1320, 1500, 1500], |_, _| 9000);
        assert_eq!(set, ["the link of n2 carries 1320 bytes"]);
        assert_eq!(warnings(&[9000, 1500, 1500, 1500], |_, _| 9000), [""; 0], "nothing is lost");
    }

    #[test]
    fn a_peer_that_does_not_answer_is_no_proof_of_loss() {
        // Nothing is broken: the peers just have a smaller MTU.
        let peers = [number(2), number(3)];
        let measured = Measured { mtu: mtu(9000), paths: peers.map(|it| (it, mtu(1500))).into() };
        let warnings_for = |answers: &BTreeMap<NodeNumber, LinkResponse>| {
            measured.explain(number(1), answers, |number| format!("n{number}"))
        };
        let silent = || Vec::from(peers.map(|peer| (peer, None)));
        let never = warnings_for(&or_last(silent(), BTreeMap::new()));
        assert!(matches!(&never[..], [one] if !one.contains("lost")), "{never:?}");
        let last = peers.map(|peer| (peer, LinkResponse { mtu: mtu(1500), carries: None }));
        let cached = or_last(silent(), last.into());
        assert_eq!(warnings_for(&cached), [""; 0]);
        assert!(or_last(Vec::new(), cached).is_empty(), "uncalled peers are dropped");
    }

    #[test]
    fn inner_sizes_are_converted_to_underlay_sizes() {
        let peer = number(2);
        let path_mtu = |clear: Option<u32>, encrypted: Option<u32>| {
            let map = |size: Option<u32>| size.map(|size| (peer, mtu(size))).into_iter().collect();
            let measured =
                Measured::new((mtu(1502), false), &[peer].into(), &map(clear), &map(encrypted));
            measured.paths.get(&peer).map(|carries| carries.get())
        };
        assert_eq!(path_mtu(None, None), None);
        assert_eq!(path_mtu(None, Some(1408)), Some(1502), "padding does not lower the MTU");
        assert_eq!(path_mtu(Some(1272), Some(1228)), Some(1322), "clear probes are exact");
        assert_eq!(path_mtu(Some(1452), Some(1228)), Some(1320), "only large ESP is lost");
        assert_eq!(path_mtu(Some(1270), Some(1408)), Some(1320));
    }
}

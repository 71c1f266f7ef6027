//! Reports on the encrypted path to each peer, for operators and for `meshctl doctor`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mesh_esp::{
    Peer, Route, Suite,
    keys::{BackendKind, Status},
    view::View,
};
use mesh_net_types::{
    Epoch, NodeNumber,
    net::Mtu,
    path::{BpfReport, BpfState, PathReport, PathRoute, PathState, SourcePort},
    record::{NodeRecord, RecordSet},
};
use mesh_vtep::BpfStats;

use super::{bpf::ToPeer, nat::Obstacle, probe::Measurement};

/// The traffic to and from a peer since the peer was added to the encryption backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Usage {
    pub(crate) tx_packets: u64,
    pub(crate) tx_bytes: u64,
    pub(crate) rx_packets: u64,
    pub(crate) rx_bytes: u64,
    pub(crate) replay_drops: u64,
    pub(crate) auth_drops: u64,
    /// The node that relays packets to this peer, if the peer cannot be reached directly.
    pub(crate) relay: Option<NodeNumber>,
    pub(crate) forwarded_packets: u64,
    pub(crate) forwarded_bytes: u64,
    /// The part of the traffic with this peer that the BPF programs encrypted or decrypted. The
    /// other counters include it.
    pub(crate) bpf: BpfStats,
}

/// Describes the keys that encrypt packets to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct KeyInfo {
    suite: Suite,
    epoch: Epoch,
    /// When the keys were made, in seconds since boot.
    at_secs: u64,
    /// The generation of the BPF SA, if there is one.
    pub(super) bpf: Option<Epoch>,
}

/// What key negotiation reports about a peer.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Negotiation {
    /// The peer's encryption backend, `user` or `kernel`, once the peer has reported it.
    pub(crate) backend: Option<&'static str>,
    /// Why there are no keys, or why the last rotation failed.
    pub(crate) error: Option<String>,
}

impl From<Status> for Negotiation {
    fn from(status: Status) -> Self {
        Self { backend: status.backend.map(BackendKind::name), error: status.error }
    }
}

/// Returns the peers to which this node can send encrypted packets, each with a description of its
/// keys.
pub(super) fn keyed(peers: &[Peer]) -> BTreeMap<NodeNumber, KeyInfo> {
    let keyed = peers.iter().filter_map(|peer| {
        let sa = peer.tx.first()?;
        let bpf = peer.bpf_tx.as_ref().map(|sa| sa.epoch);
        let keyed = KeyInfo { suite: sa.suite, epoch: sa.epoch, at_secs: peer.made.at_secs, bpf };
        Some((peer.node, keyed))
    });
    keyed.collect()
}

/// Everything that is currently known about the peers.
#[derive(Clone, Copy)]
pub(super) struct PathFacts<'a> {
    pub(super) view: &'a View,
    pub(super) records: &'a RecordSet,
    pub(super) keyed: &'a BTreeMap<NodeNumber, KeyInfo>,
    pub(super) negotiations: &'a BTreeMap<NodeNumber, Negotiation>,
    pub(super) usage: &'a BTreeMap<NodeNumber, Usage>,
    pub(super) source_ports: &'a BTreeMap<NodeNumber, Vec<SourcePort>>,
    pub(super) measurements: &'a BTreeMap<NodeNumber, Measurement>,
    /// The peers whose tasks are left out of load balancing, because they do not answer encrypted
    /// probes or have no keys with this node.
    pub(super) withdrawn: &'a BTreeSet<NodeNumber>,
    /// The peers that answer encrypted probes.
    pub(super) answering: &'a BTreeSet<NodeNumber>,
    /// The peers that answer unencrypted probes.
    pub(super) reached: &'a BTreeSet<NodeNumber>,
    /// The likely NAT-related cause for each peer, which is reported if the peer does not answer
    /// probes.
    pub(super) obstacles: &'a BTreeMap<NodeNumber, Obstacle>,
    /// This node's ESP port.
    pub(super) port: u16,
    /// The largest inner packet that the underlay's MTU allows.
    pub(super) mtu: Option<Mtu>,
    /// Why this node cannot encrypt.
    pub(super) missing: Option<&'a str>,
    /// Whether this node can send on the BPF path at all.
    pub(super) bpf: BpfState,
    /// The cipher that the cluster's settings name.
    pub(super) configured_suite: Option<Suite>,
    /// The time since boot.
    pub(super) now: Duration,
}

impl PathFacts<'_> {
    pub(super) fn reports(&self) -> Vec<PathReport> {
        self.view.wanted.keys().filter_map(|number| self.report(*number)).collect()
    }

    fn report(&self, number: NodeNumber) -> Option<PathReport> {
        let record = self.records.nodes.get(&number)?;
        let keyed = self.keyed.get(&number);
        let negotiation = self.negotiations.get(&number).cloned().unwrap_or_default();
        let usage = self.usage.get(&number).copied().unwrap_or_default();
        let measured = self.measurements.get(&number).copied().unwrap_or_default();
        let state = match (self.missing, keyed) {
            (Some(why), _) => PathState::NoKeys(format!("this node cannot encrypt: {why}")),
            (None, None) => PathState::NoKeys(
                negotiation.error.unwrap_or_else(|| "keys are being negotiated".to_owned()),
            ),
            (None, Some(_)) if self.withdrawn.contains(&number) => {
                PathState::Silent(self.explain_silence(record, negotiation.error))
            }
            (None, Some(_)) => PathState::Up,
        };
        // Report lost packets even if the path is not up. Heavy loss makes a path flap between up
        // and silent, and the figure shows why.
        let loss = measured.loss.filter(|loss| state == PathState::Up || loss.lost > 0);
        // If the path is not up, its other measurements date from before the failure, so omit them.
        let measured = if state == PathState::Up { measured } else { Measurement::default() };
        let route = self.view.routes.to(number);
        let relay = usage.relay.and_then(|relay| self.records.nodes.get(&relay));
        let to_peer = ToPeer {
            local: self.bpf,
            configured_suite: self.configured_suite,
            route,
            has_sa: keyed.map(|keyed| keyed.bpf.is_some()),
            sending: usage.bpf.sending,
            no_room: usage.bpf.no_room,
        };
        Some(PathReport {
            node: record.id,
            number,
            name: record.name.clone(),
            backend: negotiation.backend.unwrap_or("none").to_owned(),
            suite: keyed.map(|keyed| keyed.suite),
            epoch: keyed.map(|keyed| keyed.epoch),
            keys_age_secs: keyed.map(|keyed| self.now.as_secs().saturating_sub(keyed.at_secs)),
            tx_packets: usage.tx_packets,
            tx_bytes: usage.tx_bytes,
            rx_packets: usage.rx_packets,
            rx_bytes: usage.rx_bytes,
            replay_drops: usage.replay_drops,
            auth_drops: usage.auth_drops,
            mtu: measured.mtu,
            probed: self.mtu.map(|mtu| route.mtu(mtu)),
            rtt_us: measured.round_trip.and_then(|rtt| u64::try_from(rtt.as_micros()).ok()),
            loss,
            source_ports: self.source_ports.get(&number).cloned().unwrap_or_default(),
            state,
            route: match (route, relay) {
                (Route::Relayed, Some(relay)) => {
                    PathRoute::Relayed { number: relay.number, name: relay.name.clone() }
                }
                (Route::Relayed, None) => PathRoute::NoRelay,
                (Route::Announced | Route::Neighbour | Route::Learned, _) => PathRoute::Direct,
            },
            forwarded_packets: usage.forwarded_packets,
            forwarded_bytes: usage.forwarded_bytes,
            bpf: BpfReport {
                state: to_peer.state(),
                tx_packets: usage.bpf.tx_packets,
                rx_packets: usage.bpf.rx_packets,
            },
        })
    }

    fn explain_silence(&self, peer: &NodeRecord, error: Option<String>) -> String {
        let (symptom, end) = if self.answering.contains(&peer.number) {
            ("answers again after repeated failures, and is used within 16 s".to_owned(), ".")
        } else if let Some(obstacle) = self.obstacles.get(&peer.number) {
            (obstacle.explain(peer, self.port), ".")
        } else if self.view.routes.outbound_only {
            let port = format!("UDP port {} of {}", peer.esp_port, peer.vtep);
            (format!("no answer: can this outbound-only node send to {port}?"), "")
        } else if self.reached.contains(&peer.number) {
            let port = match (peer.esp_port, self.port) {
                (remote, own) if remote == own => format!("is UDP port {remote} open both ways?"),
                (remote, own) => format!("are UDP ports {remote} there and {own} here open?"),
            };
            (format!("no answer inside the tunnel, only outside: {port}"), "")
        } else {
            ("no answer, neither inside the tunnel nor outside".to_owned(), ".")
        };
        match error {
            Some(error) => format!("{symptom}{end} New keys: {error}"),
            None => symptom,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use mesh_net_types::NodeId;

    use super::*;
    use mesh_esp::view::Wanted;

    const PEER: NodeNumber = NodeNumber::MIN;

    #[test]
    fn a_broken_path_reports_its_cause() {
        let ip = IpAddr::from([192, 0, 2, 1]);
        let mut records = RecordSet::default();
        let node = NodeRecord {
            id: NodeId::from_bits(7),
            number: PEER,
            name: "m1".into(),
            vtep: ip,
            address: ip,
            manager: true,
            esp_port: 4501,
            gossip_port: Default::default(),
            lost: false,
            drained: false,
            shares_watching: false,
            in_zone: None,
            nat: None,
            ipv6: true,
            labels: Default::default(),
        };
        records.nodes.insert(PEER, node);
        let wanted = Wanted {
            id: NodeId::from_bits(7),
            rpc: (ip, 7946).into(),
            esp: (ip, 4501).into(),
            rotated: None,
        };
        let view = View { wanted: BTreeMap::from([(PEER, wanted)]), ..View::default() };
        let suite = Suite::Aes256Gcm;
        let keys =
            BTreeMap::from([(PEER, KeyInfo { suite, epoch: Epoch::MIN, at_secs: 40, bpf: None })]);
        let (nobody, peer) = (BTreeSet::new(), BTreeSet::from([PEER]));
        let measured = Measurement {
            round_trip: Some(Duration::from_micros(250)),
            mtu: Mtu::new(1400).ok(),
            loss: None,
        };
        let measured = BTreeMap::from([(PEER, measured)]);
        let failed = Negotiation { backend: Some("user"), error: Some("refused".into()) };
        let negotiations = BTreeMap::from([(PEER, failed)]);
        let facts = PathFacts {
            view: &view,
            records: &records,
            keyed: &keys,
            negotiations: &BTreeMap::new(),
            usage: &BTreeMap::new(),
            source_ports: &BTreeMap::new(),
            measurements: &measured,
            withdrawn: &nobody,
            answering: &nobody,
            reached: &peer,
            obstacles: &BTreeMap::new(),
            port: 4500,
            mtu: Mtu::new(1408).ok(),
            missing: None,
            bpf: BpfState::On,
            configured_suite: None,
            now: Duration::from_secs(100),
        };
        let report_of = |facts: PathFacts<'_>| facts.reports().pop().unwrap();
        let report = report_of(PathFacts { ..facts });
        assert_eq!((report.state, report.keys_age_secs), (PathState::Up, Some(60)));
        assert_eq!((report.rtt_us, report.mtu.map(Mtu::get)), (Some(250), Some(1400)));
        let state =
            report_of(PathFacts { withdrawn: &peer, negotiations: &negotiations, ..facts }).state;
        let PathState::Silent(why) = state else { panic!("{state:?}") };
        assert!(why.starts_with("no answer inside the tunnel, only outside"), "{why}");
        assert!(why.contains("4501 there and 4500 here") && why.ends_with("refused"), "{why}");
        let report = report_of(PathFacts { withdrawn: &peer, ..facts });
        assert_eq!((report.rtt_us, report.mtu), (None, None), "stale measurements are shown");
        let state = report_of(PathFacts { withdrawn: &peer, answering: &peer, ..facts }).state;
        assert!(matches!(state, PathState::Silent(why) if why.starts_with("answers again")));
        let silent = PathFacts { withdrawn: &peer, reached: &nobody, ..facts };
        assert!(
            matches!(report_of(silent).state, PathState::Silent(why) if why.contains("neither"))
        );
        let state = report_of(PathFacts { negotiations: &negotiations, ..silent }).state;
        assert!(
            matches!(state, PathState::Silent(why) if why.ends_with("side. New keys: refused"))
        );
        let report =
            report_of(PathFacts { keyed: &BTreeMap::new(), negotiations: &negotiations, ..facts });
        assert_eq!((report.state, report.suite), (PathState::NoKeys("refused".into()), None));
        assert_eq!(report.backend, "user");
        let none = report_of(PathFacts { missing: Some("no TAP"), ..facts }).state;
        assert_eq!(none, PathState::NoKeys("this node cannot encrypt: no TAP".into()));

        let mut view = view.clone();
        (view.routes.outbound_only, view.routes.outbound_peers) = (true, peer.clone());
        let obstacles = BTreeMap::from([(PEER, Obstacle::NoRelay)]);
        let report =
            report_of(PathFacts { view: &view, withdrawn: &peer, obstacles: &obstacles, ..facts });
        assert_eq!((report.route, report.probed.map(Mtu::get)), (PathRoute::NoRelay, Some(1372)));
        assert!(matches!(report.state, PathState::Silent(why) if why.contains("any relay")));
        let usage = BTreeMap::from([(PEER, Usage { relay: Some(PEER), ..Usage::default() })]);
        let route = report_of(PathFacts { view: &view, usage: &usage, ..facts }).route;
        assert_eq!(route, PathRoute::Relayed { number: PEER, name: "m1".into() });
    }
}

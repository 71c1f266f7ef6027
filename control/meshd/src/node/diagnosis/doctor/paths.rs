//! Diagnoses a node's data paths. A probe needs both directions, so an unanswered probe does not
//! show which direction fails. To find out, the node briefly watches whose packets arrive.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use mesh_dataplane::probe::{self, Seen};
use mesh_driver::{path_mtu::is_on_vpn, probe::clear_nodes};
use mesh_linux::PacketSocket;
use mesh_types::{
    NodeNumber,
    doctor::{NodeFacts, PathFacts, TunnelFacts, TunnelState},
    path::{PathReport, PathState, PathsRequest},
    record::NodeRecord,
};
use tokio::time::{Instant, timeout_at};

use super::sources::Sources;
use crate::{node::base::calls::unavailable, rpc::RpcError};

/// How long to capture incoming probes. That is enough to see every peer whose probes go
/// unanswered, because such a peer retries at least once a second.
const CAPTURE_TIME: Duration = Duration::from_millis(1500);
/// A NAT keepalive, which the ESP port drops silently (RFC 3948 section 2.3).
const KEEPALIVE: [u8; 1] = [0xff];

/// Diagnoses the data paths to the peers. The fields of `NodeFacts` that are not about paths are
/// left empty.
pub(super) async fn diagnose(sources: &Sources, own: NodeNumber) -> Result<NodeFacts, RpcError> {
    let (mtu_discovery, reached) = (&sources.mtu_discovery, &sources.reached);
    let records = Arc::clone(&sources.records.borrow());
    let before = sources.encrypted_paths(PathsRequest { probe: false }).await;
    let peers = records.nodes.keys().copied().filter(|number| *number != own).collect();
    let tunnel = mtu_discovery.tunnel;
    let (seen, _, _) = tokio::join!(
        capture_matching(own, tunnel.is_ipv6()),
        sources.encrypted_paths(PathsRequest { probe: true }),
        mtu_discovery.measure(peers),
    );
    let seen = seen.map_err(|error| unavailable(format!("watching for probes: {error}")))?;
    // Read the state of the paths again. The path MTU searches and the capture above have finished,
    // so probes have had time to detect any failing path.
    let after = sources.encrypted_paths(PathsRequest { probe: false }).await;
    let measured = mtu_discovery.measure(BTreeSet::new()).await;
    let reached = reached.borrow().clone();
    let reached_encrypted = sources.encryptor.reached().borrow().clone();
    let arrived = |path: &PathReport| path.rx_packets + path.auth_drops + path.replay_drops;
    let before: BTreeMap<_, _> = before.paths.iter().map(|it| (it.number, arrived(it))).collect();
    let encrypted: BTreeMap<_, _> = after.paths.iter().map(|path| (path.number, path)).collect();
    let has_clear: BTreeSet<_> = clear_nodes(own, &records).map(|node| node.number).collect();
    let path = |node: &NodeRecord| {
        let (peer, to) = (node.number, |port| SocketAddr::new(node.vtep, port));
        let state = if !has_clear.contains(&peer) {
            TunnelState::Unused
        } else if reached.contains(&peer) {
            TunnelState::Answered
        } else if seen.contains(&Seen::Reply(peer)) {
            TunnelState::AnswersDropped
        } else {
            diagnose_silence(tunnel.ip(), to(tunnel.port()), &probe::encode_request(own, peer, 0))
        };
        let clear = TunnelFacts {
            port: tunnel.port(),
            received: seen.contains(&Seen::Request(peer)),
            state,
        };
        let clear_us = sources.round_trips.borrow().get(&peer).map(|it| it.as_micros() as u64);
        let round_trip_us = clear_us.max(encrypted.get(&peer).and_then(|path| path.rtt_us));
        let encrypted = encrypted.get(&peer).map(|path| TunnelFacts {
            port: node.esp_port,
            received: arrived(path) != before.get(&peer).copied().unwrap_or(0),
            state: match &path.state {
                PathState::Up => TunnelState::Answered,
                PathState::NoKeys(why) => TunnelState::NoKeys(why.clone()),
                // A peer whose link has flapped stays withdrawn for a while after it answers again.
                PathState::Silent(_) if reached_encrypted.contains(&peer) => TunnelState::Answered,
                PathState::Silent(_) => {
                    diagnose_silence(tunnel.ip(), to(node.esp_port), &KEEPALIVE)
                }
            },
        });
        let path_mtu = measured.paths.get(&peer).copied();
        PathFacts {
            peer: node.id,
            name: node.name.clone(),
            carries: path_mtu,
            clear,
            encrypted,
            round_trip_us,
        }
    };
    Ok(NodeFacts {
        mtu: measured.mtu,
        link: measured.own_link(),
        on_vpn: is_on_vpn(tunnel.ip()),
        paths: records.nodes.values().filter(|node| node.number != own).map(path).collect(),
        managers: Vec::new(),
        servers: Vec::new(),
        gateway: None,
        gateway6: None,
        unrouted: Vec::new(),
        advice: after.advice.clone(),
    })
}

/// Sends a datagram to a peer that does not answer probes, to check whether sending already fails
/// on this node.
fn diagnose_silence(from: IpAddr, to: SocketAddr, datagram: &[u8]) -> TunnelState {
    let sent = UdpSocket::bind((from, 0)).and_then(|socket| {
        socket.set_nonblocking(true)?;
        socket.send_to(datagram, to)
    });
    sent.map_or_else(|error| TunnelState::NotSent(error.to_string()), |_| TunnelState::Silent)
}

/// Captures the unencrypted probes that arrive for this node on its interfaces, before any BPF
/// program or firewall can drop them.
async fn capture_matching(own: NodeNumber, v6: bool) -> io::Result<BTreeSet<Seen>> {
    let until = Instant::now() + CAPTURE_TIME;
    // The UDP payload follows the Ethernet, IP and UDP headers.
    let payload = 14 + if v6 { 40 } else { 20 } + 8;
    let socket =
        PacketSocket::capture_matching(payload + probe::MAGIC_AT, probe::MAGIC)?.registered()?;
    let (mut seen, mut head) = (BTreeSet::new(), [0; 128]);
    while Instant::now() < until {
        let Ok(ready) = timeout_at(until, socket.readable()).await else { break };
        let Ok(Ok(length)) = ready?.try_io(|socket| socket.get_ref().receive(&mut head)) else {
            continue;
        };
        // Also try 14 bytes earlier, because packets on a VPN interface may have no Ethernet
        // header.
        let parse_at = |payload: usize| probe::seen(own, head.get(payload..length)?);
        seen.extend(parse_at(payload).or_else(|| parse_at(payload - 14)));
    }
    // Close the socket on a blocking thread, because closing a packet socket waits for an RCU grace
    // period in the kernel.
    tokio::task::spawn_blocking(move || drop(socket));
    Ok(seen)
}

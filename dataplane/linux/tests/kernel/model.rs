//! Compares `from_task` and `from_uplink` with a plain model, on random packets of both families
//! (`BPF_PROG_TEST_RUN`). The action, the counters and every output byte must match the model,
//! checksums included. `MESH_FUZZ_SEED` repeats a run.
//!
//! The BPF programs run on node 1, which has a backend (endpoint 1) and the calling task (endpoint
//! 3). Node 2 has the other backend (endpoint 2).

mod check;

use std::{collections::HashMap, net::SocketAddr};

use mesh_ebpf_abi::Counter;
use mesh_ebpf_core::wire::{TCP_ACK, TCP_SYN};
use mesh_net_types::record::EndpointState;

use self::check::Programs;
use crate::{
    cluster::{Cluster, Encryption, Mode, Overlay},
    family::Family,
    host::in_vm,
    net::{ENDPOINT, MESH_FORWARD, MESH_RETURN},
    packet::{DESTINATION_OPTIONS, HOP_BY_HOP, Packet, Transport, noise},
    random::{Random, seed},
};

/// A mesh MAC in short form: its first byte, which gives its kind, and the endpoint or node number.
type Mac = (u8, u8);
const GATEWAY: Mac = (ENDPOINT, 0);
const LOCAL: Mac = (ENDPOINT, 1);
const REMOTE: Mac = (ENDPOINT, 2);
const CALLER: Mac = (ENDPOINT, 3);
const LOCAL_GW0: Mac = (ENDPOINT, 101);

/// The number of data bytes in each fragment.
const PIECE: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Entrance {
    /// The veth of the task that sends the frame.
    Task,
    /// The packet arrives on the uplink from an external client. The MACs in `Frame` are ignored.
    Uplink,
    /// The uplink, in a tunnel packet from node 2.
    Tunnel,
}

#[derive(Debug, Clone)]
struct Frame {
    from: Mac,
    to: Mac,
    packet: Packet,
}

/// The part of a packet that is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    Whole,
    /// One fragment of the packet, by its position. All earlier fragments have been sent before it.
    Fragment(usize),
    /// The second fragment, without the first.
    Orphan,
    /// The IP header and this many further bytes, which are too few to hold the ports.
    Cut(usize),
}

#[derive(Debug, Clone)]
enum Outcome {
    Dropped(Counter),
    /// The packet goes on to the host's stack, unchanged.
    Passed,
    /// The fragment is held until the first fragment arrives.
    Held,
    /// The fragment is stored until the first fragment arrives, and is also passed to the host's
    /// stack.
    HeldAndPassed,
    /// The frame is delivered to a task on this node.
    Delivered(Counter, Frame),
    /// The frame is tunnelled to node 2.
    Tunnelled(Counter, Frame),
    /// The packet leaves the cluster by the host's routes.
    Routed(Packet),
}

struct Model {
    underlay: Family,
    /// The only backend that is ready.
    backend: Mac,
    /// The flows to published ports, keyed by a reply's source and destination. Each value holds
    /// the address that the client called, and the number of the node that it called.
    flows: HashMap<(SocketAddr, SocketAddr), (SocketAddr, u8)>,
}

impl Model {
    /// Lists the acceptable outcomes of sending `frame`. `part` says whether it is sent whole,
    /// truncated or as one fragment.
    fn outcomes(&mut self, entrance: Entrance, frame: &Frame, part: Part) -> Vec<Outcome> {
        let whole = self.decide(entrance, frame.clone());
        let malformed = Outcome::Dropped(Counter::DropMalformed);
        match (part, entrance) {
            (Part::Cut(_), Entrance::Uplink) => vec![Outcome::Passed],
            (Part::Cut(_), Entrance::Task) => vec![malformed],
            (Part::Fragment(_) | Part::Orphan, Entrance::Tunnel) => vec![Outcome::Passed],
            (_, Entrance::Tunnel) => {
                let own = if part == Part::Whole { whole } else { malformed };
                // On Linux 6.1 the program cannot strip outer headers whose family differs from the
                // inner packet's. So it may pass such a packet on to the VXLAN device.
                let is_mixed = frame.packet.family() != self.underlay;
                [own].into_iter().chain(is_mixed.then_some(Outcome::Passed)).collect()
            }
            (Part::Orphan, Entrance::Uplink) => vec![Outcome::HeldAndPassed],
            (Part::Orphan, Entrance::Task) if frame.to == GATEWAY => vec![Outcome::Held],
            // This fragment arrives without its packet's first fragment. The BPF program may
            // forward it or hold it back: only the first fragment shows whether the packet is a
            // reply whose source must be rewritten to a VIP.
            (Part::Orphan, Entrance::Task) => vec![whole, Outcome::Held],
            (Part::Whole | Part::Fragment(_), _) => vec![whole],
        }
    }

    /// Returns the expected outcome for an unfragmented packet.
    fn decide(&mut self, entrance: Entrance, mut frame: Frame) -> Outcome {
        let Packet { from, to, transport, extension, .. } = frame.packet;
        let (family, is_echo) = (frame.packet.family(), matches!(transport, Transport::Icmp(_)));
        let has_ports = !is_echo && extension.is_none();
        match (entrance, frame.to.0) {
            (Entrance::Uplink, _) if !has_ports || to.port() != 8080 => return Outcome::Passed,
            (Entrance::Uplink, _) if self.backend == LOCAL => return self.serve(1, frame.packet),
            (Entrance::Uplink, _) => {
                (frame.from, frame.to) = ((MESH_RETURN, 1), (MESH_FORWARD, 102));
                return Outcome::Tunnelled(Counter::MeshIn, frame);
            }
            (_, MESH_FORWARD) if has_ports => return self.serve(2, frame.packet),
            (_, MESH_FORWARD) => return Outcome::Dropped(Counter::DropProtocol),
            (_, MESH_RETURN) => return Outcome::Routed(frame.packet),
            _ => {}
        }
        if let Some(&(called, ingress)) = self.flows.get(&(from, to)) {
            frame.packet.from = called;
            if frame.from == LOCAL_GW0 && ingress == 1 {
                return Outcome::Routed(frame.packet);
            } else if frame.from == LOCAL_GW0 {
                (frame.from, frame.to) = ((MESH_FORWARD, LOCAL_GW0.1), (MESH_RETURN, ingress));
                return Outcome::Tunnelled(Counter::ToTunnel, frame);
            }
            frame.from = GATEWAY;
        } else if from.ip() != family.task(frame.from.1) {
            return Outcome::Dropped(match entrance {
                Entrance::Task => Counter::DropSourceAddr,
                _ => Counter::DropTunnelOwner,
            });
        } else if frame.to != GATEWAY {
            if to.ip() != family.task(frame.to.1) {
                return Outcome::Dropped(Counter::DropNoEndpoint);
            }
        } else if extension.is_some() {
            return Outcome::Dropped(Counter::DropProtocol);
        } else if is_echo {
            let transport = Transport::Icmp(if family == Family::V4 { 0 } else { 129 });
            let packet = Packet { from: to, to: from, transport, ..frame.packet };
            return Outcome::Delivered(
                Counter::EchoAnswered,
                Frame { from: GATEWAY, to: frame.from, packet },
            );
        } else {
            frame.to = self.backend;
            frame.packet.to.set_ip(family.task(self.backend.1));
            self.flows.insert((frame.packet.to, from), (to, 1));
        }
        match entrance {
            Entrance::Tunnel => Outcome::Delivered(Counter::FromTunnel, frame),
            _ if frame.to == REMOTE => Outcome::Tunnelled(Counter::ToTunnel, frame),
            _ => Outcome::Delivered(Counter::ToLocal, frame),
        }
    }

    /// Models the delivery of a packet to the local backend. The client sent it to a published port
    /// on the node `ingress`.
    fn serve(&mut self, ingress: u8, mut packet: Packet) -> Outcome {
        let called = packet.to;
        packet.to = SocketAddr::new(packet.family().gw0(LOCAL.1), 80);
        self.flows.insert((packet.to, packet.from), (called, ingress));
        let counter = if ingress == 1 { Counter::MeshIn } else { Counter::FromTunnel };
        Outcome::Delivered(counter, Frame { from: GATEWAY, to: LOCAL_GW0, packet })
    }
}

/// Generates a random valid packet that opens a flow from the source port `port`. Also returns
/// where the packet enters the node.
fn request(random: &mut Random, port: u16) -> (Entrance, Frame) {
    let family = random.pick(&Family::BOTH);
    let (client, task) = (family.client(), |mac: Mac| family.task(mac.1));
    let (forward, ingress) = ((MESH_FORWARD, LOCAL_GW0.1), (MESH_RETURN, 2));
    let (entrance, from, to, source, target) = random.pick(&[
        (Entrance::Task, CALLER, LOCAL, task(CALLER), (task(LOCAL), 80)),
        (Entrance::Task, CALLER, REMOTE, task(CALLER), (task(REMOTE), 80)),
        (Entrance::Task, CALLER, GATEWAY, task(CALLER), (family.vip(), 80)),
        (Entrance::Tunnel, REMOTE, LOCAL, task(REMOTE), (task(LOCAL), 80)),
        (Entrance::Tunnel, ingress, forward, client, (family.node(2), 8080)),
        (Entrance::Uplink, GATEWAY, GATEWAY, client, (family.node(1), 8080)),
        (Entrance::Uplink, GATEWAY, GATEWAY, client, (family.node(1), 9999)),
    ]);
    // Only IPv4 allows a datagram without a checksum.
    let (other_udp, echo) = match family {
        Family::V4 => (Transport::UdpWithoutChecksum, Transport::Icmp(8)),
        Family::V6 => (Transport::Udp, Transport::Icmp(128)),
    };
    let transport = random.pick(&[Transport::Udp, other_udp, Transport::Tcp(TCP_SYN), echo]);
    let mut packet = Packet::new((source, port), target, transport, payload(random));
    packet.dont_fragment = random.below(2) == 0;
    (entrance, Frame { from, to, packet })
}

fn payload(random: &mut Random) -> Vec<u8> {
    noise(random.next() as usize, PIECE + random.below(3 * PIECE))
}

/// Builds the reply that the frame's receiver would send.
fn reply(random: &mut Random, Frame { from, to, packet }: Frame) -> Frame {
    let transport = match packet.transport {
        Transport::Tcp(_) => Transport::Tcp(TCP_SYN | TCP_ACK),
        other => other,
    };
    let packet = Packet::new(packet.to, packet.from, transport, payload(random));
    Frame { from: to, to: from, packet }
}

fn all_fragments(packet: &Packet) -> Vec<Part> {
    (0..packet.fragments(PIECE).len()).map(Part::Fragment).collect()
}

/// Gives a request at most one anomaly, such as truncation, and returns the parts to send. With two
/// anomalies, the model could not predict which one the BPF programs report.
fn vary(random: &mut Random, entrance: Entrance, frame: &mut Frame) -> Vec<Part> {
    let Frame { to, packet, .. } = frame;
    let (family, is_echo) = (packet.family(), matches!(packet.transport, Transport::Icmp(_)));
    let of_endpoint = entrance != Entrance::Uplink && to.0 == ENDPOINT;
    match random.below(10) {
        0 => return vec![Part::Cut(random.below(4))],
        1 if !is_echo => return vec![Part::Orphan],
        2 | 3 if !is_echo => return all_fragments(packet),
        4 => packet.extension = Some(random.pick(&[HOP_BY_HOP, DESTINATION_OPTIONS])),
        5 if of_endpoint => {
            packet.from.set_ip(random.pick(&[family.task(1), family.vip(), family.client()]));
        }
        6 if of_endpoint && *to != GATEWAY => packet.to.set_ip(family.task(9)),
        _ => {}
    }
    vec![Part::Whole]
}

#[test]
fn over_ipv4() {
    compare("model-v4", Encryption::None);
}

#[test]
fn over_ipv6() {
    compare("model-v6", Encryption::NoneV6);
}

fn compare(name: &str, encryption: Encryption) {
    let mut random = Random::new(seed());
    let mode = Mode { encryption, ..Mode::default() };
    let mut cluster = Cluster::new(name, &[mode; 2]).with_ipv6(Overlay::DualStack);
    cluster.set_uplink_mac(1);
    for (task, on, id, backend) in [("a", 1, 1, true), ("b", 2, 2, true), ("c", 1, 3, false)] {
        cluster.add_task(task, on, id, backend);
    }
    let underlay = Family::of(cluster.end(1));
    let requests = if in_vm() { 150 } else { 400 };
    for (backend, ready, draining, first_port) in
        [(LOCAL, "a", "b", 20_000), (REMOTE, "b", "a", 21_000)]
    {
        cluster.set_state(ready, EndpointState::Ready);
        cluster.set_state(draining, EndpointState::Draining);
        cluster.round(1);
        let mut model = Model { underlay, backend, flows: HashMap::new() };
        cluster.on(1, |engine| {
            let mut programs = Programs::new(engine, underlay);
            for port in first_port..first_port + requests {
                converse(&mut random, &mut model, &mut programs, port);
            }
        });
    }
}

/// Sends a request and, if that arrives, its reply.
fn converse(random: &mut Random, model: &mut Model, programs: &mut Programs<'_>, port: u16) {
    let mut send = |entrance: Entrance, frame: &Frame, parts: &[Part]| {
        let mut last = None;
        for &part in parts {
            last =
                Some(programs.check(entrance, frame, part, model.outcomes(entrance, frame, part)));
        }
        last
    };
    let (entrance, mut frame) = request(random, port);
    let parts = vary(random, entrance, &mut frame);
    let outcome = send(entrance, &frame, &parts);
    if parts == [Part::Orphan] || matches!(frame.packet.transport, Transport::Icmp(_)) {
        return;
    }
    let (entrance, answer) = match outcome {
        Some(Outcome::Delivered(_, arrived)) => (Entrance::Task, reply(random, arrived)),
        Some(Outcome::Tunnelled(_, arrived)) => (Entrance::Tunnel, reply(random, arrived)),
        _ => return,
    };
    let parts =
        if random.below(3) == 0 { all_fragments(&answer.packet) } else { vec![Part::Whole] };
    send(entrance, &answer, &parts);
}

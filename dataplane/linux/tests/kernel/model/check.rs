//! Runs the BPF programs on the model's frames, and compares their output and counters with the
//! model's prediction.

use mesh_dataplane::{Hook, host_name};
use mesh_ebpf_abi::{Counter, VXLAN_PORT};
use mesh_linux::Engine;
use nix::net::if_::if_nametoindex;

use super::{Entrance, Frame, Mac, Outcome, PIECE, Part};
use crate::{
    cluster::{INGRESS_VNI, OVERLAY_VNI, UPLINK_MAC, increases},
    family::Family,
    fuzz::{PASS, REDIRECT, SHOT, STOLEN},
    net::ENDPOINT,
    node::endpoint,
    packet::{Packet, Transport, checksum, framed},
};

/// The length of an Ethernet header.
const ETHERNET: usize = 14;

impl Part {
    fn bytes(self, packet: &Packet) -> Vec<u8> {
        match self {
            Self::Whole => packet.bytes(),
            Self::Fragment(nth) => packet.fragments(PIECE).swap_remove(nth),
            Self::Orphan => packet.fragments(PIECE).swap_remove(1),
            Self::Cut(len) => packet.bytes()[..packet.family().header_len() + len].to_vec(),
        }
    }
}

impl Frame {
    fn bytes(&self, part: Part) -> Vec<u8> {
        let mac = |(kind, number): Mac| [kind, 0, 0, 0, 0, number];
        framed(mac(self.from), mac(self.to), self.packet.family(), &part.bytes(&self.packet))
    }
}

/// What a BPF program did with a frame.
struct Run {
    input: Vec<u8>,
    action: i32,
    output: Vec<u8>,
    counted: Vec<Counter>,
}

/// The BPF programs of node 1. They must be run in that node's namespace.
pub(super) struct Programs<'a> {
    engine: &'a Engine,
    underlay: Family,
    counters: Vec<(Counter, u64)>,
}

impl<'a> Programs<'a> {
    pub(super) fn new(engine: &'a Engine, underlay: Family) -> Self {
        Self { engine, underlay, counters: engine.counters() }
    }

    /// Runs the BPF program on a frame, and returns which of the acceptable `outcomes` occurred.
    /// Panics if none did. `part` selects what is sent: the whole frame, a fragment or a truncated
    /// copy.
    pub(super) fn check(
        &mut self,
        entrance: Entrance,
        frame: &Frame,
        part: Part,
        mut outcomes: Vec<Outcome>,
    ) -> Outcome {
        let run = self.run(entrance, frame, part);
        if let Some(index) = outcomes.iter().position(|outcome| self.matches(&run, outcome, part)) {
            return outcomes.swap_remove(index);
        }
        let Packet { from, to, transport, extension, .. } = frame.packet;
        let expected: Vec<_> =
            outcomes.iter().map(|outcome| self.describe(outcome, part)).collect();
        panic!(
            "{part:?} of {transport:?} from {from} to {to}, extension {extension:?}, by \
             {entrance:?}\n{}\ngot action {} and counted {:?}\n{}\nand the model expects {}",
            hex(&run.input),
            run.action,
            run.counted,
            hex(&run.output),
            expected.join("\nor "),
        );
    }

    fn run(&mut self, entrance: Entrance, frame: &Frame, part: Part) -> Run {
        let arriving = |family, packet: Vec<u8>| {
            let frame = framed([0x52, 0, 0, 0, 0, 0xff], UPLINK_MAC, family, &packet);
            (Hook::FromUplink, "up0".to_owned(), frame)
        };
        let (hook, link, input) = match entrance {
            Entrance::Task => {
                let sender = endpoint(frame.from.1.into());
                (Hook::FromTask(sender), host_name(sender), frame.bytes(part))
            }
            Entrance::Uplink => arriving(frame.packet.family(), part.bytes(&frame.packet)),
            Entrance::Tunnel => arriving(self.underlay, self.tunnel([2, 1], frame, part)),
        };
        let link = if_nametoindex(link.as_str()).unwrap();
        let (action, output) = self.engine.test_rewrite(hook, link, &input).unwrap();
        let before = std::mem::replace(&mut self.counters, self.engine.counters());
        let counted = increases(&before, &self.counters).into_iter().map(|(it, _)| it).collect();
        Run { input, action, output, counted }
    }

    /// Builds the VXLAN packet that carries a frame, or a part of it, from one node to another.
    fn tunnel(&self, [from, to]: [u64; 2], frame: &Frame, part: Part) -> Vec<u8> {
        let vni = if frame.from.0 == ENDPOINT { OVERLAY_VNI } else { INGRESS_VNI };
        let payload = [vec![8, 0, 0, 0], (vni << 8).to_be_bytes().to_vec(), frame.bytes(part)];
        let ends = [from, to].map(|number| self.underlay.node(number));
        let transport = Transport::UdpWithoutChecksum;
        Packet::new((ends[0], 50_000), (ends[1], VXLAN_PORT), transport, payload.concat()).bytes()
    }

    /// Zeroes the fields of a tunnel packet that its sender chooses freely, such as the source
    /// port, so that packets can be compared.
    fn essentials(&self, packet: &[u8]) -> Vec<u8> {
        let is_free = |at: usize| match self.underlay {
            Family::V4 => matches!(at, 4..=8 | 10..=11 | 20..=21),
            Family::V6 => matches!(at, 1..=3 | 7 | 40..=41),
        };
        packet.iter().enumerate().map(|(at, byte)| if is_free(at) { 0 } else { *byte }).collect()
    }

    fn matches(&self, run: &Run, outcome: &Outcome, part: Part) -> bool {
        let Run { input, action, output, counted } = run;
        let is_held = counted.contains(&Counter::FragmentHeld);
        // When the BPF program buffers a fragment, it may evict an older one and count that as a
        // drop. Ignore that drop, since it is not this frame's.
        let is_own_drop = |it: &Counter| it.is_drop() && !(is_held && *it == Counter::DropFragment);
        let drops: Vec<_> = counted.iter().copied().filter(is_own_drop).collect();
        // Do not require the counter for later fragments, because a fragmented datagram may be
        // counted only once.
        let is_sent = |counter: &Counter| {
            *action == REDIRECT
                && (counted.contains(counter) || matches!(part, Part::Fragment(1..)))
        };
        let is_passed = *action == PASS && output == input;
        let packet = &output[ETHERNET..];
        match outcome {
            Outcome::Dropped(reason) => *action == SHOT && drops == [*reason],
            _ if !drops.is_empty() => false,
            Outcome::Passed => is_passed,
            Outcome::Held => is_held && [SHOT, STOLEN].contains(action),
            Outcome::HeldAndPassed => is_held && is_passed,
            Outcome::Delivered(counter, frame) => is_sent(counter) && *output == frame.bytes(part),
            Outcome::Routed(reply) => is_sent(&Counter::MeshOut) && packet == part.bytes(reply),
            Outcome::Tunnelled(counter, frame) => {
                is_sent(counter)
                    && self.essentials(packet) == self.essentials(&self.tunnel([1, 2], frame, part))
                    && (self.underlay == Family::V6 || checksum(&packet[..20]) == 0)
            }
        }
    }

    /// Describes an expected outcome for a failure message. Expected IP packets get a zeroed
    /// Ethernet header, so that they line up with the dump of the actual frame.
    fn describe(&self, outcome: &Outcome, part: Part) -> String {
        let unframed = |packet: Vec<u8>| hex(&[vec![0; ETHERNET], packet].concat());
        match outcome {
            Outcome::Delivered(counter, frame) => {
                format!("delivery and {counter:?}\n{}", hex(&frame.bytes(part)))
            }
            Outcome::Tunnelled(counter, frame) => {
                let outer = self.essentials(&self.tunnel([1, 2], frame, part));
                format!("the tunnel and {counter:?}\n{}", unframed(outer))
            }
            Outcome::Routed(packet) => {
                format!("a route and MeshOut\n{}", unframed(part.bytes(packet)))
            }
            other => format!("{other:?}"),
        }
    }
}

fn hex(bytes: &[u8]) -> String {
    let word = |pair: &[u8]| pair.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    bytes.chunks(2).map(word).collect::<Vec<_>>().join(" ")
}

//! Fuzzes the loaded BPF programs in the kernel (`BPF_PROG_TEST_RUN`). Every frame must get a valid
//! tc action, and every drop must increment exactly one drop counter.
//!
//! Each frame is a valid one with a few mutations, so that it gets past the first checks.
//! `MESH_FUZZ_SECONDS` sets the duration, and `MESH_FUZZ_SEED` the seed.

use std::{
    net::{IpAddr, Ipv4Addr},
    ops::Range,
    time::{Duration, Instant},
};

use mesh_dataplane::{Hook, host_name, probe};
use mesh_ebpf_abi::Counter;
use mesh_ebpf_core::mac;
use mesh_linux::Engine;

use crate::{
    cluster::{
        CLIENT, Cluster, Encryption, INGRESS_VNI, Mode, OVERLAY_VNI, Overlay, UPLINK_MAC, VIP,
        increases, vtep,
    },
    family::Family,
    net::{Forged, Server, request_tcp},
    node::{endpoint, node},
    packet::{DESTINATION_OPTIONS, FRAGMENT, HOP_BY_HOP, octets},
    random::{Random, seed},
};

/// `TC_ACT_UNSPEC` (`TCX_NEXT`), which our programs return to let a packet through. They must never
/// return `TC_ACT_OK`, because other software's tc filters that run after ours would not see the
/// packet.
pub(crate) const PASS: i32 = -1;
pub(crate) const SHOT: i32 = 2;
pub(crate) const STOLEN: i32 = 4;
pub(crate) const REDIRECT: i32 = 7;
/// The drop reasons for which a BPF program may answer the sender with a TCP reset or an ICMP
/// error, instead of dropping silently.
const ANSWERED: [Counter; 3] =
    [Counter::DropBackendGone, Counter::DropNoBackend, Counter::DropIpv6];
/// The frame sizes that the kernel accepts (`bpf_test_init` in net/bpf/test_run.c).
const FRAME_BYTES: Range<usize> = 14..1500;

#[test]
fn tcx() {
    fuzz("fuzz", Mode { via_device: false, clsact: false, encryption: Encryption::None });
}

#[test]
fn via_device() {
    fuzz("fuzz-device", Mode { via_device: true, clsact: true, encryption: Encryption::None });
}

#[test]
fn encrypted() {
    fuzz("fuzz-esp", Mode { via_device: false, clsact: false, encryption: Encryption::Tap });
}

fn fuzz(name: &str, mode: Mode) {
    let seconds = std::env::var("MESH_FUZZ_SECONDS").map_or(3, |text| text.parse().unwrap());
    let (seed, duration) = (seed(), Duration::from_secs(seconds));
    let mut cluster = Cluster::new(name, &[mode, mode]).with_ipv6(Overlay::DualStack);
    cluster.set_uplink_mac(1);
    for (task, on, id, backend) in [("a", 1, 1, true), ("b", 2, 2, true), ("c", 1, 3, false)] {
        cluster.add_task(task, on, id, backend);
    }
    cluster.settle();
    let servers = ["a", "b"].map(|task| Server::start(task, &cluster.netns(task), 80));
    let random = Random::new(seed);
    let runs = cluster.on(1, |engine| {
        let link = |name: &str| nix::net::if_::if_nametoindex(name).unwrap();
        let from_task = |id| (Hook::FromTask(endpoint(id)), link(&host_name(endpoint(id))));
        let mut hooks = vec![(Hook::FromUplink, link("up0"))];
        // Fuzz `eth0` and `gw0` of two tasks: a backend (endpoints 1 and 101), and a task that is
        // not a backend (3 and 103).
        hooks.extend([1, 101, 3, 103].map(from_task));
        if mode.via_device {
            hooks.push((Hook::FromVxlan, link("mesh-vxlan")));
        }
        if mode.encryption == Encryption::Tap {
            hooks.push((Hook::FromEncrypted, link(crate::encrypted::TAP)));
        }
        let mut fuzzer = Fuzzer { engine, random, counters: engine.counters() };
        let deadline = Instant::now() + duration;
        let mut runs = 0u64;
        while Instant::now() < deadline {
            for (hook, link) in &hooks {
                let frame = fuzzer.random.frame(*hook);
                fuzzer.run(*hook, *link, &frame).unwrap_or_else(|reason| {
                    panic!("MESH_FUZZ_SEED={seed}: {hook:?}, frame {runs}: {reason}: {frame:02x?}")
                });
                runs += 1;
            }
        }
        runs
    });
    println!("{runs} frames, seed {seed}\n{}", cluster.all_counters());
    assert!(runs > 1000, "only {runs} frames in {duration:?}");
    // Valid traffic must still work. The fuzzed flows must not crowd out new ones, and no frame may
    // have corrupted a BPF map.
    let c = cluster.task("c");
    for to in [cluster.task("a").address, VIP] {
        assert_eq!(request_tcp(&c.netns, to, 80).client.ip(), c.address);
    }
    drop(servers);
}

struct Fuzzer<'a> {
    engine: &'a Engine,
    random: Random,
    counters: Vec<(Counter, u64)>,
}

impl Fuzzer<'_> {
    fn run(&mut self, hook: Hook, link: u32, frame: &[u8]) -> Result<(), String> {
        // Skip frames whose first MAC byte marks them as internal, meaning that a BPF program sent
        // them to its own node. `from_vxlan` trusts such a frame if it has no tunnel key, because
        // frames from other hosts always have one. `BPF_PROG_TEST_RUN` sets no tunnel key, so it
        // would be testing an input that no other host can send.
        let is_own = matches!(frame.first(), Some(&(mac::REPLAY | mac::REMAINDER | mac::DETOUR)));
        if hook == Hook::FromVxlan && is_own {
            return Ok(());
        }
        let action = match self.engine.test_run(hook, link, frame) {
            // On newer kernels, `BPF_PROG_TEST_RUN` itself rejects a truncated IP header, so the
            // program never runs.
            Err(error) if error.raw_os_error() == Some(EINVAL) && is_truncated(frame) => {
                return Ok(());
            }
            action => action.map_err(|error| error.to_string())?,
        };
        let before = std::mem::replace(&mut self.counters, self.engine.counters());
        // Unrelated packets, such as the kernel's neighbour discovery, also raise counters. So the
        // check below must tolerate extra increases, and is exact only about drops.
        let counted = increases(&before, &self.counters);
        let has = |counter| counted.iter().any(|(it, _)| *it == counter);
        let drops: Vec<_> = counted.iter().copied().filter(|(it, _)| it.is_drop()).collect();
        let is_sound = match (action, &drops[..]) {
            // Storing a fragment until its first fragment arrives may evict other fragments, which
            // count as drops.
            (PASS | SHOT | STOLEN, [] | [(Counter::DropFragment, _)])
                if has(Counter::FragmentHeld) =>
            {
                true
            }
            (PASS | REDIRECT, []) | (SHOT, [(_, 1)]) => true,
            // A fragment that arrives before its packet's first fragment is normally stored. If
            // that fails, it counts as a drop, but is still passed to the host's stack.
            (PASS, [(Counter::DropFragment, 1)]) => true,
            (SHOT, []) => has(Counter::NeighbourIgnored),
            (REDIRECT, [(reason, 1)]) => ANSWERED.contains(reason),
            _ => false,
        };
        if is_sound { Ok(()) } else { Err(format!("action {action}, and counted {counted:?}")) }
    }
}

const EINVAL: i32 = 22;

fn is_truncated(frame: &[u8]) -> bool {
    let header = match frame.get(12..14) {
        Some([0x08, 0x00]) => 20,
        Some([0x86, 0xdd]) => 40,
        _ => 0,
    };
    frame.len() < 14 + header
}

/// The MAC of the tasks' gateway, which is the same on every network and node.
const GATEWAY: [u8; 6] = [2, 0, 0, 0, 0, 0];

/// Gives first and later fragments different IP identifications. Otherwise a first fragment would
/// release the stored later ones, and they would change the counters while another frame is being
/// checked.
fn separate_fragments(frame: &mut [u8]) {
    let (id_at, is_later) = match frame[12..14] {
        [0x08, 0x00] if frame.len() >= 22 => (18, frame[20] & 0x1f != 0 || frame[21] != 0),
        [0x86, 0xdd] if frame.len() >= 62 && frame[20] == FRAGMENT => {
            (61, frame[56] != 0 || frame[57] & 0xf8 != 0)
        }
        _ => return,
    };
    frame[id_at] = u8::from(is_later);
}

/// Maps the IPv4 address of a task, a node or the client to its IPv6 address.
fn counterpart(address: &[u8]) -> Vec<u8> {
    let v4 = Ipv4Addr::new(address[0], address[1], address[2], address[3]);
    octets(match v4.octets() {
        [10, 0, 0, id] => Family::V6.task(id),
        [10, 255, 0, id] | [172, 30, 0, id] => Family::V6.gw0(id % 100),
        [192, 0, 2, host @ 11..=254] => Family::V6.node(u64::from(host) - 10),
        _ if v4 == CLIENT => Family::V6.client(),
        _ if v4.is_loopback() => Family::V6.localhost(),
        _ => IpAddr::V6(v4.to_ipv6_mapped()),
    })
}

impl Random {
    /// Builds a valid frame for this hook, then applies up to four mutations.
    fn frame(&mut self, hook: Hook) -> Vec<u8> {
        let mut frame = match hook {
            Hook::FromUplink if self.below(4) > 0 => self.tunnelled(),
            Hook::FromUplink => self.client_frame(),
            Hook::FromVxlan => self.inner(),
            Hook::FromEncrypted if self.below(6) == 0 => self.probe_request(),
            Hook::FromEncrypted => self.decrypted(),
            Hook::FromTask(id) => self.task_frame(id.get() as u8),
            _ => unreachable!("not among the hooks"),
        };
        for _ in 0..self.below(5) {
            self.mutate(&mut frame);
        }
        frame.resize(frame.len().clamp(FRAME_BYTES.start, FRAME_BYTES.end), 0);
        separate_fragments(&mut frame);
        frame
    }

    fn mutate(&mut self, frame: &mut Vec<u8>) {
        if frame.is_empty() {
            return;
        }
        // Most mutations hit the headers.
        let reach = if self.below(4) > 0 { frame.len().min(100) } else { frame.len() };
        let at = self.below(reach);
        match self.below(6) {
            0 => frame[at] ^= 1 << self.below(8),
            1 => frame[at] = self.next() as u8,
            2 => frame[at] = self.pick(&[0, 1, 0x45, 0x4f, 0x60, 0x7f, 0x80, 0xff]),
            3 => frame.truncate(at),
            // The inserted bytes may act as a VLAN tag, as options, or as garbage.
            4 => {
                let count = self.pick(&[1, 4, 4, 8, 40]);
                let bytes: Vec<u8> = (0..count).map(|_| self.next() as u8).collect();
                frame.splice(at..at, bytes);
            }
            _ => {
                let end = (at + self.pick(&[1, 4, 8, 20])).min(frame.len());
                frame.drain(at..end);
            }
        }
    }

    /// Builds a random packet from the endpoint `from`. Most are valid, but some have a wrong
    /// field, such as a spoofed source address.
    fn forged(&mut self, from: u8) -> Forged {
        let near = self.pick(&[1, 2, 3, 9]);
        let (vni, net) = match from {
            ..100 => (OVERLAY_VNI, 0),
            _ => (INGRESS_VNI, 255),
        };
        let source = Ipv4Addr::new(10, net, 0, from);
        let odd = [VIP, CLIENT, vtep(1), vtep(2), Ipv4Addr::BROADCAST, Ipv4Addr::LOCALHOST];
        let mut forged = Forged {
            vni,
            from: (2, from),
            to: (2, if net == 255 { 100 + near } else { near }),
            source: (source, self.pick(&[80, 1000, 8080])),
            target: (Ipv4Addr::new(10, net, 0, near), self.pick(&[80, 53, 4789, 8080])),
            text: "some bytes, and enough of them to be quoted in an error",
        };
        match self.below(8) {
            0 => forged.target.0 = self.pick(&odd),
            1 => forged.source.0 = self.pick(&odd),
            // Routing mesh traffic: forwarded packets and replies.
            2 | 3 => {
                forged = Forged {
                    vni: INGRESS_VNI,
                    from: (10, 2),
                    to: (6, self.pick(&[101, 102, 103])),
                    source: (CLIENT, self.pick(&[1000, 1001])),
                    target: (vtep(self.pick(&[1, 2])), self.pick(&[8080, 8081, 99])),
                    ..forged
                };
            }
            4 => {
                forged = Forged {
                    vni: INGRESS_VNI,
                    from: (2, 102),
                    to: (10, self.pick(&[1, 2])),
                    source: (vtep(1), self.pick(&[8080, 80])),
                    target: (CLIENT, self.pick(&[1000, 1001])),
                    ..forged
                };
            }
            // An unknown MAC, or another network.
            5 => forged.to = (self.pick(&[2, 6, 10, 14, 0xff]), near),
            6 => forged.vni = self.pick(&[OVERLAY_VNI, INGRESS_VNI, 0, 77]),
            _ => forged.target.0 = self.pick(&[VIP, forged.target.0]),
        }
        forged
    }

    /// Builds a VXLAN frame for this node, usually from node 2.
    fn tunnelled(&mut self) -> Vec<u8> {
        let payload = [&[8, 0, 0, 0, 0, 0x13, 0x88, 0], &self.inner()[..]].concat();
        let mut payload = payload;
        if self.below(3) == 0 {
            payload[5..7].copy_from_slice(&(INGRESS_VNI as u16).to_be_bytes());
        }
        let from = self.pick(&[vtep(2), vtep(2), vtep(2), vtep(2), vtep(2), vtep(9), CLIENT]);
        let to = (vtep(1), self.pick(&[4789, 4789, 4789, 4789, 4789, 8080]));
        ethernet(UPLINK_MAC, 0x0800, &udp(from, to, &payload))
    }

    /// The inner frame of a tunnel packet to this node.
    fn inner(&mut self) -> Vec<u8> {
        let from = self.pick(&[2, 2, 102]);
        let frame = self.forged(from).bytes().split_off(8);
        self.vary(frame)
    }

    /// Builds a frame as the packet process would deliver it after decryption. Half of the routing
    /// mesh frames get `MESH_RELAYED` as their first MAC byte, which says that their sender is not
    /// the ingress node.
    fn decrypted(&mut self) -> Vec<u8> {
        let mut frame = self.inner();
        if frame[0] == 6 && self.below(2) == 0 {
            frame[0] = 14;
        }
        frame
    }

    /// Builds a path probe as it would arrive on the encrypted link.
    fn probe_request(&mut self) -> Vec<u8> {
        let packet = self.pick(&[0, 0, 60, 1300]);
        probe::encrypted_request(node(self.pick(&[2, 2, 9])), node(1), self.next(), packet)
    }

    fn client_frame(&mut self) -> Vec<u8> {
        let to = (vtep(1), self.pick(&[8080, 8080, 8081, 9999]));
        self.vary(ethernet(UPLINK_MAC, 0x0800, &udp(CLIENT, to, &[0; 60])))
    }

    /// Builds a frame that a task sends from the endpoint `id`.
    fn task_frame(&mut self, id: u8) -> Vec<u8> {
        match self.below(8) {
            // An ARP request (RFC 826).
            0 => {
                let mut arp = vec![0, 1, 8, 0, 6, 4, 0, 1, 2, 0, 0, 0, 0, id];
                arp.extend([10, 0, 0, id, 0, 0, 0, 0, 0, 0, 10, 0, 0, self.pick(&[2, 200, 254])]);
                ethernet([0xff; 6], 0x0806, &arp)
            }
            // A neighbour solicitation (RFC 4861 section 4), sometimes with the type of another
            // neighbour discovery message.
            1 => {
                let target = self.pick(&[2, 9, 200, 254]);
                let mut ip = vec![0x60, 0, 0, 0, 0, 32, 58, 255];
                ip.extend(counterpart(&[10, if id < 100 { 0 } else { 255 }, 0, id]));
                ip.extend([0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, 0, 0, target]);
                ip.extend([self.pick(&[133, 134, 135, 135, 135, 136, 137]), 0, 0, 0, 0, 0, 0, 0]);
                ip.extend(octets(Family::V6.task(target)));
                ip.extend([1, 1, 2, 0, 0, 0, 0, id]);
                let mut frame = ethernet([0x33, 0x33, 0xff, 0, 0, target], 0x86dd, &ip);
                frame[11] = id;
                frame
            }
            kind => {
                let mut frame = self.forged(id).bytes().split_off(8);
                if kind == 2 {
                    // Address the frame to the gateway's MAC, as for a VIP or an external host.
                    frame[..6].copy_from_slice(&GATEWAY);
                }
                if id == 103 {
                    // Endpoint 103 is a gateway interface (`gw0`) with a node-local address. Use
                    // that as the source, instead of the `ingress` subnet address that `forged`
                    // chose.
                    frame[26..30].copy_from_slice(&[172, 30, 0, 3]);
                }
                self.vary(frame)
            }
        }
    }

    /// Takes an IPv4 UDP frame, and may turn it into TCP or ICMP, into IPv6, or into a fragment.
    fn vary(&mut self, mut frame: Vec<u8>) -> Vec<u8> {
        self.as_tcp(&mut frame);
        if self.below(2) == 0 {
            return self.as_ipv6(&frame);
        }
        if self.below(8) == 0 {
            // Make the packet a first, a middle or a last fragment.
            frame[20..22].copy_from_slice(&self.pick(&[[0x20, 0], [0x20, 9], [0, 9]]));
        }
        frame
    }

    /// Converts a packet to IPv6, sometimes with an extension header.
    fn as_ipv6(&mut self, frame: &[u8]) -> Vec<u8> {
        let addresses = [counterpart(&frame[26..30]), counterpart(&frame[30..34])].concat();
        let header = |next: u8, len: usize| {
            let [high, low] = (len as u16).to_be_bytes();
            [&[0x60, 0, 0, 0, high, low, next, 64][..], &addresses[..]].concat()
        };
        let (mut next, mut rest) = (frame[23], frame[34..].to_vec());
        if next == 1 {
            (next, rest[0]) = (58, self.pick(&[1, 2, 3, 4, 128, 129]));
            rest.splice(8..8, header(17, 60));
        }
        if self.below(4) == 0 {
            let number = self.pick(&[FRAGMENT, FRAGMENT, HOP_BY_HOP, DESTINATION_OPTIONS]);
            // Insert the extension header. In a fragment header, the random byte sets the offset
            // and the M flag, which makes the packet an atomic, first, middle or last fragment.
            rest.splice(0..0, [next, 0, 0, self.pick(&[0, 1, 73, 72]), 0, 0, 0, 0]);
            next = number;
        }
        [&frame[..12], &[0x86, 0xdd][..], &header(next, rest.len())[..], &rest[..]].concat()
    }

    /// Takes an IPv4 UDP frame without IP options, and may turn it into TCP or ICMP.
    fn as_tcp(&mut self, frame: &mut [u8]) {
        let (Some(protocol), flags) = (frame.get(23), self.pick(&[2, 16, 17, 18, 4, 0, 0xff]))
        else {
            return;
        };
        if *protocol != 17 || frame.len() < 54 {
            return;
        }
        match self.below(3) {
            0 => {
                frame[23] = 6;
                frame[46] = 0x50;
                frame[47] = flags;
            }
            1 => {
                frame[23] = 1;
                frame[34] = self.pick(&[0, 3, 3, 8, 11, 12]);
                frame[35] = self.pick(&[0, 3, 4]);
                // An ICMP error quotes the packet that caused it. Quote this frame's own IP header,
                // so that the addresses may match one of the node's flows.
                let quoted: Vec<u8> = frame[14..34].to_vec();
                if let Some(quote) = frame.get_mut(42..62) {
                    quote.copy_from_slice(&quoted);
                }
            }
            _ => {}
        }
    }
}

/// Builds a frame whose source MAC belongs to no node.
pub(crate) fn ethernet(to: [u8; 6], kind: u16, payload: &[u8]) -> Vec<u8> {
    let mut frame = to.to_vec();
    frame.extend([0x02, 0, 0, 0, 0, 3]);
    frame.extend(kind.to_be_bytes());
    frame.extend(payload);
    frame
}

/// A datagram in IPv4, without checksums.
pub(crate) fn udp(from: Ipv4Addr, (to, port): (Ipv4Addr, u16), payload: &[u8]) -> Vec<u8> {
    let length = 8 + payload.len() as u16;
    let mut ip = vec![0x45, 0];
    ip.extend((20 + length).to_be_bytes());
    ip.extend([0, 0, 0x40, 0, 64, 17, 0, 0]);
    ip.extend(from.octets());
    ip.extend(to.octets());
    for word in [40_000, port, length, 0] {
        ip.extend(word.to_be_bytes());
    }
    ip.extend(payload);
    ip
}

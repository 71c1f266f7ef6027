//! Tests relaying between packet processes behind a NAT router. Peers and keys are configured only
//! once, so the tests also show that relaying works without meshd.
//!
//! The test binary also serves as the packet process, so it has no harness.
#![expect(clippy::unwrap_used, reason = "a test")]

mod homes;
#[path = "../speed/mod.rs"]
mod speed;

use std::{
    env,
    io::{self, Write as _},
    net::{TcpListener, TcpStream, UdpSocket},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use homes::{A, ACTOR, B, Homes, RELAYS, ROUTER, address, number, sa, tables, until};
use mesh_esp::{
    aead::SealingKey,
    envelope,
    wire::{self, HEADROOM},
};
use mesh_net_types::net::Mtu;

const CASES: &[(&str, fn())] = &[
    ("two_homes_talk_through_a_relay", two_homes_talk_through_a_relay),
    ("oversized_packets_pass_a_relay", oversized_packets_pass_a_relay),
    ("a_relay_holds_its_rate_limit", a_relay_holds_its_rate_limit),
    ("another_relay_takes_over", another_relay_takes_over),
    ("no_number_is_used_twice", no_number_is_used_twice),
    ("a_home_returns_at_a_new_address", a_home_returns_at_a_new_address),
    ("a_packet_reopens_a_forgotten_mapping", a_packet_reopens_a_forgotten_mapping),
    ("a_home_returns_without_its_daemon", a_home_returns_without_its_daemon),
    ("only_valid_envelopes_are_forwarded", only_valid_envelopes_are_forwarded),
];

/// A recovery that takes longer than this has waited for the next keepalive of a metered link.
const BEFORE_KEEPALIVE: Duration = Duration::from_secs(15);

fn expect_within(seconds: u64, what: &str, took: Duration) {
    speed::target(took < Duration::from_secs(seconds), format_args!("{what} after {took:.1?}"));
}

fn main() {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["vtep", "--dir", dir] => mesh_vtep::process::run(dir.as_ref()).unwrap(),
        ref all if all.contains(&"--list") => {
            CASES.iter().for_each(|(name, _)| println!("{name}: test"));
        }
        ref all => {
            let filters: Vec<_> = all.iter().filter(|it| !it.starts_with('-')).collect();
            let wanted = |name: &str| {
                filters.is_empty() || filters.iter().any(|filter| name.contains(**filter))
            };
            // The test cases spend most of their time waiting, so run them in parallel.
            thread::scope(|scope| {
                for (name, case) in CASES.iter().filter(|(name, _)| wanted(name)) {
                    scope.spawn(move || {
                        let began = Instant::now();
                        case();
                        println!("test {name} ... ok ({:.1} s)", began.elapsed().as_secs_f64());
                    });
                }
            });
        }
    }
}

/// Sends 32 MiB over TCP, and returns the rate in Gbit/s.
fn transfer(homes: &Homes, from: u8, to: u8) -> f64 {
    let listener = homes.inside(to, || TcpListener::bind(format!("10.77.0.{to}:0"))).unwrap();
    let server = listener.local_addr().unwrap();
    let timeout = Duration::from_secs(20);
    let mut client = homes.inside(from, || TcpStream::connect_timeout(&server, timeout)).unwrap();
    let (mut accepted, _) = listener.accept().unwrap();
    accepted.set_read_timeout(Some(timeout)).unwrap();
    client.set_write_timeout(Some(timeout)).unwrap();
    let began = Instant::now();
    let sender = thread::spawn(move || {
        let chunk = vec![7; 1 << 20];
        (0..32).for_each(|_| client.write_all(&chunk).unwrap());
    });
    assert_eq!(io::copy(&mut accepted, &mut io::sink()).unwrap(), 32 << 20);
    sender.join().unwrap();
    f64::from(32 << 23) / began.elapsed().as_secs_f64() / 1e9
}

fn two_homes_talk_through_a_relay() {
    let homes = Homes::new();
    // A public node must be able to ping a node behind NAT that has so far sent only keepalives.
    assert!(homes.ping(RELAYS[1], A, 1408) && homes.ping(RELAYS[0], B, 1408));
    assert_eq!((homes.relay(A, RELAYS[1]), homes.relay(RELAYS[1], A)), (None, None));
    assert!(homes.ping(A, B, 1372) && homes.ping(B, A, 1372));

    let forwarded =
        || RELAYS.map(|relay| homes.stats(relay, A).forwarded_bytes).iter().sum::<u64>();
    let direct = transfer(&homes, A, RELAYS[0]);
    assert!(forwarded() < 1 << 20, "a pair with a reachable node uses no relay");
    let opened = RELAYS.map(|relay| homes.stats(relay, B).rx_packets);
    let relayed = transfer(&homes, A, B);
    println!("{direct:.2} Gbit/s directly, {relayed:.2} Gbit/s through a relay");
    assert!(forwarded() > 32 << 20);
    assert_eq!(RELAYS.map(|relay| homes.stats(relay, B).rx_packets), opened);

    // A packet of 1,372 bytes plus the relay header exactly fits the underlay. So nothing may have
    // been fragmented so far, but a packet of 1,373 bytes must be.
    let reassembled = || RELAYS.map(|relay| homes.reassembled(relay)).iter().sum::<u64>();
    assert_eq!(reassembled(), 0);
    homes.sh(A, "ip route del 10.77.0.4");
    assert!(homes.ping(A, B, 1373));
    assert_eq!(reassembled(), 1);

    // TCP that does not know the relay's MTU sends about 25,000 packets, nearly all in GSO frames.
    homes.sh(B, "ip route del 10.77.0.3");
    transfer(&homes, A, B);
    assert!(reassembled() < 2500, "{} packets were fragmented", reassembled());
}

/// The uplink of node `B` has an MTU of 1,300, and drops larger packets silently. Larger packets
/// from `A` must still reach `B` through a relay, in fragments.
fn oversized_packets_pass_a_relay() {
    let homes = Homes::new();
    homes.sh(B, "ip link set up0 mtu 1300");
    let set_path = |node: u8, peer: u8, mtu: u32| {
        homes.vtep(node).set_path_mtus([(number(peer), Mtu::new(mtu).unwrap())].into());
    };
    for relay in RELAYS {
        set_path(relay, B, 1208);
    }
    for (node, peer) in [(A, B), (B, A)] {
        set_path(node, peer, 1172);
        // Lift the MTU limits so that oversized packets reach the packet process. On a real node,
        // the BPF programs redirect them to the TAP regardless of its MTU.
        homes.sh(node, &format!("ip route del 10.77.0.{peer}; ip link set tap mtu 65500"));
    }
    for size in [1172, 1173, 1280, 65_404] {
        assert!(homes.ping(A, B, size), "{size}");
    }
    // With its relay header, this packet is too large for a UDP datagram.
    let socket = homes.inside(A, || UdpSocket::bind("10.77.0.3:0")).unwrap();
    socket.send_to(&vec![0; 65_405 - 28], "10.77.0.4:9").unwrap();
    until("the packet is dropped", || homes.dropped(A, "esp_too_big") == 1);

    // Send an oversized packet whose relay header forbids fragmentation, as the header of a path
    // MTU probe does. The relay must drop it.
    let relay = RELAYS[0];
    assert!(homes.ping(relay, B, 100));
    let socket = homes.inside(ROUTER, || UdpSocket::bind("0.0.0.0:0")).unwrap();
    socket.send_to(&wrap(relay, 1, B, &packet_of(1, 2000)), address(relay)).unwrap();
    until("the relay drops the packet", || homes.dropped(relay, "esp_too_big") == 1);
}

fn a_packet_reopens_a_forgotten_mapping() {
    let homes = Homes::new();
    let [manager, worker] = RELAYS;
    homes.vtep(B).shutdown().unwrap();

    // The worker gets a keepalive every 20 s, as in a large cluster, and no probe of a relay.
    let mut home = tables(A);
    home.routes.relays = vec![number(manager)];
    home.routes.metered = [number(worker)].into();
    homes.vtep(A).install(&home).unwrap();

    let mut sender = tables(worker);
    sender.routes.relays = vec![number(manager)];
    homes.vtep(worker).install(&sender).unwrap();

    homes.sh(ROUTER, "echo 2 | tee /proc/sys/net/netfilter/nf_conntrack_udp_timeout*");
    until("the mapping is open", || homes.ping(worker, A, 100));
    until("the router forgets the mapping", || {
        thread::sleep(Duration::from_millis(2500));
        !homes.ping(worker, A, 100)
    });

    let took = until("the mapping is open again", || homes.ping(worker, A, 100));
    assert!(took < BEFORE_KEEPALIVE, "{took:?}");
    expect_within(3, "a forgotten mapping is open again", took);
}

fn a_home_returns_without_its_daemon() {
    let mut homes = idle_metered_home();
    homes.end_daemon_of_b();
    assert_returns_soon(&homes);
}

/// Leaves `B` on a metered link with nothing to send but keepalives.
fn idle_metered_home() -> Homes {
    let homes = Homes::new();
    homes.vtep(A).shutdown().unwrap();

    let mut home = tables(B);
    home.routes.relays.clear();
    home.routes.metered = RELAYS.map(number).into();
    homes.vtep(B).install(&home).unwrap();

    until("the mapping is open", || homes.ping(RELAYS[0], B, 100));
    homes
}

/// Breaks the router's mappings. The next metered keepalive would be almost 20 s away.
fn assert_returns_soon(homes: &Homes) {
    homes.set_public_address(2);

    let took = until("the home answers again", || homes.ping(RELAYS[0], B, 100));
    assert!(took < BEFORE_KEEPALIVE, "{took:?}");
    expect_within(10, "a metered home answers again", took);
}

fn another_relay_takes_over() {
    let homes = Homes::new();
    let socket = homes.inside(A, || UdpSocket::bind("10.77.0.3:0")).unwrap();
    let receiver = homes.inside(B, || UdpSocket::bind("10.77.0.4:9")).unwrap();
    receiver.set_nonblocking(true).unwrap();
    let arrives = |mark: u8| {
        socket.send_to(&[mark], "10.77.0.4:9").unwrap();
        let mut byte = [0];
        std::iter::from_fn(|| receiver.recv(&mut byte).ok().map(|_| byte[0])).any(|it| it == mark)
    };
    until("packets arrive", || arrives(0));

    // Cut only the path from the relay to `B`. The relay still answers `A`, which must switch to
    // the other relay anyway.
    let first = homes.relay(A, B).unwrap();
    let cut = format!("nft add rule t far iifname n{first} oifname n{B} drop");
    homes.sh(ROUTER, &cut);
    let took = until("the second relay carries packets", || arrives(1));
    let second = 3 - first;
    expect_within(2, "a relay without a path is replaced", took);
    assert_eq!(homes.relay(A, B), Some(second));
    assert!(homes.ping(A, first, 100));

    homes.sh(ROUTER, "nft flush chain t far");
    homes.vtep(second).shutdown().unwrap();
    let took = until("the first relay carries packets again", || arrives(2));
    expect_within(2, "a stopped relay is replaced", took);

    homes.vtep(first).shutdown().unwrap();
    until("no relay is reported", || !arrives(3) && homes.relay(A, B).is_none());
}

/// Kills each packet process under load, and checks that its replacement reuses no sequence number.
/// A reused number would show as a replay drop, on the relay or on the destination.
fn no_number_is_used_twice() {
    let homes = Homes::new();
    let socket = homes.inside(A, || UdpSocket::bind("10.77.0.3:0")).unwrap();
    let _receiver = homes.inside(B, || UdpSocket::bind("10.77.0.4:9")).unwrap();
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            until("the last process was killed", || {
                // Send to the relay nodes as well as to `B`. `A` uses the same SA for packets
                // addressed to a relay and for the envelopes that it sends through that relay. The
                // two kinds must never get the same sequence number.
                for to in [B, RELAYS[0], RELAYS[1]].repeat(4) {
                    socket.send_to(&[0; 100], format!("10.77.0.{to}:9")).unwrap();
                }
                done.load(Ordering::Relaxed)
            })
        });
        for node in [A, RELAYS[0], RELAYS[1], B].repeat(2) {
            homes.kill(node);
            let before = homes.stats(B, A).rx_packets;
            until("packets arrive again", || homes.stats(B, A).rx_packets > before + 20);
        }
        done.store(true, Ordering::Relaxed);
    });
    for node in 1..=B {
        assert_eq!((homes.dropped(node, "esp_replay"), homes.dropped(node, "esp_forged")), (0, 0));
    }
}

/// The NAT's public address changes while the nodes behind it are idle. The router keeps their old
/// mappings, which no longer work, so the nodes must switch to new source ports.
fn a_home_returns_at_a_new_address() {
    let homes = Homes::new();
    // The nodes recover from the first address change by sending from a spare port instead of the
    // ESP port. After the second change, both ports have stale NAT mappings, so recovery takes
    // longer.
    for (host, seconds) in [(2, 8), (3, 12)] {
        homes.set_public_address(host);
        assert!(!homes.ping(RELAYS[0], A, 100));
        let took = until("the home is reached again", || homes.ping(RELAYS[0], A, 100));
        expect_within(seconds, "a home is reached at its new address", took);
        until("the homes reach each other", || homes.ping(A, B, 100));
    }
}

/// Wraps `inner` in a relay envelope, in which the node `ACTOR` asks the node `via` to forward it
/// to the node `to`.
fn wrap(via: u8, sequence: u64, to: u8, inner: &[u8]) -> Vec<u8> {
    let sa = sa(ACTOR, via, 1);
    let mut datagram = [&[0; envelope::LEN], inner].concat();
    let key = SealingKey::new(sa.suite, &sa.keys);
    envelope::wrap(&key, sa.spi, sequence, number(to), &mut datagram).unwrap();
    datagram
}

/// Builds a packet from `ACTOR`'s endpoint to `B`'s endpoint.
fn packet(sequence: u64) -> Vec<u8> {
    packet_of(sequence, 60)
}

/// Builds a packet from `ACTOR`'s endpoint to `B`'s endpoint, with an inner frame of this length.
fn packet_of(sequence: u64, length: usize) -> Vec<u8> {
    let sa = sa(ACTOR, B, 0);
    let mut packet = vec![0; wire::packet_len(length)];
    packet[HEADROOM..][..14].copy_from_slice(&[2, 0, 0, 0, 0, B, 2, 0, 0, 0, 0, ACTOR, 0x88, 0xb7]);
    let key = SealingKey::new(sa.suite, &sa.keys);
    wire::seal_relayed(&key, sa.spi, sequence, 4097, &mut packet, length).unwrap();
    packet
}

fn only_valid_envelopes_are_forwarded() {
    let (homes, relay) = (Homes::new(), RELAYS[0]);
    assert!(homes.ping(relay, B, 100));
    let socket = homes.inside(ROUTER, || UdpSocket::bind("0.0.0.0:0")).unwrap();
    let refused = |via: u8, datagram: &[u8], reason: &str| {
        let before = homes.dropped(via, reason);
        socket.send_to(datagram, address(via)).unwrap();
        until(reason, || homes.dropped(via, reason) == before + 1);
    };
    let first = wrap(relay, 1, B, &packet(1));
    socket.send_to(&first, address(relay)).unwrap();
    until("the packet arrives", || homes.stats(B, ACTOR).rx_packets == 1);

    refused(relay, &first, "esp_replay");
    let mut redirected = wrap(relay, 2, B, &packet(2));
    redirected[19] = A;
    refused(relay, &redirected, "esp_forged");
    let mut stranger = wrap(relay, 2, B, &packet(2));
    stranger[4] ^= 0x80;
    refused(relay, &stranger, "esp_unknown_spi");
    refused(relay, &wrap(relay, 2, RELAYS[1], &wrap(RELAYS[1], 1, B, &packet(2))), "esp_not_esp");
    for (sequence, to) in [(2, 99), (3, ACTOR), (4, relay), (5, RELAYS[1])] {
        refused(relay, &wrap(relay, sequence, to, &packet(2)), "esp_not_relayed");
    }
    refused(A, &wrap(A, 1, B, &packet(2)), "esp_not_relayed");
    let stats = homes.stats(relay, ACTOR);
    assert_eq!((stats.forwarded_packets, stats.forwarded_bytes), (1, packet(1).len() as u64));
    assert_eq!(homes.stats(B, ACTOR).rx_packets, 1);
}

fn a_relay_holds_its_rate_limit() {
    let homes = Homes::new();
    until("a ping through a relay", || homes.ping(A, B, 56));
    RELAYS.iter().for_each(|relay| homes.vtep(*relay).limit_relaying(1));
    let socket = homes.inside(A, || UdpSocket::bind("0.0.0.0:0")).unwrap();
    let dropped = || RELAYS.iter().map(|it| homes.dropped(*it, "esp_relay_rate")).sum::<u64>();
    let began = Instant::now();
    until("a relay to drop a megabyte", || {
        (0..50).for_each(|_| drop(socket.send_to(&[0; 1000], format!("10.77.0.{B}:9"))));
        dropped() > 1000
    });
    // A megabit a second is 125 bytes a millisecond. The bursts add 200 ms.
    let allowed = 125 * (began.elapsed().as_millis() + 300);
    for relay in RELAYS {
        let forwarded = homes.stats(relay, A).forwarded_bytes;
        assert!(u128::from(forwarded) < allowed, "{forwarded} bytes of {allowed}");
    }
    until("a ping after the flood", || homes.ping(A, B, 56));
}

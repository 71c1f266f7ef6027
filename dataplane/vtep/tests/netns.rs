//! Sends real packets between two packet processes in two network namespaces. The test binary also
//! serves as the packet process, when it is run as `netns vtep --dir DIR`.
#![expect(clippy::unwrap_used, reason = "a test")]

#[path = "netns/outer.rs"]
mod outer;
mod speed;
mod testbed;

use std::{
    net::UdpSocket,
    time::{Duration, Instant},
};

use mesh_esp::{
    Suite,
    wire::{INNER_MAX, SEQUENCE_MAX},
};
use mesh_net_types::net::Mtu;
use testbed::{Family, Testbed, inside, number, run};

type Case = (&'static str, fn());

const CASES: &[Case] = &[
    ("packets_pass_both_ways", packets_pass_both_ways),
    ("ipv6_is_segmented_and_coalesced", ipv6_is_segmented_and_coalesced),
    (
        "oversized_packets_cross_a_path_with_a_low_mtu",
        oversized_packets_cross_a_path_with_a_low_mtu,
    ),
    ("a_flow_keeps_its_queue", a_flow_keeps_its_queue),
    ("flows_spread_over_proven_ports", outer::flows_spread_over_proven_ports),
    ("ecn_and_dscp_cross_the_tunnel", outer::ecn_and_dscp_cross_the_tunnel),
    ("a_link_without_checksum_offload", a_link_without_checksum_offload),
    ("a_slow_link_keeps_a_short_queue", a_slow_link_keeps_a_short_queue),
    ("a_killed_process_is_replaced", a_killed_process_is_replaced),
    ("a_hung_process_is_replaced", a_hung_process_is_replaced),
    ("endpoints_change_alone", endpoints_change_alone),
    ("an_upgrade_takes_over", an_upgrade_takes_over),
    ("an_unreachable_process_is_replaced", an_unreachable_process_is_replaced),
    ("rotation_loses_nothing", rotation_loses_nothing),
    ("numbers_cross_32_bits", numbers_cross_32_bits),
    ("numbers_end", numbers_end),
];

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let [command, flag, dir] = &arguments[..]
        && command == "vtep"
        && flag == "--dir"
    {
        tracing_subscriber::fmt().with_writer(std::io::stderr).init();
        mesh_vtep::process::run(dir.as_ref()).unwrap();
        return;
    }
    if arguments.iter().any(|argument| argument == "--list") {
        CASES.iter().for_each(|(name, _)| println!("{name}: test"));
        return;
    }
    let filters: Vec<&String> = arguments.iter().filter(|a| !a.starts_with('-')).collect();
    for (name, case) in CASES {
        if filters.is_empty() || filters.iter().any(|filter| name.contains(filter.as_str())) {
            let began = Instant::now();
            case();
            println!("test {name} ... ok ({:.1} s)", began.elapsed().as_secs_f64());
        }
    }
}

fn packets_pass_both_ways() {
    for family in [Family::V4, Family::V6] {
        for suite in [Suite::Aes256Gcm, Suite::Chacha20Poly1305] {
            let testbed = Testbed::new(family);
            testbed.install(1, suite);
            testbed.ping(0, 3, &["-W", "2"]);
            testbed.ping(1, 3, &["-W", "2", "-s", "1300", "-M", "do"]);
            let bits = testbed.iperf(&["-t", "1"]);
            speed::target(bits > 1e6, format_args!("{family:?} {suite}: {bits:.0} bit/s"));
            assert!(bits > 0.0);
            testbed.assert_no_drops();
        }
    }
}

/// For fast bulk transfers, the packet process splits large frames from its TAP into packets, and
/// merges received packets into large frames. So the TAPs must count far fewer frames than there
/// were tunnel packets.
fn ipv6_is_segmented_and_coalesced() {
    let mut testbed = Testbed::new(Family::V4);
    testbed.install(1, Suite::Aes256Gcm);
    testbed.use_inner_ipv6();
    // This ping exceeds the TAP's MTU, so the request and the reply cross the tunnel as IPv6
    // fragments.
    testbed.ping(0, 1, &["-W", "2", "-s", "5000"]);
    testbed.iperf(&["-n", "20M"]);
    let packets: u64 = testbed.nodes[1].vtep.stats().peers.values().map(|it| it.rx_packets).sum();
    for (node, counter) in [(0, "tx_packets"), (1, "rx_packets")] {
        let frames =
            testbed.sh(node, &format!("cat /sys/class/net/mesh-vtep/statistics/{counter}"));
        let frames: u64 = frames.trim().parse().unwrap();
        assert!(packets > 4 * frames, "{counter}: {frames} frames for {packets} packets");
    }
    testbed.assert_no_drops();
    // The packet process cannot compute SCTP's CRC, so the TAP must not offer that offload.
    assert!(testbed.sh(0, "ethtool -k mesh-vtep").contains("tx-checksum-sctp: off [fixed]"));
}

/// The path has an MTU of 1,320, and silently drops larger packets from node 0. That node's kernel
/// never learns the MTU, so the packet process must fragment such packets itself.
fn oversized_packets_cross_a_path_with_a_low_mtu() {
    for family in [Family::V4, Family::V6] {
        let mut testbed = Testbed::new(family);
        testbed.install(1, Suite::Aes256Gcm);
        testbed.sh(1, "ip link set up0 mtu 1320");
        let path = Mtu::new(1320).unwrap().inside_esp(family == Family::V6);
        for node in 0..2 {
            testbed.nodes[node].vtep.set_path_mtus([(number(1 - node), path)].into());
            // Raise the TAP's MTU so that oversized packets reach the packet process. On a real
            // node, the BPF programs redirect them to the TAP regardless of its MTU.
            testbed.sh(node, "ip link set mesh-vtep mtu 65500");
        }
        let ping = |size: usize| {
            testbed.ping(0, 1, &["-W", "2", "-M", "do", "-s", &(size - 28).to_string()]);
        };
        let reassembled = |testbed: &Testbed| {
            let counters = testbed.sh(1, "nstat -asz IpReasmOKs Ip6ReasmOKs");
            counters.split_whitespace().filter_map(|it| it.parse::<u64>().ok()).sum::<u64>()
        };
        ping(path.get() as usize);
        assert_eq!(reassembled(&testbed), 0);
        ping(path.get() as usize + 1);
        ping(INNER_MAX - 14);
        assert_eq!(reassembled(&testbed), 2);

        let receiver = inside(&testbed.nodes[1].netns, || UdpSocket::bind("10.77.0.2:9")).unwrap();
        receiver.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        let sender = inside(&testbed.nodes[0].netns, || UdpSocket::bind("10.77.0.1:0")).unwrap();
        let (sizes, mut buffer) = ([100_usize, 101, 3000, 102, 1300, 1301, 103], [0_u8; 3000]);
        // While the packet process is stopped, the frames queue up in the TAP, so it later reads
        // them as one batch.
        testbed.signal(0, "-STOP");
        for size in sizes {
            sender.send_to(&buffer[..size], "10.77.0.2:9").unwrap();
        }
        testbed.signal(0, "-CONT");
        assert_eq!(sizes.map(|_| receiver.recv(&mut buffer).unwrap()), sizes);

        // Each full-sized segment exceeds the path MTU. Those of GSO frames must be shortened.
        testbed.use_inner_ipv6();
        testbed.iperf(&["-n", "2M", "-M", "1220"]);
        assert!(reassembled(&testbed) < 100);

        // Single segments must be fragmented.
        testbed.sh(0, "ip link set mesh-vtep gso_max_segs 1");
        testbed.iperf(&["-n", "2M", "-M", "1220"]);
        assert!(reassembled(&testbed) > 100);
        testbed.assert_no_drops();
    }
}

/// A flow must stay on one TAP queue, whichever queue its replies arrive on, or its packets would
/// be reordered. This must also hold for a TAP that an earlier version created.
fn a_flow_keeps_its_queue() {
    let mut testbed = Testbed::new(Family::V4);
    testbed.install(1, Suite::Aes256Gcm);
    testbed.cross_queues(1);
    for round in 0..4 {
        if round == 2 {
            for node in 0..2 {
                testbed.remove_steering(node);
                testbed.reopen(node, std::env::current_exe().unwrap());
            }
        }
        let before = testbed.nodes[0].vtep.sent();
        testbed.iperf(&["-n", "50M"]);
        let after = testbed.nodes[0].vtep.sent();
        let sent = after.iter().map(|(id, sent)| sent - before.get(id).unwrap_or(&0));
        let (most, all) = (sent.clone().max().unwrap(), sent.sum::<u64>());
        println!("{most} of {all} packets by one queue");
        // The transfer is one flow, so almost all packets must use the same TAP queue. A few may
        // use the other queue, because iperf3's control connection is a separate flow.
        assert!(all > 30_000 && all - most < 100);
    }
}

/// The kernel refuses UDP GSO on a link without checksum offload, so the packet process must send
/// the segments singly.
fn a_link_without_checksum_offload() {
    let testbed = Testbed::new(Family::V4);
    testbed.install(1, Suite::Aes256Gcm);
    testbed.disable_checksum_offload(0);
    let bits = testbed.iperf(&["-t", "1"]);
    speed::target(bits > 1e8, format_args!("without checksums of the link: {bits:.0} bit/s"));
    assert!(bits > 0.0);
    testbed.assert_no_drops();
}

fn a_killed_process_is_replaced() {
    let testbed = Testbed::new(Family::V4);
    testbed.install(1, Suite::Aes256Gcm);
    let flood = testbed.ping_in_background(0, &["-c", "1000", "-i", "0.002", "-W", "1"]);
    for _ in 0..5 {
        std::thread::sleep(Duration::from_millis(200));
        let restarts = testbed.nodes[1].vtep.stats().restarts;
        testbed.signal(1, "-KILL");
        let deadline = Instant::now() + Duration::from_secs(3);
        while testbed.nodes[1].vtep.stats().restarts == restarts {
            assert!(Instant::now() < deadline, "nobody replaced it");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
    let lost = flood.lost();
    println!("{lost} of 1000 pings were lost over 5 kills");
    assert!(lost <= 5 * 25, "{lost} lost: more than 50 ms each");
    testbed.assert_no_drops();
}

/// If the packet process hangs, `install` must wait until it is replaced and the new process has
/// the new keys.
fn a_hung_process_is_replaced() {
    let testbed = Testbed::new(Family::V4);
    testbed.install(1, Suite::Aes256Gcm);
    let before = testbed.pid(1);
    testbed.signal(1, "-STOP");

    // The other threads keep answering until the one that got the signal has had its turn.
    let is_running = |state: &str| !state.starts_with('T');
    while run("ps", &["-L", "-o", "state=", "-p", &before]).lines().any(is_running) {
        std::thread::yield_now();
    }

    testbed.install(2, Suite::Aes256Gcm);
    assert_ne!(testbed.pid(1), before);
    testbed.ping(0, 3, &["-W", "2"]);
    // It is also replaced if nothing is installed.
    testbed.signal(1, "-STOP");
    testbed.ping(0, 1, &["-W", "20"]);
}

/// Such a change travels without the tables, and a daemon that starts later must find it too.
fn endpoints_change_alone() {
    let mut testbed = Testbed::new(Family::V4);
    testbed.install(1, Suite::Aes256Gcm);
    let (pid, whole) = (testbed.pid(0), testbed.nodes[0].vtep.tables().unwrap());
    let mut without_peer = whole.clone();
    without_peer.endpoints.pop();
    testbed.nodes[0].vtep.install(&without_peer).unwrap();
    assert_eq!(testbed.ping_in_background(0, &["-c", "1", "-W", "0.2"]).lost(), 1);
    testbed.reopen(0, std::env::current_exe().unwrap());
    assert_eq!(testbed.nodes[0].vtep.tables(), Some(without_peer));
    testbed.nodes[0].vtep.install(&whole).unwrap();
    testbed.ping(0, 1, &["-W", "5"]);
    assert_eq!(testbed.pid(0), pid);
}

fn an_upgrade_takes_over() {
    let mut testbed = Testbed::new(Family::V4);
    testbed.install(1, Suite::Aes256Gcm);
    let own = std::env::current_exe().unwrap();
    let before = testbed.pid(1);
    testbed.reopen(1, own.clone());
    assert_eq!(testbed.pid(1), before, "the same program goes on");

    let upgraded = std::env::temp_dir().join(format!("mvt-upgraded-{}", std::process::id()));
    std::fs::copy(own, &upgraded).unwrap();
    let flood = testbed.ping_in_background(0, &["-c", "500", "-i", "0.002", "-W", "1"]);
    std::thread::sleep(Duration::from_millis(200));
    testbed.reopen(1, upgraded.clone());
    let after = testbed.pid(1);
    let runs = std::fs::read_link(format!("/proc/{after}/exe")).unwrap();
    std::fs::remove_file(&upgraded).unwrap();
    assert_eq!(runs, upgraded);
    let lost = flood.lost();
    println!("{lost} of 500 pings were lost over an upgrade");
    assert!(lost <= 25, "{lost} lost: more than 50 ms");
    testbed.assert_no_drops();
}

/// A packet process whose control socket is gone must be ended. Otherwise it would share the TAP
/// and the port with its replacement, and take half the packets.
fn an_unreachable_process_is_replaced() {
    let mut testbed = Testbed::new(Family::V4);
    testbed.install(1, Suite::Aes256Gcm);
    let before = testbed.pid(1);
    testbed.remove_dir(1);
    testbed.reopen(1, std::env::current_exe().unwrap());
    assert_ne!(testbed.pid(1), before);
    testbed.address(1);
    testbed.install(2, Suite::Aes256Gcm);
    testbed.ping(0, 20, &["-W", "2"]);
    testbed.ping(1, 20, &["-W", "2"]);
}

fn rotation_loses_nothing() {
    let testbed = Testbed::new(Family::V4);
    testbed.install(1, Suite::Aes256Gcm);
    let flood = testbed.ping_in_background(0, &["-c", "1500", "-i", "0.002", "-W", "1"]);

    // A rotation retires the last keys but one, so their packets must have arrived by then.
    for generation in 2..30 {
        testbed.install(generation, Suite::Aes256Gcm);
        wait_for_replies(&testbed, 50 * generation);
    }

    // `ping` gives its last replies only two round trips, and the kernel counts late ones too.
    flood.lost();
    wait_for_replies(&testbed, 1500);
}

/// Waits until node 0 has so many replies, and those to all requests that it has sent by now.
fn wait_for_replies(testbed: &Testbed, at_least: u64) {
    let count = |name: &str| -> u64 {
        let script = format!("nstat -asz {name} | awk '$1 == \"{name}\" {{ print $2 }}'");
        testbed.sh(0, &script).trim().parse().unwrap()
    };
    let expected = count("IcmpOutEchos").max(at_least);
    let deadline = Instant::now() + Duration::from_secs(20);

    while count("IcmpInEchoReps") < expected {
        let stats = [0, 1].map(|node| testbed.nodes[node].vtep.stats());
        assert!(Instant::now() < deadline, "fewer than {expected} replies: {stats:#?}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Packets carry only the low 32 bits of their sequence number. Traffic must continue when those
/// bits wrap around.
fn numbers_cross_32_bits() {
    let testbed = Testbed::new(Family::V4);
    testbed.install(1, Suite::Aes256Gcm);
    testbed.continue_after((1 << 32) - 1000);
    let flood = testbed.ping_in_background(0, &["-c", "2000", "-i", "0.001", "-W", "1"]);
    assert_eq!(flood.lost(), 0);
    assert!(testbed.nodes.iter().all(|node| node.vtep.sent().values().any(|sent| *sent > 1 << 32)));
    testbed.assert_no_drops();
}

/// Once the sequence numbers are used up, packets are dropped until new keys arrive. No packet is
/// encrypted with a number beyond the limit.
fn numbers_end() {
    let testbed = Testbed::new(Family::V4);
    testbed.install(1, Suite::Aes256Gcm);
    testbed.continue_after(SEQUENCE_MAX - 100);
    let flood = testbed.ping_in_background(0, &["-c", "200", "-i", "0.002", "-W", "1"]);
    let lost = flood.lost();
    let [from, to] = [0, 1].map(|node| testbed.nodes[node].vtep.stats());
    let (encrypted, decrypted) = (
        from.peers.values().map(|peer| peer.tx_packets).sum::<u64>(),
        to.peers.values().map(|peer| peer.rx_packets).sum::<u64>(),
    );
    assert!((90..=100).contains(&encrypted) && decrypted == encrypted, "{encrypted}, {decrypted}");
    let exhausted = |(reason, count): &(&str, u64)| *count > 0 && *reason == "esp_exhausted";
    let drops: Vec<_> = from.drops.into_iter().filter(|(_, count)| *count > 0).collect();
    assert!(drops.iter().all(exhausted) && lost == 200 - encrypted, "{lost} lost: {drops:?}");
    testbed.install(2, Suite::Aes256Gcm);
    testbed.ping(0, 20, &["-W", "2"]);
}

/// The link's FIFO could hold seconds of packets. Its backlog shows how much it does hold, however
/// busy the machine is.
fn a_slow_link_keeps_a_short_queue() {
    for (mbits, queues, longest_ms) in [(100, 2, 80.0), (10, 2, 250.0), (100, 16, 120.0)] {
        let testbed = Testbed::with_queues(Family::V4, queues);
        testbed.install(1, Suite::Aes256Gcm);
        outer::accept_variation(&testbed);
        testbed.use_wire();
        testbed
            .sh(0, &format!("tc qdisc add dev up0 root tbf rate {mbits}mbit burst 32k limit 30m"));

        let (bits, backlog) = std::thread::scope(|scope| {
            let backlog = scope.spawn(|| mean_backlog(&testbed));
            let bits = testbed.iperf(&["-t", "3", "-P", &(2 * queues).to_string(), "-C", "cubic"]);
            (bits, backlog.join().unwrap())
        });

        let link_bits = f64::from(mbits) * 1e6;
        let queue_ms = backlog * 8.0 / link_bits * 1000.0;
        let figure = format_args!("{mbits} Mbit/s: {bits:.0} bit/s pass, {queue_ms:.0} ms queue");
        speed::target(bits > 0.7 * link_bits, figure);
        assert!(bits > 0.0 && queue_ms < longest_ms, "{figure}");

        // A ping turns on the timestamps of all received packets, merged ones included.
        std::thread::scope(|scope| {
            scope.spawn(|| testbed.sh(0, "ping -q -w 1 192.0.2.2"));
            testbed.iperf(&["-t", "1", "-R"]);
        });
        assert!(testbed.nodes[0].vtep.stats().peers.values().all(|it| it.auth_drops == 0));
    }
}

/// Samples the queue of the first node's link for about three seconds, and returns its mean bytes.
fn mean_backlog(testbed: &Testbed) -> f64 {
    let samples = "for _ in $(seq 50); do tc -s -j qdisc show dev up0 root; sleep 0.05; done";
    let mean = r#"grep -o '"backlog":[0-9]*' | awk -F: '{ sum += $2 } END { print sum / NR }'"#;
    testbed.sh(0, &format!("{samples} | {mean}")).trim().parse().unwrap()
}

//! The outer headers that vary: a source port for each queue, and the type of service.

use std::{
    net::UdpSocket,
    thread,
    time::{Duration, Instant},
};

use mesh_esp::{
    Suite,
    keys::{Abilities, BackendKind},
};

use crate::testbed::{Family, Testbed, inside, number};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Makes node 0 believe that its peer accepts outer headers that vary.
pub(crate) fn accept_variation(testbed: &Testbed) {
    let vtep = &testbed.nodes[0].vtep;
    let mut tables = vtep.tables().unwrap();
    let backend = BackendKind::User;
    tables.peers[0].made.peer =
        Some(Abilities { backend, aes: true, queues: 2, accepts_variation: true });
    vtep.install(&tables).unwrap();
}

/// Replaces the rules that node 1 applies to the packets that arrive, both outer and inner ones.
fn filter(testbed: &Testbed, rules: &str) {
    let chain = format!("chain c {{ type filter hook prerouting priority -400; {rules}; }}");
    testbed.sh(1, &format!("nft 'flush ruleset; table inet t {{ {chain}; }}'"));
}

/// The packets that each `counter` of [`filter`] has seen.
fn counted(testbed: &Testbed) -> Vec<u64> {
    let rules = testbed.sh(1, "nft list ruleset");
    let counts = rules.split("counter packets ").skip(1);
    counts.map(|rest| rest.split(' ').next().unwrap().parse().unwrap()).collect()
}

/// Flows from node 0 to node 1.
struct Flows {
    senders: Vec<UdpSocket>,
    receiver: UdpSocket,
}

impl Flows {
    /// So many flows that each of four queues gets one.
    const COUNT: usize = 64;

    fn open(testbed: &Testbed) -> Self {
        let receiver = inside(&testbed.nodes[1].netns, || UdpSocket::bind("10.77.0.2:9")).unwrap();
        // Only a connected socket gives its packets the hash by which the TAP chooses a queue.
        let open = |_| {
            let socket = UdpSocket::bind("10.77.0.1:0").unwrap();
            socket.connect("10.77.0.2:9").unwrap();
            socket
        };
        let senders = inside(&testbed.nodes[0].netns, || (0..Self::COUNT).map(open).collect());
        Self { senders, receiver }
    }

    /// Sends a datagram of each flow, and returns whether all arrive without such a pause.
    fn pass(&self, pause: Duration) -> bool {
        self.receiver.set_read_timeout(Some(pause)).unwrap();
        for sender in &self.senders {
            sender.send(b"x").unwrap();
        }
        self.senders.iter().all(|_| self.receiver.recv(&mut [0; 1]).is_ok())
    }

    /// Sends until all flows pass, with just these ports in use.
    fn wait_for_ports(&self, testbed: &Testbed, expected: &[u16]) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let ports = testbed.nodes[0].vtep.source_ports().remove(&number(1)).unwrap();
            let in_use: Vec<_> = ports.iter().filter(|it| it.in_use).map(|it| it.port).collect();
            if self.pass(Duration::from_millis(200)) && in_use == expected {
                return;
            }
            assert!(Instant::now() < deadline, "expected {expected:?}: {ports:?}");
            thread::sleep(Duration::from_millis(10));
        }
    }
}

pub(crate) fn flows_spread_over_proven_ports() {
    const ALL: [u16; 4] = [4500, 4501, 4502, 4503];
    let each_port = ALL.map(|port| format!("udp sport {port} counter")).join("; ");
    for family in [Family::V4, Family::V6] {
        let testbed = Testbed::with_queues(family, 4);
        testbed.install(1, Suite::Aes256Gcm);
        let flows = Flows::open(&testbed);
        filter(&testbed, &each_port);
        assert!(flows.pass(TIMEOUT));
        assert_eq!(
            counted(&testbed)[1..],
            [0; 3],
            "a peer that accepts no variation sees one port"
        );

        accept_variation(&testbed);
        flows.wait_for_ports(&testbed, &ALL);
        assert!(flows.pass(TIMEOUT));
        let ports = testbed.nodes[0].vtep.source_ports().remove(&number(1)).unwrap();
        assert!(ports.iter().all(|port| port.packets > 0), "{ports:?}");
        assert!(counted(&testbed).iter().all(|packets| *packets > 1));
        // These ports receive nothing, so a peer that followed one of them would not be heard.
        testbed.ping(1, 1, &["-W", "5"]);
        testbed.iperf(&["-P", "8", "-n", "20M"]);
        assert_eq!(testbed.nodes[1].vtep.stats().peers[&number(0)].replay_drops, 0);

        filter(&testbed, "udp sport 4502 drop; udp sport 4503 udp sport set 9999");
        flows.wait_for_ports(&testbed, &ALL[..2]);
        filter(&testbed, &each_port);
        flows.wait_for_ports(&testbed, &ALL);
    }
}

pub(crate) fn ecn_and_dscp_cross_the_tunnel() {
    // nft 1.0.6 ignores `ip6 ecn set`, so the first two bytes of the header are written whole.
    let families =
        [(Family::V4, "ip", "ip ecn set ce"), (Family::V6, "ip6", "@nh,0,16 set 0x6030")];
    for (family, ip, mark) in families {
        let testbed = Testbed::with_queues(family, 1);
        testbed.install(1, Suite::Aes256Gcm);
        testbed.use_wire();
        let congest = format!(
            "udp dport 4500 {ip} dscp ef counter; udp dport 4500 {ip} ecn ect0 {mark}; \
             iifname mesh-vtep ip ecn ce ip dscp ef counter"
        );
        // Returns the outer packets with the DSCP, and the inner ones with a congestion mark.
        let send = || {
            filter(&testbed, &congest);
            testbed.ping(0, 1, &["-W", "5", "-Q", "0xba"]);
            counted(&testbed)
        };
        assert_eq!(send(), [0, 0], "the peer may lose the mark");
        accept_variation(&testbed);
        assert_eq!(send(), [0, 1]);
        testbed.nodes[0].vtep.copy_dscp(true);
        assert_eq!(send(), [1, 1]);

        filter(&testbed, &format!("udp dport 4500 {mark}"));
        testbed.sh(0, "! ping -c 1 -W 0.2 10.77.0.2");
        assert!(testbed.nodes[1].vtep.stats().drops.contains(&("congested", 1)));
    }
}

//! Tests nodes on which IPVS balances published ports. The virtual machines have IPVS. On a kernel
//! without it, the tests check that the BPF programs take over.

use std::{collections::BTreeMap, fs, path::Path};

use mesh_linux::{Balancer, netns};
use mesh_net_types::record::EndpointState;

use crate::{
    cluster::{CLIENT, Cluster, Mode, vtep},
    host::{eventually, in_vm, inside, ip, sh},
    net::{Connection, RequestLoop, Server, request_tcp, request_udp, udp, unique_port},
    wire,
};

const PORT: u16 = 8080;
const BACKENDS: [&str; 3] = ["a", "b", "c"];

/// Selects IPVS on these nodes. Returns whether the kernel has IPVS.
fn choose(cluster: &mut Cluster, nodes: &[u64]) -> bool {
    nodes.iter().for_each(|node| cluster.engine(*node).set_balancer(Balancer::Ipvs));
    cluster.settle();
    let has_ipvs = Path::new("/proc/net/ip_vs").exists();
    assert!(has_ipvs || !in_vm(), "the virtual machine has no IPVS");
    for node in nodes {
        let (balancer, reason) =
            cluster.on(*node, |engine| (engine.balancer(), engine.without_ipvs()));
        assert_eq!(balancer == Balancer::Ipvs, has_ipvs, "{reason:?}");
        assert_eq!(reason.is_some_and(|reason| reason.contains("modprobe ip_vs")), !has_ipvs);
        assert_eq!(has_netns_and_link(cluster, *node), (has_ipvs, has_ipvs));
    }
    has_ipvs
}

/// Returns whether the node's network namespace for IPVS exists, and whether the veth that leads
/// there does.
fn has_netns_and_link(cluster: &Cluster, node: u64) -> (bool, bool) {
    let links = ip(&format!("-n {} -o link", cluster.netns(&format!("n{node}"))));
    (Path::new("/run/netns").join(lb(cluster, node)).exists(), links.contains(" mesh-lb@"))
}

fn lb(cluster: &Cluster, node: u64) -> String {
    cluster.netns(&format!("n{node}-lb"))
}

fn ipvsadm(netns: &str, args: &str) -> String {
    ip(&format!("netns exec {netns} ipvsadm {args}"))
}

/// Returns the lines that `ipvsadm -Ln` prints for the published port, split into words. The first
/// line is the virtual service, and the rest are its backends.
fn listed(cluster: &Cluster, node: u64, options: &str) -> Vec<Vec<String>> {
    let text = ipvsadm(&lb(cluster, node), &format!("-Ln -t {}:{PORT} {options}", vtep(node)));
    let lines = text.lines().skip(2);
    lines.map(|line| line.split_whitespace().map(str::to_owned).collect()).collect()
}

/// Like [`listed`], without the connection counts.
fn table(cluster: &Cluster, node: u64) -> Vec<String> {
    listed(cluster, node, "").iter().map(|words| words[..words.len().min(4)].join(" ")).collect()
}

/// Maps each client TCP port to the backend that IPVS chose. Tests use this instead of IPVS's
/// counters, which lag by seconds.
fn picked(cluster: &Cluster, node: u64) -> BTreeMap<u16, &'static str> {
    let read = || fs::read_to_string("/proc/thread-self/net/ip_vs_conn").unwrap();
    let flow = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let ["TCP", _, port, _, _, backend, ..] = words[..] else { return None };
        // The last byte of the address identifies the backend: 10.255.0.1 is `a`, and so on.
        let backend = usize::from_str_radix(backend, 16).unwrap() % 256 - 1;
        Some((u16::from_str_radix(port, 16).unwrap(), BACKENDS[backend]))
    };
    inside(&lb(cluster, node), read).lines().filter_map(flow).collect()
}

/// Runs all scenarios of the module `wire` in a cluster where two nodes balance with IPVS and one
/// with eBPF.
#[test]
fn the_wire_is_the_same() {
    let modes = [Mode::default(), Mode::default(), Mode { clsact: true, ..Mode::default() }];
    let mut cluster = Cluster::new("ipvs-wire", &modes);
    if choose(&mut cluster, &[1, 3]) {
        wire::run_scenarios(&mut cluster, false);
        assert!(!picked(&cluster, 1).is_empty() && !picked(&cluster, 3).is_empty());
    }
}

/// Runs the IPVS scenarios with three backends: `a` on node 1, and `b` and `c` on node 2.
#[test]
fn it_balances_heals_and_is_removed() {
    let mut cluster = Cluster::new("ipvs", &[Mode::default(); 2]);
    let has_ipvs = choose(&mut cluster, &[1, 2]);
    // Node 1 learns of the tasks one by one in descending id order, and node 2 of all at once.
    // Their IPVS tables must still end up in the same order.
    for (task, on, id) in [("c", 2, 3), ("b", 2, 2), ("a", 1, 1)] {
        cluster.add_task(task, on, id, true);
        cluster.round(1);
    }
    cluster.settle();
    let _servers = BACKENDS.map(|task| Server::start(task, &cluster.netns(task), 80));
    let (client, host) = (cluster.netns("client"), cluster.netns("n1"));
    // These two connections must survive all the following steps.
    let open = [1, 2].map(|node| Connection::open(&client, vtep(node), PORT).unwrap());
    if has_ipvs {
        ipvsadm(&host, "-A -t 192.0.2.11:8080 -s wlc");
        let foreign = || ipvsadm(&host, "-Sn") + &ipvsadm(&host, "-L --timeout");
        let before = foreign();
        for scenario in [listing, agreement, schedulers, healing, restart, switch_balancer] {
            scenario(&mut cluster);
        }
        assert_eq!(foreign(), before);
    }
    for connection in open {
        connection.exchange(100_000).unwrap();
    }
    let name = lb(&cluster, 2);
    cluster.tear_down_last(|report| {
        assert!(report.is_converged(), "{:#?}", report.failures);
        assert!(!ip("-o link").contains("mesh-lb"));
    });
    assert!(!Path::new("/run/netns").join(name).exists());
}

fn listing(cluster: &mut Cluster) {
    let expected = [
        "TCP 192.0.2.11:8080 mh (mh-fallback,mh-port)",
        "-> 10.255.0.1:80 Route 1",
        "-> 10.255.0.2:80 Route 1",
        "-> 10.255.0.3:80 Route 1",
    ];
    assert_eq!(table(cluster, 1), expected);
    assert!(ipvsadm(&lb(cluster, 1), "-L --timeout").contains(": 1800 120 300"));
    assert_eq!(cluster.round(1).applied, [""; 0]);
}

/// Both nodes must choose the same backend for a flow, even if one rebuilt its IPVS table while a
/// backend was draining.
fn agreement(cluster: &mut Cluster) {
    let client = cluster.netns("client");
    cluster.set_state("b", EndpointState::Draining);
    cluster.settle();
    assert_eq!(table(cluster, 1)[2], "-> 10.255.0.2:80 Route 0");
    ipvsadm(&lb(cluster, 2), "-C");
    cluster.round(2);
    for _ in 0..24 {
        let own = unique_port();
        let at =
            |node| Connection::open_from(&client, own, vtep(node), PORT).unwrap().answer.server;
        let (one, other) = (at(1), at(2));
        assert!(one == other && one != "b", "{one} and {other} for port {own}");
    }
    // IPVS's hash table depends on the order in which the backends were added. So the two nodes
    // choose the same backends only if they list them in the same order.
    let order =
        |node| listed(cluster, node, "--nosort").into_iter().skip(1).map(|it| it[1].clone());
    assert!(order(1).eq(order(2)));
    cluster.set_state("b", EndpointState::Ready);
    cluster.settle();
}

fn schedulers(cluster: &mut Cluster) {
    let client = cluster.netns("client");
    // Opens `count` connections, keeps them open, and returns each backend's share.
    let mut shares = |name: &str, weights: &str, count: usize| {
        cluster.label(&[("mesh.lb", name), ("mesh.lb-weight", weights)]);
        let report = cluster.round(1);
        assert_eq!(report.healed, 0, "{:?}", report.applied);
        assert_eq!(listed(cluster, 1, "")[0][2], name);
        let open = (0..count).map(|_| Connection::open(&client, vtep(1), PORT).unwrap());
        let open: Vec<Connection> = open.collect();
        let picked = picked(cluster, 1);
        let mut shares = BTreeMap::from(BACKENDS.map(|task| (task, 0)));
        for Connection { answer, .. } in &open {
            assert_eq!((answer.client, answer.client.ip()), (answer.own, CLIENT.into()));
            assert_eq!(picked[&answer.own.port()], answer.server, "{name}");
            *shares.get_mut(answer.server.as_str()).unwrap() += 1;
        }
        (shares.into_values().collect::<Vec<usize>>(), open)
    };
    assert_eq!(shares("rr", "1", 6).0, [2, 2, 2]);
    assert_eq!(shares("wrr", "1,a=4", 12).0, [8, 2, 2]);
    let (by_source, _open) = shares("sh", "1", 8);
    let busy = by_source.iter().position(|share| *share == 8).expect("one backend has them all");
    assert_eq!(shares("wlc", "1", 4).0[busy], 0);
    assert!(shares("mh", "1", 40).0.iter().all(|share| *share > 0));
    cluster.settle();
}

fn healing(cluster: &mut Cluster) {
    let (client, node, lb) = (cluster.netns("client"), cluster.netns("n1"), lb(cluster, 1));
    let (adm, web) = (format!("ip netns exec {lb} ipvsadm"), "-t 192.0.2.11:8080");
    let before = table(cluster, 1);
    for damage in [
        format!("{adm} -C"),
        format!("{adm} -e {web} -r 10.255.0.2:80 -m -w 7"),
        format!("{adm} -E {web} -s rr -p 60; {adm} -A -t 192.0.2.11:99; {adm} --set 9 9 9"),
        format!("ip netns exec {lb} sysctl -qw net.ipv4.vs.sloppy_tcp=0"),
        format!("ip -n {lb} link set mesh0 down; ip -n {lb} addr flush dev lo"),
        format!("ip -n {node} link set mesh-lb down"),
        format!("ip -n {node} link delete mesh-lb"),
        format!("ip netns delete {lb}"),
    ] {
        sh(&format!("set -e; {damage}"));
        assert!(cluster.round(1).healed > 0, "{damage}");
        assert_eq!(cluster.round(1).applied, [""; 0], "{damage}");
        assert_eq!(table(cluster, 1), before, "{damage}");
        goes_through_ipvs(cluster, &client, 1);
    }
}

fn goes_through_ipvs(cluster: &Cluster, client: &str, node: u64) {
    let answer = request_tcp(client, vtep(node), PORT);
    assert_eq!(answer.client.ip(), CLIENT);
    assert_eq!(picked(cluster, node)[&answer.own.port()], answer.server);
    assert_eq!(request_udp(client, vtep(node), PORT).client.ip(), CLIENT);
}

/// A restarted daemon finds IPVS already correct, and loses no packet.
fn restart(cluster: &mut Cluster) {
    let requests = RequestLoop::start(udp(&cluster.netns("client"), vtep(1), PORT));
    cluster.restart(1);
    cluster.engine(1).set_balancer(Balancer::Ipvs);
    let mut applied = cluster.round(1).applied;
    // The restart must change nothing in the kernel, except for the BPF programs and the nftables
    // table, which every restart replaces.
    applied.retain(|what| !what.contains("program") && !what.contains("nft table"));
    assert_eq!(applied, [""; 0]);
    assert!(requests.stop() > 0);
}

/// Switches the balancer to eBPF and back to IPVS. In between, the test creates a foreign network
/// namespace with the name of the node's IPVS namespace. The data plane must leave it alone, and
/// use IPVS again only once it is removed.
fn switch_balancer(cluster: &mut Cluster) {
    let (client, lb) = (cluster.netns("client"), lb(cluster, 1));
    cluster.engine(1).set_balancer(Balancer::Ebpf);
    cluster.round(1);
    assert_eq!(has_netns_and_link(cluster, 1), (false, false));
    netns::create(&lb).unwrap();
    cluster.engine(1).set_balancer(Balancer::Ipvs);
    cluster.round(1);
    let reason = cluster.on(1, |engine| engine.without_ipvs());
    assert!(reason.is_some_and(|reason| reason.contains("does not belong to this node")));
    assert_eq!(
        (has_netns_and_link(cluster, 1), ipvsadm(&lb, "-Sn")),
        ((true, false), String::new())
    );
    request_tcp(&client, vtep(1), PORT);
    netns::remove(&lb).unwrap();
    eventually("IPVS takes over", || {
        cluster.round(1);
        cluster.on(1, |engine| engine.balancer()) == Balancer::Ipvs
    });
    goes_through_ipvs(cluster, &client, 1);
}

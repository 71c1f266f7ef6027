//! Outgoing addresses. The lab's client is a partner that admits only those. m1, w1 and w2 share
//! the link of the floating ones, and w3 is behind the router.

use std::{
    net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::{
    DaemonSignal, Impairment, Lab,
    topology::{CLIENT, CLIENT6, ROUTER, ROUTER6},
};

use super::{
    FIRST, FIRST6,
    half_faults::{Repair, on_switch, patient_router, sh},
    holder, holders, nodes,
    routed::{meshctl, wait_status},
    set_pool, wait_service,
};
use crate::{
    cases::{
        group,
        restart::netns,
        stale_flows::{FLUSH, Repairer, check_connections_outlast_a_reload},
    },
    cluster::{Cluster, SOON, WHOAMI, eventually, promptly},
    dialer::{Connection, Dialer},
};

group!("outgoing": the_first_and_the_last_packet_have_the_address,
    no_fragment_leaves_untranslated, an_address_is_shared_with_a_published_port,
    a_nodes_own_address_serves_chosen_ranges, connections_outlast_a_reload_on_the_holder,
    old_tasks_keep_their_source_until_they_are_replaced, an_update_waits_for_a_stopped_holder,
    the_address_leaves_a_drained_or_half_dead_holder, a_lossy_standby_ends_no_connection,
    without_a_router_a_deaf_standby_ends_no_connection, the_only_node_on_a_dead_link_reports_it,
    a_claim_on_a_dead_idle_link_is_reported_across_restarts,
    of_two_nodes_the_one_that_can_send_has_the_address, the_side_with_the_quorum_keeps_the_router,
    a_replaced_task_keeps_its_connections_after_the_repair, a_crash_fails_over_without_a_quorum);

const PARTNER: [IpAddr; 2] = [IpAddr::V4(CLIENT), IpAddr::V6(CLIENT6)];
const FLOATING: [IpAddr; 2] = [IpAddr::V4(FIRST), IpAddr::V6(FIRST6)];
const ON_W3: &str = "--constraint node.hostname==w3";

/// The firewall in front of the partner's echo port.
struct Firewall<'a>(Repair<'a>);

impl<'a> Firewall<'a> {
    fn admit(c: &'a Cluster, [source, source6]: [IpAddr; 2]) -> Result<Self> {
        let table = format!(
            "table inet partner {{
                counter others {{ }}
                counter datagrams {{ }}
                chain input {{
                    type filter hook prerouting priority 0;
                    meta l4proto != {{ tcp, udp }} accept
                    th dport 7 ip saddr != {source} counter name others drop
                    th dport 7 ip6 saddr != {source6} counter name others drop
                    udp dport 7 counter name datagrams
                }}
            }}"
        );
        c.on("client", &["nft", &table])?.ok()?;
        Ok(Self(Repair(c, "client", "nft delete table inet partner".into())))
    }

    fn has_counted(&self, counter: &str, packets: usize) -> Result<()> {
        let listed = sh(self.0.0, "client", &format!("nft list counter inet partner {counter}"))?;
        ensure!(listed.contains(&format!("packets {packets} ")), "not {packets}: {listed}");
        Ok(())
    }
}

fn label([source, source6]: [IpAddr; 2]) -> String {
    format!("mesh.egress={source},{source6}")
}

/// Starts the service `billing` with the floating addresses.
fn start<'a>(c: &'a Cluster, options: &str) -> Result<Firewall<'a>> {
    set_pool(c)?;
    let firewall = Firewall::admit(c, FLOATING)?;
    c.service(&format!("--name billing --label {} {options}", label(FLOATING)), WHOAMI)?;
    Ok(firewall)
}

/// The paths to the partner from a service's task on a node, IPv4 first.
fn dialers(c: &Cluster, service: &str, node: &str) -> Result<[Dialer; 2]> {
    let task = c.running(service)?.into_iter().find(|task| task.node == node);
    let from = netns(c, &task.with_context(|| format!("no task on {node}"))?)?;
    Ok(PARTNER.map(|partner| Dialer { from: from.clone(), to: SocketAddr::new(partner, 7) }))
}

fn wait_source(dialer: &Dialer, source: IpAddr) -> Result<Connection> {
    eventually(&format!("the source {source} on {dialer:?}"), SOON, || {
        let connection = dialer.connect()?;
        ensure!(connection.seen == source, "{connection:?}");
        Ok(connection)
    })
}

fn wait_sources(dialers: &[Dialer; 2], sources: [IpAddr; 2]) -> Result<Vec<Connection>> {
    dialers.iter().zip(sources).map(|(dialer, source)| wait_source(dialer, source)).collect()
}

fn wait_released(c: &Cluster) -> Result<()> {
    eventually("the address to go", SOON, || {
        let holders = holders(c, &nodes(c), FIRST.into())?;
        ensure!(holders.is_empty(), "{holders:?} have it");
        Ok(())
    })
}

fn the_first_and_the_last_packet_have_the_address(c: &Cluster) -> Result<()> {
    set_pool(c)?;
    let firewall = Firewall::admit(c, FLOATING)?;

    let send = format!("echo >/dev/udp/{CLIENT}/7; echo >/dev/udp/{CLIENT6}/7");
    let script = format!("{send}; trap 'sleep 1; {send}; exit' TERM; sleep infinity & wait");
    let options =
        format!("--name billing --mode global --stop-grace-period 9s --label {}", label(FLOATING));
    c.create(&Vec::from_iter(options.split(' ')), &["bash", "-c", &script])?;
    c.wait_running("billing", 4)?;

    for node in nodes(c) {
        for connection in wait_sources(&dialers(c, "billing", &node)?, FLOATING)? {
            connection.send(&[b'x'; 8000])?;
            connection.receives(&[b'x'; 8000], SOON)?;
        }
    }
    firewall.has_counted("datagrams", 8)?;

    let through = format!("tunnel to {}", holder(c, FIRST)?);
    wait_status(c, "outgoing for billing")?;
    let trace = meshctl(c, &format!("trace billing.w3 {CLIENT}:7"))?;
    let has_steps = trace.contains(&through) && trace.contains("delivered to billing.w3");
    ensure!(has_steps && trace.contains(&FIRST.to_string()), "{trace}");
    c.meshctl("m1", "swarm update --address-pool 192.0.2.120")?.refused(&["billing"])?;

    meshctl(c, "service rm billing")?;
    wait_released(c)?;
    firewall.has_counted("others", 0)?;
    firewall.has_counted("datagrams", 16)
}

fn connections_outlast_a_reload_on_the_holder(c: &Cluster) -> Result<()> {
    let _firewall = start(c, ON_W3)?;
    c.wait_running("billing", 1)?;
    let dialers = dialers(c, "billing", "w3")?;
    wait_sources(&dialers, FLOATING)?;

    for (Dialer { from, to }, source) in dialers.iter().zip(FLOATING) {
        let holder = holder(c, source)?;
        check_connections_outlast_a_reload(c, from, &[to.ip()], &holder, FLUSH, Repairer::Daemon)?;
    }
    Ok(())
}

/// The holder's conntrack reassembles a large IPv6 datagram, and its kernel makes new fragments.
fn no_fragment_leaves_untranslated(c: &Cluster) -> Result<()> {
    let firewall = start(c, "--mode global")?;
    let holder = holder(c, FIRST6)?;
    let senders = [dialers(c, "billing", &holder)?, dialers(c, "billing", "w3")?];

    let send_datagrams = || {
        senders.iter().try_for_each(|[_, dialer]| {
            let bind = || Ok(UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?);
            Lab::inside_netns(&dialer.from, bind)?.send_to(&[b'x'; 4000], dialer.to)?;
            anyhow::Ok(())
        })
    };
    let wait_translated =
        || senders.iter().try_for_each(|pair| wait_sources(pair, FLOATING).map(drop));

    wait_translated()?;
    send_datagrams()?;
    eventually("both datagrams to arrive", SOON, || firewall.has_counted("datagrams", 2))?;

    let dropped = c.counter(&holder, "egress_unchecked")?;

    // A flush does this to a packet that has passed the chains before these.
    c.lab.end_daemon(&holder, DaemonSignal::Kill)?;
    for chain in ["egress_translate", "postrouting", "egress_verify"] {
        sh(c, &holder, &format!("nft flush chain ip6 mesh {chain}"))?;
    }

    // The kernel reuses the fragments that it has received, except for a copy.
    let rule = format!("type filter hook forward priority 0; udp dport 7 dup to {ROUTER6};");
    sh(c, &holder, &format!("nft 'table ip6 mirror {{ chain copy {{ {rule} }}; }}'"))?;
    let _mirror = Repair(c, &holder, "nft delete table ip6 mirror".into());
    send_datagrams()?;

    c.lab.start(&holder)?;
    c.wait_node("m1", &holder, "Ready")?;
    wait_translated()?;
    firewall.has_counted("others", 0)?;
    ensure!(c.counter(&holder, "egress_unchecked")? > dropped, "no drop is counted");
    Ok(())
}

fn an_address_is_shared_with_a_published_port(c: &Cluster) -> Result<()> {
    let firewall = start(c, ON_W3)?;
    let billing = dialers(c, "billing", "w3")?;
    let open = wait_sources(&billing, FLOATING)?;

    let both_ways = format!("-p 443:7 --address {FIRST},{FIRST6} --label {}", label(FLOATING));
    c.service(&format!("--name shop {ON_W3} {both_ways}"), WHOAMI)?;
    for address in FLOATING {
        wait_service(&Dialer::outside(c, address, 443), "shop")?;
    }
    let shop = dialers(c, "shop", "w3")?;
    wait_sources(&shop, FLOATING)?;
    open.iter().try_for_each(Connection::echo)?;

    meshctl(c, "service update --allow-to none shop")?;
    eventually("the policy to apply", SOON, || {
        ensure!(shop[0].connect().is_err(), "the partner answers");
        Ok(())
    })?;

    meshctl(c, "service rm shop")?;
    wait_sources(&billing, FLOATING)?;
    firewall.has_counted("others", 0)
}

/// It needs only three nodes and no iperf3, so that it runs in the virtual machines.
pub(in crate::cases) fn a_limited_service_uses_its_address_both_ways(c: &Cluster) -> Result<()> {
    const DATA: &[u8] = &[b'x'; 50_000];

    let limit = "--label mesh.bandwidth=out=1mbit,in=2mbit";
    let firewall = start(c, &format!("--mode global -p 443:7 --address {FIRST} {limit}"))?;
    wait_service(&Dialer::outside(c, FLOATING[0], 443), "billing")?;

    for node in nodes(c) {
        let dialers = dialers(c, "billing", &node)?;
        for connection in wait_sources(&dialers, FLOATING)? {
            connection.send(DATA)?;
            connection.receives(DATA, SOON)?;
        }

        let show = format!("nsenter --net={} tc -s qdisc", dialers[0].from.display());
        let queues = sh(c, "m1", &show)?;
        let counters = queues.lines().skip_while(|line| !line.contains("rate 1Mbit")).nth(1);
        let has_delayed = counters.is_some_and(|line| !line.contains("overlimits 0 "));
        ensure!(has_delayed, "no packet waited on {node}: {queues}");
    }

    firewall.has_counted("others", 0)?;
    meshctl(c, "service rm billing")?;
    wait_released(c)
}

fn a_nodes_own_address_serves_chosen_ranges(c: &Cluster) -> Result<()> {
    let own: [IpAddr; 2] = ["192.0.2.21".parse()?, "2001:db8:1::21".parse()?];
    let update = |options: &str| c.meshctl("m1", &format!("service update {options} billing"));
    c.service(&format!("--name billing --update-monitor 1s {ON_W3}"), WHOAMI)?;

    let add_label = format!("--label-add {}", label(own));
    update(&add_label)?.refused(&["2001:db8:1::21 is neither"])?;
    meshctl(c, &format!("node update --label-add mesh.egress={} w1", own[1]))?;
    update(&add_label)?.ok()?;
    let billing = dialers(c, "billing", "w3")?;
    wait_sources(&billing, own)?;

    update("--label-add mesh.egress-to=203.0.113.0/24,2001:db8:2::/64")?.ok()?;
    wait_sources(&dialers(c, "billing", "w3")?, [c.lab.node("w3")?.address.into(), own[1]])?;
    meshctl(c, "service rollback billing")?;
    let billing = dialers(c, "billing", "w3")?;
    wait_sources(&billing, own)?;

    let firewall = Firewall::admit(c, own)?;
    c.lab.crash("w1")?;
    wait_status(c, "cannot move from node w1")?;
    ensure!(billing[0].connect().is_err(), "the partner answers");
    ensure!(c.counter("w3", "egress_no_holder")? > 0, "the drop has another reason");
    c.meshctl("m1", "node rm w1")?.refused(&["outgoing address", "billing"])?;

    c.lab.start("w1")?;
    wait_sources(&billing, own)?;
    update(&format!("--label-add mesh.egress={}", own[0]))?.ok()?;
    let replaced = dialers(c, "billing", "w3")?;
    wait_source(&replaced[0], own[0])?;
    eventually("IPv6 to be refused", SOON, || replaced[1].is_closed())?;
    firewall.has_counted("others", 0)
}

fn old_tasks_keep_their_source_until_they_are_replaced(c: &Cluster) -> Result<()> {
    set_pool(c)?;
    c.service(&format!("--name billing --replicas 2 --update-monitor 1s {ON_W3}"), WHOAMI)?;
    let own: IpAddr = c.lab.node("w3")?.address.into();
    let add = format!("--label-add {}", label(FLOATING));
    let changes = [(add.as_str(), own, FLOATING[0]), ("--label-rm mesh.egress", FLOATING[0], own)];

    let dialer = |slot: &str| -> Result<Dialer> {
        let task = c.running("billing")?.into_iter().find(|task| task.name == slot);
        let from = netns(c, &task.context("the slot is empty")?)?;
        Ok(Dialer { from, to: SocketAddr::new(PARTNER[0], 7) })
    };

    for (change, before, after) in changes {
        let old = dialer("billing.2")?;
        let open = wait_source(&old, before)?;

        meshctl(c, &format!("service update --detach --update-delay 1h {change} billing"))?;
        eventually("the first task to be replaced", SOON, || {
            ensure!(dialer("billing.1")?.connect()?.seen == after, "it has its former source");
            Ok(())
        })?;
        open.echo()?;
        ensure!(old.connect()?.seen == before, "{change} has reached the old task");

        // If it outlived its task, the node would reset it during a later case.
        drop(open);
        meshctl(c, "service update --update-delay 0s billing")?;
        ensure!(dialer("billing.2")?.connect()?.seen == after, "{change} is not complete");
    }
    wait_released(c)
}

fn an_update_waits_for_a_stopped_holder(c: &Cluster) -> Result<()> {
    meshctl(c, "node update --availability drain m1")?;
    let firewall = start(c, &format!("--update-parallelism 0 {ON_W3}"))?;
    let open = wait_sources(&dialers(c, "billing", "w3")?, FLOATING)?;
    let old = c.running("billing")?.into_iter().map(|task| task.id).collect();

    let stopped = holder(c, FIRST)?;
    c.lab.end_daemon(&stopped, DaemonSignal::Kill)?;
    meshctl(c, "service update --detach --force --replicas 2 billing")?;
    c.wait_disconnected("m1", &stopped)?;
    let reason = format!("its holder {stopped} has not confirmed");
    let waited = eventually("the new task to say why it waits", SOON, || {
        let tasks = c.tasks("billing")?;
        ensure!(tasks.iter().any(|task| task.error.contains(&reason)), "{tasks:?}");
        Ok(())
    });
    let echoed = open.iter().try_for_each(Connection::echo);
    let warned = wait_status(c, &format!("stays on node {stopped}"));

    c.lab.start(&stopped)?;
    meshctl(c, "node update --availability active m1")?;
    waited.and(echoed).and(warned)?;

    c.wait_replaced("billing", 2, &old, SOON)?;
    for dialer in dialers(c, "billing", "w3")? {
        dialer.connect()?;
    }
    firewall.has_counted("others", 0)
}

fn the_address_leaves_a_drained_or_half_dead_holder(c: &Cluster) -> Result<()> {
    let firewall = start(c, "--mode global")?;
    let billing = dialers(c, "billing", "w3")?;
    let open = wait_sources(&billing, FLOATING)?;

    let first = holder(c, FIRST)?;
    for node in [first.as_str(), "w3"] {
        c.lab.end_daemon(node, DaemonSignal::Kill)?;
        billing[0].connect()?;
        c.lab.start(node)?;
        c.wait_node("m1", node, "Ready")?;
        open.iter().try_for_each(Connection::echo)?;
    }

    meshctl(c, &format!("node update --availability drain {first}"))?;
    let second = holder(c, FIRST)?;
    ensure!(second != first, "the drained node has kept the address");
    wait_sources(&billing, FLOATING)?;
    meshctl(c, &format!("node update --availability active {first}"))?;

    let cut = c.lab.node(&second)?.address;
    let _cut = on_switch(c, &format!("ip saddr {cut} ip daddr 192.0.2.23 ip protocol udp drop"))?;
    wait_sources(&billing, FLOATING)?;
    firewall.has_counted("others", 0)
}

fn a_lossy_standby_ends_no_connection(c: &Cluster) -> Result<()> {
    const LOSSES: [(&str, Duration); 3] = [
        ("100%", Duration::from_secs(2)),
        ("0%", Duration::from_secs(2)),
        ("60%", Duration::from_secs(10)),
    ];

    let firewall = start(c, "--mode global")?;
    let open = wait_sources(&dialers(c, "billing", "w3")?, FLOATING)?;

    let both_holders = || anyhow::Ok([holder(c, FIRST)?, holder(c, FIRST6)?]);
    let holders = both_holders()?;
    let is_standby = |node: &&str| holders.iter().all(|holder| holder != node);
    let standby = ["w1", "w2", "m1"].into_iter().find(is_standby).context("no standby")?;

    let lasted = LOSSES.into_iter().try_for_each(|(share, duration)| {
        let loss = share.parse().map_err(anyhow::Error::msg)?;
        c.lab.impair(standby, Impairment { loss: Some(loss), ..Impairment::default() })?;

        keep_busy(&open, duration).with_context(|| format!("with {share} loss on {standby}"))
    });

    c.lab.clear(standby)?;
    c.wait_node("m1", standby, "Ready")?;
    lasted?;

    keep_busy(&open, Duration::from_secs(2)).context("after the repair")?;
    ensure!(both_holders()? == holders, "an address has left {holders:?}");
    firewall.has_counted("others", 0)
}

/// The standby misses the frames about the address, but still reaches the holder and the managers,
/// as it would by a second link.
fn without_a_router_a_deaf_standby_ends_no_connection(c: &Cluster) -> Result<()> {
    const ON_LINK: [&str; 3] = ["m1", "w1", "w2"];
    // Without a witness, a standby would claim after 4 s.
    const WATCH: Duration = Duration::from_secs(6);

    let _routes =
        ON_LINK.map(|node| hide_router(c, node)).into_iter().collect::<Result<Vec<_>>>()?;
    let firewall = start(c, "--mode global")?;
    let [billing, _] = dialers(c, "billing", "w3")?;
    let open = [wait_source(&billing, FLOATING[0])?];

    let first = holder(c, FIRST)?;
    let standby = if first == "w1" { "w2" } else { "w1" };
    let chain = format!(
        "chain in {{ type filter hook ingress device eth0 priority 0; \
         ether type 0x88b6 drop; arp saddr ip {FIRST} drop; }}"
    );
    sh(c, standby, &format!("nft 'table netdev deaf {{ {chain}; }}'"))?;
    let deafness = Repair(c, standby, "nft delete table netdev deaf".into());

    wait_status(c, &format!("{FIRST} (held by {first})"))?;
    keep_busy(&open, WATCH)?;

    c.lab.end_daemon(standby, DaemonSignal::Kill)?;
    c.lab.start(standby)?;
    c.wait_node("m1", standby, "Ready")?;
    keep_busy(&open, WATCH).context("after the standby's restart")?;

    drop(deafness);
    keep_busy(&open, WATCH / 2).context("after the repair")?;
    ensure!(holder(c, FIRST)? == first, "the address has left {first}");
    firewall.has_counted("others", 0)
}

const DEAD_LINK: &str = "on site, which may be dead";

/// A host's addresses on the link `site`.
fn on_site(host: u8) -> [IpAddr; 2] {
    [[192, 168, 50, host].into(), [0xfd00, 0x50, 0, 0, 0, 0, 0, host.into()].into()]
}

fn set_up_site(c: &Cluster, machine: &str, host: u8) -> Result<()> {
    let [own, own6] = on_site(host);
    let add = format!("ip address add {own}/24 dev site; ip address add {own6}/64 dev site nodad");

    sh(c, machine, &format!("{add}; ip link set site up")).map(drop)
}

/// Gives the partner, as host 2, a bridge `site` without a router. Its ports have the names of the
/// nodes.
fn add_site<'a>(c: &'a Cluster, nodes: &[&'a str]) -> Result<Vec<Repair<'a>>> {
    sh(c, "client", "ip link add site type bridge mcast_snooping 0")?;
    let mut repairs = vec![Repair(c, "client", "ip link delete site".into())];
    set_up_site(c, "client", 2)?;

    let far_end = c.lab.name().netns("client");
    for (host, node) in (11..).zip(nodes) {
        sh(c, node, &format!("ip link add site type veth peer name {node} netns {far_end}"))?;
        repairs.push(Repair(c, "client", format!("ip link delete {node}")));

        // A port that has left the bridge must not answer ARP for the partner's address.
        sh(c, "client", &format!("echo 1 >/proc/sys/net/ipv4/conf/{node}/arp_ignore"))?;
        sh(c, "client", &format!("ip link set {node} master site up"))?;
        set_up_site(c, node, host)?;
    }
    Ok(repairs)
}

/// Starts `billing` with outgoing addresses on `site`, and returns its paths to the partner there.
fn start_on_site(c: &Cluster) -> Result<[Dialer; 2]> {
    let sources = on_site(100);
    meshctl(c, &format!("swarm update --address-pool {},{}", sources[0], sources[1]))?;
    c.service(&format!("--name billing --label {} {ON_W3}", label(sources)), WHOAMI)?;

    let mut billing = dialers(c, "billing", "w3")?;
    for (dialer, partner) in billing.iter_mut().zip(on_site(2)) {
        dialer.to.set_ip(partner);
    }
    Ok(billing)
}

fn warns_of_dead_link(c: &Cluster) -> Result<bool> {
    let status = meshctl(c, "status")?;
    Ok(Vec::from_iter(status.split_whitespace()).join(" ").contains(DEAD_LINK))
}

fn restart_w1(c: &Cluster) -> Result<()> {
    c.lab.end_daemon("w1", DaemonSignal::Kill)?;
    c.lab.start("w1")
}

/// Restarts w1's daemon, and checks that `status` warns of its dead link without a gap.
fn check_warning_outlasts_a_restart(c: &Cluster) -> Result<()> {
    // A daemon shows its predecessor's warnings for 10 s, and only then must have found them again.
    const WATCH: Duration = Duration::from_secs(16);

    let file = c.lab.places().state_dir("w1").join("warnings.json");
    eventually("w1 to persist its warning", SOON, || {
        ensure!(std::fs::read_to_string(&file)?.contains(DEAD_LINK), "it has only others");
        Ok(())
    })?;
    restart_w1(c)?;

    let restarted = Instant::now();
    let gap = promptly("the watch to end", SOON + WATCH, || {
        if !warns_of_dead_link(c)? {
            return Ok(Some(restarted.elapsed()));
        }

        ensure!(restarted.elapsed() > WATCH, "it has only begun");
        Ok(None)
    })?;
    ensure!(gap.is_none(), "there is no warning {gap:?} after the restart");
    Ok(())
}

fn wait_repaired(c: &Cluster, billing: &[Dialer; 2]) -> Result<()> {
    wait_sources(billing, on_site(100))?;

    eventually("the warning to end", SOON, || {
        ensure!(!warns_of_dead_link(c)?, "status still has it");
        Ok(())
    })
}

fn the_only_node_on_a_dead_link_reports_it(c: &Cluster) -> Result<()> {
    let _site = add_site(c, &["w1"])?;
    let billing = start_on_site(c)?;
    wait_sources(&billing, on_site(100))?;

    sh(c, "client", "ip link set w1 nomaster")?;

    // The kernel would trust its entries for up to a minute.
    sh(c, "w1", "ip neighbour flush dev site")?;
    for dialer in &billing {
        ensure!(dialer.connect().is_err(), "the link still works");
    }
    for partner in on_site(2) {
        wait_status(c, &format!("{DEAD_LINK}: {partner} has not answered"))?;
    }

    // The kernel forgets a failed neighbour after a while.
    sh(c, "w1", "ip neighbour flush dev site")?;
    check_warning_outlasts_a_restart(c)?;

    sh(c, "client", "ip link set w1 master site")?;
    wait_repaired(c, &billing)
}

/// No task connects, so only the missed holder shows that the standby's link is dead.
fn a_claim_on_a_dead_idle_link_is_reported_across_restarts(c: &Cluster) -> Result<()> {
    let _site = add_site(c, &["w1", "w2"])?;
    meshctl(c, "node update --availability drain w1")?;
    let billing = start_on_site(c)?;
    eventually("w2 to hold both addresses", SOON, || {
        for source in on_site(100) {
            ensure!(holder(c, source)? == "w2", "w1 has {source}");
        }
        Ok(())
    })?;
    meshctl(c, "node update --availability active w1")?;

    sh(c, "client", "ip link set w1 nomaster")?;
    restart_w1(c)?;

    let file = c.lab.places().state_dir("w1").join("unconfirmed-links.json");
    eventually("w1 to miss the holder", SOON, || Ok(std::fs::metadata(&file)?))?;
    c.lab.crash("w2")?;

    let reported = (|| {
        wait_status(c, &format!("{DEAD_LINK}: it did not hear the former holder"))?;
        check_warning_outlasts_a_restart(c)?;

        sh(c, "client", "ip link set w1 master site")?;
        wait_repaired(c, &billing)
    })();

    c.lab.start("w2")?;
    c.wait_node("m1", "w2", "Ready")?;
    reported
}

/// Replaces a node's IPv4 default route with two halves, so that it has no router to ask.
fn hide_router<'a>(c: &'a Cluster, node: &'a str) -> Result<Repair<'a>> {
    let halves = |verb: &str| {
        format!("for half in 0 128; do ip route {verb} $half.0.0.0/1 via {ROUTER}; done")
    };

    sh(c, node, &format!("{}; ip route delete default", halves("add")))?;
    Ok(Repair(c, node, format!("ip route add default via {ROUTER}; {}", halves("delete"))))
}

/// The node whose frames are lost still hears the other, which seems deaf to it.
fn of_two_nodes_the_one_that_can_send_has_the_address(c: &Cluster) -> Result<()> {
    const WATCH: Duration = Duration::from_secs(5);

    let firewall = start(c, "--mode global")?;
    let billing = dialers(c, "billing", "w3")?;
    c.lab.crash("w2")?;
    wait_sources(&billing, FLOATING)?;

    let others = ["m1".to_owned(), "w3".to_owned()];
    c.lab.partition(&[vec!["w1".to_owned()], others.to_vec()], true)?;
    let on_link = ["m1".to_owned(), "w1".to_owned()];
    let mut held_since = Instant::now();
    let settled = eventually("m1 to keep the address", SOON + WATCH, || {
        let holders = holders(c, &on_link, FIRST.into())?;
        let works = holders == ["m1"] && billing[0].connect().is_ok();
        if !works {
            held_since = Instant::now();
        }

        ensure!(held_since.elapsed() > WATCH, "{holders:?} have it");
        Ok(())
    });

    c.lab.heal()?;
    c.lab.start("w2")?;
    for node in ["w1", "w2"] {
        c.wait_node("m1", node, "Ready")?;
    }
    settled?;
    firewall.has_counted("others", 0)
}

fn the_side_with_the_quorum_keeps_the_router(c: &Cluster) -> Result<()> {
    let _router = patient_router(c)?;
    let firewall = start(c, "--mode global")?;
    wait_sources(&dialers(c, "billing", "w3")?, FLOATING)?;

    check_partition(c)?;
    firewall.has_counted("others", 0)
}

/// The holder without a quorum reaches every task that it knows of, and the other one does not.
fn a_replaced_task_keeps_its_connections_after_the_repair(c: &Cluster) -> Result<()> {
    let _router = patient_router(c)?;
    meshctl(c, "node update --availability pause w3")?;
    let firewall = start(c, "--constraint node.hostname!=m1 --constraint node.hostname!=w2")?;
    meshctl(c, "node update --availability active w3")?;
    wait_sources(&dialers(c, "billing", "w1")?, FLOATING)?;

    check_partition(c)?;
    firewall.has_counted("others", 0)
}

/// Parts w1 and w2 from the quorum, so that each side has a holder and the router hears both.
/// Checks that the connections of the task on w3 last, also across the repair.
fn check_partition(c: &Cluster) -> Result<()> {
    // Each holder would remind the router three times.
    const WATCH: Duration = Duration::from_secs(10);

    let sides = [["m1", "w3"], ["w1", "w2"]].map(|side| side.map(String::from).to_vec());
    c.lab.partition(&sides, false)?;
    let settled = eventually("connections that last", 2 * SOON + WATCH, || {
        let billing = dialers(c, "billing", "w3")?;
        let holders = holders(c, &nodes(c), FIRST.into())?;
        ensure!(holders.len() == 2, "{holders:?} have it");

        let open = [billing[0].connect()?, billing[1].connect()?];
        keep_busy(&open, WATCH)?;
        Ok(open)
    });

    c.lab.heal()?;
    let repaired = settled.and_then(|open| keep_busy(&open, WATCH / 2).context("after the repair"));
    for node in ["w1", "w2"] {
        c.wait_node("m1", node, "Ready")?;
    }
    repaired?;

    ensure!(holder(c, FIRST)? == "m1", "the side without the quorum has kept the address");
    wait_sources(&dialers(c, "billing", "w3")?, FLOATING).map(drop)
}

fn keep_busy(connections: &[Connection], duration: Duration) -> Result<()> {
    let began = Instant::now();
    while began.elapsed() < duration {
        connections.iter().try_for_each(Connection::echo)?;
    }
    Ok(())
}

fn a_crash_fails_over_without_a_quorum(c: &Cluster) -> Result<()> {
    meshctl(c, "node update --availability drain m1")?;
    let firewall = start(c, "--mode global")?;
    let victim = holder(c, FIRST)?;
    let survivor = if victim == "w1" { "w2" } else { "w1" };

    let paths = [dialers(c, "billing", survivor)?, dialers(c, "billing", "w3")?];
    paths.iter().try_for_each(|pair| wait_sources(pair, FLOATING).map(drop))?;
    c.lab.end_daemon("m1", DaemonSignal::Kill)?;

    let began = Instant::now();
    c.lab.crash(&victim)?;
    for path in paths.iter().flatten() {
        let connect = || Ok(TcpStream::connect_timeout(&path.to, Duration::from_millis(30))?);
        promptly("a new connection", SOON, || Lab::inside_netns(&path.from, connect))?;
    }
    let outage = began.elapsed();
    println!("    new connections worked {} ms after the crash", outage.as_millis());

    for node in ["m1", victim.as_str()] {
        c.lab.start(node)?;
        c.wait_node("m1", node, "Ready")?;
    }
    meshctl(c, "node update --availability active m1")?;
    paths.iter().try_for_each(|pair| wait_sources(pair, FLOATING).map(drop))?;

    ensure!(outage < Duration::from_secs(1), "the failover took {outage:?}");
    firewall.has_counted("others", 0)
}

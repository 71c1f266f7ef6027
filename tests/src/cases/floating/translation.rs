//! What the holder of an outgoing address does with packets. m1 holds its own address, and both it
//! and w1 run a task.

use std::{
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use mesh_lab::{DaemonSignal, Lab, topology::CLIENT};

use super::{
    half_faults::{Repair, sh},
    routed::{meshctl, wait_status},
};
use crate::{
    cases::{group, restart::netns},
    cluster::{Cluster, SOON, WHOAMI, eventually},
    dialer::Dialer,
};

group!("translation": a_call_to_the_own_node_avoids_the_holder,
    a_holder_without_its_table_says_so, no_old_rule_outlasts_a_refused_change,
    no_packet_slips_through_a_flush, no_packet_slips_by_another_link_or_the_hosts_nat,
    a_packet_that_the_host_rewrites_needs_the_last_chain_too,
    scattered_ports_leave_enough_source_ports, source_ports_are_unpublished_and_watched,
    the_hosts_early_and_late_rules_stop_no_packet, a_failed_listing_ends_no_connection,
    a_reload_on_a_holder_without_a_daemon_is_undone, saved_tables_without_a_use_go;
    tunnel: a_trace_ends_at_the_task);

fn label(c: &Cluster) -> Result<String> {
    Ok(format!("mesh.egress={}", c.lab.node("m1")?.address))
}

fn start(c: &Cluster, options: &str) -> Result<()> {
    let label = label(c)?;
    meshctl(c, &format!("node update --label-add {label} m1"))?;
    c.service(&format!("--name billing --mode global --label {label} {options}"), WHOAMI)?;
    wait_translated(c)
}

fn to_partner(c: &Cluster, node: &str) -> Result<Dialer> {
    let task = c.running("billing")?.into_iter().find(|task| task.node == node);
    let from = netns(c, &task.with_context(|| format!("no task on {node}"))?)?;
    Ok(Dialer { from, to: SocketAddr::from((CLIENT, 7)) })
}

fn wait_translated(c: &Cluster) -> Result<()> {
    let address = c.lab.node("m1")?.address;

    for node in ["m1", "w1"] {
        let dialer = to_partner(c, node)?;
        let connection = eventually("the partner to answer", SOON, || dialer.connect())?;
        ensure!(connection.seen == address, "{connection:?}");

        connection.send(&[b'x'; 8000])?;
        connection.receives(&[b'x'; 8000], SOON)?;
    }
    Ok(())
}

fn wait_dropped(c: &Cluster) -> Result<()> {
    for node in ["m1", "w1"] {
        let dialer = to_partner(c, node)?;
        let dropped = c.counter("m1", "egress_no_holder")?;
        eventually("a drop with a reason", SOON, || {
            ensure!(dialer.connect().is_err(), "the partner answers");
            ensure!(c.counter("m1", "egress_no_holder")? > dropped, "none is counted");
            Ok(())
        })?;
    }
    Ok(())
}

fn break_nft<'a>(c: &'a Cluster, node: &'static str) -> Result<Repair<'a>> {
    sh(c, node, "mount --bind /bin/false $(command -v nft)")?;
    Ok(Repair(c, node, "umount -l $(command -v nft)".into()))
}

/// Has the partner discard the datagrams to port 9, and count those that meet a condition.
fn count_datagrams<'a>(c: &'a Cluster, condition: &str) -> Result<Repair<'a>> {
    let table = format!(
        "table ip partner {{
            chain input {{
                type filter hook prerouting priority 0;
                udp dport 9 {condition} counter
                udp dport 9 drop
            }}
        }}"
    );
    c.on("client", &["nft", &table])?.ok()?;
    Ok(Repair(c, "client", "nft delete table ip partner".into()))
}

fn none_was_counted(c: &Cluster) -> Result<()> {
    let listed = sh(c, "client", "nft list table ip partner")?;
    ensure!(listed.contains("packets 0 "), "a datagram had a wrong source: {listed}");
    Ok(())
}

fn a_trace_ends_at_the_task(c: &Cluster) -> Result<()> {
    start(c, "")?;

    let trace = meshctl(c, &format!("trace billing.m1 {CLIENT}:7"))?;
    ensure!(trace.contains("delivered to billing.m1"), "{trace}");
    Ok(())
}

fn a_call_to_the_own_node_avoids_the_holder(c: &Cluster) -> Result<()> {
    start(c, "")?;
    let dropped = c.counter("m1", "egress_sender")?;

    // Behind NAT, it is up to the router whether the call returns to the node.
    let to = SocketAddr::from((c.lab.node("w1")?.address, 9));
    let _ = Dialer { to, ..to_partner(c, "w1")? }.connect();

    ensure!(c.counter("m1", "egress_sender")? == dropped, "the holder has dropped the call");
    Ok(())
}

fn a_holder_without_its_table_says_so(c: &Cluster) -> Result<()> {
    start(c, "")?;

    // Only m1's mount namespace loses the program, which the script keeps open for the flush.
    let repair = Repair(c, "m1", "umount -l $(command -v nft)".into());
    let hide = "nft=$(command -v nft); exec 3<$nft; mount --bind /bin/false $nft";
    sh(c, "m1", &format!("{hide}; /proc/self/fd/3 flush ruleset"))?;

    wait_dropped(c)?;

    let options = format!("--name late --constraint node.hostname==m1 --label {}", label(c)?);
    c.create(&Vec::from_iter(options.split(' ')), &["sleep", "infinity"])?;
    eventually("the task to say why it does not start", SOON, || {
        let tasks = meshctl(c, "service ps --no-trunc late")?;
        ensure!(tasks.contains("nft") || tasks.contains("outgoing address"), "{tasks}");
        Ok(())
    })?;
    ensure!(c.running("late")?.is_empty(), "the task runs");

    drop(repair);
    c.wait_running("late", 1)?;
    wait_translated(c)
}

fn no_old_rule_outlasts_a_refused_change(c: &Cluster) -> Result<()> {
    start(c, "-p 8080:80")?;

    // The old rules would go on using the new port as a source port.
    let repair = break_nft(c, "m1")?;
    c.create(&["--name", "late", "-p", "40000:7/udp"], &["sleep", "infinity"])?;
    wait_dropped(c)?;
    wait_status(c, "nft")?;
    drop(repair);
    wait_translated(c)?;

    let _repair = break_nft(c, "w1")?;
    meshctl(c, "service update --detach --label-rm mesh.egress --update-delay 1h billing")?;
    let own = c.lab.node("w1")?.address;
    eventually("the task to leave with its node's address", SOON, || {
        let connection = to_partner(c, "w1")?.connect()?;
        ensure!(connection.seen == own, "{connection:?}");
        Ok(())
    })
}

fn a_failed_listing_ends_no_connection(c: &Cluster) -> Result<()> {
    start(c, "")?;

    let _repair = Repair(c, "m1", "umount -l $(command -v nft); nft delete table ip other".into());
    let hide = "nft=$(command -v nft); exec 3<$nft; mount --bind /bin/false $nft";
    sh(c, "m1", &format!("{hide}; /proc/self/fd/3 add table ip other"))?;

    wait_status(c, "cannot check the nft table")?;
    wait_translated(c)
}

fn the_hosts_early_and_late_rules_stop_no_packet(c: &Cluster) -> Result<()> {
    let table = "table ip early {
        chain hardening {
            type filter hook prerouting priority mangle
            meta pkttype broadcast drop
        }
        chain sources {
            type nat hook postrouting priority -195
            tcp dport 7 masquerade
        }
    }";
    c.on("m1", &["nft", table])?.ok()?;
    let _table = Repair(c, "m1", "nft delete table ip early".into());

    let table = "table netdev late {
        chain classes { type filter hook egress device eth0 priority 0; meta priority set 1:6 ; }
    }";
    c.on("m1", &["nft", table])?.ok()?;
    let _late = Repair(c, "m1", "nft delete table netdev late".into());

    start(c, "")
}

/// The holder runs no task.
fn a_reload_on_a_holder_without_a_daemon_is_undone(c: &Cluster) -> Result<()> {
    let outdated = sh(c, "w1", "nft list table ip mesh")?;

    let address = c.lab.node("w1")?.address;
    let label = format!("mesh.egress={address}");
    meshctl(c, &format!("node update --label-add {label} w1"))?;
    c.service(&format!("--name billing --label {label} --constraint node.hostname==m1"), WHOAMI)?;
    c.wait_running("billing", 1)?;

    let dialer = to_partner(c, "m1")?;
    let idle = eventually("the partner to answer", SOON, || dialer.connect())?;
    let list_tables = || sh(c, "w1", "nft list tables | sort");
    let tables = list_tables()?;
    let is_restored = || {
        let restored = list_tables()?;
        ensure!(restored == tables, "the node has only {restored:?}");

        let connection = dialer.connect()?;
        ensure!(connection.seen == address, "{connection:?}");

        idle.send(b"x")?;
        idle.receives(b"x", SOON)
    };

    // The second firewall has saved the table before the service existed.
    c.lab.end_daemon("w1", DaemonSignal::Kill)?;
    let outcome = ["", &outdated].into_iter().try_for_each(|rules| {
        c.on("w1", &["nft", &format!("flush ruleset; {rules}")])?.ok()?;
        eventually("the tables to return", SOON, is_restored)
    });

    c.lab.start("w1")?;
    c.wait_node("m1", "w1", "Ready")?;
    outcome
}

fn saved_tables_without_a_use_go(c: &Cluster) -> Result<()> {
    for table in ["ip mesh-share", "inet mesh-share", "arp mesh-routed"] {
        sh(c, "w1", &format!("nft add table {table}"))?;
    }

    eventually("only one of them to stay", Duration::from_secs(90), || {
        let tables = sh(c, "w1", "nft list tables")?;
        ensure!(tables.matches("mesh-").count() == 1, "{tables}");
        Ok(())
    })
}

fn no_packet_slips_through_a_flush(c: &Cluster) -> Result<()> {
    start(c, "")?;
    let _partner = count_datagrams(c, &format!("ip saddr != {}", c.lab.node("m1")?.address))?;

    send_during_reloads(c, CLIENT, "")?;
    none_was_counted(c)
}

/// The link has no address, so it serves no published port.
fn no_packet_slips_by_another_link_or_the_hosts_nat(c: &Cluster) -> Result<()> {
    let to = Ipv4Addr::new(198, 18, 7, 7);
    let _link = Repair(c, "m1", "ip link del side0".into());
    let link = format!(
        "ip link add side0 arp off up type veth peer side1 && ip link set side1 up &&
        ip route add {to} dev side0"
    );
    sh(c, "m1", &link)?;
    start(c, "")?;

    // The reloads spare this family.
    let table = format!(
        "table netdev side {{
            chain sources {{
                type filter hook ingress device side1 priority 0;
                ip daddr {to} ip saddr {{ 10.0.0.0/24, 198.18.0.1 }} counter drop
                ip daddr {to} counter accept
            }}
        }}"
    );
    c.on("m1", &["nft", &table])?.ok()?;
    let _table = Repair(c, "m1", "nft delete table netdev side".into());

    let nat = "table ip slow {
        chain marks { type filter hook postrouting priority mangle; meta mark set 7; }
        chain sources { type nat hook postrouting priority 100; udp dport 9 snat to 198.18.0.1; }
    }";
    for firewall in ["", nat] {
        send_during_reloads(c, to, firewall)?;
        wait_translated(c)?;
    }

    let listed = sh(c, "m1", "nft list table netdev side")?;
    ensure!(listed.contains("bytes 0 drop"), "a datagram had a wrong source: {listed}");
    ensure!(!listed.contains("bytes 0 accept"), "no datagram took the link: {listed}");
    Ok(())
}

/// The host also gives the packets a class, which must reach its qdisc unchanged.
fn a_packet_that_the_host_rewrites_needs_the_last_chain_too(c: &Cluster) -> Result<()> {
    let table = "table ip host {
        chain rewrite {
            type filter hook postrouting priority 300
            udp dport 9 ip ttl set 99 meta priority set 1:9
        }
        chain sources { type nat hook postrouting priority 99; udp dport 9 snat to 198.18.0.1; }
    }";
    c.on("m1", &["nft", table])?.ok()?;
    let _table = Repair(c, "m1", "nft delete table ip host".into());

    let _qdisc = Repair(c, "m1", "tc qdisc del dev eth0 root".into());
    sh(c, "m1", "tc qdisc add dev eth0 root handle 1: htb")?;
    sh(c, "m1", "tc class add dev eth0 parent 1: classid 1:9 htb rate 1gbit quantum 9000")?;

    start(c, "")?;
    let _partner = count_datagrams(c, &format!("ip saddr != {}", c.lab.node("m1")?.address))?;
    let senders = [to_partner(c, "m1")?, to_partner(c, "w1")?];
    let send_datagrams = || {
        senders.iter().try_for_each(|sender| {
            let bind = || Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?);
            Lab::inside_netns(&sender.from, bind)?.send_to(b"x", (CLIENT, 9))?;
            anyhow::Ok(())
        })
    };

    send_datagrams()?;
    eventually("both datagrams to pass the class", SOON, || {
        let class = sh(c, "m1", "tc -s class show dev eth0")?;
        ensure!(class.contains("bytes 2 pkt"), "{class}");
        Ok(())
    })?;

    // A flush does this to a packet that has passed the chains before these.
    c.lab.end_daemon("m1", DaemonSignal::Kill)?;
    sh(c, "m1", "nft 'flush chain ip mesh egress_translate; flush chain ip mesh egress_verify'")?;
    send_datagrams()?;

    c.lab.start("m1")?;
    c.wait_node("m1", "w1", "Ready")?;
    wait_translated(c)?;
    none_was_counted(c)?;
    ensure!(c.counter("m1", "egress_unchecked")? >= 2, "the drops are not counted");
    Ok(())
}

/// Has both tasks open flows while the holder's rules are replaced by `firewall` again and again.
fn send_during_reloads(c: &Cluster, to: Ipv4Addr, firewall: &str) -> Result<()> {
    let senders = [to_partner(c, "m1")?, to_partner(c, "w1")?];

    // A slow firewall keeps each packet for long between its admission and its translation.
    let ours = sh(c, "m1", "nft list table ip mesh")?;
    let lookups = "fib daddr type local drop;".repeat(200);
    let jumps = "jump lookups;".repeat(100);
    let rules = format!(
        "{ours}
        table ip slow {{
            chain lookups {{ {lookups} }}
            chain forward {{ type filter hook forward priority 0; {jumps} }}
        }}"
    );
    let flush = format!("nft 'flush ruleset ip; flush ruleset inet; {firewall}'");
    let reload = format!("for i in $(seq 30); do {flush}; nft '{rules}'; done");

    c.lab.end_daemon("m1", DaemonSignal::Kill)?;
    for sender in senders {
        let bind = || Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?);
        let lasting = Lab::inside_netns(&sender.from, bind)?;

        let mut reloads = c.lab.exec("m1", &["sh", "-ec", reload.as_str()]).spawn()?;
        while reloads.try_wait()?.is_none() {
            lasting.send_to(b"x", (to, 9))?;
            Lab::inside_netns(&sender.from, bind)?.send_to(b"x", (to, 9))?;
            thread::sleep(Duration::from_millis(1));
        }
        ensure!(reloads.wait()?.success(), "the rules were refused");
    }

    sh(c, "m1", "nft delete table ip slow")?;
    c.lab.start("m1")?;
    c.wait_node("m1", "w1", "Ready")?;
    Ok(())
}

fn source_ports_are_unpublished_and_watched(c: &Cluster) -> Result<()> {
    start(c, "-p 15000:7/udp -p 30000:7/udp -p 40000:7/udp -p 50000:7/udp")?;
    let _partner = count_datagrams(c, "udp sport { 15000, 30000, 40000, 50000 }")?;

    Lab::inside_netns(&to_partner(c, "m1")?.from, || {
        for port in 15_000..=30_000 {
            UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))?.send_to(b"x", (CLIENT, 9))?;
        }
        Ok(())
    })?;

    none_was_counted(c)?;
    wait_status(c, "run short of source ports")
}

fn scattered_ports_leave_enough_source_ports(c: &Cluster) -> Result<()> {
    let ports = (1111..65_535).step_by(100).map(|port| format!("-p {port}:7/udp"));
    start(c, &Vec::from_iter(ports).join(" "))?;
    let _partner = count_datagrams(c, "")?;

    Lab::inside_netns(&to_partner(c, "m1")?.from, || {
        for port in 2000..8000 {
            UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))?.send_to(b"x", (CLIENT, 9))?;
        }
        Ok(())
    })?;

    eventually("each datagram to arrive", SOON, || {
        let listed = sh(c, "client", "nft list table ip partner")?;
        ensure!(listed.contains("packets 6000 "), "{listed}");
        Ok(())
    })
}

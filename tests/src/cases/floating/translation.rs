//! What the holder of an outgoing address does with packets. m1 holds its own address, and both it
//! and w1 run a task.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};

use anyhow::{Context, Result, ensure};
use mesh_lab::{Lab, topology::CLIENT};

use super::{
    half_faults::{Repair, sh},
    routed::{meshctl, wait_status},
};
use crate::{
    cases::{group, restart::netns},
    cluster::{Cluster, SOON, WHOAMI, eventually},
    dialer::Dialer,
};

group!("translation": a_trace_ends_at_the_task, a_call_to_the_own_node_avoids_the_holder,
    a_holder_without_its_table_says_so, source_ports_are_unpublished_and_watched);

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

    for node in ["m1", "w1"] {
        let dialer = to_partner(c, node)?;
        let dropped = c.counter("m1", "egress_no_holder")?;
        eventually("a drop with a reason", SOON, || {
            ensure!(dialer.connect().is_err(), "the partner answers");
            ensure!(c.counter("m1", "egress_no_holder")? > dropped, "none is counted");
            Ok(())
        })?;
    }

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

fn source_ports_are_unpublished_and_watched(c: &Cluster) -> Result<()> {
    start(c, "-p 15000:7/udp -p 30000:7/udp -p 40000:7/udp -p 50000:7/udp")?;

    let table = "table ip partner {
        chain input {
            type filter hook prerouting priority 0;
            udp dport 9 udp sport { 15000, 30000, 40000, 50000 } counter
            udp dport 9 drop
        }
    }";
    c.on("client", &["nft", table])?.ok()?;
    let _repair = Repair(c, "client", "nft delete table ip partner".into());

    Lab::inside_netns(&to_partner(c, "m1")?.from, || {
        for port in 15_000..=30_000 {
            UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))?.send_to(b"x", (CLIENT, 9))?;
        }
        Ok(())
    })?;

    let listed = sh(c, "client", "nft list table ip partner")?;
    ensure!(listed.contains("packets 0 "), "a published port was a source: {listed}");
    wait_status(c, "run short of source ports")
}

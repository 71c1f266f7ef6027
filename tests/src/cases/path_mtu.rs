//! A link on the path has a smaller MTU than the nodes' own links. The nodes discover the path MTU
//! and report it to senders.

use std::net::UdpSocket;

use anyhow::{Context, Result, ensure};

use super::group;
use crate::cluster::{Cluster, SOON, WHOAMI, eventually, list, row_of, text};

group!("path_mtu": senders_learn_the_path_mtu);

const NODE: &str = "m2";
/// The number of bytes by which the link's MTU is reduced.
const MTU_REDUCTION: u32 = 100;
/// The kernel accepts frames that exceed the MTU by the size of a VLAN tag (`is_skb_forwardable`).
const VLAN_TAG: u32 = 4;

fn senders_learn_the_path_mtu(c: &Cluster) -> Result<()> {
    c.network("app")?;
    c.service("--name each --mode global --network app", "sleep infinity")?;
    let placement = format!("--constraint node.hostname=={NODE}");
    c.service(&format!("--name far --network app --publish 8007:7/udp {placement}"), WHOAMI)?;
    c.service("--name near --network app --constraint node.hostname==m3", "sleep infinity")?;
    let tasks = c.wait_running("each", c.lab.nodes().len())?;
    let from = tasks.iter().find(|task| task.node == "m1").context("no task on m1")?;
    let to = c.wait_running("far", 1)?.remove(0);
    let address = to.addresses.get("app").context("a task without an address")?;
    let ping = |size: u32| {
        let size = (size - 28).to_string();
        c.in_task(&from.id, &["ping", "-c1", "-W1", "-M", "do", "-s", &size, address])
    };
    eventually("a packet of full size to pass", SOON, || ping(c.mtu())?.ok())?;

    let link = |mtu: u32| {
        c.on("router", &["ip", "link", "set", NODE, "mtu", &mtu.to_string()])?.ok().map(drop)
    };
    let (link_mtu, path_mtu) = (c.lab.topology().mtu, c.mtu() - MTU_REDUCTION);
    link(link_mtu - MTU_REDUCTION - VLAN_TAG)?;
    let result = (|| {
        // The warning must appear with only small packets to one peer, and without `doctor`.
        eventually("one warning that names the link", SOON, || {
            ping(100)?;
            let output = warnings(c)?;
            let words = format!("the link of {NODE} carries {} bytes", link_mtu - MTU_REDUCTION);
            ensure!(matches!(&output[..], [only] if only.contains(&words)), "{output:?}");
            Ok(())
        })?;
        eventually("a sender to learn the path MTU", SOON, || {
            let refused = ping(c.mtu())?;
            let output = format!("{}{}", refused.stdout, refused.stderr);
            ensure!(
                refused.status != 0 && output.contains(&format!("mtu = {path_mtu}")),
                "{output}"
            );
            Ok(())
        })?;
        // From now on the sender's own kernel rejects packets that are too large.
        let local = ping(path_mtu + 1)?;
        let output = format!("{}{}", local.stdout, local.stderr);
        ensure!(local.status != 0 && output.contains(&format!("mtu={path_mtu}")), "{output}");
        eventually("a packet that fits to pass", SOON, || ping(path_mtu)?.ok())?;
        // TCP works in both directions, through the VIP, from a task that has not learned the MTU.
        for vip in c.vips("far", "app")? {
            let echo = format!(
                "exec 3<>/dev/tcp/{vip}/7; read -r -u3 who; (head -c 2000000 /dev/zero >&3) & \
                 timeout 15 head -c 2000000 <&3 | wc -c"
            );
            let back = c.task_sh("near.1", &echo)?;
            ensure!(back == "2000000", "{back} bytes came back from {vip}");
        }
        a_client_learns_the_path_mtu(c, path_mtu)?;
        the_doctor_names_the_link(c)
    })();
    link(link_mtu)?;
    result?;
    eventually("the warning to end", SOON, || {
        let output = warnings(c)?;
        ensure!(output.is_empty(), "{output:?}");
        Ok(())
    })?;
    eventually("packets of full size to pass again", SOON, || {
        c.task_sh(&from.id, "ip route flush cache")?;
        ping(c.mtu())?.ok()
    })?;
    if c.is_clear() {
        return Ok(());
    }
    eventually("the doctor to find no fault", SOON, || {
        let doctor = c.meshctl("m1", "doctor network")?.ok()?;
        ensure!(!row_of(&doctor, NODE).is_empty() && !doctor.contains("failed"), "{doctor}");
        Ok(())
    })
}

/// Returns the warnings of `status` that are about the MTU.
fn warnings(c: &Cluster) -> Result<Vec<String>> {
    let status = c.meshctl("m1", "status --format json")?.stdout;
    let status: serde_json::Value = serde_json::from_str(&status)?;
    let output = list(&status["Warnings"]).iter().filter_map(text);
    Ok(output.filter(|warning| warning.contains("carries")).collect())
}

/// An external client sends to a published port on one node, and the backend is behind another
/// node's low-MTU link. The first node must report that path MTU to the client.
fn a_client_learns_the_path_mtu(c: &Cluster, path_mtu: u32) -> Result<()> {
    let node = c.lab.node("m1")?.address;
    let result = eventually("the client to know the path's MTU", SOON, || {
        let datagram = vec![0; path_mtu as usize + 1 - 28];
        c.lab.inside("client", || {
            Ok(UdpSocket::bind("0.0.0.0:0")?.send_to(&datagram, (node, 8007))?)
        })?;
        let route = c.on("client", &["ip", "route", "get", &node.to_string()])?.ok()?;
        ensure!(route.contains(&format!("mtu {path_mtu}")), "{route}");
        Ok(())
    });
    c.on("client", &["ip", "route", "flush", "cache"])?.ok()?;
    result
}

fn the_doctor_names_the_link(c: &Cluster) -> Result<()> {
    let all = c.meshctl("m1", "doctor")?.stdout;
    let failed: Vec<_> = all.lines().filter(|row| row.contains(" failed ")).collect();
    let words =
        format!("the link of {NODE} carries {} bytes", c.lab.topology().mtu - MTU_REDUCTION);
    ensure!(matches!(failed[..], [only] if only.contains(&words)), "{all}");
    // `doctor network` reports the path MTU only for encrypted networks.
    if c.is_clear() {
        return Ok(());
    }
    let doctor = c.meshctl("m1", "doctor network")?;
    let pair = doctor.stdout.lines().find(|line| {
        let mut words = line.split_whitespace();
        words.next() == Some("m1") && words.next() == Some(NODE)
    });
    let pair = pair.with_context(|| doctor.stdout.clone())?;
    let words =
        ["failed", &c.mtu().to_string(), &(c.mtu() - MTU_REDUCTION).to_string(), "smaller MTU"];
    ensure!(words.iter().all(|word| pair.contains(word)), "{pair}");
    ensure!(doctor.status != 0, "the doctor exited with status 0");
    Ok(())
}

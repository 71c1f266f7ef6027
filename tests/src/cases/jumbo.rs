//! On an underlay with jumbo frames, overlay networks use the full MTU.

use anyhow::{Context, Result, ensure};

use super::group;
use crate::{
    cluster::{Cluster, SOON, eventually},
    wire::MARKER,
};

group!("jumbo": tasks_have_the_underlays_mtu, requests_and_answers_pass);

fn tasks_have_the_underlays_mtu(c: &Cluster) -> Result<()> {
    c.network("app")?;
    c.service("--name each --mode global --network app", "sleep infinity")?;
    let full_mtu = c.mtu();
    let tasks = c.wait_running("each", c.lab.nodes().len())?;
    for task in &tasks {
        // `gw0` uses the tunnel only for published ports, and this service has none. So its MTU
        // leaves room for VXLAN's 50 bytes, but not for encryption.
        for (link, full_mtu) in [("eth0", full_mtu), ("gw0", c.lab.topology().mtu - 50)] {
            let mtu = c.task_sh(&task.id, &format!("cat /sys/class/net/{link}/mtu"))?;
            ensure!(mtu == full_mtu.to_string(), "{link} of {} has an MTU of {mtu}", task.name);
        }
    }
    let [from, to] = &tasks[..] else { anyhow::bail!("not two tasks: {tasks:?}") };
    let address = to.addresses.get("app").context("a task without an address")?;
    let ping = |size: u32| {
        let size = (size - 28).to_string();
        c.in_task(&from.id, &["ping", "-c1", "-W1", "-M", "do", "-s", &size, address])
    };
    eventually("a packet that fits to pass", SOON, || ping(full_mtu)?.ok())?;
    ensure!(ping(full_mtu + 1)?.status != 0, "a packet that is too large passes");
    Ok(())
}

fn requests_and_answers_pass(c: &Cluster) -> Result<()> {
    c.web("--replicas 2 --publish 8080:80 --publish 8007:7")?;
    c.shell()?;
    for _ in 0..4 {
        let length = eventually("20 MB through the VIP", SOON, || {
            c.task_sh("shell.1", "curl -s --max-time 10 'http://web/?size=20MB' | wc -c")
        })?;
        ensure!(length.parse::<u64>().is_ok_and(|n| n >= 20_000_000), "received {length} bytes");
    }
    for node in c.lab.nodes() {
        let script = format!(
            "exec 3<>/dev/tcp/{}/8007; read -r -u3 who; (yes {MARKER} | head -c 5000000 >&3) & \
             head -c 5000000 <&3 | wc -c",
            node.address
        );
        let length = eventually(&format!("5 MB through {}", node.name), SOON, || {
            c.on("client", &["timeout", "10", "bash", "-c", &script])?.ok()
        })?;
        ensure!(length == "5000000", "{length} bytes came back through {}", node.name);
    }
    Ok(())
}

//! A node is configured for IPVS, but its kernel has no IPVS.

use std::path::Path;

use anyhow::{Result, ensure};

use super::group;
use crate::cluster::{Cluster, SOON, eventually};

group!("no_ipvs": the_node_warns_and_serves);

const WARNING: &str = "node w1: published ports are balanced by eBPF until IPVS is available: \
    the kernel has no IPVS: install its module and run `modprobe ip_vs`";

/// The node must warn that IPVS is missing, and still serve requests. If the host's kernel does
/// have IPVS, the case checks instead that the node uses IPVS.
fn the_node_warns_and_serves(c: &Cluster) -> Result<()> {
    c.service("--name web -p 8080:80", "meshctl whoami --http 80")?;
    c.wait_running("web", 1)?;
    let wait_status = |warns: bool, balances: bool| {
        eventually("status to report w1's balancer", SOON, || {
            let status = c.meshctl("m1", "status")?.ok()?;
            let node = c.meshctl("m1", "node inspect --pretty w1")?.ok()?;
            ensure!(status.contains(WARNING) == warns, "{status}");
            ensure!(node.contains("ipvsadm -Ln") == balances, "{node}");
            c.fetch("client", "http://192.0.2.21:8080/").map(drop)
        })
    };
    c.lab.restart_daemon_with("w1", &["--balancer=ipvs"])?;
    // Find out whether the kernel has IPVS. `/proc/net/ip_vs` exists only once the module is
    // loaded, so first wait until the daemon has tried to use IPVS, which loads it.
    let has_ipvs = eventually("w1 to probe for IPVS", SOON, || {
        let status = c.meshctl("w1", "status")?.ok()?;
        ensure!(status.contains("ip_vs") || status.contains("ipvsadm"), "{status}");
        Ok(Path::new("/proc/net/ip_vs").exists())
    });
    let result = has_ipvs.and_then(|has| wait_status(!has, has));
    // Restore the default balancer, because other cases share this lab.
    c.lab.restart_daemon_with("w1", &[])?;
    result?;
    wait_status(false, false)
}

//! Runs Debian's BIRD and FRR in a lab, with the configurations of the manual.

use std::{
    collections::BTreeSet,
    env::{self, consts::ARCH},
    fs,
    io::Write as _,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};

use super::half_faults::sh;
use crate::cluster::{Cluster, SOON, eventually, run};

pub(in crate::cases) const POOL: &str = "routed:198.18.0.0/28,routed:2001:db8:18::/124";
pub(in crate::cases) const ROUTED: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(198, 18, 0, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0x18, 0, 0, 0, 0, 1)),
];

fn in_repository(path: &str) -> String {
    let tests = env::var("CARGO_MANIFEST_DIR");
    format!("{}/../{path}", tests.as_deref().unwrap_or(env!("CARGO_MANIFEST_DIR")))
}

fn package() -> Result<String> {
    let package = in_repository("target/peers/routing/package");
    ensure!(Path::new(&package).exists(), "BIRD and FRR are not here: run `cargo xtask setup`");
    Ok(package)
}

/// The first block of text below a heading of the page.
fn example(heading: &str) -> Result<String> {
    let page = fs::read_to_string(in_repository("docs/bgp.md"))?;
    let (_, section) = page.split_once(&format!("\n## {heading}\n")).context("no such heading")?;
    let (_, block) = section.split_once("```text\n").context("no block")?;
    Ok(block.split_once("```").context("the block has no end")?.0.to_owned())
}

/// Puts a node's addresses in place of the manual's.
fn adapted(c: &Cluster, text: &str, node: &str) -> Result<String> {
    let [.., number] = c.lab.node(node)?.address.octets();
    let text = text.replace("192.0.2.21", &format!("192.0.2.{number}"));
    Ok(text.replace("2001:db8:1::21", &format!("2001:db8:1::{number}")))
}

fn file(c: &Cluster, machine: &str, extension: &str) -> PathBuf {
    c.lab.places().state.join(format!("bgp-{machine}.{extension}"))
}

fn write_config(c: &Cluster, machine: &str, config: &str) -> Result<String> {
    let path = file(c, machine, "conf");
    fs::write(&path, config)?;
    Ok(path.display().to_string())
}

fn run_bird(c: &Cluster, machine: &str, config: &str) -> Result<()> {
    let socket = file(c, machine, "ctl");
    if UnixStream::connect(&socket).is_ok() {
        return Ok(());
    }

    let config = write_config(c, machine, config)?;
    let package = package()?;
    let libraries = format!("LD_LIBRARY_PATH={package}/usr/lib/{ARCH}-linux-gnu");
    let bird = format!("{package}/usr/sbin/bird");
    let socket = socket.display().to_string();
    c.on(machine, &["env", &libraries, &bird, "-c", &config, "-s", &socket])?.ok().map(drop)
}

/// Starts BIRD on the router, unless it runs.
pub(in crate::cases) fn start_router(c: &Cluster) -> Result<()> {
    let example = example("The router")?;
    let (common, sessions) = example.split_at(example.find("protocol bgp").context("no session")?);

    let mut config = common.to_owned();
    for node in c.lab.nodes() {
        config += &adapted(c, sessions, &node.name)?;
    }

    sh(c, "router", "echo 1 | tee /proc/sys/net/ipv[46]/fib_multipath_hash_policy")?;
    run_bird(c, "router", &config)
}

/// Starts BIRD on a node, unless it runs.
pub(in crate::cases) fn start_bird(c: &Cluster, node: &str) -> Result<()> {
    run_bird(c, node, &adapted(c, &example("BIRD")?, node)?)
}

/// Ends BIRD on a node.
pub(super) fn stop_bird(c: &Cluster, node: &str) -> Result<()> {
    let socket = file(c, node, "ctl");
    let mut control = UnixStream::connect(&socket)?;
    control.write_all(b"down\n")?;

    eventually("BIRD to end", SOON, || {
        ensure!(!socket.exists(), "it still has its socket");
        Ok(())
    })
}

/// Starts FRR on a node, unless it runs.
pub(super) fn start_frr(c: &Cluster, node: &str) -> Result<()> {
    if !sh(c, node, "ss -Hltn sport = :179")?.trim().is_empty() {
        return Ok(());
    }

    let config = write_config(c, node, &adapted(c, &example("FRR")?, node)?)?;
    let script = include_str!("frr.sh");
    c.on(node, &["unshare", "--mount", "sh", "-c", script, "frr", &package()?, &config])?
        .ok()
        .map(drop)
}

/// The nodes to which the router sends the clients of an address.
pub(in crate::cases) fn next_hops(c: &Cluster, address: IpAddr) -> Result<BTreeSet<String>> {
    let family = if address.is_ipv4() { "-4" } else { "-6" };
    let mut ip = Command::new("ip");
    ip.arg("-n").arg(c.lab.name().netns("router"));
    ip.args([family, "route", "show"]).arg(address.to_string());

    let route = run(ip, b"")?.ok()?;
    let hops: Vec<IpAddr> = route.split_whitespace().filter_map(|word| word.parse().ok()).collect();

    let mut nodes = c.lab.nodes();
    nodes.retain(|node| c.lab.addresses(node).iter().any(|own| hops.contains(own)));
    Ok(nodes.into_iter().map(|node| node.name).collect())
}

/// Waits until the router uses exactly these nodes, which are sorted, for both addresses.
pub(in crate::cases) fn wait_hops(c: &Cluster, nodes: &[&str]) -> Result<()> {
    eventually(&format!("routes through {nodes:?}"), SOON, || {
        for address in ROUTED {
            let hops = Vec::from_iter(next_hops(c, address)?);
            ensure!(hops == nodes, "{address} goes through {hops:?}");
        }
        Ok(())
    })
}

//! The kernel's WireGuard between routed tasks, with a service by DNAT, as kube-proxy makes one.

use std::{env, fs, process};

use anyhow::{Context, Result};

use super::{
    load::PORT,
    wiring::{BACKEND, HOSTS, Host, INGRESS, PAIRS, UNDERLAY_MTU, VIP, Wiring},
};
use crate::{cluster::published, shell::sh};

/// The MTU that wg-quick sets.
const MTU: u32 = UNDERLAY_MTU - 80;
const LISTEN_PORT: u16 = 51820;

pub(super) fn wire() -> Result<Wiring> {
    let wiring = Wiring::underlay()?;

    for host in HOSTS {
        add_task(&wiring, host)?;
        add_service(&wiring, host)?;
        add_tunnel(&wiring, host)?;
    }
    for (host, peer) in PAIRS {
        add_peer(&wiring, host, peer)?;
    }
    Ok(wiring)
}

fn add_task(wiring: &Wiring, host: Host) -> Result<()> {
    let Host { name, number, task, task_address, .. } = host;

    wiring.plug((task, "eth0"), &format!("{task_address}/24"), (name, "task"), MTU)?;
    wiring.ip(name, &format!("address add 10.9.{number}.1/24 dev task"))?;
    wiring.ip(task, &format!("route add default via 10.9.{number}.1"))
}

fn add_service(wiring: &Wiring, host: Host) -> Result<()> {
    let to_server = format!("dnat to {}:{PORT}", BACKEND.task_address);
    let rules = format!(
        "ip daddr {VIP} tcp dport {PORT} {to_server}; ip daddr {} tcp dport {} {to_server}",
        INGRESS.address,
        published(PORT)
    );
    wiring.chain(host.name, "nat hook prerouting priority dstnat", &rules)?;

    // Replies to a client outside must return through the tunnel.
    let masquerade = "ct status dnat ip saddr != 10.9.0.0/16 masquerade";
    wiring.chain(host.name, "nat hook postrouting priority srcnat", masquerade)
}

fn add_tunnel(wiring: &Wiring, host: Host) -> Result<()> {
    wiring.ip(host.name, &format!("link add wg0 up mtu {MTU} type wireguard"))?;
    wiring.ip(host.name, &format!("address add 10.9.{}.254/32 dev wg0", host.number))?;

    let key = env::temp_dir().join(format!("wired-{}.key", process::id()));
    fs::write(&key, sh("wg genkey")?).context("writing a key")?;

    let settings = format!("listen-port {LISTEN_PORT} private-key {}", key.display());
    wiring.netns(host.name).sh(&format!("wg set wg0 {settings}"))?;
    fs::remove_file(key).context("removing a key")
}

fn add_peer(wiring: &Wiring, host: Host, peer: Host) -> Result<()> {
    let key = wiring.netns(peer.name).sh("wg show wg0 public-key")?;
    let subnet = format!("10.9.{}.0/24", peer.number);

    wiring.netns(host.name).sh(&format!(
        "wg set wg0 peer {key} endpoint {}:{LISTEN_PORT} allowed-ips {subnet}",
        peer.address
    ))?;
    wiring.ip(host.name, &format!("route add {subnet} dev wg0"))
}

//! The competing tunnels, WireGuard and nebula. Each gives host N the address
//! 10.99.0.N.

use std::{env, fs, path::PathBuf, process::Command};

use anyhow::{Context, Result, ensure};

use super::hosts::Hosts;
use crate::shell::sh;

/// The address of the second host inside a tunnel.
pub(super) const SERVER: &str = "10.99.0.2";
/// WireGuard's overhead per packet in bytes, as wg-quick sets it for both IPv4 and IPv6.
pub(super) const WIREGUARD: u32 = 80;
/// nebula's overhead per packet over IPv4 in bytes: the outer headers, its own header and the tag.
const NEBULA: u32 = 60;

/// Returns the path of a file in `target/peers/tunnels`, where `cargo xtask bench encrypted`
/// unpacks the tunnels' packages.
fn unpacked(name: &str) -> Result<PathBuf> {
    let exe = env::current_exe()?;
    let target = exe.ancestors().nth(2).context("this program is not in a target directory")?;
    let file = target.join("peers/tunnels").join(name);
    ensure!(file.exists(), "{} is missing: run `cargo xtask bench encrypted`", file.display());
    Ok(file)
}

fn program(name: &str) -> Result<PathBuf> {
    unpacked(&format!("package/usr/bin/{name}"))
}

/// Returns the Debian package versions of wireguard-go and nebula, as text for the report.
pub(super) fn versions() -> String {
    let versions = ["wireguard-go", "nebula"].map(|package| {
        let file = unpacked(&format!("{package}.version")).ok();
        let version = file.and_then(|file| fs::read_to_string(file).ok());
        format!("{package} {}", version.as_deref().unwrap_or("of an unknown version").trim())
    });
    versions.join(" and ")
}

fn wait_for_packets(hosts: &mut Hosts) -> Result<()> {
    hosts
        .eventually(1, &format!("ping -c 1 -W 1 {SERVER}"))
        .context("the tunnel carries no packets")
}

/// Starts wireguard-go or the kernel's WireGuard, and waits until it carries packets. The allowed
/// IPs of host N include its task subnet, 10.90.N.0/24.
pub(super) fn wireguard(hosts: &mut Hosts, underlay_mtu: u32, in_kernel: bool) -> Result<()> {
    let dir = hosts.dir.clone();
    let key = |node: u32| dir.join(format!("{node}.key"));
    for node in [1, 2] {
        fs::write(key(node), sh("wg genkey")?)?;
    }
    for (node, other) in [(1, 2), (2, 1)] {
        let public = Command::new("wg").arg("pubkey").stdin(fs::File::open(key(other))?).output();
        let public = String::from_utf8(public.context("running `wg pubkey`")?.stdout)?;
        let link = hosts.tunnel_link(node);
        if in_kernel {
            hosts.host(node).sh(&format!("ip link add {link} type wireguard"))?;
        } else {
            hosts.spawn(node, &program("wireguard-go")?, &["-f", &link])?;
        }
        let line = format!(
            "wg set {link} listen-port 51820 private-key {} peer {public} \
             allowed-ips 10.99.0.{other}/32,10.90.{other}.0/24 endpoint 192.0.2.{other}:51820",
            key(node).display(),
        );
        hosts.eventually(node, &line).context("the tunnel rejects its settings")?;
        hosts.host(node).sh(&format!("ip link set {link} up mtu {}", underlay_mtu - WIREGUARD))?;
        hosts.host(node).sh(&format!("ip addr add 10.99.0.{node}/24 dev {link}"))?;
    }
    wait_for_packets(hosts)
}

/// Starts nebula, and waits until it carries packets.
pub(super) fn nebula(hosts: &mut Hosts, underlay_mtu: u32) -> Result<()> {
    let dir = hosts.dir.display().to_string();
    let cert = program("nebula-cert")?.display().to_string();
    sh(&format!("{cert} ca -name bench -out-crt {dir}/ca.crt -out-key {dir}/ca.key"))?;
    for (node, other) in [(1, 2), (2, 1)] {
        sh(&format!(
            "{cert} sign -ca-crt {dir}/ca.crt -ca-key {dir}/ca.key -name n{node} \
             -networks 10.99.0.{node}/24 -out-crt {dir}/{node}.crt -out-key {dir}/{node}.key"
        ))?;
        let config = format!(
            "pki: {{ca: {dir}/ca.crt, cert: {dir}/{node}.crt, key: {dir}/{node}.key}}\n\
             static_host_map: {{'10.99.0.{other}': ['192.0.2.{other}:4242']}}\n\
             lighthouse: {{am_lighthouse: false, hosts: []}}\n\
             listen: {{host: 0.0.0.0, port: 4242, batch: 64, read_buffer: 10485760, \
             write_buffer: 10485760}}\n\
             cipher: aes\n\
             tun: {{dev: {}, mtu: {}, tx_queue: 500}}\n\
             logging: {{level: error, format: text}}\n\
             firewall: {{outbound: [{{port: any, proto: any, host: any}}], \
             inbound: [{{port: any, proto: any, host: any}}]}}\n",
            hosts.tunnel_link(node),
            underlay_mtu - NEBULA,
        );
        let file = format!("{dir}/{node}.yml");
        fs::write(&file, config)?;
        hosts.spawn(node, &program("nebula")?, &["-config", &file])?;
    }
    wait_for_packets(hosts)
}

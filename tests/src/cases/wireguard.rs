//! WireGuard runs in a task behind a published port. With WireGuard's usual MTU, its packets fit
//! the client's link but are too large for the tunnel between nodes.

use std::{
    net::SocketAddr,
    path::Path,
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result, ensure};

use super::group;
use crate::{
    cluster::{Cluster, SOON, eventually, field, host_of, run},
    runner::Skipped,
};

group!("wireguard": a_task_terminates_a_tunnel);

/// Where `cargo xtask` unpacks wireguard-go.
const PROGRAM: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../target/peers/tunnels/package/usr/bin/wireguard-go");
const PORT: u16 = 51820;
/// The MTU that wg-quick sets on an Ethernet.
const MTU: u32 = 1420;
/// The addresses of the task and of the client inside the WireGuard tunnel.
const SERVER: &str = "172.29.0.1";
const CLIENT: &str = "172.29.0.2";

/// A private key and its public key.
struct Keys(String, String);

impl Keys {
    fn new() -> Result<Self> {
        let wg = |verb: &str, input: &str| {
            let mut wg = Command::new("wg");
            wg.arg(verb);
            run(wg, input.as_bytes())?.ok()
        };
        let private = wg("genkey", "")?;
        let public = wg("pubkey", &private)?;
        Ok(Self(private, public))
    }
}

/// The client's end of the tunnel, which is killed when this value is dropped.
struct Client(Child);

impl Drop for Client {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Returns a script that execs wireguard-go, and runs the command `then` once `wg0` is up.
///
/// Run it in its own mount namespace: it mounts a tmpfs on `/run`, to keep WireGuard's control
/// socket off the host.
fn script(address: &str, keys: &Keys, settings: &str, then: &str) -> String {
    let private = &keys.0;
    format!(
        "mount -t tmpfs wireguard /run || exit 1
        (
            for i in $(seq 100); do [ -S /run/wireguard/wg0.sock ] || sleep 0.1; done
            echo {private} > /run/key
            wg set wg0 private-key /run/key {settings} &&
                ip link set wg0 mtu {MTU} up && ip address add {address}/24 dev wg0 && {then}
        ) &
        exec {PROGRAM} -f wg0"
    )
}

/// Each node's counters, which show whether mesh has dropped a lost packet, and why.
fn stats(c: &Cluster) -> Result<String> {
    let mut reports = Vec::new();

    for node in c.lab.nodes() {
        let name = node.name;
        let counters = c.meshctl("m1", &format!("node stats {name}"))?.ok()?;
        reports.push(format!("{name}:\n{counters}"));
    }
    Ok(reports.join("\n"))
}

/// wireguard-go now and then sends a reply to the first four bytes of its peer's IPv6 address. The
/// task counts those packets, so that their loss is not blamed on mesh.
fn count_misaddressed(c: &Cluster) -> Result<()> {
    let chain = "type filter hook output priority 0; ip6 daddr 2001:db8:: counter";
    c.task_sh("vpn.1", &format!("nft 'table ip6 vpn {{ chain out {{ {chain}; }}; }}'")).map(drop)
}

fn misaddressed(c: &Cluster) -> Result<usize> {
    let listed = c.task_sh("vpn.1", "nft list table ip6 vpn")?;

    let mut words = listed.split_whitespace().skip_while(|word| *word != "packets");
    Ok(words.nth(1).with_context(|| listed.clone())?.parse()?)
}

fn a_task_terminates_a_tunnel(c: &Cluster) -> Result<()> {
    if !Path::new(PROGRAM).exists() {
        let remedy = "`cargo xtask test --only long-labs` fetches it";
        return Err(Skipped(format!("there is no wireguard-go; {remedy}")).into());
    }
    let (server, client) = (Keys::new()?, Keys::new()?);
    let settings = format!("listen-port {PORT} peer {} allowed-ips {CLIENT}/32", client.1);
    let serve = script(SERVER, &server, &settings, "exec meshctl whoami --http 80");
    let options = format!("--name vpn --constraint node.hostname==w1 -p {PORT}:{PORT}/udp");
    let command = ["unshare", "--mount", "sh", "-c", &serve];
    c.service_args(&Vec::from_iter(options.split(' ')), &command)?;
    count_misaddressed(c)?;

    // The IPv4 and ICMP headers take 28 bytes.
    let size = (MTU - 28).to_string();
    let ping = |count| ["ping", "-c", count, "-i0.05", "-W1", "-M", "do", "-s", &size, SERVER];
    for address in c.lab.nodes().iter().flat_map(|node| c.lab.addresses(node)) {
        let endpoint = SocketAddr::new(address, PORT);
        let settings = format!("peer {} allowed-ips {SERVER}/32 endpoint {endpoint}", server.1);
        let call = script(CLIENT, &client, &settings, "true");
        let mut start = c.lab.exec("client", &["unshare", "--mount", "sh", "-c", &call]);
        let _client = Client(start.stdout(Stdio::null()).spawn().context("start the client")?);
        eventually(&format!("a full packet to pass through {endpoint}"), SOON, || {
            c.on("client", &ping("1"))?.ok()
        })?;

        let before = misaddressed(c)?;
        let pings = c.on("client", &ping("20"))?.ok()?;
        let replies = pings.matches(" bytes from ").count() + misaddressed(c)? - before;
        ensure!(replies >= 20, "through {endpoint}: {pings}\n{}", stats(c)?);

        let answer = c.fetch("client", &format!("http://{SERVER}/"))?;
        ensure!(host_of(&field(&answer, "client")?)? == CLIENT, "{answer}");
    }
    Ok(())
}

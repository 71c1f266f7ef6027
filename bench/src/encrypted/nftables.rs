//! nftables DNAT in front of an encrypting tunnel: the equivalent of mesh's published ports and
//! VIPs on an encrypted network. Packets cross as many links as in a mesh lab:
//!
//! ```text
//! client ─ router ─┐
//!                  host 1, DNAT ═══ tunnel ═══ host 2 ─ server task
//! client task ─────┘
//! ```

use std::fs;

use anyhow::Result;

use super::hosts::Hosts;
use crate::{
    cluster::{PORTS, Via, published},
    peers::Path,
};

const SERVER: &str = "10.90.2.2";
const VIP: &str = "10.96.0.10";
/// The address of host 1, where the external client connects to published ports.
const INGRESS: &str = "192.0.2.1";
const ROUTER: &str = "192.0.2.254";
const FORWARD: &str = "sysctl -qw net.ipv4.ip_forward=1";

/// Adds a task to each of two hosts, an external client, and the nftables rules. The tasks' packets
/// take the hosts' tunnel if its MTU is given, and are otherwise routed in the clear.
pub(super) fn add(hosts: &Hosts, tunnel_mtu: Option<u32>) -> Result<()> {
    let mtu = tunnel_mtu.unwrap_or(1500);
    for (node, other) in [(1, 2), (2, 1)] {
        let (host, address) = (hosts.host(node), format!("10.90.{node}.2"));
        let task = hosts.attach(&format!("t{node}"), &address, (&host, "t0"), mtu)?;
        let next_hop = match tunnel_mtu {
            Some(_) => format!("dev {}", hosts.tunnel_link(node)),
            None => format!("via 192.0.2.{other}"),
        };
        host.sh(&format!("ip addr add 10.90.{node}.1/24 dev t0"))?;
        host.sh(&format!("ip route add 10.90.{other}.0/24 {next_hop}"))?;
        host.sh(&format!("ip route add default via {ROUTER}"))?;
        host.sh(FORWARD)?;
        task.sh(&format!("ip route add default via 10.90.{node}.1"))?;
    }
    let router = hosts.netns("sw");
    let client = hosts.attach("c", "198.51.100.7", (&router, "c0"), 1500)?;
    router.sh(&format!("ip addr add {ROUTER}/24 dev br0"))?;
    router.sh("ip addr add 198.51.100.1/24 dev c0")?;
    router.sh(FORWARD)?;
    client.sh("ip route add default via 198.51.100.1")?;
    let file = hosts.dir.join("rules.nft");
    fs::write(&file, rules())?;
    hosts.host(1).sh(&format!("nft -f {}", file.display())).map(drop)
}

/// Returns the ruleset. External clients are masqueraded, so that replies to them return through
/// the tunnel. Tasks are not masqueraded.
fn rules() -> String {
    let ports = PORTS.map(|port| format!("{} : {SERVER} . {port}", published(port))).join(", ");
    format!(
        "table ip lb {{
            chain pre {{
                type nat hook prerouting priority dstnat;
                ip daddr {VIP} dnat to {SERVER}
                ip daddr {INGRESS} dnat ip to tcp dport map {{ {ports} }}
            }}
            chain post {{
                type nat hook postrouting priority srcnat;
                iifname eth0 ct status dnat masquerade
            }}
        }}\n"
    )
}

/// Returns the client's and the server's namespaces, and the address that the client connects to.
pub(super) fn path(hosts: &Hosts, name: &'static str, via: Via) -> Path {
    let (client, to) = match via {
        Via::Address => ("t1", SERVER),
        Via::Vip => ("t1", VIP),
        Via::PublishedPort => ("c", INGRESS),
    };
    Path { name, client: hosts.netns(client), server: hosts.netns("t2"), to: to.into() }
}

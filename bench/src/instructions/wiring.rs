//! The namespaces in which another tunnel is wired by hand. Packets cross the links of a lab:
//!
//! ```text
//! client ─ router ─┬─ m1 ─ the client's task
//!                  └─ w1 ─ the server's task
//! ```

use std::fs;

use anyhow::{Context, Result};
use mesh_lab::Lab;

use crate::{
    cluster::Via,
    peers::Path,
    shell::{Netns, sh},
};

const PREFIX: &str = "wired";
pub(super) const UNDERLAY_MTU: u32 = 1500;
pub(super) const VIP: &str = "10.9.0.100";

/// A host, which has one task.
#[derive(Debug, Clone, Copy)]
pub(super) struct Host {
    pub(super) name: &'static str,
    /// The third byte of the task's address.
    pub(super) number: u8,
    pub(super) address: &'static str,
    pub(super) task: &'static str,
    pub(super) task_address: &'static str,
}

/// The host with the client's task and the published port.
pub(super) const INGRESS: Host =
    Host { name: "m1", number: 1, address: "192.0.2.11", task: "t1", task_address: "10.9.1.2" };
/// The host with the server's task.
pub(super) const BACKEND: Host =
    Host { name: "w1", number: 2, address: "192.0.2.21", task: "t2", task_address: "10.9.2.2" };
pub(super) const HOSTS: [Host; 2] = [INGRESS, BACKEND];
/// Each host with its peer.
pub(super) const PAIRS: [(Host, Host); 2] = [(INGRESS, BACKEND), (BACKEND, INGRESS)];

/// One end of a veth pair: a namespace, and the link's name there.
type End<'a> = (&'a str, &'a str);

/// The namespaces, which are removed when this is dropped.
#[derive(Debug)]
pub(super) struct Wiring {
    namespaces: Vec<String>,
}

impl Drop for Wiring {
    fn drop(&mut self) {
        for name in &self.namespaces {
            let _ = sh(&format!("ip netns del {PREFIX}-{name}"));
        }
    }
}

impl Wiring {
    /// Connects the hosts and the client. The tasks have no links yet.
    pub(super) fn underlay() -> Result<Self> {
        let mut wiring = Self { namespaces: Vec::new() };

        wiring.add("router")?;
        wiring.ip("router", "link add switch up type bridge")?;
        wiring.ip("router", "address add 192.0.2.1/24 dev switch")?;

        wiring.add("client")?;
        wiring.plug(("client", "eth0"), "198.51.100.7/24", ("router", "client"), UNDERLAY_MTU)?;
        wiring.ip("router", "address add 198.51.100.1/24 dev client")?;
        wiring.ip("client", "route add default via 198.51.100.1")?;

        for Host { name, address, task, .. } in HOSTS {
            wiring.add(name)?;
            wiring.add(task)?;
            wiring.plug(
                (name, "eth0"),
                &format!("{address}/24"),
                ("router", name),
                UNDERLAY_MTU,
            )?;
            wiring.ip("router", &format!("link set {name} master switch"))?;
            wiring.ip(name, "route add default via 192.0.2.1")?;
        }
        Ok(wiring)
    }

    /// Adds a namespace that forwards packets.
    pub(super) fn add(&mut self, name: &str) -> Result<()> {
        sh(&format!("ip netns add {PREFIX}-{name}"))?;
        self.namespaces.push(name.to_owned());

        self.ip(name, "link set lo up")?;
        self.sysctl(name, "ip_forward", "1")
    }

    pub(super) fn netns(&self, name: &str) -> Netns {
        Netns::named(&format!("{PREFIX}-{name}"))
    }

    pub(super) fn ip(&self, name: &str, arguments: &str) -> Result<()> {
        self.netns(name).sh(&format!("ip {arguments}")).map(drop)
    }

    /// Writes a setting below `/proc/sys/net/ipv4`.
    pub(super) fn sysctl(&self, name: &str, setting: &str, value: &str) -> Result<()> {
        let file = format!("/proc/sys/net/ipv4/{setting}");
        Lab::inside_netns(&self.netns(name).0, || {
            fs::write(&file, value).with_context(|| format!("writing {file}"))
        })
    }

    /// Adds a veth pair whose first end has an address.
    pub(super) fn plug(
        &self,
        (name, link): End<'_>,
        address: &str,
        (parent, port): End<'_>,
        mtu: u32,
    ) -> Result<()> {
        let peer = format!("peer name {link} mtu {mtu} netns {PREFIX}-{name}");
        self.ip(parent, &format!("link add {port} up mtu {mtu} type veth {peer}"))?;
        self.ip(name, &format!("address add {address} dev {link}"))?;
        self.ip(name, &format!("link set {link} up"))
    }

    /// Moves a link to another namespace.
    pub(super) fn move_link(&self, (name, link): End<'_>, to: &str) -> Result<()> {
        self.ip(name, &format!("link set {link} netns {PREFIX}-{to}"))
    }

    /// Adds a base chain of nftables. `kind` is what follows `type` in its declaration.
    pub(super) fn chain(&self, name: &str, kind: &str, rules: &str) -> Result<()> {
        let chain = kind.replace([' ', '-'], "_");
        let table = format!("table ip wired {{ chain {chain} {{ type {kind}; {rules}; }}; }}");
        self.netns(name).sh(&format!("nft -- {table}")).map(drop)
    }

    pub(super) fn path(&self, via: Via) -> Path {
        let (client, to) = match via {
            Via::Address => (INGRESS.task, BACKEND.task_address),
            Via::Vip => (INGRESS.task, VIP),
            Via::PublishedPort => ("client", INGRESS.address),
        };

        let server = self.netns(BACKEND.task);
        Path { name: PREFIX, client: self.netns(client), server, to: to.to_owned() }
    }
}

//! Which ports of the lab's nodes are open, to check that an upgrade exposes nothing by accident.

use std::{
    collections::BTreeSet,
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use anyhow::{Result, ensure};

use crate::{
    cases::ipv6::link_addresses,
    cluster::{Cluster, SOON, eventually},
};

/// A short timeout is enough, because a closed port refuses at once. Only a port whose service has
/// no ready task makes callers wait.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Where a TCP port must answer.
#[derive(Debug, Clone, Copy)]
pub(super) enum Port {
    /// On all nodes.
    Everywhere(u16),
    /// On this node, and on no other.
    Only(&'static str, u16),
    /// On no node.
    Nowhere(u16),
}

impl Port {
    fn number(self) -> u16 {
        match self {
            Self::Everywhere(number) | Self::Only(_, number) | Self::Nowhere(number) => number,
        }
    }

    fn answers_on(self, node: &str) -> bool {
        match self {
            Self::Everywhere(_) => true,
            Self::Only(only, _) => only == node,
            Self::Nowhere(_) => false,
        }
    }
}

/// Waits until each port answers the lab's client on exactly the nodes that its [`Port`] names.
/// Both interfaces of each node are tried, in both address families.
pub(super) fn answer(c: &Cluster, ports: &[Port]) -> Result<()> {
    let nodes = c.lab.nodes();
    let probe = || {
        let mut wrong = Vec::new();
        for (node, port) in nodes.iter().flat_map(|node| ports.iter().map(move |it| (node, it))) {
            for address in link_addresses(c, node)? {
                let address = SocketAddr::new(address, port.number());
                let answers = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok();
                if answers != port.answers_on(&node.name) {
                    let does = if answers { "answers" } else { "does not answer" };
                    wrong.push(format!("{} {does} at {address}", node.name));
                }
            }
        }
        ensure!(wrong.is_empty(), "{}", wrong.join(", "));
        Ok(())
    };
    eventually("the right ports to answer", SOON, || c.lab.inside("client", probe))
}

/// The sockets that listen on the nodes themselves, as `NODE PROTOCOL ADDRESS`.
#[derive(Debug)]
pub(super) struct Listeners(BTreeSet<String>);

impl Listeners {
    pub(super) fn list(c: &Cluster) -> Result<Self> {
        let mut all = BTreeSet::new();
        for node in c.lab.nodes() {
            for line in c.on(&node.name, &["ss", "-Hlntu"])?.ok()?.lines() {
                if let [protocol, _, _, _, local, ..] = Vec::from_iter(line.split_whitespace())[..]
                    && !(protocol == "udp" && is_ephemeral(local))
                {
                    all.insert(format!("{} {protocol} {local}", node.name));
                }
            }
        }
        ensure!(!all.is_empty(), "`ss` lists no socket, not even the managers' port");
        Ok(Self(all))
    }

    /// Checks that no listening socket was added since this list was made.
    pub(super) fn none_added(&self, c: &Cluster) -> Result<()> {
        eventually("no further socket to listen", SOON, || {
            let now = Self::list(c)?;
            let added = Vec::from_iter(now.0.difference(&self.0));
            ensure!(added.is_empty(), "new: {added:?}");
            Ok(())
        })
    }
}

/// Whether a socket's port is 32768 or higher, and so was chosen by the kernel. `ss` lists the UDP
/// sockets of clients among the listeners, and this tells them apart.
fn is_ephemeral(address: &str) -> bool {
    let port = address.rsplit(':').next().and_then(|port| port.parse::<u16>().ok());
    port.is_some_and(|port| port >= 32768)
}

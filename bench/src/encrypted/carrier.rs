//! Builds the environment for each benchmarked setup: a mesh lab, or two hosts with a competing
//! tunnel.

use anyhow::{Result, bail};

use super::{hosts::Hosts, nftables, tunnels};
use crate::{
    cluster::{Cluster, Setup, Via},
    peers::Path,
    shell::{Netns, sh},
    subject::Subject,
};

/// The prefix of the labs' names.
const LAB: &str = "benche";
/// The competing tunnels, each with a short name for its pair of hosts. nftables over WireGuard has
/// a separate pair, so that its connection tracking does not slow plain wireguard-go.
const PEERS: [(Subject, &str); 5] = [
    (Subject::KernelWireguard, "kw"),
    (Subject::Wireguard, "wg"),
    (Subject::Nebula, "ne"),
    (Subject::NftablesWireguard, "nw"),
    (Subject::Nftables, "nf"),
];

/// The running environment of one benchmarked setup: a mesh lab, or two hosts with a competing
/// tunnel. Dropping it tears the environment down.
#[derive(Debug)]
pub(super) enum Carrier {
    Lab(Cluster),
    /// A tunnel from host to host.
    Tunnel(Hosts),
    /// A task on each host and nftables as the load balancer, with or without a tunnel.
    Balanced(Hosts),
}

impl Carrier {
    /// Starts the lab or the hosts for `subject`, over an underlay with this MTU.
    pub(super) fn up(
        subject: Subject,
        mtu: u32,
        baseline: Option<&std::path::Path>,
    ) -> Result<Self> {
        if let Some(setup) = subject.setup(baseline) {
            return Cluster::up(&subject.lab(LAB), Setup { mtu, ..setup }).map(Self::Lab);
        }
        let Some(&(_, short)) = PEERS.iter().find(|(peer, _)| *peer == subject) else {
            bail!("{} is not a tunnel", subject.name());
        };
        let mut hosts = Hosts::up(short, mtu)?;
        match subject {
            Subject::Nftables => {
                nftables::add(&hosts, None)?;
                return Ok(Self::Balanced(hosts));
            }
            Subject::Nebula => tunnels::nebula(&mut hosts, mtu)?,
            _ => tunnels::wireguard(&mut hosts, mtu, subject == Subject::KernelWireguard)?,
        }
        if subject != Subject::NftablesWireguard {
            return Ok(Self::Tunnel(hosts));
        }
        nftables::add(&hosts, Some(mtu - tunnels::WIREGUARD))?;
        Ok(Self::Balanced(hosts))
    }

    /// Returns the client's and the server's namespaces, and the address that the client connects
    /// to.
    pub(super) fn path(&self, name: &'static str, via: Via) -> Result<Path> {
        match (self, via) {
            (Self::Lab(cluster), _) => cluster.path(name, via),
            (Self::Balanced(hosts), _) => Ok(nftables::path(hosts, name, via)),
            (Self::Tunnel(hosts), Via::Address) => Ok(Path {
                name,
                client: hosts.host(1),
                server: hosts.host(2),
                to: tunnels::SERVER.into(),
            }),
            (Self::Tunnel(_), _) => bail!("{name} has no balancer"),
        }
    }

    /// Returns the switch, and its port to the client's and to the server's host with that host.
    fn wiring(&self) -> (Netns, [(String, Netns); 2]) {
        match self {
            Self::Lab(cluster) => {
                (cluster.netns("router"), ["m1", "w1"].map(|it| (it.to_owned(), cluster.netns(it))))
            }
            Self::Tunnel(hosts) | Self::Balanced(hosts) => {
                (hosts.netns("sw"), [1, 2].map(|it| (format!("h{it}"), hosts.host(it))))
            }
        }
    }

    /// Limits the switch's port to the server's host to this many bits per second.
    pub(super) fn shape(&self, rate: f64) -> Result<Shaper> {
        let (switch, [_, (port, _)]) = self.wiring();
        let limit = format!("rate {rate}bit burst 32768 latency 50ms");
        switch.sh(&format!("tc qdisc add dev {port} root tbf {limit}"))?;
        Ok(Shaper { switch, port })
    }

    /// Sets whether the switch segments packets in software, and the hosts merge them with GRO.
    pub(super) fn set_segmenting(&self, on: bool) -> Result<()> {
        let (switch, ends) = self.wiring();
        let (tx, gro) = if on { ("off", "on") } else { ("on", "off") };
        for (port, host) in ends {
            switch.sh(&format!("ethtool -K {port} tx {tx}"))?;
            host.sh(&format!("ethtool -K eth0 gro {gro}"))?;
        }
        Ok(())
    }

    /// Returns the PIDs of mesh's packet processes, or of the competing tunnel's daemons.
    pub(super) fn processes(&self) -> Result<Vec<u32>> {
        match self {
            Self::Lab(cluster) => cluster.packet_processes(),
            Self::Tunnel(hosts) | Self::Balanced(hosts) => Ok(hosts.daemons()),
        }
    }
}

/// A limit on the rate of a switch's port, which ends when this is dropped.
pub(super) struct Shaper {
    switch: Netns,
    port: String,
}

impl Drop for Shaper {
    fn drop(&mut self) {
        let _ = self.switch.sh(&format!("tc qdisc del dev {} root", self.port));
    }
}

/// Whether this machine's kernel has the tunnel of `subject`. Only two subjects need one.
pub(super) fn is_in_kernel(subject: Subject) -> bool {
    let probe = match subject {
        Subject::KernelWireguard => "link add probe type wireguard".to_owned(),
        Subject::Kernel => format!(
            "xfrm state add src 192.0.2.1 dst 192.0.2.2 proto esp spi 256 aead rfc4106(gcm(aes)) \
             0x{} 128",
            "00".repeat(20)
        ),
        _ => return true,
    };
    sh(&format!("unshare --net ip {probe}")).is_ok()
}

/// Removes what a killed run left behind.
pub(super) fn remove_all() {
    Subject::remove_labs(LAB);
    PEERS.into_iter().for_each(|(_, short)| Hosts::remove(short));
}

//! The host's own network, over which the overlays run.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnetwork::IpNetwork;
use mesh_net_types::{mac::Mac, net::Mtu};

use crate::floating::Site;

/// The host's own network, as read from the kernel for this reconciliation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Underlay {
    /// The uplink's kernel index.
    pub ifindex: u32,
    /// The name of the uplink, the host's interface to the other nodes.
    pub name: String,
    /// The uplink's MTU.
    pub mtu: Mtu,
    /// The uplink's MAC.
    pub mac: Mac,
    /// This node's tunnel endpoint, which is one of its addresses.
    pub vtep: IpAddr,
    /// All addresses of the node, except those on loopback and on interfaces that we created. The
    /// value says whether published ports answer at the address.
    pub addresses: BTreeMap<IpAddr, bool>,
    /// The gateway addresses of local networks, which are on our own veths. The value says whether
    /// published ports answer at the address.
    pub gateways: BTreeMap<IpAddr, bool>,
    /// Maps an interface's name to its kernel index and its addresses. Only interfaces with an
    /// address in `addresses` are included. One with alternative names appears under each name.
    pub links: BTreeMap<String, (u32, BTreeSet<IpAddr>)>,
    /// Ranges that may contain local addresses which `addresses` does not list. The value says
    /// whether published ports answer at those addresses of the range that the kernel treats as
    /// local. If ranges overlap, the longest prefix wins.
    pub ranges: BTreeMap<IpNetwork, bool>,
    /// The floating addresses that this node can hold now. `addresses` lists them whether the node
    /// holds them or not, so that no map needs to change when one moves.
    pub floating: BTreeMap<IpAddr, Site>,
    /// Whether published ports stay closed on the uplink. An inherited `publish_on` keeps them
    /// closed on an L3 uplink, such as a VPN's, so that an upgrade opens no port.
    pub uplink_closed: bool,
    /// The kernel indexes of the interfaces, besides the uplink, that serve published ports and
    /// answer other nodes' probes.
    pub entrances: BTreeSet<u32>,
    /// The kernel indexes of L3 devices, whose packets have no Ethernet header.
    pub l3_devices: BTreeSet<u32>,
    /// The kernel indexes of interfaces that have the older `ingress` queueing discipline, so that
    /// no egress BPF program can be attached to them. Empty if programs are attached with tcx.
    pub one_way: BTreeSet<u32>,
    /// The next hop towards each known tunnel endpoint. An endpoint without an entry is on-link.
    pub next_hops: BTreeMap<IpAddr, IpAddr>,
    /// The peers' tunnel endpoints that only the kernel can send to: their route uses another
    /// interface than the uplink, or has more than a next hop of their family. The value is the MTU
    /// of that other interface, if there is one.
    pub detours: BTreeMap<IpAddr, Mtu>,
    /// The host's interfaces on which we must enable IPv4 forwarding, because replies to tasks may
    /// arrive there. Interfaces where the host has enabled it itself are not listed.
    pub unforwarded: BTreeSet<String>,
    /// The host's IPv6 settings, or `None` if the kernel has no IPv6.
    pub ipv6: Option<HostIpv6>,
}

/// The host's IPv6 settings.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostIpv6 {
    /// The IPv6 forwarding sysctls that the host has enabled itself.
    pub forwarding: BTreeSet<Forwarding6>,
    /// The interfaces that have the `force_forwarding` sysctl set. The host forwards their packets
    /// even if global IPv6 forwarding is off.
    pub forced: BTreeSet<String>,
    /// The host's bridges.
    pub bridges: BTreeSet<String>,
    /// The kernel indexes of the interfaces, besides the uplink, on which IPv6 clients can arrive
    /// (compare [`Underlay::entrances`]). They get BPF programs only while a published port or a
    /// task accepts IPv6 clients from outside the cluster.
    pub entrances: BTreeSet<u32>,
    /// Whether the kernel refuses our IPv6 nft table, so that the host cannot masquerade.
    pub lacks_nat: bool,
}

impl Underlay {
    /// Whether the uplink is an L3 device, such as a VPN's.
    #[must_use]
    pub fn is_l3_device(&self) -> bool {
        self.l3_devices.contains(&self.ifindex)
    }
}

/// A sysctl `net.ipv6.conf.*.forwarding` of the host that we enable while it is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Forwarding6 {
    /// `net.ipv6.conf.all.forwarding`. Without it the kernel forwards no IPv6 packets. With it, the
    /// kernel forwards packets from every interface.
    All,
    /// The setting of `lo`. It is needed because the BPF programs look up IPv6 routes as if the
    /// packet came from `lo`.
    Loopback,
}

impl Forwarding6 {
    /// Both settings.
    pub const BOTH: [Self; 2] = [Self::All, Self::Loopback];

    /// The setting's directory in `/proc/sys/net/ipv6/conf`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::All => "all",
            Self::Loopback => "lo",
        }
    }
}

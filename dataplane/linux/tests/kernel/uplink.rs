//! The kinds of uplink that a test node can have. With every kind, the interface is named `up0`,
//! and other nodes reach the node at the address [`vtep`].

use std::net::Ipv4Addr;

use mesh_linux::netns;

use crate::{
    cluster::Encryption,
    cluster::{ROUTER, tunnel_end, vtep},
    host::sh,
    tun_link::TunLink,
};

/// The address of every node behind NAT.
pub(crate) const PRIVATE: Ipv4Addr = Ipv4Addr::new(172, 20, 0, 5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Uplink {
    /// A port of the router's switch.
    Ethernet,
    /// Like `Ethernet`, with the minimum MTU of IPv6.
    LowMtu,
    /// A TUN device with this MTU, connected to a TUN device on the router.
    Tun(u32),
    /// The node has the address [`PRIVATE`], behind a gateway of its own that does 1:1 NAT.
    Nat,
}

impl Uplink {
    pub(crate) fn mtu(self) -> u32 {
        match self {
            Self::Ethernet | Self::Nat => 1500,
            Self::LowMtu => 1280,
            Self::Tun(mtu) => mtu,
        }
    }

    /// The name of the namespace that does NAT for this node.
    pub(crate) fn gateway(node: &str) -> String {
        format!("{node}-nat")
    }

    /// Connects the namespace `node` to the router. For a TUN uplink, the caller must keep the
    /// returned `TunLink`, because dropping it cuts the connection.
    pub(crate) fn connect(
        self,
        number: u64,
        encryption: Encryption,
        node: &str,
        router: &str,
    ) -> Option<TunLink> {
        let (address, end) = (vtep(number), tunnel_end(number, encryption));
        let plug = |host: &str| {
            format!(
                "ip -n {host} link add up0 type veth peer name p{number} netns {router}
                ip -n {router} link set p{number} master switch up
                ip -n {host} addr add {address}/24 dev up0
                ip -n {host} link set up0 up
                ip -n {host} route add default via {ROUTER}\n"
            )
        };
        let mut tun = None;
        let mut script = match self {
            Self::Ethernet => plug(node),
            Self::LowMtu => format!(
                "{}ip -n {node} link set up0 mtu {mtu}
                ip -n {router} link set p{number} mtu {mtu}\n",
                plug(node),
                mtu = self.mtu(),
            ),
            Self::Tun(mtu) => {
                tun = Some(TunLink::named([(node, "up0"), (router, &format!("p{number}"))]));
                format!(
                    "ip -n {node} link set up0 mtu {mtu}
                    ip -n {node} addr add {address}/24 dev up0
                    ip -n {node} route add default dev up0
                    ip -n {router} link set p{number} mtu {mtu}
                    ip -n {router} route add {address} dev p{number}
                    ip -n {router} route replace {end} dev p{number}
                    ip netns exec {router} sysctl -qw net.ipv4.conf.switch.proxy_arp=1
                    ip netns exec {router} sysctl -qw net.ipv4.neigh.switch.proxy_delay=0
                    ip netns exec {router} sysctl -qw net.ipv6.conf.all.forwarding=1\n"
                )
            }
            Self::Nat => {
                let gateway = Self::gateway(node);
                netns::create(&gateway).expect("a namespace");
                plug(&gateway)
                    + &format!(
                        "ip -n {gateway} link add in0 up type veth peer name up0 netns {node}
                        ip -n {gateway} addr add 172.20.0.1/24 dev in0
                        ip -n {node} addr add {PRIVATE}/24 dev up0
                        ip -n {node} link set up0 up
                        ip -n {node} route add default via 172.20.0.1
                        ip netns exec {gateway} sysctl -qw net.ipv4.ip_forward=1
                        ip netns exec {gateway} nft 'table ip nat {{
                            chain inwards {{
                                type nat hook prerouting priority dstnat
                                ip daddr {address} dnat to {PRIVATE}
                            }}
                            chain outwards {{
                                type nat hook postrouting priority srcnat
                                ip saddr {PRIVATE} snat to {address}
                            }}
                        }}'\n"
                    )
            }
        };
        if end.is_ipv6() {
            script += &format!("ip -n {node} addr add {end}/64 dev up0 nodad");
        }
        sh(&format!("set -e\nip -n {node} link set lo up\n{script}"));
        tun
    }
}

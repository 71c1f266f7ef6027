//! Adds IPv6 to a test cluster: on the links, in the records and on the tasks' interfaces.
//!
//! ```text
//! client 2001:db8:c::7 ── router 2001:db8:c::1, fd00:1::ff ── n1 fd00:1::1, n2 ::2, n3 ::3
//! ```

use mesh_net_types::{record::Subnet, task::InterfaceSpec};

use super::{Cluster, NO_RATE_LIMITS, ROUTER6};
use crate::{
    family::{CLIENT6, Family, VIP6, on_overlay},
    host::sh,
    node::{INGRESS, OVERLAY, WEB},
};

/// The router's link-local address on both of its links.
pub(crate) const ROUTER_LINK_LOCAL: &str = "fe80::ff";
/// The host part of the overlay network's gateway.
const GATEWAY: u16 = 254;

/// The address families of the overlay network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Overlay {
    V4,
    DualStack,
    V6,
}

impl Cluster {
    /// Gives IPv6 to the nodes' Ethernet uplinks, the router and the client, and lets published
    /// ports answer on it. The cluster must not have tasks yet.
    pub(crate) fn with_ipv6(mut self, overlay: Overlay) -> Self {
        self.connect_ipv6();
        self.publish_ipv6(true);
        self.overlay = overlay;
        let range = format!("{}/64", on_overlay(0)).parse().unwrap();
        let subnet = Subnet { range, gateway: on_overlay(GATEWAY).into() };
        let network = self.records.networks.get_mut(&OVERLAY).unwrap();
        let web = self.records.services.get_mut(&(OVERLAY, WEB)).unwrap();
        match overlay {
            Overlay::V4 => {}
            Overlay::DualStack => (network.more_subnets, web.vip6) = (vec![subnet], Some(VIP6)),
            Overlay::V6 => {
                (network.subnet, network.gateway) = (subnet.range, subnet.gateway);
                web.vip = Some(VIP6.into());
            }
        }
        self
    }

    /// Sets whether published ports answer on IPv6. This takes effect in the next reconciliation
    /// round.
    pub(crate) fn publish_ipv6(&mut self, on: bool) {
        self.records.networks.get_mut(&INGRESS).unwrap().publish_ipv6 = on;
    }

    /// Configures IPv6 on the underlay.
    ///
    /// The router and the nodes need a link-local address to solicit neighbours for forwarded
    /// packets. The automatic one is unusable for a second or two during duplicate address
    /// detection, so each gets a second one with `nodad`.
    fn connect_ipv6(&self) {
        let (router, client) = (self.netns("router"), self.netns("client"));
        let mut script = format!(
            "set -e
            ip netns exec {router} sysctl -qw net.ipv6.conf.all.forwarding=1
            ip -n {router} addr add {ROUTER_LINK_LOCAL}/64 dev switch nodad
            ip -n {router} addr add {ROUTER_LINK_LOCAL}/64 dev out0 nodad
            ip -n {router} addr add 2001:db8:c::1/64 dev out0 nodad
            ip -n {client} addr add {CLIENT6}/64 dev eth0 nodad
            ip -n {client} route add default via 2001:db8:c::1\n"
        );
        for member in &self.members {
            let (name, number) = (&member.netns, member.number);
            script += &format!(
                "ip -n {name} addr replace {}/64 dev up0 nodad
                ip -n {name} addr add fe80::1:{number}/64 dev up0 nodad
                ip -n {name} route add default via {ROUTER6}
                ip netns exec {name} sysctl -qw {NO_RATE_LIMITS}\n",
                Family::V6.node(number),
            );
        }
        sh(&script);
    }
}

impl Overlay {
    /// Converts an IPv4-only overlay interface to the address families that `self` stands for.
    pub(super) fn configure(self, eth0: &mut InterfaceSpec) {
        let address = format!("{}/64", on_overlay(eth0.endpoint.get() as u16));
        match self {
            Self::V4 => {}
            Self::DualStack => eth0.address6 = Some(address.parse().unwrap()),
            Self::V6 => {
                eth0.address = address.parse().unwrap();
                eth0.gateway = on_overlay(GATEWAY).into();
            }
        }
    }
}

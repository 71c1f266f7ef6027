//! A container's interface on a `macvlan` or `ipvlan` network. It has no BPF program and no map
//! entry.

use mesh_net_types::lan::{self, Parent};

use super::{Builder, task::Interface};
use crate::object::{Key, LanLink, Ns, Value};

impl Builder<'_> {
    pub(super) fn lan_link(&mut self, interface: &Interface, parent: &Parent) {
        let Interface { attachment, spec, network, .. } = *interface;
        // The kernel removes the interface with its parent. Both may return, as a USB adapter does.
        if !self.input.layer2.parents.contains(&parent.link) {
            return;
        }
        if lan::vlan(&parent.link).is_some() {
            self.put(Key::Vlan(parent.link.clone()), Value::Present);
        }
        let link = LanLink {
            netns: attachment.netns,
            ifname: spec.ifname.clone(),
            parent: parent.clone(),
            mac: spec.fixed_mac,
            mtu: network.and_then(|network| network.mtu),
        };
        self.put(Key::LanLink(spec.endpoint), Value::LanLink(link));
        if self.input.underlay.ipv6.is_some() {
            // Otherwise the LAN's router could give the container an address that nobody expects.
            let path = format!("net/ipv6/conf/{}/disable_ipv6", spec.ifname);
            let value = if interface.has_ipv6() { "0" } else { "1" };
            self.sysctl(Ns::Task(attachment.netns), Some(spec.endpoint), path, value);
        }
        self.addressing(interface);
    }
}

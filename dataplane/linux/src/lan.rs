//! Observes and creates the links of `macvlan` and `ipvlan` networks.
//!
//! An interface is never changed. One that is down, renamed or no longer wanted counts as a stray,
//! so it is deleted, and created again if it is wanted.

use std::os::fd::AsFd;

use mesh_dataplane::{
    Desired, Key, NetnsId, Ns, Stray, Value, host_name,
    object::{LINK_ALIAS, LanLink, endpoint_of},
};
use mesh_net_types::{EndpointId, lan};

use crate::{
    apply::Apply,
    error::OpError,
    netlink::ignore_missing,
    observe::Round,
    rtnl::{self, Link, LinkChange},
    sysctl::write_sysctl,
};

impl Round {
    /// Observes a link of the node, if it is a parent that is wanted or that mesh has created.
    pub(crate) fn vlan(&mut self, link: &Link, desired: &Desired) {
        if lan::vlan(&link.name).is_some() {
            let key = Key::Vlan(link.name.clone());
            if link.kind == "vlan" && link.alias == LINK_ALIAS || desired.objects.contains_key(&key)
            {
                self.put(key, Value::Present);
            }
        }
    }

    /// Observes a link of a task. Returns its endpoint if it is a wanted interface.
    pub(crate) fn lan_link(
        &mut self,
        netns: NetnsId,
        link: &Link,
        desired: &Desired,
    ) -> Option<EndpointId> {
        if !["macvlan", "ipvlan"].contains(&link.kind.as_str()) {
            return None;
        }
        let mut all =
            desired.objects.range(Key::LanLink(EndpointId::MIN)..=Key::LanLink(EndpointId::MAX));
        let wanted = all.find(|(_, value)| {
            matches!(value, Value::LanLink(it) if it.netns == netns && it.ifname == link.name)
        });
        // A link whose creation was cut short has only its provisional name.
        let endpoint = endpoint_of(&link.alias).or_else(|| endpoint_of(&link.name));
        match wanted {
            Some((key, value)) if key.veth() == endpoint && link.is_up() => {
                self.put(key.clone(), value.clone());
                return endpoint;
            }
            None if endpoint.is_none() => {}
            _ => {
                let stray = Stray::Link { index: link.index, name: link.name.clone() };
                self.put(Key::Stray(Ns::Task(netns), stray), Value::Present);
            }
        }
        None
    }
}

impl Apply<'_> {
    fn index_named(&mut self, name: &str) -> Result<u32, OpError> {
        Ok(rtnl::link_named(self.socket, name)?.ok_or(OpError::NoLink)?.index)
    }

    pub(crate) fn add_vlan(&mut self, name: &str) -> Result<(), OpError> {
        let (trunk, id) = lan::vlan(name).ok_or(OpError::NoLink)?;
        let trunk = self.index_named(trunk)?;
        rtnl::add_vlan(self.socket, name, trunk, id)?;
        // The node itself must not appear on the VLAN. A node without IPv6 lacks the setting.
        let _ = write_sysctl(&format!("net/ipv6/conf/{name}/disable_ipv6"), "1");
        let change = LinkChange { up: Some(true), alias: Some(LINK_ALIAS), ..Default::default() };
        let index = self.index_named(name)?;
        Ok(rtnl::set_link(self.socket, index, &change)?)
    }

    pub(crate) fn delete_vlan(&mut self, name: &str) -> Result<(), OpError> {
        let Some(link) = rtnl::link_named(self.socket, name)? else { return Ok(()) };
        ignore_missing(rtnl::delete_link(self.socket, link.index))
    }

    pub(crate) fn add_lan_link(&mut self, id: EndpointId, link: &LanLink) -> Result<(), OpError> {
        let parent = self.index_named(&link.parent.link)?;
        let task = self.round.tasks.get_mut(&link.netns).ok_or(OpError::NoNetns)?;

        // Linux 6.12 and older refuse a name that one of the node's links has, such as `eth0`,
        // although the new link is in another namespace.
        let alias = host_name(id);
        rtnl::add_lan_link(self.socket, &alias, link, parent, task.netns.file().as_fd())?;
        let socket = task.socket(self.node_netns)?;
        let index = rtnl::link_named(socket, &alias)?.ok_or(OpError::NoLink)?.index;

        // An `ipvlan` link ignores the MTU in the request that creates it.
        let mtu = link.mtu.map(|mtu| mtu.get());
        let marked = LinkChange { alias: Some(&alias), mtu, ..Default::default() };
        let finished = rtnl::set_link(socket, index, &marked)
            .and_then(|()| rtnl::bring_up_as(socket, index, &link.ifname));
        if let Err(error) = finished {
            ignore_missing(rtnl::delete_link(socket, index))?;
            return Err(error.into());
        }
        task.index_of.insert(id, index);
        Ok(())
    }
}

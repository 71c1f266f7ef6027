//! Applies the operations of a plan to the kernel.

use std::{collections::BTreeSet, net::Ipv4Addr, os::fd::AsFd};

use ipnetwork::{IpNetwork, Ipv4Network};
use mesh_dataplane::{
    Family, Forwarding6, Hook, Key, LinkRef, NetnsId, Ns, Op, Program, RouteTable, Stray,
    TaskRoute, Tunnel, Value, Veth,
    desired::{FORWARDING, LOOPBACK_IFINDEX},
    host_name,
    object::{GSO_SEGMENTS_MAX, LINK_ALIAS, Vxlan, egress_peer_name},
};
use mesh_net_types::{ids::EndpointId, mac::Mac};

use crate::{
    bpf::Bpf,
    bpf_sys::{self, TCX_EGRESS, TCX_INGRESS},
    codec,
    error::{Failure, OpError},
    forwarding6,
    netlink::{Socket, ignore_missing},
    netns::Netns,
    netns_cache::TaskNs,
    nft::NftTables,
    observe::Round,
    rtnl::{
        self, LinkChange, MAIN_TABLE, Metrics, VethEnd,
        rules::{self, RECEIPT_TABLE, REPLY_TABLE},
    },
    sweep::ignore_windows,
    sysctl::{sysctl_path, write_sysctl},
    unlink::unlink,
};

/// The sockets, BPF maps and other kernel handles with which a plan is applied.
#[derive(Debug)]
pub(crate) struct Apply<'a> {
    pub(crate) node_netns: &'a Netns,
    pub(crate) socket: &'a mut Socket,
    pub(crate) bpf: &'a Bpf,
    pub(crate) nft: &'a mut NftTables,
    pub(crate) round: &'a mut Round,
}

impl Apply<'_> {
    /// Applies all operations, continuing past failures. Returns the keys of those that succeeded.
    pub(crate) fn apply_all(&mut self, ops: &[Op], failures: &mut Vec<Failure>) -> Vec<Key> {
        let mut done = Vec::new();
        let mut broken: BTreeSet<EndpointId> = BTreeSet::new();
        // The new veth pairs whose task end is still down.
        let mut created = Vec::new();
        let mut is_forwarding_stuck = false;
        for op in ops {
            let key = op.key();
            let is_veth_hook = matches!(key, Key::Hook(Hook::FromTask(_) | Hook::ToTask(_)));
            if !is_veth_hook
                && !matches!(
                    key,
                    Key::Veth(_)
                        | Key::LanLink(_)
                        | Key::Loopback(_)
                        | Key::AltName(..)
                        | Key::Sysctl { .. }
                )
            {
                self.bring_up(&mut created, &mut broken, failures);
            }
            // IPv6 forwarding must never be on without the nftables table that restricts it. So if
            // the operation on one of the two fails, the other is skipped.
            let is_forwarding =
                matches!(key, Key::Nft(Family::V6) | Key::Forwarding6(Forwarding6::All));
            if key.veth().is_some_and(|veth| broken.contains(&veth))
                || (is_forwarding && is_forwarding_stuck)
            {
                // Skip this operation: one that it depends on has failed, and that failure is
                // already reported.
                continue;
            }
            let bpf = self.bpf;
            match bpf.patches.keep_through(op, || self.apply_op(op)) {
                Ok(()) => {
                    if let Op::Put { key: Key::Veth(endpoint), old: None, .. } = op {
                        created.push(*endpoint);
                    }
                    done.push(key.clone());
                }
                Err(OpError::NoLink) if !broken.is_empty() => {}
                Err(error) => {
                    if let Key::Veth(endpoint) | Key::LanLink(endpoint) = key {
                        broken.insert(*endpoint);
                    }
                    // If a BPF program cannot be attached to a new veth, keep the veth down, so
                    // that no traffic bypasses network policy.
                    if is_veth_hook
                        && let Some(at) = created.iter().position(|it| key.veth() == Some(*it))
                    {
                        broken.insert(created.remove(at));
                    }
                    is_forwarding_stuck |= is_forwarding;
                    let message = format!("cannot {op}: {error}");
                    failures.push(Failure { key: Some(key.clone()), message });
                }
            }
        }
        self.bring_up(&mut created, &mut broken, failures);
        done
    }

    /// Brings up the task-side ends of new veth pairs. Call it only after their sysctls are set:
    /// with the default values, the kernel would start duplicate address detection and solicit
    /// routers.
    fn bring_up(
        &mut self,
        created: &mut Vec<EndpointId>,
        broken: &mut BTreeSet<EndpointId>,
        failures: &mut Vec<Failure>,
    ) {
        let up = LinkChange { up: Some(true), ..LinkChange::default() };
        for endpoint in created.drain(..) {
            let result = self.task_link(endpoint).and_then(|(socket, index)| {
                rtnl::set_link(socket, index, &up).map_err(OpError::from)
            });
            if let Err(error) = result {
                broken.insert(endpoint);
                let key = Key::Veth(endpoint);
                let message = format!("cannot bring {key} up: {error}");
                failures.push(Failure { key: Some(key), message });
            }
        }
    }

    fn apply_op(&mut self, op: &Op) -> Result<(), OpError> {
        match op {
            Op::Put { key, value, old } => self.put(key, value, old.as_ref()),
            Op::Delete { key, old } => self.delete(key, old),
        }
    }

    fn put(&mut self, key: &Key, value: &Value, old: Option<&Value>) -> Result<(), OpError> {
        match (key, value) {
            (Key::Sysctl { ns, path, .. }, Value::Sysctl(text)) => self.sysctl(*ns, path, text),
            (Key::Vxlan(tunnel), Value::Vxlan(vxlan)) => self.vxlan(*tunnel, vxlan, old),
            (Key::Veth(endpoint), Value::Veth(veth)) => self.veth(*endpoint, veth, old),
            (Key::LanLink(endpoint), Value::LanLink(link)) => self.add_lan_link(*endpoint, link),
            (Key::Vlan(name), _) => self.add_vlan(name),
            (Key::Loopback(netns), _) => {
                let change = LinkChange { up: Some(true), ..LinkChange::default() };
                let socket = self.task_socket(*netns)?;
                rtnl::set_link(socket, LOOPBACK_IFINDEX, &change)?;
                recreate_address(socket, LOOPBACK_IFINDEX, LOOPBACK_ADDRESS)
            }
            (Key::AltName(endpoint, name), _) => {
                let (socket, index) = self.task_link(*endpoint)?;
                Ok(rtnl::add_altname(socket, index, name)?)
            }
            (Key::Address(endpoint, address), _) => {
                let (socket, index) = self.task_link(*endpoint)?;
                // Shorten the interval between neighbour solicitations whenever an IPv6 address is
                // added. Doing so when the interface is created is not enough, because it may not
                // have IPv6 then.
                if address.is_ipv6() {
                    rtnl::speed_up_resolution(socket, index, Family::V6)?;
                }
                recreate_address(socket, index, *address)
            }
            (Key::Route(netns, table, to), Value::Route(route)) => {
                let TaskRoute { endpoint, gateway, mtu, advmss } = *route;
                let index = *self.task(*netns)?.index_of.get(&endpoint).ok_or(OpError::NoLink)?;
                let (socket, metrics) = (self.task_socket(*netns)?, Metrics { mtu, advmss });
                Ok(rtnl::add_route(
                    socket,
                    table_number(*table),
                    Some(*to),
                    gateway,
                    index,
                    metrics,
                )?)
            }
            (Key::ReplyRule(netns, from, to), _) => {
                Ok(rules::add(self.task_socket(*netns)?, *from, *to)?)
            }
            (Key::HostAddress(endpoint, address), _) => {
                let index = self.index(LinkRef::Veth(*endpoint))?;
                recreate_address(self.socket, index, (*address).into())
            }
            (Key::HostRoute(to), Value::HostRoute(link)) => {
                let index = self.index(*link)?;
                let to = Some(IpNetwork::from(*to));
                // This replaces any route to exactly this address, whoever added it: the address
                // belongs to a task on this node.
                Ok(rtnl::add_route(self.socket, MAIN_TABLE, to, None, index, Metrics::default())?)
            }
            (Key::Neighbour(endpoint, address), Value::Neighbour(mac)) => {
                let index = self.index(LinkRef::Veth(*endpoint))?;
                Ok(rtnl::add_neighbour(self.socket, index, *address, *mac)?)
            }
            (Key::Nft(family), Value::Nft(body)) => {
                if self.nft.is_about_to_appear(*family) {
                    // The sweep that follows tries again, and reports a failure.
                    let _ = ignore_windows(*family);
                }
                self.nft.set(*family, Some(body))
            }
            (Key::Forwarding6(setting), _) => Ok(forwarding6::set(*setting, true)?),
            (Key::Table(offset), Value::Table(table)) => {
                let fits =
                    self.bpf.maglev.write(*offset as usize, table.iter().map(|it| it.bits()));
                if fits { Ok(()) } else { Err(OpError::MapFull) }
            }
            (Key::Hook(hook), Value::Hook(Program::Current(link))) => self.attach(*hook, *link),
            _ => self.put_entry(key, value),
        }
    }

    fn put_entry(&mut self, key: &Key, value: &Value) -> Result<(), OpError> {
        let links = &self.round.links;
        let (map, bytes) = codec::encode_key(key, links).ok_or(OpError::NoLink)?;
        let value = codec::encode_value(value, links).ok_or(OpError::NoLink)?;
        match self.bpf.map(map).put(&bytes, &value) {
            Err(error) if error.raw_os_error() == Some(libc::E2BIG) => Err(OpError::MapFull),
            other => Ok(other?),
        }
    }

    fn delete(&mut self, key: &Key, old: &Value) -> Result<(), OpError> {
        match key {
            Key::Sysctl { .. } | Key::Loopback(_) | Key::AltName(..) | Key::Table(_) => Ok(()),
            Key::Vlan(name) => self.delete_vlan(name),
            Key::Vxlan(tunnel) => {
                let link = LinkRef::Vxlan(*tunnel);
                let index = self.index(link)?;
                self.round.links.remove(link);
                ignore_missing(rtnl::delete_link(self.socket, index))
            }
            Key::Veth(endpoint) => {
                let index = self.index(LinkRef::Veth(*endpoint))?;
                self.round.links.remove(LinkRef::Veth(*endpoint));
                let Self { node_netns, socket, .. } = self;
                ignore_missing(node_netns.visit(node_netns, || Ok(unlink(socket, index)))?)
            }
            Key::Address(endpoint, address) => {
                let (socket, index) = self.task_link(*endpoint)?;
                ignore_missing(rtnl::delete_address(socket, index, *address))
            }
            Key::Route(netns, table, to) => {
                let Value::Route(TaskRoute { endpoint, gateway, .. }) = *old else { return Ok(()) };
                let index_of = &self.task(*netns)?.index_of;
                let Some(index) = index_of.get(&endpoint).copied() else { return Ok(()) };
                let (socket, table) = (self.task_socket(*netns)?, table_number(*table));
                ignore_missing(rtnl::delete_route(socket, table, Some(*to), gateway, index, 0))
            }
            Key::ReplyRule(netns, from, to) => {
                ignore_missing(rules::delete(self.task_socket(*netns)?, *from, *to))
            }
            Key::HostAddress(endpoint, address) => {
                let index = self.index(LinkRef::Veth(*endpoint))?;
                ignore_missing(rtnl::delete_address(self.socket, index, (*address).into()))
            }
            Key::HostRoute(to) => {
                let Value::HostRoute(link) = old else { return Ok(()) };
                let index = self.index(*link)?;
                let to = Some(IpNetwork::from(*to));
                ignore_missing(rtnl::delete_route(self.socket, MAIN_TABLE, to, None, index, 0))
            }
            Key::Neighbour(endpoint, address) => {
                let index = self.index(LinkRef::Veth(*endpoint))?;
                ignore_missing(rtnl::delete_neighbour(self.socket, index, *address))
            }
            Key::Nft(family) => self.nft.set(*family, None),
            Key::Forwarding6(setting) => Ok(forwarding6::set(*setting, false)?),
            Key::Hook(hook) => self.detach(*hook, old),
            Key::Config => self.clear_config(),
            Key::Stray(ns, stray) => self.delete_stray(*ns, stray),
            _ => {
                let (map, bytes) =
                    codec::encode_key(key, &self.round.links).ok_or(OpError::NoLink)?;
                Ok(self.bpf.map(map).delete(&bytes)?)
            }
        }
    }

    fn delete_stray(&mut self, ns: Ns, stray: &Stray) -> Result<(), OpError> {
        let socket = match ns {
            Ns::Node => &mut *self.socket,
            Ns::Task(netns) => self.task_socket(netns)?,
        };
        ignore_missing(match *stray {
            Stray::Link { index, .. } => rtnl::delete_link(socket, index),
            Stray::Address { index, address } => rtnl::delete_address(socket, index, address),
            Stray::Route { to, gateway, oif, metric } => {
                rtnl::delete_route(socket, MAIN_TABLE, to, gateway, oif.unwrap_or(0), metric)
            }
            Stray::Filter { index, parent, info, handle } => {
                rtnl::delete_filter_at(socket, index, parent, info, handle)
            }
            Stray::Tcx { index, program, link, egress } => {
                let side = if egress { TCX_EGRESS } else { TCX_INGRESS };
                return Ok(bpf_sys::detach_tcx(index, side, program, link)?);
            }
        })
    }

    /// Zeroes the entry of `CONFIG`. An array map's entry cannot be deleted, so all zeros stands
    /// for "no configuration".
    fn clear_config(&mut self) -> Result<(), OpError> {
        let (_, size) = codec::sizes(mesh_dataplane::MapId::Config);
        let map = self.bpf.map(mesh_dataplane::MapId::Config);
        Ok(map.put(&0u32.to_ne_bytes(), &vec![0; size])?)
    }

    fn index(&self, link: LinkRef) -> Result<u32, OpError> {
        self.round.links.index(link).ok_or(OpError::NoLink)
    }

    fn task(&mut self, netns: NetnsId) -> Result<&mut TaskNs, OpError> {
        self.round.tasks.get_mut(&netns).ok_or(OpError::NoNetns)
    }

    /// Returns a socket in a task's namespace.
    fn task_socket(&mut self, netns: NetnsId) -> Result<&mut Socket, OpError> {
        let node_netns = self.node_netns;
        self.task(netns)?.socket(node_netns)
    }

    /// Returns a socket in the endpoint's namespace, and the index of its veth there.
    fn task_link(&mut self, endpoint: EndpointId) -> Result<(&mut Socket, u32), OpError> {
        if endpoint.is_egress_link() {
            let peer = rtnl::link_named(self.socket, &egress_peer_name(endpoint))?;
            return Ok((&mut *self.socket, peer.ok_or(OpError::NoLink)?.index));
        }

        let index_in = |task: &mut TaskNs| task.index_of.get(&endpoint).copied();
        let mut tasks = self.round.tasks.values_mut();
        let found = tasks.find_map(|task| index_in(task).map(|index| (task, index)));
        let (task, index) = found.ok_or(OpError::NoLink)?;
        Ok((task.socket(self.node_netns)?, index))
    }

    fn sysctl(&mut self, ns: Ns, path: &str, value: &str) -> Result<(), OpError> {
        match ns {
            // mesh enables forwarding with the special value `FORWARDING`, which marks the setting
            // as ours to turn off later. If another process has enabled forwarding since we
            // observed the kernel, keep its value, so that we never turn it off.
            Ns::Node if value == FORWARDING && is_on(path) => Ok(()),
            Ns::Node => Ok(write_sysctl(path, value)?),
            Ns::Task(id) => {
                let node_netns = self.node_netns;
                Ok(self.task(id)?.netns.visit(node_netns, || write_sysctl(path, value))?)
            }
        }
    }

    fn vxlan(&mut self, tunnel: Tunnel, vxlan: &Vxlan, old: Option<&Value>) -> Result<(), OpError> {
        let reference = LinkRef::Vxlan(tunnel);
        let Some(Value::Vxlan(_)) = old else {
            match rtnl::add_vxlan(self.socket, tunnel.name(), vxlan.port, vxlan.mtu.get()) {
                Err(error) if error.is(libc::EADDRINUSE) || error.is(libc::EEXIST) => {
                    return Err(OpError::PortTaken(vxlan.port));
                }
                other => other?,
            }
            let link = rtnl::link_named(self.socket, tunnel.name())?.ok_or(OpError::NoLink)?;
            self.round.links.insert(reference, link.index);
            let change = LinkChange { alias: Some(LINK_ALIAS), ..LinkChange::default() };
            return Ok(rtnl::set_link(self.socket, link.index, &change)?);
        };
        let index = self.index(reference)?;
        let mtu = Some(vxlan.mtu.get());
        let (up, alias) = (Some(vxlan.up), Some(LINK_ALIAS));
        let change = LinkChange { up, mtu, alias, ..LinkChange::default() };
        Ok(rtnl::set_link(self.socket, index, &change)?)
    }

    fn veth(
        &mut self,
        endpoint: EndpointId,
        veth: &Veth,
        old: Option<&Value>,
    ) -> Result<(), OpError> {
        match old {
            Some(Value::Veth(old)) => self.change_veth(endpoint, veth, old),
            _ => self.add_veth(endpoint, veth),
        }
    }

    /// Creates a veth pair. Its task end stays down until [`Self::bring_up`].
    fn add_veth(&mut self, endpoint: EndpointId, veth: &Veth) -> Result<(), OpError> {
        let name = host_name(endpoint);
        let task = match veth.netns {
            Some(netns) => Some(self.round.tasks.get_mut(&netns).ok_or(OpError::NoNetns)?),
            None => None,
        };
        let gso_max = veth.gso_max;
        let host = VethEnd {
            name: &name,
            mac: veth.host_mac,
            mtu: veth.host_mtu,
            gso_max,
            gso_segments: None,
        };
        let gso_segments = (veth.gso_segments != GSO_SEGMENTS_MAX).then_some(veth.gso_segments);
        let peer =
            VethEnd { name: &veth.ifname, mac: veth.mac, mtu: veth.mtu, gso_max, gso_segments };
        let netns = task.as_ref().map_or(self.node_netns, |task| &task.netns);
        rtnl::add_veth(self.socket, &host, &peer, netns.file().as_fd())?;
        let link = rtnl::link_named(self.socket, &name)?.ok_or(OpError::NoLink)?;
        self.round.links.insert_veth(endpoint, &link);
        if let Some(task) = task {
            let peer = link.peer.ok_or(OpError::NoLink)?;
            task.index_of.insert(endpoint, peer);
            rtnl::speed_up_resolution(task.socket(self.node_netns)?, peer, Family::V4)?;
        }
        let change = LinkChange { alias: Some(LINK_ALIAS), ..LinkChange::default() };
        Ok(rtnl::set_link(self.socket, link.index, &change)?)
    }

    fn change_veth(
        &mut self,
        endpoint: EndpointId,
        veth: &Veth,
        old: &Veth,
    ) -> Result<(), OpError> {
        let gso_max = veth.gso_max.filter(|_| veth.gso_max != old.gso_max);
        let host = LinkChange {
            up: (old.host_up != veth.host_up).then_some(veth.host_up),
            mtu: (old.host_mtu != veth.host_mtu).then_some(veth.host_mtu),
            mac: changed(old.host_mac, veth.host_mac),
            alias: (!old.alias).then_some(LINK_ALIAS),
            gso_max,
            gso_segments: None,
        };
        let index = self.index(LinkRef::Veth(endpoint))?;
        rtnl::set_link(self.socket, index, &host)?;
        let task = LinkChange {
            up: (old.up != veth.up).then_some(veth.up),
            mtu: (old.mtu != veth.mtu).then_some(veth.mtu),
            mac: changed(old.mac, veth.mac),
            alias: None,
            gso_max,
            gso_segments: (old.gso_segments != veth.gso_segments).then_some(veth.gso_segments),
        };
        let (socket, index) = self.task_link(endpoint)?;
        rtnl::set_link(socket, index, &task)?;
        Ok(())
    }

    fn attach(&mut self, hook: Hook, link: LinkRef) -> Result<(), OpError> {
        let (bpf, index) = (self.bpf, self.index(link)?);
        match hook {
            Hook::TaskLo(netns) => bpf.attach(self.task_socket(netns)?, hook, index),
            Hook::ToFixedMac(endpoint) => {
                let (socket, index) = self.task_link(endpoint)?;
                bpf.attach(socket, hook, index)
            }
            _ => bpf.attach(self.socket, hook, index),
        }
    }

    fn detach(&mut self, hook: Hook, old: &Value) -> Result<(), OpError> {
        let bpf = self.bpf;
        let link = match (hook, old) {
            (Hook::FromTask(endpoint) | Hook::ToTask(endpoint), _) => LinkRef::Veth(endpoint),
            (Hook::FromVxlan, _) => LinkRef::Vxlan(Tunnel::Clear),
            (Hook::ToEncrypted, _) => LinkRef::Vxlan(Tunnel::Encrypted),
            (Hook::FromLink(index) | Hook::ToLink(index), _) => LinkRef::Index(index),
            (Hook::FromL3(index) | Hook::ToL3(index) | Hook::ToTap(index), _) => {
                LinkRef::Index(index)
            }
            (_, Value::Hook(Program::Current(link))) => *link,
            (Hook::TaskLo(_) | Hook::HostLo, _) => LinkRef::Index(LOOPBACK_IFINDEX),
            _ => LinkRef::Index(0),
        };
        let index = self.round.links.index(link).filter(|index| *index != 0);
        match hook {
            // Nothing to do: the kernel removes this tc filter together with its interface.
            Hook::ToFixedMac(_) => Ok(()),
            // The task's namespace is gone, and the tc filter with it.
            Hook::TaskLo(netns) if !self.round.tasks.contains_key(&netns) => Ok(()),
            Hook::TaskLo(netns) => bpf.detach(self.task_socket(netns)?, hook, index),
            _ => bpf.detach(self.socket, hook, index),
        }
    }
}

/// The kernel's number for a task's routing table.
fn table_number(table: RouteTable) -> u32 {
    match table {
        RouteTable::Main => MAIN_TABLE,
        RouteTable::Reply => REPLY_TABLE,
        RouteTable::Receipt => RECEIPT_TABLE,
    }
}

fn is_on(path: &str) -> bool {
    std::fs::read_to_string(sysctl_path(path)).is_ok_and(|now| now.trim_end() != "0")
}

/// The address of `lo` in a task's namespace. The task's DNS resolver listens on an address in this
/// subnet.
const LOOPBACK_ADDRESS: IpNetwork = IpNetwork::V4(LOOPBACK);
const LOOPBACK: Ipv4Network = match Ipv4Network::new_checked(Ipv4Addr::LOCALHOST, 8) {
    Some(network) => network,
    None => panic!("8 is a prefix length"),
};

/// Deletes an address and adds it again, so that the kernel recreates its routes. Adding an address
/// that already exists would not restore a missing route.
fn recreate_address(socket: &mut Socket, index: u32, address: IpNetwork) -> Result<(), OpError> {
    ignore_missing(rtnl::delete_address(socket, index, address))?;
    Ok(rtnl::add_address(socket, index, address)?)
}

fn changed(old: Mac, new: Mac) -> Option<Mac> {
    (old != new).then_some(new)
}

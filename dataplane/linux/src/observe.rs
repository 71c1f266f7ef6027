//! Reads our kernel state and converts it to the objects that `mesh_dataplane` plans with.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::IpAddr,
};

use ipnetwork::IpNetwork;
use mesh_dataplane::{
    Change, Desired, Family, Hook, Key, LinkRef, MapId, NetnsId, Ns, Observed, Program, RouteTable,
    Stray, TaskRoute, Tunnel, Value, Veth,
    desired::{LOOPBACK_IFINDEX, LOOPBACK_ON},
    object::{LINK_ALIAS, Vxlan, endpoint_of, is_egress_peer},
};
use mesh_net_types::{ids::EndpointId, mac::Mac, net::Mtu, task::GATEWAY_IFNAME};

use crate::{
    bpf::{Bpf, hook_at},
    bpf_sys::{self, TCX_EGRESS, TCX_INGRESS, TcxInfo},
    codec::{self, LinkTable},
    error::OpError,
    forwarding6,
    netlink::Socket,
    netns::Netns,
    netns_cache::{Tables, TaskCache, TaskNs, TaskTables},
    nft::NftTables,
    rtnl::{
        self, Filter, Link, Metrics, Route,
        rules::{RECEIPT_TABLE, REPLY_TABLE},
    },
    sysctl::sysctl_path,
};

/// The kernel state that one reconciliation round observed, and the handles to change it.
#[derive(Debug, Default)]
pub(crate) struct Round {
    pub(crate) links: LinkTable,
    pub(crate) tasks: BTreeMap<NetnsId, TaskNs>,
    pub(crate) observed: Observed,
}

/// The handles for reading the kernel's state.
#[derive(Debug)]
pub(crate) struct Kernel<'a> {
    pub(crate) node_netns: &'a Netns,
    /// A socket in the node's namespace.
    pub(crate) socket: &'a mut Socket,
    pub(crate) bpf: &'a Bpf,
    pub(crate) nft: &'a mut NftTables,
    pub(crate) task_cache: &'a mut TaskCache,
}

/// Reads all the kernel state that we manage.
///
/// `host` holds the links, addresses and routes of the node's namespace, and `tasks` the namespaces
/// of the attached tasks. If `change` is given, only the entries that it affects are read from the
/// large BPF maps.
pub(crate) fn observe(
    Kernel { node_netns, socket, bpf, nft, task_cache }: Kernel<'_>,
    host: &Tables,
    tasks: BTreeMap<NetnsId, Netns>,
    desired: &Desired,
    change: Option<&Change>,
) -> Result<Round, OpError> {
    let mut round = Round::default();
    let veths = round.node_links(&host.links, desired);
    // Read the BPF maps before the tasks' namespaces, because `PORTS` shows which of a task's
    // addresses we assigned.
    round.maps(bpf, change)?;
    round.tasks = tasks.into_iter().map(|(id, netns)| (id, TaskNs::new(netns))).collect();
    let fixed = with_fixed_macs(desired);
    task_cache.update(node_netns, socket, &mut round.tasks, &fixed.values().copied().collect())?;
    for (endpoint, link) in &veths {
        let veth = match egress_peer(*endpoint, link, &host.links) {
            Some(peer) => pair(link, peer),
            None => unplugged(link),
        };
        round.put(Key::Veth(*endpoint), Value::Veth(veth));
    }
    let host_ends = veths.iter().map(|(endpoint, link)| (link.index, (*endpoint, link))).collect();
    let tasks: Vec<NetnsId> = round.tasks.keys().copied().collect();
    for id in tasks {
        let Some(tables) = task_cache.get(id) else { continue };
        round.task_objects(node_netns, id, tables, &host_ends, desired)?;
        let attach_point = (LinkRef::Index(LOOPBACK_IFINDEX), LOOPBACK_IFINDEX, rtnl::EGRESS);
        round.filters(&tables.filters, bpf, Ns::Task(id), attach_point, |_| Some(Hook::TaskLo(id)));
    }
    for (endpoint, id) in fixed {
        let index = round.tasks.get(&id).and_then(|task| task.index_of.get(&endpoint)).copied();
        let filters =
            index.and_then(|index| Some((index, task_cache.get(id)?.ingress_filters.get(&index)?)));
        let Some((index, filters)) = filters else { continue };
        let attach_point = (LinkRef::Veth(endpoint), index, rtnl::INGRESS);
        round.filters(filters, bpf, Ns::Task(id), attach_point, |_| {
            Some(Hook::ToFixedMac(endpoint))
        });
    }
    round.node_objects(socket, nft, host, desired)?;
    round.hooks(socket, bpf, &host.links, desired)?;
    Ok(round)
}

/// Lists the endpoints that should have a fixed MAC, with their namespaces.
fn with_fixed_macs(desired: &Desired) -> BTreeMap<EndpointId, NetnsId> {
    let all =
        desired.objects.range(Key::FixedMac(EndpointId::MIN)..=Key::FixedMac(EndpointId::MAX));
    let with_netns = |key: &Key| {
        let Key::FixedMac(endpoint) = *key else { return None };
        let Value::Veth(veth) = desired.objects.get(&Key::Veth(endpoint))? else { return None };
        Some((endpoint, veth.netns?))
    };
    all.filter_map(|(key, _)| with_netns(key)).collect()
}

/// Describes a veth pair from its host end alone. The fields of the task's end get empty values,
/// which mean that it was not found in any task's namespace.
fn unplugged(link: &Link) -> Veth {
    Veth {
        netns: None,
        ifname: String::new(),
        mac: Mac([0; 6]),
        host_mac: link.mac.unwrap_or(Mac([0; 6])),
        mtu: 0,
        host_mtu: link.mtu,
        up: false,
        host_up: link.is_usable(),
        alias: link.alias == LINK_ALIAS,
        gso_max: Some(link.gso_max),
        gso_segments: 0,
    }
}

/// Describes a veth pair from both ends, without the namespace of the other end.
fn pair(host: &Link, other: &Link) -> Veth {
    Veth {
        ifname: other.name.clone(),
        mac: other.mac.unwrap_or(Mac([0; 6])),
        mtu: other.mtu,
        up: other.is_usable(),
        gso_max: (other.gso_max == host.gso_max).then_some(other.gso_max),
        gso_segments: other.gso_segments,
        ..unplugged(host)
    }
}

/// The other end of an egress link, among the node's links.
fn egress_peer<'a>(endpoint: EndpointId, link: &Link, links: &'a [Link]) -> Option<&'a Link> {
    if !endpoint.is_egress_link() || link.peer_netns.is_some() {
        return None;
    }

    let index = link.peer?;
    links.iter().find(|peer| peer.index == index)
}

/// Returns the endpoint of a veth that mesh created, or `None` for any other link.
///
/// Such a veth has a name that encodes an endpoint, and the interface alias `LINK_ALIAS`. The MAC
/// `Mac::GATEWAY` is accepted in place of the alias, because the daemon may have crashed between
/// creating the veth and setting its alias.
fn our_veth(link: &Link) -> Option<EndpointId> {
    let ours = link.alias == LINK_ALIAS || link.mac == Some(Mac::GATEWAY);
    endpoint_of(&link.name).filter(|_| ours && link.kind == "veth")
}

/// Returns the endpoint of a veth that has exactly the name of a desired veth. This recognises one
/// of our veths even if someone has changed the alias and the MAC that mark it as ours.
fn wanted_veth(link: &Link, desired: &Desired) -> Option<EndpointId> {
    let wanted = |endpoint: &EndpointId| desired.objects.contains_key(&Key::Veth(*endpoint));
    endpoint_of(&link.name).filter(|endpoint| link.kind == "veth" && wanted(endpoint))
}

/// Whether a link is marked as ours but has none of our names, because someone renamed or copied
/// it. If left in place, it would occupy a UDP port or a task's interface name that our own link
/// needs.
fn is_stray(link: &Link) -> bool {
    link.alias == LINK_ALIAS
        && match link.kind.as_str() {
            "veth" => link.mac == Some(Mac::GATEWAY) && endpoint_of(&link.name).is_none(),
            "vxlan" => link.vxlan_metadata && tunnel(link).is_none(),
            _ => false,
        }
}

/// Returns which of our VXLAN devices a link is, if any.
fn tunnel(link: &Link) -> Option<Tunnel> {
    Tunnel::ALL.into_iter().find(|tunnel| link.kind == "vxlan" && link.name == tunnel.name())
}

/// Whether an address still has its local route and its on-link route. The kernel creates both
/// along with the address, and does not restore them if they are deleted.
fn has_routes(routes: &[Route], index: u32, address: IpNetwork) -> bool {
    let local = |route: &Route| route.is_local(index, address.ip());
    let on_link = |route: &Route| route.is_on_link(index, address);
    // Do not require the local route for IPv6: the kernel adds it asynchronously, so a new address
    // may still lack it.
    (address.is_ipv6() || routes.iter().any(local))
        && (is_host(address) || routes.iter().any(on_link))
}

/// Whether `lo` has 127.0.0.1/8, with the routes that make the whole subnet local.
fn has_loopback(addresses: &[(u32, IpNetwork)], routes: &[Route]) -> bool {
    let local = |index: u32, ip: IpAddr| routes.iter().any(|route| route.is_local(index, ip));
    addresses.iter().any(|(index, address)| {
        let (ip, network) = (address.ip(), address.network());
        *index == LOOPBACK_IFINDEX
            && (ip, address.prefix()) == (IpAddr::from([127, 0, 0, 1]), 8)
            && local(*index, ip)
            && local(*index, network)
    })
}

/// Whether a link is one of ours.
pub(crate) fn is_ours(link: &Link) -> bool {
    our_veth(link).is_some()
        || tunnel(link).is_some()
        || crate::ipvs::is_outer_end(link)
        || is_egress_peer(&link.name)
}

impl Round {
    pub(crate) fn put(&mut self, key: Key, value: Value) {
        self.observed.objects.insert(key, value);
    }

    fn node_links(&mut self, links: &[Link], desired: &Desired) -> BTreeMap<EndpointId, Link> {
        let mut veths = BTreeMap::new();
        for link in links {
            if let Some(tunnel) = tunnel(link) {
                self.links.insert(LinkRef::Vxlan(tunnel), link.index);
                let value = Value::Vxlan(Vxlan {
                    port: link.vxlan_port.unwrap_or(0),
                    mtu: Mtu::new(link.mtu).unwrap_or(Mtu::MAX),
                    up: link.is_usable() && link.alias == LINK_ALIAS,
                    collects_metadata: link.vxlan_metadata && !link.vxlan_learning,
                });
                self.put(Key::Vxlan(tunnel), value);
            } else if let Some(endpoint) = our_veth(link).or_else(|| wanted_veth(link, desired)) {
                self.links.insert_veth(endpoint, link);
                veths.insert(endpoint, link.clone());
            } else if is_stray(link) {
                let stray = Stray::Link { index: link.index, name: link.name.clone() };
                self.put(Key::Stray(Ns::Node, stray), Value::Present);
            } else {
                self.vlan(link, desired);
            }
        }
        veths
    }

    fn task_objects(
        &mut self,
        node_netns: &Netns,
        id: NetnsId,
        TaskTables { tables: Tables { links, addresses, routes, .. }, all, rules, .. }: &TaskTables,
        host_ends: &BTreeMap<u32, (EndpointId, &Link)>,
        desired: &Desired,
    ) -> Result<(), OpError> {
        let Some(mut task) = self.tasks.remove(&id) else { return Ok(()) };
        for link in links {
            if link.is_loopback() {
                if link.is_usable() && has_loopback(addresses, routes) {
                    self.put(Key::Loopback(id), Value::Present);
                }
                continue;
            }
            task.index_of.extend(self.lan_link(id, link, desired).map(|it| (it, link.index)));
            // Each end of a pair reports the other's index.
            let other = link.peer.filter(|_| link.kind == "veth");
            let other = other.and_then(|peer| host_ends.get(&peer));
            let Some((endpoint, host)) = other.filter(|(_, host)| host.peer == Some(link.index))
            else {
                continue;
            };
            task.index_of.insert(*endpoint, link.index);
            let veth = Veth { netns: Some(id), ..pair(host, link) };
            self.put(Key::Veth(*endpoint), Value::Veth(veth));
            // Of the interface's alternative names, mesh manages only `GATEWAY_IFNAME`. Any other
            // was added by the task and is left alone.
            let altname = Key::AltName(*endpoint, GATEWAY_IFNAME);
            if desired.objects.contains_key(&altname)
                && link.altnames.iter().any(|name| name == GATEWAY_IFNAME)
            {
                self.put(altname, Value::Present);
            }
        }
        let endpoint_at: BTreeMap<u32, EndpointId> =
            task.index_of.iter().map(|(endpoint, index)| (*index, *endpoint)).collect();
        let mut broken = BTreeSet::new();
        for &(index, address) in addresses {
            // Addresses that the task added itself are left alone.
            let Some(&endpoint) = endpoint_at.get(&index) else { continue };
            let key = Key::Address(endpoint, address);
            if desired.objects.contains_key(&key) || self.was_assigned(endpoint, address) {
                if has_routes(routes, index, address) {
                    self.put(key, Value::Present);
                } else {
                    broken.insert(index);
                }
            }
        }
        for route in routes.iter().filter(|route| route.protocol == rtnl::ROUTE_PROTOCOL) {
            let table = if route.is_main() {
                RouteTable::Main
            } else if route.is_in(REPLY_TABLE) {
                RouteTable::Reply
            } else if route.is_in(RECEIPT_TABLE) {
                RouteTable::Receipt
            } else {
                continue;
            };
            let is_well_formed = route.has_default_priority();
            match route.oif.and_then(|oif| Some((oif, *endpoint_at.get(&oif)?))) {
                // One of this interface's addresses has lost the routes that the kernel created
                // with it. The repair removes and re-adds the address, which deletes this route
                // too. So report this route as missing, and it will be added again.
                Some((oif, _)) if is_well_formed && broken.contains(&oif) => {}
                Some((_, endpoint)) if is_well_formed => {
                    let Metrics { mtu, advmss } = route.metrics;
                    let value = TaskRoute { endpoint, gateway: route.gateway, mtu, advmss };
                    self.put(Key::Route(id, table, route.destination()), Value::Route(value));
                }
                _ if table == RouteTable::Main => {
                    self.put(Key::Stray(Ns::Task(id), stray_route(route)), Value::Present);
                }
                _ => {}
            }
        }
        for (from, to) in rules {
            self.put(Key::ReplyRule(id, *from, *to), Value::Present);
        }
        let (dumped, unread) = settings(desired, Ns::Task(id), links.iter().chain([all]));
        self.observed.objects.extend(dumped);
        if !unread.is_empty() {
            let values = task.netns.visit(node_netns, || Ok(read_sysctls(&unread)))?;
            self.observed.objects.extend(values);
        }
        self.tasks.insert(id, task);
        Ok(())
    }

    /// Whether an earlier reconciliation gave this IPv6 address to a task's gateway interface
    /// (`gw0`).
    ///
    /// The interface's desired address can change. The old address must then be removed, so it has
    /// to be told apart from addresses that the task added itself.
    fn was_assigned(&self, endpoint: EndpointId, address: IpNetwork) -> bool {
        let port = self.observed.objects.get(&Key::Port(LinkRef::Veth(endpoint)));
        let Some(Value::Port(port)) = port else { return false };
        port.gateway && port.addresses.v6.is_some_and(|own| address == IpNetwork::V6(own.into()))
    }

    fn node_objects(
        &mut self,
        socket: &mut Socket,
        nft: &mut NftTables,
        host: &Tables,
        desired: &Desired,
    ) -> Result<(), OpError> {
        let (dumped, unread) = settings(desired, Ns::Node, host.links.iter());
        for (key, value) in dumped.into_iter().chain(read_sysctls(&unread)) {
            // mesh enables `accept_local` and `route_localnet` on `lo` with the unusual value
            // `LOOPBACK_ON`, which marks the setting as ours. If the host has already enabled one
            // of them with another value, report it as having the desired value, so that the host's
            // setting is not overwritten.
            let wanted = desired.objects.get(&key).filter(|wanted| **wanted == loopback_on());
            let on = wanted.filter(|_| value != Value::Sysctl("0".to_owned()));
            let value = on.cloned().unwrap_or(value);
            self.put(key, value);
        }
        for route in host.routes.iter().filter(|route| route.of_routed_address().is_none()) {
            if !route.is_main() || route.protocol != rtnl::ROUTE_PROTOCOL {
                continue;
            }
            match (route.to, route.oif) {
                (Some(to), Some(oif))
                    if is_host(to) && route.has_default_priority() && route.gateway.is_none() =>
                {
                    let link = self.links.link(oif);
                    self.put(Key::HostRoute(to.ip()), Value::HostRoute(link));
                }
                _ => self.put(Key::Stray(Ns::Node, stray_route(route)), Value::Present),
            }
        }
        for &(index, address) in &host.addresses {
            let link_local = matches!(address.ip(), IpAddr::V6(ip) if ip.is_unicast_link_local());
            if let LinkRef::Veth(endpoint) = self.links.link(index)
                && endpoint.is_local()
                && is_host(address)
            {
                if has_routes(&host.routes, index, address) {
                    self.put(Key::HostAddress(endpoint, address.ip()), Value::Present);
                }
            } else if self.links.is_ours(index) && !link_local {
                let stray = Stray::Address { index, address };
                self.put(Key::Stray(Ns::Node, stray), Value::Present);
            }
        }
        for (index, address, mac) in rtnl::neighbours(socket)? {
            // Some kernels also list multicast and broadcast entries as permanent.
            if let LinkRef::Veth(endpoint) = self.links.link(index)
                && !is_multicast(address)
            {
                self.put(Key::Neighbour(endpoint, address), Value::Neighbour(mac));
            }
        }
        for setting in forwarding6::ours(socket, &host.links)? {
            self.put(Key::Forwarding6(setting), Value::Present);
        }
        for family in Family::ALL {
            if let Some(table) = nft.observe(family) {
                self.put(Key::Nft(family), Value::Nft(table));
            }
        }
        Ok(())
    }

    fn hooks(
        &mut self,
        socket: &mut Socket,
        bpf: &Bpf,
        links: &[Link],
        desired: &Desired,
    ) -> Result<(), OpError> {
        let uplink = match desired.objects.get(&Key::Hook(Hook::FromUplink)) {
            Some(Value::Hook(Program::Current(LinkRef::Index(index)))) => *index,
            _ => 0,
        };
        let pinned: BTreeMap<Hook, TcxInfo> = bpf.pinned()?.into_iter().collect();
        let pins: BTreeSet<u32> = pinned.values().map(|info| info.link).collect();
        let one_way = if bpf.tcx { BTreeSet::new() } else { rtnl::ingress_only(socket)? };
        for link in links {
            let link_ref = self.links.link(link.index);
            if bpf.tcx {
                for side in [TCX_INGRESS, TCX_EGRESS] {
                    for (program, link_id) in bpf_sys::attached(link.index, side)? {
                        if !pins.contains(&link_id) && bpf.is_ours(program) {
                            let (index, egress) = (link.index, side == TCX_EGRESS);
                            let stray = Stray::Tcx { index, program, link: link_id, egress };
                            self.put(Key::Stray(Ns::Node, stray), Value::Present);
                        }
                    }
                }
            }
            // The older `ingress` queueing discipline keeps one filter list for ingress and egress,
            // so read it only once.
            let sides = [rtnl::INGRESS, rtnl::EGRESS];
            let sides = &sides[..if one_way.contains(&link.index) { 1 } else { 2 }];
            for &parent in sides {
                let hook = |name: &str| hook_at(link_ref, parent, name, uplink);
                let by_filter = |hook| !bpf.is_pinned(hook) && !pinned.contains_key(&hook);
                if hook("").is_some_and(by_filter) {
                    let filters = rtnl::filters(socket, link.index, parent)?;
                    self.filters(&filters, bpf, Ns::Node, (link_ref, link.index, parent), hook);
                }
            }
        }
        for (hook, TcxInfo { program, ifindex, .. }) in pinned {
            let current = ifindex != 0 && bpf.is_current(hook, program);
            let link_ref = self.links.link(ifindex);
            let state = if current { Program::Current(link_ref) } else { Program::Stale };
            self.put(Key::Hook(hook), Value::Hook(state));
        }
        Ok(())
    }

    /// Adds our tc filters on one side (ingress or egress) of an interface to the observed state.
    ///
    /// `link_ref` and `index` identify the interface, and `parent` the side. `hook` tells from a
    /// filter's name which of our BPF programs belongs there, if any.
    fn filters(
        &mut self,
        filters: &[Filter],
        bpf: &Bpf,
        ns: Ns,
        (link_ref, index, parent): (LinkRef, u32, u32),
        hook: impl Fn(&str) -> Option<Hook>,
    ) {
        for filter in filters {
            let Some(hook) = hook(&filter.name) else { continue };
            let current = filter.program.is_some_and(|program| bpf.is_current(hook, program));
            if filter.ours {
                let state = if current { Program::Current(link_ref) } else { Program::Stale };
                self.put(Key::Hook(hook), Value::Hook(state));
            } else if current {
                let (info, handle) = (filter.info, filter.handle);
                let stray = Stray::Filter { index, parent, info, handle };
                self.put(Key::Stray(ns, stray), Value::Present);
            }
        }
    }

    fn maps(&mut self, bpf: &Bpf, change: Option<&Change>) -> Result<(), OpError> {
        let mut used = 0;
        if let Some(change) = change {
            let entries = change.entries(|key| -> io::Result<Option<Value>> {
                let Some((map, key)) = codec::encode_key(key, &self.links) else { return Ok(None) };
                let value = bpf.map(map).get(&key)?;
                Ok(value.map(|value| codec::decode(map, &key, &value, &self.links).1))
            })?;
            self.observed.objects.extend(entries);
        }
        for map in MapId::ALL {
            if change.is_some() && (Change::MAPS.contains(&map) || Change::NODE_MAPS.contains(&map))
            {
                continue;
            }
            bpf.map(map).each(|key, value| {
                // The config map is a BPF array, whose entries always exist. So treat a value of
                // all zeros as a missing entry.
                if map == MapId::Config && value.iter().all(|byte| *byte == 0) {
                    return;
                }
                let (key, value) = codec::decode(map, key, value, &self.links);
                if let Value::Service(entry) = &value {
                    used = used.max(u64::from(entry.offset) + u64::from(entry.len));
                }
                self.put(key, value);
            })?;
        }
        self.observed.maglev = bpf.maglev.read(usize::try_from(used).unwrap_or(usize::MAX));
        Ok(())
    }
}

fn stray_route(route: &Route) -> Stray {
    let Route { to, gateway, oif, metric, v4, .. } = *route;
    // The code that deletes a stray route infers its address family from `to`, and takes `None` to
    // mean IPv4. So spell out an IPv6 default route as `::/0`.
    let to = if v4 { to } else { Some(route.destination()) };
    Stray::Route { to, gateway, oif, metric }
}

fn is_host(to: IpNetwork) -> bool {
    to.prefix() == if to.is_ipv4() { 32 } else { 128 }
}

fn is_multicast(address: IpAddr) -> bool {
    address.is_multicast() || address == IpAddr::from([255, 255, 255, 255])
}

/// Reads the current values of a namespace's desired sysctls from `links`, the result of a netlink
/// dump. Returns the values found, and the keys of the remaining sysctls, which the caller must
/// read from `/proc/sys`.
fn settings<'a>(
    desired: &Desired,
    namespace: Ns,
    links: impl Iterator<Item = &'a Link>,
) -> (Vec<(Key, Value)>, Vec<Key>) {
    let links: BTreeMap<&str, &Link> = links.map(|link| (link.name.as_str(), link)).collect();
    let (mut dumped, mut unread) = (Vec::new(), Vec::new());
    // The keys are sorted by namespace, so a range scan skips the sysctls of all other namespaces,
    // which may number thousands.
    let first = Key::Sysctl { ns: namespace, veth: None, path: String::new() };
    for key in desired.objects.range(first..).map(|(key, _)| key) {
        let Key::Sysctl { ns, path, .. } = key else { break };
        if *ns != namespace {
            break;
        }
        let parts = path.strip_prefix("net/").and_then(|path| path.split_once("/conf/"));
        let parts = parts.and_then(|(version, path)| Some((version, path.rsplit_once('/')?)));
        let link = parts.map(|(_, (name, _))| links.get(name));
        match (parts, link) {
            // A link that does not exist yet has no settings.
            (_, Some(None)) => {}
            (Some((version, (_, setting))), Some(Some(link))) => {
                match link.setting(version, setting) {
                    Some(value) => dumped.push((key.clone(), Value::Sysctl(value.to_string()))),
                    None => unread.push(key.clone()),
                }
            }
            _ => unread.push(key.clone()),
        }
    }
    (dumped, unread)
}

fn loopback_on() -> Value {
    Value::Sysctl(LOOPBACK_ON.to_owned())
}

/// Reads sysctls in the calling thread's namespace, skipping any that do not exist.
fn read_sysctls(keys: &[Key]) -> Vec<(Key, Value)> {
    let read = |key: &Key| {
        let Key::Sysctl { path, .. } = key else { return None };
        let text = fs::read_to_string(sysctl_path(path)).ok()?;
        Some((key.clone(), Value::Sysctl(text.trim_end().to_owned())))
    };
    keys.iter().filter_map(read).collect()
}

//! Reads what tasks have done in their namespaces: the multicast groups that they have joined, and
//! the addresses that they have added. It also makes containers forget a replaced router.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::IpAddr,
    time::Duration,
};

use mesh_dataplane::layer2::{self, Layer2};
use mesh_net_types::{
    EndpointId, Mac, NetworkId, NodeNumber,
    lan::Parent,
    multicast::{GROUPS_MAX, Groups},
    subnets::is_host,
    task::{InterfaceSpec, LinkUse},
};

use super::{Engine, Lease, attach::open_netns, blocking};
use crate::{clock::monotonic_ns, netlink::Socket, rtnl};

/// The most added addresses of one interface to which the host gets routes.
const ADDED_MAX: usize = 256;

impl Engine {
    /// Sets the groups that other nodes have listeners for, from the next reconciliation on.
    pub fn set_groups(&mut self, groups: BTreeMap<NodeNumber, Groups>) {
        self.groups = groups;
    }

    /// Promises that new listeners on other nodes reach [`Self::set_groups`] for so long. After
    /// that, each group goes to every node.
    pub fn renew_groups(&mut self, lifetime: Duration) {
        self.bpf.set_groups_until(monotonic_ns() + lifetime.as_nanos() as u64);
    }

    /// Reads the groups that this node's tasks have joined on overlays with multicast. A network is
    /// left out if its groups cannot be read or are too many, so that it gets all of them.
    #[must_use]
    pub fn joined_groups(&self) -> Groups {
        let networks = self.records.networks.values().filter(|it| it.multicast.is_some());
        let networks: BTreeMap<_, _> = networks.map(|it| (it.vni, it.id)).collect();
        let read = || {
            let mut all: BTreeMap<NetworkId, Option<BTreeSet<Mac>>> = BTreeMap::new();
            for lease in &self.tasks.leases {
                for spec in &lease.interfaces {
                    let Some(id) = spec.vni.and_then(|vni| networks.get(&vni)) else { continue };
                    let Some(netns) = open_netns(lease) else { continue };
                    let table = || fs::read_to_string("/proc/thread-self/net/dev_mcast");
                    let groups = all.entry(*id).or_insert(Some(BTreeSet::new()));
                    match (netns.visit(&self.node_netns, table), groups.as_mut()) {
                        (Ok(table), Some(groups)) => groups.extend(groups_of(&table, &spec.ifname)),
                        _ => *groups = None,
                    }
                }
            }
            all
        };
        let mut room = GROUPS_MAX;
        let all = blocking(read).unwrap_or_default().into_iter().filter_map(|(id, groups)| {
            room = room.checked_sub(groups.as_ref()?.len().max(1))?;
            Some((id, groups?))
        });
        all.collect()
    }

    /// Makes the neighbours of each router that is new since `before` ask for its MAC again. A
    /// frame for a former router does not name its next hop, so no program can readdress it.
    pub(super) fn introduce_routers(&self, before: &[Lease]) {
        let is_new = |spec: &&InterfaceSpec| {
            let mut known = before.iter().flat_map(|lease| &lease.interfaces);
            known.all(|known| known.endpoint != spec.endpoint)
        };
        let all = self.tasks.leases.iter().flat_map(|lease| &lease.interfaces);
        let routers = all.filter(|spec| spec.is_local() && spec.link_use == LinkUse::Routing);

        for router in routers.filter(is_new) {
            for lease in before {
                if let Some(spec) = lease.interfaces.iter().find(|spec| spec.vni == router.vni)
                    && let Some(netns) = open_netns(lease)
                {
                    // After a failure, the entry still expires within a minute.
                    let _ = netns.visit(&self.node_netns, || forget(&spec.ifname, router));
                }
            }
        }
    }

    /// Checks that an interface's parent exists or can be created.
    pub(super) fn check_parent(&mut self, parent: &Parent) -> Result<(), String> {
        let host = self.host().map_err(|error| format!("cannot read the node's links: {error}"))?;
        parent.check(|name| host.links.iter().any(|link| link.name == name))
    }

    pub(super) fn layer2(&mut self) -> Layer2 {
        let all = self.tasks.leases.iter().flat_map(|lease| &lease.interfaces);
        let mut parents = Vec::from_iter(all.filter_map(|spec| spec.parent.clone()));
        parents.retain(|parent| self.check_parent(parent).is_ok());
        let parents = parents.into_iter().map(|parent| parent.link).collect();
        let receivers = layer2::receivers(&self.records, self.config.node, &self.groups);
        Layer2 { added: self.added_addresses(), parents, receivers }
    }

    /// The addresses in routing containers' subnets, as the last reconciliation saw them.
    pub(super) fn added_addresses(&self) -> BTreeMap<IpAddr, EndpointId> {
        let mut added = BTreeMap::new();
        for lease in &self.tasks.leases {
            let veths = lease.interfaces.iter().filter(|it| it.parent.is_none());
            for spec in veths.filter(|it| it.link_use == LinkUse::Routing) {
                let Some(cached) = self.tasks.cache.get(lease.netns) else { continue };
                let link = cached.tables.links.iter().find(|link| link.name == spec.ifname);
                let all = cached.tables.addresses.iter();
                let own = all.filter(|(index, _)| link.is_some_and(|link| link.index == *index));
                let in_subnet = own.map(|(_, address)| address.ip()).filter(|address| {
                    spec.addresses().any(|own| own.ip() != *address && is_host(*address, own))
                });
                added.extend(in_subnet.take(ADDED_MAX).map(|address| (address, spec.endpoint)));
            }
        }
        added
    }
}

/// Removes the neighbour entries for `router` from a link of the calling thread's namespace.
fn forget(link: &str, router: &InterfaceSpec) -> io::Result<()> {
    let index = nix::net::if_::if_nametoindex(link)?;
    let mut socket = Socket::route()?;
    for address in router.addresses() {
        // Most containers have no such entry.
        let _ = rtnl::delete_neighbour(&mut socket, index, address.ip());
    }
    Ok(())
}

/// Parses one link's rows of `/proc/net/dev_mcast`: index, name, two counts, and the MAC in hex.
fn groups_of(table: &str, link: &str) -> impl Iterator<Item = Mac> {
    table.lines().filter_map(move |row| {
        let mut fields = row.split_whitespace();
        fields.nth(1).filter(|name| *name == link)?;
        let [_, _, mac @ ..] = u64::from_str_radix(fields.nth(2)?, 16).ok()?.to_be_bytes();
        // Each IPv6 address has a group for neighbour discovery, which the programs answer.
        (mac[..3] != [0x33, 0x33, 0xff]).then_some(Mac(mac))
    })
}

//! Tells the caller where published ports answer, and what is in their way.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use ipnetwork::IpNetwork;
use mesh_dataplane::{
    Answers, Family, Key, PortKey, PublishedPort, Reach, Value,
    floating::{
        Site,
        election::{Candidacy, DefaultRoute, Lease, Sites},
    },
    ports::Shortage,
};
use mesh_net_types::{net::Protocol, record::NO_SERVICE};

use super::Engine;
use crate::{
    error::Missing,
    publish::{Places, PublishOn, default_route, has_default_route},
    sockets,
};

impl Engine {
    /// Lists the owner of each published port on this host: the mesh, or a host process.
    ///
    /// The caller must persist the list, and pass it to [`Engine::restore_ports`] before a new
    /// engine first reconciles. Otherwise the mesh would take the ports of processes that are
    /// temporarily down. It would also lose its own ports to processes that bound them while the
    /// host booted.
    pub fn ports(&self) -> impl Iterator<Item = &PublishedPort> {
        self.ports.owners.iter()
    }

    /// The cluster's published ports that a container on this node occupies, each with the
    /// container's name. See [`mesh_dataplane::held_by_containers`].
    #[must_use]
    pub fn ports_held_by_containers(&self) -> &BTreeMap<PortKey, String> {
        self.ports.owners.held_by_containers()
    }

    /// The services and containers whose ports do not all fit into this node's maps.
    #[must_use]
    pub fn port_shortages(&self) -> &[Shortage] {
        self.ports.owners.shortages()
    }

    /// Restores who owns each published port (a service or a host process), as an earlier daemon
    /// saved it from [`Engine::ports`].
    ///
    /// `published_on` is that daemon's `publish_on` setting. If the setting has changed, all ports
    /// are checked again for host processes that listen on them.
    pub fn restore_ports(
        &mut self,
        saved: impl IntoIterator<Item = PublishedPort>,
        published_on: &PublishOn,
    ) {
        self.ports.followed = None;
        let ports = Arc::make_mut(&mut self.ports.owners);
        let is_in_cluster = self.config.is_in_cluster();
        ports.restore(saved.into_iter().filter(|port| is_in_cluster || port.service == NO_SERVICE));
        if *published_on != self.config.publish_on {
            ports.recheck_all();
        }
    }

    /// The families in which the host has a default route. `None` if the kernel did not answer.
    pub fn default_routes(&mut self) -> Option<BTreeSet<Family>> {
        let host = self.host().ok()?;
        let is_routed = |family: &Family| has_default_route(&host, family.unspecified());
        Some(Family::ALL.into_iter().filter(is_routed).collect())
    }

    /// The floating addresses for which the last reconciliation has prepared this node. `None`
    /// before the first.
    #[must_use]
    pub fn floating_sites(&self) -> Option<&BTreeMap<IpAddr, Site>> {
        self.progress.wanted.as_ref().map(|(inputs, _)| &inputs.underlay.floating)
    }

    /// [`Self::floating_sites`], with all that the election must know of them.
    pub fn floating_candidacies(&mut self) -> Option<Sites> {
        self.sweeper.withholds_address = self.sweeper.leases.has_stale();

        let mut candidacies = Sites::new();
        if self.floating_sites()?.is_empty() {
            return Some(candidacies);
        }

        let host = self.host().ok();
        let Some(ingress) = self.records.ingress() else { return Some(candidacies) };
        let mut routes = BTreeMap::new();

        for (&address, site) in self.floating_sites()? {
            let Some(&service) = ingress.floating.get(&address) else { continue };
            let record = self.records.services.get(&(ingress.id, service));
            if record.is_some_and(|record| self.ports.owners.lacks_room_at(record, address))
                || self.sweeper.leases.is_stale(&address)
            {
                continue;
            }
            let lease = Lease { service, revision: self.records.revision };

            let find_route = || match &host {
                Some(host) => default_route(host, address, site.link),
                // A failed read is no reason to move an address.
                None => DefaultRoute::Elsewhere,
            };
            let route = *routes.entry((site.link, address.is_ipv6())).or_insert_with(find_route);

            let is_obstructed = self.is_intercepted(site.link) || self.cannot_translate_to(address);
            let site = site.clone();
            candidacies.insert(address, Candidacy { site, lease, route, is_obstructed });
        }
        Some(candidacies)
    }

    /// Keeps containers from sending to the VXLAN port of a cluster that this machine belongs to,
    /// although it runs [without a cluster](super::EngineConfig::without_cluster) for now.
    pub fn await_cluster(&mut self, vxlan_port: u16) {
        self.awaited_vxlan_port = Some(vxlan_port);
    }

    /// The node's addresses at which published ports stay closed after an upgrade, because the
    /// earlier release did not expose them there. The operator opens them with the setting
    /// `publish_on`.
    pub fn withheld_addresses(&mut self) -> BTreeSet<IpNetwork> {
        let (Ok(underlay), Ok(host)) = (self.underlay(), self.host()) else {
            return BTreeSet::new();
        };
        let uplink = host.links.iter().find(|link| link.index == underlay.ifindex);
        let places =
            uplink.map(|uplink| Places::find(&host, (&self.config.publish_on, &[]), uplink));
        places.unwrap_or_default().withheld
    }

    /// Whether published ports are unreachable at `127.0.0.1`.
    ///
    /// To serve that address, the BPF programs rewrite it to another IPv4 address of the node at
    /// which ports are published. This returns `true` if there is no such address.
    #[must_use]
    pub fn lacks_ipv4_loopback(&self) -> bool {
        let config = self.progress.last.as_ref().and_then(|last| last.objects.get(&Key::Config));
        matches!(config, Some(Value::Config(config)) if config.own.is_none())
    }

    /// The error from attaching the BPF `bind` hooks, if that failed. Without the hooks, host
    /// processes can bind a published port without getting "address in use".
    #[must_use]
    pub fn unguarded(&self) -> Option<&str> {
        self.ports.unguarded.as_deref()
    }

    /// The error from reserving the published ports, if that failed. The kernel may then assign
    /// them as ephemeral ports.
    #[must_use]
    pub fn unreserved(&self) -> Option<&str> {
        self.ports.unreserved.as_deref()
    }

    /// Returns the error if the engine could not check whether host processes listen on newly
    /// published ports. Those ports may not answer on this node until the check succeeds.
    #[must_use]
    pub fn port_check_error(&self) -> Option<&str> {
        self.ports.check_error.as_deref()
    }

    /// Returns a closure that finds processes which listen on a published port and so receive no
    /// connections. Any thread in this namespace may run the closure.
    ///
    /// Such a process bound the port while no BPF program was attached to refuse the `bind`, for
    /// example before the host's first daemon started.
    pub fn scan_unguarded_listeners(&mut self) -> impl FnOnce() -> Vec<Missing> + Send + use<> {
        // Check only TCP: a UDP server's socket cannot be distinguished from a client's.
        let ours = |port: &&PublishedPort| {
            port.protocol == Protocol::Tcp && port.answers != Answers::Nowhere
        };
        let reach = |port: &PublishedPort| {
            let (_, mut reach) = port.opening();
            // Ignore loopback addresses. A host process that listens on loopback still receives its
            // connections, even if the port is published.
            reach.addresses.retain(|address, _| !address.is_loopback());
            ((port.protocol, port.port), reach)
        };
        let ours: BTreeMap<PortKey, Reach> =
            self.ports.owners.iter().filter(ours).map(reach).collect();
        let addresses = self.underlay().map(|underlay| underlay.addresses);
        move || {
            // Report nothing if the node's addresses are unknown, because we cannot tell then which
            // listeners conflict with a published port.
            let programs = addresses.ok().and_then(|at| sockets::programs_at(&ours, &at).ok());
            let shadowed = programs.into_iter().flatten();
            let is_reached =
                |port: PortKey, family: Family| ours.get(&port).is_some_and(|it| it.has(family));
            // A process that listens in both families is named once.
            let shadowed: BTreeMap<PortKey, String> = shadowed
                .filter(|((port, family), (remaining, _))| {
                    *remaining == Answers::Nowhere && is_reached(*port, *family)
                })
                .map(|((port, _), (_, program))| (port, program))
                .collect();
            let describe = |((protocol, port), program)| Missing {
                what: format!(
                    "{program} listens on port {port}/{protocol}, which is published: its clients \
                     reach the service instead"
                ),
                remedy: format!("give {program} another port, or publish another one"),
            };
            shadowed.into_iter().map(describe).collect()
        }
    }
}

//! Reads the host's links, addresses and routes, and finds the underlay in them.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use ipnetwork::IpNetwork;
use mesh_dataplane::Underlay;

use super::{Engine, EngineConfig};
use crate::{
    error::OpError,
    netns_cache::Tables,
    publish::PublishOn,
    rtnl,
    underlay::{self, HostRoutes, PeerRoutes},
};

/// How long the links, addresses and routes of the node's namespace are cached.
const HOST_CACHE_TTL: Duration = Duration::from_millis(500);

impl Engine {
    /// Returns the links, addresses and routes of the node's namespace, from the cache if that is
    /// fresh.
    pub(super) fn host(&mut self) -> Result<Arc<Tables>, OpError> {
        let host = match self.host.tables.take() {
            Some((read, host)) if read.elapsed() < HOST_CACHE_TTL => (read, host),
            _ => (Instant::now(), Arc::new(Tables::read(&mut self.socket)?)),
        };
        Ok(Arc::clone(&self.host.tables.insert(host).1))
    }

    /// Reads the underlay. The result may be up to half a second old.
    ///
    /// # Errors
    /// Returns a message if the uplink is gone or the kernel did not answer.
    pub fn underlay(&mut self) -> Result<Underlay, String> {
        let read_error =
            |error: &dyn std::fmt::Display| format!("cannot read the underlay: {error}");
        let host = self.host().map_err(|error| read_error(&error))?;
        let reachable = self.records.nodes.values().filter(|node| !node.is_outbound_only());
        let vteps = reachable.map(|node| node.vtep).filter(|vtep| *vtep != self.config.vtep);
        let EngineConfig { publish_on, uplink, vtep, .. } = &self.config;
        self.host.peer_routes.update((&mut self.socket, &host), *vtep, vteps);
        let (uplink, peers) = (uplink.as_deref(), &self.host.peer_routes);
        let mut floating: Vec<IpAddr> = Vec::new();
        if let Some(ingress) = self.records.ingress() {
            floating.extend(ingress.floating.keys());
            floating.retain(|address| !ingress.routed.contains(address));
        }
        let mut underlay =
            underlay::read(&mut self.socket, &host, (publish_on, &floating), uplink, *vtep, peers)?;
        let subnets = self.records.local_networks().flat_map(|network| network.subnets());
        underlay.gateways =
            subnets.map(|it| (it.gateway, publish_on.names_address(it.gateway))).collect();
        self.open_routed(&host, &mut underlay);
        if let Some(ipv6) = &mut underlay.ipv6 {
            ipv6.lacks_nat = self.host.without_nat6.is_some();
        }
        if !self.bpf.tcx {
            let one_way = rtnl::ingress_only(&mut self.socket);
            underlay.one_way = one_way.map_err(|error| read_error(&error))?;
        }
        Ok(underlay)
    }

    /// Like [`Self::all_host_routes`], but returns only [`HostRoutes::main`].
    ///
    /// # Errors
    /// Fails if the kernel did not answer.
    pub fn host_routes(&mut self) -> Result<BTreeSet<IpNetwork>, OpError> {
        Ok(self.all_host_routes()?.main)
    }

    /// Reads the node's own networks and routes. The result may be up to half a second old.
    ///
    /// # Errors
    /// Fails if the kernel did not answer.
    pub fn all_host_routes(&mut self) -> Result<HostRoutes, OpError> {
        Ok(underlay::host_routes(&*self.host()?))
    }

    /// Whether any interface besides the uplink could serve published ports, regardless of the
    /// current `publish_on` setting.
    pub fn could_publish_on_more(&mut self) -> bool {
        let Ok(host) = self.host() else { return false };
        let EngineConfig { uplink, vtep, .. } = &self.config;
        let (uplink, no_peers) = (uplink.as_deref(), &PeerRoutes::default());
        let all = underlay::read(
            &mut self.socket,
            &host,
            (&PublishOn::Assigned, &[]),
            uplink,
            *vtep,
            no_peers,
        );
        all.is_ok_and(|underlay| !underlay.entrances.is_empty())
    }
}

//! Reads the services, addresses and routes in IPVS's namespace, and applies planned changes to
//! them one at a time.

use std::{collections::BTreeMap, net::IpAddr, ops::Bound};

use ipnetwork::IpNetwork;
use mesh_dataplane::{
    desired::LOOPBACK_IFINDEX,
    ipvs::{Held, HeldService, Step, Virtual},
};

use super::{
    Changes,
    message::{self, Command, Family, Timeouts},
    namespace::Namespace,
};
use crate::{
    error::OpError,
    netlink::{NetlinkError, Socket, ignore_missing},
    rtnl::{self, Route},
};

/// IPVS's idle timeouts in seconds: for established TCP, for TCP after a FIN, and for UDP.
///
/// The timeout for established TCP is twice IPVS's default of 900 s. A longer one would skew the
/// `wlc` scheduler: IPVS does not see resets from backends, so it counts a reset connection until
/// it times out.
///
/// An idle connection survives the timeout. IPVS picks a backend again for its next packet, but the
/// BPF programs remember the original backend and use that.
const TIMEOUTS: Timeouts = [1800, 120, 300];
/// How many cached virtual services each reconciliation rereads from the kernel, in rotation. New
/// services and those that we changed are always read as well.
///
/// IPVS sends no notifications, so only rereading reveals changes by other programs. Each service
/// costs one request, which is too slow to do for all of them every time.
const REREADS_PER_ROUND: usize = 32;

/// Looks up IPVS's generic netlink family, which makes the kernel load the IPVS module. A
/// scheduler's module is loaded later, when a service first uses it.
pub(super) fn family() -> Result<Option<Family>, NetlinkError> {
    match Socket::open(libc::NETLINK_GENERIC)?.get(Family::id_request()) {
        Ok(reply) => Ok(reply.and_then(|reply| Family::parse(&reply.body))),
        Err(error) if error.is(libc::ENOENT) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The cached state of IPVS in one namespace.
#[derive(Debug)]
pub(super) struct Kernel {
    family: Family,
    held: Held,
    /// The virtual service whose real servers were last reread from the kernel. Each reconciliation
    /// refreshes only a few cached services, and continues after this one.
    last_reread: Option<Virtual>,
}

impl Kernel {
    pub(super) fn new(family: Family) -> Self {
        Self { family, held: Held::default(), last_reread: None }
    }

    pub(super) fn reconcile_timeouts(
        &self,
        namespace: &mut Namespace,
        changes: &mut Changes,
    ) -> Result<(), OpError> {
        let reply = namespace.generic.get(self.family.request(Command::GetConfig))?;
        if reply.and_then(|reply| message::parse_timeouts(&reply.body)) != Some(TIMEOUTS) {
            namespace.generic.change(self.family.set_timeouts(TIMEOUTS))?;
            changes.record_setup("change IPVS's timeouts".to_owned());
        }
        Ok(())
    }

    /// Reads the current state. `link` is the index of the veth inside IPVS's namespace.
    pub(super) fn read(&mut self, namespace: &mut Namespace, link: u32) -> Result<&Held, OpError> {
        let routes = rtnl::routes(&mut namespace.route)?;
        let local = |(index, address): (u32, IpNetwork)| {
            let ip = address.ip();
            let works = routes.iter().any(|route| route.is_local(index, ip));
            let ours = index == LOOPBACK_IFINDEX && address == ip.into() && !ip.is_loopback();
            (ours && works).then_some(ip)
        };
        let addresses =
            rtnl::addresses(&mut namespace.route)?.into_iter().filter_map(local).collect();
        let direct = |route: &Route| {
            let to = route.to.filter(|to| *to == to.ip().into())?;
            let actual = (route.protocol, route.oif, route.gateway, route.metric);
            let ours = actual == (rtnl::ROUTE_PROTOCOL, Some(link), None, 0);
            (route.is_main() && ours).then_some(to.ip())
        };
        let neighbours = rtnl::neighbours(&mut namespace.route)?.into_iter();
        let neighbours = neighbours.filter(|(index, ..)| *index == link);
        self.held = Held {
            addresses,
            routes: routes.iter().filter_map(direct).collect(),
            neighbours: neighbours.map(|(_, to, mac)| (to, mac)).collect(),
            services: self.services(&mut namespace.generic)?,
        };
        Ok(&self.held)
    }

    fn services(&mut self, socket: &mut Socket) -> Result<BTreeMap<Virtual, HeldService>, OpError> {
        let mut known = std::mem::take(&mut self.held.services);
        let after = self.last_reread.map_or(Bound::Unbounded, Bound::Excluded);
        let later = known.range((after, Bound::Unbounded));
        let to_reread: Vec<Virtual> =
            later.chain(&known).map(|(key, _)| *key).take(REREADS_PER_ROUND).collect();
        self.last_reread = to_reread.last().copied();
        for key in &to_reread {
            known.remove(key);
        }
        let mut services = BTreeMap::new();
        for reply in socket.dump(&self.family.request(Command::GetService))? {
            let Some((key, scheduler)) = message::parse_service(&reply.body) else { continue };
            let servers = match known.remove(&key) {
                Some(known) => known.servers,
                None => {
                    let replies = socket.dump(&self.family.service(Command::GetDest, key, None))?;
                    // The kernel lists the newest server first. Reverse that to get the order in
                    // which they were added.
                    let replies = replies.iter().rev();
                    replies.filter_map(|reply| message::parse_server(&reply.body)).collect()
                }
            };
            services.insert(key, HeldService { scheduler, servers });
        }
        Ok(services)
    }

    pub(super) fn apply(
        &mut self,
        namespace: &mut Namespace,
        link: u32,
        step: &Step,
    ) -> Result<(), OpError> {
        if let Some(key) = step.service() {
            self.held.services.remove(&key);
        }
        let (family, route) = (self.family, &mut namespace.route);
        let host = |to: &IpAddr| IpNetwork::from(*to);
        let request = match step {
            Step::AddAddress(at) => {
                // Delete the address first: if it exists but has lost its local route, adding it
                // again would not restore the route.
                ignore_missing(rtnl::delete_address(route, LOOPBACK_IFINDEX, host(at)))?;
                return Ok(rtnl::add_address(route, LOOPBACK_IFINDEX, host(at))?);
            }
            Step::DeleteAddress(at) => {
                return ignore_missing(rtnl::delete_address(route, LOOPBACK_IFINDEX, host(at)));
            }
            Step::AddRoute(to) => {
                return Ok(rtnl::add_route(
                    route,
                    rtnl::MAIN_TABLE,
                    Some(host(to)),
                    None,
                    link,
                    rtnl::Metrics::default(),
                )?);
            }
            Step::DeleteRoute(to) => {
                return ignore_missing(rtnl::delete_route(
                    route,
                    rtnl::MAIN_TABLE,
                    Some(host(to)),
                    None,
                    link,
                    0,
                ));
            }
            Step::SetNeighbour(to, mac) => return Ok(rtnl::add_neighbour(route, link, *to, *mac)?),
            Step::DeleteNeighbour(to) => {
                return ignore_missing(rtnl::delete_neighbour(route, link, *to));
            }
            Step::AddService(key, scheduler) => {
                family.service(Command::NewService, *key, Some(scheduler))
            }
            Step::SetService(key, scheduler) => {
                family.service(Command::SetService, *key, Some(scheduler))
            }
            Step::DeleteService(key) => family.service(Command::DelService, *key, None),
            Step::AddServer(key, at, to) => family.server(Command::NewDest, *key, *at, Some(*to)),
            Step::SetServer(key, at, to) => family.server(Command::SetDest, *key, *at, Some(*to)),
            Step::DeleteServer(key, at) => family.server(Command::DelDest, *key, *at, None),
        };
        Ok(namespace.generic.change(request)?)
    }
}

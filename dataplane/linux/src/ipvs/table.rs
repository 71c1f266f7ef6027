//! Reads the state of IPVS's namespace, and applies single steps to it.

use std::{collections::BTreeMap, net::IpAddr, ops::Bound};

use ipnetwork::IpNetwork;
use mesh_dataplane::{
    desired::LOOPBACK_IFINDEX,
    ipvs::{Held, HeldService, Step, Virtual},
};

use super::{
    Done,
    message::{self, Command, Family, Timeouts},
    place::Namespace,
};
use crate::{
    apply::ignore_missing,
    error::OpError,
    netlink::{NetlinkError, Socket},
    rtnl::{self, Route},
};

/// For established TCP this is twice IPVS's default of 900 s. It is not longer because IPVS does
/// not see a backend's reset, so `wlc` counts such a connection until it times out. A connection
/// that timed out still works: its next packet is rescheduled, and the programs know its backend.
const TIMEOUTS: Timeouts = [1800, 120, 300];
/// IPVS sends no change notifications, and listing a service's servers takes one request. So each
/// round rereads only this many services, plus those that are new or that we changed.
const REREADS_PER_ROUND: usize = 32;

/// Looks up IPVS's netlink family. The lookup makes the kernel load the IPVS module, just as the
/// first service with a scheduler loads that scheduler's module.
pub(super) fn family() -> Result<Option<Family>, NetlinkError> {
    match Socket::open(libc::NETLINK_GENERIC)?.get(Family::ask()) {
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
    /// The last service that was reread in rotation.
    turn: Option<Virtual>,
}

impl Kernel {
    pub(super) fn new(family: Family) -> Self {
        Self { family, held: Held::default(), turn: None }
    }

    pub(super) fn reconcile_timeouts(
        &self,
        place: &mut Namespace,
        done: &mut Done,
    ) -> Result<(), OpError> {
        let reply = place.generic.get(self.family.request(Command::GetConfig))?;
        if reply.and_then(|reply| message::parse_timeouts(&reply.body)) != Some(TIMEOUTS) {
            place.generic.change(self.family.set_timeouts(TIMEOUTS))?;
            done.own("change IPVS's time-outs".to_owned());
        }
        Ok(())
    }

    /// Reads the current state. `link` is the index of the pair's inner end.
    pub(super) fn read(&mut self, place: &mut Namespace, link: u32) -> Result<&Held, OpError> {
        let routes = rtnl::routes(&mut place.route)?;
        let local = |(index, address): (u32, IpNetwork)| {
            let ip = address.ip();
            let works = routes.iter().any(|route| route.is_local(index, ip));
            let ours = index == LOOPBACK_IFINDEX && address == ip.into() && !ip.is_loopback();
            (ours && works).then_some(ip)
        };
        let addresses = rtnl::addresses(&mut place.route)?.into_iter().filter_map(local).collect();
        let direct = |route: &Route| {
            let to = route.to.filter(|to| *to == to.ip().into())?;
            let is = (route.protocol, route.oif, route.gateway, route.metric);
            let ours = is == (rtnl::ROUTE_PROTOCOL, Some(link), None, 0);
            (route.is_main() && ours).then_some(to.ip())
        };
        let neighbours = rtnl::neighbours(&mut place.route)?.into_iter();
        let neighbours = neighbours.filter(|(index, ..)| *index == link);
        self.held = Held {
            addresses,
            routes: routes.iter().filter_map(direct).collect(),
            neighbours: neighbours.map(|(_, to, mac)| (to, mac)).collect(),
            services: self.services(&mut place.generic)?,
        };
        Ok(&self.held)
    }

    fn services(&mut self, socket: &mut Socket) -> Result<BTreeMap<Virtual, HeldService>, OpError> {
        let mut known = std::mem::take(&mut self.held.services);
        let after = self.turn.map_or(Bound::Unbounded, Bound::Excluded);
        let later = known.range((after, Bound::Unbounded));
        let turns: Vec<Virtual> =
            later.chain(&known).map(|(of, _)| *of).take(REREADS_PER_ROUND).collect();
        self.turn = turns.last().copied();
        for of in &turns {
            known.remove(of);
        }
        let mut services = BTreeMap::new();
        for reply in socket.dump(&self.family.request(Command::GetService))? {
            let Some((of, scheduler)) = message::parse_service(&reply.body) else { continue };
            let servers = match known.remove(&of) {
                Some(known) => known.servers,
                None => {
                    let replies = socket.dump(&self.family.service(Command::GetDest, of, None))?;
                    // The kernel lists the newest first.
                    let replies = replies.iter().rev();
                    replies.filter_map(|reply| message::parse_server(&reply.body)).collect()
                }
            };
            services.insert(of, HeldService { scheduler, servers });
        }
        Ok(services)
    }

    pub(super) fn apply(
        &mut self,
        place: &mut Namespace,
        link: u32,
        step: &Step,
    ) -> Result<(), OpError> {
        if let Some(of) = step.service() {
            self.held.services.remove(&of);
        }
        let (family, route) = (self.family, &mut place.route);
        let host = |to: &IpAddr| IpNetwork::from(*to);
        let request = match step {
            Step::AddAddress(at) => {
                // Adding an address that already exists would not restore its route.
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
            Step::AddService(of, by) => family.service(Command::NewService, *of, Some(by)),
            Step::SetService(of, by) => family.service(Command::SetService, *of, Some(by)),
            Step::DeleteService(of) => family.service(Command::DelService, *of, None),
            Step::AddServer(of, at, to) => family.server(Command::NewDest, *of, *at, Some(*to)),
            Step::SetServer(of, at, to) => family.server(Command::SetDest, *of, *at, Some(*to)),
            Step::DeleteServer(of, at) => family.server(Command::DelDest, *of, *at, None),
        };
        Ok(place.generic.change(request)?)
    }
}

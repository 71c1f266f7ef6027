//! Decides which ports get entries in this node's maps, when not all of them fit.
//!
//! A port keeps the room that it has. What a service or container asks for beyond that is granted
//! whole or not at all, so a request that is too large leaves the rest to later ones.
//!
//! Ports are decided first, and then their addresses. So a port without room for its addresses
//! still leads the clients of other nodes to this node's tasks.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use mesh_net_types::{ServiceId, binding::Place};

use super::{
    Claim, PortKey, PublishedPort,
    claims::{Claims, Rivals},
    entries::{Entries, Lack},
    shortage::{Publisher, Refused},
    vacated::{Holding, Share, Shares},
};

/// How a port's entries in `PUBLISHED` and `SHARED_PORTS` differ from what the records ask for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Cut {
    /// The port has none.
    Whole,
    /// The port is shared only at these addresses.
    SharedAt(BTreeSet<IpAddr>),
    /// The port is not shared, and stays with the publisher that has it at this address.
    KeptBy(IpAddr),
}

/// What did not fit.
#[derive(Debug, Default)]
pub(super) struct Excess {
    pub(super) cuts: BTreeMap<PortKey, Cut>,
    pub(super) refused: Vec<Refused>,
}

/// One port's demand.
struct Request {
    port: PortKey,
    /// The service of the port's first claim.
    service: ServiceId,
    /// Those who suffer if it is refused.
    publishers: BTreeSet<Publisher>,
    wanted: Entries,
    /// The part of `wanted` that the port has already.
    held: Entries,
}

/// A node's maps, and who has room in them so far.
pub(super) struct Room<'a> {
    pub(super) capacity: Entries,
    pub(super) known: &'a BTreeMap<PortKey, PublishedPort>,
    /// The ports that answered when the daemon started.
    pub(super) answered: &'a BTreeSet<PortKey>,
}

impl Room<'_> {
    /// Keeps the room of addresses that are missing, as while a link is down or the host boots.
    pub(super) fn reserve(&self, claims: &mut Claims) {
        for (port, claim) in &mut claims.first {
            if let Some(known) = self.known.get(port)
                && known.places == claim.places
                && known.reach.exposure == claim.reach.exposure
            {
                claim.room.pairs = claim.room.pairs.max(known.pairs());
            }
        }
    }

    /// The room that tasks had, and the part of it that they still claim.
    pub(super) fn of_tasks(&self, claims: &Claims) -> BTreeMap<ServiceId, Holding> {
        let mut holdings: BTreeMap<ServiceId, Holding> = BTreeMap::new();
        for (port, known) in self.known.iter().filter(|(_, known)| known.room.is_of_task) {
            let holding = holdings.entry(known.service).or_default();
            let entries = known.room.entries();
            holding.before = holding.before + entries;

            let claim = claims.first.get(port);
            if let Some(claim) = claim {
                holding.used = holding.used + claim.room.entries().at_most(entries);
            }
            if !claim.is_some_and(|claim| claim.room.is_of_task && claim.service == known.service) {
                holding.left.insert(*port);
            }
        }
        holdings
    }

    /// The room that others than the tasks of `service` have with `ports`, and still claim.
    pub(super) fn inherited(
        &self,
        claims: &Claims,
        service: ServiceId,
        ports: &BTreeSet<PortKey>,
    ) -> Entries {
        let held = ports.iter().filter_map(|port| {
            let known = self.known.get(port)?;
            let claim = claims.first.get(port)?;

            let is_own = known.room.is_of_task && known.service == service;
            (!is_own).then(|| claim.room.entries().at_most(known.room.entries()))
        });
        held.sum()
    }

    /// Reduces all claims of the node to what fits. Only some of them may use `kept`.
    pub(super) fn fit(&self, claims: &mut Claims, kept: &Shares) -> Excess {
        let mut excess = Excess::default();
        let wanted = claims.first.values().map(|claim| claim.room.entries());
        if !self.capacity.holds(wanted.chain(kept.values().map(|share| share.entries)).sum()) {
            self.fit_ports(claims, kept, &mut excess);
            self.fit_pairs(claims, kept, &mut excess);
        }
        excess
    }

    fn fit_ports(&self, claims: &mut Claims, kept: &Shares, excess: &mut Excess) {
        let requests = claims.first.iter().map(|(port, claim)| {
            let known = self.known.get(port);
            let wanted = Entries { pairs: 0, ..claim.room.entries() };
            let held = known.map(|known| Entries {
                shared: known.room.shared.intersection(&claim.room.shared).count(),
                ..wanted
            });
            let publishers = match claims.rivals.get(port) {
                Some(rivals) => newcomers(rivals, claim.publisher, known),
                None => [claim.publisher].into(),
            };
            self.request(*port, claim.service, publishers, wanted, held)
        });

        let refused = self.refuse(requests.collect(), kept.clone());
        for (Request { port, mut publishers, held, .. }, lack) in refused {
            let rivals = claims.rivals.get(&port);
            let cut = match (claims.first.get_mut(&port), self.known.get(&port), rivals) {
                (Some(claim), Some(known), Some(rivals)) if held.ports > 0 => {
                    stop_sharing(claim, known, rivals)
                }
                _ => {
                    publishers.extend(rivals.iter().flat_map(|rivals| &rivals.all));
                    claims.first.remove(&port);
                    Cut::Whole
                }
            };

            excess.refused.push(Refused { port, publishers, lack, is_closed: cut == Cut::Whole });
            excess.cuts.insert(port, cut);
        }
    }

    fn fit_pairs(&self, claims: &mut Claims, kept: &Shares, excess: &mut Excess) {
        let is_new = |port: &PortKey, address: &IpAddr| {
            self.known.get(port).is_none_or(|known| !known.reach.addresses.contains_key(address))
        };

        let requests = claims.first.iter().map(|(port, claim)| {
            let wanted = Entries { pairs: claim.room.pairs, ..Entries::NONE };
            let held = self.known.get(port).map(|known| known.pairs().min(wanted.pairs));
            let held = held.map(|pairs| Entries { pairs, ..wanted });

            let added = claim.reach.addresses.keys().filter(|address| is_new(port, address));
            let owners = added.filter_map(|address| claims.rivals.get(port)?.at.get(address));
            let mut publishers = BTreeSet::from_iter(owners.copied());
            if publishers.is_empty() {
                publishers.insert(claim.publisher);
            }
            self.request(*port, claim.service, publishers, wanted, held)
        });

        let refused = self.refuse(requests.collect(), kept.clone());
        for (Request { port, publishers, held, .. }, lack) in refused {
            let Some(claim) = claims.first.get_mut(&port) else { continue };
            let mut addresses = Vec::from_iter(std::mem::take(&mut claim.reach.addresses));
            addresses.sort_by_key(|(address, _)| is_new(&port, address));
            claim.reach.addresses.extend(addresses.into_iter().take(held.pairs));
            claim.room.pairs = held.pairs;

            let is_closed = claim.reach.is_nowhere();
            excess.refused.push(Refused { port, publishers, lack, is_closed });
        }
    }

    /// `held` is `None` for an unknown port. If the saved ports were lost, it may still answer.
    fn request(
        &self,
        port: PortKey,
        service: ServiceId,
        publishers: BTreeSet<Publisher>,
        wanted: Entries,
        held: Option<Entries>,
    ) -> Request {
        let assumed = if self.answered.contains(&port) { wanted } else { Entries::NONE };
        Request { port, service, publishers, wanted, held: held.unwrap_or(assumed) }
    }

    /// Returns the requests that get only what they hold.
    fn refuse(&self, requests: Vec<Request>, mut kept: Shares) -> Vec<(Request, Lack)> {
        let mut groups: BTreeMap<_, Vec<Request>> = BTreeMap::new();
        for request in requests {
            groups.entry(request.publishers.clone()).or_default().push(request);
        }
        let mut groups = Vec::from_iter(groups.into_values());
        groups.sort_by_cached_key(|group| group.iter().map(|one| one.wanted).sum::<Entries>());

        // More is held than fits if the maps have shrunk, or the ports were stored without grants.
        let mut free = self.capacity;
        let mut holders = Vec::from_iter(groups.iter_mut().flatten());
        holders.sort_by_cached_key(|request| !self.answered.contains(&request.port));
        for request in holders {
            if !free.holds(request.held) {
                request.held = Entries::NONE;
            }
            free = free.without(request.held);
        }

        let mut refused = Vec::new();
        for mut group in groups {
            group.retain(|request| request.wanted != request.held);
            let needed = group.iter().map(|request| request.wanted.without(request.held)).sum();
            if group.is_empty() {
                continue;
            }

            let all_kept: Entries = kept.values().map(|share| share.entries).sum();
            let own =
                kept.iter().map(|(service, share)| usable_part(&group, *service, share)).sum();
            let usable = (free.without(all_kept) + own).at_most(free);

            if let Some(lack) = Lack::of(needed, usable, free.without(usable), self.capacity) {
                refused.extend(group.into_iter().map(|request| (request, lack)));
                continue;
            }

            free = free.without(needed);
            for (service, share) in &mut kept {
                let taken = usable_part(&group, *service, share).at_most(needed);
                share.entries = share.entries.without(taken);
            }
        }
        refused
    }
}

/// How much of the room that is kept for a service's tasks one publisher's requests may use.
fn usable_part(requests: &[Request], service: ServiceId, share: &Share) -> Entries {
    let is_successor = requests.first().is_some_and(|first| {
        let is_task = first.publishers.iter().all(|one| matches!(one, Publisher::Task(_)));
        is_task && first.service == service
    });
    if is_successor {
        return share.entries;
    }

    let heirs = requests.iter().filter(|request| share.ports.contains(&request.port));
    let needed: Entries = heirs.map(|request| request.wanted.without(request.held)).sum();
    needed.at_most(share.entries)
}

/// Those of a port's rivals that would add entries. `first` has the first claim to the port.
fn newcomers(
    rivals: &Rivals,
    first: Publisher,
    known: Option<&PublishedPort>,
) -> BTreeSet<Publisher> {
    let Some(known) = known else { return rivals.all.clone() };

    let added = rivals.at.iter().filter(|(address, _)| {
        !known.room.shared.contains(*address) && !known.places.contains(&Place::Address(**address))
    });
    let added = BTreeSet::from_iter(added.map(|(_, publisher)| *publisher));

    // A service without addresses of its own forces entries on the container that has its port.
    if added.is_empty() && rivals.all.len() > 1 {
        return &rivals.all - &BTreeSet::from([first]);
    }
    if added.is_empty() { rivals.all.clone() } else { added }
}

/// Leaves a port to those who had it. The others' addresses stay closed, since they would lead to
/// the wrong service.
fn stop_sharing(claim: &mut Claim, known: &PublishedPort, rivals: &Rivals) -> Cut {
    let shared = &known.room.shared & &claim.room.shared;
    let keeper = if shared.is_empty() {
        rivals.at.iter().find(|(address, _)| known.places.contains(&Place::Address(**address)))
    } else {
        None
    };
    let is_kept = |address: &IpAddr| match (rivals.at.get(address), keeper) {
        (Some(publisher), Some((_, keeper))) => publisher == keeper,
        (Some(_), None) => shared.contains(address),
        (None, _) => true,
    };

    claim.places.retain(|place| !matches!(place, Place::Address(address) if !is_kept(address)));
    claim.reach.exposure = claim.reach.exposure.intersection(known.reach.exposure);
    claim.reach.addresses.retain(|address, _| is_kept(address));
    claim.room.pairs = claim.reach.addresses.len();
    claim.room.shared.clone_from(&shared);

    keeper.map_or(Cut::SharedAt(shared), |(address, _)| Cut::KeptBy(*address))
}

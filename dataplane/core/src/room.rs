//! Shares `MAGLEV` among the services: decides which [`Form`] of its table each one gets.
//!
//! Every service gets at least the list of its backends. Larger forms are granted while there is
//! room, the shortest first. So a change displaces only the tables at the end of that order, and
//! about as many slots as it takes itself.

use mesh_types::balance::Algorithm;

use crate::{
    service::{Service, SlotKey},
    tables::{FEW_TURNS, Form, hashed_len},
};

/// A service's space requirements in `MAGLEV`. They are cached between plans, so that a change does
/// not read the backends of other services.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Demand {
    /// See [`Form::lens`].
    lens: [usize; 3],
    /// If all nodes must agree on the form: the most slots that a round of turns and the full table
    /// take on any node. These follow from the ingress network's records alone.
    agreed: Option<(usize, usize)>,
    can_wait: bool,
}

impl Demand {
    pub(crate) fn of(service: &Service) -> Self {
        let has_turns = service.weighted && service.ready > 1;
        let small = service.ready * if has_turns { FEW_TURNS + 1 } else { 1 };
        let agreed =
            is_agreed(service).then(|| (small, hashed_len(service.algorithm, service.ready)));
        Self { lens: Form::lens(service), agreed, can_wait: !is_sticky(service) }
    }
}

/// The form of each service's table.
pub(crate) fn forms(services: &[Service], capacity: u32) -> Vec<Form> {
    share(&Vec::from_iter(services.iter().map(Demand::of)), capacity)
}

/// The form that each demand is granted.
pub(crate) fn share(demands: &[Demand], capacity: u32) -> Vec<Form> {
    // The last eighth is for slices that move, and for the gaps between slices. If published
    // services take all the rest, it holds the lists of the other services.
    let capacity = capacity as usize;
    let budget = capacity - capacity / 8;
    let mut forms = published(demands, budget);
    // Weights matter more than consistent hashing, so they may use half of the headroom.
    for (form, budget) in [(Form::Turns, budget + capacity / 16), (Form::Full, budget)] {
        let used: usize = demands.iter().zip(&forms).map(|(it, has)| it.lens[*has as usize]).sum();
        let open = demands.iter().enumerate().filter(|(_, demand)| demand.agreed.is_none());
        let requests = open.map(|(at, demand)| {
            let len = demand.lens[form as usize];
            let extra = len.saturating_sub(demand.lens[forms[at] as usize]);
            Request { can_wait: demand.can_wait, len, at, extra }
        });
        for at in grant(requests.collect(), budget.saturating_sub(used)) {
            forms[at] = form;
        }
    }
    forms
}

/// Decides the forms on which all nodes must agree, and gives the other services lists.
fn published(demands: &[Demand], budget: usize) -> Vec<Form> {
    let mut forms = vec![Form::List; demands.len()];
    let (mut used, mut requests) = (0, Vec::new());
    for (at, demand) in demands.iter().enumerate() {
        let Some((small, len)) = demand.agreed else { continue };
        used += small;
        forms[at] = Form::Turns;
        requests.push(Request {
            can_wait: demand.can_wait,
            len,
            at,
            extra: len.saturating_sub(small),
        });
    }
    for at in grant(requests, budget.saturating_sub(used)) {
        forms[at] = Form::Full;
    }
    forms
}

/// A service's request for a larger table. Requests are granted in sort order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Request {
    can_wait: bool,
    /// The length of the larger table. Unlike `extra`, it seldom changes with one backend.
    len: usize,
    /// The service's position. Releases 1 and 2 fill an empty map in this order too.
    at: usize,
    /// The number of additional slots.
    extra: usize,
}

/// The positions of the services whose requests fit.
fn grant(mut requests: Vec<Request>, mut room: usize) -> Vec<usize> {
    // The requests come in long sorted runs, which the stable sort only has to merge.
    requests.sort();
    let mut granted = Vec::new();
    for request in requests {
        if let Some(left) = room.checked_sub(request.extra) {
            room = left;
            granted.push(request.at);
        }
    }
    granted
}

/// Whether all nodes must choose the same backend for a flow. The algorithms that do not hash
/// choose by each node's own counters.
fn is_agreed(service: &Service) -> bool {
    matches!(service.algorithm, Algorithm::Maglev | Algorithm::SourceHash)
        && !service.host_mode
        && matches!(service.first_key(), Some(SlotKey::Published(..)))
}

/// Whether clients expect to keep their backends.
fn is_sticky(service: &Service) -> bool {
    service.algorithm == Algorithm::SourceHash || service.affinity.is_some()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use mesh_types::{
        balance::Weight,
        ids::{EndpointId, NetworkId, ServiceId},
        net::Protocol,
    };

    use super::*;
    use crate::{
        service::{Backend, BackendState, Target},
        tables::CAPACITY,
    };

    fn service(number: u16, is_published: bool, algorithm: Algorithm, count: u16) -> Service {
        let address = Ipv4Addr::from_bits(number.into()).into();
        let backend = |at: u16| Backend {
            endpoint: EndpointId::new(u64::from(at) + 1).unwrap(),
            address,
            weight: Weight::try_from(1 + at % 2 * (number % 2) * 998).unwrap(),
            state: BackendState::Active,
        };
        let (port, vip) = (SlotKey::Published(Protocol::Tcp, number), SlotKey::Vip(1, address));
        Service {
            id: ServiceId::from_bits(number.into()),
            name: String::new(),
            keys: [(if is_published { port } else { vip }, Target::default())].into(),
            network: NetworkId::from_bits(1),
            vni: 1,
            algorithm,
            affinity: None,
            has_preference: false,
            backends: (0..count).map(backend).collect(),
            ready: count.into(),
            weighted: !number.is_multiple_of(2),
            idle: false,
            host_mode: false,
            identity: Default::default(),
        }
    }

    fn many(published: u16) -> Vec<Service> {
        let algorithm = |n: u16| Algorithm::ALL[usize::from(n) % Algorithm::ALL.len()];
        (0..10_000).map(|n| service(n, n < published, algorithm(n), 1 + n % 19)).collect()
    }

    #[test]
    fn ten_thousand_services_fit() {
        for services in [0, 2000, 10_000].map(many) {
            let granted = services.iter().zip(forms(&services, CAPACITY));
            let used: usize = granted.map(|(it, form)| Form::lens(it)[form as usize]).sum();
            assert!((800_000..=CAPACITY as usize).contains(&used), "{used}");
        }
    }

    #[test]
    fn tables_that_fit_release_2_are_full() {
        // These take 1,027 * 1,021 + 9 slots, which is exactly the map of release 2.
        let backends = |n: u16| if n < 9 { 1 } else { 10 };
        for published in [0, 500, 1036] {
            let services: Vec<_> = (0..1036)
                .map(|n| service(n, n < published, Algorithm::Maglev, backends(n)))
                .collect();
            let forms = forms(&services, CAPACITY);
            assert!(forms.iter().all(|form| *form == Form::Full), "{published}");
        }
    }

    #[test]
    fn published_forms_depend_on_the_ingress_records_alone() {
        let here = many(2000);
        let mut there = here[..2000].to_vec();
        there.iter_mut().for_each(|service| service.backends.truncate(2));
        let both = forms(&here, CAPACITY).into_iter().zip(forms(&there, CAPACITY));
        assert!(here.iter().zip(both).all(|(it, (one, other))| !is_agreed(it) || one == other));
    }

    #[test]
    fn a_service_that_loses_a_backend_keeps_its_table() {
        for is_published in [false, true] {
            let of = |n: u16, count: u16| service(2 * n, is_published, Algorithm::Maglev, count);
            let services: Vec<_> = (0..2000).map(|n| of(n, if n == 0 { 9 } else { 10 })).collect();
            assert_eq!(forms(&services, CAPACITY)[0], Form::Full);
        }
    }

    #[test]
    fn a_sticky_service_comes_first_and_displaces_few() {
        let mut services: Vec<_> =
            (0..2000).map(|n| service(2 * n, false, Algorithm::Maglev, 10)).collect();
        let before = forms(&services, CAPACITY);
        services[1999].algorithm = Algorithm::SourceHash;
        let after = forms(&services, CAPACITY);
        assert_eq!((before[1999], after[1999]), (Form::Turns, Form::Full));
        assert!(before.iter().zip(&after).filter(|(was, is)| was != is).count() <= 10);
    }
}

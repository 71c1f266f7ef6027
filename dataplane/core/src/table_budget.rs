//! Divides the capacity of the BPF map `MAGLEV`, which holds the backend tables of all services. It
//! does so by choosing the layout ([`Form`]) of each table.
//!
//! Every service gets at least a plain list of its backends. Tables are then upgraded to larger
//! layouts, which add weights and consistent hashing, until the space is used up. The shortest
//! tables go first. So a new or growing table takes space only from the tables that were upgraded
//! last, and only about as much as it needs.

use mesh_net_types::balance::Algorithm;

use crate::{
    service::Service,
    tables::{Form, SHORT_ROUND_TURNS, hashed_len},
};

/// A service's space requirements in `MAGLEV`. They are cached between plans, so that a change to
/// one service does not require reading the backends of all the others.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Demand {
    /// The length of the service's backend table in each layout. See [`Form::lens`].
    lens: [usize; 3],
    /// Set only if all nodes must choose the same layout for this service's backend table. Holds
    /// upper bounds for the table's length in [`Form::Turns`] and in [`Form::Full`]. The bounds
    /// depend only on the ingress network's records, which every node has, so all nodes compute the
    /// same values.
    cluster_wide_lens: Option<(usize, usize)>,
    low_priority: bool,
}

impl Demand {
    pub(crate) fn new(service: &Service) -> Self {
        let has_turns = service.weighted && service.ready > 1;
        let turns_len = service.ready * if has_turns { SHORT_ROUND_TURNS + 1 } else { 1 };
        let cluster_wide_lens = needs_same_form_everywhere(service)
            .then(|| (turns_len, hashed_len(service.algorithm, service.ready)));
        Self { lens: Form::lens(service), cluster_wide_lens, low_priority: !is_sticky(service) }
    }
}

/// Chooses the layout of each service's backend table, for a `MAGLEV` map of `capacity` slots.
pub(crate) fn forms(services: &[Service], capacity: u32) -> Vec<Form> {
    share(&Vec::from_iter(services.iter().map(Demand::new)), capacity)
}

/// Divides `capacity` slots among the services' demands, and returns the table layout that each
/// service gets.
pub(crate) fn share(demands: &[Demand], capacity: u32) -> Vec<Form> {
    // Keep one eighth of `MAGLEV` spare, because the map fragments and a backend table that moves
    // needs its old and its new range at once. Published services get their share first. If they
    // use up the whole budget, the other services' plain backend lists go into the spare eighth.
    let capacity = capacity as usize;
    let budget = capacity - capacity / 8;
    let mut forms = published(demands, budget);
    // Upgrade the tables in two passes. `Form::Turns` provides weights, and `Form::Full` adds
    // consistent hashing. Weights matter more, so `Form::Turns` is granted first, and may also use
    // half of the map's spare eighth.
    for (form, budget) in [(Form::Turns, budget + capacity / 16), (Form::Full, budget)] {
        let used: usize =
            demands.iter().zip(&forms).map(|(it, current)| it.lens[*current as usize]).sum();
        let node_local =
            demands.iter().enumerate().filter(|(_, demand)| demand.cluster_wide_lens.is_none());
        let requests = node_local.map(|(position, demand)| {
            let len = demand.lens[form as usize];
            let extra = len.saturating_sub(demand.lens[forms[position] as usize]);
            Request { low_priority: demand.low_priority, len, position, extra }
        });
        for position in grant(requests.collect(), budget.saturating_sub(used)) {
            forms[position] = form;
        }
    }
    forms
}

/// Chooses the table layouts of the published services that need the same table on every node. All
/// other services get [`Form::List`].
fn published(demands: &[Demand], budget: usize) -> Vec<Form> {
    let mut forms = vec![Form::List; demands.len()];
    let (mut used, mut requests) = (0, Vec::new());
    for (position, demand) in demands.iter().enumerate() {
        let Some((turns_len, len)) = demand.cluster_wide_lens else { continue };
        used += turns_len;
        forms[position] = Form::Turns;
        requests.push(Request {
            low_priority: demand.low_priority,
            len,
            position,
            extra: len.saturating_sub(turns_len),
        });
    }
    for position in grant(requests, budget.saturating_sub(used)) {
        forms[position] = Form::Full;
    }
    forms
}

/// A service's request for a larger table. Requests are granted in sort order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Request {
    low_priority: bool,
    /// The length of the requested backend table. Requests sort by `len` rather than by `extra` to
    /// keep their order stable: `len` rarely changes when a backend is added or removed.
    len: usize,
    /// The service's index in the `demands` slice. It breaks ties between otherwise equal requests.
    position: usize,
    /// The number of additional slots.
    extra: usize,
}

/// Grants requests in sort order, skipping those that exceed the remaining `budget` of slots.
/// Returns the `position` of each granted request.
fn grant(mut requests: Vec<Request>, mut budget: usize) -> Vec<usize> {
    // The stable `sort` is fast here: the requests come in long sorted runs, which it only has to
    // merge.
    requests.sort();
    let mut granted = Vec::new();
    for request in requests {
        if let Some(left) = budget.checked_sub(request.extra) {
            budget = left;
            granted.push(request.position);
        }
    }
    granted
}

/// Whether all nodes must choose the same backend for a flow, and so need the same backend table.
/// That is the case for a service that publishes a port on the routing mesh and balances by hash.
/// The other algorithms depend on each node's own counters anyway.
fn needs_same_form_everywhere(service: &Service) -> bool {
    matches!(service.algorithm, Algorithm::Maglev | Algorithm::SourceHash)
        && !service.host_mode
        && service.is_published()
}

/// Whether all connections of one client are meant to reach the same backend.
fn is_sticky(service: &Service) -> bool {
    service.algorithm == Algorithm::SourceHash || service.affinity.is_some()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use mesh_net_types::{
        balance::Weight,
        ids::{EndpointId, NetworkId, ServiceId},
        net::Protocol,
    };

    use super::*;
    use crate::service::SlotKey;
    use crate::{
        service::{Backend, BackendState, Target},
        tables::CAPACITY,
    };

    fn service(number: u16, is_published: bool, algorithm: Algorithm, count: u16) -> Service {
        let address = Ipv4Addr::from_bits(number.into()).into();
        let backend = |position: u16| Backend {
            endpoint: EndpointId::new(u64::from(position) + 1).unwrap(),
            address,
            weight: Weight::try_from(1 + position % 2 * (number % 2) * 998).unwrap(),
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
            canary: None,
            eject: None,
            idle: false,
            host_mode: false,
            unreached: [].into(),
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
    fn tables_that_fit_their_share_of_the_map_are_full() {
        // The test fills the 2²⁰ entries for full tables exactly, with 1,027 tables of 1,021 slots
        // and 9 tables of one slot.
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
        let local = many(2000);
        let mut remote = local[..2000].to_vec();
        remote.iter_mut().for_each(|service| service.backends.truncate(2));
        let both = forms(&local, CAPACITY).into_iter().zip(forms(&remote, CAPACITY));
        assert!(
            local
                .iter()
                .zip(both)
                .all(|(it, (one, other))| !needs_same_form_everywhere(it) || one == other)
        );
    }

    #[test]
    fn a_service_that_loses_a_backend_keeps_its_table() {
        for is_published in [false, true] {
            let build = |n: u16, count: u16| service(2 * n, is_published, Algorithm::Maglev, count);
            let services: Vec<_> =
                (0..2000).map(|n| build(n, if n == 0 { 9 } else { 10 })).collect();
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
        assert!(before.iter().zip(&after).filter(|(old, new)| old != new).count() <= 10);
    }
}

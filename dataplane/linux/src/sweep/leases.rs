//! Knows at which floating addresses the flow tables may still lead to a former service.
//!
//! A UDP flow keeps its backend until a sweep removes it, so a node must not claim such an address.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    net::IpAddr,
};

use mesh_net_types::ServiceId;

/// Floating addresses, each with a service.
type Leases = BTreeMap<IpAddr, ServiceId>;

/// How far the sweeps have followed the leases of services with UDP ports.
#[derive(Debug, Default)]
pub(crate) struct SweptLeases {
    current: Leases,
    /// The leases by which the running sweep judges.
    sweeping: Leases,
    /// The service to which the flows at each address are known to lead.
    swept: Leases,
}

impl SweptLeases {
    /// Notes the current leases. An earlier daemon may have left flows at any address, so each
    /// needs a sweep first, unless this node `holds` it already.
    pub(crate) fn follow(&mut self, current: Leases, holds: impl Fn(IpAddr) -> bool) {
        self.swept.retain(|address, _| current.contains_key(address) || holds(*address));
        for (address, service) in &current {
            if let Entry::Vacant(unknown) = self.swept.entry(*address)
                && holds(*address)
            {
                unknown.insert(*service);
            }
        }
        self.current = current;
    }

    pub(crate) fn is_stale(&self, address: &IpAddr) -> bool {
        self.current.get(address).is_some_and(|service| self.swept.get(address) != Some(service))
    }

    pub(crate) fn has_stale(&self) -> bool {
        self.current.keys().any(|address| self.is_stale(address))
    }

    pub(crate) fn begin_sweep(&mut self) {
        self.sweeping.clone_from(&self.current);
    }

    pub(crate) fn end_sweep(&mut self) {
        self.swept.append(&mut self.sweeping);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_daemon_keeps_what_it_holds_and_sweeps_before_it_claims_more() {
        let [held, other] = [100, 101].map(|host| IpAddr::from([192, 0, 2, host]));
        let both = [held, other].map(|address| (address, ServiceId::from_bits(1)));
        let mut leases = SweptLeases::default();

        leases.follow(both.into(), |address| address == held);
        assert!(!leases.is_stale(&held));
        assert!(leases.is_stale(&other));

        leases.begin_sweep();
        leases.end_sweep();
        leases.follow(both.into(), |_| false);
        assert!(!leases.has_stale());
    }

    #[test]
    fn an_address_is_stale_until_a_sweep_that_began_under_its_new_service_has_ended() {
        let address = IpAddr::from([192, 0, 2, 100]);
        let leased_to = |number| Leases::from([(address, ServiceId::from_bits(number))]);
        let mut leases = SweptLeases::default();

        leases.follow(leased_to(1), |_| true);
        assert!(!leases.has_stale());

        leases.follow(Leases::new(), |_| true);
        leases.begin_sweep();
        leases.follow(leased_to(2), |_| true);
        leases.end_sweep();
        assert!(leases.is_stale(&address));

        leases.begin_sweep();
        assert!(leases.is_stale(&address));
        leases.end_sweep();
        assert!(!leases.has_stale());
    }
}

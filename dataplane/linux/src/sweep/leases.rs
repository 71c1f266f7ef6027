//! Knows at which floating addresses the flow tables may still lead to a former service.
//!
//! A UDP flow keeps its backend until a sweep removes it, so a node must not claim such an address.

use std::{collections::BTreeMap, net::IpAddr};

use mesh_types::ServiceId;

/// Floating addresses, each with a service.
type Leases = BTreeMap<IpAddr, ServiceId>;

/// How far the sweeps have followed the leases of services with UDP ports.
#[derive(Debug, Default)]
pub(crate) struct SweptLeases {
    current: Leases,
    /// The leases by which the running sweep judges.
    sweeping: Leases,
    /// The service to which the flows at each address lead. It outlasts the lease.
    swept: Leases,
}

impl SweptLeases {
    /// Notes the current leases, and forgets ended ones whose service no longer `exists`.
    pub(crate) fn follow(&mut self, current: Leases, exists: impl Fn(ServiceId) -> bool) {
        self.swept.retain(|address, service| current.contains_key(address) || exists(*service));
        for (address, service) in &current {
            self.swept.entry(*address).or_insert(*service);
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

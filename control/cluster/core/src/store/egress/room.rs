//! The cluster's limits on outgoing addresses. What a rollback would restore counts as in use, so
//! that no limit can refuse it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use mesh_types::{
    ServiceId,
    egress::{EGRESS_LABEL, Egress, RANGES_MAX, SERVICES_MAX},
    floating::ADDRESSES_MAX,
};

use super::parse;
use crate::{command::Rejection, model::Service, store::Store};

/// The lease that a rollback would give the service.
fn restorable(service: &Service) -> Option<(ServiceId, Egress)> {
    if !service.previous_labels.contains(EGRESS_LABEL) {
        return None;
    }

    let egress = parse(service.previous_spec.as_deref()?).ok()??;
    Some((service.id, egress))
}

impl Store {
    /// Refuses a service's next lease and `floating` addresses, if there is no room for them.
    pub(in crate::store) fn check_address_room(
        &self,
        id: ServiceId,
        egress: Option<&Egress>,
        floating: &BTreeSet<IpAddr>,
    ) -> Result<(), Rejection> {
        if egress.is_none() && floating.is_empty() {
            return Ok(());
        }

        // The service's present lease becomes the one that its rollback restores.
        let others = self.services.values().filter(|service| service.id != id);
        let mut further: BTreeMap<ServiceId, Egress> = others.filter_map(restorable).collect();
        if let Some(egress) = egress {
            further.insert(id, egress.clone());
        }

        let published = self.floating_addresses().filter(|(_, service)| service.id != id);
        let mut addresses = floating.clone();
        addresses.extend(published.map(|(address, _)| address));

        let mut ranges: BTreeMap<ServiceId, usize> = BTreeMap::new();
        for (service, lease) in self.egress_leases().chain(&further) {
            let most = ranges.entry(*service).or_default();
            *most = lease.to.len().max(*most);
            addresses.extend(&lease.addresses);
        }

        let limits = [
            (ranges.len(), SERVICES_MAX, "services with an outgoing address"),
            (ranges.values().sum::<usize>(), RANGES_MAX, "ranges for outgoing addresses"),
            (addresses.len(), ADDRESSES_MAX, "floating and outgoing addresses"),
        ];
        for (count, max, what) in limits {
            if count > max {
                return Err(Rejection::Exhausted(format!(
                    "a cluster has at most {max} {what}, counting those that a rollback would \
                     restore: remove unused ones, and then update their services once more"
                )));
            }
        }
        Ok(())
    }
}

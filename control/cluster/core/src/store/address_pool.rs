//! The pool from which services lease [floating addresses](super::floating).
//!
//! Only the pool says whether an address is routed, so that cannot change during a lease.

use std::{collections::BTreeSet, net::IpAddr};

use mesh_types::{
    binding::{Bindings, Place},
    floating::{AddressPool, POOL_LABEL},
};

use super::Store;
use crate::{command::Rejection, level::Level, model::ClusterSpec};

fn parse(spec: &ClusterSpec) -> Result<AddressPool, String> {
    spec.labels.get(POOL_LABEL).map_or(Ok(AddressPool::default()), |label| label.parse())
}

impl Store {
    /// The pool in effect. It is empty unless every manager can parse its label.
    pub(crate) fn address_pool(&self) -> AddressPool {
        let pool = self.cluster.as_ref().and_then(|cluster| parse(&cluster.spec).ok());
        let pool = pool.unwrap_or_default();

        let is_supported = if pool.has_routed() {
            self.level.has_routed_addresses()
        } else {
            self.level.has_floating_addresses()
        };
        if is_supported { pool } else { AddressPool::default() }
    }

    /// Those of `addresses` that are routed.
    pub(crate) fn routed_among<'a>(
        &self,
        addresses: impl IntoIterator<Item = &'a IpAddr>,
    ) -> BTreeSet<IpAddr> {
        let mut routed: BTreeSet<IpAddr> = addresses.into_iter().copied().collect();
        if !routed.is_empty() {
            let pool = self.address_pool();
            routed.retain(|address| pool.is_routed(*address));
        }
        routed
    }

    /// The addresses of the pool that `bindings` name.
    pub(crate) fn in_address_pool(&self, bindings: &Bindings) -> Vec<IpAddr> {
        let pool = self.address_pool();
        let addresses = bindings.0.iter().filter_map(|binding| match binding.place {
            Place::Address(address) if pool.contains(address) => Some(address),
            _ => None,
        });
        addresses.collect()
    }

    /// Refuses routed addresses while a node's release lacks them.
    pub(super) fn check_nodes_announce(&self) -> Result<(), Rejection> {
        self.check_every_node(Level::has_routed_addresses, "a routed address")
    }

    /// Refuses a changed pool that is invalid, or that does not keep each leased address as it is.
    pub(crate) fn check_address_pool(&self, spec: &ClusterSpec) -> Result<(), Rejection> {
        let label = self.cluster.as_ref().and_then(|cluster| cluster.spec.labels.get(POOL_LABEL));
        if label == spec.labels.get(POOL_LABEL) {
            return Ok(());
        }

        let invalid = |why| Rejection::Invalid(format!("invalid address pool: {why}"));
        let pool = parse(spec).map_err(invalid)?;
        if pool.has_routed() {
            self.check_nodes_announce()?;
        }

        let before = self.address_pool();
        for (address, services) in self.outgoing_addresses() {
            if self.outgoing_obstacle(&before, address).is_none()
                && self.outgoing_obstacle(&pool, address).is_some()
                && let Some(service) = services.first()
            {
                let verb = if pool.is_routed(address) {
                    "routes"
                } else if pool.contains(address) {
                    "adds"
                } else {
                    "removes"
                };
                return Err(invalid(format!(
                    "it {verb} {address}, the outgoing address of service \
                     {service}: leave that as it is, or change the service first"
                )));
            }
        }

        for (address, service) in self.floating_addresses() {
            let change = if !pool.contains(address) {
                "lacks"
            } else if pool.is_routed(address) != before.is_routed(address) {
                "adds or removes `routed:` for"
            } else {
                continue;
            };
            return Err(invalid(format!(
                "it {change} {address}, which service {} has: keep it, or change that service \
                 first",
                service.spec.name
            )));
        }
        Ok(())
    }
}

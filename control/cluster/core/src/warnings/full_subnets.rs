//! Warnings about networks that are running out of addresses and cannot get another subnet.

use super::warning::{Kind, Warning};
use crate::{
    model::{Holder, Network},
    store::{Family, Store},
};

const FULL_PERCENT: u128 = 90;

/// Warns about each nearly full network, separately for IPv4 and IPv6. The text omits the number of
/// used addresses, because every change of the text would produce an event.
pub(super) fn all(store: &Store) -> Vec<Warning> {
    let mut found = Vec::new();
    for network in store.networks.values() {
        let families = network.families();
        found.extend(families.filter_map(|family| warning(store, network, family)));
    }
    found.sort();
    found
}

fn warning(store: &Store, network: &Network, family: Family) -> Option<Warning> {
    let (all, held) = network.usage_of(family);
    let is_full = |held: u128| held > 0 && held * 100 >= all.saturating_mul(FULL_PERCENT);
    if !is_full(held) {
        return None;
    }
    // VIPs on the ingress network are released when tasks need their addresses, so they do not
    // count as used.
    if store.is_vip_optional(network) {
        let vips = network.leases.values().filter(|holder| matches!(holder, Holder::Vip(_)));
        if !is_full(held.saturating_sub(vips.count() as u128)) {
            return None;
        }
    }
    let reason = if family == Family::V4 && network.is_elastic() {
        store.next_subnet(network).err()?
    } else {
        "a subnet that was set explicitly does not grow: free addresses, or create the network \
         again with a larger --subnet or --ip-range, or with none"
            .to_owned()
    };
    let text = format!(
        "network {} ({}): at least {FULL_PERCENT} % of its {all} addresses are in use, and \
         {reason}",
        network.spec.name,
        network.leased_from(family)
    );
    Some(Warning::new(Kind::SubnetFull, &text))
}

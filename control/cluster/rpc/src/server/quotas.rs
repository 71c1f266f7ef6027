//! Quotas on concurrent connections and tunnels.

use std::{
    collections::HashMap,
    hash::Hash,
    net::{IpAddr, Ipv6Addr},
    sync::{Arc, Mutex, PoisonError},
};

/// Counts the connections of each source or node, so that none can take all slots.
#[derive(Debug)]
pub(super) struct Quotas<K>(Mutex<HashMap<K, usize>>);

/// One counted connection. Dropping it releases the slot.
pub(super) struct QuotaSlot<K: Eq + Hash + Copy> {
    quotas: Arc<Quotas<K>>,
    key: K,
}

impl<K: Eq + Hash + Copy> Quotas<K> {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::default()))
    }

    pub(super) fn take(self: &Arc<Self>, key: K, limit: usize) -> Option<QuotaSlot<K>> {
        let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let count = counts.entry(key).or_default();
        if *count >= limit {
            return None;
        }
        *count += 1;
        Some(QuotaSlot { quotas: Arc::clone(self), key })
    }
}

impl<K: Eq + Hash + Copy> Drop for QuotaSlot<K> {
    fn drop(&mut self) {
        let mut counts = self.quotas.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = counts.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.key);
            }
        }
    }
}

/// Returns the key under which limits count a source: an IPv4 address, or an IPv6 /64, which is the
/// smallest prefix that a site has (RFC 6177).
pub fn source(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() & !u128::from(u64::MAX)).into(),
        v4 => v4,
    }
}

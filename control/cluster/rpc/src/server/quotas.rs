//! Quotas on concurrent connections and tunnels.

use std::{
    collections::HashMap,
    hash::Hash,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
};

use parking_lot::Mutex;

/// Counts open connections by key, such as a source address or a node, so that one peer cannot use
/// up the server's capacity.
#[derive(Debug)]
pub(super) struct Quotas<K>(Mutex<HashMap<K, usize>>);

/// Counts one connection against its key's quota, until it is dropped.
pub(super) struct QuotaSlot<K: Eq + Hash + Copy> {
    quotas: Arc<Quotas<K>>,
    key: K,
}

impl<K: Eq + Hash + Copy> Quotas<K> {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::default()))
    }

    pub(super) fn take(self: &Arc<Self>, key: K, limit: usize) -> Option<QuotaSlot<K>> {
        let mut counts = self.0.lock();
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
        let mut counts = self.quotas.0.lock();
        if let Some(count) = counts.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.key);
            }
        }
    }
}

/// Returns the key under which a client's address is counted for per-source limits. An IPv4 address
/// is its own key. An IPv6 address is reduced to its /64 prefix: every site has at least a /64 (RFC
/// 6177), so a client could otherwise evade the limits by changing its address.
pub fn source(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() & !u128::from(u64::MAX)).into(),
        v4 => v4,
    }
}

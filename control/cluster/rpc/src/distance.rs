//! Extends the timeouts of calls to far nodes. Callers state the timeout that suits a LAN.

use std::{collections::HashMap, net::IpAddr, time::Duration};

use parking_lot::RwLock;

/// A call's timeout is extended by this many round trips. A call on a new connection takes three,
/// for TCP, TLS and the request. An RPC tunnel doubles that, and a lost segment costs two more.
const ROUND_TRIPS: u32 = 8;

/// Each node's distance, by address: how much longer its round-trip time is than on a LAN.
#[derive(Debug, Default)]
pub(crate) struct Distances(RwLock<HashMap<IpAddr, Duration>>);

impl Distances {
    pub(crate) fn set(&self, distances: HashMap<IpAddr, Duration>) {
        *self.0.write() = distances;
    }

    /// Returns the timeout for a call to `address`: `lan_timeout`, extended according to that
    /// node's extra round-trip time. An unknown address gets the same timeout as the most distant
    /// known node.
    pub(crate) fn extend(&self, address: IpAddr, lan_timeout: Duration) -> Duration {
        let distances = self.0.read();
        let distance = distances.get(&address).or_else(|| distances.values().max());
        lan_timeout.saturating_add(distance.copied().unwrap_or_default() * ROUND_TRIPS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_far_and_unknown_nodes_get_more_time() {
        let [near, far, unknown] = [1, 2, 3].map(|n| IpAddr::from([192, 0, 2, n]));
        let distances = Distances::default();
        let timeout = |address| distances.extend(address, Duration::from_secs(1)).as_millis();
        assert_eq!(timeout(unknown), 1000);
        distances.set([(near, Duration::ZERO), (far, Duration::from_millis(300))].into());
        assert_eq!([near, far, unknown].map(timeout), [1000, 3400, 3400]);
    }
}

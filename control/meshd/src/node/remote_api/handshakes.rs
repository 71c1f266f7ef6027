//! Limits the number of remote API connections that are not authenticated yet.
//!
//! At the limit, the source address with the most connections loses its oldest one. Rejecting new
//! connections instead would let idle connections lock everybody out.

use std::{
    cmp::Reverse,
    collections::HashMap,
    net::{IpAddr, SocketAddr},
};

use mesh_rpc::server::source;
use tokio::task::{AbortHandle, JoinSet};

const WAITING_MAX: usize = 256;

pub(super) struct PendingHandshakes<T> {
    tasks: JoinSet<(SocketAddr, T)>,
    /// The tokio task of each pending connection, with the client's [`source`], oldest first.
    waiting: Vec<(IpAddr, AbortHandle)>,
}

impl<T: Send + 'static> PendingHandshakes<T> {
    pub(super) fn new() -> Self {
        Self { tasks: JoinSet::new(), waiting: Vec::new() }
    }

    /// Spawns `work`, the handshake of a new connection. It is aborted if the connection is later
    /// evicted to make room for another.
    pub(super) fn add(
        &mut self,
        client: SocketAddr,
        work: impl Future<Output = T> + Send + 'static,
    ) {
        self.waiting.retain(|(_, task)| !task.is_finished());
        if self.waiting.len() >= WAITING_MAX {
            self.evict();
        }
        let task = self.tasks.spawn(async move { (client, work.await) });
        self.waiting.push((source(client.ip()), task));
    }

    /// Returns the next result, or `None` if no connection is pending. It is safe to cancel.
    pub(super) async fn next(&mut self) -> Option<(SocketAddr, T)> {
        loop {
            if let Ok(done) = self.tasks.join_next().await? {
                return Some(done);
            }
        }
    }

    fn evict(&mut self) {
        let mut sources = HashMap::new();
        for (at, (source, _)) in self.waiting.iter().enumerate() {
            sources.entry(*source).or_insert((0_usize, Reverse(at))).0 += 1;
        }
        if let Some((_, Reverse(oldest))) = sources.into_values().max() {
            self.waiting.remove(oldest).1.abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test]
    async fn idle_connections_displace_only_their_own_source() {
        let mut handshakes = PendingHandshakes::new();
        let crowd = |host| SocketAddr::from(([0x2001, 0xdb8, 0, 0, 0, 0, 0, host], 1));
        handshakes.add(([192, 0, 2, 1], 1).into(), ready("early"));
        (0..1000_u16).for_each(|host| handshakes.add(crowd(host), pending()));
        handshakes.add(crowd(0), ready("late"));
        assert_eq!(handshakes.waiting.len(), WAITING_MAX);
        let mut served = [handshakes.next().await.unwrap().1, handshakes.next().await.unwrap().1];
        served.sort_unstable();
        assert_eq!(served, ["early", "late"]);
    }
}

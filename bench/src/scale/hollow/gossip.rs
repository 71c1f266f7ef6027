//! A hollow node's gossip.
//!
//! It starts once all nodes have joined, and knows the other hollow nodes from the start. The news
//! of a thousand joins, passed on by a thousand members, is more than one machine can carry.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::Result;
use bytes::BufMut as _;
use mesh_gossip::{Config, Expected, Gossip as Core, Member, SyncCall};
use mesh_types::{NodeId, NodeNumber};
use meshd::{
    rpc::{Route, RpcClient},
    tls::Expect,
};
use parking_lot::Mutex;
use tokio::{
    net::UdpSocket,
    runtime::Handle,
    time::{Instant, timeout_at},
};

use super::CALL_TIMEOUT;

pub(super) struct Gossip {
    pub(super) identity: Member,
    start: Instant,
    core: Mutex<Core>,
    client: RpcClient,
}

/// Encodes the response to a sync, in which `members` are alive. `mesh_gossip`'s modules `sync` and
/// `wire` have the format.
pub(super) fn all_alive(members: &[Member]) -> Vec<u8> {
    let mut out = [&[1][..], &[0; 16], &[1]].concat();
    out.put_u32(members.len() as u32);
    for Member { number, id, bump, address } in members {
        out.put_u64(number.get());
        out.put_u128(id.bits());
        out.put_u64(*bump);
        out.put_u8(4);
        out.put_slice(&mesh_types::record::wide(address.ip())[12..]);
        out.put_u16(address.port());
        out.put_slice(&[0; 3]);
    }
    out.put_u32(0);
    out
}

impl Gossip {
    pub(super) fn new(config: Config, client: RpcClient) -> Arc<Self> {
        let identity = config.identity;
        let core = Mutex::new(Core::new(config, Duration::ZERO, rand::random()));
        Arc::new(Self { identity, start: Instant::now(), core, client })
    }

    /// Sets the cluster's nodes, and the members that `peer` has described with [`all_alive`].
    pub(super) fn learn(
        &self,
        nodes: BTreeMap<NodeNumber, Expected>,
        (peer, alive): (&Member, &[u8]),
    ) -> Result<()> {
        let (now, mut core) = (self.start.elapsed(), self.core.lock());
        core.set_members(now, nodes);
        // Without distances, a member gets more time to answer, as this machine may be busy.
        core.set_distances(BTreeMap::new());
        core.handle_sync_response(now, peer, alive)?;
        while core.poll_sync().is_some() || core.poll_event().is_some() {}
        Ok(())
    }

    pub(super) fn answer(&self, from: NodeId, request: &[u8]) -> Option<Vec<u8>> {
        self.core.lock().handle_sync(self.start.elapsed(), from, request).ok()
    }

    /// Runs for ever. The syncs, which need a TLS handshake, run on the threads of `calls`.
    pub(super) async fn run(self: Arc<Self>, socket: UdpSocket, calls: Handle) {
        let mut buffer = vec![0; 2048];
        loop {
            let due = self.start + self.core.lock().next_timer().unwrap_or_default();
            let received = timeout_at(due, socket.recv_from(&mut buffer)).await;
            let (now, mut core) = (self.start.elapsed(), self.core.lock());
            match received {
                Ok(Ok((len, from))) => drop(core.handle_datagram_from(now, from, &buffer[..len])),
                Ok(Err(_)) => {}
                Err(_) => core.handle_timer(now),
            }
            while let Some((to, datagram)) = core.poll_transmit() {
                let _ = socket.try_send_to(&datagram, to);
            }
            while let Some(call) = core.poll_sync() {
                calls.spawn(Arc::clone(&self).sync(call));
            }
            while core.poll_event().is_some() {}
        }
    }

    async fn sync(self: Arc<Self>, SyncCall { peer, request }: SyncCall) {
        let (to, expect, route) = (peer.address, Expect::Node(peer.id), Route::AntiEntropy);
        let answer = self.client.call_bytes(to, expect, route, request.into(), CALL_TIMEOUT).await;
        self.client.forget(to);
        if let Ok(answer) = answer {
            let _ = self.core.lock().handle_sync_response(self.start.elapsed(), &peer, &answer);
        }
    }
}

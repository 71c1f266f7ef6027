//! A hollow node's gossip. The real core answers, but its timers never run, so it needs no list of
//! all members. The node returns each ping, announcement and sync with one of its own.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use bytes::BufMut as _;
use mesh_gossip::{
    Config, Expected, Gossip as Core, Member,
    encryption::{DatagramCipher, MAX_DATAGRAM},
    wire::Message,
};
use mesh_types::NodeId;
use meshd::{
    rpc::{Route, RpcClient},
    tls::Expect,
};
use tokio::{net::UdpSocket, sync::watch, time::Instant};

use super::{CALL_TIMEOUT, Tally};

/// `mesh_gossip`'s module `sync` has the format of a sync.
const SYNC_VERSION: u8 = 1;
const NO_STATE: [u8; 1] = [0];
type Digest = [u8; 16];

#[derive(Clone)]
pub(super) struct Gossip {
    /// It changes if the node is declared dead.
    identity: watch::Receiver<Member>,
    client: RpcClient,
    tally: Arc<Tally>,
}

impl Gossip {
    pub(super) async fn open(config: Config, client: RpcClient, tally: Arc<Tally>) -> Result<Self> {
        let socket = UdpSocket::bind(config.identity.address).await?;
        let (publish, identity) = watch::channel(config.identity);
        tokio::spawn(serve(config, socket, publish));
        Ok(Self { identity, client, tally })
    }

    /// Tells a real node that all these members are alive. Hollow nodes pass no news on, so it
    /// would need minutes to find them.
    pub(super) async fn introduce(&self, peer: Expected, members: &[Self]) -> Result<()> {
        let mut state = vec![1];
        state.put_u32(members.len() as u32);
        for member in members {
            state.extend(member.encoded_identity());
            state.put_slice(&[0; 3]);
        }
        state.put_u32(0);

        self.sync(peer, Digest::default(), &state).await
    }

    /// Agrees with the caller's digest, as a member of a settled cluster does, and calls back.
    pub(super) fn answer(&self, from: NodeId, request: &[u8]) -> Result<Vec<u8>> {
        let rest = request.strip_suffix(&NO_STATE).context("the sync has a state")?;
        let digest: Digest = *rest.last_chunk().context("the sync has no digest")?;
        let peer = self.tally.real_node(|node| node.id == from)?;

        let own = self.clone();
        tokio::spawn(async move { own.sync(peer, digest, &NO_STATE).await });
        Ok([&[SYNC_VERSION][..], &digest, &NO_STATE].concat())
    }

    async fn sync(&self, peer: Expected, digest: Digest, state: &[u8]) -> Result<()> {
        let request = [&[SYNC_VERSION][..], &self.encoded_identity(), &digest, state].concat();
        let expect = Expect::Node(peer.id);
        let answer = self
            .client
            .call_bytes(peer.address, expect, Route::AntiEntropy, request.into(), CALL_TIMEOUT)
            .await;

        self.client.forget(peer.address);
        answer?;
        Ok(())
    }

    fn encoded_identity(&self) -> Vec<u8> {
        Message::Hello(*self.identity.borrow()).encode().split_off(1)
    }
}

async fn serve(config: Config, socket: UdpSocket, identity: watch::Sender<Member>) {
    let start = Instant::now();
    let mut cipher = DatagramCipher::new(config.cluster, config.keys.clone(), rand::random());
    let mut core = Core::new(config, Duration::ZERO, rand::random());
    let mut buffer = vec![0; MAX_DATAGRAM];

    loop {
        let Ok((len, from)) = socket.recv_from(&mut buffer).await else { continue };
        let _ = core.handle_datagram_from(start.elapsed(), from, &buffer[..len]);
        while core.poll_event().is_some() || core.poll_sync().is_some() {}
        identity.send_replace(*core.identity());

        while let Some((to, datagram)) = core.poll_transmit() {
            let _ = socket.send_to(&datagram, to).await;
        }
        if let Some(datagram) = returned(&mut cipher, *core.identity(), from, &buffer[..len]) {
            let _ = socket.send_to(&datagram, from).await;
        }
    }
}

/// Turns a real node's request into the same request from `own`.
fn returned(
    cipher: &mut DatagramCipher,
    own: Member,
    from: SocketAddr,
    datagram: &[u8],
) -> Option<Vec<u8>> {
    let payload = cipher.open(datagram).ok()?;
    let Ok(Message::Swim(mut packet)) = Message::decode(&payload) else { return None };
    let header = &mut packet.header;
    let is_request = matches!(header.message, foca::Message::Ping(_) | foca::Message::Announce);
    if !is_request || super::is_hollow(from.ip()) {
        return None;
    }

    header.dst = std::mem::replace(&mut header.src, own);
    header.src_incarnation = 0;
    cipher.seal(&Message::Swim(packet).encode())
}

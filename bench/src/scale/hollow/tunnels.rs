//! A hollow node's tunnel endpoint. It answers key requests and probes, and never sends its own.

use std::{
    collections::{BTreeMap, HashMap},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Instant,
};

use anyhow::Result;
use mesh_dataplane::probe::MAGIC_AT;
use mesh_esp::{
    Peer,
    aead::{OpeningKey, SealingKey},
    keys::{Answer, BackendKind, BpfAbility, Facts, Keyring, Output, Request, Settings, Wanted},
    wire,
};
use mesh_types::{NodeNumber, Revision, Spi, record::NodeRecord};
use parking_lot::Mutex;
use tokio::net::UdpSocket;

/// The length of a VXLAN header, which a probe in the encrypted tunnel lacks.
const VXLAN: usize = 8;
const DATAGRAM_MAX: usize = 2048;

pub(super) struct Tunnels {
    start: Instant,
    state: Mutex<State>,
}

struct State {
    keyring: Keyring,
    peers: Vec<Peer>,
    /// The last sequence number of each outbound SA.
    sent: HashMap<(NodeNumber, Spi), u64>,
}

impl Tunnels {
    pub(super) async fn open(node: NodeNumber, ip: IpAddr, vxlan_port: u16) -> Result<Arc<Self>> {
        let facts = Facts { node, queues: 1, backend: BackendKind::User, aes: true };
        let entropy = Box::new(|bytes: &mut [u8]| rand::fill(bytes));
        let mut keyring = Keyring::new(facts, Settings::default(), entropy);
        keyring.set_bpf(BpfAbility::default());
        let state = Mutex::new(State { keyring, peers: Vec::new(), sent: HashMap::new() });
        let tunnels = Arc::new(Self { start: Instant::now(), state });
        tokio::spawn(serve(UdpSocket::bind((ip, vxlan_port)).await?, |buffer, len| {
            reflect(buffer.get_mut(VXLAN..len)?).map(|()| (len, None))
        }));
        let own = Arc::clone(&tunnels);
        let esp = UdpSocket::bind((ip, NodeRecord::ESP_PORT)).await?;
        tokio::spawn(serve(esp, move |buffer, len| own.state.lock().reflect(buffer, len)));
        Ok(tunnels)
    }

    /// Sets the nodes that may agree on keys.
    pub(super) fn set_peers(&self, revision: Revision, peers: &BTreeMap<NodeNumber, Wanted>) {
        self.state.lock().keyring.set_wanted(self.start.elapsed(), revision, peers);
    }

    pub(super) fn answer(&self, request: Request) -> Option<Answer> {
        let (now, State { keyring, peers, .. }) = (self.start.elapsed(), &mut *self.state.lock());
        keyring.handle_request(now, 0, request.from, request);
        while let Some((generation, new)) = keyring.poll_peers() {
            *peers = new;
            keyring.installed(now, generation);
        }
        match keyring.poll()? {
            Output::Answer { answer, .. } => Some(answer),
            Output::Call { .. } => None,
        }
    }
}

impl State {
    /// Turns an encrypted probe into its reply.
    fn reflect(&mut self, buffer: &mut [u8], len: usize) -> Option<Reply> {
        let datagram = buffer.get_mut(..len)?;
        let header = wire::parse(datagram).ok()?;
        let inbound = |peer: &'_ Peer| peer.rx.iter().position(|sa| sa.spi == header.spi);
        let (peer, at) = self.peers.iter().find_map(|peer| Some((peer, inbound(peer)?)))?;
        let (rx, tx) = (peer.rx.get(at)?, peer.tx.first()?);
        let key = OpeningKey::new(rx.suite, &rx.keys);
        let opened = wire::open(&key, header.sequence_low.into(), datagram).ok()?;
        reflect(datagram.get_mut(opened.frame.clone())?)?;
        let sequence = self.sent.entry((peer.node, tx.spi)).or_default();
        *sequence += 1;
        let key = SealingKey::new(tx.suite, &tx.keys);
        let len = wire::seal(&key, tx.spi, *sequence, opened.vni, buffer, opened.frame.len());
        Some((len.ok()?, Some(peer.address)))
    }
}

/// A reply's length, and its destination unless that is the request's source.
type Reply = (usize, Option<SocketAddr>);

async fn serve(socket: UdpSocket, answer: impl Fn(&mut [u8], usize) -> Option<Reply>) {
    let mut buffer = vec![0; DATAGRAM_MAX];
    loop {
        if let Ok((len, from)) = socket.recv_from(&mut buffer).await
            && let Some((len, to)) = answer(&mut buffer, len)
        {
            let _ = socket.send_to(&buffer[..len], to.unwrap_or(from)).await;
        }
    }
}

/// Turns the frame of a probe's request into its reply, as [`mesh_dataplane::probe`] defines it.
fn reflect(frame: &mut [u8]) -> Option<()> {
    match frame.get_mut(MAGIC_AT - VXLAN..)? {
        [b'm', b's', b'h', b'P', 1, kind @ 1, ..] => *kind = 2,
        _ => return None,
    }
    frame[..12].rotate_left(6);
    Some(())
}

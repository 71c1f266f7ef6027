//! A hollow node's tunnel endpoint. It answers key requests and probes, and returns each probe.

use std::{
    collections::{BTreeMap, HashMap},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Instant,
};

use anyhow::Result;
use mesh_dataplane::probe::{MAGIC, MAGIC_AT};
use mesh_esp::{
    Peer,
    aead::{OpeningKey, SealingKey},
    echo::{self, Echo, Kind},
    keys::{Answer, BackendKind, BpfAbility, Facts, Keyring, Output, Request, Settings, Wanted},
    wire,
};
use mesh_types::{NodeNumber, Revision, Spi, record::NodeRecord};
use parking_lot::Mutex;
use tokio::net::UdpSocket;

use super::Tally;

/// The length of a VXLAN header, which a probe in the encrypted tunnel lacks.
const VXLAN: usize = 8;
/// Where a probe begins in its frame.
const PROBE_AT: usize = MAGIC_AT - VXLAN;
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
    pub(super) async fn open(
        node: NodeNumber,
        ip: IpAddr,
        vxlan_port: u16,
        tally: Arc<Tally>,
    ) -> Result<Arc<Self>> {
        let facts = Facts { node, queues: 2, backend: BackendKind::User, aes: true };
        let entropy = Box::new(|bytes: &mut [u8]| rand::fill(bytes));
        let mut keyring = Keyring::new(facts, Settings::default(), entropy);
        // A real node proves the BPF path only to a peer that receives on it.
        keyring.set_bpf(BpfAbility { sends: false, receives: true });
        let state = Mutex::new(State { keyring, peers: Vec::new(), sent: HashMap::new() });
        let tunnels = Arc::new(Self { start: Instant::now(), state });

        let vxlan = UdpSocket::bind((ip, vxlan_port)).await?;
        let counts = Arc::clone(&tally);
        tokio::spawn(serve(vxlan, move |datagram, from| {
            let (header, frame) = datagram.split_at_checked(VXLAN)?;
            let frames = respond(frame, &counts)?;
            let [reply, request] = frames.map(|frame| [header, frame.as_slice()].concat());
            Some([(reply, from), (request, SocketAddr::new(from.ip(), vxlan_port))])
        }));

        let esp = UdpSocket::bind((ip, NodeRecord::ESP_PORT)).await?;
        let own = Arc::clone(&tunnels);
        tokio::spawn(serve(esp, move |datagram, _| own.state.lock().respond(datagram, &tally)));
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
    fn respond(&mut self, datagram: &mut [u8], tally: &Tally) -> Option<Responses> {
        let header = wire::parse(datagram).ok()?;
        let (peer, rx) = self
            .peers
            .iter()
            .find_map(|peer| Some((peer, peer.inbound().find(|sa| sa.spi == header.spi)?)))?;
        let tx = peer.tx.first()?;

        let key = OpeningKey::new(rx.suite, &rx.keys);
        let opened = wire::open(&key, header.sequence_low.into(), datagram).ok()?;
        let [reply, request] = respond(datagram.get(opened.frame.clone())?, tally)?;

        let key = SealingKey::new(tx.suite, &tx.keys);
        let sequence = self.sent.entry((peer.node, tx.spi)).or_default();
        let mut seal = |frame: &[u8]| {
            *sequence += 1;
            let mut packet = [&[0; wire::HEADROOM][..], frame, &[0; wire::TAILROOM]].concat();
            let len = wire::seal(&key, tx.spi, *sequence, opened.vni, &mut packet, frame.len());
            packet.truncate(len.ok()?);
            Some((packet, peer.address))
        };
        Some([seal(&reply)?, seal(&request)?])
    }
}

/// The reply to a request, and the returned request, each with its destination.
type Responses = [(Vec<u8>, SocketAddr); 2];

async fn serve(socket: UdpSocket, respond: impl Fn(&mut [u8], SocketAddr) -> Option<Responses>) {
    let mut buffer = vec![0; DATAGRAM_MAX];
    loop {
        let Ok((len, from)) = socket.recv_from(&mut buffer).await else { continue };
        let Some(responses) = respond(&mut buffer[..len], from) else { continue };
        for (datagram, to) in responses {
            let _ = socket.send_to(&datagram, to).await;
        }
    }
}

/// Returns the reply to a probe or an echo, and the same request in the other direction. A frame
/// that is itself a reply is only counted.
fn respond(frame: &[u8], tally: &Tally) -> Option<[Vec<u8>; 2]> {
    let frames = match Echo::parse(frame.get(..echo::LEN)?) {
        Some(echo) => respond_to_echo(echo),
        None if frame[PROBE_AT..].starts_with(&MAGIC) => respond_to_probe(frame),
        None => return None,
    };

    let mut counts = tally.probes.lock();
    if frames.is_some() {
        counts.sent += 1;
    } else {
        counts.answered += 1;
    }
    frames
}

/// [`mesh_dataplane::probe`] has the format.
fn respond_to_probe(frame: &[u8]) -> Option<[Vec<u8>; 2]> {
    const KIND_AT: usize = PROBE_AT + MAGIC.len() + 1;
    const REQUEST: u8 = 1;
    const REPLY: u8 = 2;
    if frame[KIND_AT] != REQUEST {
        return None;
    }

    let mut request = frame.to_vec();
    request[..12].rotate_left(6);
    let mut reply = request.clone();
    reply[KIND_AT] = REPLY;
    Some([reply, request])
}

/// A hollow node has one source port, so it returns the probe of a port as a plain echo.
fn respond_to_echo(echo: Echo) -> Option<[Vec<u8>; 2]> {
    let reply = match echo.kind {
        Kind::Request => Kind::Reply,
        Kind::PortRequest => Kind::PortReply,
        Kind::Reply | Kind::PortReply => return None,
    };
    Some([reply, Kind::Request].map(|kind| Echo { kind, ..echo }.encode().to_vec()))
}

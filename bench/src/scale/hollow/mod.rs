//! Hollow nodes: many workers in one process, without kernel state and without containers.
//!
//! Each joins with a token, and has its own certificate, address, session and gossip. It agrees on
//! keys with the real nodes and answers their probes. Hollow nodes do neither with one another,
//! since that would only measure this process.

mod gossip;
mod handler;
mod session;
mod tunnels;

use std::{
    collections::{BTreeMap, HashMap},
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result};
use futures::future::join_all;
use mesh_control::{
    level::Level,
    model::{Availability, NodeDescription},
    token::JoinToken,
};
use mesh_gossip::{Config, Expected, GossipKey, Keyring, Member, Timings};
use mesh_types::{NetworkId, NodeId, NodeNumber, record::NodeRecord, spec::Runtime};
use meshd::{
    gossip::GOSSIP_PORT,
    identity::{self, Identity},
    pki,
    rpc::{RpcClient, RpcServer, client, messages::JoinRequest},
    tls::{ClientTls, ServerTls},
};
use parking_lot::Mutex;
use tokio::{
    net::UdpSocket,
    runtime::{Builder, Handle, Runtime as Threads},
    time::sleep,
};

use self::{gossip::Gossip, handler::Handler, session::Session, tunnels::Tunnels};
use crate::shell::sh;

/// The range of the hollow nodes' addresses, which RFC 2544 reserves for benchmarks.
pub(super) const RANGE: &str = "198.18.0.0/16";
/// The timeout of a call, as in meshd.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The members start to gossip this far apart, so that their timers do not all fire together.
const START_GAP: Duration = Duration::from_micros(300);
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The address of the hollow node with this index.
pub(super) fn address(index: u16) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(198, 18, 0, 1).to_bits() + u32::from(index))
}

fn is_hollow(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(v4) if v4.octets()[..2] == [198, 18])
}

/// What all hollow nodes have seen.
#[derive(Default)]
pub(super) struct Tally {
    /// The manager of each node whose session has a leader.
    managers: Mutex<HashMap<NodeId, IpAddr>>,
    /// How many nodes have received each network's record.
    networks: Mutex<HashMap<NetworkId, usize>>,
    assigned: AtomicUsize,
    /// The nodes that are not hollow.
    real: Mutex<BTreeMap<NodeNumber, Expected>>,
}

impl Tally {
    /// The number of sessions that have a leader, except those with the manager at `without`.
    pub(super) fn sessions(&self, without: Option<IpAddr>) -> usize {
        self.managers.lock().values().filter(|manager| Some(**manager) != without).count()
    }

    pub(super) fn nodes_with(&self, network: NetworkId) -> usize {
        self.networks.lock().get(&network).copied().unwrap_or(0)
    }

    /// The number of tasks that were ever assigned.
    pub(super) fn assigned(&self) -> usize {
        self.assigned.load(Ordering::Relaxed)
    }
}

/// The threads of all hollow nodes. Dropping them ends the nodes.
pub(super) struct Fleet {
    pub(super) tally: Arc<Tally>,
    sessions: Threads,
    /// Answers probes and gossips. A real node does that at once, however busy the others are, so
    /// this thread goes before all others.
    urgent: Threads,
    members: Mutex<Vec<Arc<Gossip>>>,
}

impl Fleet {
    /// Starts the threads in the calling thread's network namespace.
    pub(super) fn start() -> Result<Self> {
        let start =
            |threads| Builder::new_multi_thread().worker_threads(threads).enable_all().build();
        let (sessions, urgent) = (start(2)?, start(1)?);
        let thread = urgent.block_on(urgent.spawn(async { nix::unistd::gettid() }))?;
        sh(&format!("chrt --fifo --pid 1 {thread}"))?;
        Ok(Self { tally: Arc::default(), sessions, urgent, members: Mutex::default() })
    }

    /// Starts gossip, once all nodes have joined.
    pub(super) fn gossip(&self) -> Result<()> {
        let members = std::mem::take(&mut *self.members.lock());
        let identities = Vec::from_iter(members.iter().map(|member| member.identity));
        let mut nodes = self.tally.real.lock().clone();
        let expected = |it: &Member| (it.number, Expected { id: it.id, address: it.address });
        nodes.extend(identities.iter().map(expected));
        let alive = gossip::all_alive(&identities);
        for (member, peer) in members.iter().zip(identities.iter().cycle().skip(1)) {
            member.learn(nodes.clone(), (peer, &alive))?;
        }
        // All must listen before the first one sends a probe.
        let bind =
            |it: &Member| self.urgent.block_on(self.urgent.spawn(UdpSocket::bind(it.address)))?;
        let sockets = identities.iter().map(bind).collect::<io::Result<Vec<_>>>()?;
        for (index, (member, socket)) in members.into_iter().zip(sockets).enumerate() {
            let calls = self.sessions.handle().clone();
            self.urgent.spawn(async move {
                sleep(START_GAP * index as u32).await;
                member.run(socket, calls).await;
            });
        }
        Ok(())
    }

    /// Joins these nodes to the cluster of `manager` at once.
    pub(super) fn join(&self, indexes: Range<u16>, manager: SocketAddr, token: &str) -> Result<()> {
        let join = |index| {
            join(
                index,
                (manager, token.to_owned()),
                Arc::clone(&self.tally),
                self.urgent.handle().clone(),
            )
        };
        let joins = indexes.map(|index| self.sessions.spawn(join(index)));
        for joined in self.sessions.block_on(join_all(joins)) {
            self.members.lock().push(joined?.context("joining a hollow node")?);
        }
        Ok(())
    }
}

async fn join(
    index: u16,
    (manager, token): (SocketAddr, String),
    tally: Arc<Tally>,
    urgent: Handle,
) -> Result<Arc<Gossip>> {
    let ip = IpAddr::from(address(index));
    let description = NodeDescription {
        hostname: format!("h{index}"),
        architecture: std::env::consts::ARCH.to_owned(),
        os: "linux".to_owned(),
        engine_version: env!("CARGO_PKG_VERSION").to_owned(),
        nano_cpus: 8_000_000_000,
        memory_bytes: 32 << 30,
        esp_port: Some(NodeRecord::ESP_PORT),
        level: Level::OWN,
        runtimes: [Runtime::Process.name().to_owned()].into(),
        ..NodeDescription::default()
    };
    let key_pem = pki::generate_key()?;
    let request = JoinRequest {
        token: token.clone(),
        description: description.clone(),
        address: SocketAddr::new(ip, manager.port()),
        vtep: None,
        availability: Availability::Active,
        csr: None,
        call_back: None,
    };
    let digest = token.parse::<JoinToken>().ok().context("the join token is invalid")?.digest;
    let answer = client::join(manager, &key_pem, digest, &request, JOIN_TIMEOUT).await?;
    let identity = Identity {
        node: answer.node,
        number: answer.number,
        voter: answer.number,
        cluster: pki::subject(&pki::parse_pem(&answer.cert_pem)?)?.cluster,
        role: answer.role,
        ca_pem: answer.keys.roots.concat(),
        cert_pem: answer.cert_pem,
        key_pem,
        spare_pem: Default::default(),
        data_key: identity::fresh_data_key()?,
        lock: answer.unlock_key.into(),
    };
    let client = RpcClient::new(ClientTls::member(&identity)?);
    let (at, keys) = (SocketAddr::new(ip, GOSSIP_PORT), answer.keys.gossip);
    let config = Config {
        identity: Member { number: identity.number, id: identity.node, address: at, bump: 1 },
        cluster: identity.cluster,
        keys: Keyring::new(GossipKey { epoch: keys.epoch, secret: keys.key }),
        timings: Timings::LAN,
    };
    let gossip = Gossip::new(config, client.clone());
    let tunnels = Tunnels::open(identity.number, ip, answer.data_path_port);
    let tunnels = urgent.spawn(tunnels).await??;
    let handler = Handler::new(Arc::clone(&gossip), Arc::clone(&tunnels));
    let server = RpcServer::bind(at, ServerTls::new(&identity)?, Arc::new(handler)).await?;
    let session = Session::new(identity.node, description, client, tunnels, tally);
    tokio::spawn(async move {
        let _server = server;
        session.run(answer.managers).await;
    });
    Ok(gossip)
}

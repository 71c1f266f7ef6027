//! Hollow nodes: many workers in one process, without kernel state and without containers.
//!
//! Each joins with a token, and has its own certificate, address, session and keys. It answers the
//! real nodes' probes and gossip, and *returns* each request: it sends one of the same kind and
//! size back. A cluster's nodes follow one schedule, so on average a node gets as many requests
//! as it sends. A real node therefore answers as much as it would among real ones, whatever its
//! release, and no hollow node keeps any state about the others.

mod gossip;
mod handler;
mod session;
mod tunnels;
mod update;

use std::{
    collections::{BTreeMap, HashMap},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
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
use tokio::runtime::{Builder, Handle, Runtime as Threads};

use self::{gossip::Gossip, handler::Handler, session::Session, tunnels::Tunnels};
use crate::shell::sh;

/// The range of the hollow nodes' addresses, which RFC 2544 reserves for benchmarks.
pub(super) const RANGE: &str = "198.18.0.0/16";
/// The timeout of a call, as in meshd.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The address of the hollow node with this index.
pub(super) fn address(index: u16) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(198, 18, 0, 1).to_bits() + u32::from(index))
}

fn is_hollow(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(v4) if v4.octets()[..2] == [198, 18])
}

/// The probes that hollow nodes have sent, and the answers that they got.
#[derive(Clone, Copy, Default)]
pub(super) struct ProbeCounts {
    pub(super) sent: u64,
    pub(super) answered: u64,
}

/// What all hollow nodes have seen.
#[derive(Default)]
pub(super) struct Tally {
    /// The manager of each node whose session has a leader.
    managers: Mutex<HashMap<NodeId, IpAddr>>,
    /// How many nodes have received each network's record.
    networks: Mutex<HashMap<NetworkId, usize>>,
    /// When each task reached its node.
    assigned: Mutex<Vec<Instant>>,
    probes: Mutex<ProbeCounts>,
    /// How many sessions have ended or failed to open, by reason.
    broken: Mutex<BTreeMap<String, usize>>,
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
        self.assigned.lock().len()
    }

    pub(super) fn last_assigned(&self) -> Option<Instant> {
        self.assigned.lock().last().copied()
    }

    pub(super) fn broken_sessions(&self) -> BTreeMap<String, usize> {
        self.broken.lock().clone()
    }

    pub(super) fn probes(&self) -> ProbeCounts {
        *self.probes.lock()
    }

    fn real_node(&self, is_wanted: impl Fn(&Expected) -> bool) -> Result<Expected> {
        self.real.lock().values().copied().find(is_wanted).context("no such node is known")
    }
}

/// The threads of all hollow nodes. Dropping them ends the nodes.
pub(super) struct Fleet {
    pub(super) tally: Arc<Tally>,
    sessions: Threads,
    /// Answers probes and gossips. A real node does that at once, however busy the others are, so
    /// this thread goes before all others.
    urgent: Threads,
    members: Mutex<Vec<Gossip>>,
}

impl Fleet {
    /// Starts the threads in the calling thread's network namespace.
    pub(super) fn start() -> Result<Self> {
        // Without a short interval, the nodes that overflow a thread's own queue would starve.
        let start = |threads| {
            let mut builder = Builder::new_multi_thread();
            builder.worker_threads(threads).global_queue_interval(2).enable_all().build()
        };
        let (sessions, urgent) = (start(2)?, start(1)?);
        let thread = urgent.block_on(urgent.spawn(async { nix::unistd::gettid() }))?;
        sh(&format!("chrt --fifo --pid 1 {thread}"))?;
        Ok(Self { tally: Arc::default(), sessions, urgent, members: Mutex::default() })
    }

    pub(super) fn size(&self) -> u16 {
        self.members.lock().len() as u16
    }

    /// Makes all hollow nodes known to the gossip of the real node at this address.
    pub(super) fn introduce(&self, real: IpAddr) -> Result<()> {
        let members = self.members.lock().clone();
        let Some(first) = members.first().cloned() else { return Ok(()) };
        let peer = self.tally.real_node(|node| node.address.ip() == real)?;

        // The calling thread is not in the lab's network.
        let call = self.sessions.spawn(async move { first.introduce(peer, &members).await });
        self.sessions.block_on(call)?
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
) -> Result<Gossip> {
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
    let gossip = urgent.spawn(Gossip::open(config, client.clone(), Arc::clone(&tally))).await??;
    let tunnels = Tunnels::open(identity.number, ip, answer.data_path_port, Arc::clone(&tally));
    let tunnels = urgent.spawn(tunnels).await??;
    let handler = Handler::new(gossip.clone(), Arc::clone(&tunnels));
    let server = RpcServer::bind(at, ServerTls::new(&identity)?, Arc::new(handler)).await?;
    let session = Session::new(identity.node, description, client, tunnels, tally);
    tokio::spawn(async move {
        let _server = server;
        session.run(answer.managers).await;
    });
    Ok(gossip)
}

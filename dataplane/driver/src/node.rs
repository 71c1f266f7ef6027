//! Starts a node's parts in the right order, and connects them.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use mesh_net_types::{Mtu, NodeNumber};
use tokio::{sync::watch, task::JoinSet};

use crate::{
    Cluster, Config,
    dataplane::{self, Loaded, ResolverStatus},
    encryption::{Encryptor, bpf},
    keys::{Answer, Request},
    lock::StateLock,
    path_mtu::{self, MtuDiscovery},
    probe,
    records::AllRecords,
};

/// A node that has just been dropped ends its driver within this time.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// The data plane of one host.
///
/// Packets keep flowing when it is dropped, and the next node with the same [`Config`] takes over.
/// [`Node::teardown`] ends them.
#[derive(Debug)]
#[non_exhaustive]
pub struct Node {
    /// Attaches namespaces, and says which revision the kernel has.
    pub dataplane: dataplane::Handle,
    /// Says which peers answer encrypted probes.
    pub encryptor: Arc<Encryptor>,
    /// Says which peers answer unencrypted probes.
    pub probes: probe::Handle,
    /// Says which paths lose large packets.
    pub mtu_discovery: MtuDiscovery,
    /// The tasks that follow MTUs. They end when this is dropped.
    pub tasks: JoinSet<()>,
}

impl Node {
    /// Starts a node. It needs root, and a multi-threaded runtime whose threads are all in the
    /// host's network namespace.
    ///
    /// A node that cannot encrypt starts too, and keeps trying: see [`Encryptor::missing`].
    ///
    /// # Errors
    /// The host lacks its address, or something that the BPF programs need. Or another node still
    /// runs with this `state_dir`.
    pub async fn start(config: Config, cluster: Cluster) -> Result<Self> {
        let lock = StateLock::acquire(&config.state_dir, TAKEOVER_TIMEOUT).await?;

        let feed = (cluster.records.clone(), cluster.history.clone());
        let no_local_records = watch::Sender::default().subscribe();
        let records = AllRecords::new(config.engine.node, feed, no_local_records);
        let no_resolver = watch::Sender::default().subscribe();

        mesh_linux::leave_free_ports(&config.engine.pin_dir);
        let probes = probe::start(&config, &cluster)?;
        let mut starting = Starting::load(config, cluster, probes).await?;
        starting.loaded.lock = Some(Arc::new(lock));

        starting.wait_for_verdicts().await;
        starting.finish(records, no_resolver).await
    }

    /// Answers a call of [`Peers::keys`](crate::Peers::keys). `from` is the calling node **as the
    /// transport has authenticated it**.
    ///
    /// # Errors
    /// This node cannot encrypt, has too many requests, or is stopping.
    pub async fn answer_keys(&self, from: NodeNumber, request: Request) -> Result<Answer> {
        let keys = self.encryptor.keys().context("this node has not started encryption yet")?;
        keys.answer(from, request).await.map_err(anyhow::Error::msg)
    }

    /// Removes the node's state from the kernel, and ends its packet process. If the node has
    /// mounted a BPF file system at its `pin_dir`, that stays, without the node's pins.
    ///
    /// # Errors
    /// Something is left.
    pub async fn teardown(&self) -> Result<()> {
        // A waiting successor must not start while the packet process is still being ended.
        let _lock = self.dataplane.lock.upgrade();

        let removed = self.dataplane.teardown().await;
        let ended = self.encryptor.shutdown().await;
        removed.and(ended)
    }
}

/// The steps of [`Node::start`], for a program that has work to do between them, local networks, or
/// a resolver. At this point the node probes and exchanges keys, but has attached no BPF program.
#[derive(Debug)]
pub struct Starting {
    pub probes: probe::Handle,
    pub encryptor: Arc<Encryptor>,
    loaded: Loaded,
    config: Config,
    cluster: Cluster,
}

impl Starting {
    /// Loads the BPF programs, and starts encryption. No other driver may run on this host.
    ///
    /// # Errors
    /// The host lacks something that the BPF programs need.
    pub async fn load(config: Config, cluster: Cluster, probes: probe::Handle) -> Result<Self> {
        // The packet process needs the BPF maps before it gets any keys.
        let loaded = dataplane::load(&config).await?;
        let bpf = bpf::Local::new(&config, &loaded.engine);
        probes.in_use.follow(loaded.engine.sent_to());
        let encryptor = Encryptor::start(&config, &cluster, bpf, &probes).await;

        Ok(Self { probes, encryptor: Arc::new(encryptor), loaded, config, cluster })
    }

    /// Waits a few seconds at most to learn which peers answer. Without this, [`Self::finish`]
    /// would briefly put a dead peer back into the load balancers.
    pub fn wait_for_verdicts(&self) -> impl Future<Output = ()> + Send {
        // The future must not borrow the engine, which threads cannot share.
        let Self { probes, encryptor, .. } = self;
        async move {
            tokio::join!(probes.wait_for_verdicts(), encryptor.wait_for_verdicts());
        }
    }

    /// Takes over the kernel's state, which follows `records` from now on.
    ///
    /// # Errors
    /// The driver's thread cannot be started.
    pub async fn finish(self, records: AllRecords, resolver: ResolverStatus) -> Result<Node> {
        let Self { probes, encryptor, loaded, config, cluster } = self;

        let withdrawn = probes.withdrawn.clone();
        let inputs = dataplane::Inputs::new(records, resolver, withdrawn, encryptor.for_engine());
        let dataplane = dataplane::start(loaded, inputs).await?;

        let inputs = path_mtu::Inputs {
            own: config.engine.node,
            tunnel: SocketAddr::new(config.engine.vtep, config.engine.vxlan_port),
            records: cluster.records,
            reached: probes.reached.clone(),
            distances: probes.distances.clone(),
            mtu: dataplane.underlay(),
            in_use: probes.in_use.with_packets(),
            encryptor: Arc::clone(&encryptor),
            limits: dataplane.clear_path_mtu.clone(),
        };
        let (mtu_discovery, discover) = MtuDiscovery::new(inputs, cluster.peers);

        let mut tasks = JoinSet::new();
        tasks.spawn(discover);
        tasks.spawn(follow_mtu(dataplane.underlay(), Arc::clone(&encryptor)));

        Ok(Node { dataplane, encryptor, probes, mtu_discovery, tasks })
    }
}

/// Adjusts the encrypted link's MTU whenever the underlay's MTU changes.
async fn follow_mtu(mut underlay: watch::Receiver<Mtu>, encryptor: Arc<Encryptor>) {
    loop {
        let mtu = *underlay.borrow_and_update();
        encryptor.set_underlay_mtu(mtu).await;
        if underlay.changed().await.is_err() {
            return;
        }
    }
}

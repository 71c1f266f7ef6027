//! The stages in which a cluster member's components start: first RPC, gossip and raft, then the
//! data plane. A new component belongs in one of these stages.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use anyhow::Result;
use futures::TryFutureExt as _;
use mesh_control::model::Role;
use mesh_driver::{
    KeySettings, Node, Starting, encryption::Encryptor, path_mtu::MtuDiscovery, probe,
    records::AllRecords,
};
use mesh_paths::distance::Distances;
use mesh_raft::Raft;
use mesh_types::{NodeNumber, Revision, record::RecordSet};
use tokio::sync::watch;

use super::{Tasks, answers, delayed, mapped, merged, start_gossip};
use crate::{
    gossip::GossipHandle,
    identity::Identity,
    node::{
        base::persist::Settings,
        manager::Manager,
        membership::{
            handler::Handler,
            manager_parts::{ManagerParts, remove_store, start_manager, start_raft},
        },
        network::{
            config::{self, Facts},
            data_paths::DataPaths,
            distance,
            neighbours::Finder,
            peers::RpcPeers,
            ports::{self, Port},
            records::Records,
        },
        workloads::engine::{
            Engine,
            network::{Cluster, Running},
        },
    },
    options::Options,
    rpc::{RpcClient, RpcServer},
    threads,
    tls::ServerTls,
};

/// The first startup stage: the components that talk to other daemons.
pub(super) struct Control {
    pub(super) client: RpcClient,
    pub(super) handler: Arc<Handler>,
    pub(super) server: RpcServer,
    pub(super) gossip: GossipHandle,
    pub(super) parts: Option<ManagerParts>,
}

impl Control {
    pub(super) async fn start(
        options: &Options,
        identity: &Identity,
        settings: &Settings,
        raft: Option<Raft>,
        client: RpcClient,
        records: watch::Receiver<Arc<RecordSet>>,
        finder: Arc<Finder>,
    ) -> Result<Self> {
        client.set_metered(options.metered);

        let handler = Arc::new(Handler::new(records, options.secret_drivers_dir.clone()));
        let tls = ServerTls::new(identity)?;
        let advertised = settings.address;
        let listen = |port: Port, raft| {
            let address = settings.listening(port.number());
            let bound =
                RpcServer::bind_with_raft(raft, address, tls.clone(), Arc::clone(&handler) as _);
            bound.map_err(move |error| match ports::taken(settings.listen, &[port]) {
                Some(taken) => anyhow::anyhow!("{error}. {taken}"),
                None => error.into(),
            })
        };
        let gossip_port = settings.gossip_port.0;
        if options.gossip_port != gossip_port {
            tracing::warn!("gossip_port has no effect: this node's cluster has port {gossip_port}");
        }
        let server = listen(Port::Gossip(gossip_port), threads::workers()).await?;
        let managers_server = match identity.role {
            Role::Manager if identity.is_locked() => None,
            Role::Manager => Some(listen(Port::Manager(advertised.port()), threads::raft()).await?),
            Role::Worker => {
                // A crash during a demotion may have left a store behind.
                remove_store(options)?;
                None
            }
        };
        // Start gossip now, so that a port conflict is found before the kernel is changed.
        let gossip = start_gossip(identity, settings, client.clone())?;
        // Pass an empty set of round-trip times, so that gossip assumes a long round trip to each
        // peer until it is measured.
        gossip.set_distances(Distances::new());
        handler.advance(|stages| stages.control = Some((gossip.answers(), finder)));
        let parts = match managers_server {
            None => None,
            Some(server) => {
                let raft = match raft {
                    Some(raft) => raft,
                    None => start_raft(options, identity, advertised, &client, true).await?,
                };
                Some(start_manager(&handler, &client, Manager::new(raft), server))
            }
        };
        Ok(Self { client, handler, server, gossip, parts })
    }
}

/// The second startup stage: the components that carry tasks' packets.
pub(super) struct Network {
    pub(super) probes: probe::Handle,
    pub(super) encryptor: Arc<Encryptor>,
    pub(super) running: Running,
    pub(super) mtu_discovery: MtuDiscovery,
    pub(super) distances: watch::Receiver<Distances>,
}

impl Network {
    pub(super) async fn start(
        options: &Options,
        engine: &Engine,
        node: NodeNumber,
        Control { client, handler, gossip, .. }: &Control,
        source: &Records,
        settings_rx: &watch::Receiver<Arc<Settings>>,
        tasks: &mut Tasks,
    ) -> Result<Self> {
        let settings = Arc::clone(&settings_rx.borrow());
        let facts = Facts::new(node, &settings);
        let mut config = config::member(options, facts);
        config.outbound_only = settings.nat.is_some_and(|nat| nat.outbound_only);
        config.reserved_ports = vec![settings.gossip_port.0];

        let peers = Arc::new(RpcPeers(client.clone()));
        let mut cluster = mesh_driver::Cluster::new(source.versions(), peers);
        cluster.probe_runtime = Some(threads::probes());
        cluster.nodes = source.nodes();
        cluster.accusations = gossip.accusations();
        if options.fault_watchers == 0 {
            cluster.running =
                mapped(gossip.members(), tasks, |members| Some(members.keys().copied().collect()));
        }
        cluster.settings = mapped(settings_rx.clone(), tasks, |settings| KeySettings {
            encryption: settings.encryption,
            removed: settings.removed,
        });

        // If the node's address is gone, this fails while the containers' driver still runs.
        let probes = probe::start(&config, &cluster)?;
        engine.network.hold().await;
        let starting = Starting::load(config, cluster, probes).await?;
        let encryptor = Arc::clone(&starting.encryptor);
        handler.advance(|stages| stages.encryptor = Some(Arc::clone(&encryptor)));

        let clear_distances = starting.probes.distances.clone();
        let distances = merged(clear_distances, encryptor.distances(), tasks, distance::combined);
        let managers = handler.managers_distance.clone();
        tasks.spawn(distance::publish(distances.clone(), source.nodes(), client.clone(), managers));
        starting.wait_for_verdicts().await;

        let records = source.subscribe();
        let history = source.versions().history();
        let with_local = |cluster| {
            AllRecords::new(node, (cluster, history.clone()), engine.network.local.subscribe())
        };
        let all = with_local(records.clone());
        let applied_from = match options.fault_apply_late {
            0 => all.clone(),
            delay_ms => {
                with_local(delayed(records.clone(), Duration::from_millis(delay_ms), tasks))
            }
        };

        let cluster = Cluster {
            facts,
            encryptor,
            advertised: settings.local_address(),
            client: client.clone(),
        };
        let (started, running) =
            engine.network.start_member(starting, applied_from, all, cluster).await?;
        let Node { probes, encryptor, mtu_discovery, tasks: mut mtu_tasks, .. } = started;
        tasks.spawn(async move { while mtu_tasks.join_next().await.is_some() {} });

        Ok(Self { probes, encryptor, running, mtu_discovery, distances })
    }

    /// Returns a watch of the peers that do not answer data path probes. This node reports that set
    /// to all other nodes.
    pub(super) fn silent(&self, tasks: &mut Tasks) -> watch::Receiver<BTreeSet<NodeNumber>> {
        let clear = self.probes.silent.clone();
        merged(clear, self.encryptor.reported(), tasks, |clear, encrypted| clear | encrypted)
    }

    /// Watches what the node reports to managers: its applied revision, and the peers it reaches.
    pub(super) fn reports(
        &self,
        tasks: &mut Tasks,
    ) -> (watch::Receiver<Revision>, watch::Receiver<DataPaths>) {
        let Self { probes, encryptor, running: Running { dataplane, .. }, .. } = self;
        // A revision counts as applied once both the data plane and the encryption backend have it.
        // A peer counts as reached over either the clear or the encrypted path.
        let applied = merged(dataplane.applied(), encryptor.installed(), tasks, |a, b| *a.min(b));
        let clear = merged(probes.withdrawn.clone(), probes.reached.clone(), tasks, answers);
        let encrypted = merged(encryptor.silent(), encryptor.reached(), tasks, answers);
        let paths = merged(clear, encrypted, tasks, DataPaths::combine);
        (applied, paths)
    }
}

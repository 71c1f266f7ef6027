//! The stages in which a member's parts start. Add a new part to the stage that it belongs to.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use mesh_agent::AgentHandle;
use mesh_control::model::Role;
use mesh_paths::distance::Distances;
use mesh_raft::Raft;
use mesh_types::{NodeNumber, Revision, record::RecordSet};
use tokio::sync::watch;

use super::{
    Tasks, answers, delayed, limits, merged, names, remove_store, sealed_facts, start_agent,
    start_gossip, start_raft, upstreams,
};
use crate::{
    dns_process::Resolver,
    gossip::{GOSSIP_PORT, Shell},
    identity::Identity,
    node::{
        Machine,
        attachments::{Attached, managers::Managers},
        containers, dataplane, distance,
        handler::Handler,
        manager::Manager,
        narrow::{self, Narrow},
        payloads::FromManagers,
        persist::Settings,
        plumbing::Plumbing,
        probe,
        records::History,
        role::{self, ManagerParts},
        sealed::{Sealed, bpf},
        secret_driver::Drivers,
        session::DataPaths,
        traffic::Sources,
    },
    options::Options,
    rpc::{RpcClient, RpcServer},
    tls::ServerTls,
};

/// How long the resolver process may take to start listening.
const RESOLVER_TIMEOUT: Duration = Duration::from_secs(5);

/// The first stage: the parts that talk to other daemons.
pub(super) struct Control {
    pub(super) client: RpcClient,
    pub(super) handler: Arc<Handler>,
    pub(super) server: RpcServer,
    pub(super) gossip: Shell,
    pub(super) parts: Option<ManagerParts>,
}

impl Control {
    pub(super) async fn start(
        options: &Options,
        identity: &Identity,
        settings: &Settings,
        raft: Option<Raft>,
        client: RpcClient,
    ) -> Result<Self> {
        let handler = Arc::new(Handler::default());
        handler.drivers.get_or_init(|| Drivers::new(options.secret_drivers_dir.clone()));
        let _ = handler.client.set(client.clone());
        let tls = ServerTls::new(identity)?;
        let advertised = settings.address;
        let listen = |port| {
            RpcServer::bind(settings.listening(port), tls.clone(), Arc::clone(&handler) as _)
        };
        let server = listen(GOSSIP_PORT).await?;
        let managers_server = match identity.role {
            Role::Manager if identity.is_locked() => None,
            Role::Manager => Some(listen(advertised.port()).await?),
            Role::Worker => {
                // A crash during a demotion may have left a store behind.
                remove_store(options)?;
                None
            }
        };
        // Start gossip now, so that a port conflict is found before the kernel is changed.
        let gossip = start_gossip(identity, settings, client.clone())?;
        // Until a peer has been measured, it may be far.
        gossip.set_distances(Distances::new());
        let _ = handler.gossip.set(gossip.answers());
        let parts = match managers_server {
            None => None,
            Some(server) => {
                let raft = match raft {
                    Some(raft) => raft,
                    None => start_raft(options, identity, advertised, &client, true).await?,
                };
                Some(role::lead(&handler, &client, Manager::new(raft), server))
            }
        };
        Ok(Self { client, handler, server, gossip, parts })
    }
}

/// The second stage: the parts that carry packets.
pub(super) struct Network {
    pub(super) probes: probe::Handle,
    pub(super) sealed: Arc<Sealed>,
    pub(super) dataplane: dataplane::Handle,
    pub(super) narrow: Narrow,
    pub(super) distances: watch::Receiver<Distances>,
}

impl Network {
    pub(super) async fn start(
        options: &Options,
        node: NodeNumber,
        Control { client, handler, gossip, .. }: &Control,
        (records, history): (&watch::Receiver<Arc<RecordSet>>, History),
        changing: &watch::Receiver<Arc<Settings>>,
        tasks: &mut Tasks,
    ) -> Result<Self> {
        let settings = Arc::clone(&changing.borrow());
        let facts = dataplane::Facts {
            node,
            vtep: settings.local_vtep(),
            vxlan_port: settings.data_path_port,
            gateway_range: settings.gateway_range,
            publishes_everywhere: settings.publishes_everywhere,
            publishes_at_routes: settings.publishes_at_routes,
        };
        let probes = probe::start(
            facts.node,
            limits(options),
            (facts.vtep, facts.vxlan_port),
            records.clone(),
            gossip.accusations(),
        )?;
        // The packet process needs the engine's maps before it gets any keys.
        let loaded = dataplane::load(options, facts).await?;
        let bpf = bpf::Local::new(options, facts.vtep, &loaded.engine);
        let sealed = Sealed::start(
            options,
            (sealed_facts(options, facts, &settings), bpf),
            records.clone(),
            changing.clone(),
            client.clone(),
            (limits(options), gossip.accusations()),
            probes.reached.clone(),
        )
        .await;
        let sealed = Arc::new(sealed);
        let _ = handler.sealed.set((Arc::clone(&sealed), probes.reached.clone()));
        let distances =
            merged(probes.distances.clone(), sealed.distances(), tasks, distance::combined);
        let managers = handler.managers_distance.clone();
        tasks.spawn(distance::publish(
            distances.clone(),
            records.clone(),
            client.clone(),
            managers,
        ));
        tokio::join!(probes.wait_for_verdicts(), sealed.wait_for_verdicts());
        let withdrawn = probes.withdrawn.clone();
        let applied_from = match options.fault_apply_late {
            0 => records.clone(),
            late => delayed(records.clone(), Duration::from_millis(late), tasks),
        };
        let for_engine = sealed.for_engine();
        let dataplane =
            dataplane::start(options, loaded, (applied_from, history), withdrawn, for_engine)
                .await?;
        let _ = handler.dataplane.set(dataplane.clone());
        let inputs = narrow::Inputs {
            own: node,
            tunnel: SocketAddr::new(facts.vtep, facts.vxlan_port),
            records: records.clone(),
            reached: probes.reached.clone(),
            distances: probes.distances.clone(),
            mtu: dataplane.underlay(),
            traffic: dataplane.traffic.clone(),
            sealed: Arc::clone(&sealed),
            limits: dataplane.clear_path_mtu.clone(),
        };
        let (narrow, measures) = Narrow::new(inputs, client.clone());
        tasks.spawn(measures);
        let _ = handler.narrow.set(narrow.clone());
        Ok(Self { probes, sealed, dataplane, narrow, distances })
    }

    /// The third stage: the resolver, and the agent with the tasks that outlived the last daemon.
    pub(super) async fn run_tasks(
        &self,
        machine: &Machine,
        handler: &Handler,
        records: &watch::Receiver<Arc<RecordSet>>,
        (payloads, managers): (FromManagers, Managers),
        advertised: std::net::IpAddr,
        tasks: &mut Tasks,
    ) -> Result<(Arc<Resolver>, AgentHandle, Arc<Attached>)> {
        let (Self { sealed, dataplane, .. }, options) = (self, &machine.options);
        let resolver = Arc::new(Resolver::start(
            &std::env::current_exe().context("finding meshd's own executable")?,
            &options.state_dir.join("dns"),
        )?);
        let _ = handler.resolver.set(Arc::clone(&resolver));
        let _ = dataplane.resolver.set(resolver.status());
        let plumbing = Arc::new(Plumbing::new(
            records.clone(),
            dataplane.clone(),
            Arc::clone(sealed),
            Arc::clone(&resolver),
            handler.upstreams.get_or_init(upstreams).clone(),
            options,
            advertised,
        ));
        let agent = start_agent(machine, Arc::clone(&plumbing), payloads).await;
        if agent.is_err() {
            // Whatever cleans up, or starts next, finds the resolver process only once it listens.
            let mut status = resolver.status();
            let _ = tokio::time::timeout(RESOLVER_TIMEOUT, status.wait_for(Option::is_some)).await;
        }
        let agent = agent?;
        let found = agent.snapshot();
        let found = found.tasks.values().filter_map(|t| Some((&t.assignment, t.netns.clone()?)));
        let plumber = Arc::clone(&plumbing);
        let attached = Arc::new(Attached::new(
            options,
            managers,
            records.clone(),
            plumber,
            dataplane.clone(),
            agent.clone(),
        ));
        let plugged = attached.plugged();
        plumbing.resume(found.chain(plugged.iter().map(|(task, netns)| (task, netns.clone()))));
        tasks.spawn(Arc::clone(&attached).run());
        let _ = handler.agent.set(agent.clone());
        let _ = handler.volumes.set(machine.volumes.clone());
        tasks.spawn(containers::watch(agent.watch(), Arc::clone(&machine.events)));
        tasks.spawn(names(records.clone(), plumbing));
        let sources = Sources {
            dataplane: dataplane.clone(),
            records: records.clone(),
            agent: agent.clone(),
        };
        let (dir, pairs) = (options.state_dir.clone(), options.flow_metrics_pairs as usize);
        tasks.spawn(Arc::clone(&handler.traffic).run(sources, dir, pairs));
        Ok((resolver, agent, attached))
    }

    /// Watches the silent peers that this node reports to all others. Outbound-only nodes have no
    /// clear paths, so the encrypted probes speak for them.
    pub(super) fn silent(
        &self,
        records: watch::Receiver<Arc<RecordSet>>,
        tasks: &mut Tasks,
    ) -> watch::Receiver<BTreeSet<NodeNumber>> {
        merged(
            self.probes.silent.clone(),
            self.sealed.reported(),
            tasks,
            move |clear, encrypted| {
                let records = records.borrow();
                let encrypted =
                    encrypted.iter().filter(|it| probe::is_outbound_only(&records, **it));
                encrypted.chain(clear).copied().collect()
            },
        )
    }

    /// Watches what the node reports to managers: its applied revision, and the peers it reaches.
    pub(super) fn reports(
        &self,
        tasks: &mut Tasks,
    ) -> (watch::Receiver<Revision>, watch::Receiver<DataPaths>) {
        let Self { probes, sealed, dataplane, .. } = self;
        // A revision counts as applied once both the data plane and the encryption backend have it.
        // A peer counts as reached over either the clear or the encrypted path.
        let applied = merged(dataplane.applied(), sealed.installed(), tasks, |a, b| *a.min(b));
        let clear = merged(probes.withdrawn.clone(), probes.reached.clone(), tasks, answers);
        let inside = merged(sealed.silent(), sealed.reached(), tasks, answers);
        let paths = merged(clear, inside, tasks, DataPaths::of);
        (applied, paths)
    }
}

//! The components that run while a node is in a cluster, and the order in which they start.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::{Arc, Weak},
    time::Duration,
};

use anyhow::{Context, Result};
use async_trait::async_trait;
use bytes::Bytes;
use mesh_agent::AgentHandle;
use mesh_control::{
    model::{GossipKeys, NodeDescription, NodeKeys},
    warnings::NodeWarning,
};
use mesh_driver::{
    dataplane, encryption::Encryptor, path_mtu::MtuDiscovery, probe, timer::sleep_aligned,
};
use mesh_gossip::{Expected, GossipKey, Keyring, Member as Peer, Timings};
use mesh_raft::Raft;
use mesh_types::{NodeNumber, record::RecordSet, zone::NodeAddresses};
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::watch, task::AbortHandle};

use self::stages::{Control, Network};
use super::{
    autolock, facts,
    handler::{Handler, Parts},
    machine::Machine,
    manager_parts::ManagerParts,
    persister::Persister,
    role,
    session::Session,
};
use crate::{
    dns_process::Resolver,
    gossip::{Compare, GossipConfig, GossipHandle, update},
    identity::Identity,
    node::{
        base::{
            persist::Settings,
            unsaved::{UnsavedRecords, latest_records},
        },
        diagnosis::{
            doctor,
            traffic::Sources,
            warnings::{self, WarningSinks},
        },
        manager::{Manager, redirect::ManagerTracker},
        network::{
            data_paths::{Answers, DataPaths},
            entrances,
            floating::{self, TakeOver},
            host_networks, multicast,
            neighbours::{self, Finder},
            records::Records,
        },
        workloads::{
            attachments::{Attached, managers::Managers},
            engine::Engine,
            hooks::addresses::AddressHooks,
            secrets::ManagerSecrets,
            shared_images::Sharing,
        },
    },
    options::Options,
    rpc::{Route, RpcClient, RpcServer},
    threads,
    tls::{ClientTls, Expect},
};

pub(crate) mod leave;
mod stages;

/// How long an anti-entropy exchange may take. It may carry a large cluster's whole membership.
const ANTI_ENTROPY_TIMEOUT: Duration = Duration::from_secs(10);

/// A node that is in a cluster.
pub(crate) struct Member {
    /// The node's identity; see [`Member::identity`].
    pub(crate) identity: watch::Sender<Arc<Identity>>,
    /// The node's addresses, and the managers that it knows.
    pub(crate) settings: watch::Receiver<Arc<Settings>>,
    /// Calls other nodes.
    pub(crate) client: RpcClient,
    engine: Arc<Engine>,
    /// The agent that runs this node's tasks.
    pub(crate) agent: AgentHandle,
    /// The namespaces attached through CNI.
    pub(crate) attached: Arc<Attached>,
    /// Drives the kernel's state.
    pub(crate) dataplane: dataplane::Handle,
    /// Answers calls of other nodes.
    pub(crate) handler: Arc<Handler>,
    pub(crate) resolver: Arc<Resolver>,
    gossip: Arc<Mutex<Option<GossipHandle>>>,
    /// The public address under which gossip has announced this node.
    pub(super) announced: IpAddr,
    pub(crate) options: Options,
    tasks: Tasks,
    pub(crate) probes: probe::Handle,
    pub(crate) paths: watch::Receiver<DataPaths>,
    pub(crate) encryptor: Arc<Encryptor>,
    pub(crate) floating: floating::Handle,
    /// The failure of a hook for floating addresses.
    address_hooks: watch::Receiver<Option<String>>,
    /// Measures the path MTU to peers.
    pub(crate) mtu_discovery: MtuDiscovery,
    /// Used when a manager recovers the cluster. It lets that manager query this node's last known
    /// cluster state, and give this node the new managers' addresses.
    pub(crate) manager_tracker: Arc<ManagerTracker>,
    /// The node's current warnings.
    pub(crate) warnings: watch::Receiver<Vec<NodeWarning>>,
    /// What the node reports about itself.
    pub(crate) description: watch::Sender<NodeDescription>,
    /// The listener for the RPCs that workers and managers both serve.
    pub(crate) server: RpcServer,
    parts: Mutex<Option<ManagerParts>>,
    /// Whether the node is leaving the cluster. The mutex is also held while the node switches
    /// between worker and manager.
    pub(crate) leaving: tokio::sync::Mutex<bool>,
}

/// A member's background tasks. They are aborted on drop, also when a start fails half-way.
#[derive(Default)]
struct Tasks(Vec<AbortHandle>);

impl Tasks {
    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.push(tokio::spawn(task).abort_handle());
    }

    fn end(&self) {
        self.0.iter().for_each(AbortHandle::abort);
    }
}

impl Drop for Tasks {
    fn drop(&mut self) {
        self.end();
    }
}

impl Member {
    /// Starts all components of a cluster member. `raft` is given if `swarm init` or `swarm join`
    /// has already started it.
    ///
    /// If this fails, the node may be unable to attach tasks to their networks until this is called
    /// again or [`leave::sweep`] cleans up.
    pub(crate) async fn start(
        machine: &Machine,
        identity: Identity,
        settings: Settings,
        raft: Option<(Raft, RpcClient)>,
    ) -> Result<Arc<Self>> {
        let (options, engine) = (&machine.options, machine.start_engine().await?);
        mesh_linux::leave_free_ports(&options.pin_dir);
        let (raft, client) = match raft {
            Some((raft, client)) => (Some(raft), client),
            None => (None, RpcClient::new(ClientTls::member(&identity)?)),
        };
        let (settings_tx, settings_watched) = watch::channel(Arc::new(settings.clone()));
        // Some peers behind NAT are reached at their private address. Load the saved list of them
        // before starting raft, whose very first call may go to such a peer.
        let found = neighbours::persisted(&options.state_dir);
        let records = Arc::new(Records::new(
            (identity.node, identity.number),
            (latest_records(options), found.clone()),
            settings_watched.clone(),
            client.clone(),
        ));
        let (watched, nodes, nat) = (records.subscribe(), records.nodes(), records.nat());
        let finder = Arc::new(Finder::new(identity.number, found, &records, client.clone()));
        let control = Control::start(
            options,
            &identity,
            &settings,
            raft,
            client,
            watched.clone(),
            Arc::clone(&finder),
        )
        .await?;
        if let Some(parts) = &control.parts {
            parts.manager.raft.set_electable(!settings.removed);
        }
        let mut tasks = Tasks::default();
        control.gossip.set_topology(nat.borrow().topology());
        tasks.spawn(control.client.accept_tunnels(control.server.inlet()));
        let dir = options.state_dir.clone();
        tasks.spawn(Arc::clone(&finder).run(Arc::clone(&records), settings_watched.clone(), dir));
        let (gossip_keys, gateway_range) = (settings.gossip, settings.gateway_range);
        let complete_revision = settings.complete_revision(&watched.borrow());
        let network = Network::start(
            options,
            &engine,
            identity.number,
            &control,
            &records,
            &settings_watched,
            &mut tasks,
        )
        .await?;
        control.handler.advance(|stages| stages.api = Some(Arc::clone(&machine.task_api)));
        let secrets = ManagerSecrets {
            node: identity.node,
            client: control.client.clone(),
            settings: settings_watched.clone(),
            preferred: tokio::sync::Mutex::default(),
        };
        let images = (machine.images.store.clone(), machine.images.registry.clone());
        let sharing =
            Sharing::new(identity.node, control.client.clone(), settings_watched.clone(), images);
        let sharing = Arc::new(sharing);
        machine.images.sharing.send_replace(Arc::downgrade(&sharing));
        let managers =
            Managers::new(identity.node, control.client.clone(), settings_watched.clone());
        let (applied, paths) = network.reports(&mut tasks);
        tasks.spawn(finder.recheck_silent(paths.clone()));
        let silent = network.silent(&mut tasks);
        let Control { client, handler, server, gossip, parts } = control;
        let Network { probes, encryptor, running, mtu_discovery, mut distances } = network;
        let (agent, dataplane) = (engine.agent().clone(), running.dataplane.clone());
        let resolver = Arc::clone(&running.resolver);
        let flows = Sources {
            dataplane: dataplane.clone(),
            records: running.records.clone(),
            agent: agent.clone(),
        };
        let attached = Arc::new(Attached::new(
            options,
            managers,
            watched.clone(),
            engine.plumber(),
            dataplane.clone(),
            agent.clone(),
        ));
        // Let the engine start and stop the cluster's tasks only now, when the rest of the startup
        // can no longer fail.
        engine.join(running, Arc::clone(&attached), secrets).await;
        tasks.spawn(Arc::clone(&attached).run());
        let (dir, pairs) = (options.state_dir.clone(), options.flow_metrics_pairs as usize);
        tasks.spawn(Arc::clone(&handler.traffic).run(flows.clone(), dir, pairs));
        // A node that has just joined has no records yet. Given an empty member list, gossip would
        // declare all known peers dead and spread that to other nodes.
        if !watched.borrow().nodes.is_empty() {
            gossip.update_members(expected(&watched.borrow()));
            gossip.set_metered(metered(&watched.borrow()));
        }
        let identity = watch::Sender::new(Arc::new(identity));
        let held = watch::Sender::new(gossip_keys);
        let keys = Keys { identity: identity.subscribe(), gossip: held.subscribe() };
        let base = NodeDescription {
            keys: keys.held(),
            nat: settings.nat,
            shared_images: sharing.copies(),
            gossip_port: settings.gossip_port,
            gateway_range,
            ..host_networks::with_routes(
                facts::describe(&machine.facts, options),
                &engine.local_subnets,
            )
        };
        let (description, described) = watch::channel(base);
        tasks.spawn(Arc::clone(&sharing).keep(description.clone()));
        let sinks = WarningSinks {
            name: machine.facts.hostname.clone(),
            own: watch::Sender::default(),
            description: description.clone(),
            events: Arc::clone(&machine.events),
        };
        let checks = warnings::Checks::resume(&options.state_dir, &sinks);
        let take_over = Arc::new(TakeOver {
            own: identity.borrow().number,
            records: watched.clone(),
            client: client.clone(),
            pin_dir: options.pin_dir.clone(),
            dataplane: dataplane.clone(),
            walking: Arc::default(),
            looking_up: Arc::default(),
            ended: Arc::default(),
            withheld: watch::Sender::default(),
        });
        let received = watch::Sender::new(complete_revision);
        let manager_tracker = Arc::new(ManagerTracker {
            received: received.subscribe(),
            records: watched.clone(),
            settings: settings_watched.clone(),
            last_update: Mutex::default(),
            redirect: watch::Sender::default(),
        });
        let tracker = Arc::clone(&manager_tracker);
        let (floating, elections) = floating::start(floating::Inputs {
            is_managed: Box::new(move || tracker.manager().is_some()),
            cluster: identity.borrow().cluster,
            records: watched.clone(),
            settings: settings_watched.clone(),
            received: received.subscribe(),
            sites: dataplane.sites.clone(),
            offers: dataplane.offers.clone(),
            applied: dataplane.applied(),
            in_use: probes.in_use.clone(),
            paths: paths.clone(),
            description: description.clone(),
            take_over: Arc::clone(&take_over),
            state_dir: options.state_dir.clone(),
        });
        tasks.0.push(threads::probes().spawn(elections).abort_handle());
        tasks.spawn(
            Arc::clone(&floating.outgoing).run(paths.clone(), dataplane.egress_holders.clone()),
        );
        let own = identity.borrow().number;
        tasks.spawn(multicast::report(
            own,
            watched.clone(),
            gossip.members(),
            dataplane.clone(),
            client.clone(),
        ));
        let hooks = AddressHooks::new(options);
        let address_hooks = hooks.failure.subscribe();
        tasks.spawn(hooks.run(floating.status.clone()));
        let local = engine.local_subnets.subscribe();
        let routes = merged(dataplane.host_routes(), local, &mut tasks, host_networks::with_local);
        tasks.spawn(host_networks::report_routes(routes, description.clone()));
        let serving = options.zone_sockets().iter().map(SocketAddr::ip).collect();
        let zone =
            NodeAddresses { serving, origin: options.dns_zone.clone(), ..Default::default() };
        tasks.spawn(entrances::report(dataplane.entrances.clone(), zone, description.clone()));
        tasks.spawn(describe(
            keys,
            dataplane.clone(),
            Arc::clone(&encryptor),
            mtu_discovery.advice.clone(),
            description,
        ));
        let started = Parts {
            agent: agent.clone(),
            volumes: machine.volumes.clone(),
            sharing,
            node_api: Arc::clone(&machine.node_api),
            audit: machine.audit.clone(),
            dataplane: dataplane.clone(),
            mtu_discovery: mtu_discovery.clone(),
            resolver: Arc::clone(&resolver),
            doctor: doctor::Sources {
                identity: identity.subscribe(),
                records: watched.clone(),
                client: client.clone(),
                agent: agent.clone(),
                dataplane: dataplane.clone(),
                encryptor: Arc::clone(&encryptor),
                resolver: Arc::clone(&resolver),
                in_use: probes.in_use.clone(),
                round_trips: probes.round_trips.clone(),
                reached: probes.reached.clone(),
                mtu_discovery: mtu_discovery.clone(),
                upstreams: engine.network.names.upstreams.subscribe(),
                stations: doctor::Stations::new(
                    watched.clone(),
                    dataplane.clone(),
                    attached.clone(),
                ),
            },
            flows,
            take_over,
            floating: floating.status.clone(),
            outgoing: Arc::clone(&floating.outgoing),
            manager_tracker: Arc::clone(&manager_tracker),
            identity: identity.subscribe(),
        };
        handler.advance(|stages| stages.parts = Some(Arc::new(started)));
        let session = Session {
            node: identity.borrow().node,
            identity: identity.subscribe(),
            client: client.clone(),
            received,
            manager_tracker: Arc::clone(&manager_tracker),
            contact: Arc::clone(&handler.contact),
            resolver: Arc::clone(&resolver),
            persister: Arc::new(Persister::new(
                options.state_dir.clone(),
                UnsavedRecords::new(options),
                Arc::clone(&records),
                settings_watched.clone(),
            )),
            records,
            settings: settings_tx,
            agent: agent.clone(),
            description: described,
            applied,
            paths: paths.clone(),
        };
        tasks.spawn(session.run());
        tasks.spawn(Arc::clone(&manager_tracker).search(client.clone()));
        let member = Self {
            identity,
            settings: settings_watched,
            client,
            engine,
            agent,
            attached,
            dataplane,
            handler,
            resolver,
            gossip: Arc::new(Mutex::new(Some(gossip))),
            announced: settings.address.ip(),
            options: options.clone(),
            tasks,
            probes,
            paths,
            encryptor,
            floating,
            address_hooks,
            mtu_discovery,
            manager_tracker,
            warnings: sinks.own.subscribe(),
            description: sinks.description.clone(),
            server,
            parts: Mutex::new(parts),
            leaving: tokio::sync::Mutex::new(false),
        };
        distances.mark_changed();
        member.follow(distances, |handle, distances| handle.set_distances(distances.clone()));
        member.follow(nodes, move |handle, records| {
            handle.set_topology(nat.borrow().topology());
            handle.update_members(expected(records));
            handle.set_metered(metered(records));
        });
        member.follow(silent, |handle, silent| handle.set_silent(silent.clone()));
        member.follow(member.settings.clone(), move |handle, settings| {
            handle.set_keys(keyring(&settings.gossip));
            held.send_replace(settings.gossip);
        });
        let member = Arc::new(member);
        tokio::spawn(role::run(Arc::downgrade(&member), member.settings.clone()));
        tokio::spawn(role::supervise_store(Arc::downgrade(&member)));
        tokio::spawn(autolock::run(Arc::downgrade(&member)));
        tokio::spawn(poll_warnings(Arc::downgrade(&member), checks, sinks));
        Ok(member)
    }

    /// Returns the current identity. Its role and certificate change over time.
    pub(crate) fn identity(&self) -> Arc<Identity> {
        Arc::clone(&self.identity.borrow())
    }

    /// Returns the cluster's records.
    pub(crate) fn records(&self) -> Arc<RecordSet> {
        Arc::clone(&self.handler.records.borrow())
    }

    /// Whether the managers have removed this node.
    pub(crate) fn is_removed(&self) -> bool {
        self.settings.borrow().removed
    }

    /// Locks the components that run only on a manager. The value is `None` on a worker.
    pub(super) fn parts(&self) -> MutexGuard<'_, Option<ManagerParts>> {
        self.parts.lock()
    }

    /// Returns this node's `Manager`, or `None` if the node is not a manager.
    pub(crate) fn manager(&self) -> Option<Arc<Manager>> {
        self.parts().as_ref().map(|parts| Arc::clone(&parts.manager))
    }

    /// Passes every change of a value to gossip, until the channel closes or gossip stops.
    fn follow<T: Send + Sync + 'static>(
        &self,
        mut value: watch::Receiver<T>,
        notify: impl Fn(&GossipHandle, &T) + Send + 'static,
    ) {
        let gossip = Arc::clone(&self.gossip);
        tokio::spawn(async move {
            while value.changed().await.is_ok() {
                let new = value.borrow_and_update();
                match gossip.lock().as_ref() {
                    Some(handle) => notify(handle, &new),
                    None => return,
                }
            }
        });
    }

    /// Nodes that answer gossip now, this one included.
    pub(crate) fn alive(&self) -> BTreeSet<NodeNumber> {
        let gossip = self.gossip.lock();
        let mut alive: BTreeSet<NodeNumber> = gossip
            .as_ref()
            .map(|handle| handle.members().borrow().keys().copied().collect())
            .unwrap_or_default();
        drop(gossip);
        alive.insert(self.identity().number);
        alive
    }
}

/// Polls for problems until the `Member` is dropped.
async fn poll_warnings(member: Weak<Member>, mut checks: warnings::Checks, sinks: WarningSinks) {
    for poll in 1_u64.. {
        sleep_aligned(warnings::POLL_INTERVAL).await;
        let Some(member) = member.upgrade() else { return };
        let sources = warnings::Sources {
            options: &member.options,
            identity: &member.identity,
            settings: &member.settings,
            description: &member.description,
            records: &member.handler.records,
            with_local_records: &|| member.engine.records(),
            client: &member.client,
            contact: &member.handler.contact,
            manager_tracker: &member.manager_tracker,
            agent: &member.agent,
            dataplane: &member.dataplane,
            resolver: &member.resolver,
            probes: &member.probes,
            encryptor: &member.encryptor,
            floating: &member.floating,
            address_hooks: &member.address_hooks,
            manager: &|| member.manager(),
            alive: &|| member.alive(),
        };
        checks.poll(&sources, &sinks, poll).await;

        // A node that leaves deletes its files, and a later write would bring this one back.
        if let Ok(leaving) = member.leaving.try_lock()
            && !*leaving
        {
            checks.persist();
        }
    }
}

/// Runs gossip's anti-entropy exchange over mutual TLS.
struct AntiEntropyClient(RpcClient);

#[async_trait]
impl Compare for AntiEntropyClient {
    async fn compare(&self, member: &Peer, request: Bytes) -> Result<Bytes, String> {
        let (address, expect) = (member.address, Expect::Node(member.id));
        let answer = self
            .0
            .call_bytes(address, expect, Route::AntiEntropy, request, ANTI_ENTROPY_TIMEOUT)
            .await;
        // Close the connection, since the next exchange is with another node. Otherwise this node
        // would end up with a connection to every node of a large cluster.
        self.0.forget(address);
        answer.map_err(|error| error.to_string())
    }
}

fn start_gossip(
    identity: &Identity,
    settings: &Settings,
    client: RpcClient,
) -> Result<GossipHandle> {
    let config = GossipConfig {
        number: identity.number,
        id: identity.node,
        cluster: identity.cluster,
        address: SocketAddr::new(settings.address.ip(), settings.gossip_port.0),
        keys: keyring(&settings.gossip),
        timings: Timings::LAN,
    };
    GossipHandle::start_on(settings.local_address(), config, AntiEntropyClient(client))
        .with_context(|| format!("starting gossip on UDP port {}", settings.gossip_port.0))
}

/// Builds the gossip keyring: every key decrypts, and only the primary key encrypts.
fn keyring(keys: &GossipKeys) -> Keyring {
    let current = GossipKey { epoch: keys.epoch, secret: keys.key };
    let Some(next) = keys.next else { return Keyring::new(current) };
    let new = GossipKey { epoch: keys.next_epoch(), secret: next.key };
    if next.in_use {
        Keyring { primary: new, others: vec![current] }
    } else {
        Keyring { primary: current, others: vec![new] }
    }
}

fn metered(records: &RecordSet) -> BTreeSet<NodeNumber> {
    records.nodes.values().filter(|node| node.is_metered()).map(|node| node.number).collect()
}

/// Lists the nodes in the cluster's records, which are the only members that gossip may accept.
fn expected(records: &RecordSet) -> BTreeMap<NodeNumber, Expected> {
    records
        .nodes
        .values()
        .map(|n| (n.number, Expected { id: n.id, address: n.gossip_address() }))
        .collect()
}

/// Splits peers into those that answer probes and those that do not. A recovering peer is in both
/// `silent` and `reached` until it has proved stable. Such a peer counts as answering.
fn answers(silent: &BTreeSet<NodeNumber>, reached: &BTreeSet<NodeNumber>) -> Answers {
    Answers { reached: reached.clone(), missed: silent - reached }
}

/// Repeats each value of `source` after a delay, for fault injection.
fn delayed<T: Clone + Send + Sync + 'static>(
    mut source: watch::Receiver<T>,
    delay: Duration,
    tasks: &mut Tasks,
) -> watch::Receiver<T> {
    let (sender, receiver) = watch::channel(source.borrow_and_update().clone());
    let (queue, mut queued) = tokio::sync::mpsc::unbounded_channel();
    tasks.spawn(async move {
        while source.changed().await.is_ok() {
            let value = source.borrow_and_update().clone();
            let _ = queue.send((tokio::time::Instant::now() + delay, value));
        }
    });
    tasks.spawn(async move {
        while let Some((due, value)) = queued.recv().await {
            tokio::time::sleep_until(due).await;
            sender.send_replace(value);
        }
        // Never return, because that would drop `sender`, and its receivers would see a closed
        // channel.
        std::future::pending::<()>().await;
    });
    receiver
}

/// Returns a channel that holds a part of `source`, and is updated whenever that part changes.
fn mapped<A, B>(
    mut source: watch::Receiver<A>,
    tasks: &mut Tasks,
    part: fn(&A) -> B,
) -> watch::Receiver<B>
where
    A: Send + Sync + 'static,
    B: PartialEq + Send + Sync + 'static,
{
    let (sender, receiver) = watch::channel(part(&source.borrow_and_update()));
    tasks.spawn(async move {
        while source.changed().await.is_ok() {
            update(&sender, part(&source.borrow_and_update()));
        }
    });
    receiver
}

/// Returns a channel that holds `combine(a, b)`, and is updated whenever either input changes.
fn merged<A, B, C>(
    mut a: watch::Receiver<A>,
    mut b: watch::Receiver<B>,
    tasks: &mut Tasks,
    combine: impl Fn(&A, &B) -> C + Send + 'static,
) -> watch::Receiver<C>
where
    A: Send + Sync + 'static,
    B: Send + Sync + 'static,
    C: PartialEq + Send + Sync + 'static,
{
    let (sender, receiver) = watch::channel(combine(&a.borrow(), &b.borrow()));
    tasks.spawn(async move {
        loop {
            update(&sender, combine(&a.borrow_and_update(), &b.borrow_and_update()));
            let changed = tokio::select! {
                changed = a.changed() => changed,
                changed = b.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
        }
    });
    receiver
}

/// The root certificates and gossip keys that this node currently has.
struct Keys {
    identity: watch::Receiver<Arc<Identity>>,
    gossip: watch::Receiver<GossipKeys>,
}

impl Keys {
    fn held(&self) -> NodeKeys {
        let (trusts, issuer) = self.identity.borrow().roots();
        let gossip = *self.gossip.borrow();
        let next = gossip.next.map(|_| gossip.next_epoch());
        NodeKeys {
            issuer,
            trusts,
            opens: std::iter::once(gossip.epoch).chain(next).collect(),
            encrypts_with: Some(gossip.encryption_epoch()),
        }
    }
}

/// Keeps the description that this node reports to the managers up to date. It covers the node's
/// keys, port conflicts, encryption support, balancer and advice for the operator.
async fn describe(
    mut keys: Keys,
    dataplane: dataplane::Handle,
    encryptor: Arc<Encryptor>,
    mut mtu_advice: watch::Receiver<Vec<String>>,
    description: watch::Sender<NodeDescription>,
) {
    let mut ports = dataplane.held_ports();
    let (mut backend, mut advice) = (encryptor.opened(), dataplane.advice());
    let mut ipvs = dataplane.ipvs();
    loop {
        keys.identity.borrow_and_update();
        keys.gossip.borrow_and_update();
        let holders = ports.borrow_and_update().clone();
        let held_ports = holders.into_iter().take(NodeDescription::HELD_MAX).collect();
        let why = backend.borrow_and_update().as_ref().err().cloned();
        let encryption_error =
            why.map(|why| why.chars().take(NodeDescription::REASON_MAX).collect());
        let held = keys.held();
        let items = advice.borrow_and_update().clone().into_iter();
        let items = items.chain(mtu_advice.borrow_and_update().clone());
        let items =
            items.map(|item| item.chars().take(NodeDescription::ADVICE_LENGTH_MAX).collect());
        let advised = items.take(NodeDescription::ADVICE_MAX).collect();
        let ipvs_netns = ipvs.borrow_and_update().clone();
        description.send_if_modified(|current| {
            let new = NodeDescription {
                ipvs_netns,
                keys: held,
                held_ports,
                encryption_error,
                advice: advised,
                ..current.clone()
            };
            let changed = *current != new;
            *current = new;
            changed
        });
        let changed = tokio::select! {
            changed = ports.changed() => changed,
            changed = backend.changed() => changed,
            changed = advice.changed() => changed,
            changed = ipvs.changed() => changed,
            changed = mtu_advice.changed() => changed,
            changed = keys.identity.changed() => changed,
            changed = keys.gossip.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

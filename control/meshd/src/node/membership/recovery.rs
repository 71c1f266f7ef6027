//! Makes this node the only manager of an existing cluster: `swarm init --force-new-cluster` from
//! its own log, `swarm restore` from a backup.
//!
//! The new store and settings are staged beside the old ones, under a new voter number. Saving the
//! identity with that number commits them. A crash before the commit leaves the node unchanged, and
//! after a later crash the next start finishes the work.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use anyhow::Context;
use mesh_control::{
    command::{Command, Proposal},
    level::Level,
    model::{Availability, Cluster, NodeSpec, Role},
    store::{Marks, Store, Survivor},
    stream::NeededImagesFeed,
};
use mesh_server::node_api::{Addresses, InitRequest, RestoreRequest};
use mesh_types::{NodeId, NodeNumber, Vni};
use tokio::{task::block_in_place, time::timeout};
use zeroize::Zeroizing;

use super::{
    bootstrap,
    machine::Machine,
    manager_parts,
    member::{Member, leave},
};
use crate::{
    backup::{Backup, BadBackup},
    identity::{self, Identity},
    node::{
        base::{
            clock,
            error::{MembershipError, failed},
            persist::{self, Settings},
        },
        manager::{redirect, signer},
        network::advertise::{self, MANAGER_PORT, NodeAddresses},
    },
    options::Options,
    pki,
    rpc::{
        CallError, RpcClient, RpcErrorKind,
        messages::{ManagerAddress, RecoveryRequest},
    },
    tls::ClientTls,
};

/// How long a recovery waits for this manager, now the only voter, to elect itself. The wait for
/// the node's session to switch to this manager has the same limit.
pub(crate) const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between attempts to confirm that no node has a working manager, which a recovery from
/// a backup or an outdated store requires. A node may still report a manager that has only just
/// died.
const SURVEY_INTERVAL: Duration = Duration::from_millis(500);

/// The node's intended state after the cluster recovery.
#[derive(Clone, Copy)]
struct Plan<'a> {
    /// The node's former identity. `None` when restoring a backup.
    old: Option<&'a Identity>,
    survivor: Survivor,
    listen: Option<IpAddr>,
    publishes_everywhere: bool,
    publishes_at_routes: bool,
    /// `None` keeps the stored availability.
    availability: Option<Availability>,
    autolock: bool,
}

impl<'a> Plan<'a> {
    /// Creates a plan with the node's persisted addresses.
    fn from_settings(old: &'a Identity, settings: &Settings, request: &InitRequest) -> Self {
        let availability = request.availability_given.then_some(request.availability);
        Self { availability, autolock: request.autolock, ..Self::keeping(old, settings) }
    }

    /// Like [`Self::from_settings`], but changes nothing about the node.
    fn keeping(old: &'a Identity, settings: &Settings) -> Self {
        Self {
            old: Some(old),
            survivor: Survivor {
                id: old.node,
                address: settings.address,
                vtep: settings.vtep,
                nat: settings.nat,
            },
            listen: settings.listen,
            publishes_everywhere: settings.publishes_everywhere,
            publishes_at_routes: settings.publishes_at_routes,
            availability: None,
            autolock: false,
        }
    }

    /// Uses the addresses that the operator gave. For any that were not given, it keeps the node's
    /// former address if this machine still has it.
    fn with_addresses(
        self,
        options: &Options,
        requested: &Addresses,
    ) -> Result<Self, MembershipError> {
        let NodeAddresses { listen, advertise, vtep } = NodeAddresses::new(options, requested)?;
        let (own, old) = (advertise::host_addresses()?, self.survivor);
        let if_local = |ip: IpAddr| advertise::is_own(&own, ip).then_some(ip);
        // The former advertised address is reused only if this machine still has it. Behind 1:1 NAT
        // that address is on no interface, so look for the former private address instead.
        let local = if_local(old.nat.map_or(old.address.ip(), |nat| nat.address));
        let ip = advertise.or(local.map(|_| old.address.ip()));
        let ip = ip.map_or_else(advertise::default_address, Ok)?;
        if !old.address.ip().is_loopback() {
            // The cluster's other nodes will be redirected to this address, so they must be able to
            // reach it.
            advertise::ensure_reachable(ip)?;
        }
        let separate_vtep =
            if_local(old.vtep).filter(|vtep| *vtep != old.address.ip() && !vtep.is_loopback());
        let vtep = vtep.or(separate_vtep).unwrap_or(ip);
        advertise::ensure_compatible("data path", vtep, ip)?;
        // Clients send the default port when the user gives none, so the default means: keep the
        // former port.
        let port = if requested.port == MANAGER_PORT { old.address.port() } else { requested.port };
        let is_same_address = ip == old.address.ip();
        let nat = advertise::assumed_nat((ip, vtep), listen.or(local.filter(|_| is_same_address)))?;
        let local = nat.map_or(ip, |nat| nat.address);
        let listen_address = |listen| if_local(listen).filter(|_| is_same_address).unwrap_or(local);
        let survivor = Survivor { address: SocketAddr::new(ip, port), vtep, nat, ..old };
        Ok(Self { survivor, listen: listen.or(self.listen.map(listen_address)), ..self })
    }

    /// Returns a certificate and key for the recovered manager. A new certificate may be needed,
    /// since a backup contains none, and the one in a copied state directory may have expired.
    ///
    /// An external CA is asked only as a last resort, since it may be gone and cannot be
    /// reconfigured without a quorum.
    async fn certificate(
        self,
        mut cluster: Cluster,
    ) -> anyhow::Result<(String, Zeroizing<String>)> {
        if !signer::signing_root(&cluster).key_pem.is_empty() {
            cluster.spec.external_cas.clear();
        } else if let Some(old) = self.old.filter(|old| !old.expired(SystemTime::now())) {
            return Ok((old.cert_pem.clone(), old.key_pem.clone()));
        }
        let key_pem = pki::generate_key()?;
        let (public, csr) = (pki::public_key(&key_pem)?, pki::request(&key_pem)?);
        let node = (self.survivor.id, Role::Manager);
        Ok((signer::sign(&cluster, node, (&public, Some(&csr)), None).await?, key_pem))
    }

    /// Builds the new store, identity and settings. Nothing is written yet.
    async fn prepare(self, mut store: Store, seen: Marks) -> Result<Prepared, MembershipError> {
        let (Survivor { id, address, vtep, nat }, now_ms) = (self.survivor, clock::wall_ms());
        let seen = skip_random_ids(&store, seen);
        store.recover(self.survivor, seen, now_ms)?;
        let (Some(cluster), Some(node)) = (store.cluster.clone(), store.nodes.get(&id).cloned())
        else {
            return Err(MembershipError::Failed("the recovered store lacks its manager".into()));
        };
        let mut apply = |command| store.apply(store.revision, &Proposal { now_ms, command });
        if let Some(availability) = self.availability {
            let spec = NodeSpec { availability, ..node.spec.clone() };
            apply(Command::UpdateNode { id, version: node.meta.version, spec })?;
        }
        // Refuse to turn autolock on here: a new unlock key would encrypt the last copy of the
        // state before the operator has seen that key.
        if self.autolock && cluster.unlock_key.is_none() {
            return Err(MembershipError::Invalid(
                "--force-new-cluster does not turn autolock on: use `swarm update --autolock` \
                 afterwards"
                    .into(),
            ));
        }
        let (cert_pem, key_pem) = self.certificate(cluster.clone()).await.map_err(failed)?;
        let identity = Identity {
            node: id,
            number: node.number,
            voter: node.voter(),
            cluster: cluster.id,
            role: Role::Manager,
            ca_pem: cluster.roots().concat(),
            cert_pem,
            key_pem,
            spare_pem: Default::default(),
            data_key: identity::fresh_data_key().map_err(failed)?,
            lock: cluster.unlock_key.into(),
        };
        let settings = super::address::with_links(Settings {
            level: Level::OWN,
            address,
            listen: self.listen,
            vtep,
            nat,
            links: BTreeMap::new(),
            overruled: BTreeSet::new(),
            data_path_port: cluster.spec.data_path_port,
            gossip_port: node.description.gossip_port,
            gateway_range: node.description.gateway_range,
            encryption: cluster.spec.encryption,
            publishes_everywhere: self.publishes_everywhere,
            publishes_at_routes: self.publishes_at_routes,
            gossip: cluster.gossip_keys(),
            roots: cluster.roots().into_iter().map(str::to_owned).collect(),
            managers: vec![ManagerAddress {
                node: id,
                number: node.voter(),
                address,
                private: node.description.nat.map(|nat| nat.address),
            }],
            removed: false,
            needed_images: NeededImagesFeed::default().update(&store).unwrap_or_default(),
        });
        Ok(Prepared { store, identity, settings })
    }

    /// Validates the plan, and asks the store's nodes for the highest revision and ids they have
    /// seen.
    async fn survey(self, store: &Store) -> Result<Survey, MembershipError> {
        let trial = self.prepare(store.clone(), Marks::default()).await?;
        let client = RpcClient::new(ClientTls::member(&trial.identity).map_err(failed)?);
        client.set_directory(redirect::directory(store, self.survivor.id));
        let nodes = store.nodes.values().filter(|node| !node.status.has_left());
        let nodes = nodes.map(redirect::target).collect();
        let mut survey = Survey::default();
        let (mut accepted, mut denied) = (false, None);
        for (node, answer) in redirect::call_all(&client, nodes, &RecoveryRequest::default()).await
        {
            match answer {
                Ok(answer) => {
                    // A node answers this call only if it knows the caller as a manager. Count only
                    // a worker's answer as proof of that, since another former manager's state may
                    // be as outdated as ours.
                    accepted |= !store.may_be_manager(node);
                    survey.seen = survey.seen.merge(answer.seen);
                    survey.managed = survey.managed.or(answer.managed_by.map(|by| (node, by)));
                }
                // A denial means that the node no longer knows us as a manager.
                Err(CallError::Refused(error)) if error.kind == RpcErrorKind::Denied => {
                    denied = Some(node)
                }
                Err(CallError::Refused(error)) => tracing::warn!(
                    %node,
                    %error,
                    "this node follows the recovery only at the address of a manager that it knows"
                ),
                Err(error) => {
                    tracing::info!(%node, %error, "a node is unreachable during the recovery")
                }
            }
        }
        if let Some(node) = denied.filter(|_| !accepted) {
            return Err(MembershipError::Conflict(format!(
                "node {} no longer knows {} as a manager, so the cluster has moved on. Use the \
                 state of one of its last managers, or stop meshd on all other nodes first. \
                 See /usr/share/doc/mesh/docs/managers.md#restore",
                store.node_name(node),
                store.node_name(self.survivor.id)
            )));
        }
        Ok(survey)
    }

    /// Prepares a recovery from a store that may be outdated, such as a backup. Fails if any node
    /// still has a working manager.
    async fn prepare_copy(self, store: Store, own: Marks) -> Result<Prepared, MembershipError> {
        let began = Instant::now();
        loop {
            let last = began.elapsed() > redirect::MANAGER_SILENCE_MAX;
            match self.survey(&store).await? {
                Survey { seen, managed: None } => {
                    return self.prepare(store, seen.merge(own)).await;
                }
                Survey { managed: Some((node, manager)), .. } if last => {
                    return Err(MembershipError::Conflict(format!(
                        "the cluster is running, or was restored already: node {} follows the \
                         manager at {manager}. Join this node to it, or stop its managers first. \
                         See /usr/share/doc/mesh/docs/managers.md#lost-quorum",
                        store.node_name(node)
                    )));
                }
                Survey { .. } => tokio::time::sleep(SURVEY_INTERVAL).await,
            }
        }
    }
}

/// Advances the counters for node numbers and VNIs by a random amount.
///
/// If a backup is restored twice, the two stores are then unlikely to allocate the same values,
/// even if the nodes cannot be asked which values are taken. Starting from the current time is not
/// an option, because these ids have too few bits.
fn skip_random_ids(store: &Store, seen: Marks) -> Marks {
    let Some(cluster) = &store.cluster else { return seen };
    let gap = rand::random_range(0..1_u64 << 14);
    let node = NodeNumber::new(cluster.next_node.get() + gap).ok();
    let vni = Vni::new(u64::from(cluster.next_vni.get()) + gap).ok();
    seen.merge(Marks { node, vni, ..Marks::default() })
}

/// What the cluster's nodes reported when they were asked before a recovery.
#[derive(Default)]
struct Survey {
    seen: Marks,
    /// The id of a node that still has a working manager (one with a quorum), and that manager's
    /// address. `None` if no node reported one.
    managed: Option<(NodeId, SocketAddr)>,
}

struct Prepared {
    store: Store,
    identity: Identity,
    settings: Settings,
}

impl Prepared {
    /// Writes the recovery to disk. After an error the node is unchanged.
    fn commit(self, options: &Options) -> Result<(Identity, Settings), MembershipError> {
        let (Self { store, identity, settings }, dir) = (self, &options.state_dir);
        let write = || {
            mesh_raft::stage(
                &manager_parts::raft_config(options, &identity, settings.address),
                store,
            )?;
            persist::stage_settings(dir, &settings)?;
            // Saving the identity commits the recovery. `save` may fail after it has renamed the
            // new file into place, so ignore its error if the new identity is on disk.
            identity.save(dir).or_else(|error| match Identity::load(dir) {
                Ok(Some(saved)) if saved.voter == identity.voter => Ok(()),
                _ => Err(anyhow::Error::from(error)),
            })
        };
        block_in_place(write).context("the cluster was not recovered").map_err(failed)?;
        let (cluster, address) = (identity.cluster, settings.address);
        tracing::warn!(%cluster, %address, "recovered the cluster as its only manager");
        Ok((identity, settings))
    }
}

async fn salvage(
    options: &Options,
    identity: &Identity,
    plan: Plan<'_>,
) -> Result<Store, MembershipError> {
    let config = manager_parts::raft_config(options, identity, plan.survivor.address);
    mesh_raft::salvage(&config).await.context("reading this manager's log").map_err(failed)
}

/// `swarm restore`, on a node that is in no cluster.
pub(crate) async fn restore(
    machine: &Machine,
    request: RestoreRequest,
) -> Result<Arc<Member>, MembershipError> {
    let options = &machine.options;
    let backup = block_in_place(|| Backup::decode(request.backup.bytes(), request.unlock_key));
    let Backup { node: id, publishes_everywhere, publishes_at_routes, store } =
        backup.map_err(|error| match error {
            BadBackup::Key => MembershipError::WrongBackupKey(error.to_string()),
            _ => MembershipError::Invalid(error.to_string()),
        })?;
    let damaged = || MembershipError::Invalid(BadBackup::Damaged.to_string());
    let node = store.nodes.get(&id).ok_or_else(damaged)?;
    let plan = Plan {
        old: None,
        survivor: Survivor {
            id,
            address: node.address,
            vtep: node.vtep,
            nat: node.description.nat,
        },
        listen: None,
        publishes_everywhere,
        publishes_at_routes,
        availability: request.availability_given.then_some(request.availability),
        autolock: false,
    };
    bootstrap::preflight(options)?;
    let prepared = plan
        .with_addresses(options, &request.addresses)?
        .prepare_copy(store, Marks::default())
        .await?;
    leave::forget(options).map_err(failed)?;
    // The node is in no cluster and has no settings to preserve, so the new settings can be saved
    // before the commit.
    persist::save_settings(&options.state_dir, &prepared.settings).map_err(failed)?;
    let (identity, settings) = prepared.commit(options)?;
    settle(options, &identity);
    let member = bootstrap::begin(machine, identity, settings, None).await?;
    member.await_quorum(QUORUM_TIMEOUT).await;
    Ok(member)
}

/// Replaces the node's settings with those that the recovery wrote beside them. If this fails, the
/// daemon does it at its next start.
fn settle(options: &Options, identity: &Identity) {
    if let Err(error) = persist::settle(&options.state_dir, identity.voter) {
        tracing::warn!(error = mesh_types::error_chain(&error), "the new settings stay staged");
    }
}

/// Recovers the cluster from the on-disk store of a manager that could not start. Usually its
/// state directory was copied from another machine.
pub(crate) async fn force_new_from_disk(
    machine: &Machine,
    request: &InitRequest,
) -> Result<(), MembershipError> {
    let options = &machine.options;
    let old = machine.load_identity().map_err(failed)?;
    if old.role != Role::Manager {
        return Err(MembershipError::NotAManager);
    }
    let settings = persist::settings(&options.state_dir).map_err(failed)?;
    let plan = Plan::from_settings(&old, &settings, request)
        .with_addresses(options, &request.addresses)?;
    bootstrap::preflight(options)?;
    let store = salvage(options, &old, plan).await?;
    let (identity, _) = plan.prepare_copy(store, Marks::default()).await?.commit(options)?;
    machine.set_lock(identity.lock);
    Ok(())
}

/// Moves a cluster of one node to that node's `new` addresses, while its manager is not running.
pub(crate) async fn follow_address(
    machine: &Machine,
    old: &Identity,
    new: &Settings,
) -> anyhow::Result<()> {
    anyhow::ensure!(!old.is_locked(), "this node's address has changed: run `swarm unlock`");
    let (options, plan) = (&machine.options, Plan::keeping(old, new));
    let store = salvage(options, old, plan).await?;
    anyhow::ensure!(
        store.nodes.values().all(|node| node.id == old.node || node.status.has_left()),
        "this manager's address has changed, and other nodes look for it at the old one: restore \
         that, or run `swarm init --force-new-cluster`, which keeps all services and nodes"
    );
    let (identity, _) = plan.prepare(store, Marks::default()).await?.commit(options)?;
    machine.set_lock(identity.lock);
    Ok(())
}

impl Member {
    /// Replaces the store of a running manager. Its tasks and data plane are not affected.
    pub(crate) async fn force_new(&self, request: &InitRequest) -> Result<(), MembershipError> {
        let _role = self.leaving.lock().await;
        let (Some(manager), manager_tracker) = (self.manager(), &self.manager_tracker) else {
            return Err(MembershipError::NotAManager);
        };
        let (options, old) = (&self.options, self.identity());
        let plan = Plan::from_settings(&old, &self.settings.borrow(), request);
        if plan.with_addresses(options, &request.addresses)?.survivor != plan.survivor {
            let Survivor { address, vtep, .. } = plan.survivor;
            return Err(MembershipError::Invalid(format!(
                "a running manager keeps its addresses: give --advertise-addr {} and \
                 --data-path-addr {vtep}, and port {}",
                address.ip(),
                address.port()
            )));
        }
        // The store is known to be up to date only if other managers confirm it, which takes a
        // quorum with more than one voter. Otherwise treat it like a backup, which may be outdated.
        let leadership = manager.raft.leadership().borrow().clone();
        let current = leadership.has_quorum && leadership.voters.len() > 1;
        manager.close();
        manager.raft.shutdown().await;
        let replace = async {
            let store = salvage(options, &old, plan).await?;
            let prepared = if current {
                let seen = plan.survey(&store).await?.seen.merge(manager_tracker.seen());
                plan.prepare(store, seen).await?
            } else {
                plan.prepare_copy(store, manager_tracker.seen()).await?
            };
            let revision = prepared.store.revision;
            let (identity, Settings { managers, .. }) = prepared.commit(options)?;
            // Move this node's session to the recovered manager, which is the node itself, before
            // its role is next checked. If the session stayed with a manager from before the
            // recovery, that manager would demote this node.
            manager_tracker.redirect.send_replace(RecoveryRequest {
                revision,
                managers: managers.clone(),
                ..RecoveryRequest::default()
            });
            let mut settings = self.settings.clone();
            let _ =
                timeout(QUORUM_TIMEOUT, settings.wait_for(|now| now.managers == managers)).await;
            settle(options, &identity);
            self.use_identity(identity).map_err(failed)
        };
        let replaced = replace.await;
        // This reopens the old store if the recovery failed, and opens the new store if it
        // succeeded.
        let started = self.reopen_store().await;
        replaced?;
        started.context("the cluster is recovered, but its store cannot start yet").map_err(failed)
    }
}

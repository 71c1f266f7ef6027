//! The store: objects by id, and the deterministic function that applies a proposal.
//!
//! Every command is applied in two steps. The first validates it and chooses leases without taking
//! them. The second writes, and cannot fail. So a rejected proposal leaves no trace. Each changed
//! object gets the log index as its version: [`crate::stream`] relies on that.

mod address_pool;
mod addresses;
mod attachments;
mod autoscaling;
mod aux_addresses;
mod bandwidth;
mod bench_networks;
mod bindings;
mod blank_homes;
mod canaries;
mod changes;
mod cluster;
mod deployers;
mod dns_names;
mod egress;
mod families;
mod floating;
mod growth;
mod holds;
mod homes;
mod host_ports;
mod ingress;
mod join_tokens;
mod keys;
mod last_good;
pub mod leases;
mod logins;
pub(crate) mod migrate;
mod names;
mod networks;
mod nodes;
mod policy;
mod port_room;
mod ports;
mod rebalances;
mod recovery;
mod replay;
mod retired_roots;
mod routes;
mod secrets;
mod services;
mod shared_images;
mod shared_ports;
mod table;
mod tasks;
mod users;
mod vips;
mod volume_locks;
mod volume_searches;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use mesh_types::{LockId, NodeId, Revision, ServiceId, TaskId, TokenId, UserId};
use serde::{Deserialize, Serialize};

use crate::{
    command::{Command, Outcome, Proposal, Rejection},
    level::Level,
    model::{
        Attachment, Cluster, HomeKey, Homes, Logins, Meta, Network, Node, Rebalance,
        RemovedService, RetiredRoot, Secret, Service, SharedImage, Task, TemporaryToken, User,
        VolumeLock,
    },
};

pub(crate) use self::{
    bindings::asks_for_bindings,
    families::Family,
    holds::Hold,
    host_ports::{Claim, Claims},
    networks::has_multicast,
    policy::asks_for_policy,
    rebalances::auto_rebalances,
    services::sets_label,
    tasks::first_task,
};

pub use bench_networks::bench_network;
pub use changes::ObjectId;
pub use mesh_types::subnets::{self, NODE_LOCAL_GATEWAY, NODE_LOCAL_RANGE};
pub use recovery::{Marks, Survivor};
pub use table::{Row, Table};

/// The range from which the cluster picks a published port if the service specifies none.
pub const LEASED_PORTS: std::ops::RangeInclusive<u16> = 30_000..=32_767;
/// The fallback range once [`LEASED_PORTS`] is used up. It lies below that range, because Linux's
/// ephemeral ports lie above.
const MORE_LEASED_PORTS: std::ops::RangeInclusive<u16> = 20_000..=29_999;

/// The most replicas of one service. Each replica is a task in the store, and more would swamp it.
pub(crate) const MAX_REPLICAS: u64 = 10_000;

/// All objects. Serialised whole as a raft snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Store {
    /// The log index of the last entry applied.
    pub revision: Revision,
    /// The cluster's feature level: the set of features that every manager supports.
    #[serde(default)]
    pub level: Level,
    /// The cluster, once initialised.
    pub cluster: Option<Cluster>,
    pub nodes: Table<Node>,
    pub networks: Table<Network>,
    pub services: Table<Service>,
    /// The removed services that still have tasks or attachments.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub removed_services: Table<RemovedService>,
    pub tasks: Table<Task>,
    /// Secrets and configs.
    #[serde(rename = "payloads", default)]
    pub secrets: Table<Secret>,
    /// Namespaces attached through CNI.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub attachments: Table<Attachment>,
    /// The users of the remote API.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub users: BTreeMap<UserId, User>,
    /// The former root certificates that users of the remote API may still trust, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retired_roots: Vec<RetiredRoot>,
    /// For each node, the node-local addresses that its tasks' gateway interfaces (`gw0`) use.
    pub local_gateways: BTreeMap<NodeId, BTreeMap<IpAddr, TaskId>>,
    /// The tasks that hold host ports, by node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub host_ports: BTreeMap<NodeId, BTreeSet<TaskId>>,
    /// The state of rebalancing, by service. A service has an entry only if its rebalancing is
    /// scheduled, is in progress or has failed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub rebalances: BTreeMap<ServiceId, Rebalance>,
    /// The temporary join tokens, including some that have expired or are used up.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub join_tokens: BTreeMap<TokenId, TemporaryToken>,
    /// The shared images, newest first. A name stands for the first that has it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shared_images: Vec<SharedImage>,
    /// Where the local data of each slot is.
    #[serde(default, skip_serializing_if = "Homes::is_empty")]
    pub homes: Homes,
    /// When an upgrade made `mesh.volumes=stay` the default for existing services, in ms since the
    /// epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holds_since_ms: Option<u64>,
    /// The volumes that are being moved, backed up or restored.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volume_locks: BTreeMap<LockId, VolumeLock>,
    /// The nodes that have yet to say whether they have files in a slot's volume.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub volume_searches: BTreeSet<(HomeKey, NodeId)>,
    /// The login provider, and who is logged in through it.
    #[serde(default, skip_serializing_if = "Logins::is_default")]
    pub logins: Logins,
    /// See [`Store::changes`].
    #[serde(skip)]
    changes: changes::Changes,
}

/// The log index and the proposer's time at which a proposal is applied.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ApplyContext {
    pub(crate) revision: Revision,
    pub(crate) now_ms: u64,
}

impl ApplyContext {
    pub(crate) fn new_meta(self) -> Meta {
        Meta { version: self.revision, created_ms: self.now_ms, updated_ms: self.now_ms }
    }

    pub(crate) fn touch(self, meta: &mut Meta) {
        meta.version = self.revision;
        meta.updated_ms = self.now_ms;
    }
}

impl Store {
    /// Applies one log entry atomically. A rejected proposal leaves the objects untouched, but the
    /// revision still advances.
    ///
    /// Managers of several versions must reach the same store. So any behaviour that differs from
    /// the last release must be conditional on the store's feature [`Level`]: see [`crate::level`].
    ///
    /// # Errors
    /// A [`Rejection`], which is the same on every manager.
    pub fn apply(&mut self, revision: Revision, proposal: &Proposal) -> Result<Outcome, Rejection> {
        let before = std::mem::replace(&mut self.revision, revision);
        let at = ApplyContext { revision, now_ms: proposal.now_ms };
        let arrivals = self.possible_arrivals(&proposal.command);
        let outcome = self.execute(at, proposal);
        self.schedule_rebalances(at, &arrivals);
        let may_allow_growth = matches!(
            proposal.command,
            Command::RaiseLevel(_)
                | Command::ReportNodes(_)
                | Command::RemoveNode { .. }
                | Command::RemoveNetwork { .. }
        );
        if may_allow_growth && outcome.is_ok() {
            self.grow_all(at);
        }
        self.record_changes(before, at.now_ms);
        outcome
    }

    fn execute(&mut self, at: ApplyContext, proposal: &Proposal) -> Result<Outcome, Rejection> {
        if let Command::Init(init) = &proposal.command {
            return self.init(at, init);
        }
        if let Command::RaiseLevel(level) = &proposal.command {
            self.raise_level(at, *level);
            return Ok(Outcome::Done);
        }
        if self.cluster.is_none() {
            return Err(Rejection::Precondition(
                "the cluster is not initialised yet: run `swarm init` first".into(),
            ));
        }
        match &proposal.command {
            Command::Init(_) | Command::RaiseLevel(_) => unreachable!("handled above"),
            Command::AddNode(node) => self.add_node(at, node),
            Command::UpdateNode { id, version, spec } => self.update_node(at, *id, *version, spec),
            Command::MoveNode { id, address, vtep } => self.move_node(at, *id, *address, *vtep),
            Command::ReportNodes(reports) => Ok(self.report_nodes(at, reports)),
            Command::RemoveNode { id, force } => self.remove_node(at, *id, *force),
            Command::CreateNetwork { id, spec } => self.create_network(at, *id, spec),
            Command::RemoveNetwork { id } => self.remove_network(*id),
            Command::RotateKeys { network } => self.rotate_keys(at, *network),
            Command::CreateService { id, spec } => self.create_service(at, *id, spec),
            Command::UpdateService { id, version, spec } => {
                self.update_service(at, *id, *version, spec)
            }
            Command::RollBackService { id, version } => self.roll_back_service(at, *id, *version),
            Command::DecideCanary { id, version, decision } => {
                self.decide_canary(at, *id, *version, decision)
            }
            Command::RemoveService { id } => self.remove_service(at, *id),
            Command::Autoscale { service, version, step } => {
                self.autoscale(at, *service, *version, step);
                Ok(Outcome::Done)
            }
            Command::Rebalance { service, moves } => self.start_rebalance(at, *service, moves),
            Command::ChangeTasks(changes) => {
                self.change_tasks(at, changes);
                Ok(Outcome::Done)
            }
            Command::ReportTasks { node, statuses } => {
                self.report_tasks(at, *node, statuses);
                Ok(Outcome::Done)
            }
            Command::ReportManyTasks(reports) => {
                for (node, statuses) in reports {
                    self.report_tasks(at, *node, statuses);
                }
                Ok(Outcome::Done)
            }
            Command::UpdateCluster { version, spec } => self.update_cluster(at, *version, spec),
            Command::RotateToken { role, secret } => self.rotate_token(at, *role, *secret),
            Command::CreateJoinToken { id, token } => self.create_join_token(at, *id, *token),
            Command::RedeemJoinToken { id, node } => self.redeem_join_token(at, *id, node),
            Command::RevokeJoinToken { id } => {
                self.join_tokens.remove(id);
                Ok(Outcome::Done)
            }
            Command::ExpireJoinTokens => Ok(self.expire_join_tokens(at)),
            Command::RenumberVoter { voter } => self.renumber_voter(at, *voter),
            Command::SetUnlockKey(key) => Ok(self.set_unlock_key(at, *key)),
            Command::RotateCa { forced, rotation } => self.rotate_ca(at, *forced, rotation),
            Command::FinishCaRotation { id } => Ok(self.finish_ca_rotation(at, id)),
            Command::RotateGossipKey { key } => self.rotate_gossip_key(at, *key),
            Command::AdvanceGossipKey { epoch, in_use } => {
                Ok(self.advance_gossip_key(at, *epoch, *in_use))
            }
            Command::CreateSecret { id, kind, spec } => self.create_secret(at, (*id, *kind), spec),
            Command::UpdateSecret { id, version, labels } => {
                self.update_secret(at, *id, *version, labels)
            }
            Command::RemoveSecret { id } => self.remove_secret(*id),
            Command::ChangeUser { id, change } => {
                let before = self.users.get(id).cloned();
                let outcome = self.change_user(at, *id, change)?;
                self.prune_retired_roots(at);
                self.follow_user(before.as_ref());
                Ok(outcome)
            }
            Command::ChangeLogins(change) => self.change_logins(at, change),
            Command::ShareImage(image) => self.share_image(image),
            Command::UnshareImage { name } => self.unshare_image(name),
            Command::ChangeVolumes(change) => self.change_volumes(at, change),
            Command::Attach { node, id, spec } => self.attach(at, *node, *id, spec),
            Command::Detach { node, id } => {
                self.detach(*node, *id);
                Ok(Outcome::Done)
            }
        }
    }

    /// The ingress network.
    #[must_use]
    pub fn ingress(&self) -> Option<&Network> {
        // This runs for every task and service with published ports, so it must be cheap. Look up
        // the default name `ingress` first, and scan all networks only if that fails.
        let by_name = self.networks.named("ingress").filter(|network| network.spec.ingress);
        by_name.or_else(|| self.networks.values().find(|network| network.spec.ingress))
    }

    /// A node's name for users ([`Node::name`]), or its id if the node is unknown.
    #[must_use]
    pub fn node_name(&self, id: NodeId) -> String {
        self.nodes.get(&id).map_or_else(|| id.to_string(), |node| node.name().to_owned())
    }
}

impl Node {
    /// The name given by the operator, else the host name.
    #[must_use]
    pub fn name(&self) -> &str {
        self.spec.name.as_deref().unwrap_or(&self.description.hostname)
    }
}

#[cfg(test)]
mod scale_tests;
#[cfg(test)]
pub(crate) mod tests;

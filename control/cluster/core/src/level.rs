//! The cluster's level: a version number for the set of features that every manager supports.
//!
//! During an upgrade, managers of several versions apply the same log. An older manager halts at a
//! command or enum value that it does not know. Worse, it silently drops an unknown field, so that
//! its store diverges from the others. So a new feature is written to the log only once all
//! managers understand it. [`Store::level`] records what they all understand. The leader raises the
//! level automatically once every manager has reported a higher one ([`next`]). The level never
//! decreases. An operator can hold it ([`Store::held_level`]), to keep the way back to the earlier
//! release open. So a node's own files, too, must stay readable by that release until the level
//! rises.
//!
//! # Adding a field, a command or a value
//!
//! 1. If the last release has [`Level::OWN`], raise that constant by one. Everything that is added
//!    until the next release belongs to the new level.
//! 2. Give a new field `#[serde(default)]`, with a default that means "as before". The old
//!    behaviour must not need a value that an older version cannot represent.
//! 3. Declare here which level the feature needs. [`TaskSpec`] and the other specs are destructured
//!    below, so a new field does not compile until it is handled. For a task's `mounts` the line
//!    would be `(!mounts.is_empty()).then_some(Requirement(Level(2), "--mount"))`. Fields that
//!    nodes report are handled in `downgrade`. (The compiler does not catch a new *value* of an
//!    enum that has no `match` here.)
//! 4. If [`Store::apply`] is to handle an existing command differently, check [`Store::level`]
//!    first: all managers must switch at the same log entry.
//!
//! The rest is automatic. Until the cluster reaches the level, a user who requests the feature is
//! told to upgrade the managers or to release the hold ([`Command::fit_store`]), and the new fields
//! are removed from nodes' reports. A task that uses the feature is assigned only to nodes that
//! understand it ([`Node::understands`]).
//!
//! A feature that every node must understand also needs a row in `store::every_node`. A label
//! names its level in its row of [`labels`].
//!
//! A new field in a record or in a call between nodes needs no level: an older node drops the
//! field, and requests all records again once it is upgraded. A new *value* would make the whole
//! message unreadable. Send it to a node only if the node's [`NodeDescription::level`] includes it,
//! and to a manager only if the cluster's level includes it. Nodes receive the cluster's level in
//! the response to each report.

mod features;

use std::collections::{BTreeMap, BTreeSet};

pub use mesh_types::spec::HOLD_LABEL;
use mesh_types::{
    NodeNumber, Protocol, TaskId,
    image_id::ImageId,
    spec::{
        Constraint, ConstraintKey, NetworkSpec, PortSpec, Runtime, ServiceSpec, TaskSpec,
        holds_level,
    },
    task::TaskStatus,
};

pub use self::features::Level;
use crate::{
    command::{Command, Rejection, TaskChange, UserChange},
    labels::{self, Needs},
    model::{
        AttachmentSpec, ClusterSpec, GrantKind, InertSettings, Node, NodeDescription, NodeSpec,
        NodeState, NodeStatus, Role,
    },
    store::Store,
};

/// A leader of 0.4 ignores the hold, so no hold can keep a cluster below that release's level.
const LOWEST_HELD: Level = Level(4);

/// The advice for a user who requests a feature above the held level.
pub(crate) const RELEASE_HOLD: &str = "release the hold on the cluster's level with `meshctl swarm \
    update --hold-level=false`, which closes the way back to the earlier release";

impl Store {
    /// The level that the cluster must not exceed, if an operator holds it.
    ///
    /// [`Store::apply`] does not enforce the hold: an older manager halts at a
    /// [`Command::RaiseLevel`] above its level, so the leader keeps that entry out of the log.
    #[must_use]
    pub fn held_level(&self) -> Option<Level> {
        let is_held = holds_level(&self.cluster.as_ref()?.spec.labels);
        is_held.then_some(self.level.max(LOWEST_HELD))
    }

    /// Limits `wanted` to the held level, if there is one.
    #[must_use]
    pub fn allowed_level(&self, wanted: Level) -> Level {
        self.held_level().map_or(wanted, |held| held.min(wanted))
    }
}

impl Level {
    /// Whether a hold can keep a cluster from reaching this level.
    #[must_use]
    pub fn is_subject_to_hold(self) -> bool {
        self > LOWEST_HELD
    }
}

/// The level that the cluster can be raised to, if any. The level is not raised while a manager has
/// yet to join or leave raft, nor above a hold.
///
/// `members` maps raft's voters and learners to the levels that they reported to this leader.
/// Levels reported to an earlier leader are not used, because they may be stale.
#[must_use]
pub fn next(store: &Store, members: &BTreeMap<NodeNumber, Level>) -> Option<Level> {
    let managers = store.nodes.values().filter(|node| node.spec.role == Role::Manager);
    let managers: BTreeSet<NodeNumber> = managers.map(Node::voter).collect();
    let common = members.values().copied().min().map(|common| store.allowed_level(common));
    common.filter(|common| *common > store.level && members.keys().eq(&managers))
}

const LEVEL_4_GRANTS: [GrantKind; 3] = [GrantKind::Address, GrantKind::DnsName, GrantKind::Route];

/// A feature that older releases lack. The fields are the feature level that introduced it, and its
/// name in error messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Requirement(Level, &'static str);

const SHARED_IMAGE: Requirement = Requirement(Level(4), "a shared image");

impl Command {
    /// Adapts the command so that managers of feature level `level` can read it. Newer fields are
    /// removed from nodes' reports. The nodes report them again once the cluster's level has risen.
    ///
    /// # Errors
    /// A user requested a feature of a higher level.
    pub fn fit(self, level: Level) -> Result<Self, Rejection> {
        self.fit_held(level, None)
    }

    /// Like [`Self::fit`] at the store's level, but a refusal names the hold if that is its cause.
    ///
    /// # Errors
    /// A user requested a feature of a higher level.
    pub fn fit_store(self, store: &Store) -> Result<Self, Rejection> {
        self.fit_held(store.level, store.held_level())
    }

    fn fit_held(mut self, level: Level, held: Option<Level>) -> Result<Self, Rejection> {
        match &mut self {
            Self::Init(init) => init.first.description.downgrade(level),
            // A node behind NAT is joining, but the cluster's level does not support NAT. Stripping
            // the NAT fields would admit a node that cannot work. Keep them, so that the
            // requirement check below refuses the join.
            Self::AddNode(new) if new.description.nat.is_some() && !level.has_nat() => {}
            Self::AddNode(new) | Self::RedeemJoinToken { node: new, .. } => {
                new.description.downgrade(level);
            }
            Self::ReportNodes(reports) => {
                for report in reports {
                    report
                        .description
                        .iter_mut()
                        .for_each(|description| description.downgrade(level));
                    report.status.iter_mut().for_each(|status| status.downgrade(level));
                }
            }
            Self::ReportTasks { statuses, .. } => {
                fit_statuses(statuses, level);
            }
            Self::ReportManyTasks(reports) => {
                reports.iter_mut().for_each(|(_, statuses)| fit_statuses(statuses, level));
            }
            Self::ChangeTasks(changes) => {
                for change in changes {
                    if let TaskChange::Explain { cause, .. } = change {
                        *cause = cause.filter(|_| level.has_causes());
                    }
                }
            }
            // `inert` holds the Swarm settings that have no effect in mesh. Older managers accept
            // and discard them, so discard them too instead of refusing the update.
            Self::UpdateCluster { spec, .. } if level < Level(3) => {
                spec.inert = InertSettings::default();
            }
            // The attachment binds its ports to `0.0.0.0` at most. Below feature level 3, published
            // ports answer on all IPv4 addresses and no IPv6 address anyway, so drop the redundant
            // bindings. Any other binding fails the requirement check below.
            Self::Attach { spec, .. } if level < Level(3) && !spec.bindings().needs_support() => {
                spec.interfaces.iter_mut().for_each(|interface| interface.bindings.0.clear());
            }
            Self::CreatePayload { spec, .. } if level < Level(3) => spec.template_options.clear(),
            _ => {}
        }

        // A container with such a host name ran under older managers too, so it is not refused.
        if let Self::Attach { spec, .. } = &mut self
            && !level.has_dotted_hostnames()
        {
            spec.interfaces.iter_mut().for_each(|interface| interface.dotted_hostname = None);
        }

        match self.requirement().filter(|Requirement(needed, _)| *needed > level) {
            None => Ok(self),
            Some(Requirement(needed, feature)) if held.is_some_and(|held| held < needed) => {
                Err(Rejection::Precondition(format!(
                    "{feature}: this needs level {needed}, and the cluster is held at level \
                     {level}. Once all managers are upgraded, {RELEASE_HOLD}. \
                     See /usr/share/doc/mesh/docs/upgrading.md#the-way-back"
                )))
            }
            Some(Requirement(needed, feature)) => Err(Rejection::Precondition(format!(
                "{feature}: not every manager understands this yet (the cluster is at level \
                 {level}, and this needs level {needed}). Upgrade meshd on all managers, and \
                 remove any that are permanently down; the leader's log names the outdated \
                 managers. See /usr/share/doc/mesh/docs/install.md#upgrade"
            ))),
        }
    }

    fn requirement(&self) -> Option<Requirement> {
        match self {
            Self::CreateService { spec, .. } | Self::UpdateService { spec, .. } => service(spec),
            Self::CreateNetwork { spec, .. } => network(spec),
            Self::UpdateNode { spec, .. } => node(spec),
            Self::UpdateCluster { spec, .. } => cluster(spec),
            Self::Autoscale { .. } => Some(Requirement(Level(3), "autoscaling")),
            Self::DecideCanary { .. } => Some(Requirement(Level(4), "a canary")),
            Self::ChangeVolumes(_) => {
                Some(Requirement(Level(5), "managing the volumes of services"))
            }
            Self::ReportManyTasks(_) => Some(Requirement(Level(5), "a batch of reports")),
            Self::Rebalance { .. } => Some(Requirement(Level(3), "rebalancing")),
            Self::CreateJoinToken { .. }
            | Self::RedeemJoinToken { .. }
            | Self::RevokeJoinToken { .. } => {
                Some(Requirement(Level(3), "a join token that expires"))
            }
            Self::ExpireJoinTokens => Some(Requirement(Level(4), "marking expired join tokens")),
            Self::RenumberVoter { .. } => Some(Requirement(Level(4), "replacing a manager's vote")),
            Self::ShareImage(_) | Self::UnshareImage { .. } => Some(SHARED_IMAGE),
            Self::SetUnlockKey(_) => Some(Requirement(Level(2), "--autolock")),
            Self::MoveNode { .. } => Some(Requirement(Level(2), "another address of a node")),
            Self::CreatePayload { kind, .. } => Some(Requirement(Level(2), kind.name())),
            Self::Attach { spec, .. } => attachment(spec),
            Self::ChangeLogins(_)
            | Self::ChangeUser { change: UserChange::CreateForGroup { .. }, .. } => {
                Some(Requirement(Level(5), "a user's login through a provider"))
            }
            Self::ChangeUser { change: UserChange::Confine(_), .. } => {
                Some(Requirement(Level(4), "confining a deployer"))
            }
            Self::ChangeUser {
                change: UserChange::Create { rights, .. } | UserChange::SetRights { rights, .. },
                ..
            } if rights.grants.iter().any(|it| LEVEL_4_GRANTS.contains(&it.kind)) => {
                Some(Requirement(Level(4), "a grant for an address, a DNS name or a route"))
            }
            Self::ChangeUser { .. } => Some(Requirement(Level(3), "a user")),
            Self::Detach { .. } => Some(Requirement(Level(2), "an attachment")),
            Self::AddNode(new) => {
                new.description.nat.map(|_| Requirement(Level(3), "a node behind NAT"))
            }
            // The leader proposes this only once all managers understand it.
            Self::RaiseLevel(_) => None,
            Self::Init(_)
            | Self::ReportNodes(_)
            | Self::RemoveNode { .. }
            | Self::RemoveNetwork { .. }
            | Self::RotateKeys { .. }
            | Self::RollBackService { .. }
            | Self::RemoveService { .. }
            | Self::ChangeTasks(_)
            | Self::ReportTasks { .. }
            | Self::RotateToken { .. }
            | Self::RotateCa { .. }
            | Self::FinishCaRotation { .. }
            | Self::RotateGossipKey { .. }
            | Self::AdvanceGossipKey { .. }
            | Self::UpdatePayload { .. }
            | Self::RemovePayload { .. } => None,
        }
    }
}

fn fit_statuses(statuses: &mut [(TaskId, TaskStatus)], level: Level) {
    for (_, status) in statuses {
        status.unhealthy &= level >= Level(2);
        if !level.has_rebalancing() {
            status.writes_volume = None;
        }
        status.cause = status.cause.filter(|cause| level.has_cause(*cause));
        status.portable_sources.retain(|_| level.has_homes());
        if !level.limits_bandwidth() {
            status.bandwidth = None;
        }
    }
}

fn service(spec: &ServiceSpec) -> Option<Requirement> {
    let ServiceSpec {
        name: _,
        labels: _,
        mode,
        task: task_spec,
        networks: _,
        endpoint_mode: _,
        ports,
        update,
        rollback,
        raw: _,
    } = spec;
    let job = mode.is_job().then_some(Requirement(Level(2), "a job"));
    let deadline = update.deadline.or(rollback.deadline);
    let deadline = deadline.map(|_| Requirement(Level(2), "a progress deadline"));

    let all = [task(task_spec), job, deadline, service_labels(spec), sctp(ports)];
    all.into_iter().flatten().max()
}

/// `Command::check` enforces the other needs of labels. Unlike this function it can read the store,
/// so it can allow labels that the service already had under an older release.
fn service_labels(spec: &ServiceSpec) -> Option<Requirement> {
    let requirements = labels::TABLE.iter().filter_map(|label| match label.level {
        Needs::Managers { level, feature, is_used } if is_used(spec) => {
            Some(Requirement(Level(level), feature))
        }
        _ => None,
    });
    requirements.max()
}

pub(crate) fn uses_sctp(ports: &[PortSpec]) -> bool {
    ports.iter().any(|port| port.protocol == Protocol::Sctp)
}

fn sctp(ports: &[PortSpec]) -> Option<Requirement> {
    uses_sctp(ports).then_some(Requirement(Level(3), "an SCTP port"))
}

fn attachment(spec: &AttachmentSpec) -> Option<Requirement> {
    let address6 = spec.interfaces.iter().any(|interface| interface.address6.is_some());
    let address6 = address6.then_some(Requirement(Level(3), "an IPv6 address"));
    let places =
        spec.bindings().needs_support().then_some(Requirement(Level(3), "a port's hostIP"));
    Some(Requirement(Level(2), "an attachment")).max(address6).max(places).max(sctp(&spec.ports()))
}

/// The feature level that a task's spec requires, both of the managers and of the node that runs
/// the task.
fn task(spec: &TaskSpec) -> Option<Requirement> {
    let TaskSpec {
        image,
        runtime,
        command: _,
        args: _,
        env: _,
        dir: _,
        hostname: _,
        labels: _,
        stop_signal: _,
        stop_grace_period: _,
        restart: _,
        constraints,
        force_update: _,
        dns: _,
        resources,
        spread: _,
        max_per_node: _,
        platforms,
        container: settings,
        host_ports,
        host_network,
    } = spec;
    let generic = !resources.reserved.generic.is_empty();
    let generic = generic.then_some(Requirement(Level(2), "--generic-resource"));
    let container = *runtime == Runtime::Oci || !platforms.is_empty() || !settings.is_default();
    let container = container.then_some(Requirement(Level(2), "a container"));
    let templates = settings.templates.then_some(Requirement(Level(2), "a template (`{{…}}`)"));
    let constraint = constraints.iter().filter_map(constraint).max();
    let sctp = sctp(host_ports);
    let ranges = (host_ports.len() > 1024)
        .then_some(Requirement(Level(4), "more than 1,024 ports with mode=host"));
    let host_ports =
        (!host_ports.is_empty()).then_some(Requirement(Level(2), "--publish mode=host"));
    let host_network = host_network.then_some(Requirement(Level(2), "--network host"));
    // Referring to an image by its id needs level 3. Count it as an id only if it starts with
    // `sha256:`. Bare hex digits, such as a commit hash, are also a valid image name, and nodes of
    // older releases may already run an image with such a name.
    let is_id = matches!(ImageId::parse(image), Some(ImageId::Prefixed(_)));
    let by_id = *runtime == Runtime::Oci && is_id;
    let by_id = by_id.then_some(Requirement(Level(3), "an image's id in place of its name"));
    let node_names = !settings.node_names.is_empty();
    let node_names = node_names.then_some(Requirement(Level(3), "--host NAME:host-gateway"));
    let access = !settings.host_access.is_default();
    let access = access.then_some(Requirement(Level(3), "--privileged or --device"));
    let api = settings.reads_api.then_some(Requirement(Level(3), "the label mesh.api"));
    let plain = (!settings.plain_volumes.is_empty())
        .then_some(Requirement(Level(3), "a deployer's volume"));
    let loose = settings.has_loose_rp_filter().then_some(Requirement(Level(4), "rp_filter=2"));
    let compress = settings.log.as_ref().filter(|log| log.compresses());
    let compress = compress.map(|_| Requirement(Level(4), "the log option compress=true"));
    let needs =
        [container, by_id, node_names, generic, templates, constraint, host_ports, host_network];
    let shared = settings.shared_image.then_some(SHARED_IMAGE);
    needs
        .into_iter()
        .chain([sctp, access, api, plain, loose, compress, ranges, shared])
        .flatten()
        .max()
}

fn constraint(constraint: &Constraint) -> Option<Requirement> {
    match constraint.key {
        ConstraintKey::Id
        | ConstraintKey::Hostname
        | ConstraintKey::Role
        | ConstraintKey::Label(_) => None,
        ConstraintKey::Ip => Some(Requirement(Level(2), "constraint `node.ip`")),
        ConstraintKey::Os => Some(Requirement(Level(2), "constraint `node.platform.os`")),
        ConstraintKey::Architecture => {
            Some(Requirement(Level(2), "constraint `node.platform.arch`"))
        }
        ConstraintKey::EngineLabel(_) => Some(Requirement(Level(2), "constraint `engine.labels`")),
    }
}

fn network(spec: &NetworkSpec) -> Option<Requirement> {
    let NetworkSpec {
        name: _,
        labels: _,
        subnet: _,
        gateway: _,
        ip_range: _,
        ipv6,
        aux_addresses,
        mtu: _,
        attachable: _,
        internal: _,
        ingress: _,
        encrypted: _,
        options: _,
    } = spec;
    let aux_addresses =
        (!aux_addresses.is_empty()).then_some(Requirement(Level(2), "--aux-address"));
    aux_addresses.max(ipv6.map(|_| Requirement(Level(3), "--ipv6")))
}

fn node(spec: &NodeSpec) -> Option<Requirement> {
    let NodeSpec { name: _, labels: _, role: _, availability: _ } = spec;
    None
}

fn cluster(spec: &ClusterSpec) -> Option<Requirement> {
    let ClusterSpec {
        labels: _,
        address_pools: _,
        subnet_len: _,
        data_path_port: _,
        task_history: _,
        certificate_secs: _,
        reschedule_after_secs: _,
        encryption: _,
        external_cas,
        // `inert` holds the Swarm settings that have no effect in mesh. They require no feature
        // level, because `Command::fit` clears them if the managers are too old.
        inert: _,
        gateway_range,
        publish_ipv6,
    } = spec;
    let external_cas = (!external_cas.is_empty()).then_some(Requirement(Level(2), "--external-ca"));
    let publish_ipv6 = publish_ipv6.then_some(Requirement(Level(3), "--publish-ipv6"));
    external_cas
        .max(gateway_range.map(|_| Requirement(Level(3), "--gateway-range")))
        .max(publish_ipv6)
}

impl NodeDescription {
    /// Removes the fields that were introduced after level `to`.
    fn downgrade(&mut self, to: Level) {
        let Self {
            hostname: _,
            architecture: _,
            os: _,
            engine_version: _,
            nano_cpus: _,
            memory_bytes: _,
            host_routes: _,
            extra_routes,
            dns_servers,
            gateway_range,
            keys: _,
            esp_port: _,
            // Only a cluster that began at level 4 or later admits nodes with another port.
            gossip_port: _,
            level,
            runtimes,
            engine_labels,
            held_ports,
            generic,
            unsealed,
            advice,
            ipvs_netns,
            warnings,
            nat,
            ipv6,
            joining,
            conflict,
            copied,
            allowed_access,
            held_addresses,
            lingering_addresses,
            eligible_addresses,
            foreign_addresses,
            zone,
            shared_images,
            slow_exits,
        } = self;
        if to < Level(5) {
            slow_exits.clear();
        }
        if !to.keeps_shared_images() {
            shared_images.clear();
        }
        if to < Level(5) {
            zone.without_carrier.clear();
            zone.obstructed.clear();
        }
        if !to.has_zone() {
            *zone = Default::default();
        }
        if !to.awaits_address_release() {
            lingering_addresses.clear();
            eligible_addresses.clear();
        }
        if !to.has_floating_addresses() {
            *held_addresses = Default::default();
            *foreign_addresses = Default::default();
        }
        if to < Level(2) {
            *level = Default::default();
            *runtimes = Default::default();
            *engine_labels = Default::default();
            *held_ports = Default::default();
            *generic = Default::default();
            *unsealed = Default::default();
            *advice = Default::default();
            *ipvs_netns = None;
            warnings.clear();
        }
        if to < Level(3) {
            extra_routes.clear();
            dns_servers.clear();
            *allowed_access = Default::default();
            *gateway_range = Default::default();
            *nat = Default::default();
            *ipv6 = Default::default();
            *joining = Default::default();
            *conflict = Default::default();
            *copied = Default::default();
        }
    }

    /// Returns this node description without the fields that were introduced after the feature
    /// level `level`.
    #[must_use]
    pub fn at(mut self, level: Level) -> Self {
        self.downgrade(level);
        self
    }
}

impl NodeStatus {
    /// Removes the fields and values that were introduced after level `to`.
    fn downgrade(&mut self, to: Level) {
        let Self { state, message: _, lost: _, silent, since_ms } = self;
        if to < Level(2) {
            // A leader of release 1 would leave a node `Disconnected` forever, so store `Down`
            // instead.
            if *state == NodeState::Disconnected {
                *state = NodeState::Down;
            }
            *silent = Default::default();
            *since_ms = Default::default();
        }
    }

    /// Returns this node status without the fields and values that were introduced after the
    /// feature level `level`.
    #[must_use]
    pub fn at(mut self, level: Level) -> Self {
        self.downgrade(level);
        self
    }
}

impl Node {
    /// Whether the node's meshd understands every feature that a task uses.
    #[must_use]
    pub fn understands(&self, spec: &TaskSpec) -> bool {
        task(spec).is_none_or(|Requirement(level, _)| level <= self.description.level)
    }
}

#[cfg(test)]
#[path = "level_tests.rs"]
mod tests;

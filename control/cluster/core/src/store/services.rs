//! Services. VIPs and published ports are leased in the transaction that writes the service.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::IpAddr,
};

use mesh_types::{
    NetworkId, Protocol, Revision, ServiceId, TaskId,
    record::NodeRecord,
    spec::{EndpointMode, PortSpec, ServiceMode, ServiceSpec},
    task::TaskState,
};

use super::{
    ApplyContext, Family, LEASED_PORTS, MORE_LEASED_PORTS, Store, every_node::publishes_sctp,
    names, table::PortKey,
};
use crate::{
    command::{Outcome, Rejection},
    level::Level,
    model::{Holder, JobRun, NodeDescription, Service, UpdateState, UpdateStatus},
    policy::{enforced_on, opened_since},
};

/// Whether a spec's port binding label and its network policy labels are applied or ignored: see
/// [`Service::binds`] and [`Service::has_policy`].
#[derive(Clone, Copy)]
struct InEffect {
    bindings: bool,
    policy: bool,
}

impl Store {
    fn in_effect(&self, spec: &ServiceSpec, old: Option<&Service>) -> InEffect {
        InEffect { bindings: self.will_bind(spec, old), policy: self.will_have_policy(spec, old) }
    }

    pub(super) fn create_service(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        spec: &ServiceSpec,
    ) -> Result<Outcome, Rejection> {
        names::check(&spec.name)?;
        if self.services.contains_key(&id) {
            return Err(Rejection::Exists(format!("service with id {id} already exists")));
        }
        if self.services.named(&spec.name).is_some() {
            return Err(Rejection::Exists(format!(
                "name conflicts with an existing object: service {} already exists",
                spec.name
            )));
        }
        let in_effect = self.in_effect(spec, None);
        self.check_spec(spec)?;
        self.check_nodes(spec, in_effect, None)?;
        let ports = self.choose_ports(id, spec, &[])?;
        let vips = self.choose_vips(spec, &[])?;
        self.move_vips(at, id, &[], &vips);
        let mut service = Service {
            id,
            meta: at.new_meta(),
            spec: spec.clone(),
            spec_version: at.revision,
            previous_spec: None,
            vips,
            ports,
            removing: false,
            update: None,
            update_failures: Vec::new(),
            job: JobRun::first(spec, at.now_ms),
            gateway_as_eth0: self.level.renames_gateways(),
            binds: in_effect.bindings,
            previous_binds: false,
            has_policy: in_effect.policy,
            previous_has_policy: false,
            opened_by_rollback: Vec::new(),
            autoscaling: None,
        };
        service.adopt_autoscaling(self.level, spec.mode);
        self.services.insert(id, service);
        Ok(Outcome::Warnings(Vec::new()))
    }

    pub(super) fn update_service(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        version: Revision,
        spec: &ServiceSpec,
    ) -> Result<Outcome, Rejection> {
        let old = self.services.get(&id).ok_or_else(|| not_found(id))?;
        if !old.is_current(version) {
            return Err(Rejection::OutOfSequence);
        }
        if old.spec.name != spec.name {
            return Err(Rejection::Precondition("renaming services is not supported".into()));
        }
        if std::mem::discriminant(&old.spec.mode) != std::mem::discriminant(&spec.mode) {
            return Err(Rejection::Precondition("service mode change is not allowed".into()));
        }
        let in_effect = self.in_effect(spec, Some(old));
        let requested = Some(spec.mode).filter(|mode| *mode != old.spec.mode);
        self.replace_spec(at, id, spec, in_effect)?;
        let warning = requested.and_then(|mode| self.services.get(&id)?.override_warning(mode));
        Ok(Outcome::Warnings(Vec::from_iter(warning)))
    }

    /// Replaces a service's spec. Tasks that become out of date are replaced according to the
    /// update policy. A paused update resumes even if no task becomes out of date.
    fn replace_spec(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        spec: &ServiceSpec,
        in_effect: InEffect,
    ) -> Result<(), Rejection> {
        let old = self.services.get(&id).ok_or_else(|| not_found(id))?;
        self.check_spec(spec)?;
        self.check_nodes(spec, in_effect, Some(old))?;
        let ports = self.choose_ports(id, spec, &old.ports)?;
        let vips = self.choose_vips(spec, &old.vips)?;
        // Tasks must be replaced if their task spec or their interfaces change. The interfaces
        // depend on the networks, and on whether the service publishes any port.
        let outdated = old.spec.task != spec.task
            || old.spec.networks != spec.networks
            || old.ports.is_empty() != ports.is_empty();
        let run = old.job.map(|run| run.after_update((&old.spec, spec), outdated, at.now_ms));
        let new_run = run.zip(old.job).is_some_and(|(new, old)| new.iteration != old.iteration);
        let held = old.vips.clone();
        self.move_vips(at, id, &held, &vips);
        self.copy_bindings_to_tasks(at, id, &spec.task.host_ports);
        if let Some(mut service) = self.services.remove(&id) {
            let previous = std::mem::replace(&mut service.spec, spec.clone());
            service.adopt_autoscaling(self.level, previous.mode);
            service.previous_spec = Some(Box::new(previous));
            service.previous_binds = std::mem::replace(&mut service.binds, in_effect.bindings);
            service.previous_has_policy =
                std::mem::replace(&mut service.has_policy, in_effect.policy);
            service.opened_by_rollback.clear();
            service.vips = vips;
            service.ports = ports;
            service.job = run;
            if outdated || new_run {
                service.spec_version = at.revision;
            }
            let next = match service.update.as_ref().map(|update| update.state) {
                Some(UpdateState::Paused) => Some(UpdateState::Updating),
                Some(UpdateState::RollbackPaused) if !outdated => {
                    Some(UpdateState::RollbackStarted)
                }
                _ => outdated.then_some(UpdateState::Updating),
            };
            match (next, service.update.as_ref().and_then(|update| update.completed_ms)) {
                (Some(state), _) => service.begin(at, state, "update in progress".into()),
                // This change starts no update. Clear the status of the earlier, completed update,
                // or a waiting client would take it for the result of this change.
                (None, Some(_)) => service.update = None,
                (None, None) => {}
            }
            at.touch(&mut service.meta);
            self.services.insert(id, service);
        }
        Ok(())
    }

    /// See [`crate::command::TaskChange::RunJob`].
    pub(super) fn run_job(&mut self, at: ApplyContext, id: ServiceId, version: Revision) {
        if let Some(service) = self.services.get_mut(&id)
            && let Some(run) = service.job.filter(|_| service.meta.version == version)
        {
            service.job = Some(run.next(at.now_ms));
            service.spec_version = at.revision;
            at.touch(&mut service.meta);
        }
    }

    /// Applies the leader's decision about an update: see [`crate::command::TaskChange::Update`].
    pub(super) fn advance_update(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        spec_version: Revision,
        state: UpdateState,
        message: &str,
    ) {
        let Some(service) = self.services.get_mut(&id) else { return };
        if service.spec_version != spec_version || service.active_rollout().is_none() {
            return;
        }
        if state != UpdateState::RollbackStarted {
            service.conclude(at, state, message.to_owned());
            return;
        }
        let networks = service.spec.networks.clone();
        let enforced = enforced_on(self, id, &networks);
        let done = self.roll_back(at, id, message);
        let opened = opened_since(self, id, &enforced);
        let Some(service) = self.services.get_mut(&id) else { return };
        match done {
            // The spec that failed must not become the target of a later rollback.
            Ok(()) => {
                service.previous_spec = None;
                (service.previous_binds, service.previous_has_policy) = (false, false);
                service.opened_by_rollback = opened;
            }
            Err(refusal) => {
                let message = format!("update paused, could not be rolled back: {refusal}");
                service.conclude(at, UpdateState::Paused, message);
            }
        }
    }

    /// A rollback that the user requested. As in Swarm, the two specs are swapped, so a second
    /// rollback undoes the first.
    pub(super) fn roll_back_service(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        version: Revision,
    ) -> Result<Outcome, Rejection> {
        let service = self.services.get(&id).ok_or_else(|| not_found(id))?;
        if !service.is_current(version) {
            return Err(Rejection::OutOfSequence);
        }
        self.roll_back(at, id, "manually requested rollback")?;
        Ok(Outcome::Warnings(Vec::new()))
    }

    /// Restores the previous spec, using its rollback policy.
    ///
    /// If an automatic rollback fails, the rejection's text is stored in the update's status. So do
    /// not reword the rejections of [`Self::replace_spec`]: managers of different releases would
    /// store different texts, and their stores would diverge.
    fn roll_back(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        message: &str,
    ) -> Result<(), Rejection> {
        let service = self.services.get(&id).ok_or_else(|| not_found(id))?;
        let previous = service.previous_spec.clone().ok_or_else(|| {
            Rejection::Precondition(format!(
                "service {} does not have a previous spec",
                service.spec.name
            ))
        })?;
        let in_effect =
            InEffect { bindings: service.previous_binds, policy: service.previous_has_policy };
        self.replace_spec(at, id, &previous, in_effect)?;
        if let Some(service) = self.services.get_mut(&id) {
            service.begin(at, UpdateState::RollbackStarted, message.to_owned());
        }
        Ok(())
    }

    /// As in Swarm, the service, its VIPs and its ports are removed at once. Its tasks stay, with
    /// the desired state `Remove`, until their nodes report that they have ended.
    pub(super) fn remove_service(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
    ) -> Result<Outcome, Rejection> {
        self.copy_bindings_to_tasks(at, id, &[]);
        let service = self.services.remove(&id).ok_or_else(|| not_found(id))?;
        self.move_vips(at, id, &service.vips, &[]);
        let tasks: Vec<TaskId> = self.tasks.of(id).map(|task| task.id).collect();
        for task in tasks {
            self.desire(at, task, TaskState::Remove);
            // The service can no longer be reached by name, so the task need not drain.
            self.release(at, task);
            self.delete_task(task);
        }
        self.rebalances.remove(&id);
        self.retain_removed_service(service);
        Ok(Outcome::Done)
    }

    fn check_spec(&self, spec: &ServiceSpec) -> Result<(), Rejection> {
        let mut seen = BTreeSet::new();
        for attachment in &spec.networks {
            let id = attachment.network;
            let network = self
                .networks
                .get(&id)
                .ok_or_else(|| Rejection::NotFound(format!("network {id} not found")))?;
            if network.spec.ingress {
                return Err(Rejection::Invalid(format!(
                    "Service cannot be explicitly attached to the ingress network \"{}\"",
                    network.spec.name
                )));
            }
            if !seen.insert(id) {
                return Err(Rejection::Invalid(format!(
                    "network {} is given twice",
                    network.spec.name
                )));
            }
        }
        self.check_secret_refs(&spec.task.container.payloads)?;
        // Interfaces are named `eth0`, `eth1` and so on, and the index must fit in one byte.
        if spec.networks.len() > 128 {
            return Err(Rejection::Invalid("a service joins at most 128 networks".into()));
        }
        if let ServiceMode::Replicated { replicas }
        | ServiceMode::ReplicatedJob { completions: replicas, .. } = spec.mode
            && replicas > MAX_REPLICAS
        {
            return Err(Rejection::Invalid(format!(
                "{replicas} replicas are too many: at most {MAX_REPLICAS}"
            )));
        }
        if spec.endpoint_mode == EndpointMode::Dnsrr && !spec.ports.is_empty() {
            return Err(Rejection::Invalid(
                "EndpointSpec: port published with ingress mode can't be used with dnsrr mode"
                    .into(),
            ));
        }
        if spec.ports.iter().any(|port| port.target == 0) {
            return Err(Rejection::Invalid("EndpointSpec: target port must not be 0".into()));
        }
        if !spec.ports.is_empty() && self.ingress().is_none() {
            return Err(Rejection::Precondition(
                "service needs ingress network, but no ingress network is present".into(),
            ));
        }
        Ok(())
    }

    /// Checks that every node supports the features that `spec` uses and the `old` service did not.
    fn check_nodes(
        &self,
        spec: &ServiceSpec,
        in_effect: InEffect,
        old: Option<&Service>,
    ) -> Result<(), Rejection> {
        if publishes_sctp(spec) && old.is_none_or(|old| !publishes_sctp(&old.spec)) {
            self.check_sctp()?;
        }
        if in_effect.policy {
            self.check_policy(spec, old)?;
        }
        self.check_bindings(spec, in_effect.bindings, old)
    }

    /// The published ports, with unspecified port numbers chosen. Previously leased numbers are
    /// kept.
    fn choose_ports(
        &self,
        id: ServiceId,
        spec: &ServiceSpec,
        old: &[PortSpec],
    ) -> Result<Vec<PortSpec>, Rejection> {
        self.check_host_ports(id, spec)?;
        if spec.ports.is_empty() {
            return Ok(Vec::new());
        }
        let before: BTreeSet<_> = old.iter().map(PortSpec::key).collect();
        let mut ports = spec.ports.clone();
        let mut own = BTreeSet::new();
        let other_owner = |key: PortKey| {
            let owner = self.services.with_port(key).find(|service| service.id != id);
            owner.or_else(|| self.other_host_port_holder(id, key))
        };
        for port in ports.iter().filter(|port| port.published != 0) {
            let key = (port.protocol, port.published);
            // A node that joined later may use an already published port for mesh itself, for
            // example as its ESP port. That conflict must not block updates that keep the port.
            // While a manager may still run release 1, such an update is rejected, as that release
            // does.
            let is_unchanged = self.level > Level::FIRST && before.contains(&key);
            if let Some(purpose) = reserved(self, key).filter(|_| !is_unchanged) {
                return Err(Rejection::Invalid(format!(
                    "port '{}/{}' is used by mesh itself for {purpose} and cannot be published",
                    port.published, port.protocol
                )));
            }
            self.check_not_on_mesh(id, key)?;
            self.check_not_attached(key)?;
            if let Some(owner) = other_owner(key).filter(|_| !is_unchanged) {
                return Err(Rejection::Invalid(format!(
                    "port '{}' is already in use by service '{}' ({}) as a host-published port",
                    port.published, owner.spec.name, owner.id
                )));
            }
            if !own.insert(key) {
                return Err(Rejection::Invalid(format!(
                    "EndpointSpec: duplicate published ports provided: {}/{}",
                    port.published, port.protocol
                )));
            }
        }
        own.extend(spec.task.host_ports.iter().map(PortSpec::key));
        let requested_before = self.services.get(&id).map_or(&[][..], |old| &old.spec.ports);
        let mut leased_before = leased_by_target(old, requested_before);
        let more = (self.level >= Level::from(3)).then_some(MORE_LEASED_PORTS);
        let lowest = *more.as_ref().unwrap_or(&LEASED_PORTS).start();
        // A service may ask for thousands of ports, so each search for a free number continues
        // where the previous search ended. The numbers that it skipped are still taken.
        let mut unused = BTreeMap::new();
        for port in ports.iter_mut().filter(|port| port.published == 0) {
            let protocol = port.protocol;
            let is_free = |key: PortKey| {
                let attached = self.attachments.with_port(key).next().is_some();
                !own.contains(&key) && other_owner(key).is_none() && !attached
            };
            let previous = leased_before.get_mut(&(protocol, port.target)).and_then(|numbers| {
                std::iter::from_fn(|| numbers.pop_front())
                    .find(|number| is_free((protocol, *number)))
            });
            // Managers of releases before feature level 3 do not skip the ports that mesh itself
            // uses. All managers must choose the same port, so skip those ports only once the whole
            // cluster is at level 3.
            let is_usable = |key: PortKey| {
                is_free(key) && (self.level < Level::from(3) || reserved(self, key).is_none())
            };
            let numbers = unused.entry(protocol).or_insert_with(|| {
                let ranges = std::iter::once(LEASED_PORTS).chain(more.clone());
                ranges.flat_map(move |range| self.services.unused_ports(protocol, range, id))
            });
            let chosen = previous.or_else(|| numbers.find(|number| is_usable((protocol, *number))));
            port.published = chosen.ok_or_else(|| {
                Rejection::Exhausted(format!(
                    "no free {protocol} port is left in {lowest}-{}: publish one outside of it",
                    LEASED_PORTS.end()
                ))
            })?;
            own.insert(port.key());
        }
        Ok(ports)
    }

    /// Rejects a port that another service publishes on all nodes.
    pub(super) fn check_not_on_mesh(&self, id: ServiceId, key: PortKey) -> Result<(), Rejection> {
        let Some(owner) = self.mesh_owner(key, Some(id)) else { return Ok(()) };
        Err(Rejection::Invalid(format!(
            "port '{}' is already in use by service '{}' ({}) as an ingress port",
            key.1, owner.spec.name, owner.id
        )))
    }

    /// The service that publishes a port on all nodes.
    pub(super) fn mesh_owner(&self, key: PortKey, except: Option<ServiceId>) -> Option<&Service> {
        let mut owners = self.services.with_port(key).filter(|owner| Some(owner.id) != except);
        owners.find(|owner| owner.spec.task.host_ports.iter().all(|port| port.key() != key))
    }

    /// Chooses one VIP for each family of each network, keeping existing VIPs. The VIP on the
    /// ingress network exists only because clients list it with the published ports. No traffic is
    /// balanced by that address.
    fn choose_vips(
        &self,
        spec: &ServiceSpec,
        old: &[(NetworkId, IpAddr)],
    ) -> Result<Vec<(NetworkId, IpAddr)>, Rejection> {
        if spec.endpoint_mode == EndpointMode::Dnsrr {
            return Ok(Vec::new());
        }
        // Release 1 leases no VIP on the ingress network, so none is leased until all managers are
        // newer. Services from before that upgrade get the VIP at their next update.
        let published = !spec.ports.is_empty() && self.level > Level::FIRST;
        let ingress = self.ingress().filter(|_| published).map(|network| network.id);
        let joined = spec.networks.iter().map(|attachment| attachment.network);
        let mut vips = Vec::new();
        for id in joined.chain(ingress) {
            let network = self
                .networks
                .get(&id)
                .ok_or_else(|| Rejection::NotFound(format!("network {id} not found")))?;
            for family in network.families() {
                let held = old.iter().find(|(on, vip)| *on == id && Family::of(*vip) == family);
                match held.map(|(_, vip)| *vip).or_else(|| network.free_address(family)) {
                    Some(vip) => vips.push((id, vip)),
                    None if self.is_vip_optional(network) => {}
                    None => {
                        return Err(Rejection::Exhausted(format!(
                            "could not find an available IP while allocating VIP: {}",
                            network.exhausted_message(family)
                        )));
                    }
                }
            }
        }
        Ok(vips)
    }

    /// Releases the VIPs that are no longer needed, and leases the new ones.
    fn move_vips(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        old: &[(NetworkId, IpAddr)],
        new: &[(NetworkId, IpAddr)],
    ) {
        for (network, vip) in old.iter().filter(|held| !new.contains(held)) {
            if let Some(network) = self.networks.get_mut(network) {
                network.leases.remove(vip);
            }
        }
        for (network, vip) in new.iter().filter(|held| !old.contains(held)) {
            if let Some(network) = self.networks.get_mut(network) {
                network.lease(*vip, Holder::Vip(id));
            }
        }
        // Add subnets to nearly full networks only after all VIPs are leased. A network's count of
        // used addresses assumes that each lease holder already has an address of every family.
        for (network, _) in new {
            self.grow(at, *network);
        }
    }
}

impl Service {
    fn begin(&mut self, at: ApplyContext, state: UpdateState, message: String) {
        // A job has runs instead of rolling updates.
        if self.job.is_some() {
            return;
        }
        let started_ms = at.now_ms;
        self.update = Some(UpdateStatus { state, started_ms, completed_ms: None, message });
        self.update_failures.clear();
    }

    fn conclude(&mut self, at: ApplyContext, state: UpdateState, message: String) {
        let Some(update) = &mut self.update else { return };
        update.state = state;
        update.message = message;
        if matches!(state, UpdateState::Completed | UpdateState::RollbackCompleted) {
            update.completed_ms = Some(at.now_ms);
        }
        at.touch(&mut self.meta);
    }
}

/// The published port numbers that an updated service may reuse for ports whose spec gives no
/// number, keyed by protocol and target port. `old` holds the ports that the service published so
/// far, and `requested` the ports as its old spec listed them.
fn leased_by_target(old: &[PortSpec], requested: &[PortSpec]) -> BTreeMap<PortKey, VecDeque<u16>> {
    let requested: BTreeSet<&PortSpec> = requested.iter().collect();
    let mut leased: BTreeMap<PortKey, VecDeque<u16>> = BTreeMap::new();
    for port in old {
        if LEASED_PORTS.contains(&port.published) || !requested.contains(&port) {
            leased.entry((port.protocol, port.target)).or_default().push_back(port.published);
        }
    }
    leased
}

/// The most replicas of one service. Each replica is a task in the store, and more would swamp it.
pub(crate) const MAX_REPLICAS: u64 = 10_000;

/// The gossip port.
pub(super) const MEMBERSHIP_PORT: u16 = 7946;
/// The destination port of the UDP packets that travel encrypted inside ESP. Unencrypted packets
/// for this port are dropped.
pub(super) const ESP_INNER_PORT: u16 = 4790;

/// The port on which a node receives packets of encrypted networks. A node that reports no port may
/// still use the default port.
pub(super) fn esp_port(node: &NodeDescription) -> u16 {
    node.esp_port.unwrap_or(NodeRecord::ESP_PORT)
}

/// Names the part of mesh that uses a port on the nodes. Publishing that port would take its
/// traffic away, because the routing mesh sees packets before the host does.
pub(super) fn reserved(store: &Store, key: (Protocol, u16)) -> Option<&'static str> {
    let data = store.cluster.as_ref().map_or(4789, |cluster| cluster.spec.data_path_port);
    match key {
        (Protocol::Tcp, 2377) => Some("its managers"),
        // Release 1 reserves only port 2377 for managers, so other manager ports are reserved only
        // once all managers are newer.
        (Protocol::Tcp, port) if store.level > Level::FIRST && is_manager_port(store, port) => {
            Some("its managers")
        }
        (Protocol::Tcp | Protocol::Udp, MEMBERSHIP_PORT) => Some("membership"),
        (Protocol::Udp, port) if port == data => Some("its tunnels"),
        (Protocol::Udp, port) if port == ESP_INNER_PORT || is_esp_port(store, port) => {
            Some("encrypted networks")
        }
        _ => None,
    }
}

fn is_manager_port(store: &Store, port: u16) -> bool {
    store.nodes.values().any(|node| node.address.port() == port)
}

fn is_esp_port(store: &Store, port: u16) -> bool {
    store.nodes.values().any(|node| esp_port(&node.description) == port)
}

fn not_found(id: ServiceId) -> Rejection {
    Rejection::NotFound(format!("service {id} not found"))
}

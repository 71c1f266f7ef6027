//! Creates, updates, rolls back and removes services. Their [VIPs](super::vips) and
//! [published ports](super::ports) are leased in the same transaction.

use std::{collections::BTreeSet, net::IpAddr};

use mesh_types::{
    NetworkId, Revision, ServiceId, TaskId,
    bandwidth::Bandwidth,
    egress::Egress,
    spec::{EndpointMode, ServiceMode, ServiceSpec, VIP_LABEL},
    task::TaskState,
};

use super::{
    ApplyContext, MAX_REPLICAS, Store,
    bandwidth::{check_bandwidth, requested_bandwidth},
    bindings::bindings,
    names,
    replay::publishes_sctp,
    routes::Routes,
    vips::FixedVips,
};
use crate::{
    access::only_scales,
    command::{Outcome, Rejection},
    model::{Canary, JobRun, Service, UpdateState, UpdateStatus},
    policy::{enforced_on, opened_since},
};

/// Whether a spec adds the label `key` to a service, or changes its value.
pub(crate) fn sets_label(key: &str, spec: &ServiceSpec, old: Option<&Service>) -> bool {
    let label = spec.labels.get(key);
    label.is_some() && label != old.and_then(|old| old.spec.labels.get(key))
}

/// Which labels of a spec take effect. Labels for port bindings or network policy are ignored if
/// they were set under a release without the feature: see [`Service::binds`] and
/// [`Service::has_policy`].
#[derive(Clone, Copy)]
struct InEffect {
    bindings: bool,
    policy: bool,
    bandwidth: Bandwidth,
}

/// What the labels of a spec lease for its service.
struct Leases {
    vips: Vec<(NetworkId, IpAddr)>,
    floating: BTreeSet<IpAddr>,
    dns_names: BTreeSet<String>,
    routes: Routes,
    egress: Option<Egress>,
}

impl Store {
    fn in_effect(&self, spec: &ServiceSpec, old: Option<&Service>) -> InEffect {
        InEffect {
            bindings: self.will_bind(spec, old),
            policy: self.will_have_policy(spec, old),
            bandwidth: self.choose_bandwidth(spec, old),
        }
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
        let floating = self.choose_floating(spec, None)?;
        let dns_names = self.choose_dns_names(spec, None)?;
        let routes = self.choose_routes(spec, None)?;
        let egress = self.choose_egress(spec, None)?;
        self.check_egress(id, spec, egress.as_ref(), &floating)?;
        let bindings = bindings(spec, in_effect.bindings, &floating);
        let ports = self.choose_ports(id, (spec, &bindings), &[])?;
        let fixed = self.fixed_vips(spec, None).all()?.vips;
        let vips = self.choose_vips(spec, &fixed)?;
        self.move_vips(at, id, &[], &vips, &fixed);
        self.lease_floating(at, id, &spec.name, &floating);
        self.lease_dns_names(at, id, dns_names);
        self.lease_routes(at, id, &Routes::new(), &routes);
        self.lease_egress(id, egress.as_ref());
        let mut service = Service {
            id,
            meta: at.new_meta(),
            spec: spec.clone(),
            spec_version: at.revision,
            previous_spec: None,
            last_good_spec: None,
            vips,
            ports,
            floating,
            previous_floating: BTreeSet::new(),
            previous_has_dns_names: false,
            previous_has_routes: false,
            previous_labels: BTreeSet::new(),
            egress_since: egress.is_some().then_some(at.revision),
            egress_until: None,
            removing: false,
            update: None,
            update_failures: Vec::new(),
            job: JobRun::first(spec, at.now_ms),
            gateway_as_eth0: self.level.renames_gateways(),
            gateway_as_ethn: self.level.numbers_gateways(),
            bandwidth: in_effect.bandwidth,
            binds: in_effect.bindings,
            previous_binds: false,
            has_policy: in_effect.policy,
            previous_has_policy: false,
            opened_by_rollback: Vec::new(),
            autoscaling: None,
            private_aliases: self.private_aliases(spec, None),
            hostname_scope: self.hostname_scope(spec, None),
            abandoned: None,
            unselected: self.unselected(spec, None),
            confinements: self.confinements(spec, None),
            canary: None,
            failed_canary: None,
            failed_update: None,
            cut_connections_ms: None,
        };
        service.adopt_autoscaling(self.level, spec.mode);
        self.services.insert(id, service);
        Ok(Outcome::Warnings(self.unprotected_addresses(egress.as_ref(), None)))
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
        let ends_confinement = !old.confinements.is_empty()
            && self.deployers(spec).next().is_none()
            && !only_scales(&old.spec, spec);
        let fixed = self.fixed_vips(spec, Some(old));
        let fixed = if sets_label(VIP_LABEL, spec, Some(old)) { fixed.all()? } else { fixed };
        let leases = Leases {
            vips: fixed.vips,
            floating: self.choose_floating(spec, Some(old))?,
            dns_names: self.choose_dns_names(spec, Some(old))?,
            routes: self.choose_routes(spec, Some(old))?,
            egress: self.choose_egress(spec, Some(old))?,
        };
        let canary = self.next_canary(at, old, spec)?;
        if canary.is_some() {
            self.check_canary_egress(old, spec, leases.egress.as_ref())?;
        }
        self.check_switch(old, spec, leases.egress.as_ref())?;
        let unprotected = self.unprotected_addresses(leases.egress.as_ref(), Some(old));
        self.replace_spec(at, id, spec, in_effect, leases, canary)?;
        let released = self.services.get_mut(&id).filter(|_| ends_confinement).map(|service| {
            service.confinements.clear();
            format!(
                "service {} has no deployer, and is no longer confined, also after a rollback",
                spec.name
            )
        });
        let warning = requested.and_then(|mode| self.services.get(&id)?.override_warning(mode));
        let unmet = fixed.unmet.iter().map(Rejection::to_string).chain(unprotected);
        Ok(Outcome::Warnings(warning.into_iter().chain(released).chain(unmet).collect()))
    }

    /// Replaces a service's spec. Tasks that become out of date are replaced according to the
    /// update policy. A paused update resumes even if no task becomes out of date.
    fn replace_spec(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        spec: &ServiceSpec,
        in_effect: InEffect,
        Leases { vips: fixed, floating, dns_names, routes, egress }: Leases,
        canary: Option<Canary>,
    ) -> Result<(), Rejection> {
        let old = self.services.get(&id).ok_or_else(|| not_found(id))?;
        self.check_spec(spec)?;
        self.check_nodes(spec, in_effect, Some(old))?;
        self.check_egress(id, spec, egress.as_ref(), &floating)?;
        let bindings = bindings(spec, in_effect.bindings, &floating);
        let ports = self.choose_ports(id, (spec, &bindings), &old.ports)?;
        let vips = self.choose_vips(spec, &[&fixed[..], &old.vips].concat())?;
        let egress_since = self.egress_since(at, old, egress.as_ref());
        // Tasks must be replaced if their task spec or their interfaces change. The interfaces
        // depend on the networks, and on whether the service needs the ingress network. With other
        // outgoing addresses, only a new task shows that they work.
        let outdated = old.spec.task != spec.task
            || self.egress_outdates(old, egress.as_ref())
            || old.spec.networks != spec.networks
            || old.needs_ingress() != (!ports.is_empty() || egress.is_some());
        let run = old.job.map(|run| run.after_update((&old.spec, spec), outdated, at.now_ms));
        let new_run = run.zip(old.job).is_some_and(|(new, old)| new.iteration != old.iteration);
        let (held, private_aliases) = (old.vips.clone(), self.private_aliases(spec, Some(old)));
        let hostname_scope = self.hostname_scope(spec, Some(old));
        let unselected = self.unselected(spec, Some(old));
        let confinements = self.confinements(spec, Some(old));
        let last_good = self.last_good_after_change(old, at.now_ms);
        let failed_update = if outdated { None } else { self.failure_after_change(old, spec) };
        let old_routes = self.routes_of(old);
        let old_labels = self.labels_in_effect(old);

        self.lease_routes(at, id, &old_routes, &routes);
        if egress.is_some() {
            self.lease_egress(id, egress.as_ref());
        }
        self.move_vips(at, id, &held, &vips, &fixed);
        self.lease_floating(at, id, &spec.name, &floating);
        self.lease_dns_names(at, id, dns_names);
        self.copy_bindings_to_tasks(at, id, &spec.task.host_ports);
        if let Some(mut service) = self.services.remove(&id) {
            let previous = std::mem::replace(&mut service.spec, spec.clone());
            service.adopt_autoscaling(self.level, previous.mode);
            // While a canary runs, a rollback returns to the stable spec, at the current scale.
            if let Some(stable) =
                service.previous_spec.as_mut().filter(|_| service.canary.is_some())
            {
                stable.mode = service.spec.mode;
                if canary.is_some() && self.level.keeps_policy_past_canary() {
                    service.share_policy(&previous, in_effect.policy);
                }
            } else {
                service.last_good_spec = last_good;
                service.previous_spec = Some(Box::new(previous));
                service.remember_in_effect(&old_labels);
                service.previous_floating = std::mem::take(&mut service.floating);
            }
            (service.binds, service.has_policy) = (in_effect.bindings, in_effect.policy);
            service.bandwidth = in_effect.bandwidth;
            (service.canary, service.failed_canary) = (canary.or(service.canary), None);
            service.failed_update = failed_update;
            service.cut_connections_ms = None;
            service.opened_by_rollback.clear();
            (service.private_aliases, service.unselected) = (private_aliases, unselected);
            service.confinements = confinements;
            service.hostname_scope = hostname_scope;
            service.vips = vips;
            service.ports = ports;
            service.floating = floating;
            if service.egress_since.is_some() && egress_since.is_none() {
                service.egress_until = Some(at.revision);
            }
            service.egress_since = egress_since;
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
                // This change of the spec starts no rolling update. Clear the status of the last
                // completed update, or a waiting client would take it for the result of this
                // change.
                (None, Some(_)) => service.update = None,
                (None, None) => {}
            }
            if canary.is_some() {
                service.note_canary();
            }
            at.touch(&mut service.meta);
            self.services.insert(id, service);
        }
        self.end_unwanted_egress(id);
        if canary.is_none() {
            self.end_canary(at, id);
        }
        Ok(())
    }

    /// A change of scale says nothing about a failed update. Any other write, even of the same
    /// spec, accepts the version that runs.
    fn failure_after_change(&self, old: &Service, spec: &ServiceSpec) -> Option<String> {
        let reason = old.update_failure()?;
        let is_changed = old.spec.mode != spec.mode || old.spec.labels != spec.labels;
        let is_scaled = is_changed && only_scales(&old.spec, spec);

        (is_scaled && self.level.records_failed_updates()).then(|| reason.to_owned())
    }

    /// See [`crate::command::TaskChange::RunJob`].
    pub(super) fn run_job(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        version: Revision,
        overdue_since_ms: Option<u64>,
    ) {
        if let Some(service) = self.services.get_mut(&id)
            && let Some(run) = service.job.filter(|_| service.meta.version == version)
        {
            let run = run.next(at.now_ms);
            let skipped_ms = overdue_since_ms.map(|due_ms| (due_ms, at.now_ms)).or(run.skipped_ms);
            service.job = Some(JobRun { skipped_ms, ..run });
            if service.abandoned >= Some(service.spec_version) {
                service.abandoned = Some(at.revision);
            }
            service.spec_version = at.revision;
            at.touch(&mut service.meta);
        }
    }

    /// Moves a service's rolling update to the `state` that the leader has decided on, and starts a
    /// rollback if that state asks for one. See [`crate::command::TaskChange::Update`].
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
            self.settle_last_good(id, state, at.now_ms);
            return;
        }
        let failed_canary = service.canary.map(|_| message.to_owned());
        let networks = service.spec.networks.clone();
        let enforced = enforced_on(self, id, &networks);
        let done = self.roll_back(at, id, message);
        let opened = opened_since(self, id, &enforced);
        let Some(service) = self.services.get_mut(&id) else { return };
        match done {
            // The spec that failed must not become the target of a later rollback.
            Ok(_) => {
                (service.previous_spec, service.failed_canary) = (None, failed_canary);
                (service.previous_binds, service.previous_has_policy) = (false, false);
                service.previous_floating.clear();
                service.previous_labels.clear();
                service.opened_by_rollback = opened;
                if self.level.records_failed_updates() {
                    service.failed_update = Some(message.to_owned());
                }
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
        self.roll_back(at, id, "manually requested rollback").map(Outcome::Warnings)
    }

    /// Restores the previous spec, using its rollback policy. Returns warnings.
    ///
    /// If an automatic rollback fails, the rejection's text is stored in the update's status. So do
    /// not reword the rejections of [`Self::replace_spec`]: managers of different releases would
    /// store different texts, and their stores would diverge.
    fn roll_back(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        message: &str,
    ) -> Result<Vec<String>, Rejection> {
        let service = self.services.get(&id).ok_or_else(|| not_found(id))?;
        let previous = service.previous_spec.clone().ok_or_else(|| {
            Rejection::Precondition(format!(
                "service {} does not have a previous spec",
                service.spec.name
            ))
        })?;
        let active = service.without_ignored_labels(&previous);
        let in_effect = InEffect {
            bindings: service.previous_binds,
            policy: service.previous_has_policy,
            bandwidth: requested_bandwidth(&active),
        };
        // A lease that can no longer be had must not keep a bad release in place.
        let FixedVips { vips, mut unmet } = self.fixed_vips(&previous, Some(service));
        let (egress, unavailable) = self.restored_egress(&active)?;
        unmet.extend(unavailable);
        let (floating, lost) = self.restored_floating(&previous, service, egress.as_ref());
        unmet.extend(lost);
        let dns_names = self.choose_dns_names(&active, Some(service)).unwrap_or_else(|why| {
            unmet.push(why);
            self.dns_names_of(id)
        });
        let routes = self.choose_routes(&active, Some(service)).unwrap_or_else(|why| {
            unmet.push(why);
            let stays = |(on, _): &(_, _)| previous.networks.iter().any(|it| it.network == *on);
            self.routes_of(service).into_iter().filter(stays).collect()
        });
        let leases = Leases { vips, floating, dns_names, routes, egress };
        self.replace_spec(at, id, &previous, in_effect, leases, None)?;
        if let Some(service) = self.services.get_mut(&id) {
            service.begin(at, UpdateState::RollbackStarted, message.to_owned());
            // The restored spec may be the deployer's.
            service.abandoned = service.abandoned.map(|_| at.revision);
        }
        Ok(unmet.iter().map(Rejection::to_string).collect())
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
        self.move_vips(at, id, &service.vips, &[], &[]);
        self.lease_floating(at, id, &service.spec.name, &BTreeSet::new());
        self.lease_dns_names(at, id, BTreeSet::new());
        self.lease_routes(at, id, &self.routes_of(&service), &Routes::new());
        let tasks: Vec<TaskId> = self.tasks.of(id).map(|task| task.id).collect();
        for task in tasks {
            self.desire(at, task, TaskState::Remove);
            // The service can no longer be reached by name, so the task need not drain.
            self.release(at, task);
            self.delete_task(task);
        }
        self.rebalances.remove(&id);
        self.limit_homes();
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
        self.check_secret_refs(&spec.task.container.secrets)?;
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

    /// Checks that every node supports the features that `spec` adds to the `old` service.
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
        check_bandwidth(spec, in_effect.bandwidth)?;
        self.check_bindings(spec, in_effect.bindings, old)
    }
}

impl Service {
    pub(super) fn begin(&mut self, at: ApplyContext, state: UpdateState, message: String) {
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

pub(super) fn not_found(id: ServiceId) -> Rejection {
    Rejection::NotFound(format!("service {id} not found"))
}

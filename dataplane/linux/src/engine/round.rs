//! One reconciliation, called a *round*: observes the kernel, plans, applies the plan and reports
//! the changes.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Instant,
};

use mesh_dataplane::{Change, Desired, Hook, Key, NetnsId, Op, Options, plan};
use mesh_ebpf_abi::Counter;

pub use super::report::Report;
use super::{Engine, audit::Audit, blocking, inputs::Inputs, pace::Sample};
use crate::{
    apply::Apply,
    bpf::BpfPath,
    error::Failure,
    netns::Netns,
    observe::{Kernel, observe},
    publish::PublishOn,
    reserved_ports::ReserveOutcome,
    withdrawals::Patches,
};

/// A node has two map entries and a route, and so counts as several records.
const RECORDS_PER_NODE: usize = 4;

impl Engine {
    /// Whether a periodic reconciliation should run now.
    ///
    /// One is due as soon as the kernel has sent a change notification. BPF maps and pins are
    /// polled, with a pause of one second per 50 tasks, and a longer one while the node is
    /// [idle](Engine::sample_activity).
    #[must_use]
    pub fn is_round_due(&self) -> bool {
        let pause = self.pace.pause(self.tasks.leases.len(), self.records.nodes.len());
        self.tasks.cache.age() >= pause
            || self.tasks.cache.has_notifications()
            || self.is_migrating()
            || self.sweeper.withholds_address
            || self.audit.found_damage
            || self.policy.has_unused()
            || self.progress.wanted.as_ref().is_some_and(|(inputs, _)| {
                inputs.layer2.added != self.added_addresses()
                    || inputs.last_resorts != self.backends.due_last_resorts()
            })
    }

    /// Notes whether tasks' packets have arrived or the host's firewall has changed. Returns by
    /// what factor, from 1 to 8, periodic work may slow down.
    ///
    /// Call it every second to let [`Engine::is_round_due`] slow down on an idle node.
    pub fn sample_activity(&mut self) -> u32 {
        // Damage may drop every packet, which must not look like rest.
        let (_, passed) = self.packets();
        let drops = Counter::ALL.iter().filter(|counter| counter.is_drop());
        let packets =
            drops.map(|counter| self.bpf.counter(*counter)).fold(passed, u64::wrapping_add);
        let sample = Sample { packets, rules_generation: self.rules_generation() };

        self.pace.sample(Instant::now(), sample);
        self.pace.slowdown()
    }

    /// Whether another program has changed our nft tables, which the next round repairs. They are
    /// listed only if some rule of the host has changed.
    pub fn is_nft_damaged(&mut self) -> bool {
        self.nft.is_damaged()
    }

    pub(super) fn record_count(&self) -> usize {
        let records = &self.records;
        records.services.len() + records.endpoints.len() + RECORDS_PER_NODE * records.nodes.len()
    }

    /// Runs one full reconciliation: computes the desired state, observes the kernel and applies
    /// the difference.
    ///
    /// Blocks the calling thread for a few milliseconds of system calls, and for longer while
    /// [flows migrate](Engine::is_migrating).
    pub async fn round(&mut self) -> Report {
        self.bpf.invalidate_cache();
        self.progress.settled = false;
        self.ports.followed = None;

        let round = || {
            self.check_policies();
            let mut report = self.round_now();
            self.migrate(&mut report);
            self.audit = Audit::new();
            report
        };
        blocking(round).unwrap_or_else(Report::broken)
    }

    /// Reconciles the kernel after a change of the desired state, faster than [`Engine::round`].
    ///
    /// It compares against cached copies of the BPF maps, so it does not notice if another process
    /// has altered a map. On a node with many records, it plans only the entries of the services
    /// that have changed.
    pub async fn follow(&mut self) -> Report {
        blocking(|| self.round_now()).unwrap_or_else(Report::broken)
    }

    pub(super) fn round_now(&mut self) -> Report {
        let failed = self.nft.failed();
        let mut report = self.round_once();
        if self.detect_missing_nat6(&report) || self.nft.failed() != failed {
            self.round_again(&mut report);
        }
        // Newly published ports are now in the BPF maps, so host processes can no longer bind them.
        // But a process may have bound one since the last check. Such a process keeps its port, so
        // check again, and reconcile again if an owner has changed.
        if !self.ports.owners.pending().is_empty()
            && let Ok(underlay) = self.underlay()
            && self.ports.check_owners(&self.bpf, &underlay)
        {
            self.round_again(&mut report);
        }
        if self.balance(&mut report) {
            self.round_again(&mut report);
        }
        self.erase_orphaned_keys(&mut report);
        if let Some(message) = self.nft.list_error() {
            report.failures.push(Failure { key: None, message: message.to_owned() });
        }
        self.follow_floating_leases();
        self.sweep();
        self.maintain_throttle();

        if !report.applied.is_empty() || !report.is_converged() {
            self.pace.note_activity(Instant::now());
        }
        report
    }

    pub(super) fn round_again(&mut self, report: &mut Report) {
        let next = self.round_once();
        report.applied.extend(next.applied);
        report.healed += next.healed;
        report.policy_failures = next.policy_failures;
        (report.failures, report.gone) = (next.failures, next.gone);
    }

    fn round_once(&mut self) -> Report {
        self.host.forget_tables();
        let tasks = self.tasks.open();
        match self.inputs(&tasks) {
            Ok(inputs) => match self.progress.change_to(&inputs, self.record_count()) {
                Some((change, full)) => self.reconcile_change(inputs, change, full, tasks),
                None => {
                    let desired = self.progress.desired_from(inputs);
                    self.reconcile_now(desired, None, tasks)
                }
            },
            Err(message) => {
                let failures = vec![Failure { key: None, message }];
                Report { failures, gone: self.tasks.gone(&tasks), ..Report::default() }
            }
        }
    }

    pub(super) fn inputs(&mut self, tasks: &BTreeMap<NetnsId, Netns>) -> Result<Inputs, String> {
        let underlay = self.underlay()?;
        self.ports.follow(self.config.node, &self.records, &underlay);
        self.ports.check_owners(&self.bpf, &underlay);

        let mut peers = self.peers.clone();
        peers.holders.failed = self.nft.failed();
        peers.holders.links = self.exit_links().map_err(|error| error.to_string())?;

        Ok(Inputs {
            node: self.config.node,
            records: Arc::clone(&self.records),
            underlay,
            attachments: self.tasks.attachments(tasks),
            peers,
            ejected: self.backends.ejector.ejected(),
            last_resorts: self.backends.due_last_resorts(),
            encrypted_link: self.encryption.link.clone(),
            ports: Arc::clone(&self.ports.owners),
            ipvs_link: self.balancing.ipvs_link,
            layer2: self.layer2(),
            options: Options {
                vxlan_port: self.config.vxlan_port,
                awaited_vxlan_port: self.awaited_vxlan_port,
                esp_port: self.config.esp_port,
                // BPF programs from before an upgrade read the same `CONFIG` map until they are
                // replaced. Those with the old flow tables may write IPv4 outer headers even on an
                // IPv6 underlay, so let the VXLAN device encapsulate meanwhile.
                via_device: self.config.via_device
                    || (self.config.vtep.is_ipv6() && self.is_migrating()),
                copy_dscp: self.config.copy_dscp,
                encrypt_in_bpf: *self.bpf.path() == BpfPath::On,
                change_type: self.host.features.change_type,
                policy_routing: self.host.policy_routing.clone(),
                gateway_range: self.config.gateway_range,
            },
        })
    }

    fn reconcile_change(
        &mut self,
        inputs: Inputs,
        mut change: Change,
        mut full: Arc<Desired>,
        tasks: BTreeMap<NetnsId, Netns>,
    ) -> Report {
        // `wanted` and `last` share the `Arc` in `full`. Clear both, or `make_mut` would
        // copy the whole desired state.
        //
        // `wanted` also holds the previous input records, which may be slow to free. Binding
        // them to `_old` delays that until the kernel has been updated.
        let _old = self.progress.wanted.take().map(|(old, _)| old);
        self.progress.last = None;
        self.progress.changed = Some(BTreeSet::new());

        if !change.is_empty() {
            change.apply(Arc::make_mut(&mut full), &mut self.backends.tables);
            self.progress.patched = true;
        }
        change.reassign_forms(&full, &mut self.backends.tables);
        // `reconcile_now` compares the desired state with `last` to tell repairs from intended
        // changes. It will reconcile only the objects in `change`, so `last` must temporarily
        // hold the previous desired state of just those objects.
        self.progress.last = Some(Arc::new(change.before.clone()));
        let report = self.reconcile_now(Arc::clone(&full), Some(&change), tasks);
        self.progress.last = Some(Arc::clone(&full));
        self.progress.wanted = Some((inputs, full));
        report
    }

    /// Brings the kernel to `desired`, continuing past failures.
    pub async fn reconcile(&mut self, desired: &Desired) -> Report {
        let reconcile = || {
            self.check_policies();
            self.bpf.invalidate_cache();
            self.host.forget_tables();
            self.backends.own.follow_desired(desired);
            self.reconcile_now(Arc::new(desired.clone()), None, self.tasks.open())
        };
        blocking(reconcile).unwrap_or_else(Report::broken)
    }

    /// Brings the kernel to the desired state `full`. With a `change`, only the objects that it
    /// affects are reconciled.
    pub(super) fn reconcile_now(
        &mut self,
        full: Arc<Desired>,
        change: Option<&Change>,
        tasks: BTreeMap<NetnsId, Netns>,
    ) -> Report {
        let desired = change.map_or(&*full, |change| &change.after);
        self.progress.settled = false;
        let mut report = Report { gone: self.tasks.gone(&tasks), ..Report::default() };
        // Collects the kernel changes that are made outside the plan, such as pinning BPF maps
        // again. They are added to the report only if `observe` then succeeds in reading the
        // kernel's state.
        let mut changes = Vec::new();
        match self.bpf.restore_pins() {
            Ok(pins) => {
                report.healed += pins.len();
                changes.extend(pins.iter().map(|pin| format!("create pin {pin}")));
            }
            Err(error) => {
                let message = format!("cannot pin the maps: {error}");
                report.failures.push(Failure { key: None, message });
            }
        }
        let hooks = desired.objects.keys().filter_map(|key| match key {
            Key::Hook(hook) => Some(*hook),
            _ => None,
        });
        for (hook, message) in self.bpf.load_for(hooks) {
            // Only tasks with policy rules need the program `to_task`. If it fails to load, report
            // that for this hook alone, not as a failure of the whole reconciliation.
            let key = matches!(hook, Hook::ToTask(_)).then_some(Key::Hook(hook));
            report.failures.push(Failure { key, message });
        }
        // Prevent the host's processes from binding published ports. If ports are published on the
        // uplink only, allow it, because a process can still serve the same port on other
        // interfaces.
        if !desired.objects.is_empty() && self.config.publish_on != PublishOn::Uplink {
            let guarded = self.bpf.guard_ports();
            self.ports.unguarded = guarded.as_ref().err().map(ToString::to_string);
            let guards = guarded.unwrap_or_default();
            let repairs = self.progress.last.is_some() && !self.bpf.swapping;
            report.healed += if repairs { guards.len() } else { 0 };
            changes.extend(guards);
        }
        let reserved = self.ports.reserve(self.progress.last.as_ref(), &full, change);
        changes.extend(
            (reserved != ReserveOutcome::Unchanged).then(|| "change the reserved ports".to_owned()),
        );
        report.healed +=
            usize::from(reserved == ReserveOutcome::Repaired && self.progress.last.is_some());
        let host = self.host();
        let kernel = Kernel {
            node_netns: &self.node_netns,
            socket: &mut self.socket,
            bpf: &self.bpf,
            nft: &mut self.nft,
            task_cache: &mut self.tasks.cache,
        };
        let round = host.and_then(|host| observe(kernel, &host, tasks, desired, change));
        let mut round = match round {
            Ok(round) => round,
            Err(error) => {
                let message = format!("cannot observe the kernel: {error}");
                report.failures.push(Failure { key: None, message });
                return report;
            }
        };
        report.applied = changes;
        let slots = self.bpf.maglev.slots();
        let slot = |at: usize| slots.get(at).map(|slot| slot.load(Ordering::Relaxed));
        let was_cramped = self.backends.tables.is_cramped();
        let plan = match change {
            Some(change) => change.plan(&mut self.backends.tables, &round.observed, slot),
            None => plan(desired, &mut self.backends.tables, &round.observed),
        };
        for refusal in &plan.refusals {
            report.failures.push(Failure { key: None, message: refusal.to_string() });
        }
        self.install_policies(&full, &mut report);
        self.sweeper.note(&plan.ops, &full);
        self.flow_scan.note(&plan.ops, &full);
        report.failures.extend(self.backends.own.write(&self.bpf.own_backends));
        let mut apply = Apply {
            node_netns: &self.node_netns,
            socket: &mut self.socket,
            bpf: &self.bpf,
            nft: &mut self.nft,
            round: &mut round,
        };
        let done = apply.apply_all(&plan.ops, &mut report.failures);
        self.bpf.forget_loads(&plan.ops);
        self.tasks.forget_changed(&plan.ops);
        self.nft.remove_unwanted_backups(&full);
        self.group_links(&full, &round, &mut report);
        self.limit_bandwidth(&full, &round.tasks, &mut report);
        // An upgrade's migration of flows to the new tables must wait until no hook runs its old
        // BPF program. A hook still does if the operation to replace or remove that program failed.
        // A failure at a hook that had no program does not matter.
        let keeps_old = |op: &Op| {
            let had_program = !matches!(op, Op::Put { old: None, .. });
            matches!(op.key(), Key::Hook(_)) && had_program && !done.contains(op.key())
        };
        if self.is_migrating() && !plan.ops.iter().any(keeps_old) {
            self.bpf.note_hooks_replaced();
        }
        if report.is_converged() {
            match self.bpf.remove_other_versions() {
                Ok(pins) => report.applied.extend(pins.iter().map(|pin| format!("delete {pin}"))),
                Err(error) => {
                    let message = format!("cannot remove the maps of another release: {error}");
                    report.failures.push(Failure { key: None, message });
                }
            }
        }
        self.record_applied(&plan.ops, &done, desired, was_cramped, &mut report);
        self.progress.replaces_patches = false;
        self.retire_policies(&plan.ops, &done, &mut report);
        let at_hook = |failure: &Failure| matches!(failure.key, Some(Key::Hook(_)));
        self.bpf.swapping &= report.failures.iter().any(at_hook);
        self.progress.count_repairs(report.healed);
        self.progress.settled = report.is_converged();
        self.progress.last = Some(full);
        report
    }

    /// Adds the applied operations to the report, and counts those that repaired outside damage to
    /// the kernel's state.
    ///
    /// `were_cramped` means that the previous plan found no room in the map `MAGLEV` for some
    /// backend table. Writes to the services' map entries then only finish that plan's work, so
    /// they do not count as repairs.
    fn record_applied(
        &self,
        ops: &[Op],
        done: &[Key],
        desired: &Desired,
        were_cramped: bool,
        report: &mut Report,
    ) {
        let done: BTreeSet<&Key> = done.iter().collect();
        let last = self.progress.last.as_deref();
        let only_grew = LazyCell::new(|| {
            let stays = |key: &Key| desired.objects.contains_key(key);
            last.is_some_and(|it| it.services == desired.services && it.objects.keys().all(stays))
        });
        // If the previous reconciliation already wanted the same state for an object, something
        // else must have changed the object since. The operation then counts as a repair.
        let was_wanted = |key: &Key| match (
            last.and_then(|last| last.objects.get(key)),
            desired.objects.get(key),
        ) {
            (Some(before), Some(now)) => before == now,
            // The key is in neither the previous nor the current `Desired::objects`, so there is
            // nothing to compare. It may be a service's map entry, a stray copy of one of our
            // objects, or a leftover of an ended task. Count the operation as a repair only if
            // nothing else explains it: no service has changed, no desired object was removed, and
            // the previous plan had room for all backend tables.
            (None, None) => !were_cramped && *only_grew,
            _ => false,
        };
        let has_patches = self.progress.replaces_patches || self.bpf.patches.are_pending();
        for op in ops.iter().filter(|op| done.contains(op.key())) {
            report.applied.push(op.to_string());
            let swapped = self.bpf.swapping && matches!(op.key(), Key::Hook(_));
            let patched = has_patches && Patches::may_change(op.key());
            report.healed += usize::from(!swapped && !patched && was_wanted(op.key()));
        }
    }
}

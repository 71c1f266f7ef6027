//! Reconciles the tasks' bandwidth limits, after the plan has created their interfaces. A namespace
//! without a limit costs no system call, and one with a limit only when it was read again.

use std::{collections::BTreeMap, path::Path};

use mesh_dataplane::{Desired, Key, NetnsId};
use mesh_net_types::{
    bandwidth::{Bandwidth, LimitStatus},
    lan::Mode,
};

use super::{Engine, Report, lease::limits};
use crate::{
    netns_cache::TaskNs,
    shaper::{ShapeError, is_queue, shape},
};

impl Engine {
    /// What the last round did about the limit of the namespace that is attached as `netns`.
    #[must_use]
    pub fn limit_status(&self, netns: &Path) -> LimitStatus {
        let mut status = LimitStatus::default();

        if let Some(lease) = self.tasks.leases.iter().rfind(|lease| lease.path == netns) {
            status.limit = self.tasks.limits.get(&lease.netns).copied().unwrap_or_default();
            status.failure = self.tasks.limit_failures.get(&lease.netns).cloned();
        }
        status
    }

    /// Why the limits of some namespaces are not in force. A round converges despite them.
    #[must_use]
    pub fn limit_failures(&self) -> &BTreeMap<NetnsId, String> {
        &self.tasks.limit_failures
    }

    pub(super) fn limit_bandwidth(
        &mut self,
        full: &Desired,
        tasks: &BTreeMap<NetnsId, TaskNs>,
        report: &mut Report,
    ) {
        // A teardown keeps the leases, but wants nothing in their namespaces.
        let mut wanted = limits(&self.tasks.leases);
        wanted.retain(|netns, _| full.objects.contains_key(&Key::Loopback(*netns)));
        let before = std::mem::replace(&mut self.tasks.limits, wanted);
        self.tasks.limit_failures.clear();

        for (&netns, task) in tasks {
            let limit = self.tasks.limits.get(&netns).copied().unwrap_or_default();
            let is_same = before.get(&netns).copied().unwrap_or_default() == limit;
            if is_same && !self.may_differ(netns, limit) {
                let cached = self.tasks.cache.get(netns);
                if let Some(Err(message)) = cached.and_then(|cached| cached.shaped.clone()) {
                    self.tasks.limit_failures.insert(netns, message);
                }
                continue;
            }

            match self.shape_task(netns, task, limit) {
                Ok(false) => self.tasks.cache.mark_shaped(netns, Ok(())),
                Ok(true) => {
                    // The cache forgets a namespace to which the plan has added an interface.
                    let is_repair = is_same && self.tasks.cache.get(netns).is_some();
                    report.healed += usize::from(is_repair);
                    report.applied.push(format!("change the bandwidth limit in {netns}"));
                }
                Err(error) => {
                    let message = format!("cannot set the bandwidth limit: {error}");
                    self.tasks.limit_failures.insert(netns, message.clone());
                    self.tasks.cache.mark_shaped(netns, Err(message));
                }
            }
        }
    }

    /// Whether a namespace must be compared with its unchanged limit.
    fn may_differ(&self, netns: NetnsId, limit: Bandwidth) -> bool {
        let cached = self.tasks.cache.get(netns);
        if limit.is_unlimited() {
            cached.is_some_and(|cached| cached.tables.links.iter().any(is_queue))
        } else {
            cached.is_none_or(|cached| cached.shaped.is_none())
        }
    }

    fn shape_task(
        &self,
        netns: NetnsId,
        task: &TaskNs,
        limit: Bandwidth,
    ) -> Result<bool, ShapeError> {
        let leases = self.tasks.leases.iter().filter(|lease| lease.netns == netns);
        let mut parents = leases.flat_map(|lease| &lease.interfaces).flat_map(|spec| &spec.parent);
        if limit.inbound.is_some() && parents.any(|parent| parent.mode == Mode::L3s) {
            return Err(ShapeError::L3s);
        }

        let interfaces = Vec::from_iter(task.index_of.values().copied());
        task.netns.visit(&self.node_netns, || Ok(shape(&interfaces, limit)))?
    }
}

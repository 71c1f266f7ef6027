//! Selects the balancer for published ports, and switches between the balancers.

use super::{Engine, Report};
use crate::{
    error::Failure,
    ipvs::{Changes, Ipvs},
};

/// The component that chooses a published port's backend for external clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Balancer {
    /// The BPF programs.
    #[default]
    Ebpf,
    /// The kernel's IPVS.
    Ipvs,
}

/// The balancer that is asked for, and how far IPVS is set up.
#[derive(Debug)]
pub(super) struct Balancing {
    /// The configured balancer for published ports.
    configured: Balancer,
    ipvs: Ipvs,
    /// The index of the veth that leads to IPVS's namespace. `None` until IPVS is ready to balance.
    pub(super) ipvs_link: Option<u32>,
}

impl Balancing {
    pub(super) fn new(ipvs_netns: String) -> Self {
        Self { configured: Balancer::default(), ipvs: Ipvs::new(ipvs_netns), ipvs_link: None }
    }
}

impl Engine {
    /// Sets the balancer, from the next reconciliation on. A starting daemon must call this before
    /// it first reconciles, or it removes the IPVS state that the previous daemon left.
    pub fn set_balancer(&mut self, balancer: Balancer) {
        self.balancing.configured = balancer;
        if balancer == Balancer::Ebpf {
            self.balancing.ipvs_link = None;
        } else if self.progress.last.is_none() {
            self.balancing.ipvs_link = Ipvs::existing_link(&mut self.socket);
        }
    }

    /// The balancer that is actually in use.
    #[must_use]
    pub fn balancer(&self) -> Balancer {
        if self.balancing.ipvs_link.is_some() { Balancer::Ipvs } else { Balancer::Ebpf }
    }

    /// Why IPVS is configured but not in use, and how to fix that.
    #[must_use]
    pub fn without_ipvs(&self) -> Option<String> {
        self.balancing.ipvs.problem().map(ToString::to_string)
    }

    /// Reconciles IPVS. This runs after the BPF maps are updated, so they already contain every
    /// backend that IPVS can choose.
    ///
    /// Returns whether the veth that leads to IPVS's namespace changed. If so, the BPF maps must be
    /// reconciled again, because they direct packets to that veth.
    pub(super) fn balance(&mut self, report: &mut Report) -> bool {
        let Some(desired) = &self.progress.last else { return false };
        let (node, mut changes) = ((&self.node_netns, &mut self.socket), Changes::default());
        let before = self.balancing.ipvs_link;
        match self.balancing.configured {
            Balancer::Ipvs => {
                self.balancing.ipvs_link =
                    self.balancing.ipvs.reconcile(node, desired, &mut changes)
            }
            // The reconciliation failed, so the BPF programs may still send packets to IPVS. Do not
            // remove IPVS yet.
            Balancer::Ebpf if !report.is_converged() => {}
            Balancer::Ebpf => self.remove_ipvs(report),
        }
        report.applied.append(&mut changes.applied);
        report.healed += changes.healed;
        self.progress.count_repairs(changes.healed);
        self.balancing.ipvs_link != before
    }

    pub(super) fn remove_ipvs(&mut self, report: &mut Report) {
        let mut changes = Changes::default();
        if let Err(error) =
            self.balancing.ipvs.remove((&self.node_netns, &mut self.socket), &mut changes)
        {
            let message =
                format!("cannot remove IPVS's namespace {}: {error}", self.config.ipvs_netns);
            report.failures.push(Failure { key: None, message });
        }
        report.applied.append(&mut changes.applied);
    }
}

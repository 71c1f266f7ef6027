//! Who chooses the backends of published ports, and the change from one to the other.

use super::{Engine, Report};
use crate::{
    error::Failure,
    ipvs::{Done, Ipvs},
};

/// Who chooses the backends of published ports for clients from outside.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Balancer {
    /// The programs.
    #[default]
    Ebpf,
    /// The kernel's IPVS.
    Ipvs,
}

impl Engine {
    /// Who is to choose, from the next round on. A daemon that starts must set it before its first
    /// round, which else removes the IPVS that an earlier daemon left.
    pub fn set_balancer(&mut self, balancer: Balancer) {
        self.balancer = balancer;
        if balancer == Balancer::Ebpf {
            self.ipvs_link = None;
        } else if self.last.is_none() {
            self.ipvs_link = Ipvs::link_left(&mut self.socket);
        }
    }

    /// Who does choose.
    #[must_use]
    pub fn balancer(&self) -> Balancer {
        if self.ipvs_link.is_some() { Balancer::Ipvs } else { Balancer::Ebpf }
    }

    /// Why that is not IPVS although it should be, and what to do about it.
    #[must_use]
    pub fn without_ipvs(&self) -> Option<String> {
        self.ipvs.trouble().map(ToString::to_string)
    }

    /// Brings IPVS to what the maps were brought to: so they know each backend that it can choose.
    /// Whether the programs must be told of another way now.
    pub(super) fn balance(&mut self, report: &mut Report) -> bool {
        let Some(desired) = &self.last else { return false };
        let (node, mut done) = ((&self.home, &mut self.socket), Done::default());
        let before = self.ipvs_link;
        match self.balancer {
            Balancer::Ipvs => self.ipvs_link = self.ipvs.keep(node, desired, &mut done),
            // Not while the programs may still send packets there.
            Balancer::Ebpf if !report.is_converged() => {}
            Balancer::Ebpf => self.remove_ipvs(report),
        }
        report.applied.append(&mut done.applied);
        report.healed += done.healed;
        self.healed = self.healed.saturating_add(done.healed as u64);
        self.ipvs_link != before
    }

    pub(super) fn remove_ipvs(&mut self, report: &mut Report) {
        let mut done = Done::default();
        if let Err(error) = self.ipvs.remove((&self.home, &mut self.socket), &mut done) {
            let message =
                format!("cannot remove IPVS's namespace {}: {error}", self.config.ipvs_netns);
            report.failures.push(Failure { key: None, message });
        }
        report.applied.append(&mut done.applied);
    }
}

//! Disables IPv6 masquerading on a kernel that lacks IPv6 NAT.
//!
//! The startup checks do not probe for IPv6 NAT, because that would load its kernel modules on
//! every node, and most nodes never need them.

use mesh_dataplane::{
    Egress6, Family, HostIpv6, Key, LinkRef, Value,
    nft::{table_of, table6},
};
use mesh_net_types::EndpointId;

use super::{Engine, Report};
use crate::{error::OpError, netns, nft::Nft};

impl Engine {
    /// Returns the reason if the kernel has turned out to lack IPv6 masquerading.
    ///
    /// That is detected only once a task needs masquerading. From then on, the BPF programs refuse
    /// tasks' IPv6 packets to destinations outside the cluster, until a new `Engine` is opened.
    #[must_use]
    pub fn without_nat6(&self) -> Option<&str> {
        self.host.without_nat6.as_deref()
    }

    /// Whether the node masquerades IPv6 packets from this endpoint, as of the last reconciliation.
    #[must_use]
    pub fn masquerades_ipv6(&self, endpoint: EndpointId) -> bool {
        let key = Key::Port(LinkRef::Veth(endpoint));
        let entry = self.progress.last.as_ref().and_then(|desired| desired.objects.get(&key));
        matches!(entry, Some(Value::Port(port)) if port.egress6 == Egress6::Masqueraded)
    }

    /// Returns whether `report` reveals that the kernel lacks IPv6 NAT. If so, later
    /// reconciliations omit IPv6 masquerading.
    ///
    /// If `report` says that the IPv6 nftables table could not be installed, this tries again in an
    /// empty network namespace. A failure there means that the kernel lacks IPv6 NAT. Otherwise the
    /// original failure had another cause, and is retried as usual.
    pub(super) fn detect_missing_nat6(&mut self, report: &Report) -> bool {
        let failed = report.failures.iter().any(|it| it.key == Some(Key::Nft(Family::V6)));
        if !failed || self.host.without_nat6.is_some() {
            return false;
        }

        // An `nft` that refuses everything says nothing about the kernel, and may recover.
        if probe_table_error(Family::V4, "").is_some() {
            return false;
        }

        self.host.without_nat6 = probe_table_error(Family::V6, &table6(&HostIpv6::default()));
        self.host.without_nat6.is_some()
    }
}

/// Tries to install an nft table in an empty namespace. Returns the first line of the error if
/// `nft` rejects it.
fn probe_table_error(family: Family, body: &str) -> Option<String> {
    let probe = || {
        Ok(match Nft::open(table_of(family))?.set(Some(body)) {
            Err(OpError::Nft(reason)) => Some(reason.lines().next().unwrap_or_default().to_owned()),
            _ => None,
        })
    };
    netns::scratch(probe).ok().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Needs root, like the tests in `tests/kernel`.
    #[test]
    fn only_a_table_that_the_kernel_refuses_has_a_reason() {
        assert_eq!(probe_table_error(Family::V4, "chain c {\n}\n"), None);
        let reason = probe_table_error(Family::V4, "chain c {\njump nowhere\n}\n").unwrap();
        assert_eq!(reason.lines().count(), 1, "{reason}");
    }
}

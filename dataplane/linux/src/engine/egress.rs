//! Outgoing addresses: takes their holders, and looks after their entries in the host's conntrack.

use std::{collections::BTreeSet, net::SocketAddr};

use mesh_dataplane::egress::source_ports;
use mesh_types::{egress::Holders, record::RecordSet, traffic::Identity};

use super::{Engine, flow_scan::ports_in};
use crate::sweep::senders_on;

impl Engine {
    /// Sets the holders of the outgoing addresses, from the next reconciliation on.
    pub fn set_egress_holders(&mut self, holders: Holders) {
        self.peers.holders = holders;
    }

    /// The holders that were set last.
    #[must_use]
    pub fn egress_holders(&self) -> &Holders {
        &self.peers.holders
    }

    /// A destination for which an outgoing address on this node has nearly no source port left.
    #[must_use]
    pub fn exhausted_destination(&self) -> Option<SocketAddr> {
        self.sweeper.exhaustion.found
    }

    /// How many source ports an outgoing address has, if this node holds any.
    pub(super) fn source_port_count(&self) -> Option<usize> {
        let (inputs, _) = self.progress.wanted.as_ref()?;
        let is_holder = self.peers.holders.values().any(|holder| *holder == self.config.node);
        is_holder.then(|| source_ports(&inputs.ports, &inputs.options).len())
    }

    /// Has the next round sweep the connections of services whose outgoing address changes. They
    /// would keep their old source, and so be dropped for as long as their task sends.
    pub(super) fn follow_egress(&mut self, next: &RecordSet) {
        let Some((old, new)) = self.records.ingress().zip(next.ingress()) else { return };
        if old.egress == new.egress {
            return;
        }
        let Some(desired) = &self.progress.last else { return };

        let services = old.egress.keys().chain(new.egress.keys());
        let changed = services.filter(|id| {
            let versions = [old, new].map(|ingress| ingress.egress.get(*id));
            let [before, after] = versions.map(|egress| Some((&egress?.addresses, &egress?.to)));
            before != after
        });
        let changed: BTreeSet<Identity> = changed.map(|id| Identity::of_service(*id)).collect();

        for port in ports_in(desired).filter(|port| changed.contains(&port.identity)) {
            for address in senders_on(port, desired) {
                self.sweeper.ended.add(address);
            }
        }
    }
}

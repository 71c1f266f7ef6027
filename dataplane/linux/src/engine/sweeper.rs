//! Decides when a [sweep](crate::sweep) runs, and what it looks for.

use std::{cell::LazyCell, collections::BTreeSet, mem};

use ipnetwork::IpNetwork;
use mesh_ebpf_abi::Counter;
use mesh_net_types::{EndpointId, net::Protocol, task::InterfaceSpec};

use super::{Engine, flow_scan::REFUSAL_NS};
use crate::{
    clock::monotonic_ns,
    error::OpError,
    rtnl,
    sweep::{Owners, Sweep, throttle},
};

/// A sweep is followed by a pause of so many times its duration.
const PAUSE_FACTOR: u32 = 3;
/// The same before the first sweep of a shortage in conntrack, which finds out whom to name.
const SHORTAGE_PAUSE_FACTOR: u32 = 1;
/// The same before a sweep whose only reason is that the host's flows are in use.
const ROUTINE_PAUSE_FACTOR: u32 = 20;

impl Engine {
    /// Why the entries of stale flows could not be removed, if the last attempt failed.
    #[must_use]
    pub fn sweep_error(&self) -> Option<&OpError> {
        self.sweeper.of_tables.error().or(self.sweeper.of_addresses.error())
    }

    /// Whether the connections of earlier owners of these interfaces' addresses are removed. Until
    /// then the new owner would get their packets, and lose its own connections with them.
    ///
    /// A sweep that has failed counts too. It is repeated, and [`Self::sweep_error`] says why.
    pub fn is_swept(&mut self, interfaces: &[InterfaceSpec]) -> bool {
        self.sweep();
        let mut heirs = self.sweeper.heirs.iter();
        !heirs.any(|(heir, _)| interfaces.iter().any(|spec| spec.endpoint == *heir))
    }

    /// Like [`Self::is_swept`], for a remote task whose outgoing address this node holds.
    pub fn is_sender_swept(&mut self, sender: EndpointId) -> bool {
        self.sweep();
        !self.sweeper.heirs.iter().any(|(heir, _)| *heir == sender)
    }

    /// Like [`Self::sweep`], but first looks for the reasons that no plan shows.
    pub(super) fn sweep_on_timer(&mut self) {
        let nodes = self.live_nodes();
        self.sweeper.owners_changed |= !self.sweeper.nodes.is_subset(&nodes);
        self.sweeper.nodes = nodes;

        let collisions = self.bpf.counter(Counter::PortCollision);
        self.sweeper.owners_changed |= collisions != self.sweeper.collisions;
        self.sweeper.collisions = collisions;

        // Nothing reports that a socket has closed, or that the kernel has forgotten a translation.
        self.collect_sweep();
        if self.sweeper.of_tables.has_paused(ROUTINE_PAUSE_FACTOR) {
            let host_answers = self.bpf.counter(Counter::HostAnswer);
            self.sweeper.owners_changed |= host_answers != self.sweeper.host_answers
                && self.ports.owners.iter().any(|port| port.protocol == Protocol::Udp);
            self.sweeper.host_answers = host_answers;
        }

        // Only packets that tasks send to the host add to its tracking.
        let to_host = self.bpf.counter(Counter::ToHost);
        let is_sending = mem::replace(&mut self.sweeper.to_host, to_host) != to_host;
        self.watch_conntrack(is_sending);

        let ports = self.source_port_count();
        self.sweeper.exhaustion.watch(ports, monotonic_ns());

        self.sweep();
    }

    /// Starts the sweeps that are due, and waits for none.
    pub(super) fn sweep(&mut self) {
        self.collect_sweep();

        let lane = &self.sweeper.of_addresses;
        if lane.has_paused(PAUSE_FACTOR) || lane.is_free() && !self.sweeper.heirs.is_empty() {
            self.sweep_addresses();
        }

        // Clients wait for an address that has changed its service.
        let is_awaited = self.sweeper.leases.has_stale();
        let pause_factor = if is_awaited {
            0
        } else if self.sweeper.crowd.is_some() && !self.sweeper.is_crowd_counted {
            SHORTAGE_PAUSE_FACTOR
        } else {
            PAUSE_FACTOR
        };

        let Some(desired) = &self.progress.last else { return };
        if !self.sweeper.of_tables.has_paused(pause_factor) {
            return;
        }
        self.sweeper.owners_changed |= is_awaited;
        self.sweeper.is_crowd_counted |= self.sweeper.crowd.is_some();

        let mut sweep = Sweep {
            crowd: self.sweeper.crowd.take(),
            exhausted_from: self.sweeper.exhaustion.due.take(),
            ..Sweep::default()
        };
        if mem::take(&mut self.sweeper.table_changed) {
            sweep.ranges = self.masqueraded_ranges();
            sweep.sources = self.outgoing_sources(desired);
        }
        if mem::take(&mut self.sweeper.owners_changed) {
            sweep.owners = Some(Owners::new(desired, self.live_nodes(), monotonic_ns()));
            self.sweeper.leases.begin_sweep();
        }
        self.sweeper.of_tables.start(&self.node_netns, &self.sweeper.tables, sweep);
    }

    fn sweep_addresses(&mut self) {
        let ended = self.sweeper.ended.begin_sweep();
        let sweep = Sweep { ended, ..Sweep::default() };
        self.sweeper.of_addresses.start(&self.node_netns, &self.sweeper.tables, sweep);
    }

    /// Notes the floating addresses with UDP ports, once a round has applied the records.
    pub(super) fn follow_floating_leases(&mut self) {
        let Some(ingress) = self.records.ingress() else { return };
        let record = |service| self.records.services.get(&(ingress.id, service));

        let mut current = ingress.floating.clone();
        current.retain(|_, service| {
            let mut ports = record(*service).into_iter().flat_map(|record| &record.ports);
            ports.any(|port| port.protocol == Protocol::Udp)
        });

        let held = LazyCell::new(|| {
            let elected = rtnl::floating_addresses(&mut self.socket).ok()?;
            let mut held = BTreeSet::from_iter(elected.into_iter().map(|(_, address)| address));
            if !ingress.routed.is_empty() {
                let mut routes = rtnl::routed_routes(&mut self.socket).ok()?;
                routes.retain(|(purpose, _)| *purpose == rtnl::Purpose::Announce);
                held.extend(routes.into_iter().map(|(_, address)| address));
            }
            Some(held)
        });
        self.sweeper.leases.follow(current, |address| {
            // A failed read is no reason to move an address.
            Option::as_ref(&held).is_none_or(|held| held.contains(&address))
        });
    }

    fn collect_sweep(&mut self) {
        let progress = self.sweeper.collect();
        for endpoint in progress.unloaded {
            self.bpf.count_expired(endpoint);
        }

        if let Some(largest) = progress.largest {
            let now_ns = monotonic_ns();
            let until_ns = if largest.is_refused { now_ns + REFUSAL_NS } else { 0 };
            self.bpf.shares.refuse(largest.workload, until_ns);
            self.sweeper.throttle.add(largest.workload, now_ns);
            self.sweeper.crowding = Some((largest.workload, now_ns));
        }
    }

    /// Finishes the sweeps, before the maps and the list of ended addresses are removed.
    pub(super) fn await_sweep(&mut self) {
        self.sweeper.wait();
        self.sweep_addresses();
        self.sweeper.wait();

        // A table that stays is harmless, since it drops only what comes from tasks' links.
        let pin_dir = &self.config.pin_dir;
        let _ = self.node_netns.run(|| Ok(throttle::remove_except(pin_dir, None)));
    }

    fn live_nodes(&self) -> BTreeSet<u64> {
        let live = self.records.nodes.values().filter(|node| !node.lost);
        live.map(|node| node.number.get()).chain([self.config.node.get()]).collect()
    }

    fn masqueraded_ranges(&self) -> Vec<IpNetwork> {
        let mut ranges = self.gateway_ranges();
        for network in self.records.local_networks() {
            if network.local.as_ref().is_some_and(|options| !options.masquerade) {
                ranges.retain(|range| network.subnets().all(|subnet| subnet.range != *range));
            }
        }
        ranges
    }
}

//! Collects the reasons for a sweep.
//!
//! The reasons come from the plans, and so from the pinned maps: they include what ended while no
//! daemon ran. A daemon's first sweep checks everything, in case the last one died before its own.

use std::{collections::BTreeSet, io, net::IpAddr, path::Path};

use mesh_dataplane::{Desired, Key, LinkRef, Op, Value};
use mesh_net_types::{EndpointId, mac::MacKind, net::Protocol, traffic::Identity};

use super::{
    Crowd, FlowTables, Progress, ended::Ended, exhaustion::Exhaustion, lane::Lane,
    leases::SweptLeases, throttle::Throttle, usage::tracked_addresses,
};
use crate::clock::monotonic_ns;

/// The reasons for the next sweeps, and the sweeps that run.
#[derive(Debug)]
pub(crate) struct Sweeper {
    pub(crate) tables: FlowTables,
    /// Sweeps for `ended`. A task's start may wait for them, so no other sweep must be ahead.
    pub(crate) of_addresses: Lane,
    /// Sweeps for all other reasons.
    pub(crate) of_tables: Lane,
    pub(crate) ended: Ended,
    /// The new endpoints whose addresses are not swept yet.
    pub(crate) heirs: BTreeSet<(EndpointId, IpAddr)>,
    /// Whether connections may have begun without our nft table.
    pub(crate) table_changed: bool,
    /// Whether a published port may lead elsewhere than its flows.
    pub(crate) owners_changed: bool,
    pub(crate) leases: SweptLeases,
    /// Whether the last floating candidacies left out an address for its stale flows.
    pub(crate) withholds_address: bool,
    /// The nodes that were not lost when last checked.
    pub(crate) nodes: BTreeSet<u64>,
    /// The counter `host_answer` when last checked.
    pub(crate) host_answers: u64,
    /// The counter `port_collision` when last checked.
    pub(crate) collisions: u64,
    /// The counter `to_host` when last checked.
    pub(crate) to_host: u64,
    /// Whether the kernel's tracking was short when last checked.
    pub(crate) was_crowded: bool,
    /// That shortage, until a sweep takes it.
    pub(crate) crowd: Option<Crowd>,
    /// Whether a sweep has begun since the table last had room.
    pub(crate) is_crowd_counted: bool,
    /// The workload that last had more than its share there, and when.
    pub(crate) crowding: Option<(Identity, u64)>,
    pub(crate) throttle: Throttle,
    pub(crate) exhaustion: Exhaustion,
}

impl Sweeper {
    /// `earlier` has the pins of the two tables from which flows migrate.
    pub(crate) fn open(pin_dir: &Path, earlier: Option<[&Path; 2]>) -> io::Result<Self> {
        Ok(Self {
            tables: FlowTables::open(pin_dir, earlier)?,
            of_addresses: Lane::default(),
            of_tables: Lane::default(),
            ended: Ended::open(pin_dir)?,
            heirs: BTreeSet::new(),
            table_changed: true,
            owners_changed: true,
            leases: SweptLeases::default(),
            withholds_address: false,
            nodes: BTreeSet::new(),
            host_answers: 0,
            collisions: 0,
            to_host: 0,
            was_crowded: false,
            crowd: None,
            is_crowd_counted: false,
            crowding: None,
            throttle: Throttle::open(pin_dir)?,
            exhaustion: Exhaustion::default(),
        })
    }

    /// Notes the reasons for a sweep among the operations that lead to `desired`. Call it before
    /// they are applied, since no later plan has them.
    pub(crate) fn note(&mut self, ops: &[Op], desired: &Desired) {
        for op in ops {
            self.table_changed |= matches!(op, Op::Put { key: Key::Nft(_), .. });
            self.owners_changed |= changes_owner(op);

            // A remote task with an outgoing address has ended, and another may have its address.
            if let Key::Neighbour(link, address) = *op.key()
                && link.is_egress_link()
                && !matches!(op, Op::Put { old: None, .. })
            {
                self.ended.add(address);
            }

            // An endpoint whose link is only made again keeps its connections.
            if let Op::Delete { old: Value::Port(port), .. } = op
                && !desired.objects.contains_key(&Key::Port(LinkRef::Veth(port.endpoint)))
            {
                for address in tracked_addresses(port) {
                    self.ended.add(address);
                }
            }
        }

        for op in ops {
            if let Op::Put { value: Value::Port(port), .. } = op {
                let addresses = tracked_addresses(port).into_iter();
                self.heirs.extend(addresses.map(|address| (port.endpoint, address)));
            }

            if let Op::Put { key: Key::Neighbour(link, address), value, .. } = op
                && link.is_egress_link()
                && let Value::Neighbour(mac) = value
                && let Some(MacKind::Endpoint(sender)) = mac.kind()
            {
                self.heirs.insert((sender, *address));
            }
        }
        self.release_heirs();
    }

    /// Takes the outcomes of finished sweeps. Returns what a sweep of the tables has done.
    pub(crate) fn collect(&mut self) -> Progress {
        if let Some((sweep, _)) = self.of_addresses.collect() {
            if self.of_addresses.error().is_some() {
                // The failure may last, and most tasks work without the sweep.
                self.heirs.retain(|(_, address)| !sweep.ended.contains(address));
                self.ended.retry(&sweep.ended);
            } else {
                self.ended.forget(&sweep.ended);
            }
            self.release_heirs();
        }

        let Some((sweep, progress)) = self.of_tables.collect() else { return Progress::default() };
        self.release_heirs();

        if self.of_tables.error().is_some() {
            self.table_changed |= !sweep.ranges.is_empty();
            self.owners_changed = true;
        }
        if sweep.crowd.is_some() && progress.largest.is_none() {
            self.crowding = None;
        }
        if progress.host_is_large {
            self.throttle.note_large_host();
        }
        if let Some(destination) = progress.exhausted {
            self.exhaustion.note(destination, monotonic_ns());
        }
        if progress.has_removed_misled {
            self.leases.end_sweep();
        }
        progress
    }

    /// Waits for the running sweeps, and drops their outcomes.
    pub(crate) fn wait(&mut self) {
        self.of_addresses.wait();
        self.of_tables.wait();
    }

    fn release_heirs(&mut self) {
        self.heirs.retain(|(_, address)| {
            self.ended.is_waiting(address)
                || self.of_addresses.is_sweeping(address)
                || self.of_tables.is_sweeping(address)
        });
    }
}

fn changes_owner(op: &Op) -> bool {
    match op {
        // A service can take over another's index together with its port.
        Op::Put { value: Value::Service(new), old: Some(Value::Service(old)), .. } => {
            new.identity != old.identity
        }
        _ => {
            matches!(
                op.key(),
                Key::Published(Protocol::Udp, _) | Key::SharedPort(Protocol::Udp, ..)
            )
        }
    }
}

//! Collects the reasons for a sweep.
//!
//! The reasons come from the plans, and so from the pinned maps: they include what ended while no
//! daemon ran. A daemon's first sweep checks everything, in case the last one died before its own.

use std::{collections::BTreeSet, io, mem, net::IpAddr, path::Path, sync::Arc};

use mesh_dataplane::{Desired, Egress6, Key, LinkRef, Op, PortEntry, Value};
use mesh_types::{EndpointId, net::Protocol};

use super::{FlowTables, lane::Lane, leases::SweptLeases};

/// The reasons for the next sweeps, and the sweeps that run.
#[derive(Debug)]
pub(crate) struct Sweeper {
    /// Sweeps for `ended`. A task's start may wait for them, so no other sweep must be ahead.
    pub(crate) of_addresses: Lane,
    /// Sweeps for all other reasons.
    pub(crate) of_tables: Lane,
    /// The addresses whose endpoints have ended.
    pub(crate) ended: BTreeSet<IpAddr>,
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
}

impl Sweeper {
    pub(crate) fn open(pin_dir: &Path) -> io::Result<Self> {
        let tables = Arc::new(FlowTables::open(pin_dir)?);
        Ok(Self {
            of_addresses: Lane::new(Arc::clone(&tables)),
            of_tables: Lane::new(tables),
            ended: BTreeSet::new(),
            heirs: BTreeSet::new(),
            table_changed: true,
            owners_changed: true,
            leases: SweptLeases::default(),
            withholds_address: false,
            nodes: BTreeSet::new(),
            host_answers: 0,
            collisions: 0,
        })
    }

    /// Notes the reasons for a sweep among the operations that lead to `desired`.
    pub(crate) fn note(&mut self, ops: &[Op], desired: &Desired) {
        for op in ops {
            self.table_changed |= matches!(op, Op::Put { key: Key::Nft(_), .. });
            self.owners_changed |= changes_owner(op);

            // An endpoint whose link is only made again keeps its connections.
            if let Op::Delete { old: Value::Port(port), .. } = op
                && !desired.objects.contains_key(&Key::Port(LinkRef::Veth(port.endpoint)))
            {
                self.ended.extend(tracked_addresses(port));
            }
        }

        for op in ops {
            if let Op::Put { value: Value::Port(port), .. } = op {
                let addresses = tracked_addresses(port).into_iter();
                self.heirs.extend(addresses.map(|address| (port.endpoint, address)));
            }
        }
        self.release_heirs();
    }

    /// Takes the outcomes of finished sweeps. Returns the backend of each removed flow that counted
    /// as load.
    pub(crate) fn collect(&mut self) -> Vec<u64> {
        let mut unloaded = Vec::new();
        for lane in [&mut self.of_addresses, &mut self.of_tables] {
            if !lane.is_busy() {
                unloaded.extend(lane.wait());
            }
            if mem::take(&mut lane.has_failed) {
                self.table_changed = true;
                self.owners_changed = true;
            }
        }

        if self.of_tables.is_free() {
            self.leases.end_sweep();
        }
        self.release_heirs();
        unloaded
    }

    fn release_heirs(&mut self) {
        self.heirs.retain(|(_, address)| {
            self.ended.contains(address) || self.of_addresses.is_sweeping(address)
        });
    }
}

/// The addresses from which an interface's packets pass the host's connection tracking.
fn tracked_addresses(port: &PortEntry) -> Vec<IpAddr> {
    let mut addresses = Vec::new();
    if port.gateway {
        addresses.extend(port.addresses.v4.map(IpAddr::V4));
    }
    if port.egress6 == Egress6::Masqueraded {
        addresses.extend(port.addresses.v6.map(IpAddr::V6));
    }
    addresses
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

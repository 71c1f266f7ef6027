//! Resolves conflicts between published ports and the host's own processes.

use std::{collections::BTreeSet, io, path::Path, sync::Arc, time::Duration};

use mesh_dataplane::{
    Answers, Change, Desired, Key, MapId, PortKey, Ports, SlotKey, Underlay, Value,
};
use mesh_net_types::{
    ids::NodeNumber,
    record::{RecordKey, RecordSet},
};

use crate::{
    bpf::Bpf,
    clock::monotonic_ns,
    codec,
    error::{OpenError, failed},
    reserved_ports::{ReserveOutcome, ReservedPorts},
    sockets,
};

/// The published ports, as far as the host's processes compete for them.
#[derive(Debug)]
pub(super) struct HostPorts {
    /// For each published port, whether the mesh or a host program owns it.
    pub(super) owners: Arc<Ports>,
    /// The underlay for which `owners` is up to date. While this is set, changed records update
    /// `owners` incrementally. `None` forces a full update from all records.
    pub(super) followed: Option<Underlay>,
    /// The published ports that the kernel must not assign as ephemeral ports.
    reserved: ReservedPorts,
    /// Why some published ports could not be excluded from the ephemeral ports. `None` if all were.
    pub(super) unreserved: Option<String>,
    /// Why the BPF hooks that stop host processes from binding published ports could not be
    /// attached. `None` if there was no error.
    pub(super) unguarded: Option<String>,
    /// Why the lookup of processes that listen on published ports failed, if it did.
    pub(super) check_error: Option<String>,
}

impl HostPorts {
    /// Takes over the ports that an earlier daemon has published and reserved.
    pub(super) fn open(bpf: &Bpf, pin_dir: &Path) -> Result<Self, OpenError> {
        let ours = answered(bpf).map_err(failed("cannot read the published ports"))?;
        let reserved =
            ReservedPorts::open(pin_dir).map_err(failed("cannot read which ports are reserved"))?;

        Ok(Self {
            owners: Arc::new(Ports::new(ours).with_capacity(bpf.port_capacity)),
            followed: None,
            reserved,
            unreserved: None,
            unguarded: None,
            check_error: None,
        })
    }

    /// Follows the records that `keys` names, or else leaves the work to [`Self::follow`].
    pub(super) fn follow_changes(
        &mut self,
        node: NodeNumber,
        both: [&RecordSet; 2],
        keys: Option<&BTreeSet<RecordKey>>,
    ) {
        let Some(underlay) = &self.followed else { return };
        let owners = Arc::make_mut(&mut self.owners);

        let has_followed =
            keys.is_some_and(|keys| owners.follow_changes(node, both, keys, underlay));
        if !has_followed {
            self.followed = None;
        }
    }

    /// Brings the ports up to date with the records, the underlay and the time.
    pub(super) fn follow(&mut self, node: NodeNumber, records: &RecordSet, underlay: &Underlay) {
        let now = Duration::from_nanos(monotonic_ns());
        if self.owners.keeps_room() && Arc::make_mut(&mut self.owners).age_kept_room(now) {
            self.followed = None;
        }

        if self.followed.as_ref() != Some(underlay) {
            Arc::make_mut(&mut self.owners).follow(node, records, underlay);
            self.followed = Some(underlay.clone());
        }
    }

    /// Checks whether a host process already listens on any published port whose owner is not
    /// settled yet. Such a process keeps the port, and otherwise the service gets it. Returns
    /// whether any port's owner changed.
    pub(super) fn check_owners(&mut self, bpf: &Bpf, underlay: &Underlay) -> bool {
        self.check_error = None;
        if self.owners.pending().is_empty() {
            return false;
        }

        let pending =
            self.owners.pending().iter().map(|(port, claim)| (*port, claim.reach.clone()));
        let programs = sockets::programs_at(&pending.collect(), &underlay.addresses);

        // Find the ports that are already in the BPF maps, so that binding them fails with "address
        // in use". A host process could still bind any of the other ports, so those must be checked
        // again later.
        let guarded = answered_among(bpf, self.owners.pending().keys().copied());
        match programs.and_then(|programs| Ok((programs, guarded?))) {
            Ok((programs, guarded)) => Arc::make_mut(&mut self.owners).settle(programs, &guarded),
            Err(error) => {
                self.check_error = Some(error.to_string());
                false
            }
        }
    }

    /// Reserves the published ports in the kernel, so that it does not assign them as ephemeral
    /// ports.
    pub(super) fn reserve(
        &mut self,
        last: Option<&Arc<Desired>>,
        desired: &Arc<Desired>,
        change: Option<&Change>,
    ) -> ReserveOutcome {
        let are_same = match change {
            Some(change) => answering(&change.before).eq(answering(&change.after)),
            None => last.is_some_and(|last| Arc::ptr_eq(last, desired)),
        };
        if !are_same {
            self.reserved.publish(answering(desired).collect());
        }

        let outcome = self.reserved.reconcile();
        self.unreserved = match &outcome {
            Err(error) => Some(error.to_string()),
            Ok(_) if self.reserved.is_incomplete() => Some(
                "the host needs the rest of net.ipv4.ip_local_port_range itself: publish fewer \
                 ports in that range, or widen it"
                    .to_owned(),
            ),
            Ok(_) => None,
        };
        outcome.unwrap_or(ReserveOutcome::Unchanged)
    }

    /// Ends the reservation, after a reconciliation that has published no port.
    pub(super) fn release(&mut self) -> io::Result<()> {
        match self.unreserved.take() {
            Some(reason) => Err(io::Error::other(reason)),
            None => self.reserved.remove(),
        }
    }
}

/// The published port numbers at which the mesh should answer, according to `desired`.
fn answering(desired: &Desired) -> impl Iterator<Item = u16> {
    let keys = desired.services.iter().flat_map(|service| &service.keys);
    keys.filter_map(|(key, target)| match key {
        SlotKey::Published(_, port) if target.answers != Answers::Nowhere => Some(*port),
        _ => None,
    })
}

/// Reads from the pinned map which published ports the BPF programs answer on.
fn answered(bpf: &Bpf) -> io::Result<BTreeSet<PortKey>> {
    let mut ours = BTreeSet::new();
    bpf.map(MapId::Published).each(|key, value| ours.extend(answering_port(key, value)))?;
    Ok(ours)
}

/// Returns those of `ports` at which the BPF programs answer. Unlike [`answered`], it looks up each
/// port instead of reading the whole pinned map.
fn answered_among(
    bpf: &Bpf,
    ports: impl Iterator<Item = PortKey>,
) -> io::Result<BTreeSet<PortKey>> {
    let (none, mut ours) = (codec::LinkTable::default(), BTreeSet::new());
    let encode = |(protocol, port)| codec::encode_key(&Key::Published(protocol, port), &none);
    for (map, key) in ports.filter_map(encode) {
        ours.extend(bpf.map(map).get(&key)?.and_then(|value| answering_port(&key, &value)));
    }
    Ok(ours)
}

/// Decodes an entry of `PUBLISHED` into its protocol and port. Returns `None` if the BPF programs
/// do not answer at that port.
fn answering_port(key: &[u8], value: &[u8]) -> Option<PortKey> {
    match codec::decode(MapId::Published, key, value, &codec::LinkTable::default()) {
        (Key::Published(protocol, port), Value::Published { answers, .. }) => {
            (answers != Answers::Nowhere).then_some((protocol, port))
        }
        _ => None,
    }
}

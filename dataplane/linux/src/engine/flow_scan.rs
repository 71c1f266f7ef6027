//! Finds ended flows in the flow table, and corrects the workloads' counts of the others.
//!
//! Even an empty table takes milliseconds to walk. So a pass begins only after a pause, or when an
//! endpoint has ended.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::IpAddr,
};

use mesh_dataplane::{Desired, Key, LinkRef, Op, PortEntry, Value};
use mesh_ebpf_abi::{Addr, FLOW_MESH, FLOW_SELF, FLOW_VIP, FlowKey, FlowValue, share::ACCOUNTS};
use mesh_ebpf_core::{balance, flow, share::weight};
use mesh_net_types::{EndpointId, record::wide};

use crate::{bpf::Bpf, bpf_sys::Cursor, clock::monotonic_ns, codec};

/// One call of [`FlowScan::advance`] visits about this many entries, or 1/64 of the flow table's
/// capacity if that is more.
const FLOW_STEPS: usize = 8192;
/// The pause between two passes over a table that is less than half full.
const PAUSE_NS: u64 = 30_000_000_000;
/// The longest refusal of a workload's connections. The programs outlive the daemon.
pub(super) const REFUSAL_NS: u64 = 10_000_000_000;

/// A VNI, and an address on that network.
type Client = (u32, Addr);

/// The passes over the flow table.
#[derive(Debug, Default)]
pub(super) struct FlowScan {
    pass: Option<Pass>,
    due_ns: u64,
    /// Whether an endpoint has ended since the last pass began.
    has_endings: bool,
    /// When each address has lost its task since then. It may have another by now.
    vacated: BTreeMap<Client, u64>,
}

#[derive(Debug)]
struct Pass {
    cursor: Cursor,
    vacated: BTreeMap<Client, u64>,
    /// By account.
    tallies: Vec<Tally>,
}

#[derive(Debug, Clone, Copy)]
struct Tally {
    /// The account's count when the pass began, less what the pass has removed.
    before: i64,
    found: i64,
}

impl Tally {
    /// By how much the account is wrong. Flows come and go during a pass, so any number between its
    /// two counts may be found.
    fn error(self, after: i64) -> i64 {
        self.found.wrapping_sub(self.found.clamp(self.before.min(after), self.before.max(after)))
    }
}

impl FlowScan {
    /// Notes the endpoints that end by the operations that lead to `desired`.
    pub(super) fn note(&mut self, ops: &[Op], desired: &Desired) {
        for op in ops {
            self.has_endings |= matches!(op, Op::Delete { key: Key::Endpoint(_), .. });

            // An endpoint whose link is only made again keeps its connections.
            if let Op::Delete { old: Value::Port(port), .. } = op
                && !desired.objects.contains_key(&Key::Port(LinkRef::Veth(port.endpoint)))
            {
                self.has_endings = true;
                for address in addresses_of(port) {
                    self.vacated.insert((port.vni, wide(address)), monotonic_ns());
                }
            }
        }
    }

    /// Scans the next part of the table if that is due, and returns how many entries it removed.
    pub(super) fn advance(&mut self, bpf: &Bpf, desired: Option<&Desired>, now_ns: u64) -> usize {
        let Some(mut pass) = self.pass.take().or_else(|| self.begin(bpf, now_ns)) else { return 0 };
        let living = desired.map(Living::new);
        let mut steps = FLOW_STEPS.max(bpf.flow_capacity as usize / 64);
        let mut removed = 0;

        while steps > 0 {
            let Ok((entries, next)) = bpf.flows.batch(&pass.cursor) else { break };
            steps = steps.saturating_sub(entries.len());
            for (key, value) in entries {
                if let Some((key, entry)) = codec::flow_key(&key).zip(codec::flow(&value)) {
                    removed += pass.visit(bpf, living.as_ref(), &key, &entry.base, now_ns);
                }
            }

            let Some(next) = next else {
                pass.finish(bpf);
                self.due_ns = monotonic_ns() + PAUSE_NS;
                return removed;
            };
            pass.cursor = next;
        }

        self.pass = Some(pass);
        removed
    }

    fn begin(&mut self, bpf: &Bpf, now_ns: u64) -> Option<Pass> {
        let total = bpf.shares.total();
        let is_short = total > u64::from(bpf.flow_capacity / 2);
        let is_due = now_ns >= self.due_ns || is_short || (self.has_endings && total > 0);
        if !is_due {
            return None;
        }

        self.has_endings = false;
        Some(Pass {
            cursor: Cursor::default(),
            vacated: mem::take(&mut self.vacated),
            tallies: bpf.shares.held().map(|before| Tally { before, found: 0 }).collect(),
        })
    }
}

impl Pass {
    /// Counts an entry or removes its flow. Returns how many entries it removed.
    fn visit(
        &mut self,
        bpf: &Bpf,
        living: Option<&Living<'_>>,
        key: &FlowKey,
        value: &FlowValue,
        now_ns: u64,
    ) -> usize {
        let account = usize::from(value.account()) % ACCOUNTS;
        let entries = weight(key.kind, value.state).cast_signed();
        let read = |key: &FlowKey| {
            let value = bpf.flows.get(&codec::flow_bytes(key)).ok()??;
            Some(codec::flow(&value)?.base)
        };

        let partner = flow::partner(key, value);
        let has_expired = || {
            // The client's entry decides for the whole flow, so that the flow is counted once.
            let other = partner.as_ref().and_then(read);
            (entries > 0 || other.is_none()) && flow::expired(now_ns, key, value, other.as_ref())
        };
        let is_idle = now_ns.saturating_sub(value.last_ns) >= flow::ORPHAN_NS;
        let is_abandoned = entries > 0 && self.is_abandoned(living, key, value);
        let has_ended = is_abandoned || (is_idle && has_expired());

        // A packet may have renewed or replaced the flow since the batch was read.
        if !has_ended || read(key) != Some(*value) {
            self.tallies[account].found += entries;
            return 0;
        }

        // If a program has removed the flow first, it has lowered the counts too.
        let take = |key: &FlowKey| bpf.flows.take(&codec::flow_bytes(key)).unwrap_or(false);
        if !take(key) {
            return 0;
        }
        bpf.shares.charge(account, -entries);
        self.tallies[account].before = self.tallies[account].before.wrapping_sub(entries);
        if balance::is_counted(key.kind, value.state) {
            bpf.count_expired(value.endpoint);
        }

        // A flow of the address's next owner may have taken the other entry over.
        let expected = flow::partner_value(key, value);
        let is_own = |key: &FlowKey| read(key).is_some_and(|it| flow::is_same(&it, &expected));
        1 + usize::from(partner.is_some_and(|partner| is_own(&partner) && take(&partner)))
    }

    /// Whether the flow's client or backend has ended.
    fn is_abandoned(&self, living: Option<&Living<'_>>, key: &FlowKey, value: &FlowValue) -> bool {
        let Some(living) = living else { return false };
        let Ok(endpoint) = EndpointId::new(value.endpoint) else { return false };
        let lacks = |key: Key| !living.desired.objects.contains_key(&key);

        match key.kind {
            FLOW_MESH => lacks(Key::Endpoint(endpoint)),
            FLOW_SELF => lacks(Key::Port(LinkRef::Veth(endpoint))),
            FLOW_VIP => {
                let client = (key.vni, key.src);
                lacks(Key::Endpoint(endpoint))
                    || !(living.clients.contains(&client) || living.routed.contains(&key.vni))
                    || self.vacated.get(&client).is_some_and(|at_ns| value.last_ns < *at_ns)
            }
            _ => false,
        }
    }

    /// Corrects the accounts, which miss the flows of older programs and those that sweeps remove.
    fn finish(&self, bpf: &Bpf) {
        for (account, (tally, after)) in self.tallies.iter().zip(bpf.shares.held()).enumerate() {
            let error = tally.error(after);
            if error != 0 {
                bpf.shares.charge(account, error);
            }
        }

        bpf.shares.restore_total();
        bpf.shares.write_sizes();
        bpf.shares.limit_refusals(monotonic_ns() + REFUSAL_NS);
    }
}

/// Who can have flows.
struct Living<'a> {
    desired: &'a Desired,
    clients: BTreeSet<Client>,
    /// The networks on which a task may send from other addresses than its own.
    routed: BTreeSet<u32>,
}

impl<'a> Living<'a> {
    fn new(desired: &'a Desired) -> Self {
        let mut living = Self { desired, clients: BTreeSet::new(), routed: BTreeSet::new() };
        for port in ports_in(desired) {
            living.clients.extend(addresses_of(port).map(|address| (port.vni, wide(address))));
            if port.router || port.routes {
                living.routed.insert(port.vni);
            }
        }
        living
    }
}

/// The interfaces of this node's tasks.
pub(super) fn ports_in(desired: &Desired) -> impl Iterator<Item = &PortEntry> {
    let before = desired.objects.range(..Key::Port(LinkRef::Index(0))).rev();
    before.map_while(|(_, value)| match value {
        Value::Port(port) => Some(port),
        _ => None,
    })
}

fn addresses_of(port: &PortEntry) -> impl Iterator<Item = IpAddr> {
    port.addresses.v4.map(IpAddr::V4).into_iter().chain(port.addresses.v6.map(IpAddr::V6))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_changes_during_a_pass_cannot_explain_is_corrected() {
        for (before, found, after, error) in
            [(0, 500, 900, 0), (900, 500, 0, 0), (-4, 10, -4, 14), (80, 0, 90, -80)]
        {
            assert_eq!(Tally { before, found }.error(after), error);
        }
    }
}

//! Looks up flows, and applies the state transitions of `mesh_ebpf_core::flow` to their entries.

use aya_ebpf::{
    helpers::generated::bpf_ktime_get_coarse_ns, macros::map, maps::PerCpuArray,
    programs::TcContext,
};
use mesh_ebpf_abi::{
    Counter, FLOW_MESH, FLOW_SELF, FLOW_STATE_ALONE, FLOW_STATE_AWAITS_ANSWER, FLOW_STATE_COUNTED,
    FLOW_STATE_FIN, FLOW_STATE_FIN_REPLY, FLOW_STATE_REPLIED, FLOW_STATE_RESET, FLOW_STATE_REVIVED,
    FLOW_STATE_WATCHED, Flow, FlowKey, FlowValue, Load, Outcomes,
};
use mesh_ebpf_core::{
    balance::is_counted,
    family::{Address, V6},
    flow::{self, Step},
    share::weight,
    wire::{PROTOCOL_SCTP, TCP_ACK, TCP_SYN},
};

use crate::{
    global::{self, argument},
    loads,
    maps::{
        NO_EXIST, count,
        flow_tables::{established, lru, whole},
    },
    outcomes,
    packet::{opaque, skb},
    scratch::{self, Slots},
    share::{self, Lru},
};

const ANY: u64 = 0;
/// `-EEXIST`.
const EXISTS: i32 = -17;

#[map]
static SCRATCH: PerCpuArray<Slots<Keyed>> = PerCpuArray::with_max_entries(1, 0);

/// A handle to an entry in one of the two flow tables.
#[derive(Clone, Copy)]
pub struct Entry {
    at: *mut FlowValue,
    established: bool,
}

/// Reads the coarse clock. It is cheaper than the exact time, and suffices for timeouts of seconds.
#[inline(always)]
pub fn now() -> u64 {
    // SAFETY: the helper takes no arguments.
    unsafe { bpf_ktime_get_coarse_ns() }
}

/// Finds a flow's entry.
#[inline(always)]
pub fn find(key: &FlowKey, now_ns: u64) -> Option<Entry> {
    if let Some(at) = established::get(key) {
        return Some(Entry { at, established: true });
    }
    let at = lru::get(key)?;
    let entry = Entry { at, established: false };
    if flow::is_forgotten(now_ns, key.protocol, entry.value()) { None } else { Some(entry) }
}

impl Entry {
    /// The flow's backend, translation and state.
    #[inline(always)]
    pub fn value(&self) -> &FlowValue {
        // SAFETY: RCU keeps the entry's memory alive for the program's run. It may be written
        // meanwhile; each field is a plain integer.
        unsafe { &*self.at }
    }

    /// Counts the packet if it is a watched flow's first request or answer. It must have no outer
    /// headers. Call this before [`Entry::advance`], which may move the entry.
    #[inline(always)]
    pub fn watch(&self, ctx: &TcContext, key: &FlowKey, reply: bool) {
        if self.value().state & FLOW_STATE_AWAITS_ANSWER != 0
            && let Some(flow) = whole(self.at)
        {
            let key = core::ptr::from_ref(key).cast_mut();
            // Linux 6.1 requires a result, which the compiler drops if it is unused.
            opaque(outcomes::answers::count_data(skb(ctx), key, flow, reply.into()) as usize);
        }
    }

    /// Updates the flow for a packet with these TCP flags, which are 0 for other protocols. Returns
    /// `false` if the packet starts a new flow, which the caller must [`create`].
    #[inline(always)]
    pub fn advance(&self, key: &FlowKey, reply: bool, flags: u8, now_ns: u64) -> bool {
        let value = self.value();
        if flow::is_stale(now_ns, value) {
            // SAFETY: RCU keeps the entry alive for the program's run. Concurrent writers store
            // nearly the same time, so any may win.
            unsafe { (*self.at).last_ns = now_ns };
        }
        // The fast path, which nearly every packet takes: an established flow whose state does not
        // change.
        if self.established && !flow::changes_state(flags) {
            return true;
        }
        self.transition(key, u32::from(flags) | if reply { REPLY } else { 0 }) != 0
    }

    /// Like [`Entry::advance`], for a flow that this node receives from one node and forwards to
    /// another. Replies bypass this node, so the flow's state is inferred from the client's packets
    /// alone.
    #[inline(always)]
    pub fn relay(&self, flags: u8, now_ns: u64) -> bool {
        let value = self.value();
        if flow::is_stale(now_ns, value) {
            // SAFETY: RCU keeps the entry alive for the program's run, and it holds only integers.
            unsafe { (*self.at).last_ns = now_ns };
        }
        let Some(state) = flow::relayed(value.state, flags) else { return false };
        if state != value.state {
            self.set(state);
        }
        true
    }

    /// Whether the flow has had no reply yet. Call this after [`Entry::advance`].
    #[inline(always)]
    pub fn is_half_open(&self, key: &FlowKey) -> bool {
        // If `advance` has just made the flow established, `self` is the stale copy in `FLOWS_NEW`.
        // So check the established table too.
        !self.established
            && established::get(key).is_none()
            && !flow::is_answered(self.value().state)
    }

    /// Records the node at which the client's packets enter the cluster, so that replies go back to
    /// that node.
    #[inline(always)]
    pub fn comes_by(&self, key: &FlowKey, node: u64) {
        if self.value().node != node {
            flow_reroute(core::ptr::from_ref(key).cast_mut(), self.at, node);
        }
    }

    /// Removes the flow.
    #[inline(always)]
    pub fn forget(&self, key: &FlowKey) {
        self.transition(key, FORGET);
    }

    /// Marks an ended flow as [revived](FLOW_STATE_REVIVED). It is not established again before its
    /// backend has answered.
    #[inline(always)]
    pub fn revive(&self, now_ns: u64) {
        self.set(self.value().state & !FLOW_STATE_REPLIED | FLOW_STATE_REVIVED);

        if let Some(flow) = whole(self.at) {
            // SAFETY: RCU keeps the entry alive for the program's run, and it holds only integers.
            unsafe { ((*flow).base.last_ns, (*flow).started_ns) = (now_ns, now_ns) };
        }
    }

    /// When the flow began, or when its resets were last [withheld](crate::withheld) anew. A
    /// migration makes it 0.
    #[inline(always)]
    pub fn started_ns(&self) -> u64 {
        // SAFETY: RCU keeps the entry alive for the program's run, and it holds only integers.
        whole(self.at).map_or(0, |at| unsafe { (*at).started_ns })
    }

    #[inline(always)]
    fn transition(&self, key: &FlowKey, event: u32) -> u32 {
        let started_ns = self.started_ns();
        let event = event | if self.established { ESTABLISHED } else { 0 };
        flow_transition(core::ptr::from_ref(key).cast_mut(), self.at, event, started_ns)
    }

    #[inline(always)]
    fn set(&self, state: u16) {
        // SAFETY: RCU keeps the entry alive for the program's run, and it holds only integers.
        unsafe { (*self.at).state = state };
    }
}

/// Records that a flow to a published port now enters the cluster at `node`, so that its replies go
/// back there. Updates the entries of both directions.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn flow_reroute(key: *mut FlowKey, value: *mut FlowValue, node: u64) -> u32 {
    // SAFETY: the key is only read. The value is a map entry of integers, which RCU keeps alive.
    let (Some(key), Some(value)) = (unsafe { (argument(key), argument(value)) }) else { return 0 };
    value.node = node;
    let Some(mut claim) = scratch::claim(&SCRATCH) else { return 0 };
    let partner = &mut claim.scratch.partner;
    if flow::write_partner_of(FLOW_MESH, key, value, partner)
        && let Some(at) = established::get(partner).or_else(|| lru::get(partner))
    {
        // SAFETY: RCU keeps the entry alive for the program's run, and it holds only integers.
        unsafe { (*at).node = node };

        // The new ingress node has chosen the backend anew, so its resets are withheld again.
        if let Some(flow) = whole(at)
            && value.state & (FLOW_STATE_RESET | FLOW_STATE_REVIVED) != 0
        {
            // SAFETY: as above.
            unsafe { (*flow).started_ns = now() };
        }
    }
    1
}

/// A bit of `flow_transition`'s `event`: remove the flow. The low byte of `event` holds the TCP
/// flags.
const FORGET: u32 = 1 << 8;
/// A bit of `flow_transition`'s `event`: the packet is a reply.
const REPLY: u32 = 1 << 9;
/// A bit of `flow_transition`'s `event`: the entry is in the table of established flows.
const ESTABLISHED: u32 = 1 << 10;

/// The slow path of [`Entry::advance`], for a packet that may change its flow's state. Returns 0 if
/// the flow has ended, so that its backend and translation no longer apply. This is a
/// [global](crate::global) BPF function.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn flow_transition(
    key: *mut FlowKey,
    at: *mut FlowValue,
    event: u32,
    started_ns: u64,
) -> u32 {
    // SAFETY: the key is only read. The value is a map entry of integers, which RCU keeps alive.
    let (Some(key), Some(at)) = (unsafe { (argument(key), argument(at)) }) else { return 1 };
    if at.state & FLOW_STATE_WATCHED != 0 {
        // Linux 6.1 requires a result of a global function, which the compiler drops if unused.
        opaque(outcomes::count_outcome(at, event & REPLY, event, started_ns) as usize);
    }
    let entry = &Entry { at, established: event & ESTABLISHED != 0 };
    let (flags, reply) = (event & !(REPLY | ESTABLISHED), event & REPLY);
    let value = entry.value();
    let step = if flags == FORGET {
        Step::Restart
    } else {
        flow::step(entry.established, value.state, reply != 0, flags as u8)
    };
    match step {
        Step::Keep => return 1,
        Step::Mark(state) => {
            entry.set(state);
            return 1;
        }
        _ => {}
    }
    let Some(mut claim) = scratch::claim(&SCRATCH) else { return 1 };
    let Keyed { key: own_key, scratch } = &mut *claim;
    *own_key = global::copy(key);
    let key = &*own_key;
    let paired = flow::write_partner(key, value, &mut scratch.partner);
    (scratch.own.started_ns, scratch.value.started_ns) = (started_ns, started_ns);
    match step {
        Step::Keep | Step::Mark(_) => {}
        Step::MarkBoth(state) => {
            entry.set(state);
            if paired {
                mark(entry.established, &scratch.partner, state);
            }
        }
        Step::CheckPartner => {
            if paired {
                check_partner(key, entry, flags as u8 & TCP_SYN != 0, scratch);
            }
        }
        Step::Promote => {
            copy(value, &mut scratch.value.base);
            if !share::has_room(value.account()) || !establish(key, &scratch.value) {
                count(Counter::FlowTableFull);
            }
        }
        Step::Close(state) => {
            entry.set(state);
            copy(value, &mut scratch.own.base);
            put(key, &scratch.own);
            if paired {
                flow::write_partner_value(key, value, &mut scratch.value.base);
                put(&scratch.partner, &scratch.value);
                retire(&scratch.partner, &scratch.value.base);
            }
            retire(key, &scratch.own.base);
        }
        // The packet starts a new connection with the ports of an unestablished flow. A plain SYN
        // opens a new flow, which can reuse the old flow's entries, so keep them. A SYN-ACK might
        // not open a flow, so it goes to the next arm, which removes them.
        Step::Restart if !entry.established && flags & (FORGET | u32::from(TCP_ACK)) == 0 => {
            return 0;
        }
        Step::Restart => {
            copy(value, &mut scratch.own.base);
            // A flow that became established may have left a stale copy in `FLOWS_NEW`. Remove that
            // copy before the established entry, or a concurrent look-up could fall back to it.
            lru::remove(key);
            if paired {
                lru::remove(&scratch.partner);
            }
            if entry.established {
                retire(key, &scratch.own.base);
                if paired {
                    flow::write_partner_value(key, &scratch.own.base, &mut scratch.value.base);
                    retire(&scratch.partner, &scratch.value.base);
                }
            }
            return 0;
        }
    }
    1
}

#[inline(always)]
fn mark(established: bool, key: &FlowKey, state: u16) {
    let at = if established { established::get(key) } else { lru::get(key) };
    if let Some(at) = at {
        let shared = state & (FLOW_STATE_FIN | FLOW_STATE_FIN_REPLY | FLOW_STATE_RESET);
        // SAFETY: RCU keeps the entry alive for the program's run, and it holds only integers.
        unsafe { (*at).state = (*at).state & !FLOW_STATE_RESET | shared };
    }
}

/// Inserts a flow's client-to-backend entry into the table of established flows. Returns `false` if
/// the table is full. If two CPUs race, only one adds the flow to its backend's load.
#[inline(always)]
fn establish(key: &FlowKey, value: &Flow) -> bool {
    let entered = established::insert(key, value, NO_EXIST);
    if entered.is_ok() {
        share::charge(value.base.account(), weight(key.kind, value.base.state));
        if is_counted(key.kind, value.base.state) {
            loads::opened(&value.base.endpoint);
        }
    }
    matches!(entered, Ok(()) | Err(EXISTS))
}

/// Removes an entry from the table of established flows, and lowers its backend's load if the entry
/// counted towards it. `value` is a copy of the entry.
#[inline(always)]
fn retire(key: &FlowKey, value: &FlowValue) {
    if !established::remove(key) {
        return;
    }

    share::charge(value.account(), weight(key.kind, value.state).wrapping_neg());
    if is_counted(key.kind, value.state) {
        loads::closed(&value.endpoint);
    }
}

/// Restores the other direction's entry if it is missing, and moves both entries to the established
/// table once a reply has been seen.
#[inline(always)]
fn check_partner(key: &FlowKey, entry: &Entry, syn: bool, scratch: &mut Scratch) {
    let value = entry.value();
    flow::write_partner_value(key, value, &mut scratch.value.base);
    if entry.established {
        if established::get(&scratch.partner).is_none() {
            let _ = established::insert(&scratch.partner, &scratch.value, ANY);
        }
        return;
    }
    let Some(other) = lru::get(&scratch.partner) else {
        insert(&scratch.partner, &scratch.value);
        return;
    };
    // SAFETY: RCU keeps the entry alive for the program's run, and it holds only integers.
    let replied = unsafe { (*other).state } & FLOW_STATE_REPLIED != 0;
    if !replied || syn {
        return;
    }
    // Move the flow's two entries to the established table. The reply direction goes first, so that
    // the forward entry is never there without it.
    scratch.value.base.state |= FLOW_STATE_REPLIED;
    if !share::has_room(value.account())
        || established::insert(&scratch.partner, &scratch.value, ANY).is_err()
    {
        // The workload has no more room, so the flow stays in `FLOWS_NEW`, where it may be evicted.
        // The flag gives it the timeout of an established flow.
        entry.set(value.state | FLOW_STATE_REPLIED);
        count(Counter::FlowTableFull);
        return;
    }
    copy(value, &mut scratch.value.base);
    if !establish(key, &scratch.value) {
        established::remove(&scratch.partner);
        entry.set(value.state | FLOW_STATE_REPLIED);
        count(Counter::FlowTableFull);
    }
}

/// Writes an entry into the table of unestablished flows (`FLOWS_NEW`). Returns `false` on failure.
#[inline(always)]
fn put(key: &FlowKey, value: &Flow) -> bool {
    lru::get(key).is_some_and(|at| renew(at, value)) || insert(key, value)
}

/// Inserts an entry into the LRU table `FLOWS_NEW`, and looks it up to mark it as referenced. The
/// kernel evicts unreferenced entries first, so a full table would otherwise evict a new flow
/// before its reply arrives.
#[inline(always)]
fn insert(key: &FlowKey, value: &Flow) -> bool {
    let at = core::ptr::from_ref(key).cast_mut();
    opaque(room_for_flow(at, value.base.account().into()) as usize);

    lru::insert(key, value, ANY).is_ok() && lru::get(key).is_some()
}

/// [`share::make_room`] in `FLOWS_NEW`, as a [global](crate::global) function.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn room_for_flow(key: *mut FlowKey, account: u32) -> u32 {
    // SAFETY: the key is only read.
    let Some(key) = (unsafe { argument(key) }) else { return 0 };
    share::make_room::<NewFlows>(key, account as u16)
}

struct NewFlows;

impl Lru for NewFlows {
    type Key = FlowKey;
    const INDEX: usize = mesh_ebpf_abi::share::lru::FLOWS;

    #[inline(always)]
    fn last_ns(key: &FlowKey) -> u64 {
        // SAFETY: RCU keeps the entry alive for the program's run, and it holds only integers.
        lru::get(key).map_or(0, |at| unsafe { (*at).last_ns })
    }

    #[inline(always)]
    fn evict(key: &FlowKey) -> bool {
        let Some(at) = lru::get(key) else { return false };
        // SAFETY: RCU keeps the entry alive for the program's run, and it holds only integers.
        let value = unsafe { &*at };

        let sees_replies = flow::is_reply(key.kind) || value.state & FLOW_STATE_ALONE != 0;
        let awaits_reply = sees_replies
            && !flow::is_answered(value.state)
            && now() < value.last_ns.wrapping_add(flow::NEW_NS);
        lru::remove(key);
        awaits_reply
    }
}

/// Updates the state and times of an entry in `FLOWS_NEW`, if it has the same backend and
/// translation as `value`.
///
/// Unlike an insertion, this takes no lock and evicts nothing. It never writes the backend or
/// translation, because the kernel may give the entry's memory to another flow at any time.
#[inline(always)]
fn renew(at: *mut FlowValue, Flow { base: value, started_ns, .. }: &Flow) -> bool {
    let Some(whole) = whole(at) else { return false };
    // SAFETY: RCU keeps the entry alive for the program's run, and it holds only integers.
    unsafe {
        let same = flow::is_same(&*at, value) && (*at).node == value.node;
        if same {
            ((*at).last_ns, (*at).state) = (value.last_ns, value.state);
            (*whole).started_ns = *started_ns;
        }
        same
    }
}

/// Creates both entries of a new flow, and returns the client's port after translation. `fill`
/// writes the backend and translation. Set `distinct` if different flows can have the same tuple
/// after translation: the client's port is then remapped on a collision. Otherwise `fill` sets it.
#[inline(always)]
pub fn create<const KIND: u8>(
    key: &FlowKey,
    distinct: bool,
    hash: u32,
    fill: impl FnOnce(&mut FlowValue),
) -> Result<u16, Counter> {
    let mut claim = scratch::claim(&SCRATCH).ok_or(Counter::DropFlowTable)?;
    let Keyed { key: own_key, scratch } = &mut *claim;
    let Scratch { own, partner, value, no_load, no_outcomes, .. } = scratch;
    fill(&mut own.base);

    // A copy on the stack is faster, but the caller for published ports has no room there.
    let key = if KIND == FLOW_MESH {
        *own_key = global::copy(key);
        &*own_key
    } else {
        &global::copy(key)
    };

    (own.started_ns, value.started_ns) = (own.base.last_ns, own.base.last_ns);
    if KIND != FLOW_SELF && own.base.state & FLOW_STATE_WATCHED != 0 {
        outcomes::began(own, value, no_outcomes);
    }
    // Use a null pointer instead of an `Option`. LLVM would spill the uninitialised payload of a
    // `None` to the stack, which the verifier rejects.
    let before = lru::get(key).unwrap_or(core::ptr::null_mut());
    // SAFETY: RCU keeps the entry alive for the program's run, and it holds only integers.
    if let Some(before) = unsafe { before.as_ref() } {
        // An earlier flow had the same key. If it went to another backend, remove its reply entry,
        // so that late packets from that backend are not taken for replies to the new flow. Keep
        // the entry if an unrelated flow has taken it over.
        if !flow::is_same(before, &own.base) && flow::write_partner_of(KIND, key, before, partner) {
            flow::write_partner_value_of(KIND, key, before, &mut value.base);
            // SAFETY: RCU keeps the entry alive for the program's run, and it holds only integers.
            if lru::get(partner).is_some_and(|at| flow::is_same(unsafe { &*at }, &value.base)) {
                lru::remove(partner);
            }
        }
    }
    if own.base.state & FLOW_STATE_ALONE == 0 {
        let mut attempt = 0;
        loop {
            if distinct {
                own.base.client_port_be = flow::client_port(key.sport_be, hash, attempt);
            }
            flow::write_partner_value_of(KIND, key, &own.base, &mut value.base);
            if flow::write_partner_of(KIND, key, &own.base, partner)
                && (!distinct || is_free(partner, &value.base, own.base.last_ns, attempt))
            {
                break;
            }
            attempt += 1;
            // SCTP's ports cannot be translated, so do not try another port after a collision.
            if attempt == PORT_ATTEMPTS || key.protocol == PROTOCOL_SCTP {
                return Err(Counter::DropFlowTable);
            }
        }
        if !put(partner, value) {
            return Err(Counter::DropFlowTable);
        }
    }
    if (before.is_null() || !renew(before, own)) && !insert(key, own) {
        return Err(Counter::DropFlowTable);
    }
    count(Counter::FlowNew);
    if own.base.state & FLOW_STATE_COUNTED != 0 {
        loads::began(&own.base.endpoint, no_load);
    }
    Ok(own.base.client_port_be)
}

/// Removes both entries of a flow. Unlike [`Entry::forget`], this calls no function, and so needs
/// little stack. `value` may be the entry itself.
#[inline(always)]
pub fn remove(key: &FlowKey, value: &FlowValue, reply: &FlowKey) {
    retire(key, value);
    established::remove(reply);
    lru::remove(key);
    lru::remove(reply);
}

/// Records a flow that has one entry and no translation. Its first packet came by `link`.
#[inline(always)]
pub fn note(key: &FlowKey, now_ns: u64, link: u32) {
    let Some(mut claim) = scratch::claim(&SCRATCH) else { return };
    let own = &mut claim.scratch.own;
    // Use `key.pad`, which is always zero, in place of a literal 0. With a literal, LLVM would
    // clear the fields with a call to `memset`.
    let none = u64::from(key.pad);
    own.started_ns = now_ns;
    own.base = FlowValue {
        addr: V6::narrow(key.src).wide(),
        endpoint: none,
        node: none,
        last_ns: now_ns,
        port_be: 0,
        client_port_be: 0,
        state: FLOW_STATE_ALONE,
        pad: 0,
    };
    own.base.pad = share::of_link(link);
    // Ignore a failure: the flow's next packet tries again. A full `FLOWS_NEW` is no obstacle,
    // because it evicts an old entry.
    insert(key, own);
}

/// Whether a new flow may take this flow table key, because no other live flow uses it.
///
/// If the key is taken, the caller tries another source port, up to `PORT_ATTEMPTS` in all. In the
/// second half of those attempts, flows that have seen a TCP reset no longer count as live. Their
/// entries last for minutes in case they resume, and could otherwise use up a busy client's ports.
#[inline(always)]
fn is_free(key: &FlowKey, value: &FlowValue, now_ns: u64, attempt: u32) -> bool {
    find(key, now_ns).is_none_or(|entry| {
        let state = entry.value().state;
        flow::is_closed(state)
            || flow::is_same(entry.value(), value)
            || (attempt >= PORT_ATTEMPTS / 2 && state & FLOW_STATE_RESET != 0)
    })
}

/// Copies a value field by field, because LLVM would call `memmove` for an assignment.
#[inline(always)]
fn copy(from: &FlowValue, to: &mut FlowValue) {
    let FlowValue { endpoint, node, last_ns, port_be, client_port_be, state, pad, .. } = *from;
    let addr = V6::narrow(from.addr).wide();
    *to = FlowValue { addr, endpoint, node, last_ns, port_be, client_port_be, state, pad };
}

/// How many source ports a new flow tries if they collide with other flows. After that its packet
/// is dropped, and the client will retry.
pub const PORT_ATTEMPTS: u32 = 4;

/// [`Scratch`], and the copy of its key that a global function needs. The stack has no room for it.
#[repr(C)]
struct Keyed {
    key: FlowKey,
    scratch: Scratch,
}

/// Scratch space in which a BPF program builds flow table entries before it inserts them.
#[repr(C)]
struct Scratch {
    partner: FlowKey,
    pad: u32,
    /// A buffer for building an entry. Its last two fields are never written, so they stay zero.
    /// The same holds for `own`.
    value: Flow,
    own: Flow,
    /// The initial value of a new `LOADS` entry. It is never written, so it stays zero.
    no_load: Load,
    /// The same for `OUTCOMES`.
    no_outcomes: Outcomes,
}

//! Forwards a datagram's later fragments like its first fragment, which has the ports.
//!
//! The first fragment is handled like any packet. `FRAGMENTS` records its translated addresses and
//! where it went, and later fragments get the same treatment without flow look-ups or further
//! checks. Nothing is reassembled.
//!
//! A fragment that arrives before the first is *held*: it is copied to the ring buffer
//! `HELD_FRAGMENTS`, where a datagram's fragments form a list. A BPF program can redirect only one
//! packet. So when the first fragment arrives, a clone of it is sent to this node's VXLAN device,
//! whose program overwrites the clone with a held fragment (*replays* it). Each replay sends
//! another clone for the next fragment in the list.
//!
//! Both maps have a fixed size and overwrite their oldest entries. Neither holds flows, so
//! fragments cannot evict any.

pub mod datagram;

use core::intrinsics::{AtomicOrdering::SeqCst, atomic_cxchg, atomic_xadd, atomic_xchg};

use aya_ebpf::{
    bindings::{__sk_buff, BPF_F_RECOMPUTE_CSUM, TC_ACT_SHOT},
    helpers::generated as bpf,
    macros::map,
    maps::{Array, LruHashMap},
    programs::TcContext,
};
use mesh_ebpf_abi::{Counter, egress};
use mesh_ebpf_core::mac::{self, Mac};

use self::datagram::{Datagram, Entry, Key, Origin, exit, role};
use crate::{
    flows,
    ip::{Family, Ip, shape},
    maps::{ENDPOINTS, NO_EXIST, config, count, get, load},
    packet::{
        FOLLOW, L3, LOOPBACK, PASS, REDIRECT, ROUTE, TUNNEL, Verdict, add_ethernet, encode, opaque,
        read, resize, send_to_self, settle, to_ingress, to_peer, write,
    },
    work::Work,
};

/// The maximum time between the fragments of a datagram.
const TIMEOUT_NS: u64 = 10_000_000_000;
/// The maximum number of fragmented datagrams that are tracked at once.
const DATAGRAMS: u32 = 4096;
/// The size of the ring buffer for fragments that arrive before their first fragment. It has room
/// for 15 datagrams of the largest size.
const RING: usize = 1 << 20;
/// The largest fragment that can be stored until its datagram's first fragment arrives. A stored
/// fragment is sent by resizing and overwriting a clone of another packet, and the kernel does not
/// let BPF grow a packet much beyond this size.
const HELD_MAX: usize = 1 << 14;
/// Positions in the ring buffer `HELD_FRAGMENTS` are measured in units of this many bytes.
const UNIT: usize = 8;

#[map]
static FRAGMENTS: LruHashMap<Key, Entry> = LruHashMap::with_max_entries(DATAGRAMS, 0);
#[map]
static HELD_FRAGMENTS: Array<Ring> = Array::with_max_entries(1, 0);

#[repr(C)]
struct Ring {
    /// The space allocated so far, in multiples of [`UNIT`].
    used: u64,
    /// The ring buffer, plus spare room for one stored fragment and its header. A fragment that
    /// begins near the ring's end extends into that room instead of wrapping.
    bytes: [u8; RING + size_of::<Held>() + HELD_MAX],
}

/// The header that precedes each fragment's IP packet in `HELD_FRAGMENTS`.
#[repr(C)]
struct Held {
    origin: Origin,
    /// The position in the ring of the datagram's previously stored fragment, or 0.
    next: u32,
    len: u32,
}

/// Begins to track a parsed fragment, whose IP header is at offset `at`.
///
/// Returns `None` for a datagram's first fragment, which the caller handles like any packet. For
/// any other fragment, it sets `datagram.role` to the [`role`] given in `later`, and returns the
/// verdict.
#[inline(always)]
pub fn arrive<A: Family>(
    ctx: &TcContext,
    at: usize,
    ip: &Ip<A>,
    datagram: &mut Datagram,
    origin: Origin,
    later: u32,
) -> Option<Verdict> {
    let Some(piece) = A::piece(ctx, at) else { return Some(Err(Counter::DropMalformed)) };
    let key = &mut datagram.key;
    (key.src, key.dst) = (ip.tuple.src.wide(), ip.tuple.dst.wide());
    (key.origin, key.id, key.protocol) = (origin, piece.id, ip.tuple.protocol.into());
    (datagram.len, datagram.at) = (piece.len, at as u32);
    datagram.end = if ip.is(shape::MORE) { 0 } else { piece.offset + piece.len };
    datagram.role = if piece.offset == 0 { role::FIRST } else { later };
    settle(datagram);
    (piece.offset != 0).then_some(Ok(FOLLOW))
}

/// The datagram's entry, which is created if there is none or if it has timed out.
#[inline(always)]
fn entry(datagram: &mut Datagram) -> Option<*mut Entry> {
    let now = flows::now();
    if let Some(entry) = FRAGMENTS.get_ptr_mut(&datagram.key) {
        if now.saturating_sub(load!((*entry).since_ns)) < TIMEOUT_NS {
            return Some(entry);
        }
        let _ = FRAGMENTS.remove(&datagram.key);
    }
    datagram.blank.since_ns = now;
    // The insertion fails if another CPU has just created the entry. The look-up below then finds
    // that entry.
    let _ = FRAGMENTS.insert(&datagram.key, &datagram.blank, NO_EXIST);
    FRAGMENTS.get_ptr_mut(&datagram.key)
}

/// Records the verdict on a first fragment, and starts to send the fragments that arrived before
/// it.
#[inline(always)]
pub fn decided<A: Family>(skb: *mut __sk_buff, work: &mut Work<A>, code: i32) {
    work.datagram.exit = match code {
        PASS => exit::STACK,
        ROUTE => exit::ROUTE,
        TUNNEL => exit::TUNNEL,
        REDIRECT => exit::LOCAL,
        _ => exit::DROP,
    };
    record(skb, work);
}

#[inline(never)]
fn record<A: Family>(skb: *mut __sk_buff, Work { way, datagram, ip, .. }: &mut Work<A>) {
    let ctx = &TcContext::new(skb);
    let Some(entry) = entry(datagram) else { return };
    // If the first fragment was turned into an ICMP error, the later fragments are dropped.
    let exit = if ip.is_fragment() { datagram.exit } else { exit::DROP };
    let eth = read(ctx, 0).unwrap_or_default();
    datagram.key.write_to(entry);
    // SAFETY: RCU keeps the entry alive for the program's run, and it holds only integers.
    settle(unsafe { &mut *entry });
    // SAFETY: RCU keeps the entry's memory alive for the program's run, and all its fields are
    // integers.
    //
    // Other CPUs may be handling later fragments, and read `exit` to learn where the first fragment
    // went. The atomic exchanges are barriers, so a CPU that sees the new `exit` also sees the
    // fields written before it. A CPU that adds a fragment to the waiting list (`held`) after it
    // was emptied here also sees the new `exit`.
    let held = unsafe {
        ((*entry).src, (*entry).dst) = (ip.tuple.src.wide(), ip.tuple.dst.wide());
        (*entry).way.copy_from(way);
        ((*entry).eth, (*entry).since_ns) = (eth, flows::now());
        ((*entry).passed, (*entry).len) = (datagram.len.into(), 0);
        atomic_xchg::<u32, { SeqCst }>(&raw mut (*entry).exit, exit);
        atomic_xchg::<u64, { SeqCst }>(&raw mut (*entry).held, 0)
    };
    if held != 0
        && exit > exit::STACK
        && let Ok(config) = config()
    {
        send_to_self(ctx, config, Mac::new(mac::REPLAY, held));
    }
}

/// Sends a later fragment where the first fragment went, or stores it if the first has not arrived.
/// Returns an encoded verdict.
#[inline(never)]
pub fn follow<A: Family>(skb: *mut __sk_buff, work: &mut Work<A>) -> i32 {
    encode(try_follow(&TcContext::new(skb), work))
}

#[inline(always)]
fn try_follow<A: Family>(ctx: &TcContext, Work { way, datagram, ip, .. }: &mut Work<A>) -> Verdict {
    let may_be_hosts = datagram.role == role::LATER_OR_HOSTS;
    let lost = if may_be_hosts { Ok(PASS) } else { Err(Counter::DropFragment) };
    let Some(entry) = entry(datagram) else { return lost };
    if load!((*entry).exit) == exit::UNKNOWN {
        if datagram.role == role::REPLAYED || hold(ctx.skb.skb, datagram, entry) == 0 {
            return lost;
        }
        // Check again whether the first fragment has been handled. Another CPU may have just done
        // so, before this fragment was on the waiting list. The stored copy would then never be
        // sent, so this fragment must be sent now.
        if load!((*entry).exit) == exit::UNKNOWN {
            count(Counter::FragmentHeld);
            return Ok(if may_be_hosts { PASS } else { TC_ACT_SHOT as i32 });
        }
        // This fragment is sent now, but the CPU that handles the first fragment may send its
        // stored copy too. Leave its bytes out of `passed`: if they counted twice, the datagram
        // could seem complete too early.
        datagram.len = 0;
    }
    // SAFETY: RCU keeps the entry alive for the program's run, and it holds only integers.
    let (exit, eth, complete) = unsafe {
        (ip.tuple.src, ip.tuple.dst) = (A::narrow((*entry).src), A::narrow((*entry).dst));
        way.copy_from(&(*entry).way);
        if datagram.end != 0 {
            (*entry).len = datagram.end;
        }
        let len = u64::from(datagram.len);
        let (exit, eth) = ((*entry).exit, (*entry).eth);
        let passed = atomic_xadd::<u64, u64, { SeqCst }>(&raw mut (*entry).passed, len) + len;
        (exit, eth, passed == u64::from((&raw const (*entry).len).read_volatile()))
    };
    if !datagram.key.owns(entry) {
        return lost;
    }
    // Forget a complete datagram at once, because the sender may reuse its IP identification for a
    // datagram with other ports.
    if complete {
        let _ = FRAGMENTS.remove(&datagram.key);
    }
    match exit {
        exit::STACK => return Ok(PASS),
        exit::DROP => return Err(Counter::DropFragment),
        _ if datagram.at == 0 => add_ethernet::<A>(ctx)?,
        _ => {}
    }
    write(ctx, 0, eth)?;
    A::readdress(ctx, ip.tuple.src, ip.tuple.dst).ok_or(Counter::DropHelper)?;
    let id = Mac::from_words(eth.dst).id();
    match exit {
        exit::ROUTE => Ok(ROUTE),
        exit::TUNNEL => Ok(TUNNEL),
        _ if id == 0 => to_ingress(LOOPBACK),
        _ => match get!(ENDPOINTS, &id) {
            Some(link) if egress::is_link(id) => to_ingress(link.ifindex),
            Some(endpoint) if endpoint.ifindex != 0 => to_peer(ctx, config()?, endpoint.ifindex),
            _ => Err(Counter::DropNoEndpoint),
        },
    }
}

/// Returns the stored fragment at a position in the ring buffer. Positions start at 1, so that 0
/// can mean "none".
#[inline(always)]
fn held_at(ring: *mut Ring, position: u32) -> *mut Held {
    let offset = opaque(opaque(position.wrapping_sub(1) as usize * UNIT) & (RING - UNIT));
    // SAFETY: the mask keeps `offset` below `RING`, and the buffer extends past `RING` by enough
    // for one stored fragment and its header.
    unsafe { (&raw mut (*ring).bytes).cast::<u8>().add(offset).cast() }
}

/// Whether the stored fragment at `position` is still intact, because the ring buffer has not yet
/// wrapped around to it.
#[inline(always)]
fn is_intact(ring: *mut Ring, position: u32) -> bool {
    // SAFETY: the ring buffer lives as long as its map. Atomically adding 0 is a way to read `used`
    // with a memory barrier.
    let used =
        unsafe { atomic_xadd::<u64, u64, { SeqCst }>(&raw mut (*ring).used, opaque(0) as u64) };
    (used as u32).wrapping_sub(position) < (RING / UNIT) as u32
}

/// Masks `len` so that the verifier can see that it is between 1 and [`HELD_MAX`], and accepts it
/// as a BPF helper's size argument.
#[inline(always)]
fn bounded(len: u32) -> u32 {
    opaque(opaque(opaque(len.wrapping_sub(1) as usize) & (HELD_MAX - 1)) + 1) as u32
}

/// Stores a fragment in `HELD_FRAGMENTS` to wait for its datagram's first fragment. It becomes the
/// head of the datagram's list. Returns 0 on failure.
#[inline(never)]
fn hold(skb: *mut __sk_buff, datagram: &Datagram, entry: *mut Entry) -> u32 {
    let Some(ring) = HELD_FRAGMENTS.get_ptr_mut(0) else { return 0 };
    let len = TcContext::new(skb).len().wrapping_sub(datagram.at);
    if len as usize > HELD_MAX {
        return 0;
    }
    let units = (size_of::<Held>() + len as usize).div_ceil(UNIT) as u64;
    // SAFETY: the ring buffer lives as long as its map, and RCU keeps the entry alive. At any
    // position, the buffer has room for a header and the longest fragment that `bounded` allows.
    // The atomic addition reserves this fragment's space, so other CPUs get other positions.
    unsafe {
        let position = (atomic_xadd::<u64, u64, { SeqCst }>(&raw mut (*ring).used, units) as u32)
            .wrapping_add(1);
        let held = held_at(ring, position);
        (*held).origin = datagram.key.origin;
        (*held).len = len;
        if bpf::bpf_skb_load_bytes(skb.cast(), datagram.at, held.add(1).cast(), bounded(len)) != 0 {
            return 0;
        }
        for _ in 0..3 {
            let next = (&raw const (*entry).held).read_volatile();
            (*held).next = next as u32;
            if atomic_cxchg::<u64, { SeqCst }, { SeqCst }>(
                &raw mut (*entry).held,
                next,
                position.into(),
            )
            .1
            {
                return 1;
            }
        }
    }
    0
}

/// Replaces the packet with a fragment from `HELD_FRAGMENTS`, whose position is in the packet's
/// destination MAC. Returns an encoded verdict.
#[inline(never)]
pub fn replay<A: Family>(skb: *mut __sk_buff, work: &mut Work<A>) -> i32 {
    encode(try_replay(&TcContext::new(skb), work).ok_or(Counter::DropFragment))
}

#[inline(always)]
fn try_replay<A: Family>(ctx: &TcContext, Work { datagram, ip, .. }: &mut Work<A>) -> Option<i32> {
    let position = Mac::from_words(read(ctx, 0)?).id() as u32;
    let ring = HELD_FRAGMENTS.get_ptr_mut(0)?;
    let held = held_at(ring, position);
    let (next, len) = (load!((*held).next), load!((*held).len));
    if !is_intact(ring, position) {
        return None;
    }
    if next != 0 {
        send_to_self(ctx, config().ok()?, Mac::new(mac::REPLAY, next.into()));
    }
    resize(ctx, L3 as u32 + bounded(len)).ok()?;
    let flags = BPF_F_RECOMPUTE_CSUM.into();
    // SAFETY: `bounded` limits the length to `HELD_MAX`, and the ring buffer extends at least that
    // far past any stored fragment's header.
    if unsafe {
        bpf::bpf_skb_store_bytes(ctx.skb.skb, L3 as u32, held.add(1).cast(), bounded(len), flags)
    } != 0
    {
        return None;
    }
    let origin = Origin { node: load!((*held).origin.node), mac: load!((*held).origin.mac) };
    // Another CPU may have overwritten this part of the ring buffer during the copy. If so, discard
    // the copy.
    if !is_intact(ring, position) {
        return None;
    }
    ip.parse(ctx, L3).ok()?;
    arrive(ctx, L3, ip, datagram, origin, role::REPLAYED)?.ok()
}

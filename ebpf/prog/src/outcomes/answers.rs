//! Counts the first request of a watched connection, and the backend's first answer.
//!
//! Both entries of the flow carry the same progress, because either may be rebuilt from the other.
//! Twelve bytes of the answer are read, and none is kept.

use aya_ebpf::{bindings::__sk_buff, helpers::generated::bpf_skb_load_bytes, programs::TcContext};
use mesh_ebpf_abi::{
    DELAY_CLASSES, FLOW_STATE_ASKED, FLOW_STATE_AWAITS_ANSWER, FLOW_STATE_FIN, FLOW_STATE_RESET,
    Flow, FlowKey,
};
use mesh_ebpf_core::{
    flow,
    outcome::{delay_class, status_class},
    wire::{
        FragmentHeader, Ipv4Header, Ipv6Header, PROTOCOL_FRAGMENT, TCP_RST, TCP_SYN, TcpHeader,
    },
};

use super::{OUTCOMES, now};
use crate::{
    global::{self, argument},
    maps::{
        add,
        flow_tables::{established, lru, whole},
    },
    packet::{L3, L4, L4_V6, opaque, read, skb, zero},
};

/// Counts a segment of a flow that awaits its answer. The packet must have no outer headers. This
/// is a [global](crate::global) BPF function.
#[inline(never)]
#[unsafe(no_mangle)]
pub extern "C" fn count_data(
    skb: *mut __sk_buff,
    key: *mut FlowKey,
    flow: *mut Flow,
    reply: u32,
) -> u32 {
    // SAFETY: the key is only read. The flow is a map entry of integers, which RCU keeps alive.
    let (Some(key), Some(flow)) = (unsafe { (argument(key), argument(flow)) }) else { return 0 };
    let ctx = &TcContext::new(skb);
    let Some(data) = start_of_data(ctx) else { return 0 };

    let counted = if reply == 0 { count_request(flow) } else { count_answer(ctx, data, flow) };
    if counted {
        update_partner(key, flow);
    }
    1
}

/// Where the segment's data begin, if it has any.
#[inline(always)]
fn start_of_data(ctx: &TcContext) -> Option<usize> {
    if read::<u8>(ctx, L3)? >> 4 == 4 {
        return data_after(ctx, L4, L3, read::<Ipv4Header>(ctx, L3)?.total_len_be);
    }

    let Ipv6Header { next_header, payload_len_be, .. } = read(ctx, L3)?;
    if next_header == PROTOCOL_FRAGMENT {
        data_after(ctx, L4_V6 + FragmentHeader::LEN, L4_V6, payload_len_be)
    } else {
        data_after(ctx, L4_V6, L4_V6, payload_len_be)
    }
}

/// Where data follow the TCP header at `header`. The frame may be padded, so they end at the IP
/// header's length, which counts from `origin`.
#[inline(always)]
fn data_after(ctx: &TcContext, header: usize, origin: usize, len_be: u16) -> Option<usize> {
    let TcpHeader { data_offset, flags, .. } = read(ctx, header)?;
    let start = header + usize::from(data_offset >> 4) * 4;

    // A GSO packet of more than 64 KiB has the length 0.
    let has_data = len_be == 0 || origin + usize::from(u16::from_be(len_be)) > start;
    if has_data && flags & (TCP_SYN | TCP_RST) == 0 { Some(start) } else { None }
}

/// Returns whether these are the client's first data.
#[inline(always)]
fn count_request(flow: &mut Flow) -> bool {
    if flow.base.state & FLOW_STATE_ASKED != 0 {
        return false;
    }
    flow.base.state |= FLOW_STATE_ASKED;
    flow.set_asked_ns(now());

    if let Some(counts) = OUTCOMES.get_ptr_mut(&{ flow.base.endpoint }) {
        // SAFETY: RCU keeps the entry alive for the program's run.
        add(unsafe { &raw mut (*counts).requests }, 1);
    }
    true
}

/// Returns whether these data are the answer, and not an interim status such as 100 Continue.
#[inline(always)]
fn count_answer(ctx: &TcContext, data: usize, flow: &mut Flow) -> bool {
    let mut head = [zero(), zero()];
    // SAFETY: the buffer has room for 12 bytes. The helper clears them if the packet is shorter.
    unsafe { bpf_skb_load_bytes(skb(ctx).cast(), data as u32, (&raw mut head).cast(), 12) };
    let class = status_class(head[0], head[1] as u32).unwrap_or(0);
    if class == b'1' {
        return false;
    }

    let state = flow.base.state;
    flow.base.state = state & !FLOW_STATE_AWAITS_ANSWER;
    let Some(counts) = OUTCOMES.get_ptr_mut(&{ flow.base.endpoint }) else { return true };

    if state & FLOW_STATE_ASKED == 0 {
        // A client that has left without a word was only checking the port.
        if state & (FLOW_STATE_FIN | FLOW_STATE_RESET) != 0 {
            return true;
        }
        // The server speaks first, so the connection itself was the request.
        // SAFETY: RCU keeps the entry alive for the program's run.
        add(unsafe { &raw mut (*counts).requests }, 1);
    }

    let delay_ns = now().saturating_sub(flow.asked_ns().max(flow.started_ns));
    let index = opaque(delay_class(delay_ns)) % DELAY_CLASSES;
    // SAFETY: RCU keeps the entry alive for the program's run.
    unsafe {
        add(&raw mut (*counts).by_delay[index], 1);
        add(&raw mut (*counts).delays_ns, delay_ns);
        if class == b'5' {
            add(&raw mut (*counts).errors, 1);
        }
    }
    true
}

/// Copies the progress to the entry of the flow's other direction.
#[inline(always)]
fn update_partner(key: &FlowKey, flow: &Flow) {
    const PROGRESS: u16 = FLOW_STATE_AWAITS_ANSWER | FLOW_STATE_ASKED;

    let mut partner = global::copy(key);
    if flow::write_partner(key, &flow.base, &mut partner)
        && let Some(at) = established::get(&partner).or_else(|| lru::get(&partner))
        && let Some(at) = whole(at)
    {
        // SAFETY: RCU keeps the entry alive for the program's run, and it holds only integers.
        unsafe {
            (*at).set_asked_ns(flow.asked_ns());
            (*at).base.state = (*at).base.state & !PROGRESS | flow.base.state & PROGRESS;
        }
    }
}

//! Jumps to the TAP's two programs, so that a packet on the BPF path need not pass the TAP.
//!
//! The kernel empties `ESP_SHORTCUTS` when the daemon exits, and a jump then does nothing. So the
//! caller first redirects the packet to the TAP, where the same program would handle it.

use aya_ebpf::{
    bindings::TC_ACT_SHOT,
    macros::map,
    maps::{PerCpuArray, ProgramArray},
    programs::TcContext,
};
use mesh_ebpf_abi::{
    CONFIG_CHANGE_TYPE, Config, Counter,
    esp::{SHORTCUT_FROM_SEALED, SHORTCUT_TO_TAP},
};
use mesh_ebpf_core::wire::{EthHeader, Ipv4Header, PROTOCOL_TCP, PROTOCOL_UDP};

use super::{is_enabled, send};
use crate::{
    maps::{config, count},
    packet::{
        DECRYPTED, ENCRYPT, L3, PASS, REDIRECT, Verdict, carries, ifindex, read, skb, tick, to_link,
    },
    trace::TRACING,
};

#[map]
static ESP_SHORTCUTS: ProgramArray = ProgramArray::with_max_entries(2, 0);
/// When this CPU last decrypted a fragment. Fragments wait in the TAP's queue, and the next frames
/// must follow them there, or they would overtake them.
#[map]
static ESP_FRAGMENT_TICK: PerCpuArray<u64> = PerCpuArray::with_max_entries(1, 0);

/// The `tc_index` of a frame that has jumped to `to_tap`, and so is not at the TAP yet.
const JUMPED: u32 = 0x6d6a;
/// The `tc_index` of a frame that `to_tap` has already left to the packet process. A task that
/// forges it only slows its own packets.
const DECLINED: u32 = 0x6d70;

/// Whether packets may jump. A trace needs them at each hook.
#[inline(always)]
pub fn is_open() -> bool {
    is_enabled() && TRACING.load() == 0
}

/// Whether `from_sealed` can handle a decrypted frame while it is still on the link that it arrived
/// by. Only unfragmented TCP and UDP over IPv4 qualify. The kernel takes a frame for IPv4 until it
/// has passed the TAP, and other frames may be answered on their link or passed to the stack.
#[inline(always)]
pub fn may_skip_ingress(ctx: &TcContext, config: &Config) -> bool {
    // Before Linux 6.15, only the TAP clears what the underlay has attached to the packet. A task
    // would drop a packet that still has the state of the host's own IPsec tunnel.
    if !is_open() || config.flags & CONFIG_CHANGE_TYPE != 0 {
        return false;
    }
    let is_ipv4 = read::<EthHeader>(ctx, 0).is_some_and(|eth| carries::<u32>(&eth));
    let Some(ip) = read::<Ipv4Header>(ctx, L3).filter(|_| is_ipv4) else { return false };
    // SAFETY: the entry lives as long as the map, and is this CPU's own.
    let Some(last) = ESP_FRAGMENT_TICK.get_ptr_mut(0).map(|at| unsafe { &mut *at }) else {
        return false;
    };
    if ip.is_fragment() {
        *last = tick();
    }
    matches!(ip.protocol, PROTOCOL_TCP | PROTOCOL_UDP) && tick().wrapping_sub(*last) > 1
}

/// Carries out the verdicts [`ENCRYPT`] and [`DECRYPTED`], and returns any other unchanged. Only a
/// program's entry point may call this, because the jump never returns.
#[inline(always)]
pub fn take(ctx: &TcContext, code: i32) -> i32 {
    // SAFETY: the entry point holds no scratch space any more, so nothing is left claimed.
    let jump = |index| unsafe { _ = ESP_SHORTCUTS.tail_call(ctx, index) };
    match code {
        ENCRYPT if is_open() => {
            set_index(ctx, JUMPED);
            jump(SHORTCUT_TO_TAP);
            set_index(ctx, 0);
        }
        DECRYPTED if is_open() => jump(SHORTCUT_FROM_SEALED),
        code => return code,
    }
    REDIRECT
}

/// Runs `to_tap`'s logic once for each frame. A frame that has jumped here and is not encrypted
/// goes on to the TAP.
#[inline(always)]
pub fn to_tap(ctx: &TcContext) -> Verdict {
    if index(ctx) == DECLINED {
        return Ok(PASS);
    }
    match send::to_tap(ctx) {
        Ok(PASS) if index(ctx) == JUMPED => {
            set_index(ctx, DECLINED);
            to_link(config()?.sealed_ifindex)
        }
        verdict => verdict,
    }
}

/// Drops a frame that has jumped to `from_sealed` and would go to the stack. The host would take it
/// for a packet from the uplink. No frame that may jump has this verdict, so this is a safeguard.
#[inline(always)]
pub fn confine(ctx: &TcContext, action: i32) -> i32 {
    if action == PASS && !config().is_ok_and(|config| config.sealed_ifindex == ifindex(ctx)) {
        count(Counter::DropHelper);
        return TC_ACT_SHOT as i32;
    }
    action
}

#[inline(always)]
fn index(ctx: &TcContext) -> u32 {
    // SAFETY: the context is valid for the program's run.
    unsafe { (&raw const (*skb(ctx)).tc_index).read_volatile() }
}

#[inline(always)]
fn set_index(ctx: &TcContext, index: u32) {
    // SAFETY: the context is valid for the program's run.
    unsafe { (*skb(ctx)).tc_index = index };
}

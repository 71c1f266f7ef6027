//! Packet memory, verdicts and redirects.

use core::arch::asm;

use aya_ebpf::{
    EbpfContext as _,
    bindings::{__sk_buff, TC_ACT_REDIRECT, TC_ACT_UNSPEC},
    helpers::generated as bpf,
    programs::TcContext,
};
use mesh_ebpf_abi::{CONFIG_CHANGE_TYPE, Config, Counter, egress::STAMP};
use mesh_ebpf_core::{
    ecn,
    family::Address,
    mac::{self, Mac},
    wire::{
        ETHERTYPE_IPV6, EthHeader, FragmentHeader, Ipv4Header, Ipv6Header, PROTOCOL_FRAGMENT,
        UdpHeader,
    },
};

/// A BPF program's decision about a packet. `Ok` holds a tc action, or a code such as [`TUNNEL`]
/// that asks for further processing. `Err` drops the packet, and names the counter to increment.
pub type Verdict = Result<i32, Counter>;

/// Passes the packet to the link's other programs and filters, and then to the stack. `TCX_NEXT`
/// has the same value. `TC_ACT_OK` would skip the filters after ours, such as an operator's.
pub const PASS: i32 = TC_ACT_UNSPEC;
/// The verdict after a call to a redirect helper. Those helpers fail only for flags that we never
/// pass, so their result is ignored. If it were returned, the verifier would have to assume that it
/// could be any verdict, such as [`TUNNEL`].
pub const REDIRECT: i32 = TC_ACT_REDIRECT as i32;
/// A verdict that asks the program's entry point to tunnel the packet as its
/// [`Way`](crate::way::Way) describes. Encapsulation then has a single call site, so it costs
/// stack and verifier work only once.
pub const TUNNEL: i32 = 0x100;
/// A verdict that asks the program's next step to send the packet out of the cluster, using the
/// host's routes.
pub const ROUTE: i32 = 0x101;
/// A verdict for a packet that may be ESP. It asks the program's last step to try to [decrypt the
/// packet in BPF](crate::esp).
pub const DECRYPT: i32 = 0x102;
/// A verdict for a later fragment of a datagram. Such a fragment has no ports, so it must be
/// [forwarded like the first fragment](crate::fragments).
pub const FOLLOW: i32 = 0x103;
/// A verdict for a placeholder packet. It asks the program's next step to overwrite the packet with
/// a stored fragment, which arrived before the first fragment of its datagram.
pub const REPLAY: i32 = 0x104;
/// A verdict that asks the program's next step to [fragment](crate::split) the packet, for an
/// unencrypted tunnel.
pub const SPLIT: i32 = 0x105;
/// A verdict that asks the program's next step to send one fragment of a packet that [`SPLIT`] has
/// queued.
pub const REMAINDER: i32 = 0x106;
/// A verdict for a frame that is redirected to the TAP, but may [jump](crate::esp::shortcut) to
/// `to_tap` instead.
pub const ENCRYPT: i32 = 0x107;
/// A verdict for a decrypted frame that is redirected to the TAP's ingress, but may
/// [jump](crate::esp::shortcut) to `from_sealed` instead.
pub const DECRYPTED: i32 = 0x108;
/// A verdict that asks the program's next step to [copy](crate::flood) the packet.
pub const FLOOD: i32 = 0x109;

/// Packs a verdict into one integer, because a BPF function can return only one register.
#[inline(always)]
pub fn encode(verdict: Verdict) -> i32 {
    match verdict {
        Ok(action) => action,
        Err(reason) => DROP + reason as i32,
    }
}

/// A drop verdict is encoded as this value plus the `Counter` of its reason. Negative numbers
/// cannot be used for drops, because [`PASS`] is negative.
pub const DROP: i32 = 0x1000;

/// The offset of the IP header on a link without Ethernet headers.
pub const L3_DEVICE: usize = 0;
/// The length of the Ethernet header, and so the offset of the IP header.
pub const L3: usize = EthHeader::LEN;
/// The offset of what follows an IPv4 header without options.
pub const L4: usize = L3 + Ipv4Header::LEN;
/// The offset of what follows the fixed IPv6 header.
pub const L4_V6: usize = L3 + Ipv6Header::LEN;

pub const PACKET_HOST: u32 = 0;
/// `BPF_F_INGRESS`: makes a redirect helper deliver the packet as if the target interface had
/// received it.
pub const INGRESS: u64 = 1;

/// Returns `value`, but hides it from the optimiser.
#[inline(always)]
pub fn opaque(mut value: usize) -> usize {
    // SAFETY: the instruction only moves a register to itself. An empty `asm!` would produce
    // invalid line information in the BPF object.
    unsafe { asm!("{0} = {0}", inout(reg) value, options(nomem, nostack)) };
    value
}

/// Returns a zero that the optimiser cannot see. With a constant, LLVM would clear adjacent fields
/// with a call to `memset`, which is a loop.
#[inline(always)]
pub fn zero() -> u64 {
    opaque(0) as u64
}

/// A compiler barrier for a value in a map: pending writes happen now, and the next use reads it
/// again. This saves verifier work. The verifier does not track the contents of maps, so it can
/// merge all branches that produced the value.
#[inline(always)]
pub fn settle<T>(value: &mut T) {
    // SAFETY: the instruction only moves a register to itself. That register points to `value`, so
    // the compiler must assume that `value` is read and written.
    unsafe { asm!("{0} = {0}", inout(reg) &raw mut *value => _, options(nostack)) };
}

/// The header at `offset`, if the linear part of the packet reaches that far.
///
/// The pointer is valid until a helper changes the packet, which the verifier enforces.
#[inline(always)]
pub fn header<T>(ctx: &TcContext, offset: usize) -> Option<*mut T> {
    let start = ctx.data();
    if start + offset + size_of::<T>() > ctx.data_end() {
        return None;
    }
    Some((start + offset) as *mut T)
}

/// Reads the header at `offset`.
#[inline(always)]
pub fn read<T: Copy>(ctx: &TcContext, offset: usize) -> Option<T> {
    // SAFETY: `header` has checked the packet bounds, and any bytes are valid for a header of
    // integers. The pointer may be unaligned. BPF itself allows that, and the verifier rejects the
    // program if the CPU does not.
    header(ctx, offset).map(|at: *mut T| unsafe { *at })
}

/// Writes the header at `offset`.
#[inline(always)]
pub fn write<T>(ctx: &TcContext, offset: usize, value: T) -> Result<(), Counter> {
    let at = header::<T>(ctx, offset).ok_or(Counter::DropHelper)?;
    // SAFETY: within the packet, as just checked.
    unsafe { *at = value };
    Ok(())
}

/// The `gso_size` of an SCTP packet that the sender has already split for its path
/// (`GSO_BY_FRAGS`).
pub const BY_FRAGMENTS: u32 = 0xffff;

/// Makes the first `len` bytes linear, or as many as there are.
///
/// An SCTP GSO packet is left alone. Its headers are linear already, and its receiver aborts the
/// association if bytes of the first chunk have moved into the linear part.
#[inline(always)]
pub fn pull(ctx: &TcContext, len: usize) {
    if ctx.data() + len > ctx.data_end() && segment(ctx) != BY_FRAGMENTS {
        let len = (len as u32).min(ctx.len());
        // Ignore an error, because the caller notices it when it reads the header.
        let _ = ctx.pull_data(len);
    }
}

/// Linearises the headers that [`Family::head`](crate::ip::Family::head) reads at `offset`. Most
/// packets have them linear already, and are left alone.
#[inline(always)]
pub fn pull_for_head<A: Address>(ctx: &TcContext, offset: usize) {
    pull(ctx, offset + A::HEADER + UdpHeader::LEN);
    // Offset 6 is IPv6's "next header" field.
    if A::IS_V6 && read(ctx, offset + 6) == Some(PROTOCOL_FRAGMENT) {
        pull(ctx, offset + A::HEADER + FragmentHeader::LEN + UdpHeader::LEN);
    }
}

#[inline(always)]
pub fn skb(ctx: &TcContext) -> *mut __sk_buff {
    ctx.as_ptr().cast()
}

/// The link that the packet came in by.
#[inline(always)]
pub fn ifindex(ctx: &TcContext) -> u32 {
    let index: usize;
    // SAFETY: reads a field of the context, which is valid for the program's run. Without assembly,
    // LLVM would keep the field's address in a register, and the verifier refuses a read through
    // such a pointer.
    unsafe {
        asm!(
            "{index} = *(u32 *)({skb} + {at})",
            index = lateout(reg) index,
            skb = in(reg) skb(ctx),
            at = const core::mem::offset_of!(__sk_buff, ifindex),
            options(nostack, readonly, pure),
        );
    }
    index as u32
}

/// The link by which the packet entered this host, or 0 if the host is its source.
#[inline(always)]
pub fn arrived_by(ctx: &TcContext) -> u32 {
    // SAFETY: the context is valid for the program's run.
    unsafe { (*skb(ctx)).ingress_ifindex }
}

/// The packet's VLAN id, if it is tagged. The tag is only in the metadata: the kernel removes it
/// from the frame before BPF runs (`skb_vlan_untag`), and puts it back when the packet leaves.
#[inline(always)]
pub fn vlan(ctx: &TcContext) -> Option<u32> {
    // SAFETY: the context is valid for the program's run.
    let (present, tci) = unsafe { ((*skb(ctx)).vlan_present, (*skb(ctx)).vlan_tci) };
    if present != 0 { Some(tci & 0xfff) } else { None }
}

/// Removes the priority tag of a packet that is ours. It would follow the packet into a tunnel,
/// whose other end refuses tagged frames.
#[inline(always)]
pub fn untag(ctx: &TcContext) {
    if vlan(ctx).is_some() {
        // SAFETY: the helper takes only the context. It cannot fail for a tag in the metadata.
        unsafe { bpf::bpf_skb_vlan_pop(skb(ctx)) };
    }
}

/// Whether the packet was sent to this host's MAC.
#[inline(always)]
pub fn is_to_host(ctx: &TcContext) -> bool {
    // SAFETY: the context is valid for the program's run.
    unsafe { (*skb(ctx)).pkt_type == PACKET_HOST }
}

/// The payload size of each segment, or 0 without GSO.
#[inline(always)]
pub fn segment(ctx: &TcContext) -> u32 {
    // SAFETY: the context is valid for the program's run.
    unsafe { (*skb(ctx)).gso_size }
}

/// Whether the kernel treats the packet as IPv6.
#[inline(always)]
pub fn is_ipv6(ctx: &TcContext) -> bool {
    // SAFETY: the context is valid for the program's run.
    unsafe { (*skb(ctx)).protocol == u32::from(ETHERTYPE_IPV6.to_be()) }
}

/// Whether the frame carries this family.
#[inline(always)]
pub fn carries<A: Address>(eth: &EthHeader) -> bool {
    eth.ethertype_be == A::ETHERTYPE.to_be()
}

/// Resizes the packet, and makes all of it linear. New bytes are zero.
#[inline(always)]
pub fn resize(ctx: &TcContext, len: u32) -> Result<(), Counter> {
    // SAFETY: takes the context and plain numbers.
    let result = unsafe { bpf::bpf_skb_change_tail(skb(ctx), len, 0) };
    if result == 0 { Ok(()) } else { Err(Counter::DropHelper) }
}

/// Sets `skb->protocol` to this EtherType, since `bpf_redirect_neigh` and `bpf_skb_adjust_room`
/// depend on it. Returns 0 on failure.
///
/// BPF programs cannot write that field, but the kernel reloads it from the frame when it pops a
/// VLAN tag out of the frame. So this pushes two tags and pops them again. One would not do: a tag
/// moves from the metadata into the frame only when a second tag is pushed.
#[inline(never)]
pub fn retype(skb: *mut __sk_buff, ethertype_be: u32) -> u32 {
    const VLAN_BE: u16 = 0x8100_u16.to_be();
    let ethertype_be = ethertype_be as u16;
    // SAFETY: the helpers take the context, plain numbers, and two bytes that outlive the call.
    u32::from(unsafe {
        bpf::bpf_skb_store_bytes(skb, L3 as u32 - 2, (&raw const ethertype_be).cast(), 2, 0) == 0
            && bpf::bpf_skb_vlan_push(skb, VLAN_BE, 0) == 0
            && bpf::bpf_skb_vlan_push(skb, VLAN_BE, 0) == 0
            && bpf::bpf_skb_vlan_pop(skb) == 0
            && bpf::bpf_skb_vlan_pop(skb) == 0
    })
}

/// The `tc_index` that marks packets sent by mesh's BPF programs. The egress program does not clear
/// it, because the packet may pass that program twice: on a VLAN, and on the link below it.
const MESH_INDEX: u32 = 0x6d65;

/// Marks a packet as sent by mesh's BPF programs, so that `host::leaves` does not record it as one
/// of the host's flows.
#[inline(always)]
pub fn mark(ctx: &TcContext) {
    // SAFETY: the context is valid for the program's run.
    unsafe { (*ctx.skb.skb).tc_index = MESH_INDEX };
}

/// Clears the "sent by mesh" [`mark`] on an incoming packet, where it cannot be trusted. The mark
/// is stored in `tc_index`, which survives a veth. So another node on this machine, or a task's own
/// tc filter, may have set it.
#[inline(always)]
pub fn unmark(ctx: &TcContext) {
    if is_marked(ctx) {
        // SAFETY: the context is valid for the program's run.
        unsafe { (*ctx.skb.skb).tc_index = 0 };
    }
}

/// Whether mesh's BPF programs sent this outgoing packet.
#[inline(always)]
pub fn is_marked(ctx: &TcContext) -> bool {
    // SAFETY: the context is valid for the program's run.
    unsafe { (*ctx.skb.skb).tc_index == MESH_INDEX }
}

/// Gives the packet its own priority again, before a qdisc reads it. Returns whether it had the
/// [`STAMP`] of our nft table.
#[inline(always)]
pub fn take_stamp(ctx: &TcContext) -> bool {
    // SAFETY: the context is valid for the program's run.
    let priority = unsafe { (*skb(ctx)).priority };

    // SAFETY: as above.
    unsafe { (*skb(ctx)).priority = priority & !STAMP };
    priority & STAMP != 0
}

/// The kernel's index of `lo` in every namespace.
pub const LOOPBACK: u32 = 1;

/// Redirects the packet to the peer of the veth `to`, in another network namespace.
#[inline(always)]
pub fn to_peer(ctx: &TcContext, config: &Config, to: u32) -> Verdict {
    if ifindex(ctx) == LOOPBACK {
        let is_sent = to_peer_from_host(skb(ctx), to, config.vxlan_ifindex) != 0;
        return if is_sent { Ok(REDIRECT) } else { Err(Counter::DropHelper) };
    }
    // Before Linux 6.15 the packet keeps its type. That is `PACKET_OTHERHOST` if the frame was not
    // addressed to the receiving link's MAC, and the peer's IP layer would drop it.
    if config.flags & CONFIG_CHANGE_TYPE != 0 && !is_to_host(ctx) {
        ctx.change_type(PACKET_HOST).map_err(|_| Counter::DropHelper)?;
    }
    // SAFETY: the helper takes no pointers.
    unsafe { bpf::bpf_redirect_peer(to, 0) };
    Ok(REDIRECT)
}

/// [`to_peer`] at the egress hook of `lo`, where `bpf_redirect_peer` is not available. Returns 0 on
/// failure. This is a [global](crate::global) function.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn to_peer_from_host(skb: *mut __sk_buff, to: u32, vxlan: u32) -> u32 {
    let ctx = &TcContext::new(skb);
    if !exceeds_mtu(skb, to) {
        // The mark tells `to_task` that network policy has already been applied.
        mark(ctx);
        return u32::from(to_link(to).is_ok());
    }

    // The packet exceeds the veth's MTU, so the veth would drop it. `bpf_redirect_peer` would
    // deliver it, but works only at an ingress hook. So detour through the ingress of the VXLAN
    // device, or of the veth itself if the node is not in a cluster.
    let Some(eth) = read::<EthHeader>(ctx, 0) else { return 0 };
    let dst = Mac::new(mac::DETOUR, to.into()).words();
    let written = write(ctx, 0, EthHeader { dst, src: eth.dst, ..eth });
    u32::from(written.and_then(|()| to_ingress(if vxlan == 0 { to } else { vxlan })).is_ok())
}

/// Whether the packet is larger than this link's MTU, and the kernel will not segment it.
#[inline(always)]
fn exceeds_mtu(skb: *mut __sk_buff, ifindex: u32) -> bool {
    let mut mtu = 0;
    // SAFETY: takes the context, plain numbers, and a word that outlives the call.
    unsafe { bpf::bpf_check_mtu(skb.cast(), ifindex, &raw mut mtu, 0, 0) > 0 }
}

/// Redirects the packet to a link's egress.
#[inline(always)]
pub fn to_link(ifindex: u32) -> Verdict {
    // SAFETY: the helper takes no pointers.
    unsafe { bpf::bpf_redirect(ifindex, 0) };
    Ok(REDIRECT)
}

/// Redirects the packet to a link's ingress.
#[inline(always)]
pub fn to_ingress(ifindex: u32) -> Verdict {
    // SAFETY: the helper takes no pointers.
    unsafe { bpf::bpf_redirect(ifindex, INGRESS) };
    Ok(REDIRECT)
}

/// Queues a copy of the frame at the ingress of this node's VXLAN device, with the destination MAC
/// `dst`.
///
/// This is how one packet becomes several. A BPF program can redirect only one packet each time it
/// runs, so the copy triggers another run, which sends the next packet.
#[inline(always)]
pub fn send_to_self(ctx: &TcContext, config: &Config, dst: Mac) -> Option<()> {
    let before: [u16; 3] = read(ctx, 0)?;
    write(ctx, 0, dst.words()).ok()?;
    // SAFETY: the helper takes only the context and integers. The cloned packet is queued in the
    // CPU's backlog, so this call does not re-enter any BPF program.
    let result = unsafe { bpf::bpf_clone_redirect(skb(ctx), config.vxlan_ifindex, INGRESS) };
    write(ctx, 0, before).ok().filter(|()| result == 0)
}

/// Prepends an Ethernet header to a packet from an L3 device, because mesh's veths and tunnels need
/// one.
#[inline(always)]
pub fn add_ethernet<A: Address>(ctx: &TcContext) -> Result<(), Counter> {
    // SAFETY: takes the context and plain numbers.
    if unsafe { bpf::bpf_skb_change_head(skb(ctx), EthHeader::LEN as u32, 0) } != 0 {
        return Err(Counter::DropHelper);
    }
    // The helper has zeroed the MACs, so only the EtherType is left to write.
    write(ctx, L3 - 2, A::ETHERTYPE.to_be())
}

/// An Ethernet header.
#[inline(always)]
pub fn ethernet(dst: Mac, src: Mac, ethertype_be: u16) -> EthHeader {
    EthHeader { dst: dst.words(), src: src.words(), ethertype_be }
}

/// Addresses the frame to its sender.
#[inline(always)]
pub fn turn_ethernet(ctx: &TcContext) -> Option<()> {
    let eth: EthHeader = read(ctx, 0)?;
    write(ctx, 0, EthHeader { dst: eth.src, src: eth.dst, ..eth }).ok()
}

/// The outer IPv4 and UDP headers of a tunnel packet.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct Outer {
    pub ip: Ipv4Header,
    pub udp: UdpHeader,
}

/// The frame's type of service or traffic class. It is 0 if the frame is not IP.
#[inline(always)]
pub fn tos(ctx: &TcContext) -> u8 {
    // SAFETY: `header` checks the packet's bounds.
    header::<ecn::Head>(ctx, 0).and_then(|head| ecn::tos(unsafe { &*head })).unwrap_or(0)
}

/// The kernel's tick count, which the verifier turns into a single load.
#[inline(always)]
pub fn tick() -> u64 {
    // SAFETY: the helper takes no arguments.
    unsafe { bpf::bpf_jiffies64() }
}

//! Describes where a packet is to be tunnelled. The step that decides fills in a [`Way`], and
//! [`encap`](crate::encap) follows it.

use mesh_ebpf_abi::{
    Addr, Config, ENCAP_LEN_V4, ENCAP_LEN_V6, EP_ENCRYPTED, Endpoint, Node, sent_to_mark,
};
use mesh_ebpf_core::{
    addr,
    family::{Address, V6},
    guard,
    mac::{self, Mac},
    wire::{EthHeader, PROTOCOL_SCTP},
};

use crate::{
    ip::{Family, Ip},
    packet::{TUNNEL, Verdict, ethernet},
};

/// The parameters for tunnelling a packet to another node.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct Way {
    /// The inner destination MAC.
    pub dst: Mac,
    /// The inner source MAC.
    pub src: Mac,
    /// The destination node's number if the packet is to be encrypted, and otherwise 0.
    pub encrypted: u64,
    pub vni: u32,
    /// The destination node's VTEP on an IPv4 underlay. An IPv6 VTEP is not stored here, but looked
    /// up when the packet is sent.
    pub vtep: u32,
    /// The next hop on the uplink, if the underlay is IPv4. If it is 0, the packet goes through the
    /// VXLAN device, which uses the host's routing table.
    pub next_hop: u32,
    /// The inner flow's hash.
    pub hash: u32,
    /// The largest inner packet that needs no fragmenting.
    pub mtu: u32,
    /// The length of the inner IP and transport headers, from [`Ip::headers`].
    pub headers: u16,
    /// The EtherType of the inner packet.
    pub ethertype_be: u16,
    /// The inner DSCP and ECN.
    pub tos: u8,
    /// Not 0 if only the VXLAN device can encapsulate the packet.
    pub by_device: u8,
    /// The destination node's byte in `SENT_TO`.
    pub mark: u16,
}

impl Way {
    /// Directs the packet to an endpoint's node.
    #[inline(always)]
    pub fn lead<A: Family>(
        &mut self,
        vni: u32,
        dst: Mac,
        src: Mac,
        endpoint: &Endpoint,
        ip: &Ip<A>,
        mtu: u32,
    ) -> Verdict {
        self.encrypted = if endpoint.flags & EP_ENCRYPTED != 0 { endpoint.node } else { 0 };
        self.mark = sent_to_mark(endpoint.node);
        (self.vtep, self.next_hop) = (v4(endpoint.vtep), u32::narrow(endpoint.next_hop));
        self.describe(vni, dst, src, ip, mtu)
    }

    /// Sets up tunnelling of a routing mesh packet to the node of the backend endpoint `id`.
    /// `ingress` is the node that the client connected to.
    #[inline(always)]
    pub fn forward<A: Family>(
        &mut self,
        config: &Config,
        id: u64,
        ingress: u64,
        endpoint: &Endpoint,
        ip: &Ip<A>,
    ) -> Verdict {
        let encrypted = endpoint.flags & EP_ENCRYPTED != 0;
        let vni = if encrypted { config.sealed_ingress_vni } else { config.ingress_vni };
        let (dst, src) = (Mac::new(mac::MESH_FORWARD, id), Mac::new(mac::MESH_RETURN, ingress));
        self.lead(vni, dst, src, endpoint, ip, mesh_mtu(config, endpoint))
    }

    /// Sets up tunnelling of a routing mesh reply from the backend endpoint `id`. `number` is the
    /// destination: the node that the client connected to.
    #[inline(always)]
    pub fn back<A: Family>(
        &mut self,
        config: &Config,
        number: u64,
        node: &Node,
        id: u64,
        ip: &Ip<A>,
        mtu: u32,
    ) -> Verdict {
        let encrypted = config.sealed_ingress_vni;
        let vni;
        (vni, self.encrypted) =
            if encrypted != 0 { (encrypted, number) } else { (config.ingress_vni, 0) };
        self.mark = sent_to_mark(number);
        (self.vtep, self.next_hop) = (v4(node.vtep), u32::narrow(node.next_hop));
        self.describe(
            vni,
            Mac::new(mac::MESH_RETURN, number),
            Mac::new(mac::MESH_FORWARD, id),
            ip,
            mtu,
        )
    }

    #[inline(always)]
    fn describe<A: Family>(
        &mut self,
        vni: u32,
        dst: Mac,
        src: Mac,
        ip: &Ip<A>,
        mtu: u32,
    ) -> Verdict {
        (self.vni, self.dst, self.src, self.mtu) = (vni, dst, src, mtu);
        (self.hash, self.headers, self.tos) = (ip.tuple.hash(), ip.headers, ip.tos);
        self.ethertype_be = A::ETHERTYPE.to_be();
        // SCTP must use the VXLAN device, because the kernel then segments the packet and finishes
        // its CRC before encapsulation.
        self.by_device = u8::from(ip.tuple.protocol == PROTOCOL_SCTP);
        Ok(TUNNEL)
    }

    /// Copies another `Way` word by word. LLVM would compile a plain assignment to a call of
    /// `memmove`, which this avoids.
    #[inline(always)]
    pub fn copy_from(&mut self, other: &Self) {
        let (to, from) = ((&raw mut *self).cast::<u64>(), (&raw const *other).cast::<u64>());
        for word in 0..size_of::<Self>() / 8 {
            // SAFETY: both structs are aligned to eight bytes. They live in BPF maps, so even their
            // padding is initialised.
            unsafe { to.add(word).write_volatile(from.add(word).read_volatile()) };
        }
    }

    /// The inner Ethernet header.
    #[inline(always)]
    pub fn ethernet(&self) -> EthHeader {
        ethernet(self.dst, self.src, self.ethertype_be)
    }
}

/// The IPv4 address in a map's field, or 0 if the field is IPv6 or unset.
#[inline(always)]
fn v4(field: Addr) -> u32 {
    let bits = V6::narrow(field);
    if bits.prefix_be == 0 && bits.interface_be as u32 == addr::MAPPED {
        u32::narrow(field)
    } else {
        0
    }
}

/// The largest packet that the routing mesh forwards to an endpoint's node unfragmented.
#[inline(always)]
pub fn mesh_mtu(config: &Config, endpoint: &Endpoint) -> u32 {
    let link = if endpoint.flags & EP_ENCRYPTED != 0 {
        config.sealed_mtu
    } else {
        let headers = if guard::is_over_v6(config) { ENCAP_LEN_V6 } else { ENCAP_LEN_V4 };
        config.uplink_mtu.saturating_sub(headers)
    };
    guard::path_mtu(link, endpoint.mtu)
}

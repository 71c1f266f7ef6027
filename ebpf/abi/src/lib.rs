//! The keys and values of the BPF maps. The programs in `ebpf/prog` and the loader in `mesh-linux`
//! both compile this crate, so it is the contract between them.
//!
//! Key layouts never change: addresses are 16 bytes wide (IPv4 is mapped) and scoped by VNI, and
//! endpoints and nodes are identified by cluster-unique numbers. A value may grow at its end, and
//! its map then gets a new [version](map::version). New fields are zero in migrated entries.
//!
//! Fields named `*_be` are in network order, and all others in host order. Every struct is
//! `repr(C)` without implicit padding (asserted at compile time), because the kernel compares keys
//! bytewise.
//!
//! Names with "sealed" refer to encrypted networks. Their traffic uses the *encrypted link*, which
//! is either the packet process's TAP or a VXLAN device protected by XFRM.

#![no_std]
#![forbid(unsafe_code)]

mod config;
mod counter;
pub mod egress;
mod endpoint;
pub mod esp;
mod flow;
pub mod map;
pub mod migration;
pub mod policy;
pub mod prog;
mod published;
mod service;
pub mod share;
pub mod trace;
pub mod traffic;

pub use self::{config::*, counter::*, endpoint::*, flow::*, published::*, service::*};

/// The lowest [version](map::version) that a map can have. It also names the directory of the
/// pinned BPF links (`v2/links`). It must never change, because every release must find the links
/// that any other release has pinned.
pub const SCHEMA: u32 = 2;

/// VXLAN's UDP port (RFC 7348).
pub const VXLAN_PORT: u16 = 4789;
/// VXLAN's UDP port inside ESP. Unencrypted packets to this port are dropped on underlay links.
pub const ENCRYPTED_VXLAN_PORT: u16 = 4790;
/// The default ports of the managers and of gossip. A task may not send to these ports at any
/// node's address.
pub const NODE_PORTS: [u16; 2] = [2377, 7946];
/// The port on which the resolver listens at 127.0.0.11 in every task. A BPF program on the task's
/// `lo` rewrites port 53 to this port, so the task can still bind 0.0.0.0:53 itself.
pub const RESOLVER_PORT: u16 = 10_053;
/// The overhead of the unencrypted tunnel on an IPv4 underlay, in bytes: the outer IPv4, UDP and
/// VXLAN headers, and the inner Ethernet header.
pub const ENCAP_LEN_V4: u32 = 20 + 8 + 8 + 14;
/// The overhead of the unencrypted tunnel on an IPv6 underlay, in bytes. The outer IP header has 40
/// bytes instead of 20.
pub const ENCAP_LEN_V6: u32 = ENCAP_LEN_V4 + 20;

/// The /64 prefix of the IPv6 addresses of tasks' gateway interfaces (`gw0`). If a task has an IPv6
/// address that is routed from outside the cluster, its `gw0` uses that address instead.
pub const GATEWAY_PREFIX: u64 = 0xfd7c_91e3_5b26_0000;
/// The bit that tells nodes' addresses from tasks' addresses within [`GATEWAY_PREFIX`].
///
/// The low 64 bits of a node's address are this bit plus the node's number. That address replaces
/// `::1` when the host connects to a published port on loopback.
pub const GATEWAY_NODE: u64 = 1 << 48;

/// An IP address. An IPv4 address is stored in its IPv4-mapped IPv6 form.
pub type Addr = [u8; 16];

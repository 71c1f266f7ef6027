//! The Linux side of the data plane: observes and changes kernel state.
//!
//! `mesh-driver` runs this crate, and adds keys and probes. It gives the [`Engine`] records,
//! attaches namespaces ([`Engine::attach`]), and calls [`Engine::round`] on every event and on a
//! timer. The engine makes no decisions.
//! `mesh_dataplane::desired` computes the desired state, and `mesh_dataplane::plan` computes the
//! operations that reach it.
//!
//! The kernel is accessed through rtnetlink ([`mod@netlink`], `rtnl`), `/proc/sys`, the `nft`
//! program, and bpf(2) by way of `aya` (`bpf`, `bpf_sys`). Only our own objects are changed:
//!
//! - the interfaces `mesh-vxlan`, `mesh-esp` and `mv<10 hex digits>`, if they carry our alias;
//! - the queues `mesh-in` and `mesh-out` in a task's namespace, and the filters that feed them;
//! - the routes and addresses of protocol 109;
//! - the nft tables `ip mesh`, `ip6 mesh` and `mesh-share`;
//! - the tracked connections that tasks opened;
//! - the pins in our directory, and the ports that we reserved, which a pinned map lists;
//! - with the IPVS balancer, its namespace and the interface `mesh-lb`.

mod address_watch;
mod alarm;
mod apply;
mod bpf;
mod bpf_sys;
mod cached_map;
mod capture;
mod clock;
mod codec;
mod conntrack;
pub mod counters;
mod echo;
mod engine;
mod error;
mod firewall;
pub mod floating;
mod forwarding6;
mod ipvs;
mod keeper;
mod lan;
pub mod measure;
mod netlink;
pub mod netns;
mod netns_cache;
mod nft;
mod notifications;
mod observe;
mod packet;
mod pinned_bytes;
mod preflight;
mod probing;
mod program;
mod publish;
mod reserved_ports;
mod rtnl;
mod sent_to;
mod shaper;
mod sockets;
mod sweep;
mod sysctl;
mod trace;
mod traffic;
mod underlay;
mod unlink;
mod withdrawals;
mod xfrm;

pub use address_watch::AddressWatch;
pub use alarm::Alarm;
pub use bpf::{BpfPath, MapSizes, ResolvedNames};
pub use bpf_sys::RawMap;
pub use capture::Captured;
pub use echo::Echo;
pub use engine::{
    AttachError, BackendLoad, Balancer, Engine, EngineConfig, Lease, Report, SharedTable, TAP_NAME,
    monotonic_ns,
};
pub use error::{Failure, Missing, OpError, OpenError};
pub use firewall::{FirewallWatch, obstacles, rules_generation};
pub use forwarding6::has_ipv6;
pub use keeper::keep_tables;
pub use netlink::NetlinkError;
pub use packet::PacketSocket;
pub use pinned_bytes::PinnedBytes;
pub use preflight::{Features, ensure_bpffs, preflight, untested_kernel};
pub use probing::never_fragment;
pub use publish::PublishOn;
pub use reserved_ports::leave_free_ports;
pub use sent_to::SentTo;
pub use sockets::{accept_queues, listeners, port_holder};
pub use trace::{Sender, Tap, Traced};
pub use traffic::{Subscription, Traffic, mark_as_probe};
pub use underlay::{HostRoutes, has_carrier, read_host_routes, uplink_mtu};
pub use withdrawals::{Withdrawals, Withdrawn};
pub use xfrm::{Installed, KernelConfig, KernelEncryptor, KernelError, PeerUsage, Usage};

//! The pure half of the data plane: it computes a node's desired kernel state and the operations
//! that lead to it.
//!
//! - [`desired`](fn@desired::desired): turns records, attachments and the underlay into
//!   [`Desired`].
//! - [`plan`](fn@plan::plan): compares [`Desired`] with [`Observed`], and returns [`Op`]s in an
//!   order that is safe while packets flow.
//! - [`Change`]: does both for only the services that a change concerns.
//! - [`service`]: the services to balance. [`tables`] and [`maglev`] build the eBPF balancer's
//!   tables for them.
//! - [`ipvs`]: the IPVS table for the same services, and the steps that lead to it.
//! - [`reach`]: the addresses at which a published port answers on this node.
//! - [`ports`]: published ports that a host program already had.
//! - [`floating`]: which node holds each floating address.
//! - [`egress`]: the translation to outgoing addresses.
//! - [`policy`]: the rule sets of network policy, and the order in which they are written.
//! - [`probe`]: probes that a peer's BPF programs answer even if its daemon is down.
//! - [`traffic`]: the history of the connections that the programs count.
//!
//! Nothing here touches a kernel, reads a clock or draws randomness; `mesh-linux` observes and
//! applies. Everything is ordered (`BTreeMap`), so equal inputs give equal bytes.

pub mod bucket;
mod canary;
mod change;
pub mod desired;
pub mod egress;
pub mod eject;
mod family;
pub mod floating;
mod host_ports;
mod index;
mod input;
pub mod ipvs;
pub mod layer2;
pub mod maglev;
pub mod nft;
pub mod object;
mod peers;
pub mod plan;
pub mod policy;
pub mod ports;
pub mod probe;
pub mod reach;
pub mod service;
mod shared_ports;
mod slot;
mod table_alloc;
mod table_budget;
pub mod tables;
pub mod traffic;
mod underlay;

pub use change::Change;
pub use desired::{
    Attachment, Desired, EncryptedLink, EncryptedLinkKind, HostIpv6, Input, Options, Underlay,
    desired,
};
pub use family::{Addresses, Family};
pub use host_ports::held_by_containers;
pub use index::EndpointIndex;
pub use object::{
    AddressUse, Choice, Config, Egress6, EndpointEntry, Forwarding6, Hook, Key, LinkRef, MapId,
    NetnsId, NodeEntry, Ns, PortEntry, Program, RouteTable, ServiceEntry, Stray, TaskRoute, Tunnel,
    Value, Veth, host_name,
};
pub use plan::{Observed, Op, Plan, Refusal, plan};
pub use ports::{Answers, PortKey, Ports, Programs, PublishedPort};
pub use reach::{Exposure, Reach};
pub use service::{Backend, BackendState, Service, SlotKey, Target};
pub use tables::{Slot, Tables};

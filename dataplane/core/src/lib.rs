//! The pure half of the data plane: what a node's kernel should hold, and how to get there.
//!
//! - [`desired`](fn@desired::desired): records, attachments and underlay facts -> [`Desired`].
//! - [`plan`](fn@plan::plan): [`Desired`] against [`Observed`] -> the [`Op`]s that lead from one to
//!   the other, in an order that is safe while packets flow.
//! - [`service`]: what is balanced; [`tables`] and [`maglev`]: the eBPF balancer's form of it.
//! - [`ipvs`]: IPVS's form of it, and the steps that lead there.
//! - [`ports`]: published ports that programs of the host had first.
//! - [`probe`]: questions that a peer's programs answer, daemon or not.
//!
//! Nothing here touches a kernel, reads a clock or draws randomness; `mesh-linux` observes and
//! applies. Everything is ordered (`BTreeMap`), so equal inputs give equal bytes.

pub mod desired;
mod host_ports;
pub mod ipvs;
pub mod maglev;
pub mod nft;
pub mod object;
pub mod plan;
pub mod ports;
pub mod probe;
pub mod service;
mod slots;
pub mod tables;

pub use desired::{Attachment, Desired, Input, Options, SealedKind, SealedLink, Underlay, desired};
pub use object::{
    AddressUse, Choice, Config, EndpointEntry, Hook, Key, LinkRef, MapId, NetnsId, NodeEntry, Ns,
    PortEntry, Program, ServiceEntry, Stray, Tunnel, Value, Veth, host_name,
};
pub use plan::{Observed, Op, Plan, Refusal, plan};
pub use ports::{Answers, PortKey, Ports, Programs, PublishedPort};
pub use service::{Backend, BackendState, Service, SlotKey, Target};
pub use tables::{Slot, Tables};

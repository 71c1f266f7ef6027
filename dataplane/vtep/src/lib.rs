//! The encrypted VTEP in user space: the packet process, and the client by which meshd starts and
//! controls it.
//!
//! ```text
//!  task ── from_task ──► TAP mesh-vtep ──► tx-N: segment, encrypt ───► UDP_SEGMENT ──► underlay
//!  task ◄─ from_sealed ─ TAP mesh-vtep ◄── rx-N: decrypt, coalesce ◄── UDP_GRO ◄────── underlay
//! ```
//!
//! Each TAP queue has one thread per direction, which blocks in a system call while it is idle. The
//! threads read all their configuration from one immutable value (`lookup`). Counters and replay
//! windows are in shared memory that outlives the process ([`state`]). In the steady state, no
//! packet causes an allocation or waits for a lock.
//!
//! Each SA of a peer has its own UDP source port, once probes have proven it (`source_ports`).
//!
//! A packet that exceeds the path MTU leaves in IP fragments (`oversized`).
//!
//! On a node that relays for peers behind NAT, the receiving threads also forward those peers'
//! packets (`relay`). On a node that can only make outbound connections, one more thread sends
//! keepalives and chooses relay nodes (`timers`).
//!
//! The BPF programs can encrypt and decrypt single packets themselves. The packet process writes
//! the keys and peer addresses into their maps, and shares the replay windows with them (`bpf`).

mod allowance;
mod backlog;
mod bpf;
mod client;
mod control;
mod flow;
mod frame;
mod lookup;
mod moderation;
mod outbox;
mod oversized;
mod priority;
pub mod process;
mod relay;
mod reopen;
mod rtnl;
mod running;
mod rx;
mod shared;
mod socket;
mod source_ports;
mod spare_port;
pub mod state;
mod tap;
mod timers;
mod tx;
mod update;
mod usage;

pub use client::{Config, Stats, Vtep};
pub use usage::{BpfStats, PeerStats};

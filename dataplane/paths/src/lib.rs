//! Monitors the paths between this node and its peers, as sans-IO state machines.
//!
//! - [`probe`]: whether a peer's data path answers.
//! - [`proof`]: whether a peer receives what the BPF programs encrypt.
//! - [`distance`]: how long a round trip to a peer takes. Timeouts between nodes grow with it.
//! - [`loss`]: the share of packets that a working path loses.
//! - [`port_loss`]: which source ports lose more than the others.
//! - [`path_mtu`]: the largest packet that reaches a peer.
//! - [`blame`]: which link causes a low path MTU.
//!
//! The caller owns the sockets and the clock. `mesh_dataplane::probe` has the probes' wire format.

#![forbid(unsafe_code)]

pub mod blame;
pub mod distance;
pub mod loss;
pub mod path_mtu;
pub mod port_loss;
pub mod probe;
pub mod proof;

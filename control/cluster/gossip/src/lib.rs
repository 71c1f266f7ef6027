//! Cluster membership as a sans-IO state machine: SWIM (foca), Lifeguard-style protection against
//! false positives, and the encrypted datagrams that carry the protocol.
//!
//! The crate owns no socket and no clock: bytes and the time come in through `handle_*`, and
//! datagrams and events leave through `poll_*`. It reports which daemons answer, and spreads the
//! nodes' reports about their endpoints and about each other's data paths ([`hint`]). Only the
//! store says where an endpoint is, and which nodes may be members ([`Gossip::set_members`]).
//!
//! Nothing depends on the arrival of one datagram: each member periodically syncs its whole state
//! with another member over a stream ([`Gossip::poll_sync`]).
//!
//! Read [`Gossip`] first. [`encryption`] has the outer format of a datagram, and [`wire`] the inner
//! format.

#![forbid(unsafe_code)]

mod config;
mod core;
pub mod encryption;
mod extended_probe;
pub mod hint;
mod member;
mod nat;
mod pace;
mod suspicion;
mod sync;
pub mod wire;

pub use self::{
    config::{Config, Timings},
    core::{Event, Gossip, Reject},
    encryption::{GossipKey, Keyring},
    hint::{Hint, HintState, Subject},
    member::{Expected, Health, Member, MemberView},
    nat::Topology,
    sync::{MAX_SYNC, SyncCall},
};

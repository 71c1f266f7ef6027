//! The local store: the standalone containers and the local networks of one node.
//!
//! This crate is pure logic: it does no IO, reads no clock and draws no randomness. The daemon
//! persists the containers and networks. It derives tasks and network records from them, and passes
//! those to the engine that runs the node's tasks.
//!
//! A [`Container`] holds its user's settings, and a [`State`] that changes from run to run.
//! [`Names`] keeps names unique, and [`networks`] leases addresses and ports.

mod container;
mod lifecycle;
mod names;
pub mod networks;
mod restart;

pub use self::{
    container::{Container, Exit, Phase, Spec, State, Status, Stop},
    lifecycle::{Due, Event, Found, Refusal},
    names::{CONTAINERS_MAX, NameError, Names},
    restart::RestartPolicy,
};

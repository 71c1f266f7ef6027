//! The local store: the standalone containers and the local networks of one node.
//!
//! This crate only decides. It does no IO, reads no clock and draws no randomness. The daemon
//! persists its values, and gives the tasks and records that follow from them to the node's engine.
//!
//! A [`Container`] is what its user asked for, and a [`State`] that moves from run to run.
//! [`Names`] keeps names unique, and [`networks`] leases addresses and ports.

mod container;
mod life;
mod names;
pub mod networks;
mod restart;

pub use self::{
    container::{Container, Exit, Phase, Spec, State, Status, Stop},
    life::{Due, Event, Found, Refusal},
    names::{CONTAINERS_MAX, NameError, Names},
    restart::RestartPolicy,
};

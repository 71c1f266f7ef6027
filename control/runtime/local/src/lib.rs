//! The local store: the standalone containers and the local networks of one node.
//!
//! This crate only decides. It does no IO, reads no clock and draws no randomness. The daemon
//! persists its values, and gives the tasks and records that follow from them to the node's engine.
//!
//! A [`Container`] holds its user's settings, and a [`State`] that changes from run to run.
//! [`Names`] keeps names unique, and [`networks`] leases addresses and ports.

mod container;
mod deprecated;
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

//! Connects the data plane, which is [`mesh_driver`], to the cluster.
//!
//! - [`advertise`] resolves the addresses that the operator gives.
//! - [`records`] localizes the cluster's records, with the [`neighbours`] found behind NAT.
//! - [`config`] gives the data plane its settings, and [`peers`] carries its calls.
//! - [`floating`] holds floating addresses, and takes over those of failed nodes.
//! - [`distance`] lets the timers between nodes follow their round-trip times.

pub(super) mod advertise;
pub(super) mod config;
pub(super) mod data_paths;
pub(super) mod distance;
pub(super) mod entrances;
pub(super) mod floating;
pub(super) mod host_networks;
pub(super) mod interfaces;
pub(super) mod map_sizes;
pub(super) mod metrics;
pub(super) mod multicast;
pub(super) mod neighbours;
pub(super) mod peers;
pub(super) mod ports;
pub(super) mod records;

//! Carries packets between nodes.
//!
//! - [`advertise`] resolves the addresses that the operator gives.
//! - [`records`] localizes the cluster's records, with the [`neighbours`] found behind NAT.
//! - [`dataplane`] drives the kernel.
//! - [`encryption`] encrypts overlay packets, with the keys that [`keys`] exchanges.
//! - [`floating`] holds floating addresses, and takes over those of failed nodes.
//! - [`path_mtu`] discovers path MTUs, and finds which node's link causes a low one.
//! - [`distance`] lets the timers between nodes follow their round-trip times.

pub(super) mod advertise;
pub(super) mod data_paths;
pub(super) mod dataplane;
pub(super) mod distance;
pub(super) mod encryption;
pub(super) mod entrances;
pub(super) mod floating;
pub(super) mod host_networks;
pub(super) mod interfaces;
mod keys;
pub(super) mod limits;
mod loads;
pub(super) mod map_sizes;
pub(super) mod multicast;
pub(super) mod neighbours;
pub(super) mod path_mtu;
pub(super) mod ports;
pub(super) mod probe;
pub(crate) mod records;

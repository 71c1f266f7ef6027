//! The packet process's access to the two maps that it shares with the BPF programs
//! (`mesh_ebpf_abi::esp`). The programs use these maps to encrypt and decrypt single packets
//! themselves.
//!
//! | who | writes |
//! |---|---|
//! | the process's control thread ([`writer`]) | keys, and which entries the programs may use |
//! | any thread of the process, under the lock of the peer's address | a peer's destination |
//! | the receiving threads and the programs | replay windows |
//! | the programs | sequence numbers and counters |
//! | meshd | whether probes have proved the BPF path to a peer |
//!
//! meshd also erases maps that no process uses any more.

mod entries;
mod maps;
#[cfg(test)]
mod tests;
pub(crate) mod writer;

pub(crate) use entries::{Counts, Inbound, Peer};
pub(crate) use maps::Maps;

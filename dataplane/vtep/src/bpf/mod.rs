//! The packet process's side of the BPF path: the two maps from which the programs encrypt and
//! decrypt single packets (`mesh_ebpf_abi::esp`).
//!
//! | who | writes |
//! |---|---|
//! | the process's control thread ([`writer`]) | keys, and which entries are published |
//! | any thread of the process, under the lock of the peer's address | a peer's destination |
//! | the receiving threads and the programs | replay windows |
//! | the programs | sequence numbers and counters |
//! | meshd | whether a peer is verified. It also erases maps that no process uses any more. |

mod entries;
mod maps;
#[cfg(test)]
mod tests;
pub(crate) mod writer;

pub(crate) use entries::{Counts, Inbound, Peer};
pub(crate) use maps::Maps;

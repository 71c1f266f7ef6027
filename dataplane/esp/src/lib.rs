//! Encrypted overlays, the pure half: ESP in UDP that carries VXLAN, as values and bytes.
//!
//! One wire format, for this code and for stock kernels (`espinudp`, transport mode):
//!
//! ```text
//! outer IP | UDP 4500 | SPI, sequence | IV 8 | UDP 4790 | VXLAN | Ethernet, IP … | pad | ICV 16
//!                       RFC 4303, 3948         └───────────── encrypted ────────────┘
//! ```
//!
//! - [`suite`]: the two ciphers and their keys; [`aead`]: sealing and opening with them.
//! - [`wire`]: packets; [`replay`]: each of them once.
//! - [`derive`]: the keys of a pair of nodes' SAs.
//! - [`vnet`], [`gso`], [`gro`], [`checksum`]: frames of a TAP, cut into packets and joined again.
//! - [`keys`]: how each pair of nodes agrees on keys, and replaces them.
//! - [`tables`]: what a packet process has to know: peers, security associations, endpoints.
//! - [`view`]: the encrypted endpoints, and the peers that need keys, from a node's records.
//!
//! Nothing here touches a socket, reads a clock or draws randomness.

#![forbid(unsafe_code)]

pub mod aead;
pub mod checksum;
pub mod derive;
#[cfg(feature = "fuzz")]
pub mod fuzz;
pub mod gro;
pub mod gso;
pub mod keys;
mod packet;
pub mod replay;
pub mod suite;
pub mod tables;
pub mod view;
pub mod vnet;
pub mod wire;

pub use gro::{Coalescer, Limits, Output, Place};
pub use gso::Segmenter;
pub use suite::{KeyMaterial, SaId, Suite};
pub use tables::{Endpoint, Made, Peer, Queue, RxSa, Slot, Tables, TxSa};
pub use vnet::{Gso, VnetHdr};

//! The IO-free part of encrypted overlays: VXLAN carried in ESP in UDP.
//!
//! This code and stock kernels (`espinudp`, transport mode) use the same wire format:
//!
//! ```text
//! outer IP | UDP 4500 | SPI, sequence | IV 8 | UDP 4790 | VXLAN | Ethernet, IP … | pad | ICV 16
//!                       RFC 4303, 3948         └───────────── encrypted ────────────┘
//! ```
//!
//! - [`suite`]: the two ciphers and their keys; [`aead`]: encryption and decryption with them.
//! - [`wire`]: the packet format; [`replay`]: replay protection.
//! - [`derive`]: key derivation for the security associations (SAs) between two nodes.
//! - [`vnet`], [`gso`], [`gro`], [`checksum`]: segmentation and coalescing of a TAP's frames.
//! - [`fragment`]: the IP fragments of a packet that exceeds the path MTU.
//! - [`keys`]: key agreement and rotation for each pair of nodes.
//! - [`routes`]: the route to each peer behind NAT; [`keepalive`]: keeping NAT mappings open.
//! - [`reopen`]: replacing a mapping that a router has forgotten.
//! - [`envelope`]: what a relay forwards; [`relay`]: the choice of a relay; [`echo`]: their probes.
//! - [`tables`]: the packet process's configuration: peers, SAs and endpoints.
//! - [`view`]: the encrypted endpoints and the peers that need keys, derived from a node's records.
//!
//! Nothing here touches a socket, reads a clock or draws randomness.

#![forbid(unsafe_code)]

pub mod aead;
pub mod checksum;
pub mod derive;
pub mod echo;
pub mod envelope;
pub mod fragment;
#[cfg(feature = "fuzz")]
pub mod fuzz;
pub mod gro;
pub mod gso;
pub mod keepalive;
pub mod keys;
mod packet;
pub mod relay;
pub mod reopen;
pub mod replay;
pub mod routes;
pub mod suite;
pub mod tables;
pub mod view;
pub mod vnet;
pub mod wire;

pub use gro::{Coalescer, Limits, Output, Place};
pub use gso::Segmenter;
pub use routes::{Route, Routes};
pub use suite::{KeyMaterial, SaId, Suite};
pub use tables::{Endpoint, KeyMetadata, Peer, Queue, RxSa, Slot, Tables, TxSa};
pub use vnet::{Gso, VnetHdr};

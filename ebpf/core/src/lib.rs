//! The data plane's packet logic, as pure functions over header values, for the BPF programs in
//! `ebpf/prog`. It compiles for `bpfel-unknown-none` and natively, where property tests compare
//! every function with a simple model.
//!
//! Nothing here touches maps, clocks or packet memory, allocates, indexes or panics. Headers are
//! plain structs in network order ([`wire`]). The programs overlay them on packet memory, and tests
//! build them from bytes.

#![no_std]
#![forbid(unsafe_code)]
// Only tests may panic. In BPF code, a possible panic makes the verifier reject the program.
#![cfg_attr(
    not(test),
    deny(
        clippy::indexing_slicing,
        clippy::panic,
        clippy::unwrap_used,
        clippy::expect_used,
        clippy::arithmetic_side_effects
    )
)]

#[cfg(test)]
extern crate std;

pub mod addr;
pub mod arp;
pub mod balance;
pub mod checksum;
pub mod ecn;
pub mod error_rate;
pub mod esp;
pub mod family;
pub mod flow;
pub mod guard;
pub mod hash;
pub mod icmp;
pub mod icmp6;
mod icmp_types;
pub mod mac;
pub mod outcome;
pub mod path;
pub mod policy;
pub mod probe;
pub mod reset;
pub mod share;
pub mod trace;
pub mod traffic;
pub mod tunnel;
pub mod wire;
pub mod withheld;

//! Tests the data plane engine and the BPF programs against a real kernel. Nodes, tasks and clients
//! are network namespaces, and each test has its own. The tests need root.
//!
//! `cargo xtask test` also runs this executable in virtual machines, with `MESH_TEST_VM` set. Their
//! kernels are Linux 6.12, and Linux 6.1, which has no tcx.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod audit;
mod balance;
mod bare;
mod bpf_path;
mod cluster;
mod coexistence;
mod cost;
mod dual;
mod encrypted;
mod engine;
mod family;
mod fuzz;
mod host;
mod ipvs;
mod kept;
mod local;
mod migration;
mod model;
mod nat;
mod net;
mod nics;
mod node;
mod packet;
mod places;
mod ports;
mod random;
mod rebalance;
mod shares;
mod stack;
mod summed;
mod sweeps;
mod tos;
mod trace;
mod tun_link;
mod udp_pair;
mod uplink;
mod verifier;
mod vpn;
mod wire;
mod xfrm;

//! End-to-end tests that run mesh in labs and drive it through the same command lines as users do.
//!
//! A *plan* is a lab's configuration and a list of cases. Its cases run one after the other in a
//! shared lab, and each leaves the lab empty. Cases that cross a tunnel run three times: encrypted,
//! unencrypted, and through the kernel's VXLAN device. The binary `lab` (`tests/lab.rs`) is its own
//! test harness, because labs must be taken down at the end. If a plan's networks are encrypted,
//! its underlay is captured throughout ([`wire`]): the cases' traffic contains a marker string,
//! which must never be readable there.

pub mod cases;
mod dialer;
pub mod manual;
pub mod oracle;
pub mod released;
pub mod runner;

pub use mesh_harness::{background, cluster, load, prober, wire};

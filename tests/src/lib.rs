//! End-to-end tests of mesh in labs: what users do, through the command lines that they have.
//!
//! All cases of a plan share one lab, one after the other, and leave it empty behind them. The
//! cases that cross a tunnel run three times: encrypted, clear, and through the VXLAN device. The
//! binary `lab` (`tests/lab.rs`) is its own test harness: a lab must be taken down at the end.
//! Where networks are encrypted the underlay is tapped all the while ([`wire`]): what cases send
//! holds a word that nobody on the way may read.

pub mod asks;
pub mod cases;
pub mod cluster;
mod door;
pub mod going;
pub mod load;
pub mod manual;
pub mod oracle;
pub mod released;
pub mod runner;
pub mod wire;

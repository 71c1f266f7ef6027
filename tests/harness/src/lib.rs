//! Drives a cluster in a lab through the same command lines as users do, and puts it under load.
//! The end-to-end tests, the benchmarks and the demo share this code.

pub mod background;
pub mod cluster;
pub mod load;
pub mod prober;
pub mod wire;

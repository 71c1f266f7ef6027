//! Whole groups in one process, over a transport that can be cut.

mod cluster;
mod histories;
mod levels;
pub(crate) mod net;
mod seeds;
mod suite;

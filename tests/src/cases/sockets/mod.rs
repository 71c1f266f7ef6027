//! `meshctl forward` and `meshctl capture`, in a lab whose worker w1 is behind NAT.

pub mod capture;
pub(super) mod commands;
pub mod forward;

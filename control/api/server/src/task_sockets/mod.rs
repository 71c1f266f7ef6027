//! Reaches into the network namespaces of a service's tasks, over the streams of `task exec`.

mod capture;
mod forward;
mod pcapng;
mod recording;
mod scope;
mod shares;

pub(crate) use self::{
    capture::capture,
    forward::{check_forward, forward},
};

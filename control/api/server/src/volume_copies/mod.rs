//! Lists, chooses, moves, backs up and restores the copies of volumes across the cluster.
//!
//! The manager that gets a request drives it (`archive`, `choice`, `moves`), and holds a `lock`
//! meanwhile. It opens a `link` to each node that takes part, itself included, and sends `requests`
//! to a `session` there. Whatever a session has frozen or unpacked is dropped with its link, so an
//! operation that dies needs no cleanup. Nodes ask the managers about their `records`.

mod archive;
mod choice;
mod discovery;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod link;
mod listing;
mod lock;
mod moves;
mod progress;
pub(crate) mod records;
mod requests;
mod session;
mod site;

pub(crate) use self::{
    archive::{backup, restore},
    choice::{choose, set_homes},
    discovery::discover,
    listing::list,
    moves::relocate,
};
pub use self::{
    discovery::keep_searching,
    records::answer_node,
    session::{serve_manager, serve_target},
};

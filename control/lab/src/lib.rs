//! Labs: whole clusters on one host. Each node is a network namespace with its own `meshd`.
//!
//! A lab consists of simulated *machines*: the nodes, a router, and a client outside the cluster. A
//! machine has a cgroup, and an init process that holds its network, mount and UTS namespaces. It
//! is linked to the router's namespace, where a bridge acts as the underlay switch. Only nodes run
//! a daemon.
//!
//! A lab puts nothing into the host's own namespaces. Links are created in the router's namespace
//! and moved from there, so a lab that dies half-way leaves no link behind.
//!
//! A node's [`Shape`] says how it is attached. A *flat* node is directly on the switch. Any other
//! node is behind the router, or behind the NAT gateway of a private network (a *site*).
//!
//! Every resource of a lab is named after the lab. `down` finds resources by name and does not need
//! `lab.json`, so it can also remove a lab whose `up` was killed.
//!
//! Read [`topology`] for names and addresses, then [`Lab`].

mod capture;
mod cluster;
mod daemon;
mod delay;
mod down;
mod faults;
pub mod host;
pub mod http;
mod init;
mod lab;
mod links;
mod machine;
pub mod outside;
mod preflight;
mod provider;
mod record;
pub mod registry;
mod shape;
mod site;
mod synthetic;
mod tap;
mod tools;
pub mod topology;
mod vpn;

pub use daemon::DaemonSignal;
pub use delay::run_delay;
pub use down::{down, known_labs};
pub use faults::{Impairment, Share, parse_delay, parse_rate};
pub use init::run_init;
pub use lab::{Lab, NodeState, Row, UpOptions};
pub use machine::enter;
pub use shape::{Shape, Shapes};
pub use synthetic::SyntheticNode;
pub use tap::Tap;
pub use topology::{Families, Family, LabName, Member, Role, Topology};
pub use vpn::run_forwarder;

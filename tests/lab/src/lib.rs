//! Labs: whole clusters on one machine, every node a network namespace with a `meshd` of its own.
//!
//! A *machine* is a cgroup, an init process that holds its network, mount and UTS namespaces, and
//! one link to the router's namespace, where a bridge is the underlay switch. Nodes, the client
//! outside the cluster and the router are all machines; nodes also run a daemon. Nothing of a lab
//! lives in the host's own namespaces: links are created in the router's namespace and moved from
//! there, so a lab that dies half-way leaves no link behind.
//!
//! A node's [`Shape`] says how it is attached. A *flat* node is directly on the switch. Any other
//! node is behind the router, or behind the NAT gateway of a private network (a *site*).
//!
//! Every resource of a lab is named after the lab. `down` finds resources by name and not through
//! the lab's record, so it also removes a lab whose `up` was killed.
//!
//! Read [`topology`] for names and addresses, then [`Lab`].

mod capture;
mod cluster;
mod daemon;
mod delay;
mod deprecated;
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
pub use deprecated::*;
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

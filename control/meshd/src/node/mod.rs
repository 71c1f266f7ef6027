//! The node: in no cluster, or a member of one.
//!
//! - [`engine`] runs tasks and containers for two sources: the cluster and [`standalone`].
//! - [`bootstrap`] creates or joins a cluster, and [`admit`] answers a join. [`member`] starts and
//!   stops a member's parts. [`resume`] handles a restart, [`address`] a changed address.
//! - [`advertise`] resolves the addresses that the operator gives, [`call_back`] verifies them at a
//!   join, and [`address_change`] keeps them current in the store.
//! - [`session`] receives records and assignments, [`plumbing`] attaches tasks, [`dataplane`]
//!   drives the kernel. [`hooks`] calls the operator's programs around each attach and detach.
//! - [`records`] localizes the records for all of those, with the [`neighbours`] found behind NAT.
//! - [`attachments`] are other runtimes' namespaces, attached through CNI.
//! - [`encryption`] encrypts overlay packets, with the keys that [`keys`] exchanges.
//! - [`path_mtu`] discovers path MTUs, and finds which node's link causes a low one.
//! - [`distance`] lets the timers between nodes follow their round-trip times.
//! - [`doctor`] checks the node's dependencies on request.
//! - [`images`] and [`containers`] are this node's images and containers.
//! - [`role`] promotes and demotes this node, and [`renewal`] renews its certificate. [`shutdown`]
//!   drains it when the machine shuts down.
//! - [`autolock`] encrypts a manager's keys. [`recovery`] handles a lost quorum or restores a
//!   backup, and [`redirect`] notifies the other nodes.
//! - [`remote_api`] serves the API to users on other machines, and [`task_api`] to tasks.
//! - [`simulated`] runs the path from a delta to the maps without a cluster, for benchmarks.
//! - [`autoscale`] measures the load of services for the leader.
//! - [`traffic`] records the connections between workloads.
//! - [`warnings`] detects problems on this node.
//! - [`manager`] runs the leader's loops; [`handler`] answers other nodes; [`api`] serves the API,
//!   and queries other nodes through [`peer`].

mod address;
mod address_change;
mod admit;
mod advertise;
mod api;
mod attachments;
mod autolock;
mod autoscale;
mod bootstrap;
mod call_back;
mod calls;
mod clock;
mod contact;
mod containers;
mod data_paths;
mod dataplane;
mod distance;
mod doctor;
mod encryption;
mod engine;
mod error;
mod exec;
mod facts;
mod force_new;
mod handler;
mod hooks;
mod host_networks;
mod images;
mod interfaces;
mod keys;
mod loads;
mod logs;
mod machine;
mod manager;
mod manager_parts;
mod member;
mod neighbours;
mod path_mtu;
mod peer;
mod persist;
mod plumbing;
mod probe;
mod program;
pub(crate) mod records;
mod recovery;
mod redirect;
mod remote_api;
mod renewal;
mod resume;
mod role;
mod roots;
mod scrape;
mod search_list;
mod secret_driver;
mod secrets;
mod session;
mod shutdown;
mod signer;
pub mod simulated;
mod standalone;
mod state;
mod task_api;
mod task_requests;
mod trace;
mod traffic;
mod unlock;
mod warnings;

pub use self::{remote_api::RemoteApi, state::Node, task_api::TaskApi};

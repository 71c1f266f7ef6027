//! The components of a member that the checks for warnings read.

use std::{collections::BTreeSet, sync::Arc};

use mesh_agent::AgentHandle;
use mesh_control::model::NodeDescription;
use mesh_driver::{dataplane, encryption::Encryptor, probe};
use mesh_types::{NodeNumber, record::RecordSet};
use tokio::sync::watch;

use crate::{
    dns_process::Resolver,
    identity::Identity,
    node::{
        base::{contact::Contact, persist::Settings},
        manager::{Manager, redirect::ManagerTracker},
        network::floating,
    },
    options::Options,
    rpc::RpcClient,
};

/// What one poll reads. It is borrowed, so that polling keeps no component alive.
pub(crate) struct Sources<'a> {
    pub(crate) options: &'a Options,
    pub(crate) identity: &'a watch::Sender<Arc<Identity>>,
    pub(crate) settings: &'a watch::Receiver<Arc<Settings>>,
    pub(crate) description: &'a watch::Sender<NodeDescription>,
    pub(crate) records: &'a watch::Receiver<Arc<RecordSet>>,
    /// Returns the records of the cluster and of the local networks together.
    pub(crate) with_local_records: &'a (dyn Fn() -> Arc<RecordSet> + Sync),
    pub(crate) client: &'a RpcClient,
    pub(crate) contact: &'a Contact,
    pub(crate) manager_tracker: &'a ManagerTracker,
    pub(crate) agent: &'a AgentHandle,
    pub(crate) dataplane: &'a dataplane::Handle,
    pub(crate) resolver: &'a Resolver,
    pub(crate) probes: &'a probe::Handle,
    pub(crate) encryptor: &'a Encryptor,
    pub(crate) floating: &'a floating::Handle,
    /// The failure of a hook for floating addresses.
    pub(crate) address_hooks: &'a watch::Receiver<Option<String>>,
    /// Returns this node's `Manager`, or `None` if the node is not a manager.
    pub(crate) manager: &'a (dyn Fn() -> Option<Arc<Manager>> + Sync),
    /// Returns the nodes that answer gossip now, this one included.
    pub(crate) alive: &'a (dyn Fn() -> BTreeSet<NodeNumber> + Sync),
}

impl Sources<'_> {
    /// Returns the current identity. Its role and certificate change over time.
    pub(super) fn identity(&self) -> Arc<Identity> {
        Arc::clone(&self.identity.borrow())
    }
}

//! What a node needs from a control plane: records, and a way to call its peers.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use mesh_esp::keys::{Answer, Failure, Request};
use mesh_net_types::{
    Encryption, NodeId, NodeNumber,
    path::{LinkRequest, LinkResponse},
    record::RecordSet,
};
use tokio::{
    runtime::{EnterGuard, Handle},
    sync::watch,
};

use crate::records::{History, Versions};

/// Carries a node's calls to other nodes. Requests and answers are serde types.
///
/// # Authentication
/// **The implementation authenticates both ends. This crate does not.** It must ensure that
///
/// - a request reaches only the node that [`Call`] names, and the answer comes from that node;
/// - the called node learns who calls from the transport, and never from the request;
/// - nobody between them can read, change or repeat a message.
///
/// Mutual TLS with a certificate for each node does all that. Whoever can pose as a node here gets
/// that node's keys, and can read and forge its packets.
#[async_trait]
pub trait Peers: Debug + Send + Sync {
    /// Has the peer run [`Node::answer_keys`](crate::Node::answer_keys).
    ///
    /// # Errors
    /// [`Failure::Unsent`] if the peer has certainly not acted on the request, and otherwise
    /// [`Failure::Unknown`]. The node tries again by itself.
    async fn keys(&self, call: Call, request: Request) -> Result<Answer, Failure>;

    /// Has the peer run [`MtuDiscovery::link`](crate::path_mtu::MtuDiscovery::link). Without an
    /// answer, the advice about a low MTU names the path, and not the link at fault.
    async fn link(&self, _call: Call, _request: LinkRequest) -> Option<LinkResponse> {
        None
    }
}

/// Whom to call, as the peer's record has it.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Call {
    pub number: NodeNumber,
    pub id: NodeId,
    /// The record's `address` and `gossip_port`.
    pub address: SocketAddr,
    /// The implementation must give up after about this long.
    pub timeout: Duration,
}

/// Maps each node that does not answer probes to the nodes that say so.
pub type Accusations = BTreeMap<NodeNumber, BTreeSet<NodeNumber>>;

/// What the cluster says about this node's keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct KeySettings {
    /// The cipher, and how often keys are replaced.
    pub encryption: Encryption,
    /// Whether the cluster has removed this node, which then asks for no keys.
    pub removed: bool,
}

/// The inputs that change while a node runs.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Cluster {
    pub(crate) records: watch::Receiver<Arc<RecordSet>>,
    pub(crate) history: History,
    pub(crate) peers: Arc<dyn Peers>,
    /// The records that the probes follow. A set with only the nodes wakes them less often.
    pub nodes: watch::Receiver<Arc<RecordSet>>,
    pub settings: watch::Receiver<KeySettings>,
    /// What other nodes have in [`silent`](crate::probe::Handle::silent) and in
    /// [`reported`](crate::encryption::Encryptor::reported).
    pub accusations: watch::Receiver<Accusations>,
    /// The peers whose accusations can reach this node now. With these, and `shares_watching` in
    /// every node's record, only three nodes watch an idle peer. Otherwise the
    /// [`probe_limits`](crate::Config::probe_limits) apply.
    pub running: watch::Receiver<Option<BTreeSet<NodeNumber>>>,
    /// Where the probes run, if not on the runtime that starts the node. A thread of their own
    /// keeps them on time while the program is busy.
    pub probe_runtime: Option<Handle>,
}

impl Cluster {
    /// A cluster with the default settings. `records` must outlive the node.
    #[must_use]
    pub fn new(records: &Versions, peers: Arc<dyn Peers>) -> Self {
        Self {
            records: records.subscribe(),
            history: records.history(),
            peers,
            nodes: records.subscribe(),
            settings: watch::Sender::default().subscribe(),
            accusations: watch::Sender::default().subscribe(),
            running: watch::Sender::default().subscribe(),
            probe_runtime: None,
        }
    }

    /// New sockets and tasks belong to the probes' runtime until the result is dropped.
    pub(crate) fn enter_probe_runtime(&self) -> Option<EnterGuard<'_>> {
        self.probe_runtime.as_ref().map(Handle::enter)
    }
}

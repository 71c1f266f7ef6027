//! Moves the open connections of floating addresses to their new holder: see [`FlowTable`].
//! Nodes with routed addresses copy them in the same way.

use std::{
    collections::{BTreeSet, VecDeque},
    net::IpAddr,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use futures::future::join_all;
use mesh_dataplane::floating::election::ANNOUNCE_DELAY_MAX;
use mesh_driver::dataplane;
use mesh_linux::{floating::FlowTable, monotonic_ns};
use mesh_types::{
    NodeId, NodeNumber, error_chain,
    floating::{Connection, Ends, WithheldReset},
    record::{NodeRecord, RecordSet},
};
use tokio::{
    sync::{Mutex, watch},
    task::spawn_blocking,
    time::timeout,
};

use super::{
    ended_flows::EndedFlows,
    left_behind::{Listing, left_behind},
};
use crate::{
    rpc::{
        RpcClient,
        messages::{CopyRequest, TakeOverRequest, TakeOverResponse},
    },
    threads,
    tls::Expect,
};

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// For single connections, which need no walk of a table. A node that hangs delays the others'
/// answers by this much, and a UDP flow counts as in use for only 5 s.
const LOOK_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// The most withheld resets that wait. A client's retransmission causes another report.
const WITHHELD_MAX: usize = 8000;

/// Both sides of a [`TakeOverRequest`] and of a [`CopyRequest`].
pub(crate) struct TakeOver {
    pub(crate) own: NodeNumber,
    pub(crate) records: watch::Receiver<Arc<RecordSet>>,
    pub(crate) client: RpcClient,
    pub(crate) pin_dir: PathBuf,
    pub(crate) dataplane: dataplane::Handle,
    /// Many nodes ask for copies at once, and must not get a thread each.
    pub(crate) walking: Arc<Mutex<()>>,
    /// Likewise for single connections, which must not wait for the walks. It also keeps two
    /// replacements of one flow from interleaving.
    pub(crate) looking_up: Arc<Mutex<()>>,
    pub(crate) ended: Arc<EndedFlows>,
    /// The resets for this node's clients whose connections are yet to be looked for.
    pub(crate) withheld: watch::Sender<VecDeque<WithheldReset>>,
}

impl TakeOver {
    /// Takes over the connections to `addresses` from their backends' nodes, except the `silent`
    /// ones. Returns the addresses when it is time to announce them, and does not wait for the
    /// `suspects` to answer.
    pub(super) async fn fetch(
        self: Arc<Self>,
        addresses: BTreeSet<IpAddr>,
        silent: BTreeSet<NodeNumber>,
        suspects: BTreeSet<NodeNumber>,
    ) -> BTreeSet<IpAddr> {
        let nodes = backends_nodes(&self.records.borrow(), &addresses);
        let began_ns = monotonic_ns();

        let mut calls = Vec::new();
        for node in nodes.into_iter().filter(|node| !silent.contains(&node.number)) {
            let is_awaited = !suspects.contains(&node.number);
            let this = Arc::clone(&self);
            let addresses = addresses.clone();

            let call = threads::workers().spawn(async move {
                let listing = this.fetch_from(&node, addresses, began_ns).await;
                if let Err(error) = &listing {
                    let error = error_chain(error);
                    tracing::info!(node = %node.id, error, "cannot take over open connections");
                }
                listing.ok()
            });
            calls.extend(is_awaited.then_some(call));
        }

        let finish = async {
            let answers = join_all(calls).await.into_iter().filter_map(Result::ok);
            let listings = Vec::from_iter(answers.flatten());

            if listings.iter().any(|listing| !listing.obstacles.is_empty()) {
                let _ = threads::workers().spawn(self.replace_left_behind(listings)).await;
            }
        };

        // The answer of a slower node is still used when it arrives.
        let _ = timeout(ANNOUNCE_DELAY_MAX, finish).await;
        addresses
    }

    async fn fetch_from(
        &self,
        node: &NodeRecord,
        addresses: BTreeSet<IpAddr>,
        began_ns: u64,
    ) -> Result<Listing> {
        if node.number == self.own {
            let connections = self.hand_over(node.id, addresses).await?;
            return Ok(Listing { node: node.number, connections, obstacles: Vec::new() });
        }

        let request = TakeOverRequest { addresses };
        let peer = Expect::Node(node.id);
        let response = self.client.ask(node.gossip_address(), peer, &request, CALL_TIMEOUT).await?;
        let connections = self.verified(node, response)?;

        let table = FlowTable::open(&self.pin_dir)?;
        let own = self.own;
        let node = node.number;

        let adopt = move || {
            let obstacles = table.take_over(own, &connections, began_ns)?;
            Ok(Listing { node, connections, obstacles })
        };
        spawn_blocking(adopt).await?
    }

    async fn replace_left_behind(self: Arc<Self>, listings: Vec<Listing>) {
        let records = Arc::clone(&self.records.borrow());
        let replaceable = left_behind(&listings, |flow| serving_node(&records, flow));
        if replaceable.is_empty() {
            return;
        }

        let (former, current) = replaceable.into_iter().unzip();
        if let Err(error) = self.replace(former, current).await {
            tracing::info!(error = error_chain(&error), "cannot replace outdated flows");
        }
    }

    /// Replaces the entries of the `former` connections by those of the `current` ones, whose
    /// backends are on other nodes.
    pub(super) async fn replace(
        &self,
        former: Vec<Connection>,
        current: Vec<Connection>,
    ) -> Result<()> {
        let table = FlowTable::open(&self.pin_dir)?;
        let own = self.own;
        let dataplane = self.dataplane.clone();
        let ended = Arc::clone(&self.ended);
        let turn = Arc::clone(&self.looking_up).lock_owned().await;

        let replace = move || {
            let _turn = turn;

            // The flows that were removed before an error have ended too.
            let mut unloaded = Vec::new();
            let result = table.forget(&former, &mut unloaded);
            ended.count(&unloaded, dataplane);
            result?;

            table.adopt(own, &current)
        };
        Ok(spawn_blocking(replace).await??)
    }

    /// A node may only draw connections to its own backends of the address's service.
    fn verified(&self, node: &NodeRecord, response: TakeOverResponse) -> Result<Vec<Connection>> {
        let records = Arc::clone(&self.records.borrow());
        records.ingress().context("there is no ingress network")?;

        let mut connections = response.connections;
        connections.retain(|connection| serving_node(&records, connection) == Some(node.number));
        Ok(connections)
    }

    /// Asks a node, which may be this one, for its connections to routed addresses.
    pub(super) async fn ask(
        &self,
        node: &NodeRecord,
        request: &CopyRequest,
    ) -> Result<Vec<Connection>> {
        if node.number == self.own {
            return self.list(node.id, request.clone()).await;
        }

        let limit = match request {
            CopyRequest::All { .. } => CALL_TIMEOUT,
            CopyRequest::Only(_) => LOOK_UP_TIMEOUT,
        };
        let peer = Expect::Node(node.id);
        let response = self.client.ask(node.gossip_address(), peer, request, limit).await?;
        self.verified(node, response)
    }

    /// Lists connections to routed addresses for the node `caller`.
    pub(crate) async fn list(
        &self,
        caller: NodeId,
        request: CopyRequest,
    ) -> Result<Vec<Connection>> {
        let records = Arc::clone(&self.records.borrow());
        let routed = records.ingress().context("there is no ingress network")?.routed.clone();
        let caller = records.nodes.values().find(|node| node.id == caller);
        let caller = caller.context("unknown node")?.number;

        let own = self.own;
        let pin_dir = self.pin_dir.clone();
        let queue = match request {
            CopyRequest::All { .. } => &self.walking,
            CopyRequest::Only(_) => &self.looking_up,
        };
        let turn = Arc::clone(queue).lock_owned().await;

        let connections = spawn_blocking(move || {
            let _turn = turn;
            let table = FlowTable::open(&pin_dir)?;

            match request {
                CopyRequest::Only(mut wanted) => {
                    wanted.retain(|Ends(_, (called, _), _)| routed.contains(called));
                    table.find(&wanted)
                }
                CopyRequest::All { addresses, departing } => {
                    let stays = |node: NodeNumber| {
                        records.nodes.contains_key(&node) && !departing.contains(&node)
                    };
                    let is_replaced =
                        |node: NodeNumber| node != own && !stays(node) && stays(caller);
                    table.hand_over_if(&(&addresses & &routed), caller, is_replaced)
                }
            }
        });
        Ok(connections.await??)
    }

    /// Takes the report of the node `caller`, which may only speak for its own backends.
    pub(crate) fn receive_resets(
        &self,
        caller: NodeId,
        mut resets: Vec<WithheldReset>,
    ) -> Result<()> {
        let records = Arc::clone(&self.records.borrow());
        let caller = records.nodes.values().find(|node| node.id == caller);
        let caller = caller.context("unknown node")?.number;

        resets.retain(|reset| serving_node(&records, &reset.connection) == Some(caller));
        self.queue_resets(resets);
        Ok(())
    }

    pub(super) fn queue_resets(&self, resets: Vec<WithheldReset>) {
        self.withheld.send_modify(|waiting| {
            let room = WITHHELD_MAX.saturating_sub(waiting.len());
            waiting.extend(resets.into_iter().take(room));
        });
    }

    /// Hands the connections to floating addresses over to the node `holder`.
    pub(crate) async fn hand_over(
        &self,
        holder: NodeId,
        mut addresses: BTreeSet<IpAddr>,
    ) -> Result<Vec<Connection>> {
        let holder = {
            let records = self.records.borrow();
            addresses.retain(|it| records.ingress().is_some_and(|on| on.floating.contains_key(it)));
            records.nodes.values().find(|node| node.id == holder).context("unknown node")?.number
        };
        let pin_dir = self.pin_dir.clone();
        Ok(spawn_blocking(move || FlowTable::open(&pin_dir)?.hand_over(&addresses, holder))
            .await??)
    }
}

/// The node of a connection's backend, if that belongs to the service of the called address.
fn serving_node(records: &RecordSet, connection: &Connection) -> Option<NodeNumber> {
    let Connection(_, (called, _), _, backend) = connection;
    let ingress = records.ingress()?;
    let backend = records.endpoints.get(&(ingress.id, *backend))?;

    (ingress.floating.get(called) == Some(&backend.service)).then_some(backend.node)
}

/// The nodes with backends of the services that have these addresses.
pub(super) fn backends_nodes(records: &RecordSet, addresses: &BTreeSet<IpAddr>) -> Vec<NodeRecord> {
    let Some(ingress) = records.ingress() else { return Vec::new() };
    let services: BTreeSet<_> =
        addresses.iter().filter_map(|it| ingress.floating.get(it)).collect();
    let backends = services.into_iter().flat_map(|service| records.backends(ingress.id, *service));
    let nodes: BTreeSet<NodeNumber> = backends.map(|backend| backend.node).collect();
    nodes.iter().filter_map(|number| records.nodes.get(number)).cloned().collect()
}

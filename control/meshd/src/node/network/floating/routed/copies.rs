//! Copies the open connections of routed addresses, which a router may move here at any time.
//!
//! The hash finds the backend of a connection that began under the current backends. So copies are
//! fetched only when those change, or a node departs. A connection that is missed nevertheless is
//! looked for when a wrong backend [resets] it.

mod rechecks;
mod resets;
mod searches;
mod turns;

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::Result;
use futures::{StreamExt as _, stream::FuturesUnordered};
use mesh_dataplane::{Family, floating::routed::Offers};
use mesh_linux::floating::{FlowTable, too_big};
use mesh_types::{
    EndpointId, NodeNumber, error_chain,
    floating::{Connection, Ends},
    record::NodeRecord,
};
use tokio::{
    net::UdpSocket,
    sync::watch,
    task::spawn_blocking,
    time::{sleep, timeout},
};

use self::rechecks::Rechecks;
use crate::{
    node::network::floating::take_over::{TakeOver, backends_nodes},
    rpc::messages::CopyRequest,
};

/// Other nodes apply a change a little later, and handshakes take their time. So each pass is
/// repeated after this long.
const SKEW: Duration = Duration::from_millis(400);
/// The least time between passes, and between look-ups of single connections.
const PAUSE: Duration = Duration::from_millis(100);
/// Copies expire like idle connections, and a node may not have answered.
const REFRESH: Duration = Duration::from_secs(120);
/// Copies get one part in so many of the flow table.
const TABLE_PARTS: usize = 4;
/// The most ICMP errors that lead to one look-up.
const ERRORS_MAX: usize = 256;

/// All that decides where connections enter, and which backend a hash finds.
#[derive(Clone, PartialEq, Eq, Default)]
pub(super) struct Situation {
    pub(super) offers: Arc<Offers>,
    pub(super) silent: BTreeSet<NodeNumber>,
    /// See [`CopyRequest::All`].
    pub(super) departing: BTreeSet<NodeNumber>,
}

impl Situation {
    /// The addresses that are affected by the changes since `before`.
    fn changes(&self, before: &Self) -> Vec<IpAddr> {
        let has_same_nodes = self.silent == before.silent && self.departing == before.departing;
        let is_changed = |address: &IpAddr| {
            !has_same_nodes || self.offers.get(address) != before.offers.get(address)
        };
        self.offers.keys().copied().filter(is_changed).collect()
    }
}

#[derive(Default)]
pub(super) struct Outcome {
    /// The last situation for which the passes have ended.
    pub(super) copied: Situation,
    pub(super) lacks_room: bool,
}

pub(super) async fn run(
    node: Arc<TakeOver>,
    situation: watch::Receiver<Situation>,
    outcome: watch::Sender<Outcome>,
) {
    let copier = Copier {
        node,
        situation,
        count: AtomicUsize::new(0),
        lacks_room: false.into(),
        rechecks: watch::Sender::default(),
    };

    tokio::join!(
        copier.follow_changes(outcome),
        copier.follow_silence(),
        copier.follow_rechecks(),
        copier.follow_resets(),
        copier.follow_errors(Family::V4),
        copier.follow_errors(Family::V6)
    );
}

struct Copier {
    node: Arc<TakeOver>,
    situation: watch::Receiver<Situation>,
    /// About how many copies the flow table has.
    count: AtomicUsize,
    lacks_room: AtomicBool,
    rechecks: watch::Sender<Rechecks>,
}

/// The nodes that have answered a request, and the connections that they have listed.
#[derive(Default)]
struct Answers {
    nodes: BTreeSet<NodeNumber>,
    open: BTreeSet<(Ends, EndpointId)>,
}

/// A client may reuse its port for a connection to another backend, so the ends are not enough.
fn identity(connection: &Connection) -> (Ends, EndpointId) {
    let Connection(.., backend) = connection;
    (connection.ends(), *backend)
}

impl Copier {
    async fn follow_changes(&self, outcome: watch::Sender<Outcome>) {
        let mut situations = self.situation.clone();
        let mut before = Situation::default();
        let mut due = BTreeSet::new();

        loop {
            let situation = situations.borrow_and_update().clone();
            due.extend(situation.changes(&before));
            before = situation.clone();

            // A node that does not answer must not delay the pass for the next change.
            let superseded = async {
                sleep(PAUSE).await;
                situations.changed().await
            };
            tokio::select! {
                () = self.copy_twice(due.clone(), &situation) => due.clear(),
                Ok(()) = superseded => continue,
            }

            let lacks_room = self.lacks_room.load(Relaxed);
            outcome.send_replace(Outcome { copied: situation, lacks_room });

            match timeout(REFRESH, situations.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return,
                Err(_) => before = Situation::default(),
            }
        }
    }

    async fn copy_twice(&self, addresses: BTreeSet<IpAddr>, situation: &Situation) {
        if addresses.is_empty() {
            return;
        }
        let departing = situation.departing.clone();
        let request = CopyRequest::All { addresses: addresses.clone(), departing };

        let first = async {
            let answers = self.copy(&addresses, &request).await;
            if let Err(error) = self.prune(addresses.clone(), answers).await {
                tracing::info!(error = error_chain(&error), "cannot remove copies of connections");
            }
        };
        tokio::join!(first, sleep(SKEW));

        self.copy(&addresses, &request).await;
    }

    /// Asks the nodes with backends of `addresses`, and uses each answer as it arrives.
    async fn copy(&self, addresses: &BTreeSet<IpAddr>, request: &CopyRequest) -> Answers {
        self.copy_from(self.nodes_to_ask(addresses), request).await
    }

    fn nodes_to_ask(&self, addresses: &BTreeSet<IpAddr>) -> Vec<NodeRecord> {
        let mut nodes = backends_nodes(&self.node.records.borrow(), addresses);
        nodes.retain(|node| !self.situation.borrow().silent.contains(&node.number));
        nodes
    }

    async fn copy_from(&self, nodes: Vec<NodeRecord>, request: &CopyRequest) -> Answers {
        let mut calls = FuturesUnordered::new();
        for node in nodes {
            calls.push(async move {
                let listed = self.node.ask(&node, request).await;
                (node, listed)
            });
        }

        let mut answers = Answers::default();
        while let Some((node, listed)) = calls.next().await {
            let copied = match listed {
                Ok(connections) => {
                    answers.nodes.insert(node.number);
                    answers.open.extend(connections.iter().map(identity));

                    let is_own = node.number == self.node.own;

                    // A full listing also shows that there is room again, so it counts when empty.
                    let is_miss = connections.is_empty() && matches!(request, CopyRequest::Only(_));
                    if is_own || is_miss { Ok(()) } else { self.adopt(connections).await }
                }
                Err(error) => Err(error),
            };

            if let Err(error) = copied {
                let error = error_chain(&error);
                tracing::debug!(node = %node.id, error, "cannot copy open connections");
            }
        }
        answers
    }

    async fn adopt(&self, mut connections: Vec<Connection>) -> Result<()> {
        let table = FlowTable::open(&self.node.pin_dir)?;
        let room = (table.capacity()? / TABLE_PARTS).saturating_sub(self.count.load(Relaxed));
        let own = self.node.own;

        let adopt = move || -> Result<_> {
            let rivals = table.take_rivals(&mut connections)?;
            Ok((table.adopt_at_most(own, &connections, room)?, rivals))
        };
        let (added, rivals) = spawn_blocking(adopt).await??;

        self.recheck(rivals);
        self.count.fetch_add(added, Relaxed);
        self.lacks_room.store(added == room, Relaxed);
        Ok(())
    }

    /// It ignores the limit on copies, since it only corrects connections that enter by this node.
    async fn replace(&self, former: Vec<Connection>, mut moved: Vec<Connection>) -> Result<()> {
        // Only the programs can make the entries for this node's backends, which translate.
        moved.retain(|flow| self.node_of(flow).is_some_and(|node| node != self.node.own));

        self.node.replace(former, moved).await
    }

    fn node_of(&self, Connection(_, (called, _), _, backend): &Connection) -> Option<NodeNumber> {
        let situation = self.situation.borrow();
        let (node, _) = situation.offers.get(called)?.backends.get(backend)?;
        Some(*node)
    }

    /// Removes the copies for the `asked` addresses that their backends' nodes no longer list.
    async fn prune(&self, asked: BTreeSet<IpAddr>, answers: Answers) -> Result<()> {
        let table = FlowTable::open(&self.node.pin_dir)?;
        let offers = Arc::clone(&self.situation.borrow().offers);
        let all = BTreeSet::from_iter(offers.keys().copied());

        let has_ended = move |copy: &Connection| {
            let Connection(_, (called, _), _, backend) = copy;
            let backend = offers.get(called).and_then(|offer| offer.backends.get(backend));
            asked.contains(called)
                && backend.is_some_and(|(node, _)| answers.nodes.contains(node))
                && !answers.open.contains(&identity(copy))
        };

        let left = spawn_blocking(move || table.prune(&all, has_ended)).await??;
        self.count.store(left, Relaxed);
        Ok(())
    }

    /// A router may send "too big" to another node than the connection. Once that node has a copy,
    /// its programs pass on the error about the backend's next attempt.
    async fn follow_errors(&self, family: Family) {
        let mut situations = self.situation.clone();

        while wait_for_use(&mut situations, family, true).await {
            let error = tokio::select! {
                Err(error) = self.receive_errors(family) => error,
                _ = wait_for_use(&mut situations, family, false) => continue,
            };
            tracing::warn!(error = error_chain(&error), "cannot receive ICMP for routed addresses");
            sleep(REFRESH).await;
        }
    }

    async fn receive_errors(&self, family: Family) -> Result<()> {
        let socket = UdpSocket::from_std(too_big::socket(family)?)?;
        let mut packet = [0; 256];

        loop {
            socket.readable().await?;

            let mut wanted: BTreeSet<Ends> = BTreeSet::new();
            for _ in 0..ERRORS_MAX {
                let Ok(length) = socket.try_recv(&mut packet) else { break };
                wanted.extend(too_big::quoted(family, &packet[..length]));
            }

            let called = |Ends(_, (called, _), _): Ends| called;
            wanted.retain(|ends| self.situation.borrow().offers.contains_key(&called(*ends)));
            let addresses = wanted.iter().copied().map(called).collect();

            let request = CopyRequest::Only(wanted.into_iter().collect());
            self.copy(&addresses, &request).await;
            sleep(PAUSE).await;
        }
    }
}

/// Waits until the node has, or has no, routed address of a family. Returns `false` at its end.
async fn wait_for_use(
    situations: &mut watch::Receiver<Situation>,
    family: Family,
    is_used: bool,
) -> bool {
    let is_reached = |situation: &Situation| {
        situation.offers.keys().any(|address| Family::of(*address) == family) == is_used
    };
    situations.wait_for(is_reached).await.is_ok()
}

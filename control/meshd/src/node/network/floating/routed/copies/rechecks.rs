//! Follows the UDP flows that have found another backend while theirs was out of reach.
//!
//! If the router moves such a flow to a node without its entry, it gets another backend there. It
//! must keep that backend at the nodes that remember the former one. No node sees the router's
//! moves, so this node *rechecks* a flow while its backend is silent, or once another backend has
//! listed it: it keeps asking at which backend the flow is in use.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::{Duration, Instant},
};

use anyhow::Result;
use mesh_linux::floating::FlowTable;
use mesh_types::{
    EndpointId, error_chain,
    floating::{Connection, Ends},
};
use tokio::{task::spawn_blocking, time::sleep};

use super::{
    Answers, Copier, Situation, identity,
    turns::{FLOWS_MAX, Round, Turns},
};
use crate::rpc::messages::CopyRequest;

const INTERVAL: Duration = Duration::from_millis(500);
/// A round looks up all waiting flows, and then pauses for at least so many times as long.
const SCAN_PAUSES: u32 = 3;

/// The flows to recheck, as this node's entries have them.
pub(super) type Rechecks = BTreeMap<Ends, Connection>;

impl Situation {
    fn silent_backends(&self) -> BTreeSet<EndpointId> {
        let backends = self.offers.values().flat_map(|offer| &offer.backends);
        let silent = backends.filter(|(_, (node, _))| self.silent.contains(node));
        silent.map(|(backend, _)| *backend).collect()
    }
}

impl Copier {
    pub(super) fn recheck(&self, flows: Vec<Connection>) {
        if !flows.is_empty() {
            let flows = flows.into_iter().map(|flow| (flow.ends(), flow));
            self.rechecks.send_modify(|rechecks| rechecks.extend(flows));
        }
    }

    /// Rechecks the flows of each backend that falls silent.
    pub(super) async fn follow_silence(&self) {
        let mut situations = self.situation.clone();
        let mut known = BTreeSet::new();

        while situations.wait_for(|now| now.silent_backends() != known).await.is_ok() {
            // A shorter silence is not worth a walk of the tables.
            sleep(INTERVAL).await;
            let silent = situations.borrow().silent_backends();

            match self.flows_to(&silent - &known).await {
                Ok(flows) => {
                    self.recheck(flows);
                    known = silent;
                }
                Err(error) => {
                    tracing::info!(error = error_chain(&error), "cannot list UDP flows");
                    sleep(10 * INTERVAL).await;
                }
            }
        }
    }

    async fn flows_to(&self, backends: BTreeSet<EndpointId>) -> Result<Vec<Connection>> {
        if backends.is_empty() {
            return Ok(Vec::new());
        }

        let table = FlowTable::open(&self.node.pin_dir)?;
        let addresses = self.situation.borrow().offers.keys().copied().collect();
        Ok(spawn_blocking(move || table.datagrams_to(&addresses, &backends)).await??)
    }

    pub(super) async fn follow_rechecks(&self) {
        let mut rechecks = self.rechecks.subscribe();

        while rechecks.wait_for(|rechecks| !rechecks.is_empty()).await.is_ok() {
            let mut turns = Turns::default();

            while !self.rechecks.borrow().is_empty() {
                let pause = self.run_round(&mut turns).await;
                sleep(pause).await;
            }
        }
    }

    /// Returns the time until the next round.
    async fn run_round(&self, turns: &mut Turns) -> Duration {
        let flows = Vec::from_iter(self.rechecks.send_replace(Rechecks::new()).into_values());

        let round = async {
            let began = Instant::now();
            let due = self.choose(flows.clone(), turns).await?;
            let scan = began.elapsed();

            self.ask_about(&due).await?;
            anyhow::Ok(INTERVAL.max(SCAN_PAUSES * scan))
        };

        round.await.unwrap_or_else(|error| {
            tracing::info!(error = error_chain(&error), "cannot follow UDP flows");
            self.recheck(flows);
            10 * INTERVAL
        })
    }

    /// Returns the flows that are due, and queues the others again.
    async fn choose(&self, flows: Vec<Connection>, turns: &mut Turns) -> Result<Vec<Connection>> {
        let table = FlowTable::open(&self.node.pin_dir)?;
        let mut taken = mem::take(turns);

        let choose = move || -> Result<_> {
            let round = taken.next_round(table.unchanged(flows)?);
            Ok((taken, round))
        };
        let (taken, Round { due, later }) = spawn_blocking(choose).await??;

        *turns = taken;
        self.recheck(later);
        Ok(due)
    }

    async fn ask_about(&self, due: &[Connection]) -> Result<()> {
        // A node that hangs costs one timeout in a round, however many requests that has.
        let mut failed = BTreeSet::new();

        for batch in due.chunks(FLOWS_MAX) {
            let addresses = batch.iter().map(|Connection(_, (called, _), ..)| *called).collect();
            let mut nodes = self.nodes_to_ask(&addresses);
            nodes.retain(|node| !failed.contains(&node.number));
            let asked = BTreeSet::from_iter(nodes.iter().map(|node| node.number));

            let request = CopyRequest::Only(batch.iter().map(Connection::ends).collect());
            let answers = self.copy_from(nodes, &request).await;
            failed.extend(&asked - &answers.nodes);

            self.settle(batch, &answers).await?;
        }
        Ok(())
    }

    /// Gives each flow to the backend that alone has it in use. The others are rechecked later.
    async fn settle(&self, flows: &[Connection], answers: &Answers) -> Result<()> {
        let backends = BTreeMap::from_iter(answers.open.iter().copied());

        let mut former = Vec::new();
        let mut moved = Vec::new();
        let mut unsettled = Vec::new();
        for flow @ Connection(client, called, protocol, _) in flows.iter().copied() {
            // If another backend has listed such a flow too, `adopt` has queued it again.
            if answers.open.contains(&identity(&flow)) {
                continue;
            }

            // A backend still serves while only its daemon does not answer.
            let has_lost_it = self.node_of(&flow).is_some_and(|node| {
                answers.nodes.contains(&node) || self.situation.borrow().silent.contains(&node)
            });
            if has_lost_it && let Some(other) = backends.get(&flow.ends()) {
                former.push(flow);
                moved.push(Connection(client, called, protocol, *other));
            } else {
                unsettled.push(flow);
            }
        }
        self.recheck(unsettled);

        if former.is_empty() { Ok(()) } else { self.replace(former, moved).await }
    }
}

//! Follows the UDP flows that have found another backend while theirs is out of reach.
//!
//! A flow is *stranded* at a node that still sends it to a silent backend. If the router moves it
//! to a node without its entry, it gets another backend there. It must keep that backend when the
//! router moves it back. No node sees the router's moves, so this one keeps asking the backends.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    future::pending,
    time::Duration,
};

use anyhow::Result;
use mesh_linux::{Engine, floating::FlowTable};
use mesh_types::{EndpointId, error_chain, floating::Connection};
use tokio::{task::spawn_blocking, time::sleep};

use super::{Copier, Situation};
use crate::rpc::messages::CopyRequest;

const INTERVAL: Duration = Duration::from_millis(500);
/// The most flows in one request, which must stay below 128 KiB also with IPv6 addresses.
const FLOWS_MAX: usize = 1000;

impl Situation {
    fn silent_backends(&self) -> BTreeSet<EndpointId> {
        let backends = self.offers.values().flat_map(|offer| &offer.backends);
        let silent = backends.filter(|(_, (node, _))| self.silent.contains(node));
        silent.map(|(backend, _)| *backend).collect()
    }
}

impl Copier {
    pub(super) async fn follow_stranded(&self) {
        let mut situations = self.situation.clone();

        loop {
            let silent = situations.borrow_and_update().silent_backends();
            let is_over = |situation: &Situation| situation.silent_backends() != silent;

            let follow = async {
                while let Err(error) = self.follow_flows_to(&silent).await {
                    tracing::info!(error = error_chain(&error), "cannot follow UDP flows");
                    sleep(10 * INTERVAL).await;
                }
                pending::<()>().await;
            };
            let changed = async { situations.wait_for(is_over).await.is_ok() };

            tokio::select! {
                () = follow => {}
                is_running = changed => if !is_running { return },
            }
        }
    }

    /// Returns once no flow is left with one of the `silent` backends.
    async fn follow_flows_to(&self, silent: &BTreeSet<EndpointId>) -> Result<()> {
        if silent.is_empty() {
            return Ok(());
        }

        // A shorter silence is not worth a walk of the table.
        sleep(INTERVAL).await;
        let mut stranded = VecDeque::from(self.flows_to(silent.clone()).await?);

        while !stranded.is_empty() {
            let batch = Vec::from_iter(stranded.drain(..stranded.len().min(FLOWS_MAX)));
            stranded.extend(self.follow_moved(batch).await?);
            sleep(INTERVAL).await;
        }
        Ok(())
    }

    async fn flows_to(&self, backends: BTreeSet<EndpointId>) -> Result<Vec<Connection>> {
        let table = FlowTable::open(&self.node.pin_dir)?;
        let addresses = self.situation.borrow().offers.keys().copied().collect();

        Ok(spawn_blocking(move || table.datagrams_to(&addresses, &backends)).await??)
    }

    /// Sends the flows that another backend has by now to that backend. Returns those that are
    /// still stranded.
    async fn follow_moved(&self, flows: Vec<Connection>) -> Result<Vec<Connection>> {
        let addresses = flows.iter().map(|Connection(_, (called, _), ..)| *called).collect();
        let request = CopyRequest::Only(flows.iter().map(Connection::ends).collect());
        let backends = BTreeMap::from_iter(self.copy(&addresses, &request).await.open);

        let mut former = Vec::new();
        let mut moved = Vec::new();
        for flow @ Connection(client, called, protocol, backend) in &flows {
            if let Some(other) = backends.get(&flow.ends()).filter(|other| *other != backend) {
                former.push(*flow);
                moved.push(Connection(*client, *called, *protocol, *other));
            }
        }

        if !moved.is_empty() {
            let forget = move |engine: &mut Engine| engine.forget_connections(&former);
            self.node.dataplane.with_engine(forget).await??;
            self.adopt(moved).await?;
        }

        let table = FlowTable::open(&self.node.pin_dir)?;
        Ok(spawn_blocking(move || table.unchanged(flows)).await??)
    }
}

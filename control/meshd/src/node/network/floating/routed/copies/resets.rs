//! Finds the backends of the connections that have reached a wrong one.
//!
//! The programs on that backend's node withhold its reset, and the daemon there
//! [reports](super::super::withheld) it to this node, by which the client enters. If another
//! backend has the connection, the client's retransmission goes there. Otherwise the client gets
//! the reset.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use mesh_linux::floating::resets;
use mesh_types::{
    error_chain,
    floating::{Connection, Ends, WithheldReset},
    record::NodeRecord,
};
use tokio::{task::spawn_blocking, time::sleep};

use super::{
    Copier, PAUSE,
    searches::{REPORTS_MAX, Search, Searches},
};
use crate::rpc::messages::CopyRequest;

/// The most searches at a time. That leaves room for those that wait for a node that hangs.
const RUNNING_MAX: usize = 32;

impl Copier {
    /// Anybody can cause resets by a scan, so all searches of one pause share a request.
    pub(super) async fn follow_resets(&self) {
        let mut reported = self.node.withheld.subscribe();
        let mut searches = Searches::default();

        // A node that hangs must not delay the next search.
        let mut running = FuturesUnordered::new();

        let pause = sleep(Duration::ZERO);
        tokio::pin!(pause);

        loop {
            let is_idle = searches.is_idle();
            let next_round = async {
                pause.as_mut().await;
                if is_idle {
                    let _ = reported.wait_for(|resets| !resets.is_empty()).await;
                }
            };

            tokio::select! {
                Some(found) = running.next() => searches.end(found),
                () = next_round, if running.len() < RUNNING_MAX => {
                    if let Some(search) = searches.next(Instant::now(), self.take_reports()) {
                        running.push(self.run_search(search));
                    }
                    pause.set(sleep(PAUSE));
                }
            }
        }
    }

    /// Takes as many resets as fit in one request.
    fn take_reports(&self) -> Vec<WithheldReset> {
        let mut taken = Vec::new();
        self.node.withheld.send_modify(|resets| {
            let count = resets.len().min(REPORTS_MAX);
            taken.extend(resets.drain(..count));
        });

        let situation = self.situation.borrow();
        taken.retain(|reset| situation.offers.contains_key(&called(reset)));
        taken
    }

    /// Returns the connections that a backend has.
    async fn run_search(&self, search: Search) -> BTreeSet<Ends> {
        let sought = Vec::from_iter(search.reported.iter().chain(&search.overdue).copied());
        let addresses = BTreeSet::from_iter(sought.iter().map(called));
        let wanted = BTreeSet::from_iter(sought.iter().map(|reset| reset.connection.ends()));
        let request = CopyRequest::Only(Vec::from_iter(wanted));

        let nodes = self.nodes_to_ask(&addresses);
        let calls = nodes.into_iter().map(|node| self.search_at(node, &request, &sought));
        let found = BTreeSet::from_iter(join_all(calls).await.into_iter().flatten());

        let mut missing = search.overdue;
        missing.retain(|reset| !found.contains(&reset.connection.ends()));
        if !missing.is_empty() {
            self.end_connections(missing).await;
        }
        found
    }

    /// Does what the resets would have done to this node's flows, and sends them. In the other
    /// order, a client could connect again from the same port, and lose that flow.
    async fn end_connections(&self, resets: Vec<WithheldReset>) {
        // The programs have seen the resets of this node's own backends.
        let mut flows = Vec::from_iter(resets.iter().map(|reset| reset.connection));
        flows.retain(|flow| self.node_of(flow) != Some(self.node.own));

        if !flows.is_empty()
            && let Err(error) = self.replace(flows, Vec::new()).await
        {
            tracing::info!(error = error_chain(&error), "cannot forget ended connections");
        }

        if let Ok(Err(error)) = spawn_blocking(move || resets::send(&resets)).await {
            // A later segment of the client gets another reset, which is no longer withheld.
            tracing::debug!(%error, "cannot send a withheld reset");
        }
    }

    /// Leads the connections that one node has to their backends there, and returns them.
    async fn search_at(
        &self,
        node: NodeRecord,
        request: &CopyRequest,
        sought: &[WithheldReset],
    ) -> Vec<Ends> {
        let backends = BTreeMap::from_iter(self.copy_from(vec![node], request).await.open);

        let mut mistaken = Vec::new();
        let mut right = Vec::new();
        for reset in sought {
            let Connection(client, called, protocol, tried) = reset.connection;

            if let Some(&backend) = backends.get(&reset.connection.ends())
                && backend != tried
            {
                mistaken.push(reset.connection);
                right.push(Connection(client, called, protocol, backend));
            }
        }

        // The copy of an earlier connection from the same port may be in the way, or room is short.
        if !right.is_empty()
            && let Err(error) = self.replace(mistaken, right).await
        {
            tracing::info!(error = error_chain(&error), "cannot correct moved connections");
        }
        backends.into_keys().collect()
    }
}

fn called(reset: &WithheldReset) -> IpAddr {
    let Connection(_, (address, _), ..) = reset.connection;
    address
}

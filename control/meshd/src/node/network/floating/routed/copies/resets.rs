//! Finds the backends of the connections that have reached a wrong one.
//!
//! The programs on that backend's node withhold its reset, and the daemon there
//! [reports](super::super::withheld) it to this node, by which the client enters. If another
//! backend has the connection, the client's retransmission goes there. Otherwise the client gets
//! the reset.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
    net::IpAddr,
    time::{Duration, Instant},
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use mesh_linux::floating::resets;
use mesh_types::{
    error_chain,
    floating::{Connection, Ends, WithheldReset},
};
use tokio::{task::spawn_blocking, time::sleep};

use super::{
    Copier, PAUSE,
    searches::{Search, Searches},
    turns::FLOWS_MAX,
};
use crate::rpc::messages::CopyRequest;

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
                () = next_round => {
                    let search = searches.next(Instant::now(), self.take_reports());
                    running.extend(search.map(|search| self.run_search(search)));
                    pause.set(sleep(PAUSE));
                }
            }
        }
    }

    /// Takes as many resets as fit in one request.
    fn take_reports(&self) -> Vec<WithheldReset> {
        let mut taken = Vec::new();
        self.node.withheld.send_modify(|resets| {
            let first = iter::from_fn(|| resets.pop_first()).take(FLOWS_MAX);
            taken.extend(first.map(|(_, reset)| reset));
        });

        let situation = self.situation.borrow();
        taken.retain(|reset| situation.offers.contains_key(&called(reset)));
        taken
    }

    /// Returns the connections that a backend has.
    async fn run_search(&self, search: Search) -> Vec<Ends> {
        let sought = Vec::from_iter(search.reported.iter().chain(&search.overdue).copied());
        let addresses = BTreeSet::from_iter(sought.iter().map(called));
        let wanted = BTreeSet::from_iter(sought.iter().map(|reset| reset.connection.ends()));

        let request = CopyRequest::Only(Vec::from_iter(wanted));
        let backends = BTreeMap::from_iter(self.copy(&addresses, &request).await.open);

        let mut missing = search.overdue;
        missing.retain(|reset| !backends.contains_key(&reset.connection.ends()));
        send(missing).await;

        let mut mistaken = Vec::new();
        let mut right = Vec::new();
        for WithheldReset { connection, .. } in sought {
            let Connection(client, called, protocol, tried) = connection;

            if let Some(backend) = backends.get(&connection.ends()).filter(|it| **it != tried) {
                mistaken.push(connection);
                right.push(Connection(client, called, protocol, *backend));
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

async fn send(resets: Vec<WithheldReset>) {
    if resets.is_empty() {
        return;
    }

    if let Ok(Err(error)) = spawn_blocking(move || resets::send(&resets)).await {
        // A later segment of the client gets another reset, which is no longer withheld.
        tracing::debug!(%error, "cannot send a withheld reset");
    }
}

fn called(reset: &WithheldReset) -> IpAddr {
    let Connection(_, (address, _), ..) = reset.connection;
    address
}

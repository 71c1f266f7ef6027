//! Finds the backends of the connections that have reached a wrong one.
//!
//! The programs on that backend's node withhold its reset, and the daemon there
//! [reports](super::super::withheld) it to this node, by which the client enters. If another
//! backend has the connection, the client's retransmission goes there. Otherwise the client gets
//! the reset.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use mesh_linux::floating::resets;
use mesh_types::{
    error_chain,
    floating::{Connection, WithheldReset},
};
use tokio::{task::spawn_blocking, time::sleep};

use super::{Copier, PAUSE, turns::FLOWS_MAX};
use crate::rpc::messages::CopyRequest;

/// This node may not know a new backend yet. So the search is repeated after this long.
const SECOND_SEARCH: Duration = Duration::from_millis(500);
/// The most connections that are looked for at a time. Anybody can cause resets by a scan.
const SOUGHT_MAX: usize = 4 * FLOWS_MAX;

impl Copier {
    pub(super) async fn follow_resets(&self) {
        let mut reported = self.node.withheld.subscribe();
        let mut searches = FuturesUnordered::new();
        let mut sought = 0;

        let pause = sleep(Duration::ZERO);
        tokio::pin!(pause);

        loop {
            let has_reports = async {
                pause.as_mut().await;
                reported.wait_for(|resets| !resets.is_empty()).await.map(drop)
            };

            tokio::select! {
                Some(ended) = searches.next() => sought -= ended,
                Ok(()) = has_reports, if sought < SOUGHT_MAX => {
                    let resets = self.take_reports();
                    sought += resets.len();
                    searches.push(self.settle_resets(resets));
                    pause.set(sleep(PAUSE / 4));
                }
                else => return,
            }
        }
    }

    /// Takes as many resets as fit in one request.
    fn take_reports(&self) -> Vec<WithheldReset> {
        let mut taken = Vec::new();
        self.node.withheld.send_modify(|resets| {
            taken.extend(resets.drain(..resets.len().min(FLOWS_MAX)));
        });

        let situation = self.situation.borrow();
        taken.retain(|reset| situation.offers.contains_key(&called(reset)));
        taken
    }

    /// Returns how many resets it has settled.
    async fn settle_resets(&self, resets: Vec<WithheldReset>) -> usize {
        let count = resets.len();

        let mut missing = self.search(resets).await;
        if !missing.is_empty() {
            sleep(SECOND_SEARCH).await;
            missing = self.search(missing).await;
        }

        if !missing.is_empty()
            && let Ok(Err(error)) = spawn_blocking(move || resets::send(&missing)).await
        {
            // The client's next segments get another reset, which is no longer withheld.
            tracing::debug!(%error, "cannot send a withheld reset");
        }
        count
    }

    /// Leads the connections to their backends, and returns the resets of those that have none.
    async fn search(&self, resets: Vec<WithheldReset>) -> Vec<WithheldReset> {
        let addresses = BTreeSet::from_iter(resets.iter().map(called));
        let wanted = BTreeSet::from_iter(resets.iter().map(|reset| reset.connection.ends()));

        let request = CopyRequest::Only(Vec::from_iter(wanted));
        let backends = BTreeMap::from_iter(self.copy(&addresses, &request).await.open);

        let mut mistaken = Vec::new();
        let mut found = Vec::new();
        let mut missing = Vec::new();
        for reset in resets {
            let tried @ Connection(client, called, protocol, tried_backend) = reset.connection;

            match backends.get(&tried.ends()) {
                None => missing.push(reset),
                Some(backend) if *backend == tried_backend => {}
                Some(backend) => {
                    mistaken.push(tried);
                    found.push(Connection(client, called, protocol, *backend));
                }
            }
        }

        // The copy of an earlier connection from the same port may be in the way, or room is short.
        if !found.is_empty()
            && let Err(error) = self.replace(mistaken, found).await
        {
            tracing::info!(
                error = error_chain(&error),
                "cannot lead connections to their backends"
            );
        }
        missing
    }
}

fn called(reset: &WithheldReset) -> IpAddr {
    let Connection(_, (address, _), ..) = reset.connection;
    address
}

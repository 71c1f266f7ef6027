//! Passes each peer's distance (the network's round-trip time without load) to the components whose
//! timeouts scale with it. The distances come from data-path probes, which measure the network best
//! because no daemon takes part in answering them.

use std::{collections::HashMap, net::IpAddr, sync::Arc, time::Duration};

use mesh_paths::distance::Distances;
use mesh_raft::Raft;
use mesh_types::record::RecordSet;
use tokio::sync::watch;

use crate::{gossip::update, rpc::RpcClient};

/// Merges the peers' round-trip times as measured on the unencrypted and on the encrypted data
/// path. The unencrypted measurement wins. The encrypted one is used if a peer's unencrypted path
/// does not answer or is not probed.
pub(crate) fn combined(clear: &Distances, encrypted: &Distances) -> Distances {
    encrypted.iter().chain(clear).map(|(peer, distance)| (*peer, *distance)).collect()
}

/// Whenever the peers' round-trip times change, passes them to the RPC client, which scales its
/// timeouts by them. Also publishes the round-trip time to the farthest manager.
pub(crate) async fn publish(
    mut distances: watch::Receiver<Distances>,
    mut records: watch::Receiver<Arc<RecordSet>>,
    client: RpcClient,
    managers: watch::Sender<Duration>,
) {
    loop {
        let (by_address, farthest) = {
            let (distances, records) = (distances.borrow_and_update(), records.borrow_and_update());
            (by_address(&distances, &records), farthest_manager(&distances, &records))
        };
        client.set_distances(by_address);
        update(&managers, farthest);
        let changed = tokio::select! {
            changed = distances.changed() => changed,
            changed = records.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Scales raft's timers by the round-trip time to the farthest manager, whenever that changes.
pub(crate) async fn pace(raft: &Raft, mut managers: watch::Receiver<Duration>) {
    loop {
        raft.set_distance(*managers.borrow_and_update());
        if managers.changed().await.is_err() {
            return;
        }
    }
}

fn farthest_manager(distances: &Distances, records: &RecordSet) -> Duration {
    let managers = records.nodes.values().filter(|node| node.manager);
    managers.filter_map(|node| distances.get(&node.number).copied()).max().unwrap_or_default()
}

/// Returns the round-trip time that RPC timeouts should assume for each node address.
///
/// A node that accepts no connections (outbound-only) is called through a manager. So it gets at
/// least the round-trip time to the farthest manager.
fn by_address(distances: &Distances, records: &RecordSet) -> HashMap<IpAddr, Duration> {
    let through_manager = farthest_manager(distances, records);
    let mut by_address = HashMap::new();
    for (number, distance) in distances {
        let Some(node) = records.nodes.get(number) else { continue };
        let detour = if node.is_outbound_only() { through_manager } else { Duration::ZERO };
        // Nodes behind one NAT router share an address. Use the longest of their round-trip times
        // for it.
        let known: &mut Duration = by_address.entry(node.address).or_default();
        *known = (*known).max(*distance).max(detour);
    }
    by_address
}

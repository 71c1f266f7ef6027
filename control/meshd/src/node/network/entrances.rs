//! Reports the addresses at which outside clients reach this node, for the zone.

use std::time::Duration;

use mesh_control::model::NodeDescription;
use mesh_driver::{dataplane::Entrances, timer::sleep_aligned};
use mesh_types::zone::NodeAddresses;
use tokio::{sync::watch, task::spawn_blocking};

/// How often the links' carriers are read, while a service has a name in the zone.
const CARRIER_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the node's description up to date. `fixed` has the parts that the settings decide.
pub(crate) async fn report(
    mut entrances: watch::Receiver<Entrances>,
    fixed: NodeAddresses,
    description: watch::Sender<NodeDescription>,
) {
    loop {
        let found = entrances.borrow_and_update().clone();
        let is_used = found.is_some();
        let mut new = NodeAddresses::default();
        if let Some(NodeAddresses { answering, obstructed, .. }) = found {
            let all = NodeAddresses { answering, obstructed, ..fixed.clone() };
            let Ok(checked) = spawn_blocking(|| check_carriers(all)).await else { return };
            new = checked;
        }
        description.send_if_modified(|it| std::mem::replace(&mut it.zone, new.clone()) != new);

        tokio::select! {
            changed = entrances.changed() => if changed.is_err() { return },
            () = sleep_aligned(CARRIER_INTERVAL), if is_used => {}
        }
    }
}

/// Sets aside the addresses on links without carrier. A link that cannot be read stays listed.
fn check_carriers(mut own: NodeAddresses) -> NodeAddresses {
    let lost = own
        .answering
        .extract_if(.., |(_, link)| matches!(mesh_linux::has_carrier(link), Ok(false)));
    own.without_carrier = lost.collect();
    own.serving.retain(|address| own.without_carrier.iter().all(|(lost, _)| lost != address));
    own
}

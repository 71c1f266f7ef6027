//! Reports the addresses at which outside clients reach this node, for the zone.

use std::{net::IpAddr, time::Duration};

use mesh_control::model::NodeDescription;
use mesh_dataplane::{Family, Underlay};
use mesh_linux::Engine;
use mesh_types::{
    record::RecordSet,
    zone::{NodeAddresses, is_private},
};
use tokio::{sync::watch, task::spawn_blocking, time::sleep};

/// How often the links' carriers are read, while a service has a name in the zone.
const CARRIER_INTERVAL: Duration = Duration::from_secs(1);

/// The addresses at which published ports answer. `None` while no service has a name in the zone,
/// so that other clusters pay nothing for a change of address.
pub(crate) type Entrances = Option<NodeAddresses>;

/// Public addresses come first, and then the uplink's.
pub(super) fn find(engine: &mut Engine, underlay: &Underlay, records: &RecordSet) -> Entrances {
    let ingress = records.ingress().filter(|it| !it.dns_names.is_empty())?;
    let mut all = Vec::new();
    for (name, (link, addresses)) in &underlay.links {
        let is_uplink = *link == underlay.ifindex;
        let is_open = (is_uplink && !underlay.uplink_closed)
            || underlay.entrances.contains(link)
            || underlay.ipv6.as_ref().is_some_and(|it| it.entrances.contains(link));
        let answers = |it: &&IpAddr| {
            is_open
                && underlay.addresses.get(it) == Some(&true)
                && !ingress.floating.contains_key(it)
        };
        for &address in addresses.iter().filter(answers) {
            let rank = (is_private(address), !is_uplink, address != underlay.vtep);
            all.push((rank, address, name.clone(), *link));
        }
    }
    all.sort();

    // A failed read is no reason to leave a node out.
    let routed = engine.default_routes().unwrap_or_else(|| Family::ALL.into());

    let mut found = NodeAddresses::default();
    for (_, address, name, link) in all.into_iter().take(NodeAddresses::MAX) {
        found.answering.push((address, name));
        if !routed.contains(&Family::of(address)) || engine.is_intercepted(link) {
            found.obstructed.push(address);
        }
    }
    Some(found)
}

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
            () = sleep(CARRIER_INTERVAL), if is_used => {}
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

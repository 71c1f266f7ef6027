//! Reports the addresses at which outside clients reach this node, for the zone.

use std::net::IpAddr;

use mesh_control::model::NodeDescription;
use mesh_dataplane::Underlay;
use mesh_types::{record::RecordSet, zone::NodeAddresses};
use tokio::sync::watch;

/// The addresses at which published ports answer, each with its link. `None` while no service has a
/// name in the zone, so that other clusters pay nothing for a change of address.
pub(crate) type Entrances = Option<Vec<(IpAddr, String)>>;

/// Public addresses come first, and then the uplink's.
pub(super) fn find(underlay: &Underlay, records: &RecordSet) -> Entrances {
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
            all.push((rank, address, name.clone()));
        }
    }
    all.sort();
    Some(
        all.into_iter()
            .take(NodeAddresses::MAX)
            .map(|(_, address, link)| (address, link))
            .collect(),
    )
}

fn is_private(address: IpAddr) -> bool {
    match address {
        // Carriers and VPNs use 100.64.0.0/10.
        IpAddr::V4(v4) => v4.is_private() || matches!(v4.octets(), [100, 64..128, ..]),
        IpAddr::V6(v6) => v6.is_unique_local(),
    }
}

/// Keeps the node's description up to date. `fixed` has the parts that the settings decide.
pub(crate) async fn report(
    mut entrances: watch::Receiver<Entrances>,
    fixed: NodeAddresses,
    description: watch::Sender<NodeDescription>,
) {
    entrances.mark_changed();
    while entrances.changed().await.is_ok() {
        let answering = entrances.borrow_and_update().clone();
        let new = answering.map(|answering| NodeAddresses { answering, ..fixed.clone() });
        let new = new.unwrap_or_default();
        description.send_if_modified(|it| std::mem::replace(&mut it.zone, new.clone()) != new);
    }
}

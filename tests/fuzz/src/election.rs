//! Fuzzes the election of floating addresses with the frames that any host on the link can send.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Duration,
};

use mesh_dataplane::floating::{
    Site,
    election::{Candidacy, DefaultRoute, Election, Lease, Message, Received, Sites, frames},
};
use mesh_types::{ClusterId, Mac, NodeNumber, Revision, ServiceId};

use crate::parts::{join_parts, parts};

const CLUSTER: ClusterId = ClusterId::from_bits(5);
const LINK: u32 = 2;
const STEP: Duration = Duration::from_millis(100);

/// Feeds a standby and a holder with frames. Every bid must survive a round trip.
pub(crate) fn run(data: &[u8]) {
    for is_holder in [false, true] {
        take_part(1, is_holder, &parts(data));
    }
}

/// What another node sends on a silent link.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let silence: [&[u8]; 60] = [&[]; 60];
    let sent = [false, true].map(|is_holder| take_part(2, is_holder, &silence));
    sent.concat().chunks(16).map(join_parts).collect()
}

/// Runs a node that receives one frame in each step, and returns the frames that it sends.
fn take_part(node: u8, is_holder: bool, received: &[&[u8]]) -> Vec<Vec<u8>> {
    let sites = sites(node);
    let mut now = Duration::from_secs(1);
    let mut election = Election::new(NodeNumber::new(node.into()).expect("a number"));
    election.set_sites(now, &sites, |_, _| is_holder);

    let mut sent = Vec::new();
    for frame in received {
        if let Some((address, from, received)) = frames::decode(CLUSTER, frame) {
            if let (Received::Bid(bid), Some(Candidacy { site, .. })) =
                (received, sites.get(&address))
            {
                let again = frames::encode(CLUSTER, site, address, Message::Bid(bid));
                assert_eq!(frames::decode(CLUSTER, &again), Some((address, site.mac, received)));
            }
            election.receive(now, LINK, (address, from, received));
        }

        now += STEP;
        for (address, message) in election.tick(now) {
            let own = sites.get(&address).expect("a node speaks only of its own addresses");
            sent.push(frames::encode(CLUSTER, &own.site, address, message));
        }
    }
    sent
}

fn addresses(host: u8) -> [IpAddr; 2] {
    let ipv6 = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, host.into());
    [Ipv4Addr::new(192, 0, 2, host).into(), ipv6.into()]
}

fn sites(node: u8) -> Sites {
    let revision = Revision::new(9).expect("a revision");
    let lease = Lease { service: ServiceId::from_bits(1), revision };
    let mac = Mac([2, 0, 0, 0, 0, node]);

    let candidacy = |family: usize| {
        let site = Site { link: LINK, name: "eth0".into(), mac, source: addresses(node)[family] };
        let route = DefaultRoute::Via(addresses(254)[family]);
        (addresses(100)[family], Candidacy { site, lease, route, is_obstructed: false })
    };
    [0, 1].map(candidacy).into()
}

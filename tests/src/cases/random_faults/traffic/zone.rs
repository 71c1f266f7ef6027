//! The clients' query to the zone, and the meaning of its answer (RFC 1035, 4.1).

use mesh_lab::{Topology, topology::ROUTER_SECOND};

use super::verdict::{Event, Nodes};

/// The nodes whose addresses the plan gives to `--dns-zone-addr`.
pub(super) const SERVERS: [&str; 2] = ["m2", "w1"];
pub(super) const PORT: u16 = 53;
/// Asks for the A records of `www.apps.test`.
pub(super) const QUERY: &[u8] = b"id\0\0\0\x01\0\0\0\0\0\0\x03www\x04apps\x04test\0\0\x01\0\x01";

const SERVFAIL: u8 = 2;

/// Returns `None` if the server admits that it does not know.
pub(super) fn parse(answer: &[u8]) -> Option<Event> {
    let (head, records) = answer.split_at_checked(QUERY.len())?;
    let code = head[3] & 0xf;
    let count = usize::from(head[7]);
    if code == SERVFAIL {
        return None;
    }

    // Each record ends with the length of its address, and that address.
    let has = |address: [u8; 4]| {
        let data = [&[0, 4][..], &address].concat();
        records.windows(data.len()).any(|window| window == data)
    };

    // A node whose first link has lost its carrier is listed with its address on the second.
    let listed = Topology::FIVE.nodes().filter(|node| {
        let first = node.address.octets();
        let mut second = ROUTER_SECOND.octets();
        second[3] = first[3];
        has(first) || has(second)
    });
    let nodes: Nodes = listed.map(|node| node.name).collect();

    if code != 0 || count == 0 || nodes.len() != count {
        return Some(Event::Invalid(format!("code {code}, and {count} records: {records:?}")));
    }
    Some(Event::Listed(nodes))
}

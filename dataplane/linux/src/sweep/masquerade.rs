//! Finds the stale entries that tasks' outgoing connections leave in the kernel's tracking.
//!
//! The table belongs to the host. An entry is ours only if a task's address opened it.

use std::{collections::BTreeSet, net::IpAddr};

use ipnetwork::IpNetwork;
use mesh_dataplane::Family;
use mesh_ebpf_core::wire::PROTOCOL_TCP;

use crate::{
    conntrack::{Connection, Conntrack, Entry, Scope, TCP_ESTABLISHED},
    error::OpError,
    netlink::Socket,
    rtnl,
};

/// The kernel walks its whole table for each filter. For more addresses than these, one unfiltered
/// list is cheaper.
const FILTERS_MAX: usize = 4;

/// Whether a peer can keep the entry of an ended task alive. A TCP peer gives up, and without the
/// entry the host would answer its last acknowledgements with a reset. But an entry that has seen
/// no FIN would stay for five days.
fn can_linger(connection: &Connection) -> bool {
    connection.original.protocol != PROTOCOL_TCP || connection.tcp_state == Some(TCP_ESTABLISHED)
}

/// Lists the entries that ended endpoints have left.
pub(super) fn opened_by(
    conntrack: &mut Conntrack,
    ended: &BTreeSet<IpAddr>,
) -> Result<Vec<Entry>, OpError> {
    let scopes = ended.iter().map(|address| match *address {
        IpAddr::V4(source) if ended.len() <= FILTERS_MAX => Scope::From(source),
        other => Scope::All(Family::of(other)),
    });

    let mut entries = Vec::new();
    for scope in BTreeSet::from_iter(scopes) {
        entries.extend(conntrack.list(scope, |connection| {
            can_linger(connection) && ended.contains(&connection.original.source.ip())
        })?);
    }
    Ok(entries)
}

/// Lists the entries from masqueraded ranges that have no task, or that missed their translation.
pub(super) fn stale_in(
    conntrack: &mut Conntrack,
    ranges: &[IpNetwork],
) -> Result<Vec<Entry>, OpError> {
    if ranges.is_empty() {
        return Ok(Vec::new());
    }

    let routes = Routes::read()?;
    let mut entries = Vec::new();
    for family in BTreeSet::from_iter(ranges.iter().map(|range| Family::of(range.ip()))) {
        entries.extend(conntrack.list(Scope::All(family), |connection| {
            let source = connection.original.source.ip();
            ranges.iter().any(|range| range.contains(source)) && routes.is_stale(connection)
        })?);
    }
    if entries.is_empty() {
        return Ok(entries);
    }

    // The routes are read again, to include each task that has started meanwhile.
    let routes = Routes::read()?;
    entries.retain(|entry| routes.is_stale(&entry.connection));
    Ok(entries)
}

/// Repairs the entries of the tasks' flows after a time without our table. It needs no records, and
/// so also removes the unanswered flows of a network that is not masqueraded.
pub(crate) fn repair_after_reload() -> Result<(), OpError> {
    let routes = Routes::read()?;
    let is_untranslated =
        |connection: &Connection| !connection.has_source_nat() && routes.is_stale(connection);

    let mut conntrack = Conntrack::open()?;
    for family in Family::ALL {
        for entry in conntrack.list(Scope::All(family), is_untranslated)? {
            conntrack.delete(&entry)?;
        }
    }
    Family::ALL.into_iter().try_for_each(ignore_windows)
}

/// Keeps the tasks' open TCP connections going after a time without our table.
///
/// The kernel stops tracking while no rule needs that, and then learns each window from the first
/// segment that it sees. If that is a retransmission, it finds all later acknowledgements invalid.
///
/// Call it before a missing table returns, since the host would reset such a connection from then
/// on. A call afterwards reports any failure, and covers a copy that a firewall has loaded.
pub(crate) fn ignore_windows(family: Family) -> Result<(), OpError> {
    let routes = Routes::read()?;
    if !routes.tasks.iter().any(|task| Family::of(task.ip()) == family) {
        return Ok(());
    }

    let is_affected = |connection: &Connection| {
        let ends = [connection.original.source, connection.reply.source];
        connection.checks_window() && ends.iter().any(|end| covers(&routes.tasks, end.ip()))
    };

    let mut conntrack = Conntrack::open()?;
    for entry in conntrack.list(Scope::All(family), is_affected)? {
        conntrack.ignore_window(&entry)?;
    }
    Ok(())
}

/// The destinations of the host's routes, which tell whose an address is.
#[derive(Debug, Default)]
struct Routes {
    all: BTreeSet<IpNetwork>,
    tasks: BTreeSet<IpNetwork>,
    own: BTreeSet<IpNetwork>,
}

impl Routes {
    fn read() -> Result<Self, OpError> {
        let mut routes = Self::default();
        for route in rtnl::routes(&mut Socket::route()?)? {
            routes.all.extend(route.to);
            if route.is_own() {
                routes.own.extend(route.to);
            } else if route.protocol == rtnl::ROUTE_PROTOCOL && route.of_routed_address().is_none()
            {
                routes.tasks.extend(route.to);
            }
        }
        Ok(routes)
    }

    fn is_stale(&self, connection: &Connection) -> bool {
        let source = connection.original.source.ip();
        if connection.has_source_nat() {
            // A foreign network may overlap our ranges, but the host then has a route to it.
            return can_linger(connection) && !covers(&self.all, source);
        }

        // Only a connection's first packet is offered for translation. If our table was missing
        // then, all later packets leave with the task's own address too.
        !connection.is_answered
            && covers(&self.tasks, source)
            && !covers(&self.own, connection.reply.source.ip())
    }
}

/// Whether a route other than the default leads to the address.
fn covers(routes: &BTreeSet<IpNetwork>, address: IpAddr) -> bool {
    let range = |prefix| IpNetwork::new(IpNetwork::new(address, prefix)?.network(), prefix);

    // Most addresses are those of tasks, whose routes have the longest prefix.
    let longest = IpNetwork::from(address).prefix();
    (1..=longest).rev().filter_map(|prefix| range(prefix).ok()).any(|range| routes.contains(&range))
}

#[cfg(test)]
mod tests {
    use mesh_ebpf_core::wire::PROTOCOL_UDP;

    use super::*;
    use crate::conntrack::Tuple;

    const NODE: &str = "192.0.2.1";
    const PEER: &str = "198.51.100.7";
    const TASK: &str = "10.0.0.2";
    const ENDED: &str = "10.0.0.3";
    const FOREIGN: &str = "10.0.0.130";

    #[test]
    fn only_orphaned_and_untranslated_connections_are_stale() {
        let routes = Routes {
            all: [NODE, TASK, "10.0.0.128/25"].map(|to| to.parse().unwrap()).into(),
            tasks: [TASK.parse().unwrap()].into(),
            own: [NODE.parse().unwrap()].into(),
        };

        for (protocol, from, seen_as, to, is_answered, is_stale) in [
            (PROTOCOL_UDP, ENDED, NODE, PEER, true, true),
            (PROTOCOL_TCP, ENDED, NODE, PEER, false, false),
            (PROTOCOL_UDP, TASK, NODE, PEER, false, false),
            (PROTOCOL_UDP, TASK, TASK, PEER, false, true),
            (PROTOCOL_TCP, TASK, TASK, PEER, false, true),
            (PROTOCOL_UDP, TASK, TASK, PEER, true, false),
            (PROTOCOL_UDP, TASK, TASK, NODE, false, false),
            (PROTOCOL_UDP, FOREIGN, NODE, PEER, true, false),
            (PROTOCOL_UDP, FOREIGN, FOREIGN, PEER, false, false),
        ] {
            let tuple = |source: &str, destination: &str| Tuple {
                protocol,
                source: format!("{source}:9").parse().unwrap(),
                destination: format!("{destination}:9").parse().unwrap(),
            };
            let connection = Connection {
                original: tuple(from, to),
                reply: tuple(to, seen_as),
                is_answered,
                tcp_state: None,
                ignores_window: false,
            };
            assert_eq!(routes.is_stale(&connection), is_stale, "{connection:?}");
        }
    }
}

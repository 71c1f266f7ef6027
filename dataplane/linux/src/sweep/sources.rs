//! Finds the connections that began before their service's outgoing address applied to them. They
//! keep their old source, and so are dropped for as long as their task sends.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use ipnetwork::IpNetwork;
use mesh_dataplane::Family;
use mesh_net_types::egress::Egress;

use crate::{
    conntrack::{Connection, Conntrack, Entry, Scope},
    error::OpError,
};

/// The sources that connections should have.
#[derive(Debug, Default)]
pub(crate) struct Sources {
    /// By the address of each task whose packets may pass this host.
    pub(crate) senders: BTreeMap<IpAddr, Arc<Egress>>,
    /// The destinations to which no outgoing address applies.
    pub(crate) inside: Vec<IpNetwork>,
    pub(crate) floating: Vec<IpAddr>,
}

impl Sources {
    pub(super) fn stale(&self, conntrack: &mut Conntrack) -> Result<Vec<Entry>, OpError> {
        let mut entries = Vec::new();
        for family in Family::ALL {
            if self.senders.keys().any(|sender| Family::of(*sender) == family) {
                entries.extend(conntrack.list(Scope::All(family), |entry| self.is_stale(entry))?);
            }
        }
        Ok(entries)
    }

    fn is_stale(&self, connection: &Connection) -> bool {
        let Some(egress) = self.senders.get(&connection.original.source.ip()) else { return false };
        let source = connection.reply.destination.ip();
        let has_destination = |range: &IpNetwork| range.contains(connection.reply.source.ip());

        if !egress.to.is_empty() && !egress.to.iter().any(has_destination) {
            // A direct connection would lose its replies when the address moves.
            return self.floating.contains(&source);
        }

        let is_right =
            egress.addresses.iter().chain(egress.private.values()).any(|own| *own == source);
        !is_right && connection.has_source_nat() && !self.inside.iter().any(has_destination)
    }
}

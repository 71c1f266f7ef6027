//! Reads the neighbours on the links that the election cannot check: see [`LinkHistory`].

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use anyhow::{Context, Result};
use mesh_control::warnings::listed;
use mesh_dataplane::{
    Family,
    floating::{
        election::Election,
        silent_link::{LinkHistory, SilentLink, Symptom},
    },
};
use mesh_linux::floating as kernel;
use mesh_types::record::RecordSet;
use tokio::task::spawn_blocking;

use crate::node::base::clock;

/// A link's index, and the family of some of its addresses.
type Key = (u32, Family);

#[derive(Default)]
pub(super) struct SilentLinks(BTreeMap<Key, Watched>);

#[derive(Default)]
struct Watched {
    name: String,
    addresses: Vec<IpAddr>,
    known: SilentLink,
    history: LinkHistory,
}

/// A link that may be dead, and the outgoing addresses that this node holds on it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Suspect {
    link: String,
    family: Family,
    addresses: Vec<IpAddr>,
    symptom: Symptom,
}

impl Suspect {
    /// Distinguishes this warning from those of other links.
    pub(super) fn key(&self) -> String {
        format!("dead link {} {:?}", self.link, self.family)
    }

    pub(super) fn describe(&self) -> String {
        let addresses = Vec::from_iter(self.addresses.iter().map(IpAddr::to_string));
        let evidence = match self.symptom {
            Symptom::MissedHolder => "it did not hear the former holder".to_owned(),
            Symptom::Unanswered(neighbour) => format!("{neighbour} has not answered"),
        };

        format!(
            "holds outgoing address {} on {}, which may be dead: {evidence} there, and no other \
             host has answered since; check this node's cable and its port on the switch, and \
             then let a task connect to a host there",
            listed(&addresses),
            self.link
        )
    }
}

impl SilentLinks {
    /// Watches exactly the links that the election names.
    pub(super) fn follow(&mut self, election: &Election) {
        self.0.values_mut().for_each(|watched| watched.addresses.clear());

        for (address, site, known) in election.silent_links(clock::monotonic()) {
            let watched = self.0.entry((site.link, Family::of(address))).or_default();
            watched.name.clone_from(&site.name);
            watched.addresses.push(address);
            watched.known = known;
        }

        self.0.retain(|_, watched| !watched.addresses.is_empty());
    }

    /// Reads the neighbours, and tells the election which links have worked.
    pub(super) async fn poll(
        &mut self,
        records: &RecordSet,
        election: &mut Election,
    ) -> Result<()> {
        for (&(link, family), watched) in &mut self.0 {
            let read = spawn_blocking(move || kernel::neighbours(link, family)).await?;
            let mut neighbours =
                read.with_context(|| format!("reading the neighbours on {}", watched.name))?;

            // The probes keep asking for a node that has crashed, and that has its own warning.
            let nodes = records.nodes.values().flat_map(|node| [node.address, node.vtep]);
            let nodes = BTreeSet::from_iter(nodes);
            neighbours.retain(|it| it.has_answered() || !nodes.contains(&it.address));

            watched.history.record(clock::monotonic(), watched.known, &neighbours);
            if let Some(at) = watched.history.worked_at() {
                election.confirm_link(&watched.name, at);
            }
        }
        Ok(())
    }

    pub(super) fn suspects(&self) -> Vec<Suspect> {
        let suspect = |(&(_, family), watched): (&Key, &Watched)| {
            let symptom = watched.history.symptom()?;
            let addresses = watched.addresses.clone();
            Some(Suspect { link: watched.name.clone(), family, addresses, symptom })
        };

        self.0.iter().filter_map(suspect).collect()
    }
}

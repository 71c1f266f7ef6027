//! Reads the neighbours on the links that the election cannot check: see [`LinkHistory`].

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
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
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use crate::node::base::clock;

/// A restarted daemon watches a link within this time, if it still holds an address alone there.
const RESUME_TIMEOUT: Duration = Duration::from_secs(60);

/// A link's index, and the family of some of its addresses.
type Key = (u32, Family);

/// Why a link may be dead, as it is persisted for the next daemon. Links go by name, since their
/// indexes change with a reboot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum Evidence {
    /// See [`Election::unconfirmed_links`].
    MissedHolder(String),
    Unanswered {
        link: String,
        neighbour: IpAddr,
    },
}

pub(super) struct SilentLinks {
    watched: BTreeMap<Key, Watched>,
    /// The former daemon's unanswered neighbours, by link and family, until that link is watched.
    inherited: BTreeMap<(String, Family), IpAddr>,
    inherited_until: Duration,
}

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
    /// Takes over the former daemon's evidence, and passes the election its share.
    pub(super) fn resume(evidence: Vec<Evidence>, election: &mut Election) -> Self {
        let mut unconfirmed = Vec::new();
        let mut inherited = BTreeMap::new();
        for item in evidence {
            match item {
                Evidence::MissedHolder(link) => unconfirmed.push(link),
                Evidence::Unanswered { link, neighbour } => {
                    inherited.insert((link, Family::of(neighbour)), neighbour);
                }
            }
        }

        let now = clock::monotonic();
        election.set_unconfirmed_links(now, unconfirmed);
        Self { watched: BTreeMap::new(), inherited, inherited_until: now + RESUME_TIMEOUT }
    }

    /// What the next daemon must know.
    pub(super) fn evidence(&self, election: &Election) -> Vec<Evidence> {
        let unconfirmed = election.unconfirmed_links().map(str::to_owned);
        let mut evidence = Vec::from_iter(unconfirmed.map(Evidence::MissedHolder));

        for ((link, _), &neighbour) in &self.inherited {
            evidence.push(Evidence::Unanswered { link: link.clone(), neighbour });
        }
        for Suspect { link, symptom, .. } in self.suspects() {
            if let Symptom::Unanswered(neighbour) = symptom {
                evidence.push(Evidence::Unanswered { link, neighbour });
            }
        }
        evidence
    }

    /// Whether no inherited evidence waits for its link or its end.
    pub(super) fn is_idle(&self) -> bool {
        self.inherited.is_empty()
    }

    /// Watches exactly the links that the election names.
    pub(super) fn follow(&mut self, election: &Election) {
        let now = clock::monotonic();
        if now >= self.inherited_until {
            self.inherited.clear();
        }

        for watched in self.watched.values_mut() {
            watched.addresses.clear();
        }

        for (address, site, known) in election.silent_links(now) {
            let family = Family::of(address);
            let watched = self.watched.entry((site.link, family)).or_default();
            watched.name.clone_from(&site.name);
            watched.addresses.push(address);
            watched.known = known;

            // Any bid that this daemon has received is newer than the former one's evidence.
            let inherited = self.inherited.remove(&(site.name.clone(), family));
            if let Some(neighbour) = inherited.filter(|_| known.bid_at.is_none()) {
                watched.history = LinkHistory::resumed(now, neighbour);
            }
        }

        self.watched.retain(|_, watched| !watched.addresses.is_empty());
    }

    /// Reads the neighbours, and tells the election which links have worked.
    pub(super) async fn poll(
        &mut self,
        records: &RecordSet,
        election: &mut Election,
    ) -> Result<()> {
        for (&(link, family), watched) in &mut self.watched {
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

        self.watched.iter().filter_map(suspect).collect()
    }
}

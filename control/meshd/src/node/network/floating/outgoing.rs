//! Drives [`mesh_dataplane::floating::outgoing`]: gives the data plane the holder of each outgoing
//! address, and sends this node's own claims.

mod announcer;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use mesh_control::warnings::listed;
use mesh_dataplane::floating::outgoing::{Claims, REPEAT};
use mesh_types::{
    NodeId, NodeNumber,
    egress::{EGRESS_LABEL, Holders},
    floating::parse_addresses,
    record::RecordSet,
};
use tokio::{sync::watch, task::spawn_blocking, time::sleep};

use self::announcer::Announcer;
use super::{
    Status,
    fitness::{Senders, is_missed, senders},
    take_over::TakeOver,
};
use crate::{
    gossip::update,
    node::{
        base::clock,
        network::{advertise, data_paths::DataPaths},
    },
};

/// A restarted daemon leaves the data plane its holders for so long, unless claims come sooner.
/// Its records may be older than a failover.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(6);
const MANUAL: &str = "See /usr/share/doc/mesh/docs/outgoing.md#when-connections-fail";

/// This node's part in all outgoing addresses.
pub(crate) struct Outgoing {
    node: Arc<TakeOver>,
    elections: watch::Receiver<Status>,
    claims: watch::Sender<Claims>,
    /// The addresses of this node's tasks for which it reaches no holder.
    unserved: watch::Sender<Vec<String>>,
    /// The addresses that only this node's label gives it.
    absent: watch::Sender<Vec<String>>,
}

/// What the records say of outgoing addresses.
#[derive(Default)]
struct Leases {
    /// The floating addresses, each with the holder that the managers know.
    floating: BTreeMap<IpAddr, Option<NodeNumber>>,
    /// The nodes' own addresses.
    fixed: Holders,
    senders: Senders,
    is_encrypted: bool,
}

impl Leases {
    fn new(records: &RecordSet) -> Self {
        let mut leases = Self { senders: senders(records), ..Self::default() };
        let Some(ingress) = records.ingress() else { return leases };
        leases.is_encrypted = ingress.encrypted;

        for egress in ingress.egress.values() {
            for &address in &egress.addresses {
                let holder = egress.holders.get(&address).copied();
                if ingress.floating.contains_key(&address) {
                    leases.floating.insert(address, holder);
                } else if let Some(holder) = holder {
                    leases.fixed.insert(address, holder);
                }
            }
        }
        leases
    }

    fn used_on(&self, node: NodeNumber) -> impl Iterator<Item = IpAddr> {
        let used = self.senders.iter().filter(move |(_, nodes)| nodes.contains(&node));
        used.map(|(address, _)| *address)
    }
}

impl Outgoing {
    pub(super) fn new(node: Arc<TakeOver>, elections: watch::Receiver<Status>) -> Self {
        Self {
            node,
            elections,
            claims: watch::Sender::default(),
            unserved: watch::Sender::default(),
            absent: watch::Sender::default(),
        }
    }

    /// Takes a peer's claim.
    pub(crate) fn receive(&self, from: NodeId, addresses: &BTreeSet<IpAddr>) -> Result<()> {
        let records = Arc::clone(&self.node.records.borrow());
        let peer = records.nodes.values().find(|node| node.id == from).context("unknown node")?;

        let now = clock::monotonic();
        self.claims.send_modify(|claims| claims.replace(now, peer.number, addresses));
        Ok(())
    }

    /// Keeps the data plane's `holders` up to date. Without an outgoing address it waits for the
    /// records to change.
    pub(crate) async fn run(
        self: Arc<Self>,
        paths: watch::Receiver<DataPaths>,
        holders: watch::Sender<Option<Holders>>,
    ) {
        tokio::select! {
            () = self.follow(paths, holders) => {}
            () = self.check_links() => {}
        }
    }

    async fn follow(
        &self,
        mut paths: watch::Receiver<DataPaths>,
        output: watch::Sender<Option<Holders>>,
    ) {
        let mut updates = self.node.records.clone();
        let mut elections = self.elections.clone();
        let mut claims = self.claims.subscribe();
        let mut announcer = Announcer::new(Arc::clone(&self.node));
        let mut leases = Leases::new(&updates.borrow_and_update());
        let deadline = clock::monotonic() + CLAIM_TIMEOUT;

        loop {
            let status = elections.borrow_and_update().clone();
            let held = BTreeSet::from_iter(status.held.iter().flat_map(BTreeMap::keys).copied());
            announcer.follow(&held, &leases.senders);

            let probed = paths.borrow().clone();
            self.note(&leases, &status.held_nearby, &probed);
            let holders = self.choose(&leases, &held, &status.held_nearby, &probed);

            let is_confirmed = |address: IpAddr| {
                !leases.floating.contains_key(&address)
                    || held.contains(&address)
                    || self.claims.borrow().has_claim(address)
            };
            let is_known = output.borrow().is_some()
                || clock::monotonic() >= deadline
                || leases.used_on(self.node.own).all(is_confirmed);
            if is_known && (status.held.is_some() || leases.floating.is_empty()) {
                let used = leases.used_on(self.node.own);
                let unserved = used.filter(|address| !holders.contains_key(address));
                update(&self.unserved, unserved.map(|address| address.to_string()).collect());
                update(&output, Some(holders));
            }

            let steady_at = self.claims.borrow().next_steady_at();
            let pause = steady_at.map_or(REPEAT, |at| at.saturating_sub(clock::monotonic()));

            let is_used = !(leases.floating.is_empty() && leases.fixed.is_empty());
            tokio::select! {
                changed = updates.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    leases = Leases::new(&updates.borrow_and_update());
                }
                Ok(()) = claims.changed(), if is_used => {}
                Ok(()) = elections.changed(), if is_used => {}
                Ok(()) = paths.changed(), if is_used => {}
                () = sleep(pause), if is_used => {}
            }
        }
    }

    /// Adds what the records, elections and probes say to the claims, without waking their reader.
    fn note(&self, leases: &Leases, nearby: &Holders, paths: &DataPaths) {
        let records = Arc::clone(&self.node.records.borrow());
        let now = clock::monotonic();

        let mut missed = &paths.missed | &paths.encrypted_only;
        missed.retain(|node| is_missed(paths, leases.is_encrypted, node));

        self.claims.send_if_modified(|claims| {
            claims.follow_probes(now, missed);
            claims.follow(now, &leases.floating, |node| records.nodes.contains_key(&node));
            for (address, node) in nearby {
                claims.renew(now, *node, *address);
            }
            false
        });
    }

    fn choose(
        &self,
        leases: &Leases,
        held: &BTreeSet<IpAddr>,
        nearby: &Holders,
        paths: &DataPaths,
    ) -> Holders {
        let own = self.node.own;
        let now = clock::monotonic();
        let is_reached =
            |node: NodeNumber| node != own && !is_missed(paths, leases.is_encrypted, &node);

        let mut holders = leases.fixed.clone();
        holders.retain(|_, node| *node == own || is_reached(*node));

        for &address in leases.floating.keys() {
            let holder = match nearby.get(&address).copied() {
                _ if held.contains(&address) => Some(own),
                Some(node) => is_reached(node).then_some(node),
                None => self.claims.borrow().holder(now, address, is_reached),
            };
            if let Some(holder) = holder {
                holders.insert(address, holder);
            }
        }
        holders
    }

    /// Compares this node's label with its links, which the managers cannot see.
    async fn check_links(&self) {
        let mut updates = self.node.records.clone();

        loop {
            let mut labelled = self.labelled(&updates.borrow_and_update());
            if labelled.is_empty() {
                update(&self.absent, Vec::new());
                if updates.changed().await.is_err() {
                    return;
                }
                continue;
            }

            if let Ok(Ok(present)) = spawn_blocking(advertise::host_addresses).await {
                labelled.retain(|address| present.iter().all(|(_, own)| own != address));
                update(&self.absent, labelled.iter().map(IpAddr::to_string).collect());
            }
            sleep(REPEAT).await;
        }
    }

    /// The addresses of this node's label that a service uses, except those of its NAT router.
    fn labelled(&self, records: &RecordSet) -> BTreeSet<IpAddr> {
        let own = self.node.own;
        let label = records.nodes.get(&own).and_then(|node| node.labels.get(EGRESS_LABEL));
        let mut addresses = label.and_then(|label| parse_addresses(label).ok()).unwrap_or_default();

        addresses.retain(|address| {
            let mut leases = records.ingress().into_iter().flat_map(|on| on.egress.values());
            leases.any(|egress| {
                egress.holders.get(address) == Some(&own) && !egress.private.contains_key(address)
            })
        });
        addresses
    }

    /// The addresses that this node does not claim because its link may be dead.
    fn held_back(&self) -> Vec<String> {
        let records = Arc::clone(&self.node.records.borrow());
        let describe = |(address, holder): (&IpAddr, &Option<NodeNumber>)| {
            let holder = holder.and_then(|number| records.nodes.get(&number));
            let name = holder.map_or("no node", |node| &node.name);
            format!("{address} (held by {name})")
        };

        self.elections.borrow().held_back.iter().map(describe).collect()
    }

    /// The key and the text of each warning.
    pub(crate) fn problems(&self) -> Vec<(String, String)> {
        let mut problems = Vec::new();

        let unserved = self.unserved.borrow().clone();
        if !unserved.is_empty() {
            let text = format!(
                "reaches no holder of outgoing address {}, and drops its tasks' packets; `meshctl \
                 doctor` checks each path. {MANUAL}",
                listed(&unserved)
            );
            problems.push(("no holder".to_owned(), text));
        }

        let absent = self.absent.borrow().clone();
        if !absent.is_empty() {
            let text = format!(
                "has outgoing address {} on none of its links; add it there, or correct the \
                 node's label {EGRESS_LABEL}. {MANUAL}",
                listed(&absent)
            );
            problems.push(("no link".to_owned(), text));
        }

        let held_back = self.held_back();
        if !held_back.is_empty() {
            let text = format!(
                "hears no router and no other node on the link of outgoing address {}, and so does \
                 not take it over; check that the router answers its ARP or neighbour discovery, \
                 the nodes' ports on the switch, and that meshd runs on the holder. {MANUAL}",
                listed(&held_back)
            );
            problems.push(("held back".to_owned(), text));
        }

        for suspect in &self.elections.borrow().suspect_links {
            problems.push((suspect.key(), format!("{}. {MANUAL}", suspect.describe())));
        }
        problems
    }
}

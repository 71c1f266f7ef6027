//! Serves the zone ([`mesh_dns::zone`]) from this node's records and probes.

use std::{net::SocketAddr, sync::Weak, thread, time::Duration};

use anyhow::{Context, Result};
use futures::future::join_all;
use mesh_dns::zone::{
    Zone,
    contents::Contents,
    server::{Sockets, serve},
    standing::{Contact, Standing, Version, rules_out_quorum},
};
use mesh_types::record::RecordSet;
use rand::seq::IteratorRandom as _;
use tokio::{sync::watch, time::sleep};

use super::{
    manager::redirect,
    membership::member::Member,
    state::{Node, State},
};
use crate::{options::Options, rpc::messages::RecoveryRequest, tls::Expect};

/// How often a server without a manager asks its peers whether it has missed a change.
const ASK_INTERVAL: Duration = Duration::from_secs(1);
/// How many workers it asks each time, besides the managers.
const ASKED_WORKERS: usize = 3;

/// The zone's sockets, before they are served.
#[derive(Debug)]
pub struct ZoneServer {
    zone: Zone,
    sockets: Vec<Sockets>,
}

impl ZoneServer {
    /// Returns `None` if the node serves no zone.
    ///
    /// # Errors
    /// An address cannot be used.
    pub fn bind(options: &Options) -> Result<Option<Self>> {
        let Some(origin) = &options.dns_zone else { return Ok(None) };
        let addresses = options.zone_sockets();
        let own = addresses.iter().map(SocketAddr::ip).collect();
        let zone = Zone::new(origin, &options.dns_zone_servers.0, own).context("`dns_zone`")?;
        let bind = |address: &SocketAddr| {
            Sockets::bind(*address).with_context(|| {
                format!("cannot serve the zone at {address}, so choose another `dns_zone_addr`")
            })
        };
        Ok(Some(Self { zone, sockets: addresses.iter().map(bind).collect::<Result<_>>()? }))
    }

    /// Serves the zone on a thread of its own, so that a flood of queries delays neither probes nor
    /// raft.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(self, node: Weak<Node>) -> Result<()> {
        let Self { zone, sockets } = self;
        let (sender, verdict) = watch::channel(Verdict::of(Contact::Behind));
        tokio::spawn(watch_peers(node.clone(), sender));

        let run = move || {
            let derive = |rotation| {
                let State::Active(member) = node.upgrade()?.state() else { return None };
                if member.is_removed() {
                    return None;
                }

                let silent = member.paths.borrow().missed.clone();
                let Verdict { contact, changed } = match member.manager_tracker.manager() {
                    Some(_) => Verdict::of(Contact::Managed),
                    None => verdict.borrow().clone(),
                };

                let records = member.records();
                let held =
                    Vec::from_iter(member.description.borrow().held_addresses.iter().copied());
                let standing = Standing::of(member.identity().number, &records, &silent, contact);
                let mut contents =
                    Contents::with_standing(&zone, &records, &silent, rotation, standing, &held)?;
                for name in &changed {
                    contents.withhold(&zone, name);
                }
                Some(contents)
            };
            if let Err(error) = serve(&zone, sockets, &derive) {
                tracing::error!(%error, "cannot serve the zone");
            }
        };
        thread::Builder::new()
            .name("zone".into())
            .spawn(run)
            .context("starting the zone's thread")?;
        Ok(())
    }
}

/// What a server without a manager has learnt from its peers.
#[derive(Clone)]
struct Verdict {
    contact: Contact,
    /// The names that have been removed, or have another meaning by now.
    changed: Vec<String>,
}

impl Verdict {
    fn of(contact: Contact) -> Self {
        Self { contact, changed: Vec::new() }
    }

    fn behind(peer: &Version, records: &RecordSet) -> Self {
        let mut verdict = Self::of(Contact::Behind);
        for (name, digest) in redirect::name_digests(records).unwrap_or_default() {
            if peer.digests.as_ref().is_some_and(|newer| !newer.contains(&digest)) {
                verdict.changed.push(name.to_owned());
            }
        }
        verdict
    }
}

/// Keeps the verdict up to date.
async fn watch_peers(node: Weak<Node>, verdict: watch::Sender<Verdict>) {
    // A missed change stays missed when the peer that had it stops answering.
    let mut missed: Option<Version> = None;
    loop {
        sleep(ASK_INTERVAL).await;
        let Some(state) = node.upgrade().map(|node| node.state()) else { return };
        let State::Active(member) = state else { continue };

        if member.manager_tracker.manager().is_some() {
            missed = None;
            verdict.send_replace(Verdict::of(Contact::Unmanaged));
            continue;
        }

        let peers = ask_peers(&member).await;
        let own =
            member.manager_tracker.describe(member.identity().node, member.manager().as_deref());

        let own_version = version(&own);
        let versions = peers.iter().flatten().map(version).chain(missed.take());
        let newer = versions.filter(|peer| peer.supersedes(&own_version));
        missed = newer.max_by_key(|peer| (peer.digests.is_some(), peer.revision));

        let answers = peers.iter().flatten().chain([&own]);
        let leaderless =
            Vec::from_iter(answers.filter_map(|answer| answer.leaderless_among.as_ref()));

        verdict.send_replace(match &missed {
            Some(peer) => Verdict::behind(peer, &member.records()),
            None if rules_out_quorum(&leaderless) => Verdict::of(Contact::Halted),
            None if peers.is_none() => Verdict::of(Contact::Behind),
            None => Verdict::of(Contact::Unmanaged),
        });
    }
}

/// Asks the managers and a few workers. Returns `None` if this node's calls do not get through.
async fn ask_peers(member: &Member) -> Option<Vec<RecoveryRequest>> {
    let records = member.records();
    let own = member.identity().number;
    let silent = member.paths.borrow().missed.clone();

    let mut managers = Vec::new();
    let mut workers = Vec::new();
    for peer in records.nodes.values() {
        // Only a manager can pass a call on to an outbound-only node.
        let is_outbound_only = peer.nat.is_some_and(|nat| nat.outbound_only);
        if peer.number == own || peer.lost || silent.contains(&peer.number) || is_outbound_only {
            continue;
        }

        if peer.manager {
            managers.push(peer);
        } else {
            workers.push(peer);
        }
    }

    let has_workers = !workers.is_empty();
    let mut asked = workers.into_iter().sample(&mut rand::rng(), ASKED_WORKERS);
    asked.extend(managers);

    // A client of their own closes the connections, or one would stay open to every node.
    let client = member.client.unconnected();
    let mut calls = Vec::new();
    for peer in asked {
        calls.push(redirect::ask(&client, peer.gossip_address(), Expect::Node(peer.id)));
    }
    let answers = join_all(calls).await;

    // Managers that do not answer are what a lost quorum looks like, but workers should.
    if has_workers && answers.iter().all(Result::is_err) {
        return None;
    }
    Some(answers.into_iter().flatten().collect())
}

fn version(answer: &RecoveryRequest) -> Version {
    Version { revision: answer.revision, digests: answer.name_digests.clone() }
}

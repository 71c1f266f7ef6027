//! Serves the zone ([`mesh_dns::zone`]) from this node's records and probes.

use std::{net::SocketAddr, sync::Weak, thread, time::Duration};

use anyhow::{Context, Result};
use futures::future::join_all;
use mesh_dns::zone::{
    Zone,
    contents::Contents,
    server::{Sockets, serve},
    standing::{Contact, Standing, Version},
};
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
/// How many workers it asks each time, besides one manager.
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
        let (verdict, is_behind) = watch::channel(true);
        tokio::spawn(watch_peers(node.clone(), verdict));

        let run = move || {
            let derive = |rotation| {
                let State::Active(member) = node.upgrade()?.state() else { return None };
                let silent = member.paths.borrow().missed.clone();
                let contact = match member.manager_tracker.manager() {
                    Some(_) => Contact::Managed,
                    None if *is_behind.borrow() => Contact::Behind,
                    None => Contact::Unmanaged,
                };

                let records = member.records();
                let held =
                    Vec::from_iter(member.description.borrow().held_addresses.iter().copied());
                let standing = Standing::of(member.identity().number, &records, &silent, contact);
                let contents =
                    Contents::with_standing(&zone, &records, &silent, rotation, standing, &held);
                contents.filter(|_| !member.is_removed())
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

/// Keeps `is_behind` up to date.
async fn watch_peers(node: Weak<Node>, is_behind: watch::Sender<bool>) {
    // A missed change stays missed when the peer that had it stops answering.
    let mut missed: Option<Version> = None;
    loop {
        sleep(ASK_INTERVAL).await;
        let Some(state) = node.upgrade().map(|node| node.state()) else { return };
        let State::Active(member) = state else { continue };

        if member.manager_tracker.manager().is_some() {
            missed = None;
            is_behind.send_replace(false);
            continue;
        }

        let own = || version(&member.manager_tracker.managers());
        if missed.is_some_and(|peer| peer.supersedes(own())) {
            continue;
        }

        let peers = ask_peers(&member).await;
        let own = own();
        missed = peers.iter().flatten().copied().find(|peer| peer.supersedes(own));
        is_behind.send_replace(peers.is_none() || missed.is_some());
    }
}

/// The versions of a few random peers. Returns `None` if this node's calls do not get through.
async fn ask_peers(member: &Member) -> Option<Vec<Version>> {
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

    // If all workers have lost their sessions, only a manager has news.
    let has_workers = !workers.is_empty();
    let mut asked = workers.into_iter().sample(&mut rand::rng(), ASKED_WORKERS);
    asked.extend(managers.into_iter().choose(&mut rand::rng()));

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
    Some(answers.iter().flatten().map(version).collect())
}

fn version(answer: &RecoveryRequest) -> Version {
    Version { revision: answer.revision, digest: answer.zone_digest }
}

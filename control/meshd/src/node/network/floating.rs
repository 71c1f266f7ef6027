//! Drives [`mesh_dataplane::floating`]: takes part in the elections for floating addresses, and
//! gives the kernel the addresses that this node wins. [`routed`] addresses need no election.

mod ended_flows;
pub(crate) mod first_packet;
mod fitness;
mod left_behind;
mod links;
mod outgoing;
mod pings;
mod routed;
mod silent_links;
mod take_over;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use mesh_control::model::NodeDescription;
use mesh_dataplane::floating::{
    Site,
    election::{Election, Handicaps, Message, Role, Sites, frames},
    routed::Offers,
};
use mesh_driver::probe::InUse;
use mesh_linux::floating as kernel;
use mesh_types::{
    ClusterId, NodeNumber, Revision, error_chain, floating::ADDRESSES_MAX, record::RecordSet,
};
use tokio::{
    sync::watch,
    task::{JoinSet, spawn_blocking},
    time::{sleep, timeout},
};

use self::{
    fitness::{Fitness, is_missed},
    links::Links,
    pings::Pings,
    routed::Routed,
    silent_links::{Evidence, SilentLinks, Suspect},
};
pub(crate) use self::{outgoing::Outgoing, take_over::TakeOver};
use super::data_paths::DataPaths;
use crate::{
    gossip::update,
    node::base::{
        clock,
        list_file::ListFile,
        persist::{Settings, UNCONFIRMED_LINKS},
    },
};

/// How often the kernel's addresses are compared with the election's, if there are any.
const OBSERVE: Duration = Duration::from_secs(1);
/// How long a node that shuts down or leaves waits for others to take its addresses.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(3);

/// The floating addresses of this node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Status {
    /// The addresses that the node holds. `None` until that is known.
    pub(crate) held: Option<BTreeMap<IpAddr, Claim>>,
    /// The addresses that other nodes on this node's links hold.
    held_nearby: BTreeMap<IpAddr, NodeNumber>,
    /// See [`Election::held_back`].
    held_back: BTreeMap<IpAddr, Option<NodeNumber>>,
    /// The links of its outgoing addresses that may be dead.
    suspect_links: Vec<Suspect>,
    /// Whether the kernel has any address, also one that another node has just taken over.
    has_assigned: bool,
    /// Whether routers may send it the clients of a routed address.
    is_attracting: bool,
    /// Why the node cannot take part in an election, or hold an address.
    pub(crate) failure: Option<String>,
    /// The addresses that the node holds although it should not, by the reason.
    pub(crate) stuck: BTreeMap<&'static str, Vec<IpAddr>>,
    /// The routers that have stopped answering this node's pings.
    pub(crate) silent_routers: BTreeSet<IpAddr>,
    pub(crate) routed: routed::Report,
}

/// This node's hold on an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Claim {
    /// The link's name.
    pub(crate) link: String,
    /// See [`Election::held`].
    pub(crate) at: Option<Duration>,
}

/// What the elections depend on.
pub(crate) struct Inputs {
    pub(crate) cluster: ClusterId,
    pub(crate) records: watch::Receiver<Arc<RecordSet>>,
    /// The revision up to which the records are complete.
    pub(crate) received: watch::Receiver<Revision>,
    /// Whether the node has a session with a manager that has a quorum.
    pub(crate) is_managed: Box<dyn Fn() -> bool + Send + Sync>,
    pub(crate) settings: watch::Receiver<Arc<Settings>>,
    pub(crate) sites: watch::Receiver<Option<Sites>>,
    pub(crate) offers: watch::Receiver<Option<Arc<Offers>>>,
    /// The revision that the kernel has applied.
    pub(crate) applied: watch::Receiver<Revision>,
    pub(crate) paths: watch::Receiver<DataPaths>,
    /// Gets the peers whose failure an election must know at once.
    pub(crate) in_use: InUse,
    /// Has the ports that host programs hold, and gets the addresses that this node holds.
    pub(crate) description: watch::Sender<NodeDescription>,
    pub(crate) take_over: Arc<TakeOver>,
    pub(crate) state_dir: PathBuf,
}

/// A handle to the running elections.
pub(crate) struct Handle {
    pub(crate) status: watch::Receiver<Status>,
    pub(crate) outgoing: Arc<Outgoing>,
    leaving: watch::Sender<bool>,
}

impl Handle {
    /// Offers this node's addresses to the others, and waits a little for them to go. An address
    /// that no other node takes stays here, unless it is routed.
    pub(crate) async fn hand_over(&self) {
        self.retire(|status| !status.has_assigned && !status.is_attracting).await;
    }

    /// Withdraws the routed addresses, and does not wait for anybody to take the others.
    pub(crate) async fn withdraw(&self) {
        self.retire(|status| !status.is_attracting).await;
    }

    async fn retire(&self, is_done: fn(&Status) -> bool) {
        self.leaving.send_replace(true);
        let mut status = self.status.clone();
        let _ = timeout(HAND_OVER_TIMEOUT, status.wait_for(is_done)).await;
    }
}

/// Returns a handle, and the task that runs the elections. The addresses outlast the task.
pub(crate) fn start(inputs: Inputs) -> (Handle, impl Future<Output = ()>) {
    // The first report precedes the election, and must not tell the managers that the addresses of
    // the last daemon are free. If this read fails, so does the election's, which reports that.
    let routed = Routed::start(&inputs.take_over);
    let inherited = kernel::assigned().unwrap_or_default().into_iter().map(|(_, address)| address);
    inputs.description.send_modify(|description| {
        description.held_addresses =
            inherited.chain(routed.announced()).take(ADDRESSES_MAX).collect();
    });

    let node = inputs.take_over.own;
    let evidence = ListFile::read(inputs.state_dir.join(UNCONFIRMED_LINKS));
    let mut election = Election::new(node);
    let silent_links = SilentLinks::resume(evidence.items(), &mut election);

    let status = watch::Sender::default();
    let leaving = watch::Sender::new(false);
    let outgoing = Arc::new(Outgoing::new(Arc::clone(&inputs.take_over), status.subscribe()));
    let driver = Driver {
        node,
        inputs,
        election,
        fitness: Fitness::default(),
        links: Links::new(),
        pings: Pings::default(),
        silent_links,
        evidence,
        routed,
        netlink: kernel::Connection::default(),
        announcements: JoinSet::new(),
        assigned: BTreeSet::new(),
        observe_at: Duration::ZERO,
        observe_failure: None,
        missed: BTreeSet::new(),
        leaving: leaving.subscribe(),
        status,
    };
    (Handle { status: driver.status.subscribe(), outgoing, leaving }, driver.run())
}

/// Removes all floating addresses from the kernel.
pub(crate) async fn remove_all(pin_dir: &Path) -> Result<()> {
    let mut netlink = kernel::Connection::default();
    for address in kernel::assigned()? {
        netlink.remove(address).await.context("removing an address")?;
    }
    routed::remove_all(&mut netlink, pin_dir).await
}

struct Driver {
    node: NodeNumber,
    inputs: Inputs,
    election: Election,
    fitness: Fitness,
    links: Links,
    pings: Pings,
    silent_links: SilentLinks,
    /// Lets the warning of a dead link outlast a restart.
    evidence: ListFile<Evidence>,
    routed: Routed,
    netlink: kernel::Connection,
    /// Each task takes over the connections to some addresses, and then returns those addresses.
    announcements: JoinSet<BTreeSet<IpAddr>>,
    /// The addresses that the kernel has, each with its link.
    assigned: BTreeSet<(u32, IpAddr)>,
    observe_at: Duration,
    /// Why the last observation failed. It is reported until the next, through many steps.
    observe_failure: Option<String>,
    /// The peers whose data paths were silent at the last step.
    missed: BTreeSet<NodeNumber>,
    leaving: watch::Receiver<bool>,
    status: watch::Sender<Status>,
}

impl Driver {
    async fn run(mut self) {
        if self.inputs.sites.wait_for(Option::is_some).await.is_err() {
            return;
        }
        loop {
            let failure = self.step().await.err().map(|error| error_chain(&error));
            self.publish(self.observe_failure.clone().or(failure));

            // A node without floating addresses sleeps until its data plane reports one.
            let is_idle = self.election.wake().is_none()
                && self.routed.is_idle()
                && self.silent_links.is_idle()
                && self.evidence.is_written()
                && self.status.borrow().failure.is_none();
            let wake = self.election.wake().map_or(self.observe_at, |it| it.min(self.observe_at));
            loop {
                let pause = self.until(wake);
                // A flood of frames must not keep the timer from running.
                if pause.is_zero() && self.links.is_flooded() {
                    break;
                }
                tokio::select! {
                    // Read the answers that have arrived before counting them as missing.
                    biased;
                    (link, frame) = self.links.receive() => {
                        let Some(received) = frames::decode(self.inputs.cluster, &frame) else {
                            continue;
                        };
                        self.election.receive(clock::monotonic(), link, received);
                    }
                    Some(Ok(addresses)) = self.announcements.join_next() => {
                        let held = self.election.held().map(|(address, ..)| address);
                        for address in held.filter(|it| addresses.contains(it)) {
                            self.send(address, Message::Announce { failed: None });
                        }
                    }
                    changed = self.inputs.sites.changed() => {
                        if changed.is_err() {
                            return;
                        }
                        self.observe_at = Duration::ZERO;
                        break;
                    }
                    Ok(()) = self.inputs.offers.changed() => {
                        self.observe_at = Duration::ZERO;
                        break;
                    }
                    () = self.routed.changed() => break,
                    Ok(()) = self.leaving.changed() => break,
                    Ok(()) = self.inputs.paths.changed(), if !is_idle => break,
                    () = sleep(pause), if !is_idle => break,
                }
            }
        }
    }

    /// The time until `wake`, or until the election is due if a frame has made that earlier.
    fn until(&self, wake: Duration) -> Duration {
        self.election.wake().map_or(wake, |it| it.min(wake)).saturating_sub(clock::monotonic())
    }

    async fn step(&mut self) -> Result<()> {
        if clock::monotonic() >= self.observe_at {
            self.observe_failure = self.observe().await.err().map(|error| error_chain(&error));
        }

        let now = clock::monotonic();
        self.evaluate_fitness(now);
        let messages = self.election.tick(now);
        let applied = self.apply().await;
        let (mut announced, mut suspects) = (BTreeSet::new(), BTreeSet::new());
        let held: BTreeSet<IpAddr> = self.election.held().map(|(address, ..)| address).collect();
        for (address, message) in messages {
            match message {
                // The kernel has refused the address.
                Message::Bid(bid) if bid.role == Role::Holder && !held.contains(&address) => {}
                Message::Announce { .. } | Message::Remind if !held.contains(&address) => {}
                // A node whose link may be deaf must not take connections from a live holder.
                Message::Announce { failed } if self.election.has_received(address) => {
                    announced.insert(address);
                    suspects.extend(failed);
                }
                message => self.send(address, message),
            }
        }
        if !announced.is_empty() {
            let take_over = Arc::clone(&self.inputs.take_over);
            self.announcements.spawn(take_over.fetch(announced, self.missed.clone(), suspects));
        }

        let surroundings = self.surroundings();
        self.routed.decide(now, &surroundings, &self.fitness);
        let routed = self.routed.apply(now, &mut self.netlink).await;
        applied.and(routed)
    }

    fn surroundings(&self) -> routed::Surroundings {
        routed::Surroundings {
            records: Arc::clone(&self.inputs.records.borrow()),
            applied: *self.inputs.applied.borrow(),
            paths: self.inputs.paths.clone(),
            is_managed: (self.inputs.is_managed)(),
            is_leaving: *self.leaving.borrow(),
        }
    }

    /// Reads the kernel's addresses, and follows the addresses that this node can hold.
    async fn observe(&mut self) -> Result<()> {
        self.observe_at = clock::monotonic() + OBSERVE;
        let assigned = spawn_blocking(kernel::assigned).await?.context("reading the addresses")?;
        let now = clock::monotonic();
        // Another node may have claimed an address that a network manager has flushed.
        for (_, address) in self.assigned.difference(&assigned) {
            self.election.resign(now, *address);
        }
        self.assigned = assigned;
        let mut sites = self.inputs.sites.borrow_and_update().clone().unwrap_or_default();
        let mut offers = self.inputs.offers.borrow_and_update().clone();
        if self.inputs.settings.borrow().removed {
            sites.clear();
            offers = Some(Arc::default());
        }
        let observed = self.routed.observe(offers).await;
        self.send_farewells();

        let held = self.election.held().map(|(address, ..)| address).collect();
        self.pings.poll(now, &mut sites, &held);
        self.fitness.obstruct(now, &mut sites, &held);

        let opened = self.links.open(&mut sites);
        let leases = sites.iter().map(|(address, candidacy)| (*address, candidacy.lease.service));
        let leases = leases.chain(self.routed.leases()).collect();
        self.fitness.follow(&self.inputs.records.borrow(), &leases);
        self.election.set_members(self.inputs.records.borrow().nodes.keys().copied().collect());
        self.election.set_sites(now, &sites, |it, link| self.assigned.contains(&(link, it)));

        let records = Arc::clone(&self.inputs.records.borrow());
        self.silent_links.follow(&self.election);
        let polled = self.silent_links.poll(&records, &mut self.election).await;
        self.evidence.persist(self.silent_links.evidence(&self.election));

        opened.and(observed).and(polled)
    }

    /// Tells the link of ended leases, before their sockets close.
    fn send_farewells(&self) {
        let records = Arc::clone(&self.inputs.records.borrow());
        let Some(ingress) = records.ingress() else { return };

        let is_leased = |address| ingress.floating.contains_key(&address);
        for (address, message) in self.election.farewells(records.revision, is_leased) {
            self.send(address, message);
        }
    }

    /// Tells the election which addresses this node would serve badly.
    fn evaluate_fitness(&mut self, now: Duration) {
        let records = self.inputs.records.borrow();
        let paths = self.inputs.paths.borrow();
        for node in paths.missed.difference(&self.missed) {
            self.election.suspect(now, *node);
        }
        self.missed.clone_from(&paths.missed);

        // A node that the managers have given up must not count as a partition for months.
        let is_alive = |node: &NodeNumber| records.nodes.get(node).is_some_and(|node| !node.lost);
        let mut unreached = &paths.missed - &paths.clear_only;
        unreached.retain(is_alive);

        let alive = records.nodes.values().filter(|node| !node.lost);
        let is_outnumbered = !unreached.is_empty() && 2 * unreached.len() > alive.count();
        self.election.set_missed(now, unreached.into_iter(), is_outnumbered);

        let needed = self.election.owners().chain(self.fitness.backend_nodes(self.node));
        self.inputs.in_use.set_needed(needed.collect());

        let held_ports = &self.inputs.description.borrow().held_ports;
        self.fitness.evaluate(self.node, &records, &paths, held_ports);
        self.fitness.note_gaps(now, &records, &paths);

        let leaving = *self.leaving.borrow();
        let handicaps = |address| Handicaps { leaving, ..self.fitness.handicaps(address) };
        self.election.set_fitness(records.nodes.len(), handicaps);
        self.election.set_sticky(|address| self.fitness.has_senders(address));

        let is_encrypted = records.ingress().is_some_and(|ingress| ingress.encrypted);
        let is_reached = |node| is_alive(&node) && !is_missed(&paths, is_encrypted, &node);
        self.election.set_recorded(|address| self.fitness.recorded_holder(address), is_reached);

        let revision = records.revision.max(*self.inputs.received.borrow());
        self.election.set_revision(revision, (self.inputs.is_managed)());
    }

    /// Gives the kernel exactly the addresses that the election has assigned to this node.
    async fn apply(&mut self) -> Result<()> {
        let wanted = self.election.assigned().map(|(it, site)| ((site.link, it), site.clone()));
        let wanted: BTreeMap<(u32, IpAddr), Site> = wanted.collect();
        let mut result = Ok(());
        for old in Vec::from_iter(self.assigned.extract_if(.., |it| !wanted.contains_key(it))) {
            // After a failure, the next observation finds the address again.
            let removed = self.netlink.remove(old).await;
            result = result.and(removed.with_context(|| format!("removing {}", old.1)));
            tracing::info!(address = %old.1, "released a floating address");
        }
        for (new @ (_, address), site) in wanted {
            if self.assigned.contains(&new) {
                continue;
            }
            let added = self.netlink.assign(address, site).await;
            if matches!(added, Ok(true)) {
                tracing::info!(%address, "claimed a floating address");
                self.assigned.insert(new);
            } else {
                self.election.resign(clock::monotonic(), address);
            }
            result = result.and(added.map(drop).with_context(|| format!("adding {address}")));
        }
        result
    }

    fn send(&self, address: IpAddr, message: Message) {
        if let Some(site) = self.election.site(address) {
            self.links
                .send(site.link, &frames::encode(self.inputs.cluster, site, address, message));
        }
    }

    fn publish(&self, failure: Option<String>) {
        let claim = |site: &Site, at| Claim { link: site.name.clone(), at };
        let held = self.election.held().map(|(address, site, at)| (address, claim(site, at)));
        let held: BTreeMap<IpAddr, Claim> = held.collect();

        let now = clock::monotonic();
        let attracting = held.keys().copied().chain(self.routed.attracting());
        let foreign = BTreeMap::from_iter(self.election.foreign(now));
        let room = ADDRESSES_MAX.saturating_sub(foreign.len());
        let attracting: BTreeSet<IpAddr> = attracting.take(room).collect();

        // A machine that is shut down in good order must not keep addresses from other services.
        // It still names the service of each address that nobody has taken, so that this service
        // can get the address again.
        let mut eligible = BTreeMap::from_iter(self.fitness.services());
        let mut lingering = BTreeSet::new();
        if *self.leaving.borrow() {
            eligible.retain(|address, _| attracting.contains(address));
        } else {
            let assigned = self.election.assigned().map(|(address, _)| address);
            lingering.extend(assigned.filter(|address| !held.contains_key(address)));
        }

        self.inputs.description.send_if_modified(|description| {
            replace(&mut description.held_addresses, attracting)
                | replace(&mut description.lingering_addresses, lingering)
                | replace(&mut description.eligible_addresses, eligible)
                | replace(&mut description.foreign_addresses, foreign)
        });

        let dispute = self.election.disputed(now).next().map(|(address, mac)| {
            format!(
                "the host with MAC {mac} says that {address} has left its service; reconnect this \
                 node to the managers; if that host is wrong, stop meshd there and restart it here"
            )
        });
        let failure = failure.or(dispute);

        let has_assigned = !self.assigned.is_empty();
        let is_attracting = !self.routed.attracting().is_empty();
        let stuck = self.fitness.stuck(&self.election);
        let silent_routers = self.pings.silent();
        let routed = self.routed.report();
        let status = Status {
            held: Some(held),
            held_nearby: self.election.other_holders(now).collect(),
            held_back: self.election.held_back(now).collect(),
            suspect_links: self.silent_links.suspects(),
            has_assigned,
            is_attracting,
            failure,
            stuck,
            silent_routers,
            routed,
        };
        update(&self.status, status);
    }
}

/// Sets a value, and returns whether it has changed.
fn replace<T: PartialEq>(value: &mut T, new: T) -> bool {
    std::mem::replace(value, new) != *value
}

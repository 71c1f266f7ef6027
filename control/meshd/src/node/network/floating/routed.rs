//! Drives [`mesh_dataplane::floating::routed`]: keeps the kernel's routes for routed addresses.
//!
//! This file runs beside the elections, and must not wait. Whatever calls a peer or a program is a
//! task on the workers.

mod arp;
mod copies;
mod cover;
mod report;
mod session;
mod withheld;

use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
    net::IpAddr,
    path::Path,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use mesh_dataplane::floating::routed::{Announcement, Facts, Offer, Offers, Unfit, rank};
use mesh_linux::floating::{self as kernel, Purpose};
use mesh_types::{NodeNumber, Revision, ServiceId, record::RecordSet};
use tokio::{
    sync::watch,
    task::{JoinSet, spawn_blocking},
    time::sleep,
};

pub(crate) use self::report::Report;
use self::{cover::Ranks, session::Session};
use super::{
    fitness::{Fitness, is_missed},
    take_over::TakeOver,
};
use crate::{gossip::update, node::network::data_paths::DataPaths, threads};

/// How often the decisions are repeated, if there are any.
const TICK: Duration = Duration::from_millis(250);
/// How long routers are taken to send clients after a withdrawal.
const PROPAGATION: Duration = Duration::from_secs(1);
/// A kernel that has not applied a revision by then does not follow its records.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);

type Routes = BTreeSet<(Purpose, IpAddr)>;

/// What the decisions depend on, besides the offers.
pub(super) struct Surroundings {
    pub(super) records: Arc<RecordSet>,
    pub(super) applied: Revision,
    pub(super) paths: watch::Receiver<DataPaths>,
    pub(super) is_managed: bool,
    pub(super) is_leaving: bool,
}

pub(super) struct Routed {
    own: NodeNumber,
    /// While this is `None`, the routes of the last daemon stay.
    offers: Option<Arc<Offers>>,
    addresses: BTreeMap<IpAddr, Address>,
    /// The routes that the kernel has, if `is_observed`.
    routes: Routes,
    is_observed: bool,
    /// When each of the latest withdrawals has reached the routers.
    withdrawals: BTreeMap<IpAddr, Duration>,
    /// A revision that the kernel is to apply, and since when.
    awaited: (Revision, Duration),
    arp: Worker<Option<BTreeSet<IpAddr>>, Option<String>>,
    copies: Worker<copies::Situation, copies::Outcome>,
    cover: Worker<Ranks, Ranks>,
    session: Worker<bool, Session>,
    _tasks: JoinSet<()>,
}

#[derive(Default)]
struct Address {
    /// The records' revision when the data plane first offered the address.
    offered_at: Revision,
    unfit: Option<Unfit>,
    announcement: Announcement,
    is_wanted: bool,
    /// The rank on which peers may rely.
    proven_rank: u8,
    /// Whether the node was drained as the last one, and no peer has taken over since.
    is_last: bool,
}

/// The channels to and from a task.
struct Worker<I, O> {
    input: watch::Sender<I>,
    output: watch::Receiver<O>,
}

impl<I: Default, O: Default> Worker<I, O> {
    fn spawn<F: Future<Output = ()> + Send + 'static>(
        tasks: &mut JoinSet<()>,
        run: impl FnOnce(watch::Receiver<I>, watch::Sender<O>) -> F,
    ) -> Self {
        let (input, receiver) = watch::channel(I::default());
        let (sender, output) = watch::channel(O::default());
        tasks.spawn_on(run(receiver, sender), &threads::workers());
        Self { input, output }
    }
}

/// Removes all that the kernel has for routed addresses.
pub(super) async fn remove_all(netlink: &mut kernel::Connection, pin_dir: &Path) -> Result<()> {
    for (purpose, address) in kernel::routes()?.into_iter().rev() {
        netlink.remove_route(purpose, address).await.context("removing a route")?;
    }
    arp::hide(pin_dir, None, BTreeSet::new()).await.map(drop)
}

impl Routed {
    pub(super) fn start(take_over: &Arc<TakeOver>) -> Self {
        let mut tasks = JoinSet::new();
        let arp = |input, output| arp::run(take_over.pin_dir.clone(), input, output);
        let copy = |input, output| copies::run(Arc::clone(take_over), input, output);
        let cover = |input, output| cover::run(Arc::clone(take_over), input, output);
        let inherited = kernel::routes();

        tasks.spawn_on(withheld::run(Arc::clone(take_over)), &threads::workers());

        Self {
            own: take_over.own,
            offers: None,
            addresses: BTreeMap::new(),
            is_observed: inherited.is_ok(),
            routes: inherited.unwrap_or_default(),
            withdrawals: BTreeMap::new(),
            awaited: (Revision::MIN, Duration::ZERO),
            arp: Worker::spawn(&mut tasks, arp),
            copies: Worker::spawn(&mut tasks, copy),
            cover: Worker::spawn(&mut tasks, cover),
            session: Worker::spawn(&mut tasks, session::run),
            _tasks: tasks,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.is_observed
            && self.leases().next().is_none()
            && self.routes.is_empty()
            && self.withdrawals.is_empty()
    }

    /// Waits until the decisions are due again.
    pub(super) async fn changed(&mut self) {
        if self.is_idle() {
            return pending().await;
        }

        tokio::select! {
            Ok(()) = self.copies.output.changed() => {}
            Ok(()) = self.cover.output.changed() => {}
            () = sleep(TICK) => {}
        }
    }

    /// Takes the data plane's offers, and reads the kernel's routes.
    pub(super) async fn observe(&mut self, offers: Option<Arc<Offers>>) -> Result<()> {
        self.offers = offers;
        if self.is_idle() {
            return Ok(());
        }

        self.routes = spawn_blocking(kernel::routes).await?.context("reading the routes")?;
        self.is_observed = true;
        Ok(())
    }

    /// The addresses that this node may announce, each with its service.
    pub(super) fn leases(&self) -> impl Iterator<Item = (IpAddr, ServiceId)> {
        let offers = self.offers.as_deref().into_iter().flatten();
        offers.map(|(address, offer)| (*address, offer.service))
    }

    pub(super) fn announced(&self) -> impl Iterator<Item = IpAddr> {
        let routes = self.routes.iter().filter(|(purpose, _)| *purpose == Purpose::Announce);
        routes.map(|(_, address)| *address)
    }

    fn is_announced(&self, address: IpAddr) -> bool {
        self.routes.contains(&(Purpose::Announce, address))
    }

    /// The addresses whose clients a router may send to this node.
    pub(super) fn attracting(&self) -> BTreeSet<IpAddr> {
        self.announced().chain(self.withdrawals.keys().copied()).collect()
    }

    pub(super) fn decide(&mut self, now: Duration, around: &Surroundings, fitness: &Fitness) {
        let Some(offers) = self.offers.clone() else { return };
        self.addresses.retain(|address, _| offers.contains_key(address));

        let (awaited, since) = &mut self.awaited;
        if around.applied >= *awaited || self.addresses.is_empty() {
            *awaited = around.records.revision;
            *since = now;
        }
        let is_lagging = now >= *since + APPLY_TIMEOUT;

        let situation = self.situation(&offers, around);
        let is_settled = self.copies.output.borrow().copied == situation;
        update(&self.copies.input, situation);

        let uses_bgp = session::uses_bgp(&around.records, self.own);
        update(&self.session.input, uses_bgp && !offers.is_empty());
        let session = if uses_bgp { *self.session.output.borrow() } else { Session::Stable };
        let lacks_session = session == Session::Absent;

        let mut unwilling = Ranks::new();
        for (&address, offer) in offers.iter() {
            let new = Address { offered_at: around.records.revision, ..Address::default() };
            let mut known = self.addresses.remove(&address).unwrap_or(new);

            let is_announced = self.is_announced(address);
            let is_applied = is_announced || is_lagging || around.applied >= known.offered_at;
            let lessee =
                around.records.ingress().and_then(|ingress| ingress.floating.get(&address));
            let handicaps = fitness.handicaps(address);

            let faults = [
                offer.unfit,
                self.check_backends(offer, around, is_announced),
                (!is_applied || lessee != Some(&offer.service)).then_some(Unfit::Preparing),
                around.is_leaving.then_some(Unfit::Retiring),
                handicaps.port_held.then_some(Unfit::PortHeld),
                handicaps.cut_off.then_some(Unfit::CutOff),
                is_lagging.then_some(Unfit::Lagging),
                (!around.is_managed).then_some(Unfit::Unmanaged),
            ];
            let has_fault = faults.into_iter().flatten().any(Unfit::is_mild);
            let own_rank = rank(lacks_session, has_fault, handicaps.drained);
            known.proven_rank = rank(session != Session::Stable, has_fault, handicaps.drained);

            let best_peer = self.cover.output.borrow().get(&address).copied();
            let is_covered = best_peer.map(|peer| peer < own_rank);

            // A drain does not take the router's last route. But once a peer has taken over, the
            // route never returns, since the machine may be switched off at any moment.
            let is_in_use = is_announced && !lacks_session;
            let is_relieved = best_peer.is_some_and(|peer| peer < rank(false, has_fault, true));
            known.is_last |= is_in_use && is_covered == Some(false);
            known.is_last &= handicaps.drained && !is_relieved;

            let may_stay = known.is_last || (is_in_use && !is_relieved);
            let drain = if may_stay { Unfit::Drained } else { Unfit::Retiring };
            let states =
                [handicaps.drained.then_some(drain), lacks_session.then_some(Unfit::NoSession)];
            known.unfit = faults.into_iter().chain(states).flatten().min();

            let awaits_relief = handicaps.drained && (is_announced || known.is_last);
            if awaits_relief || known.unfit.is_some_and(Unfit::is_mild) {
                unwilling.insert(address, own_rank);
            }

            let facts = Facts { is_announced, unfit: known.unfit, is_covered, is_settled };
            known.is_wanted = known.announcement.decide(now, facts);
            self.addresses.insert(address, known);
        }
        update(&self.cover.input, unwilling);
    }

    /// A backend that no probe has tried yet keeps an announcement, but does not begin one.
    fn check_backends(
        &self,
        offer: &Offer,
        around: &Surroundings,
        is_announced: bool,
    ) -> Option<Unfit> {
        let nodes = offer.serving_nodes();
        if nodes.is_empty() {
            return Some(Unfit::NoTask);
        }

        let paths = around.paths.borrow();
        let is_encrypted = around.records.ingress().is_some_and(|ingress| ingress.encrypted);
        let is_reached = |node: &NodeNumber| {
            !is_missed(&paths, is_encrypted, node) && (is_announced || paths.reached.contains(node))
        };

        let has_backend = nodes.contains(&self.own) || nodes.iter().any(is_reached);
        if has_backend { None } else { Some(Unfit::NoBackend) }
    }

    fn situation(&self, offers: &Arc<Offers>, around: &Surroundings) -> copies::Situation {
        if offers.is_empty() {
            return copies::Situation::default();
        }

        let silent = around.paths.borrow().missed.clone();
        let retired = around.records.nodes.values().filter(|node| node.lost || node.drained);

        // A node that has yielded for lack of a way out would drop the replies that it takes.
        let lacks_route = offers.iter().any(|(address, offer)| {
            matches!(offer.unfit, Some(Unfit::NoDefaultRoute | Unfit::LinkClosed))
                && !self.is_announced(*address)
        });

        let mut departing = silent.clone();
        departing.extend(retired.map(|node| node.number));
        if around.is_leaving || lacks_route {
            departing.insert(self.own);
        }
        copies::Situation { offers: Arc::clone(offers), silent, departing }
    }

    /// Gives the kernel the routes that were decided. An address is served before it is announced,
    /// and goes on being served after a withdrawal.
    pub(super) async fn apply(
        &mut self,
        now: Duration,
        netlink: &mut kernel::Connection,
    ) -> Result<()> {
        if self.offers.is_none() {
            return Ok(());
        }
        self.withdrawals.retain(|_, until| now < *until);

        let mut served = BTreeSet::new();
        let mut wanted = Routes::new();
        for (&address, known) in &self.addresses {
            if known.unfit != Some(Unfit::OnLink) {
                served.insert(address);
                wanted.insert((Purpose::Serve, address));
            }
            if known.is_wanted {
                wanted.insert((Purpose::Announce, address));
            }
        }
        update(&self.arp.input, Some(served));

        let mut result = Ok(());
        for (purpose, address) in (&self.routes - &wanted).into_iter().rev() {
            result = result.and(self.remove(now, netlink, purpose, address).await);
        }
        for (purpose, address) in &wanted - &self.routes {
            if purpose == Purpose::Serve || self.routes.contains(&(Purpose::Serve, address)) {
                result = result.and(self.add(netlink, purpose, address).await);
            }
        }
        result
    }

    async fn add(
        &mut self,
        netlink: &mut kernel::Connection,
        purpose: Purpose,
        address: IpAddr,
    ) -> Result<()> {
        let added = netlink.add_route(purpose, address).await;
        added.with_context(|| format!("adding a route for {address}"))?;
        self.routes.insert((purpose, address));

        if purpose == Purpose::Announce {
            tracing::info!(%address, "announced a routed address");
        }
        Ok(())
    }

    async fn remove(
        &mut self,
        now: Duration,
        netlink: &mut kernel::Connection,
        purpose: Purpose,
        address: IpAddr,
    ) -> Result<()> {
        let removed = netlink.remove_route(purpose, address).await;
        removed.with_context(|| format!("removing a route for {address}"))?;
        self.routes.remove(&(purpose, address));

        if purpose == Purpose::Announce {
            let unfit = self.addresses.get(&address).and_then(|known| known.unfit);
            let reason = unfit.map_or("it has no service here", report::explain);
            tracing::info!(%address, reason, "withdrew a routed address");
            self.withdrawals.insert(address, now + PROPAGATION);
        }
        Ok(())
    }

    pub(super) fn report(&self) -> Report {
        let mut report = Report::default();
        if self.addresses.is_empty() {
            return report;
        }

        for (&address, known) in &self.addresses {
            if self.is_announced(address) && known.unfit.is_none_or(Unfit::is_mild) {
                report.ranks.insert(address, known.proven_rank);
            }

            let state = (self.is_announced(address), known.unfit);
            report.addresses.entry(state).or_default().insert(address);
        }
        report.arp_failure.clone_from(&self.arp.output.borrow());
        report.lacks_room = self.copies.output.borrow().lacks_room;
        report
    }
}

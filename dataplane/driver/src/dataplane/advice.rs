//! Advice for the operator about this machine: firewalls that block traffic, and data plane
//! features that are unavailable on it.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use ipnetwork::IpNetwork;
use mesh_dataplane::{Answers, Family, PublishedPort};
use mesh_linux::{Engine, Missing, PublishOn, obstacles, untested_kernel};
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};

use crate::channel::update;

/// How often the host's firewall rules are checked. After a change to nftables, the shorter
/// [`FIREWALLS_CHANGED`] applies.
const FIREWALLS_EVERY: Duration = Duration::from_secs(60);
const FIREWALLS_CHANGED: Duration = Duration::from_secs(5);
/// How often the rest of the advice is renewed, at the most. Some causes, such as a foreign tcx
/// program, stop all traffic and send no notification.
const ADVICE_EVERY: Duration = Duration::from_secs(4);
/// The advice for a node whose inherited `publish_on` publishes ports only on its uplink.
const ONE_LINK: &str = "published ports answer on the underlay's link alone, as before this \
    node's upgrade: set `publish_on` in meshd.toml to `all`, or to links and addresses";
/// The advice for a node whose inherited `publish_on` leaves some of its addresses out.
const INHERITED_ADDRESSES: &str = "as before this node's upgrade: set `publish_on` in meshd.toml \
    to `all`, or to links and addresses. If it is `all` already, set it to `0.0.0.0/0,::/0`";
const UNLISTED_ADDRESSES: &str = "since a link's name does not cover `local` routes: add the \
    addresses to `publish_on` in meshd.toml";
/// The maximum number of addresses or ports that the advice lists.
const LISTED_MAX: usize = 8;
/// The advice when mesh cannot stop host programs from binding a published port.
const UNGUARDED: &str = "programs that bind a published port get no error, and receive no traffic \
                         on it";
/// The advice when the kernel may choose a published port as an ephemeral port.
const UNRESERVED: &str = "programs that ask for any port may be given a published one, and \
                          receive no traffic on it";
/// The advice when meshd cannot find out which ports host programs have bound.
const OWNERS_UNKNOWN: &str = "new published ports may not answer on this node, since meshd cannot \
    check whether programs have bound them";
/// The advice when meshd cannot remove entries from the kernel's connection tracking, or its own.
const UNSWEPT: &str = "UDP peers may stay cut off after a task, a port or a firewall changes, \
    since meshd keeps failing to remove stale flows: check that the kernel module \
    nf_conntrack_netlink is loaded";
/// The advice when a flood cannot be throttled.
const UNTHROTTLED: &str = "one service could fill the host's conntrack table, since meshd \
    cannot throttle it: check that the kernel modules nft_limit, nft_connlimit, nft_numgen and \
    nft_hash are loaded";
/// The advice when IPVS is configured but not in use.
const NO_IPVS: &str = "published ports are balanced by eBPF until IPVS is available";
/// The advice when the kernel rejects the nftables table that masquerades IPv6.
const NO_NAT6: &str = "tasks' IPv6 connections to the outside are refused, since this kernel \
    cannot masquerade IPv6: use a kernel with CONFIG_NF_TABLES_IPV6 and NAT, and restart meshd";

/// Periodically checks the machine for problems, such as blocking firewall rules, and publishes
/// advice for the operator.
pub(super) struct Adviser {
    publish_on: PublishOn,
    published: watch::Sender<Vec<String>>,
    has_published: bool,
    /// The check that is in progress.
    running: Option<oneshot::Receiver<Vec<Missing>>>,
    /// When the last check began, and the generation of the nftables rules at that time.
    last: Option<(Instant, Option<u32>)>,
    /// What the last check found, and when advice was last given with that.
    given: Option<(Vec<Missing>, Instant)>,
    /// Why IPVS is not balancing published ports, as of the last reconciliation round.
    without_ipvs: Option<String>,
    /// The advice about published ports that a host program has bound on IPv6, as of the last
    /// reconciliation round.
    without_ipv6: Vec<String>,
    /// Why the host cannot masquerade IPv6, as of the last reconciliation round.
    without_nat6: Option<String>,
    /// The advice about stale connections, as of the last reconciliation round.
    unswept: Option<String>,
}

impl Adviser {
    pub(super) fn new(publish_on: PublishOn, published: watch::Sender<Vec<String>>) -> Self {
        Self {
            publish_on,
            published,
            has_published: false,
            running: None,
            last: None,
            given: None,
            without_ipvs: None,
            without_ipv6: Vec::new(),
            without_nat6: None,
            unswept: None,
        }
    }

    /// Starts a background check of the host's firewall rules, IPsec policies and listening
    /// sockets, if one is due. The cheaper advice does not wait for that.
    pub(super) fn check(&mut self, engine: &mut Engine) {
        let why = engine.without_ipvs();
        if why != self.without_ipvs {
            (self.without_ipvs, self.last) = (why, None);
        }
        let held: Vec<String> = engine.ports().filter_map(held_on_ipv6).take(LISTED_MAX).collect();
        if held != self.without_ipv6 {
            (self.without_ipv6, self.last) = (held, None);
        }
        if engine.without_nat6() != self.without_nat6.as_deref() {
            (self.without_nat6, self.last) = (engine.without_nat6().map(str::to_owned), None);
        }
        let unthrottled = engine.throttle_error().map(|why| format!("{UNTHROTTLED} ({why})"));
        let unswept = engine.sweep_error().map(|why| format!("{UNSWEPT} ({why})")).or(unthrottled);
        if unswept != self.unswept {
            self.unswept = unswept;
            self.last = None;
        }

        if let Some((found, _)) = self.given.take_if(|(_, at)| at.elapsed() >= ADVICE_EVERY) {
            self.advise(engine, found);
        }

        let rules = engine.rules_generation();
        let is_fresh = |(at, seen): (Instant, _)| {
            at.elapsed() < if seen == rules { FIREWALLS_EVERY } else { FIREWALLS_CHANGED }
        };
        if self.running.is_some() || self.last.is_some_and(is_fresh) {
            return;
        }
        self.last = Some((Instant::now(), rules));
        let ranges = engine.gateway_ranges();
        let scan_listeners = engine.scan_unguarded_listeners();
        let (done, found) = oneshot::channel();
        // Some hosts have tens of thousands of firewall rules. Read them on a separate thread, so
        // that reconciliation continues meanwhile.
        let check = std::thread::Builder::new().name("firewalls".into()).spawn(move || {
            let found = Engine::ipsec_conflict().into_iter().chain(obstacles(&ranges));
            let _ = done.send(found.chain(scan_listeners()).collect());
        });
        self.running = check.is_ok().then_some(found);
    }

    /// Waits for the result of the running check. Never returns if no check is running.
    pub(super) async fn found(&mut self) -> Vec<Missing> {
        let Some(running) = &mut self.running else { return std::future::pending().await };
        let found = running.await.unwrap_or_default();
        self.running = None;
        found
    }

    /// Publishes the current advice, and logs each item that is new.
    pub(super) fn advise(&mut self, engine: &mut Engine, found: Vec<Missing>) {
        self.given = Some((found.clone(), Instant::now()));

        let found = engine.link_conflicts().into_iter().chain(found).chain(untested_kernel());
        let found = found.map(|Missing { what: item, remedy }| format!("{item}: {remedy}"));
        let one_link = self.publish_on == PublishOn::Uplink && engine.could_publish_on_more();
        let unguarded = engine.unguarded().map(|why| format!("{UNGUARDED}: {why}"));
        let unseen = engine.port_check_error().map(|why| format!("{OWNERS_UNKNOWN}: {why}"));
        let own = one_link.then(|| ONE_LINK.to_owned()).into_iter();
        let own = own.chain(withheld(&self.publish_on, &engine.withheld_addresses()));
        let unreserved = engine.unreserved().map(|why| format!("{UNRESERVED}: {why}"));
        let no_ipvs = self.without_ipvs.iter().map(|why| format!("{NO_IPVS}: {why}"));
        let on_loopback = engine.ports().filter(|_| engine.lacks_ipv4_loopback());
        let own = own.chain(on_loopback.filter_map(closed_on_loopback).take(LISTED_MAX));
        let own = own.chain(self.without_nat6.iter().map(|why| format!("{NO_NAT6} (nft: {why})")));
        let own = own.chain(no_ipvs).chain(unguarded).chain(unreserved).chain(unseen);
        let own =
            own.chain(self.unswept.clone()).chain(engine.exhausted_destination().map(exhausted));
        // The managers get only the first items, so those that may stop all traffic lead.
        let advice: Vec<_> = found.chain(own).chain(self.without_ipv6.iter().cloned()).collect();
        for reason in advice.iter().filter(|item| !self.published.borrow().contains(item)) {
            tracing::warn!(reason, "this machine needs attention");
        }
        self.publish(advice);
    }

    /// A join waits for the first advice, so that one is sent even if it is empty.
    fn publish(&mut self, advice: Vec<String>) {
        if self.has_published {
            update(&self.published, advice);
        } else {
            self.published.send_replace(advice);
            self.has_published = true;
        }
    }
}

/// The advice for the holder of an outgoing address that runs out of source ports.
fn exhausted(destination: SocketAddr) -> String {
    format!(
        "new outgoing connections to {destination} may be dropped, since those from one address \
         run short of source ports: have the clients reuse connections, publish fewer ports, or \
         give their services different addresses in mesh.egress"
    )
}

/// The advice about a published port that answers only on IPv4, because a host program had bound it
/// on IPv6 first. Returns `None` if the port is not published on IPv6 anyway.
fn held_on_ipv6(held: &PublishedPort) -> Option<String> {
    let PublishedPort { protocol, port, answers, reach, .. } = held;
    let program = held.program6.as_ref()?;
    (*answers != Answers::Nowhere && reach.has(Family::V6)).then(|| {
        format!(
            "published port {port}/{protocol} does not answer on this node's IPv6 addresses, since \
             {program} had it first: give {program} another port and publish the port again"
        )
    })
}

/// The advice about a port that is published on `127.0.0.1`, for a node that cannot answer there.
fn closed_on_loopback(bound: &PublishedPort) -> Option<String> {
    let PublishedPort { protocol, port, reach, .. } = bound;
    reach.addresses.keys().any(|address| address.is_ipv4() && address.is_loopback()).then(|| {
        format!(
            "published port {port}/{protocol} does not answer at 127.0.0.1, since this node has no \
             other IPv4 address for published ports: use [::1], or give a link an IPv4 address \
             that `publish_on` covers"
        )
    })
}

/// The advice about local addresses at which published ports stay closed, if there are any.
fn withheld(publish_on: &PublishOn, addresses: &BTreeSet<IpNetwork>) -> Option<String> {
    let name =
        |it: &IpNetwork| if it.prefix() == 32 { it.ip().to_string() } else { it.to_string() };
    let mut list = addresses.iter().take(LISTED_MAX).map(name).collect::<Vec<_>>().join(", ");
    if addresses.len() > LISTED_MAX {
        list = format!("{list} and {} more", addresses.len() - LISTED_MAX);
    }
    let why = if matches!(publish_on, PublishOn::Only(_)) {
        UNLISTED_ADDRESSES
    } else {
        INHERITED_ADDRESSES
    };
    (!addresses.is_empty()).then(|| format!("published ports do not answer at {list}, {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_advice_wakes_its_readers_even_if_it_is_empty() {
        let (sender, mut reader) = watch::channel(Vec::new());
        let mut adviser = Adviser::new(PublishOn::Uplink, sender);

        for is_first in [true, false] {
            adviser.publish(Vec::new());
            assert_eq!(reader.borrow_and_update().has_changed(), is_first);
        }
    }

    #[test]
    fn loopback_advice_is_only_for_ports_bound_to_ipv4_loopback() {
        let advice = |address: &str| {
            let service = mesh_net_types::ids::ServiceId::from_bits(1);
            let port = serde_json::json!({
                "protocol": "tcp", "port": 80, "service": service, "answers": "everywhere",
            });
            let mut port: PublishedPort = serde_json::from_str(&port.to_string()).unwrap();
            port.reach.addresses.insert(address.parse().unwrap(), 0);
            closed_on_loopback(&port)
        };
        assert!(advice("127.0.0.1").is_some_and(|text| text.contains("port 80/tcp")));
        assert_eq!([advice("::1"), advice("192.0.2.1")], [None, None]);
    }
}

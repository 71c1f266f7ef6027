//! Seeded histories of faults, with what must hold during each fault and after it.

use std::{panic::catch_unwind, time::Duration};

use super::link::{Link, ROUTER, Random, SECOND, STRANGER, lease, mac};
use crate::floating::election::Handicaps;

/// The rate at which a switch with ARP inspection shuts a port.
const INSPECTION_RATE: usize = 15;

/// Injects a fault at a node, and checks what holds meanwhile.
type Fault = fn(&mut Link, u8);

const FAULTS: &[Fault] = &[
    crash,
    drain,
    restart,
    partition,
    lossy_link,
    deaf,
    mute,
    deaf_to_one,
    cut_from_the_nodes,
    cut_from_the_router,
    dead_router,
    stray_announcement,
    stray_bid,
    stale_service_restarts_alone,
    cannot_serve,
    nobody_can_serve,
    stale_service,
    stale_service_returns,
    stale_backends,
    crash_without_daemon,
    foreign_host,
    turmoil,
    turmoil,
];

/// Runs `MESH_SIM_SEEDS` seeds, starting at `MESH_SIM_SEED`.
#[test]
fn every_history_keeps_one_holder_that_serves() {
    let variable = |name| std::env::var(name).ok().map(|value| value.parse::<u64>().unwrap());
    let first = variable("MESH_SIM_SEED").unwrap_or(0);
    let seeds = first..first + variable("MESH_SIM_SEEDS").unwrap_or(200);

    let failed = Vec::from_iter(seeds.filter(|seed| catch_unwind(|| history(*seed)).is_err()));
    assert!(failed.is_empty(), "seeds {failed:?} fail; again: MESH_SIM_SEED=… MESH_SIM_SEEDS=1");
}

fn history(seed: u64) {
    let mut link = cluster(seed);
    link.run(3000);
    settle(&mut link);

    for _ in 0..2 {
        let nodes = Vec::from_iter(link.hosts.keys().copied());
        let candidates = [link.holder(), link.random.pick(&nodes)];
        let node = link.random.pick(&candidates);
        let fault = link.random.pick(FAULTS);
        let pause = link.random.below(1000);
        link.run(pause);

        fault(&mut link, node);

        repair(&mut link);
        let outage = link.run(4000);
        assert!(outage < 3 * SECOND, "{outage:?} after the repair");
        settle(&mut link);
    }

    assert_eq!(link.wrong, Duration::ZERO, "the wrong service has answered");
    assert!(link.peak < INSPECTION_RATE, "{} packets", link.peak);
}

fn repair(link: &mut Link) {
    link.cuts.clear();
    link.loss = 0;
    for node in Vec::from_iter(link.hosts.keys().copied()) {
        link.change(node, |host| {
            host.handicaps = Handicaps::default();
            host.lease = None;
            host.is_unmanaged = false;
            host.missed.clear();
        });
    }
}

/// One in 16 has 16 addresses on 10 nodes.
fn cluster(seed: u64) -> Link {
    let mut random = Random(seed);
    let is_large = seed.is_multiple_of(16);
    let nodes = if is_large { 10 } else { 2 + random.below(4) };
    let addresses = if is_large { 16 } else { 1 + random.below(4) as u8 };

    let mut link = Link::new([], addresses);
    if random.below(3) == 0 {
        let address = |last: u8| [0x2001, 0xdb8, 0, 0, 0, 0, 1, u16::from(last)].into();
        link.addresses = (0..addresses).map(address).collect();
    }
    link.random = random;

    for index in 0..nodes {
        let node = (1 + 19 * index + link.random.below(19)) as u8;
        link.start(node);
    }
    link
}

/// Waits for the addresses to spread, which must cost no client anything.
#[track_caller]
fn settle(link: &mut Link) {
    assert_eq!(link.run(11_000), Duration::ZERO, "spreading");
    assert_steady(link, None);
    link.assert_spread();
}

/// Checks that all are served, that nothing moves, and that each address has one holder. A node
/// that is `isolated` cannot know that it is a second one.
#[track_caller]
fn assert_steady(link: &mut Link, isolated: Option<u8>) {
    let claims = link.claims;
    let moves = link.moves;
    assert_eq!(link.run(3500), Duration::ZERO, "an outage lasts");
    assert_eq!(link.moves, moves, "the router's entry flaps");
    assert!(link.claims == claims || isolated.is_some(), "an address flaps");

    for address in &link.addresses {
        let others = link.hosts.iter().filter(|(node, _)| Some(**node) != isolated);
        let holders = others.filter(|(_, host)| host.kernel.contains(address)).count();
        assert!(holders <= 1, "{address} has {holders} holders");
    }
}

#[track_caller]
fn assert_outage(link: &mut Link, most_ms: u64) {
    let outage = link.run(6000);
    assert!(outage <= Duration::from_millis(most_ms), "an outage of {outage:?}");
}

fn others(link: &Link, node: u8) -> Vec<u8> {
    link.hosts.keys().copied().filter(|other| *other != node).collect()
}

fn cut_both_ways(link: &mut Link, node: u8, from: &[u8]) {
    link.cuts.extend(from.iter().flat_map(|other| [(node, *other), (*other, node)]));
}

/// Runs until the probes miss a node, and returns that time in milliseconds.
fn probe(link: &mut Link, node: u8) -> u64 {
    let delay = 300 + link.random.below(300);
    link.run(delay);
    link.suspect(node);
    delay
}

/// Checks the failover from a node that is gone. The probes may use another link and miss nothing.
#[track_caller]
fn assert_failover(link: &mut Link, node: u8) {
    let is_probed = link.random.below(2) == 0;
    let elapsed = if is_probed { probe(link, node) } else { 0 };
    assert_outage(link, 999 - elapsed);
}

fn crash(link: &mut Link, node: u8) {
    link.hosts.remove(&node);
    assert_failover(link, node);
    assert_steady(link, None);
    link.start(node);
}

fn drain(link: &mut Link, node: u8) {
    link.change(node, |host| host.handicaps.drained = true);
    assert_outage(link, 0);
    assert!(link.host(node).kernel.is_empty());
    assert_steady(link, None);
}

fn restart(link: &mut Link, node: u8) {
    let claims = link.claims;
    link.host(node).daemon = None;
    assert_outage(link, 0);

    link.start(node);
    assert_outage(link, 0);
    assert_eq!(link.claims, claims, "the restart has moved an address");
}

fn partition(link: &mut Link, node: u8) {
    cut_both_ways(link, node, &others(link, node));
    cut_both_ways(link, node, &[ROUTER]);
    assert_failover(link, node);
    assert_steady(link, Some(node));
}

fn lossy_link(link: &mut Link, _: u8) {
    link.loss = 1 + link.random.below(10);
    assert_outage(link, 0);
}

/// The node hears nothing on the link, while its data path works on another.
fn deaf(link: &mut Link, node: u8) {
    link.cuts.extend(others(link, node).into_iter().chain([ROUTER]).map(|from| (from, node)));
    assert_outage(link, 1200);

    // It claims the addresses as its allowance permits, and each holder defends its own.
    let outage = link.run(1500 * link.addresses.len() as u64);
    assert!(outage < SECOND / 2, "{outage:?}");
    assert_steady(link, Some(node));
}

fn mute(link: &mut Link, node: u8) {
    link.cuts.extend(others(link, node).into_iter().chain([ROUTER]).map(|to| (node, to)));
    assert_failover(link, node);
    assert_steady(link, Some(node));
}

fn deaf_to_one(link: &mut Link, node: u8) {
    let others = others(link, node);
    let deaf = link.random.pick(&others);
    link.cuts.insert((node, deaf));
    assert_outage(link, 0);
    assert_steady(link, (others.len() == 1).then_some(deaf));
}

/// The router still hears the node, which has no backend of its own.
fn cut_from_the_nodes(link: &mut Link, node: u8) {
    let held = link.host(node).kernel.clone();
    cut_both_ways(link, node, &others(link, node));
    let elapsed = probe(link, node);
    link.change(node, |host| {
        host.handicaps = Handicaps { cut_off: true, no_backend: true, ..host.handicaps };
    });

    assert_outage(link, if held.is_empty() { 0 } else { 999 - elapsed });
    assert_steady(link, Some(node));
    assert!(link.host(node).kernel.is_subset(&held), "it has claimed an address");
}

fn cut_from_the_router(link: &mut Link, node: u8) {
    let cut = link.random.pick(&[(node, ROUTER), (ROUTER, node)]);
    link.cuts.insert(cut);
    assert_outage(link, 4500);

    assert_eq!(link.run(12_000), Duration::ZERO);
    assert!(link.host(node).kernel.is_empty());
    assert_steady(link, None);
}

fn dead_router(link: &mut Link, _: u8) {
    let claims = link.claims;
    cut_both_ways(link, ROUTER, &others(link, ROUTER));
    link.run(15_000);
    assert_eq!(link.claims, claims);
}

/// A node from before a restore of the store bids for a moment.
fn stray_bid(link: &mut Link, _: u8) {
    link.host(STRANGER).lease = Some(lease(1000, 1000));
    link.start(STRANGER);
    link.run(100);
    link.hosts.remove(&STRANGER);
    assert_outage(link, 4900);
}

/// The node has a task, and only the router hears it, while the addresses go to another service.
fn stale_service_restarts_alone(link: &mut Link, node: u8) {
    cut_both_ways(link, node, &others(link, node));
    probe(link, node);
    link.change(node, |host| {
        host.handicaps.cut_off = true;
        host.is_unmanaged = true;
    });
    link.run(15_000);

    change_records_without(link, node, link.lease.service.bits() + 1);
    link.run(2000);
    link.start(node);
    assert_outage(link, 0);
}

fn stray_announcement(link: &mut Link, _: u8) {
    let is_received = link.random.below(2) == 0;
    if !is_received {
        link.cuts.insert((STRANGER, link.holder()));
    }

    let claims = link.claims;
    link.announce(STRANGER, link.addresses[0]);
    assert_outage(link, if is_received { 100 } else { 4000 });
    assert_eq!(link.claims, claims);
}

fn inability(link: &mut Link) -> Handicaps {
    let no_route = link.random.below(2) == 0;
    Handicaps { no_route, no_backend: !no_route, ..Handicaps::default() }
}

/// Even drained nodes serve better.
fn cannot_serve(link: &mut Link, node: u8) {
    let handicaps = inability(link);
    let drained = link.random.below(2) == 0;
    link.change(node, |host| host.handicaps = handicaps);
    for other in others(link, node) {
        link.change(other, |host| host.handicaps.drained = drained);
    }

    assert_outage(link, 1500);
    assert!(link.host(node).kernel.is_empty());
    assert_steady(link, None);
}

/// The only backend fails, and one node's probes notice that first.
fn nobody_can_serve(link: &mut Link, node: u8) {
    let claims = link.claims;
    link.change(node, |host| host.handicaps.no_backend = true);
    link.run(300);
    for other in others(link, node) {
        link.change(other, |host| host.handicaps.no_backend = true);
    }

    link.run(6000);
    assert_eq!(link.claims, claims);
    link.assert_spread();
}

/// Changes the records of all nodes but one.
fn change_records_without(link: &mut Link, node: u8, service: u128) {
    link.lease = lease(service, link.lease.revision.get() + 1);
    link.change(node, |host| host.is_unmanaged = true);
    for other in others(link, node) {
        link.change(other, |host| host.lease = None);
    }
}

/// The addresses go to another service while the node is cut from the managers.
fn stale_service(link: &mut Link, node: u8) {
    let wrong = link.wrong;
    change_records_without(link, node, link.lease.service.bits() + 1);

    // The news takes a beat and a reply, as records take their time to any node.
    link.run(270);
    link.wrong = wrong;
    assert!(link.host(node).kernel.is_empty());
    assert_outage(link, 729);

    link.start(node);
    assert_outage(link, 0);
    assert_steady(link, None);
    assert!(link.host(node).kernel.is_empty());
}

/// The same while it is off the link, to which it returns as a holder of all addresses.
fn stale_service_returns(link: &mut Link, node: u8) {
    partition(link, node);
    change_records_without(link, node, link.lease.service.bits() + 1);
    link.run(1500 * link.addresses.len() as u64);

    link.cuts.clear();
    assert_outage(link, 0);
    assert!(link.host(node).kernel.is_empty());
}

fn stale_backends(link: &mut Link, node: u8) {
    change_records_without(link, node, link.lease.service.bits());
    assert_eq!(link.run(10_000), Duration::ZERO);
    assert!(link.host(node).kernel.is_empty());
    assert_steady(link, None);
}

fn crash_without_daemon(link: &mut Link, node: u8) {
    link.host(node).daemon = None;
    let stopped = 1000 + link.random.below(5000);
    assert_eq!(link.run(stopped), Duration::ZERO);

    // Such a holder takes more asks, so a lone successor's allowance may cost another second.
    link.hosts.remove(&node);
    let most = if link.hosts.len() == 1 { 2500 } else { 999 };
    let elapsed = probe(link, node);
    assert_outage(link, most - elapsed);
    link.start(node);
}

fn foreign_host(link: &mut Link, _: u8) {
    let address = link.addresses[0];
    link.host(STRANGER).kernel.insert(address);
    link.announce(STRANGER, address);
    link.run(13_000);

    assert_eq!(link.hosts.values().filter(|host| host.kernel.contains(&address)).count(), 1);
    assert_eq!(link.foreign(), vec![mac(STRANGER); link.hosts.len() - 1]);
    link.hosts.remove(&STRANGER);
    assert_outage(link, 3000);
}

/// Faults overlap, and strike during elections. Only the recovery and the election's own rate can
/// be promised: a kernel answers all asks of several deaf nodes.
fn turmoil(link: &mut Link, _: u8) {
    link.counts_answers = false;
    let nodes = Vec::from_iter(link.hosts.keys().copied());
    for _ in 0..20 {
        let node = link.random.pick(&nodes);
        let other = link.random.pick(&nodes);
        let handicaps = inability(link);
        match link.random.below(8) {
            0 => link.loss = link.random.below(40),
            1 => link.cuts.extend([(node, other)]),
            2 => link.cuts.extend(nodes.iter().map(|from| (*from, node))),
            3 => link.cuts.extend([(node, ROUTER)]),
            4 => link.cuts.clear(),
            5 => link.change(node, |host| host.handicaps = handicaps),
            6 => link.suspect(node),
            _ => change_records_without(link, node, link.lease.service.bits()),
        }
        let pause = link.random.below(800);
        link.run(pause);
    }

    repair(link);
    link.run(5000);
    link.counts_answers = true;
}

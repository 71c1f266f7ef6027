//! Tests the election on a simulated link.

mod histories;
mod link;
mod loss;
mod partitions;
mod stalls;

use std::{collections::BTreeSet, time::Duration};

use mesh_net_types::{ClusterId, NodeNumber};
use proptest::{prelude::*, test_runner::RngSeed};

use self::link::{Link, NEWCOMER, ROUTER, STRANGER, address, lease, site};
use super::{Site, election::*};

const CLUSTER: ClusterId = ClusterId::from_bits(7);

fn nodes() -> impl Strategy<Value = BTreeSet<u8>> {
    prop::collection::btree_set(1_u8..100, 3..7)
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::with_cases(10)
    })]

    #[test]
    fn addresses_spread_and_survive_a_crash(nodes in nodes(), count in 1_u8..9, ms in 0_u64..2000) {
        let mut link = Link::new(nodes, count);
        link.run(2000);
        prop_assert_eq!(link.run(20_000 + ms), Duration::ZERO);
        link.assert_spread();
        let (dead, claims) = (link.holder(), link.claims);
        link.run(5000);
        prop_assert_eq!(link.claims, claims, "a spread cluster moves nothing");
        link.hosts.remove(&dead);
        let outage = link.run(10_000);
        prop_assert!(outage < Duration::from_millis(800), "{outage:?}");
        link.start(dead);
        prop_assert_eq!(link.run(20_000), Duration::ZERO);
        link.assert_spread();
    }

    #[test]
    fn a_drain_loses_nothing_and_a_restart_moves_nothing(nodes in nodes(), count in 1_u8..9) {
        let mut link = Link::new(nodes, count);
        link.run(20_000);
        link.loss = 3;
        let (holder, claims) = (link.holder(), link.claims);
        link.host(holder).daemon = None;
        let mut outage = link.run(10_000);
        link.start(holder);
        outage += link.run(15_000);
        prop_assert_eq!(link.claims, claims);
        link.loss = 0;
        link.change(holder, |host| host.handicaps.drained = true);
        outage += link.run(4000);
        prop_assert_eq!((outage, link.host(holder).kernel.len()), (Duration::ZERO, 0));
    }

    #[test]
    fn a_healed_partition_leaves_one_holder(nodes in nodes(), count in 1_u8..9) {
        let mut link = Link::new(nodes, count);
        link.run(20_000);
        let holder = link.holder();
        link.cuts.extend((ROUTER..100).flat_map(|other| [(holder, other), (other, holder)]));
        link.run(5000);
        link.cuts.clear();
        prop_assert_eq!(link.run(20_000), Duration::ZERO);
        link.assert_spread();
    }

    #[test]
    fn no_frame_panics(kind in 0_usize..3, rest in prop::collection::vec(any::<u8>(), 0..90)) {
        let ethertype = [frames::ARP, frames::IPV6, frames::BID][kind].to_be_bytes();
        let start = [&[0; 12][..], &ethertype, &CLUSTER.bits().to_be_bytes()].concat();
        let _ = frames::decode(CLUSTER, &[start, rest].concat());
    }
}

#[test]
fn a_foreign_host_keeps_its_address_and_is_named() {
    let mut link = Link::new([1, 2], 1);
    link.host(9).kernel.insert(address(200));
    link.run(6000);
    assert_eq!((link.claims, link.foreign()), (0, vec![site(9).mac; 2]));
    link.host(9).kernel.clear();
    link.run(6000);
    assert_eq!((link.claims, link.foreign()), (1, vec![]));
    link.host(9).kernel.insert(address(200));
    link.run(12_000);
    assert_eq!((link.claims, link.foreign()), (1, vec![site(9).mac; 2]));
}

#[test]
fn a_drained_node_holds_an_address_only_as_the_last_resort() {
    let mut link = Link::new([1, 2], 1);
    link.change(1, |host| host.handicaps.drained = true);
    link.run(3000);
    assert_eq!(link.holder(), 2);
    link.hosts.remove(&2);
    link.run(1000);
    assert_eq!(link.holder(), 1);
}

#[test]
fn a_node_that_nobody_hears_leaves_an_outgoing_address_to_the_other() {
    for (mute, sound) in [(1, 2), (2, 1)] {
        let mut link = Link::new([1, 2], 1);
        for node in [1, 2] {
            link.change(node, |host| host.is_sticky = true);
        }
        link.run(20_000);

        // The probes take longer than the election.
        link.cuts.insert((mute, sound));
        link.run(1000);
        link.suspect(mute);
        link.change(mute, |host| host.handicaps.cut_off = true);
        link.run(4000);

        let moves = link.moves;
        link.run(20_000);
        assert_eq!((link.holder(), link.moves), (sound, moves));
        assert!(link.host(mute).kernel.is_empty());
    }
}

#[test]
fn an_obstructed_node_yields_except_to_a_drained_one() {
    let mut link = Link::new([1, 2], 4);
    link.run(20_000);

    let mut held_after = |node, edit: fn(&mut link::Host)| {
        link.change(node, edit);
        assert_eq!(link.run(4000), Duration::ZERO);
        link.host(1).kernel.len()
    };
    assert_eq!(held_after(1, |host| host.is_obstructed = true), 0);
    assert_eq!(held_after(2, |host| host.is_obstructed = true), 2);
    assert_eq!(held_after(2, |host| host.is_obstructed = false), 0);
    assert_eq!(held_after(2, |host| host.handicaps.drained = true), 4);
}

#[test]
fn an_election_among_many_nodes_takes_few_broadcasts() {
    let mut link = Link::new(1..=190, 1);
    link.run(6000);
    link.hosts.remove(&link.holder());
    link.broadcasts = 0;
    link.suspect(link.holder());
    assert!(link.run(2000) < Duration::from_millis(500));
    assert!(link.claims == 2 && link.broadcasts < 200, "{} {}", link.claims, link.broadcasts);
}

#[test]
fn the_bid_of_another_cluster_is_ignored() {
    let bid = Bid {
        node: NodeNumber::MIN,
        cost: Cost {
            handicaps: Handicaps { alone: true, ..Handicaps::default() },
            standing: Standing::Sound,
            load: 200,
        },
        lease: lease(3, 4),
        role: Role::Leaver,
    };
    let target = "2001:db8::1".parse().unwrap();
    let frame = frames::encode(CLUSTER, &site(1), target, Message::Bid(bid));
    assert_eq!(frames::decode(CLUSTER, &frame), Some((target, site(1).mac, Received::Bid(bid))));
    assert_eq!(frames::decode(ClusterId::from_bits(8), &frame), None);
}

/// Nodes of the last release share the link, so these bytes must not change.
#[test]
fn a_bid_has_its_released_form_and_counts_only_whole() {
    let handicaps = Handicaps { drained: true, ..Handicaps::default() };
    let cost = Cost { handicaps, standing: Standing::Outnumbered, load: 200 };
    let role = Role::Relay(site(9).mac);
    let bid = Bid { node: NodeNumber::new(5).unwrap(), cost, role, lease: lease(3, 4) };
    let frame = frames::encode(CLUSTER, &site(1), address(200), Message::Bid(bid));

    let fields: [&[u8]; 8] = [
        &7_u128.to_be_bytes(),
        &0xffff_c000_02c8_u128.to_be_bytes(),
        &5_u64.to_be_bytes(),
        &[0, 200, 1, 4],
        &site(9).mac.0,
        &3_u128.to_be_bytes(),
        &4_u64.to_be_bytes(),
        &[2],
    ];
    assert_eq!(frame[14..], fields.concat());

    assert_eq!(
        frames::decode(CLUSTER, &frame),
        Some((address(200), site(1).mac, Received::Bid(bid)))
    );
    assert_eq!(frames::decode(CLUSTER, &frame[..frame.len() - 1]), None);
}

#[test]
fn a_bid_for_another_service_counts_and_is_named_while_no_manager_answers() {
    let mut link = Link::new([1], 1);
    link.run(3000);
    link.change(1, |host| host.is_unmanaged = true);
    link.host(9).lease = Some(lease(2, 1000));
    link.start(9);
    link.run(100);
    link.hosts.remove(&9);
    link.run(10_000);

    assert!(link.host(1).kernel.is_empty());
    let election = link.hosts[&1].daemon.as_ref().unwrap();
    assert_eq!(Vec::from_iter(election.disputed(link.now)), [(address(200), site(9).mac)]);

    link.change(1, |host| host.is_unmanaged = false);
    assert!(link.run(3000) < Duration::from_secs(1));
}

#[test]
fn a_move_that_only_a_newcomer_has_bid_is_not_forgotten() {
    let mut link = Link::new([1], 1);
    link.run(3000);
    link.change(1, |host| host.is_unmanaged = true);

    link.host(NEWCOMER).lease = Some(lease(2, 1000));
    link.start(NEWCOMER);
    link.run(100);
    link.hosts.remove(&NEWCOMER);

    link.run(10_000);
    assert!(link.host(1).kernel.is_empty());
}

#[test]
fn a_removed_nodes_bid_is_forgotten_without_a_quorum() {
    let mut link = Link::new([1, 2, 3], 2);
    link.run(15_000);
    (1..=3).for_each(|node| link.change(node, |host| host.is_unmanaged = true));

    link.host(STRANGER).lease = Some(lease(2, 1000));
    link.start(STRANGER);
    link.run(100);
    link.hosts.remove(&STRANGER);

    let outage = link.run(20_000);
    assert!(outage < Duration::from_secs(4), "{outage:?}");
}

#[test]
fn a_node_without_managers_learns_that_a_lease_has_ended() {
    let mut link = Link::new([1, 2], 2);
    link.run(15_000);
    link.change(1, |host| host.is_unmanaged = true);

    link.end_leases(2, lease(1, 2).revision);
    link.run(10_000);
    assert!(link.host(1).kernel.is_empty());
}

#[test]
fn a_holder_that_reaches_no_node_no_manager_and_no_task_lets_go() {
    for (is_unmanaged, no_backend) in [(true, true), (true, false), (false, true)] {
        let mut link = Link::new([1, 2], 2);
        link.run(15_000);

        link.cuts.extend([(1, 2), (2, 1)]);
        link.change(1, |host| {
            host.is_unmanaged = is_unmanaged;
            host.handicaps = Handicaps { cut_off: true, no_backend, ..host.handicaps };
        });
        link.run(1000);
        assert_eq!(link.host(1).kernel.is_empty(), is_unmanaged && no_backend);
    }
}

#[test]
fn a_deaf_node_with_the_only_task_displaces_no_holder() {
    let mut link = Link::new([1, 2, 3], 1);
    link.run(3000);
    link.cuts.extend([(ROUTER, 1), (2, 1), (3, 1)]);
    for node in [2, 3] {
        link.change(node, |host| host.handicaps.no_backend = true);
    }

    link.run(6000);
    assert_eq!(link.hosts[&2].kernel.len() + link.hosts[&3].kernel.len(), 1);
}

/// The longest outage after a crash of a node that holds its share of 16 addresses, or all of them.
fn slowest_failover(nodes: u8, holds_all: bool, is_ipv6: bool) -> Duration {
    let failover = |phase: u64| {
        let mut link = Link::new([], 16);
        link.random.0 = phase;
        if is_ipv6 {
            link.addresses =
                (0..16).map(|last| [0x2001, 0xdb8, 0, 0, 0, 0, 1, last].into()).collect();
        }
        for node in 1..=nodes {
            link.host(node).handicaps.drained = holds_all && node > 1;
            link.start(node);
        }
        link.run(25_000 + 130 * phase);

        link.hosts.remove(&1);
        let unnoticed = link.run(450);
        link.suspect(1);
        let outage = unnoticed + link.run(5000);

        assert!(link.peak < 15, "{} packets", link.peak);
        outage
    };
    (0..8).map(failover).max().unwrap()
}

#[test]
fn sixteen_addresses_fail_over_within_a_second() {
    let clusters = [(10, true, false), (3, false, false), (2, false, false), (2, true, true)];
    let outages =
        clusters.map(|(nodes, holds_all, is_ipv6)| slowest_failover(nodes, holds_all, is_ipv6));
    assert!(outages.iter().all(|outage| outage.as_millis() < 1000), "{outages:?}");
}

/// Below 15 packets a second, the last of 16 announcements follows the first by over a second.
#[test]
fn one_survivor_takes_sixteen_addresses_in_two_turns() {
    let outage = slowest_failover(2, true, false);
    assert!(outage.as_millis() < 2300, "{outage:?}");
}

#[test]
fn the_only_node_on_a_link_repeats_its_announcement() {
    let mut link = Link::new([1], 1);
    link.run(10_000);
    link.router.clear();
    assert!(link.run(5000) < Duration::from_secs(4));
}

#[test]
fn a_busy_holder_gives_way_to_a_foreign_host() {
    let mut link = Link::new([1], 16);
    link.run(30_000);
    link.host(9).kernel.insert(address(200));
    link.run(13_000);
    assert_eq!(link.host(1).kernel.len(), 15);
}

#[test]
fn links_share_the_allowance() {
    let on_two_links = (0..16).map(|index| {
        let site = Site { link: u32::from(index % 2), ..site(1) };
        (
            address(200 + index),
            Candidacy {
                site,
                lease: lease(1, 1),
                route: DefaultRoute::Elsewhere,
                is_obstructed: false,
            },
        )
    });
    let mut election = Election::new(NodeNumber::MIN);
    election.set_revision(lease(1, 1).revision, true);
    election.set_sites(Duration::ZERO, &on_two_links.collect(), |_, _| false);

    let sent = (0..100).flat_map(|step| election.tick(Duration::from_millis(10 * step)));
    assert_eq!(sent.filter(|(_, message)| !matches!(message, Message::Bid(_))).count(), 12);
}

//! Standbys on lossy or dead links, whose claims would end an outgoing address's connections.

use std::time::Duration;

use super::link::{Link, ROUTER, SECOND, STRANGER, Stall, address};
use crate::floating::silent_link::Symptom;

/// A link on which one of `nodes` holds an outgoing address, and one of its standbys.
fn settled(seed: u64, nodes: u8) -> (Link, u8) {
    settle(Link::new([], 1), seed, nodes)
}

/// The same without a router to ask.
fn routerless(seed: u64, nodes: u8) -> (Link, u8) {
    let mut link = Link::new([], 1);
    link.routes_elsewhere = true;

    settle(link, seed, nodes)
}

fn settle(mut link: Link, seed: u64, nodes: u8) -> (Link, u8) {
    link.random.0 = seed;
    for node in 1..=nodes {
        link.host(node).is_sticky = true;
        link.start(node);
    }

    let phase = link.random.below(3000);
    link.run(12_000 + phase);

    let standby = link.holder() % nodes + 1;
    (link, standby)
}

/// Lets a standby lose frames for 20 s. Its probes of the holder fail now and then too.
fn run_with_loss(link: &mut Link, standby: u8, percent: u64) {
    let holder = link.holder();
    link.lossy = Some(standby);
    link.loss = percent;

    for _ in 0..4 {
        link.run(400);
        link.suspect_at(standby, holder);
        link.run(1000);

        link.change(standby, |host| host.missed.clear());
        link.run(3600);
    }
}

/// Crashes the holder, and returns the outage.
fn crash(link: &mut Link) -> Duration {
    let holder = link.holder();
    link.hosts.remove(&holder);

    link.run(15_000)
}

#[test]
fn a_lossy_standby_takes_no_outgoing_address() {
    for nodes in [2, 3, 5] {
        for percent in [20, 40, 60, 80, 95] {
            for seed in 0..3 {
                let (mut link, standby) = settled(seed, nodes);
                let claims = link.claims;

                run_with_loss(&mut link, standby, percent);
                assert_eq!(link.claims, claims, "{nodes} nodes, {percent} % loss, seed {seed}");
            }
        }
    }
}

/// With these seeds, three of the router's answers arrive in a row, and no usual bid of the holder.
/// The first needs the holder's faster bids, and the second the copies of the standby's own.
#[test]
fn a_lossy_standby_whose_router_happens_to_answer_takes_no_outgoing_address() {
    for seed in [2528, 1303] {
        let (mut link, standby) = settled(seed, 2);
        let claims = link.claims;

        run_with_loss(&mut link, standby, 60);
        assert_eq!(link.claims, claims, "seed {seed}");
    }
}

/// A link on which node 1 holds so many outgoing addresses that it cannot bid faster for them.
fn crowded(seed: u64) -> Link {
    let mut link = Link::new([], 20);
    link.random.0 = seed;

    link.host(1).is_sticky = true;
    link.start(1);
    link.run(6000);

    link.host(2).is_sticky = true;
    link.start(2);
    let phase = link.random.below(3000);
    link.run(3000 + phase);

    link
}

/// With these seeds, the router's answers arrive, and all bids for one of the addresses are lost.
#[test]
fn a_lossy_standby_takes_no_address_from_a_holder_that_bids_for_others() {
    for seed in [93, 160] {
        let mut link = crowded(seed);
        let claims = link.claims;

        run_with_loss(&mut link, 2, 50);
        assert_eq!(link.claims, claims, "seed {seed}");
    }
}

#[test]
fn a_standby_claims_the_one_address_that_a_live_holder_has_dropped() {
    let mut link = crowded(0);

    let dropped = link.addresses.pop().unwrap();
    link.change(1, |_| {});
    link.addresses.push(dropped);

    let outage = link.run(10_000);
    assert!(outage < 3 * SECOND, "{outage:?}");
    assert_eq!(link.hosts[&2].kernel, [dropped].into());
}

#[test]
fn a_lossy_standby_takes_no_outgoing_address_from_a_holder_without_its_daemon() {
    for seed in 0..6 {
        let (mut link, standby) = settled(seed, 2);
        let claims = link.claims;
        link.host(link.holder()).daemon = None;
        link.run(5000);

        run_with_loss(&mut link, standby, 40);
        assert_eq!(link.claims, claims, "seed {seed}");
    }
}

#[test]
fn a_standby_whose_link_fails_for_a_while_takes_no_outgoing_address() {
    for (seed, ms) in (0..).zip([500, 800, 1200, 2000, 3000, 6000, 90_000]) {
        let (mut link, standby) = settled(seed, 3);
        let claims = link.claims;
        link.lossy = Some(standby);

        link.loss = 100;
        link.run(ms);
        link.loss = 0;
        link.run(10_000);

        assert_eq!(link.claims, claims, "after {ms} ms");
    }
}

#[test]
fn a_lossy_standby_does_not_delay_a_sound_one() {
    for seed in 0..10 {
        let (mut link, standby) = settled(seed, 3);
        run_with_loss(&mut link, standby, 40);

        let outage = crash(&mut link);
        assert!(outage < SECOND, "seed {seed}: {outage:?}");
        assert_ne!(link.holder(), standby, "seed {seed}");
    }
}

/// Now and then the holder's last sign is its kernel's answer, which doubles the standby's wait.
#[test]
fn the_only_standby_replaces_a_crashed_holder_although_it_is_lossy() {
    let outage = |seed| {
        let (mut link, standby) = settled(seed, 2);
        run_with_loss(&mut link, standby, 20);

        crash(&mut link)
    };

    let mut outages = Vec::from_iter((0..10).map(outage));
    outages.sort();
    assert!(outages[8] < 8 * SECOND && outages[9] < 14 * SECOND, "{outages:?}");
}

#[test]
fn a_standby_is_fast_again_a_minute_after_its_losses() {
    let (mut link, standby) = settled(0, 2);
    run_with_loss(&mut link, standby, 40);

    link.loss = 0;
    link.run(63_000);

    let outage = crash(&mut link);
    assert!(outage < SECOND, "{outage:?}");
}

/// The partners of such an address are on the link itself.
#[test]
fn a_router_that_answers_nobody_does_not_prevent_a_failover() {
    let (mut link, standby) = settled(0, 2);
    let holder = link.holder();
    link.cuts.extend([(ROUTER, holder), (ROUTER, standby)]);
    link.run(20_000);

    let holder = link.hosts.iter().find(|(_, host)| !host.kernel.is_empty());
    let holder = *holder.unwrap().0;
    link.hosts.remove(&holder);
    link.run(4000);

    assert!(link.hosts.values().all(|host| host.kernel.len() == 1));
}

#[test]
fn without_a_router_a_claim_from_a_dead_link_gives_way_after_the_repair() {
    for (seed, nodes) in (0..12).zip([2, 3].into_iter().cycle()) {
        let (mut link, standby) = settled(seed, nodes);
        let holder = link.holder();
        for node in 1..=nodes {
            link.change(node, |host| host.handicaps.no_route = true);
        }
        link.run(1000);

        let moves = link.moves;
        link.lossy = Some(standby);
        link.loss = 100;
        link.run(if nodes == 2 { 8000 } else { 25_000 });
        assert_eq!(link.hosts[&standby].kernel.len(), 1, "seed {seed}: there is no claim");

        link.loss = 0;
        link.run(10_000);
        assert!(link.hosts[&standby].kernel.is_empty(), "seed {seed}");
        assert_eq!((link.holder(), link.moves), (holder, moves), "seed {seed}");
    }
}

#[test]
fn a_standby_claims_although_the_router_has_failed_with_the_holder() {
    let (mut link, _) = settled(0, 3);
    link.cuts.extend((1..=3).map(|node| (ROUTER, node)));
    link.hosts.remove(&link.holder());

    link.run(25_000);
    assert_eq!(link.hosts.values().map(|host| host.kernel.len()).sum::<usize>(), 1);
}

#[test]
fn the_last_node_claims_once_the_router_is_back() {
    let (mut link, standby) = settled(0, 2);
    link.cuts.insert((ROUTER, standby));
    link.hosts.remove(&link.holder());
    link.run(30_000);
    assert_eq!(link.held_back(), [(standby, None)]);

    link.cuts.clear();
    let outage = link.run(15_000);
    assert!(outage < 6 * SECOND, "{outage:?}");
}

#[test]
fn a_routers_outage_moves_no_outgoing_address() {
    for (seed, nodes) in (0..20).zip([2, 3].into_iter().cycle()) {
        let (mut link, _) = settled(seed, nodes);
        let claims = link.claims;

        link.cuts.extend((1..=nodes).map(|node| (ROUTER, node)));
        link.run(3000 + 330 * seed);
        link.cuts.clear();
        link.run(10_000);
        assert_eq!(link.claims, claims, "seed {seed}");

        let outage = crash(&mut link);
        assert!(outage < SECOND, "seed {seed}: the next failover takes {outage:?}");
    }
}

/// The holder is alone whenever two of the standby's frames are lost.
#[test]
fn the_only_standby_takes_no_address_from_a_holder_that_misses_its_frames() {
    for seed in 0..4 {
        let (mut link, standby) = settled(seed, 2);
        let claims = link.claims;

        link.cuts.insert((standby, link.holder()));
        link.run(900);
        link.cuts.clear();
        link.run(3000);

        assert_eq!(link.claims, claims, "seed {seed}");
    }
}

#[test]
fn without_a_router_a_lossy_standby_takes_no_outgoing_address() {
    for (seed, nodes) in (0..24).zip([2, 3].into_iter().cycle()) {
        let (mut link, standby) = routerless(seed, nodes);
        let claims = link.claims;

        run_with_loss(&mut link, standby, 60);
        assert_eq!(link.claims, claims, "seed {seed}");
    }
}

/// A third node is a witness by its silence. With two nodes, only the holder's bids can help.
#[test]
fn without_a_router_a_nearly_dead_link_causes_no_claim() {
    for (seed, nodes) in (0..12).zip([2, 2, 3].into_iter().cycle()) {
        let (mut link, standby) = routerless(seed, nodes);
        let claims = link.claims;

        run_with_loss(&mut link, standby, 95);
        assert_eq!(link.claims, claims, "seed {seed}, {nodes} nodes");
    }
}

/// The holder still hears a third node, so only the standby's own frames show it the loss.
#[test]
fn without_a_router_a_standby_that_hears_nobody_makes_the_holder_hurry() {
    let (mut link, _) = routerless(0, 4);
    link.host(5).is_sticky = true;
    link.start(5);
    link.run(2000);

    link.cuts.extend((1..=4).map(|node| (node, 5)));
    link.run(6000);

    let rate = broadcast_rate(&mut link);
    assert!((100..160).contains(&rate), "{rate} frames a second");
}

#[test]
fn the_frames_for_a_deaf_standby_do_not_grow_with_the_holders_or_the_addresses() {
    let mut link = Link::new(1..=6, 12);
    link.routes_elsewhere = true;
    for node in 1..=6 {
        link.change(node, |_| {});
    }
    link.run(30_000);
    link.assert_spread();

    for node in 1..=6 {
        link.change(node, |host| host.is_sticky = true);
    }
    link.cuts.extend((1..=5).map(|node| (node, 6)));
    link.run(4000);

    // The usual bids, the relays and the standby's asks come on top of the faster bids.
    let rate = broadcast_rate(&mut link);
    assert!(rate < 500, "{rate} frames a second");
}

/// Only the addresses that the holder has share its faster bids.
#[test]
fn a_lone_holder_hurries_as_much_beside_addresses_that_it_does_not_hold() {
    let mut link = Link::new([], 2);
    link.routes_elsewhere = true;
    link.host(STRANGER).kernel = [link.addresses[1]].into();
    let (mut link, standby) = settle(link, 0, 2);

    link.hosts.remove(&standby);
    let rate = broadcast_rate(&mut link);
    assert!((90..120).contains(&rate), "{rate} frames a second");
}

/// These share the holder's faster bids, so each address alone gets too few of them.
#[test]
fn without_a_router_a_nearly_dead_link_causes_no_claim_of_many_addresses() {
    let mut link = Link::new([], 16);
    link.routes_elsewhere = true;
    let (mut link, standby) = settle(link, 0, 2);
    let claims = link.claims;

    run_with_loss(&mut link, standby, 95);
    assert_eq!(link.claims, claims);
}

/// With these seeds, all of the standby's usual frames are lost for its whole wait.
#[test]
fn without_a_router_a_standby_shows_itself_to_a_holder_that_misses_it() {
    for seed in [93, 122] {
        let (mut link, standby) = routerless(seed, 2);
        let claims = link.claims;

        run_with_loss(&mut link, standby, 90);
        assert_eq!(link.claims, claims, "seed {seed}");
    }
}

#[test]
fn without_a_router_the_last_node_claims_after_two_others_have_crashed() {
    let (mut link, standby) = routerless(0, 3);
    link.hosts.retain(|node, _| *node == standby);

    let outage = link.run(25_000);
    assert!(outage < 21 * SECOND, "{outage:?}");
}

/// Runs for 10 s, and returns the broadcasts in a second.
fn broadcast_rate(link: &mut Link) -> usize {
    let before = link.broadcasts;
    link.run(10_000);

    (link.broadcasts - before) / 10
}

#[test]
fn a_lone_holder_hurries_only_without_a_router_and_for_a_while() {
    for ((mut link, standby), expected) in [(routerless(0, 2), 90..110), (settled(0, 2), 5..8)] {
        link.hosts.remove(&standby);
        let rate = broadcast_rate(&mut link);
        assert!(expected.contains(&rate), "{rate} frames a second at first");

        link.run(10_000);
        let rate = broadcast_rate(&mut link);
        assert!(rate < 8, "{rate} frames a second later");
    }
}

/// The holder still hears the standby, so only that one's bids show the loss.
#[test]
fn without_a_router_a_standby_that_receives_little_causes_no_claim() {
    for seed in 0..6 {
        let (mut link, standby) = routerless(seed, 2);
        let claims = link.claims;
        link.is_loss_inbound = true;

        run_with_loss(&mut link, standby, 95);
        assert_eq!(link.claims, claims, "seed {seed}");
    }
}

#[test]
fn without_a_router_a_standby_that_keeps_stalling_relieves_a_drained_holder() {
    let (mut link, standby) = routerless(0, 2);
    link.host(standby).stall = Some(Stall::AfterTick(SECOND / 2));
    link.change(link.holder(), |host| host.handicaps.drained = true);

    link.run(30_000);
    assert_eq!(link.holder(), standby);
}

#[test]
fn without_a_router_a_standby_is_fast_if_another_seconds_it() {
    for (seed, nodes) in (0..12).zip([2, 3, 6].into_iter().cycle()) {
        let (mut link, _) = routerless(seed, nodes);
        let limit = if nodes == 2 { 4 * SECOND } else { SECOND };

        let outage = crash(&mut link);
        assert!(outage < limit, "seed {seed}, {nodes} nodes: {outage:?}");
    }
}

/// Gives all nodes records that name the holder.
fn record(link: &mut Link, holder: Option<u8>) {
    for node in Vec::from_iter(link.hosts.keys().copied()) {
        link.change(node, |host| host.recorded = holder);
    }
}

/// Here the nodes reach each other and the managers by another link.
#[test]
fn without_a_router_a_dead_link_leaves_the_address_to_a_holder_that_is_alive() {
    for (seed, nodes) in (0..4).zip([2, 3].into_iter().cycle()) {
        let (mut link, standby) = routerless(seed, nodes);
        let holder = link.holder();
        let claims = link.claims;
        record(&mut link, Some(holder));

        link.lossy = Some(standby);
        link.loss = 100;
        link.run(30_000);
        assert_eq!(link.held_back(), [(standby, Some(holder))], "seed {seed}");

        // A short gap in the session leaves the standby's whole wait.
        link.change(standby, |host| host.is_unmanaged = true);
        link.run(2000);
        link.change(standby, |host| host.is_unmanaged = false);

        link.start(standby);
        link.run(30_000);
        link.loss = 0;
        link.run(10_000);

        assert_eq!(link.claims, claims, "seed {seed}");
        assert_eq!(link.held_back(), [], "seed {seed}");
    }
}

#[test]
fn a_claim_on_a_link_that_seemed_dead_is_reported() {
    for (was_dead, symptom) in [(true, Some(Symptom::MissedHolder)), (false, None)] {
        let (mut link, standby) = routerless(0, 2);
        let holder = link.holder();
        record(&mut link, Some(holder));

        link.lossy = Some(standby);
        link.loss = 100;
        link.run(10_000);
        link.loss = if was_dead { 100 } else { 0 };
        link.run(1000);

        link.hosts.remove(&holder);
        link.suspect(holder);
        link.run(10_000);
        assert_eq!(link.link_symptoms(standby), [symptom]);
    }
}

/// The standby restarts on its dead link, and the holder crashes before it has been held back.
#[test]
fn a_claim_just_after_a_restart_is_reported_until_the_link_works() {
    let (mut link, standby) = routerless(0, 2);
    let holder = link.holder();
    record(&mut link, Some(holder));

    link.loss = 100;
    link.start(standby);
    link.run(1000);

    link.hosts.remove(&holder);
    link.suspect(holder);
    link.run(5000);
    assert_eq!(link.link_symptoms(standby), [Some(Symptom::MissedHolder)]);

    record(&mut link, None);
    link.start(standby);
    link.run(2000);
    assert_eq!(link.link_symptoms(standby), [Some(Symptom::MissedHolder)], "after a restart");

    link.loss = 0;
    link.announce(STRANGER, address(STRANGER));
    link.run(100);
    assert_eq!(link.link_symptoms(standby), [Some(Symptom::MissedHolder)], "after a stray frame");

    link.start(holder);
    link.run(100);
    link.hosts.remove(&holder);
    link.run(5000);
    assert_eq!(link.link_symptoms(standby), [None], "after another node's bid");
}

#[test]
fn a_restart_on_a_sound_link_causes_no_report_of_a_later_claim() {
    let (mut link, standby) = routerless(0, 2);
    let holder = link.holder();
    record(&mut link, Some(holder));

    link.start(standby);
    link.run(1000);

    link.hosts.remove(&holder);
    link.run(300);
    link.suspect(holder);
    link.run(5000);
    assert_eq!(link.link_symptoms(standby), [None]);
}

#[test]
fn a_holder_that_misses_another_holder_does_not_blame_its_own_link() {
    let mut link = Link::new([1, 2], 2);
    link.routes_elsewhere = true;
    link.run(15_000);
    link.assert_spread();

    for (node, other) in [(1, 2), (2, 1)] {
        link.change(node, |host| host.is_sticky = true);
        link.change(node, |host| host.recorded = Some(other));
    }
    link.loss = 100;
    link.run(10_000);

    assert_eq!(link.held_back().len(), 2);
    assert_eq!(link.link_symptoms(1), [None]);
}

#[test]
fn without_a_router_the_last_node_claims_once_the_holder_may_be_gone() {
    let signs: [fn(&mut Link, u8, u8); 3] = [
        |link, _, holder| link.suspect(holder),
        |link, _, _| record(link, None),
        |link, standby, _| link.change(standby, |host| host.is_unmanaged = true),
    ];

    for (seed, show) in (0..).zip(signs) {
        let (mut link, standby) = routerless(seed, 2);
        let holder = link.holder();
        record(&mut link, Some(holder));

        link.hosts.remove(&holder);
        link.run(300);
        show(&mut link, standby, holder);

        let outage = link.run(10_000);
        assert!(outage < 4 * SECOND, "sign {seed}: {outage:?}");
    }
}

/// The records name such a holder for as long as it answers probes.
#[test]
fn without_a_router_an_address_is_claimed_that_a_holder_without_its_daemon_has_lost() {
    let (mut link, _) = routerless(0, 2);
    let holder = link.holder();
    record(&mut link, Some(holder));

    link.host(holder).daemon = None;
    link.run(10_000);
    assert_eq!(link.held_back(), []);

    link.host(holder).kernel.clear();
    let outage = link.run(15_000);
    assert!(outage < 8 * SECOND, "{outage:?}");
}

/// The allowance of ARP packets delays some claims until the standbys have stopped bidding.
#[test]
fn without_a_router_one_agreement_serves_all_addresses_of_a_holder() {
    let mut link = Link::new([], 16);
    link.routes_elsewhere = true;
    link.host(1).is_sticky = true;
    link.start(1);
    link.run(10_000);

    for (node, is_drained) in [(2, false), (3, true)] {
        link.host(node).is_sticky = true;
        link.host(node).handicaps.drained = is_drained;
        link.start(node);
    }
    link.run(15_000);
    assert_eq!(link.hosts[&1].kernel.len(), 16);

    let outage = crash(&mut link);
    assert!(outage < 3 * SECOND, "{outage:?}");
}

#[test]
fn a_daemon_that_restarts_on_a_dead_link_takes_no_outgoing_address() {
    let (mut link, standby) = settled(0, 3);
    let holder = link.holder();
    let claims = link.claims;
    record(&mut link, Some(holder));

    link.lossy = Some(standby);
    link.loss = 100;
    link.host(standby).is_unmanaged = true;
    link.start(standby);
    link.run(30_000);

    link.loss = 0;
    link.run(10_000);
    assert_eq!(link.claims, claims);
}

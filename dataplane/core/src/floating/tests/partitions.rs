//! Partitions between the nodes, in which the router hears the holders of both sides.

use std::time::Duration;

use super::link::{Link, SECOND, STRANGER};

const NODES: [u8; 5] = [1, 2, 3, 4, 5];

/// A link with four outgoing addresses, which have holders.
fn settled(seed: u64) -> Link {
    settled_with(seed, 4, true)
}

fn settled_with(seed: u64, addresses: u8, is_outgoing: bool) -> Link {
    let mut link = Link::new([], addresses);
    link.random.0 = seed;
    for node in NODES {
        link.host(node).is_sticky = is_outgoing;
        link.start(node);
    }

    let phase = link.random.below(3000);
    link.run(15_000 + phase);
    link
}

/// Parts `side` from the other nodes. Their probes notice that first, and then the `unmanaged`
/// nodes that they have no quorum. Calls `run` for the time in between.
fn part(link: &mut Link, side: &[u8], unmanaged: &[u8], mut run: impl FnMut(&mut Link, u64)) {
    for &node in side {
        for other in NODES.into_iter().filter(|other| !side.contains(other)) {
            link.cuts.extend([(node, other), (other, node)]);
        }
    }
    run(link, 500);

    for (missed, prober) in link.cuts.clone() {
        link.suspect_at(prober, missed);
    }
    if let [lone] = side {
        link.change(*lone, |host| host.handicaps.cut_off = true);
    }
    run(link, 1500);

    for &node in unmanaged {
        link.change(node, |host| host.is_unmanaged = true);
    }
}

/// Ends the partition. The probes notice that at once, before the holders hear each other.
fn repair(link: &mut Link) {
    link.cuts.clear();
    for node in NODES {
        link.change(node, |host| {
            host.is_unmanaged = false;
            host.handicaps.cut_off = false;
            host.missed.clear();
        });
    }
}

fn is_at(link: &Link, side: &[u8]) -> bool {
    link.router.values().all(|holder| side.contains(holder))
}

#[track_caller]
fn assert_stays_at(link: &mut Link, side: &[u8], seed: u64) {
    let moves = link.moves;
    assert!(is_at(link, side), "seed {seed}: the router has {:?}", link.router);
    assert_eq!(link.run(30_000), Duration::ZERO, "seed {seed}");
    assert_eq!(link.moves, moves, "seed {seed}: the router's entries flap");
}

#[test]
fn the_side_with_the_quorum_keeps_the_router() {
    for seed in 0..12 {
        let (cut, rest) = NODES.split_at(2 + seed as usize % 2);
        let (addresses, contest_ms) = if seed < 8 { (4, 9000) } else { (16, 20_000) };
        let mut link = settled_with(seed, addresses, seed % 4 < 2);

        part(&mut link, cut, cut, |link, ms| _ = link.run(ms));
        link.run(contest_ms);
        assert_stays_at(&mut link, rest, seed);

        repair(&mut link);
        assert!(link.run(20_000) < 2 * SECOND, "seed {seed}");
        let assigned: usize = link.hosts.values().map(|host| host.kernel.len()).sum();
        assert_eq!(assigned, link.addresses.len());
    }
}

#[test]
fn a_repair_moves_no_outgoing_address_from_the_side_that_has_the_router() {
    for seed in 0..20 {
        let mut nodes = NODES;
        nodes.rotate_left(seed as usize % NODES.len());
        let has_quorum = seed % 2 == 0;
        let (cut, rest) = nodes.split_at(if has_quorum { 2 + seed as usize % 3 } else { 2 });
        let mut link = settled(seed);

        part(&mut link, cut, if has_quorum { cut } else { &NODES }, |link, ms| _ = link.run(ms));
        link.run(12_000 + seed * 35);

        repair(&mut link);
        assert_stays_at(&mut link, rest, seed);
        let assigned: usize = link.hosts.values().map(|host| host.kernel.len()).sum();
        assert_eq!(assigned, link.addresses.len(), "seed {seed}");
    }
}

#[test]
fn the_side_that_notices_the_repair_first_gains_nothing() {
    let (cut, rest) = NODES.split_at(2);
    let obstruct = |link: &mut Link, nodes: &[u8], is_obstructed| {
        for &node in nodes {
            link.change(node, |host| host.is_obstructed = is_obstructed);
        }
    };

    for seed in 0..6 {
        let mut link = settled(seed);
        part(&mut link, cut, cut, |link, ms| _ = link.run(ms));
        // Each side misses the tasks of the other.
        obstruct(&mut link, &NODES, true);
        link.run(12_000);

        let moves = link.moves;
        repair(&mut link);
        obstruct(&mut link, cut, false);
        link.run(1000);

        obstruct(&mut link, rest, false);
        assert_eq!(link.moves, moves, "seed {seed}: the router has {:?}", link.router);
        assert_stays_at(&mut link, rest, seed);
    }
}

/// The quorum's other nodes are on another link. Until its holder hears the other side, it bids as
/// a node that is alone, and its reminder may be the first frame to cross.
#[test]
fn a_repair_takes_the_router_from_no_holder_that_was_alone_on_the_link() {
    let (rest, cut) = NODES.split_at(1);

    for seed in 0..50 {
        let mut link = settled_with(seed, 1, true);
        part(&mut link, cut, cut, |link, ms| _ = link.run(ms));
        link.run(12_000 + seed * 20);
        assert!(is_at(&link, rest), "seed {seed}: the router has {:?}", link.router);

        // The probes notice the repair a second later.
        let moves = link.moves;
        link.cuts.clear();
        link.run(1000);

        repair(&mut link);
        link.run(5000);
        assert_eq!(link.moves, moves, "seed {seed}: the router has {:?}", link.router);
    }
}

/// The quorum's other nodes are on another link, and the two holders are the only nodes on theirs.
#[test]
fn a_holder_that_restarts_in_a_partition_leaves_the_router_to_the_only_other_node() {
    for seed in 0..50 {
        let mut link = settled_with(seed, 1, true);
        let lone = link.holder();
        let other = lone % 5 + 1;
        link.hosts.retain(|node, _| [lone, other].contains(node));

        link.cuts.extend([(lone, other), (other, lone)]);
        link.suspect_at(other, lone);
        link.suspect_at(lone, other);
        link.change(lone, |host| {
            host.handicaps.cut_off = true;
            host.is_unmanaged = true;
        });
        link.run(12_000);

        link.start(lone);
        link.run(12_000 + seed * 20);
        assert_eq!(link.holder(), other, "seed {seed}");

        // The restarted node reaches the managers again some time before it hears the link.
        let moves = link.moves;
        link.change(lone, |host| {
            host.handicaps.cut_off = false;
            host.is_unmanaged = false;
            host.missed.clear();
        });
        link.run(1500);

        link.cuts.clear();
        link.change(other, |host| host.missed.clear());
        link.run(5000);
        assert_eq!(link.moves, moves, "seed {seed}: the router has {:?}", link.router);
    }
}

#[test]
fn a_holder_that_restarts_in_a_partition_and_wins_at_the_repair_gets_the_router_at_once() {
    for seed in 0..10 {
        let mut link = settled_with(seed, 1, true);
        let lone = link.holder();
        let has_rebooted = seed % 2 == 0;

        part(&mut link, &[lone], &[lone], |link, ms| _ = link.run(ms));
        link.run(12_000);
        if has_rebooted {
            link.host(lone).kernel.clear();
        }
        link.start(lone);
        for node in NODES.into_iter().filter(|node| *node != lone) {
            link.change(node, |host| host.handicaps.drained = true);
        }
        link.run(12_000 + seed * 20);
        assert_ne!(link.holder(), lone, "seed {seed}");

        repair(&mut link);
        link.run(1000);
        assert_stays_at(&mut link, &[lone], seed);
    }
}

#[test]
fn a_holder_whose_announcements_were_cut_short_claims_again_at_the_repair() {
    for seed in 0..10 {
        let mut link = settled_with(seed, 1, true);
        let failed = link.holder();
        link.hosts.remove(&failed);
        link.suspect(failed);
        while link.holder() == failed {
            link.run(5);
        }

        // The new holder reaches no task, and so stops before its last announcement.
        link.run(2100);
        let lone = link.holder();
        let rest = Vec::from_iter(link.hosts.keys().copied().filter(|node| *node != lone));
        link.change(lone, |host| {
            host.handicaps.no_backend = true;
            host.is_unmanaged = true;
        });
        for &node in &rest {
            link.cuts.extend([(lone, node), (node, lone)]);
            link.change(node, |host| host.handicaps.drained = true);
        }
        link.run(20_000);

        let claimed_at = link.claimed_at(lone);
        assert!(claimed_at.is_some(), "seed {seed}");

        link.cuts.clear();
        link.change(lone, |host| host.handicaps.no_backend = false);
        link.run(3000);
        assert!(link.claimed_at(lone) > claimed_at, "seed {seed}");
    }
}

/// A claim runs the hook, whose provider would then stay with a node that has let go.
#[test]
fn a_holder_that_is_about_to_yield_does_not_claim_when_a_third_node_leaves() {
    for seed in 0..10 {
        let mut link = settled_with(seed, 1, false);
        let lone = link.holder();

        part(&mut link, &[lone], &[lone], |link, ms| _ = link.run(ms));
        link.change(lone, |host| host.handicaps.drained = true);
        link.run(12_000);

        // The repair comes during a hand-over on the other side, whose successor is heard last.
        let leaver = link.holder();
        link.change(leaver, |host| host.handicaps.drained = true);
        while link.holder() == leaver {
            link.run(5);
        }
        link.run(100);

        let claimed_at = link.claimed_at(lone);
        let deadline = link.now + SECOND / 5;
        link.cuts.remove(&(leaver, lone));
        while link.now < deadline {
            link.run(5);
            assert_eq!(link.claimed_at(lone), claimed_at, "seed {seed}");
        }

        repair(&mut link);
        link.run(5000);
        assert_ne!(link.holder(), lone, "seed {seed}");
    }
}

/// Crashes the holder, after which no node has a quorum. Returns once another node has the router.
fn fail_over_without_a_quorum(link: &mut Link) {
    let failed = link.holder();
    let rest = Vec::from_iter(NODES.into_iter().filter(|node| *node != failed));

    link.hosts.remove(&failed);
    link.suspect(failed);
    for &node in &rest {
        link.change(node, |host| host.is_unmanaged = true);
    }

    link.run(1000);
    assert!(is_at(link, &rest), "the router has {:?}", link.router);
}

#[test]
fn a_new_holder_without_a_quorum_defends_an_outgoing_address_at_once() {
    let mut link = settled_with(0, 1, true);
    fail_over_without_a_quorum(&mut link);

    link.announce(STRANGER, link.addresses[0]);
    let outage = link.run(3000);
    assert!(outage < SECOND / 5, "{outage:?}");
}

#[test]
fn a_holder_without_a_quorum_defends_an_inbound_address_at_once() {
    let mut link = settled_with(0, 1, false);
    fail_over_without_a_quorum(&mut link);
    link.run(10_000);

    link.announce(STRANGER, link.addresses[0]);
    let outage = link.run(3000);
    assert!(outage < SECOND / 5, "{outage:?}");
}

#[test]
fn a_holder_that_loses_its_quorum_keeps_its_address() {
    for is_outgoing in [false, true] {
        let mut link = settled_with(0, 1, is_outgoing);
        let holder = link.holder();

        link.suspect_at(holder, holder % 5 + 1);
        link.change(holder, |host| host.is_unmanaged = true);
        assert_stays_at(&mut link, &[holder], 0);
    }
}

#[test]
fn a_node_without_a_quorum_relieves_an_obstructed_holder() {
    let mut link = settled_with(0, 1, false);
    let holder = link.holder();

    let standbys = Vec::from_iter(NODES.into_iter().filter(|node| *node != holder));
    for (at, &node) in standbys.iter().enumerate() {
        link.suspect_at(node, standbys[(at + 1) % standbys.len()]);
        link.change(node, |host| host.is_unmanaged = true);
    }
    link.run(4000);
    assert_eq!(link.holder(), holder);

    link.change(holder, |host| host.is_obstructed = true);
    link.run(4000);
    assert_ne!(link.holder(), holder);
}

#[test]
fn the_tasks_with_a_quorum_soon_get_their_replies_again() {
    const STEP_MS: u64 = 50;

    for seed in 0..24 {
        let (cut, rest) = NODES.split_at(2);
        let mut link = settled(seed);

        let mut served_at = vec![link.now; link.addresses.len()];
        let mut watch = |link: &mut Link, ms: u64| {
            for _ in 0..ms / STEP_MS {
                link.run(STEP_MS);
                for (address, served_at) in link.addresses.iter().zip(&mut served_at) {
                    if rest.contains(&link.router[address]) {
                        *served_at = link.now;
                    }
                    assert!(link.now < *served_at + 3 * SECOND, "seed {seed}: {address}");
                }
            }
        };

        part(&mut link, cut, cut, &mut watch);
        watch(&mut link, 12_000);
    }
}

#[test]
fn without_any_quorum_the_larger_side_keeps_the_router() {
    for seed in 0..20 {
        let mut nodes = NODES;
        nodes.rotate_left(seed as usize % NODES.len());
        let (cut, rest) = nodes.split_at(1 + seed as usize % 2);
        let mut link = settled(seed);

        part(&mut link, cut, &NODES, |link, ms| _ = link.run(ms));
        link.run(9000);
        assert_stays_at(&mut link, rest, seed);
    }
}

#[test]
fn the_larger_side_keeps_the_router_after_it_has_lost_its_quorum() {
    let (cut, rest) = NODES.split_at(2);
    let mut link = settled(0);
    part(&mut link, cut, cut, |link, ms| _ = link.run(ms));
    link.run(40_000);
    for node in rest {
        link.change(*node, |host| host.is_unmanaged = true);
    }

    let mut seconds_away = 0;
    for _ in 0..260 {
        link.run(1000);
        seconds_away += u32::from(!is_at(&link, rest));
    }
    assert!(seconds_away < 20, "the smaller side has had the router for {seconds_away} s");
}

#[test]
fn a_lossy_node_on_the_side_without_a_quorum_prolongs_no_contest() {
    let (cut, rest) = NODES.split_at(3);
    let mut link = settled(0);
    part(&mut link, cut, cut, |link, ms| _ = link.run(ms));

    let flap = |link: &mut Link| {
        for prober in &cut[1..] {
            link.suspect_at(*prober, cut[0]);
        }
        link.run(1000);

        for prober in &cut[1..] {
            link.change(*prober, |host| _ = host.missed.remove(&cut[0]));
        }
        link.run(3000);
    };
    (0..3).for_each(|_| flap(&mut link));

    let moves = link.moves;
    (0..8).for_each(|_| flap(&mut link));
    assert!(is_at(&link, rest) && link.moves == moves, "the router has {:?}", link.router);
}

#[test]
fn the_side_without_a_quorum_gets_the_router_once_the_other_has_failed() {
    let (cut, rest) = NODES.split_at(2);
    let mut link = settled(0);
    part(&mut link, cut, cut, |link, ms| _ = link.run(ms));
    link.run(20_000);
    assert!(is_at(&link, rest));

    link.hosts.retain(|node, _| cut.contains(node));
    link.run(60_000);
    assert_stays_at(&mut link, cut, 0);
}

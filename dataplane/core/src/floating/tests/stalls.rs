//! Daemons that lack CPU time or wait for a lock, while their kernels go on answering.

use std::time::Duration;

use super::link::{Link, STRANGER, Stall};

/// A link with one outgoing address, which has a holder.
fn settled(nodes: u8, seed: u64) -> Link {
    let mut link = Link::new([], 1);
    link.random.0 = seed;
    for node in 1..=nodes {
        link.host(node).is_sticky = true;
        link.start(node);
    }
    link.run(12_000);
    link
}

fn holders(link: &Link) -> usize {
    link.hosts.values().filter(|host| !host.kernel.is_empty()).count()
}

/// Checks links of two and three nodes, with each kind of stall on each set of nodes.
#[track_caller]
fn assert_for_all_stalls(holds: fn(&mut Link) -> bool) {
    let mut failed = Vec::new();
    for ms in [530, 1130] {
        let time = Duration::from_millis(ms);
        for stall in [Stall::BeforeTick(time), Stall::AfterTick(time)] {
            for nodes in [2, 3] {
                for set in 1..1 << nodes {
                    let slow =
                        Vec::from_iter((1..=nodes).filter(|node| set >> (node - 1) & 1 == 1));
                    let mut link = settled(nodes, ms + set);
                    for node in &slow {
                        link.host(*node).stall = Some(stall);
                    }

                    if !holds(&mut link) {
                        failed.push(format!("{stall:?} on {slow:?} of {nodes}"));
                    }
                }
            }
        }
    }
    assert!(failed.is_empty(), "{} fail: {}", failed.len(), failed.join("; "));
}

#[test]
fn slow_daemons_make_no_second_holder() {
    assert_for_all_stalls(|link| {
        let claims = link.claims;
        let outage = link.run(75_000);
        outage.is_zero() && link.claims == claims
    });
}

#[test]
fn one_of_two_holders_lets_go_although_daemons_are_slow() {
    assert_for_all_stalls(|link| {
        let second = if link.holder() == 1 { 2 } else { 1 };
        link.host(second).kernel = link.addresses.iter().copied().collect();
        link.start(second);
        link.run(15_000);

        (0..60).all(|_| link.run(1000).is_zero() && holders(link) == 1)
    });
}

#[test]
fn slow_daemons_replace_a_crashed_holder() {
    assert_for_all_stalls(|link| {
        link.run(5000);
        link.hosts.remove(&link.holder());
        link.run(60_000);

        link.run(5000).is_zero() && holders(link) == 1
    });
}

#[test]
fn a_machine_that_was_paused_listens_before_it_announces() {
    let mut link = settled(3, 0);
    let paused = link.holder();
    let host = link.hosts.remove(&paused).unwrap();
    link.run(10_000);

    let moves = link.moves;
    link.cuts.extend((1..=3).map(|from| (from, paused)));
    link.hosts.insert(paused, host);
    link.run(400);
    assert_eq!(link.moves, moves);
}

#[test]
fn a_slow_holder_does_not_yield_to_a_deaf_node() {
    for deaf in 1..=3 {
        let mut link = settled(3, 0);
        link.cuts.extend((1..=3).map(|from| (from, deaf)));
        link.run(15_000);

        let claims = link.claims;
        let sound = (1..=3).find(|node| *node != deaf && !link.hosts[node].kernel.is_empty());
        let holder = sound.unwrap();
        link.host(holder).stall = Some(Stall::AfterTick(Duration::from_millis(420)));
        link.run(15_000);

        assert!(!link.host(holder).kernel.is_empty(), "it has yielded to {deaf}");
        assert_eq!(link.claims, claims, "beside {deaf}");
    }
}

#[test]
fn a_slow_holder_still_reminds_the_router() {
    let mut link = settled(3, 0);
    let holder = link.holder();
    link.host(holder).stall = Some(Stall::AfterTick(Duration::from_millis(1130)));
    link.run(5000);

    link.router.values_mut().for_each(|entry| *entry = STRANGER);
    link.run(15_000);
    assert!(link.router.values().all(|entry| *entry == holder));
}

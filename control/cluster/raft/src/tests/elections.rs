//! Tests which managers stand for election or count towards a quorum, and when.

use std::time::Duration;

use futures::FutureExt as _;
use mesh_files::stall::{Operation, Pending};
use tokio::time::timeout;

use super::{
    net::{Net, number, until, write},
    time::{Simulated, now},
};
use crate::{Timers, disk::LOG_DIR};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Starts three managers, and returns the numbers of the leader and of its followers.
async fn group(name: &str) -> (Net, u64, [u64; 2]) {
    let net = Net::with_timers(name, 3, 1000, Timers::default()).await;
    let (leader, _) = net.leader(0, TIMEOUT).await;

    let next = |id| id % 3 + 1;
    (net, leader, [next(leader), next(next(leader))])
}

#[tokio::test]
async fn a_manager_that_is_not_electable_never_stands() {
    let time = Simulated::start();
    let (net, leader, followers) = group("electable").await;
    let term = net.node(leader).leadership().borrow().term;
    for id in followers {
        net.node(id).set_electable(false);
    }

    net.isolate(leader);
    time.skip(Duration::from_secs(60)).await;
    for id in followers {
        assert_eq!(net.node(id).leadership().borrow().term, term, "node {id}");
    }

    net.node(followers[0]).set_electable(true);
    assert_eq!(net.leader(leader, TIMEOUT).await.0, followers[0]);
}

#[tokio::test]
async fn a_distant_leader_is_replaced_at_the_pace_of_the_others() {
    let time = Simulated::start();
    let (net, leader, followers) = group("pace").await;
    for (_, raft) in net.nodes() {
        raft.set_distance(Duration::from_secs(1));
    }
    // The followers' timers are now set at the slow rate.
    time.skip(Duration::from_secs(5)).await;

    net.isolate(leader);
    let lost = now();
    for id in followers {
        net.node(id).set_distance(Duration::ZERO);
    }

    let term = net.node(leader).leadership().borrow().term;
    until(&net.node(followers[0]), "an election", |it| it.term > term).await;
    let took = now() - lost;
    assert!(took < Timers::default().election_max * 4, "{took:?}");
}

#[tokio::test]
async fn a_follower_whose_log_hangs_is_not_reachable() {
    let (net, leader, [stalled, sound]) = group("stalled").await;
    let leader = net.node(leader);
    until(&leader, "all voters", |it| it.reachable.len() == 3).await;

    let hanging = Pending::begin(Operation::Write(net.config(stalled).dir.join(LOG_DIR)));
    let mut leadership = leader.leadership();
    let noticed = leadership.wait_for(|it| !it.reachable.contains(&number(stalled)));
    let reachable = timeout(TIMEOUT, noticed).await.unwrap().unwrap().reachable.clone();
    assert!(reachable.contains(&number(sound)));

    drop(hanging);
    until(&leader, "its return", |it| it.reachable.len() == 3).await;
}

#[tokio::test]
async fn a_transfer_that_nobody_receives_is_no_success() {
    let _time = Simulated::start();
    let (net, id, [target, other]) = group("transfer").await;
    let leader = net.node(id);
    net.node(other).set_electable(false);
    until(&leader, "all voters", |it| it.reachable.len() == 3).await;

    net.isolate(target);
    leader.hand_over(&[number(target)].into()).await.unwrap_err();

    write(&leader, 1).await.unwrap();
}

/// Each change is a step of `ticks`, and a few dozen quick steps would look like a hang.
#[tokio::test]
async fn appends_change_no_roles() {
    let _time = Simulated::start();
    let (net, leader, [follower, _]) = group("roles").await;
    let follower = net.node(follower);
    write(&follower, 1).await.unwrap();

    let mut roles = follower.roles();
    write(&follower, 2).await.unwrap();
    assert!(roles.changed().now_or_never().is_none());

    net.isolate(leader);
    timeout(TIMEOUT, roles.changed()).await.unwrap().unwrap();
}

//! Tests raft with a one-way delay of 150 ms, jitter and loss. The managers must keep a healthy
//! leader, and replace a leader that dies.

use std::time::Duration;

use super::{
    net::{Net, Tcp, until, write},
    time::Simulated,
};
use crate::Timers;

/// The round-trip time for which the nodes' raft timers are adjusted. Simulated round trips take
/// 240 to 360 ms, and this is the lowest value that real probes would report for them.
const DISTANCE: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(30);

/// Forms a raft group of three, and then adds long-distance latency, jitter and loss between its
/// nodes.
async fn far_apart(name: &str) -> Net {
    let net = Net::with_timers(name, 3, 1000, Timers::default()).await;
    net.nodes().iter().for_each(|(_, raft)| raft.set_distance(DISTANCE));
    net.tcp(Some(Tcp::new(Duration::from_millis(120), Duration::from_millis(60), 10)));
    net
}

/// Simulates one hour, unless `MESH_SIM_HOURS` sets another number of hours.
#[tokio::test]
async fn far_managers_keep_their_leader_for_hours() {
    let hours: u64 = std::env::var("MESH_SIM_HOURS").map_or(1, |hours| hours.parse().unwrap());
    let time = Simulated::start();
    let net = far_apart("hours").await;
    let (_, leader) = net.leader(0, TIMEOUT).await;
    write(&leader, 1).await.unwrap();
    net.settled(&[1, 2, 3]).await;
    let term = leader.leadership().borrow().term;
    time.skip(Duration::from_secs(hours * 3600)).await;
    // The term must be unchanged on every node, which proves that there was no election.
    write(&leader, 2).await.unwrap();
    for (id, raft) in net.nodes() {
        until(&raft, "a quorum", |now| now.has_quorum).await;
        assert_eq!(raft.leadership().borrow().term, term, "node {id}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn far_managers_serve_and_replace_a_dead_leader() {
    let net = far_apart("far-kill").await;
    let (old, leader) = net.leader(0, TIMEOUT).await;
    let follower = net.node(old % 3 + 1);
    write(&follower, 1).await.unwrap();
    follower.read_barrier().await.unwrap();
    drop(leader);
    net.stop(old).await;
    net.leader(old, TIMEOUT).await;
    write(&follower, 2).await.unwrap();
    assert_eq!(follower.writes().len(), 2);
}

/// The leader lengthens its timeouts for distant peers, but its followers do not. That happens if
/// they run an older release, or have not measured round-trip times yet. They must still hear from
/// the leader often enough not to start an election.
#[tokio::test]
async fn a_leader_with_long_timeouts_keeps_followers_with_short_ones() {
    let time = Simulated::start();
    let net = Net::with_timers("mixed", 3, 1000, Timers::default()).await;
    let (_, leader) = net.leader(0, TIMEOUT).await;
    leader.set_distance(Duration::from_secs(1));
    write(&leader, 1).await.unwrap();
    net.settled(&[1, 2, 3]).await;
    let term = leader.leadership().borrow().term;
    time.skip(Duration::from_secs(60)).await;
    write(&leader, 2).await.unwrap();
    assert!(net.nodes().iter().all(|(_, raft)| raft.leadership().borrow().term == term));
}

//! Tests followers that restart from an older copy of their files.

use std::{collections::BTreeSet, fs, process::Command, time::Duration};

use super::net::{Net, number, until, write};
use crate::Raft;

/// Restarts `count` followers in turn, each from a copy that lacks five writes. Returns the last of
/// them, and the leader.
async fn revert(net: &Net, voters: &[u64], count: usize) -> (u64, Raft) {
    let (id, leader) = net.leader(0, Duration::from_secs(10)).await;
    let followers = Vec::from_iter(voters.iter().copied().filter(|it| *it != id).take(count));
    let dirs =
        |follower| (net.config(follower).dir, net.config(follower).dir.with_extension("copy"));
    for &follower in &followers {
        let (dir, copy) = dirs(follower);
        net.stop(follower).await;
        assert!(Command::new("cp").arg("-a").args([&dir, &copy]).status().unwrap().success());
        net.start(follower).await;
        net.settled(voters).await;
    }
    for n in 0..5 {
        write(&leader, n).await.unwrap();
    }
    net.settled(voters).await;
    for &follower in &followers {
        let (dir, copy) = dirs(follower);
        net.stop(follower).await;
        fs::remove_dir_all(&dir).unwrap();
        fs::rename(copy, dir).unwrap();
        net.start(follower).await;
    }
    (followers[count - 1], leader)
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_three_is_reported_and_counts_as_unreachable() {
    let net = Net::group("reverted3", 3, 1000).await;
    let (follower, leader) = revert(&net, &[1, 2, 3], 1).await;
    until(&leader, "it is left out", |now| !now.reachable.contains(&number(follower))).await;
    assert_eq!(leader.reverted(), [number(follower)].into());
    leader.remove_voter(number(follower)).await.unwrap();
    write(&leader, 9).await.unwrap();
    assert_eq!(leader.reverted(), BTreeSet::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_two_gets_the_log_again() {
    let net = Net::group("reverted2", 2, 1000).await;
    let (_, leader) = revert(&net, &[1, 2], 1).await;
    write(&leader, 9).await.unwrap();
    assert_eq!(net.settled(&[1, 2]).await.len(), 6);
}

#[tokio::test(flavor = "multi_thread")]
async fn two_of_three_get_the_log_again() {
    let net = Net::group("reverted23", 3, 1000).await;
    let (_, leader) = revert(&net, &[1, 2, 3], 2).await;
    until(&leader, "all are back", |now| now.reachable.len() == 3).await;
    assert_eq!(net.settled(&[1, 2, 3]).await.len(), 5);
}

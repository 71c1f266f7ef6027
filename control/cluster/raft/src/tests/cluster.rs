//! Tests that the guarantees of the `Raft` API hold through kills, partitions, restarts and disk
//! corruption.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use mesh_control::{
    command::{Command, NodeReport, Proposal},
    model::{NodeStatus, Role},
};

use mesh_history::SeededRng;

use super::net::{Impairment, Net, address, number, reached, until, write};
use crate::{DiskError, ProposeError, Raft, ReadError, StartError, VoterError, disk::Disk};

const TIMEOUT: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread")]
async fn a_write_on_any_manager_is_on_that_manager_when_it_returns() {
    let net = Net::group("forward", 3, 1000).await;
    for n in 0..30u8 {
        let raft = net.node(u64::from(n) % 3 + 1);
        write(&raft, n).await.unwrap();
        assert_eq!(raft.writes().len(), usize::from(n) + 1);
    }
    assert_eq!(net.settled(&[1, 2, 3]).await.len(), 30);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_leader_is_replaced_and_nothing_acknowledged_is_lost() {
    let net = Net::group("kill", 3, 1000).await;
    for round in 0..3u8 {
        let (old, leader) = net.leader(0, TIMEOUT).await;
        write(&leader, round).await.unwrap();
        drop(leader);
        let start = Instant::now();
        net.stop(old).await;
        net.leader(old, TIMEOUT).await;
        eprintln!("a new leader after {:?}", start.elapsed());
        let survivor = net.nodes()[0].1.clone();
        write(&survivor, 100 + round).await.unwrap();
        assert_eq!(survivor.writes().len(), 2 * usize::from(round) + 2);
        net.start(old).await;
        net.settled(&[1, 2, 3]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_returning_node_does_not_disrupt_the_leader() {
    let net = Net::group("prevote", 3, 1000).await;
    let (id, leader) = net.leader(0, TIMEOUT).await;
    let term = leader.leadership().borrow().term;
    let isolated = id % 3 + 1;
    net.isolate(isolated);
    until(&net.node(isolated), "it notices", |now| !now.has_quorum).await;
    // Wait for several election timeouts. Without pre-vote, the isolated node's term would rise.
    tokio::time::sleep(Duration::from_secs(3)).await;
    write(&leader, 1).await.unwrap();
    assert_eq!(net.node(isolated).leadership().borrow().term, term);
    net.heal();
    net.settled(&[1, 2, 3]).await;
    until(&net.node(isolated), "it is back", |now| now.has_quorum).await;
    let now = leader.leadership().borrow().clone();
    assert!(now.me_leader && now.term == term, "{now:?}");
}

/// The simulated latency matches a link halfway around the world.
#[tokio::test(flavor = "multi_thread")]
async fn managers_far_from_each_other_keep_their_leader() {
    let net = Net::group("far", 3, 1000).await;
    let (_, leader) = net.leader(0, TIMEOUT).await;
    let term = leader.leadership().borrow().term;
    let (min_delay, delay) = (Duration::from_millis(65), Duration::from_millis(10));
    net.impairment(Some(Impairment { loss: 0, min_delay, delay, rng: SeededRng::new(1) }));
    // The leader must stay leader for 4 seconds. That is long enough for it to lose its quorum if
    // the latency made its followers' responses time out.
    let mut leadership = leader.leadership();
    let lapse = leadership.wait_for(|now| !now.me_leader || now.term != term);
    let lapsed = tokio::time::timeout(Duration::from_secs(4), lapse).await;
    assert!(lapsed.is_err(), "{lapsed:?}");
    write(&leader, 1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_minority_reports_that_it_has_no_leader() {
    let net = Net::group("minority", 3, 1000).await;
    let (id, leader) = net.leader(0, TIMEOUT).await;
    net.isolate(id);
    until(&leader, "it steps back", |now| !now.me_leader && now.leader.is_none()).await;
    assert!(matches!(write(&leader, 1).await, Err(ProposeError::NoLeader)));
    assert!(matches!(leader.read_barrier().await, Err(ReadError::NoLeader)));
    let (_, other) = net.leader(id, TIMEOUT).await;
    write(&other, 2).await.unwrap();
    net.heal();
    write(&leader, 3).await.unwrap();
    net.settled(&[1, 2, 3]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_for_one_term_never_reaches_the_next_leader() {
    let net = Net::group("fenced", 3, 1000).await;
    let (id, leader) = net.leader(0, TIMEOUT).await;
    let term = leader.leadership().borrow().term;
    let rotate_token = |secret: u8| Proposal {
        now_ms: 0,
        command: Command::RotateToken { role: Role::Worker, secret: [secret; 16] },
    };
    // The store was never initialized with a cluster, so it rejects this command. That rejection
    // proves that the write got through raft to the store.
    let result = leader.propose_leading(term, rotate_token(1)).await;
    assert!(matches!(result, Err(ProposeError::Rejected(_))), "{result:?}");
    let follower = net.nodes().into_iter().find(|(other, _)| *other != id).unwrap().1;
    let result = follower.propose_leading(term, rotate_token(2)).await;
    assert!(matches!(result, Err(ProposeError::NoLeader)), "{result:?}");

    // Isolate the leader, which still believes that it leads. While its write waits, a successor is
    // elected and the partition heals. `propose` would now forward the write to the successor, but
    // `propose_leading` must fail.
    net.isolate(id);
    let waiting = tokio::spawn({
        let leader = leader.clone();
        let proposal = rotate_token(3);
        async move { leader.propose_leading(term, proposal).await }
    });
    let (_, successor) = net.leader(id, TIMEOUT).await;
    net.heal();
    write(&successor, 4).await.unwrap();
    let result = waiting.await.unwrap();
    assert!(matches!(result, Err(ProposeError::NoLeader)), "{result:?}");
    // Only two writes were applied: the old leader's first write and the successor's write.
    assert_eq!(net.settled(&[1, 2, 3]).await.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_of_all_keeps_every_acknowledged_write() {
    let net = Net::group("restart", 3, 1000).await;
    for n in 0..20 {
        write(&net.node(1), n).await.unwrap();
    }
    let before = net.node(1).writes();
    for id in 1..=3 {
        net.stop(id).await;
    }
    for id in 1..=3 {
        net.start(id).await;
    }
    write(&net.node(2), 21).await.unwrap();
    let after = net.settled(&[1, 2, 3]).await;
    assert_eq!(after[..20], before[..]);
    assert_eq!(after.len(), 21);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sole_manager_serves_right_after_a_restart() {
    let net = Net::group("sole", 1, 1000).await;
    write(&net.node(1), 1).await.unwrap();
    net.stop(1).await;
    let raft = net.start(1).await;
    raft.bootstrap().await.unwrap();
    let revision = raft.read_barrier().await.unwrap();
    assert_eq!(raft.writes().len(), 1);
    assert!(raft.read(|store| store.revision) >= revision);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_barrier_on_a_follower_sees_what_was_written_elsewhere() {
    let net = Net::group("barrier", 3, 1000).await;
    for n in 0..20u8 {
        write(&net.node(u64::from(n) % 3 + 1), n).await.unwrap();
        let reader = net.node(u64::from(n + 1) % 3 + 1);
        reader.read_barrier().await.unwrap();
        assert_eq!(reader.writes().len(), usize::from(n) + 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_node_is_brought_up_by_a_snapshot() {
    let net = Net::group("snapshot", 3, 20).await;
    let (id, leader) = net.leader(0, TIMEOUT).await;
    let late = id % 3 + 1;
    net.isolate(late);
    for n in 0..120 {
        write(&leader, n).await.unwrap();
    }
    let revision = leader.read(|store| store.revision);
    net.heal();
    reached(&net.node(late), revision).await;
    assert_eq!(net.settled(&[1, 2, 3]).await.len(), 120);
    // The node that was isolated must have caught up from a snapshot and stored it. It must still
    // agree with the others after a restart.
    net.stop(late).await;
    let disk = Disk::open(&net.config(late).dir, &[9; 32]).unwrap();
    assert!(disk.snapshot().unwrap().is_some());
    drop(disk);
    net.start(late).await;
    net.settled(&[1, 2, 3]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_whose_answer_is_lost_is_applied_once() {
    let net = Net::group("dedup", 3, 1000).await;
    let (id, _) = net.leader(0, TIMEOUT).await;
    net.lose_answers(3);
    let follower = net.node(id % 3 + 1);
    write(&follower, 1).await.unwrap();
    write(&follower, 2).await.unwrap();
    assert_eq!(net.settled(&[1, 2, 3]).await.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn voters_are_removed_and_added() {
    let net = Net::group("voters", 3, 1000).await;
    let (id, leader) = net.leader(0, TIMEOUT).await;
    let follower = net.node(id % 3 + 1);
    // Ask a follower to remove the leader. The follower forwards the request, so the leader has to
    // remove itself.
    follower.remove_voter(number(id)).await.unwrap();
    follower.remove_voter(number(id)).await.unwrap();
    let (_, next) = net.leader(id, TIMEOUT).await;
    until(&next, "two voters", |now| now.voters.len() == 2).await;
    assert!(!next.leadership().borrow().voters.contains_key(&number(id)));
    drop(leader);
    net.stop(id).await;
    write(&next, 1).await.unwrap();
    net.start(4).await;
    follower.add_voter(number(4), address(4)).await.unwrap();
    until(&next, "three voters", |now| now.voters.len() == 3).await;
    assert_eq!(net.node(4).writes().len(), 1);
    let sole = Net::group("last", 1, 1000).await;
    assert!(matches!(sole.node(1).remove_voter(number(1)).await, Err(VoterError::Last)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_has_removed_itself_leaves_the_next_change_to_its_successor() {
    let net = Net::group("removed", 3, 1000).await;
    let (id, leader) = net.leader(0, TIMEOUT).await;
    net.start(4).await;

    // The second change waits for the first. The removed node then finds no leader to ask.
    let add = tokio::time::timeout(Duration::from_secs(1), leader.add_voter(number(4), address(4)));
    let (removed, _) = tokio::join!(biased; leader.remove_voter(number(id)), add);
    removed.unwrap();

    leader.is_initialized().await.expect("the former leader still runs");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_to_a_stopped_leader_is_retried_on_its_successor() {
    let net = Net::group("ended", 3, 1000).await;
    let (id, leader) = net.leader(0, TIMEOUT).await;
    let follower = net.node(id % 3 + 1);
    // After the shutdown, the old leader still answers calls, with an error. The follower must
    // retry on the new leader instead of returning that error.
    leader.shutdown().await;
    follower.read_barrier().await.unwrap();
    write(&follower, 1).await.unwrap();
}

/// Makes the raft calls that occur when the leader is demoted to a worker, and later promoted again
/// under a new voter number.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_hands_over_and_leaves() {
    let net = Net::group("roles", 3, 1000).await;
    let (id, leader) = net.leader(0, TIMEOUT).await;
    write(&leader, 1).await.unwrap();
    let all = (1..=3).map(number).collect();
    let others = (1..=3).filter(|other| *other != id).map(number).collect();
    assert!(matches!(leader.hand_over(&[number(id)].into()).await, Err(VoterError::NoLeader)));
    let start = Instant::now();
    leader.hand_over(&others).await.unwrap();
    let (_, next) = net.leader(id, TIMEOUT).await;
    write(&next, 2).await.unwrap();
    let took = start.elapsed();
    eprintln!("handed over, and a write, in {took:?}");
    // A second call does nothing, because the node is no longer the leader.
    leader.hand_over(&all).await.unwrap();
    assert!(leader.takes_part(number(id)) && !next.is_out(number(id)));
    next.remove_voter(number(id)).await.unwrap();
    // Poll, because `is_out` reads openraft's metrics, which lag slightly behind the removal.
    let out = async {
        while !next.is_out(number(id)) || next.takes_part(number(id)) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, out).await.expect("it is out");
    drop(leader);
    net.stop(id).await;
    write(&next, 3).await.unwrap();
    let restarted = net.start(4).await;
    next.add_voter(number(4), address(4)).await.unwrap();
    until(&next, "three voters", |now| now.voters.len() == 3).await;
    assert_eq!(restarted.writes().len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_entry_and_a_wrong_key_are_refused() {
    let net = Net::group("damage", 1, 1000).await;
    for n in 0..5 {
        write(&net.node(1), n).await.unwrap();
    }
    net.stop(1).await;
    let mut config = net.config(1);
    config.data_key = [8; 32];
    let refused = Raft::start(config.clone(), Arc::new(Nowhere)).await;
    assert!(
        matches!(refused, Err(StartError::Disk(DiskError::Undecryptable { .. }))),
        "{refused:?}"
    );
    let disk = Disk::open(&config.dir, &[9; 32]).unwrap();
    disk.damage(3);
    drop(disk);
    config.data_key = [9; 32];
    let refused = Raft::start(config, Arc::new(Nowhere)).await.unwrap_err().to_string();
    assert!(refused.contains("log entry 3 cannot be read: it is damaged"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manager_that_lost_its_disk_refuses_to_start() {
    let net = Net::group("lost", 3, 1000).await;
    write(&net.node(2), 1).await.unwrap();
    net.stop(2).await;
    let config = net.config(2);
    let file = config.dir.join("raft.redb");
    std::fs::File::create(&file).unwrap();
    for case in ["emptied", "removed"] {
        let refused = Raft::start(config.clone(), Arc::new(Nowhere)).await;
        assert!(matches!(refused, Err(StartError::Disk(DiskError::Lost { .. }))), "{case}");
        let _ = std::fs::remove_file(&file);
    }
    // The failed start must not create a new database file. The next start would accept that file
    // and not notice that the store was lost.
    assert!(!file.exists());
    // The manager that lost its files must be able to join again under a new voter number, catch up
    // and vote.
    let (_, leader) = net.leader(2, TIMEOUT).await;
    leader.remove_voter(number(2)).await.unwrap();
    let raft = net.start(4).await;
    leader.add_voter(number(4), address(4)).await.unwrap();
    until(&leader, "three voters", |now| now.voters.len() == 3).await;
    assert_eq!(raft.writes(), leader.writes());
}

/// Builds a proposal of about `bytes` bytes.
fn large_proposal(bytes: usize) -> Proposal {
    let status = NodeStatus { message: "x".repeat(bytes), ..NodeStatus::default() };
    let id = mesh_types::NodeId::from_bits(1);
    let report = NodeReport { id, status: Some(status), description: None };
    Proposal { now_ms: 0, command: Command::ReportNodes(vec![report]) }
}

/// Simulates a full disk by moving the log's directory away, so that the next log segment cannot be
/// created. The errors must name that directory, and a restart must recover once it is back.
#[tokio::test(flavor = "multi_thread")]
async fn a_disk_failure_names_its_path_and_a_restart_recovers() {
    let net = Net::group("full", 1, 1000).await;
    let raft = net.node(1);
    write(&raft, 1).await.unwrap();
    let log = net.config(1).dir.join("log");
    let away = log.with_extension("away");
    std::fs::rename(&log, &away).unwrap();
    let name = log.display().to_string();
    let refused = raft.propose(large_proposal(1 << 20)).await.unwrap_err().to_string();
    assert!(refused.contains(&name), "{refused}");
    until(&raft, "it stops", |now| now.stopped.is_some() && !now.has_quorum).await;
    let stopped = raft.leadership().borrow().stopped.clone().unwrap();
    assert!(stopped.contains(&name), "{stopped}");
    let refused = raft.read_barrier().await.unwrap_err().to_string();
    assert!(refused.contains(&name), "{refused}");

    std::fs::rename(&away, &log).unwrap();
    // Keep the old handle, `raft`, across the restart. It must not block the restart, and its store
    // must stay readable.
    net.stop(1).await;
    let restarted = net.start(1).await;
    until(&restarted, "it leads", |now| now.me_leader).await;
    write(&restarted, 2).await.unwrap();
    assert_eq!(restarted.writes().len(), 2);
    assert_eq!(raft.writes().len(), 1);
}

struct Nowhere;

#[async_trait::async_trait]
impl crate::Transport for Nowhere {
    async fn call(
        &self,
        _: mesh_types::NodeNumber,
        _: std::net::SocketAddr,
        _: crate::RpcKind,
        _: bytes::Bytes,
        _: Duration,
    ) -> Result<bytes::Bytes, crate::TransportError> {
        Err(crate::TransportError::Unreachable("nobody is there".into()))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_probe_misses_a_dead_voter_at_once() {
    let net = Net::group("probe", 3, 1000).await;
    let (id, _) = net.leader(0, TIMEOUT).await;
    let (living, dead) = (id % 3 + 1, (id + 1) % 3 + 1);
    for (_, raft) in net.nodes() {
        until(&raft, "three voters", |now| now.voters.len() == 3).await;
        assert_eq!(raft.probe_voters(TIMEOUT).await, [1, 2, 3].map(number).into());
    }
    net.stop(dead).await;
    for prober in [id, living] {
        let answered = net.node(prober).probe_voters(Duration::from_secs(2)).await;
        assert_eq!(answered, [id, living].map(number).into());
    }
    write(&net.node(living), 1).await.unwrap();
}

/// All three nodes share this test's one thread, which a wait for a store's lock would stop.
#[tokio::test]
async fn a_long_read_of_the_store_stops_no_replication() {
    let net = Net::group("long-read", 3, 1000).await;
    let (id, leader) = net.leader(0, TIMEOUT).await;
    let follower = net.node(id % 3 + 1);

    let (began, has_begun) = std::sync::mpsc::channel();
    let (end, ended) = std::sync::mpsc::channel();
    let reading = follower.clone();
    let reader = std::thread::spawn(move || {
        reading.read(|_| {
            began.send(()).unwrap();
            ended.recv_timeout(TIMEOUT)
        })
    });
    has_begun.recv().unwrap();

    for n in 0..5 {
        write(&leader, n).await.unwrap();
        assert!(follower.admits(mesh_types::NodeId::from_bits(1)));
    }

    end.send(()).unwrap();
    reader.join().unwrap().unwrap();
    assert_eq!(net.settled(&[1, 2, 3]).await.len(), 5);
}

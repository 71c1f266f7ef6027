//! Aim: a manager never accepts data that needs a newer release (a higher feature level), either
//! from the log or from a snapshot.

use std::time::Duration;

use mesh_control::{
    command::{Command, Proposal},
    level::{HOLD_LABEL, Level},
    store::Store,
};
use serde::Deserialize;

use super::{
    histories::init,
    net::{Net, reached, write},
};
use crate::{ProposeError, Raft, disk::Disk, types::decode};

async fn raise(raft: &Raft, level: Level) -> Result<(), ProposeError> {
    let command = Command::RaiseLevel(level);
    raft.propose(Proposal { now_ms: 0, command }).await.map(drop)
}

/// A snapshot without the byte that names its level.
#[derive(Debug, Deserialize)]
struct Image {
    store: Store,
}

fn snapshot(net: &Net, id: u64) -> Vec<u8> {
    let disk = Disk::open(&net.config(id).dir, &[9; 32]).unwrap();
    disk.snapshot().unwrap().expect("there is a snapshot").data
}

#[tokio::test(flavor = "multi_thread")]
async fn only_versions_of_its_level_can_read_a_snapshot() {
    let net = Net::group("levels", 3, 20).await;
    let (id, leader) = net.leader(0, Duration::from_secs(10)).await;
    for n in 0..60 {
        write(&leader, n).await.unwrap();
    }
    let late = id % 3 + 1;
    net.stop(late).await;
    let image: Image = decode(&snapshot(&net, late)).unwrap();
    assert_eq!(image.store.level, Level::FIRST);
    raise(&leader, Level::OWN).await.unwrap();
    for n in 60..180 {
        write(&leader, n).await.unwrap();
    }
    // The leader has purged the log entries that the stopped node missed. After its restart, the
    // node must therefore learn the new feature level from a snapshot.
    let revision = leader.read(|store| store.revision);
    let restarted = net.start(late).await;
    reached(&restarted, revision).await;
    assert_eq!(restarted.read(|store| store.level), Level::OWN);
    drop(restarted);
    net.stop(late).await;
    let refused = decode::<Image>(&snapshot(&net, late)).unwrap_err().to_string();
    assert!(refused.contains("newer version"), "{refused}");
    let restarted = net.start(late).await;
    assert_eq!(restarted.read(|store| store.level), Level::OWN);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rise_of_the_level_forces_a_snapshot_on_each_manager() {
    let net = Net::group("rise", 3, 1000).await;
    let (_, leader) = net.leader(0, Duration::from_secs(10)).await;
    raise(&leader, Level::OLDEST).await.unwrap();
    drop(leader);

    for (id, raft) in net.nodes() {
        let has_snapshot = async {
            while raft.progress().snapshot == 0 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), has_snapshot).await.unwrap();
        drop(raft);

        net.stop(id).await;
        assert_eq!(snapshot(&net, id)[0], Level::OLDEST.get());
        net.start(id).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rise_purges_the_log_of_an_existing_cluster() {
    let net = Net::group("purge", 1, 1000).await;
    let (_, raft) = net.leader(0, Duration::from_secs(10)).await;
    raft.propose(Proposal { now_ms: 0, command: init() }).await.unwrap();
    raise(&raft, Level::OLDEST).await.unwrap();
    let rise = raft.read(|store| store.revision.get());

    let is_purged = async {
        while raft.purged() < Some(rise) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), is_purged).await.unwrap();
    drop(raft);

    net.stop(1).await;
    assert_eq!(net.start(1).await.read(|store| store.level), Level::OLDEST);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manager_stops_at_a_level_that_it_does_not_understand() {
    let net = Net::group("future", 1, 1000).await;
    let raft = net.node(1);
    let stopped = raise(&raft, Level::from(Level::OWN.get() + 1)).await;
    let message = write(&raft, 1).await.unwrap_err().to_string();
    assert!(matches!(stopped, Err(ProposeError::Stopped(_))), "{stopped:?}");
    assert!(message.contains("install the version that the other managers run"), "{message}");
}

/// The raise is to a level that this build lacks, so the manager would stop if the entry reached
/// its log, as one of an earlier release does.
#[tokio::test(flavor = "multi_thread")]
async fn a_raise_that_races_with_a_hold_stays_out_of_the_log() {
    let net = Net::group("held", 1, 1000).await;
    let (_, raft) = net.leader(0, Duration::from_secs(10)).await;
    raise(&raft, Level::OWN).await.unwrap();
    let future = Level::from(Level::OWN.get() + 1);
    let Command::Init(mut first) = init() else { unreachable!() };
    first.first.description.level = future;
    raft.propose(Proposal { now_ms: 0, command: Command::Init(first) }).await.unwrap();

    let cluster = raft.read(|store| store.cluster.clone()).unwrap();
    let mut spec = Box::new(cluster.spec);
    spec.labels.insert(HOLD_LABEL.into(), "true".into());
    let command = Command::UpdateCluster { version: cluster.meta.version, spec };
    let hold = raft.propose(Proposal { now_ms: 0, command });
    let (held, raised) = tokio::join!(hold, raise(&raft, future));

    held.unwrap();
    assert!(matches!(raised, Err(ProposeError::Rejected(_))), "{raised:?}");
    write(&raft, 1).await.unwrap();
    assert_eq!(raft.read(|store| store.level), Level::OWN);
}

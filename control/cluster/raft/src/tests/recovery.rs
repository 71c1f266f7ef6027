//! Tests that a surviving node can form a new raft group after the quorum is lost, even if a crash
//! interrupts any step of that recovery.

use std::fs;

use mesh_types::Revision;

use super::net::{Net, address, number, reached, write};
use crate::{RaftConfig, salvage, stage};

#[tokio::test(flavor = "multi_thread")]
async fn a_survivor_keeps_its_whole_log_and_grows_a_new_group() {
    let net = Net::group("seed", 3, 1000).await;
    write(&net.node(1), 1).await.unwrap();
    let acknowledged = net.node(1).read(|store| store.revision);
    for id in 1..=3 {
        net.stop(id).await;
    }
    let (old, new) = (net.config(1), net.config(7));
    // Delete the saved commit index, as a power cut might. `salvage` must still recover every
    // acknowledged write.
    fs::remove_file(old.dir.join("committed")).unwrap();
    let mut store = salvage(&old).await.unwrap();
    let salvaged = store.revision;
    assert!(salvaged >= acknowledged);

    let ahead = Revision::new(1 << 40).unwrap();
    store.revision = ahead;
    stage(&RaftConfig { dir: old.dir.clone(), ..new.clone() }, store).unwrap();
    // The old log must stay readable until raft starts under the new voter number, so that the
    // recovery can be repeated after a crash.
    assert_eq!(salvage(&old).await.unwrap().revision, salvaged);

    // Simulate a crash that leaves a half-written database while the staged snapshot is being
    // installed. The next start must still succeed.
    fs::rename(&old.dir, &new.dir).unwrap();
    fs::write(new.dir.join("raft.redb"), "torn").unwrap();
    write(&net.start(7).await, 2).await.unwrap();
    net.stop(7).await;
    let leader = net.start(7).await;
    write(&leader, 3).await.unwrap();
    assert_eq!(leader.writes().len(), 2, "the seed is installed once");

    let second = net.start(8).await;
    leader.add_voter(number(8), address(8)).await.unwrap();
    reached(&second, ahead).await;
    assert_eq!(net.settled(&[7, 8]).await.len(), 2);
}

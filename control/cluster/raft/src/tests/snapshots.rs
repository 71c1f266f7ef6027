//! Which snapshot the disk keeps.

use crate::{
    disk::{Disk, StoredSnapshot},
    tests::net::TempDir,
    types::{LogId, SnapshotMeta},
};

/// A lagging follower may finish building its own snapshot after it has installed the leader's.
#[test]
fn an_older_snapshot_never_replaces_a_newer_one() {
    let dir = TempDir::new("snapshots");
    let disk = Disk::open(dir.path(), &[1; 32]).unwrap();
    let kept_after = |index: u8| {
        let last_log_id = Some(LogId::new_term_index(1, index.into()));
        let meta = SnapshotMeta { last_log_id, ..SnapshotMeta::default() };
        disk.save_snapshot(&StoredSnapshot { meta, data: vec![index] }).unwrap();
        disk.snapshot().unwrap().unwrap().data
    };
    assert_eq!([50, 20, 60].map(kept_after), [[50], [50], [60]]);
}

#[test]
fn a_rise_is_still_to_be_purged_after_a_snapshot_and_a_restart() {
    let dir = TempDir::new("rise-restart");
    let disk = Disk::open(dir.path(), &[1; 32]).unwrap();
    disk.set_rise(7);
    disk.save_snapshot(&StoredSnapshot { meta: SnapshotMeta::default(), data: vec![0] }).unwrap();
    drop(disk);

    assert_eq!(Disk::open(dir.path(), &[1; 32]).unwrap().unpurged_rise(), Some(7));
}

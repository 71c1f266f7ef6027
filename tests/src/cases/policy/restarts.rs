//! A node that could not persist its rules does not fall back to older ones.

use std::fs;

use anyhow::{Result, ensure};
use mesh_lab::DaemonSignal;

use super::steps::{are_denied, become_allowed, become_denied, update};
use crate::{
    cluster::{Cluster, SOON, WHOAMI, eventually},
    dialer::Dialer,
};

const NODE: &str = "w1";
/// Cuts the node off from the managers.
const CUT: &str = "add table inet cut; \
    add chain inet cut out { type filter hook output priority 0; }; \
    add rule inet cut out tcp dport 2377 drop";

pub(super) fn a_failed_write_opens_nothing(c: &Cluster) -> Result<()> {
    let dir = c.lab.places().state_dir(NODE);
    let (records, obstacle) = (dir.join("records.msgpack"), dir.join("records.msgpack.new"));
    let restart = || c.lab.end_daemon(NODE, DaemonSignal::Kill).and_then(|_| c.lab.start(NODE));
    let warns = |node: &str, words: &str, expected: bool| {
        eventually(&format!("{node} to warn of {words}: {expected}"), SOON * 2, || {
            let warnings = c.lab.call(node, "GET", "/mesh/warnings", None)?;
            ensure!(format!("{warnings:?}").contains(words) == expected, "{warnings:?}");
            Ok(())
        })
    };
    let options = "--name closed -p 8080:7 --constraint node.hostname==w1 --allow-from any";
    c.service(options, WHOAMI)?;
    c.wait_running("closed", 1)?;
    let dialers = [Dialer::outside(c, c.lab.node(NODE)?.address, 8080)];
    become_allowed(&dialers)?;
    // A new daemon begins by replacing the file. That fails while a directory has the name of its
    // temporary file.
    c.lab.end_daemon(NODE, DaemonSignal::Kill)?;
    fs::create_dir(&obstacle)?;
    let checked = (|| {
        c.lab.start(NODE)?;
        update(c, "closed", "--label-add mesh.allow-from=none")?;
        become_denied(&dialers)?;
        c.on(NODE, &["nft", CUT])?.ok()?;
        restart()?;
        warns(NODE, "no_session", true)?;
        are_denied(&dialers)?;
        c.on(NODE, &["nft", "delete table inet cut"])?.ok()?;
        warns("m1", "cannot persist", true)?;
        // Without a manager there is no further change, so only a retry can write the file.
        c.on(NODE, &["nft", CUT])?.ok()?;
        fs::remove_dir(&obstacle)?;
        warns(NODE, "cannot persist", false)?;
        ensure!(records.exists(), "the records were not written again");
        Ok(())
    })();
    let _ = fs::remove_dir(&obstacle);
    c.on(NODE, &["nft", "delete table inet cut"])?;
    checked?;
    warns(NODE, "no_session", false)?;
    are_denied(&dialers)
}

//! Records that a stalled or full disk never got outlast their daemon. Without a manager, the next
//! one keeps their rules, and its balancing follows the peers.

use std::{fs, process::Command, time::Duration};

use anyhow::{Context as _, Result, ensure};
use mesh_lab::DaemonSignal;

use super::{NOTICE_TIMEOUT, disk::Frozen, on_loop_disk};
use crate::{
    cases::{
        availability::pause,
        paths::cut,
        policy::{are_denied, become_allowed, become_denied},
    },
    cluster::{Cluster, SOON, WHOAMI, eventually, run},
    dialer::Dialer,
    load::{Load, RATE},
};

const NODE: &str = "w2";
const PEER: &str = "w1";
/// Cuts the node off from the managers.
const CUT: &str = "add table inet cut; \
    add chain inet cut out { type filter hook output priority 0; }; \
    add rule inet cut out tcp dport 2377 drop";
/// A request that takes this long has lost its first SYN.
const SYN_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn a_crash_during_a_stall_loses_no_records(c: &Cluster) -> Result<()> {
    on_loop_disk(c, NODE, || {
        let dialers = start_open_service(c)?;
        let frozen = Frozen::freeze(c, NODE)?;
        change_records(c, &dialers)?;

        without_managers(c, &dialers, || {
            let row = c.lab.ps().into_iter().find(|row| row.name == NODE);
            let pid = row.and_then(|row| row.pid).context("the daemon does not run")?;
            c.on("router", &["kill", "-KILL", &pid.to_string()])?.ok()?;

            // A process cannot exit while one of its threads waits for the disk.
            drop(frozen);
            restart_alone(c, &dialers)?;
            balancing_follows_the_peer(c)
        })
    })
}

pub(super) fn a_crash_on_a_full_disk_loses_no_records(c: &Cluster) -> Result<()> {
    // Without a disk of its own, the directory would stand for the host's file system. The new
    // directory keeps the records from taking the space that deleting their file frees.
    const FILL: &str = r#"findmnt -no SOURCE --mountpoint "$0" | grep -qx '/dev/loop[0-9]*'
        cd "$0"; mkdir records.msgpack.new filler
        fallocate -l 8G filler/most || ! head -c 64M /dev/zero >filler/rest"#;

    let dir = c.lab.places().state_dir(NODE);
    let make_room = || {
        let _ = fs::remove_dir_all(dir.join("filler"));
        let _ = fs::remove_dir(dir.join("records.msgpack.new"));
    };
    let check = || {
        let dialers = start_open_service(c)?;
        let mut fill = Command::new("sh");
        fill.args(["-ec", FILL]).arg(&dir);

        // A daemon that runs could still append to the last block of its file.
        c.lab.end_daemon(NODE, DaemonSignal::Kill)?;
        let filled = run(fill, b"");
        c.lab.start(NODE)?;
        filled?.ok()?;
        change_records(c, &dialers)?;

        without_managers(c, &dialers, || {
            restart_alone(c, &dialers)?;
            balancing_follows_the_peer(c)?;
            make_room();
            Ok(())
        })
    };
    on_loop_disk(c, NODE, || check().inspect_err(|_| make_room()))
}

fn start_open_service(c: &Cluster) -> Result<[Dialer; 1]> {
    let dialers = [Dialer::outside(c, c.lab.node(NODE)?.address, 8080)];
    c.service("--name closed -p 8080:7 --constraint node.hostname==w2 --allow-from any", WHOAMI)?;
    become_allowed(&dialers)?;
    Ok(dialers)
}

fn change_records(c: &Cluster, dialers: &[Dialer]) -> Result<()> {
    // A write that hangs may still end at the thaw, so the first must not be that of the rule.
    c.service("--name other -p 8081:80 --mode global --constraint node.hostname!=w2", WHOAMI)?;
    let url = format!("http://{}:8081/", c.lab.node(NODE)?.address);
    eventually("the new port", SOON, || c.fetch("client", &url))?;

    allow(c, "none")?;
    become_denied(dialers)
}

fn allow(c: &Cluster, peers: &str) -> Result<()> {
    let line = format!("service update --detach --label-add mesh.allow-from={peers} closed");
    c.meshctl("m1", &line)?.ok().map(drop)
}

/// Runs `check`, which leaves the disk working. The records must then reach it without a manager.
fn without_managers(
    c: &Cluster,
    dialers: &[Dialer],
    check: impl FnOnce() -> Result<()>,
) -> Result<()> {
    c.on(NODE, &["nft", CUT])?.ok()?;
    let checked = check().and_then(|()| {
        eventually("the records to be written", SOON, || {
            ensure!(!c.lab.places().pins_of(NODE).join("unsaved").exists(), "they are pinned");
            Ok(())
        })?;
        restart_alone(c, dialers)
    });
    c.on(NODE, &["nft", "delete table inet cut"])?.ok()?;
    checked?;

    allow(c, "any")?;
    become_allowed(dialers)
}

fn restart_alone(c: &Cluster, denied: &[Dialer]) -> Result<()> {
    c.lab.end_daemon(NODE, DaemonSignal::Kill)?;
    c.lab.start(NODE)?;

    eventually("the node to miss its managers", NOTICE_TIMEOUT, || {
        let warnings = c.lab.call(NODE, "GET", "/mesh/warnings", None)?;
        ensure!(format!("{warnings:?}").contains("no_session"), "{warnings:?}");
        Ok(())
    })?;
    are_denied(denied)
}

fn balancing_follows_the_peer(c: &Cluster) -> Result<()> {
    let address = c.lab.node(NODE)?.address;
    let is_balanced = |has_peer: bool| -> Result<()> {
        let load = Load::through(c, &[address], 8081, RATE)?;
        pause();
        let report = load.stop()?;

        report.none_failed()?;
        ensure!(report.requests.iter().all(|request| request.latency < SYN_TIMEOUT), "{report}");
        ensure!(report.last_answer_of(PEER).is_some() == has_peer, "{report}");
        Ok(())
    };
    eventually("the peer to get requests", SOON, || is_balanced(true))?;

    cut(c, PEER, false)?;
    let withdrawn = eventually("the peer to leave the balancing", SOON, || is_balanced(false));
    c.lab.heal()?;
    withdrawn?;

    eventually("the peer to get requests again", SOON, || is_balanced(true))
}

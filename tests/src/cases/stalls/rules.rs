//! Rules that a stalled disk never got outlast their daemon.

use anyhow::{Context as _, Result, ensure};
use mesh_lab::DaemonSignal;

use super::{NOTICE_TIMEOUT, disk::Frozen, on_loop_disk};
use crate::{
    cases::policy::{are_denied, become_allowed, become_denied},
    cluster::{Cluster, WHOAMI, eventually},
    dialer::Dialer,
};

const NODE: &str = "w2";
/// Cuts the node off from the managers.
const CUT: &str = "add table inet cut; \
    add chain inet cut out { type filter hook output priority 0; }; \
    add rule inet cut out tcp dport 2377 drop";

pub(super) fn a_crash_during_a_stall_opens_nothing(c: &Cluster) -> Result<()> {
    let dialers = [Dialer::outside(c, c.lab.node(NODE)?.address, 8080)];
    let allow = |peers: &str| {
        let line = format!("service update --detach --label-add mesh.allow-from={peers} closed");
        c.meshctl("m1", &line)?.ok()
    };

    on_loop_disk(c, NODE, || {
        let options = "--name closed -p 8080:7 --constraint node.hostname==w2 --allow-from any";
        c.service(options, WHOAMI)?;
        become_allowed(&dialers)?;

        // The write that hangs may still end at the thaw, so it must not be that of the rule.
        let frozen = Frozen::freeze(c, NODE)?;
        c.service("--name other -p 8081:7 --constraint node.hostname==w1", WHOAMI)?;
        become_allowed(&[Dialer::outside(c, c.lab.node(NODE)?.address, 8081)])?;
        allow("none")?;
        become_denied(&dialers)?;

        c.on(NODE, &["nft", CUT])?.ok()?;
        let checked = restart_alone(c, frozen).and_then(|()| are_denied(&dialers));
        c.on(NODE, &["nft", "delete table inet cut"])?.ok()?;
        checked?;

        allow("any")?;
        become_allowed(&dialers)
    })
}

fn restart_alone(c: &Cluster, frozen: Frozen) -> Result<()> {
    let row = c.lab.ps().into_iter().find(|row| row.name == NODE);
    let pid = row.and_then(|row| row.pid).context("the daemon does not run")?;
    c.on("router", &["kill", "-KILL", &pid.to_string()])?.ok()?;

    // A process cannot exit while one of its threads waits for the disk.
    drop(frozen);
    c.lab.end_daemon(NODE, DaemonSignal::Kill)?;
    c.lab.start(NODE)?;

    eventually("the node to miss its managers", NOTICE_TIMEOUT, || {
        let warnings = c.lab.call(NODE, "GET", "/mesh/warnings", None)?;
        ensure!(format!("{warnings:?}").contains("no_session"), "{warnings:?}");
        Ok(())
    })
}

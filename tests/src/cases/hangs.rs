//! The processes that a daemon supervises stop without dying.

use std::fs;

use anyhow::{Context as _, Result, ensure};

use super::{encryption::packet_process, group, restart::resolver};
use crate::cluster::{Cluster, SOON, WHOAMI, eventually};

group!("hangs": helpers_are_replaced_and_a_shim_is_reported);

fn helpers_are_replaced_and_a_shim_is_reported(c: &Cluster) -> Result<()> {
    c.network("app")?;
    for (name, node) in [("near", "w1"), ("hung", "w1"), ("far", "m1")] {
        let options = format!("--name {name} --network app --constraint node.hostname=={node}");
        c.service(&options, WHOAMI)?;
    }
    c.wait_running("far", 1)?;
    let [near, hung] = ["near", "hung"].map(|it| c.wait_running(it, 1)?.pop().context("no task"));
    let (near, hung) = (near?, hung?);
    let shim = c.lab.places().state_dir("w1").join(format!("tasks/{}/shim.pid", hung.id));
    let helpers = || anyhow::Ok([resolver(c)?, packet_process(c, "w1")?]);
    let (shim, stopped) = (fs::read_to_string(shim)?, helpers()?);
    let signal = |name| c.on("w1", &["kill", name, shim.trim(), &stopped[0], &stopped[1]]);
    let warns = |expected: bool| {
        eventually(&format!("the warning of the shim to be {expected}"), SOON, || {
            let status = c.meshctl("m1", "status")?.stdout;
            ensure!(status.contains("the shim of hung.1") == expected, "{status}");
            Ok(())
        })
    };
    signal("-STOP")?.ok()?;
    let result = warns(true).and_then(|()| {
        eventually("new processes", SOON, || {
            ensure!(helpers()?.iter().all(|pid| !stopped.contains(pid)), "{stopped:?} are left");
            c.fetch_in_task(&near.id, "http://far/")
        })
    });
    signal("-CONT")?;
    result?;
    warns(false)?;
    ensure!(c.wait_running("hung", 1)?[0].id == hung.id, "the shim's task was replaced");
    Ok(())
}

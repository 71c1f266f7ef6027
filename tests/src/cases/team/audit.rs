//! The audit trail. Each node keeps its own part, and any manager can return the merged whole.

use std::fs;

use anyhow::{Result, ensure};
use mesh_lab::DaemonSignal;

use super::user::User;
use crate::{
    cases::group,
    cluster::{Cluster, SOON, eventually},
};

group!("audit": any_manager_shows_every_nodes_records, a_trail_outlasts_its_daemon);

fn expect(c: &Cluster, flags: &str, lines: &[&str]) -> Result<()> {
    let format = "{{.Node}},{{.User}},{{.Action}},{{.Result}}";
    let output = c.meshctl("m3", &format!("audit --format {format} {flags}"))?.ok()?;
    ensure!(output.lines().eq(lines.iter().copied()), "audit {flags}: {output}");
    Ok(())
}

fn any_manager_shows_every_nodes_records(c: &Cluster) -> Result<()> {
    let user = User::create(c, "vera", "--role viewer")?;
    c.service("--name audited --env KEY=hunter22", "sleep 1d")?;
    c.wait_running("audited", 1)?;
    c.meshctl("m2", "task exec audited.1 -- echo hunter22")?.ok()?;
    user.docker("service rm audited")?.refused(&["permission denied"])?;
    expect(c, "-n 2 audited", &["m2,uid:0,task exec,ok", "m1,vera,service remove,refused"])?;
    c.meshctl("m1", "user rm vera")?.ok()?;
    user.docker("service ls")?.refused(&[])?;
    let all = c.meshctl("m2", "audit --format json")?.ok()?;
    ensure!(all.contains("user login") && !all.contains("hunter22"), "{all}");
    Ok(())
}

fn a_trail_outlasts_its_daemon(c: &Cluster) -> Result<()> {
    c.docker("w1", "volume create ledger")?.ok()?;
    c.lab.end_daemon("w1", DaemonSignal::Stop)?;
    let without = c.meshctl("m3", "audit ledger");
    c.lab.restart_daemon_with("w1", &["--audit-to-log"])?;
    let without = without?;
    ensure!(without.stderr.contains("the records of w1 are missing"), "{without:?}");
    eventually("the worker's API", SOON, || c.docker("w1", "volume rm ledger")?.ok())?;
    let both = ["w1,uid:0,volume create,ok", "w1,uid:0,volume remove,ok"];
    eventually("the worker's records", SOON, || expect(c, "ledger", &both))?;
    let log = fs::read_to_string(c.lab.places().log("w1"))?;
    let is_logged = log.lines().any(|it| it.contains("volume remove") && it.contains("ledger"));
    ensure!(is_logged, "the log lacks the record");
    c.wait_node("m1", "w1", "Ready")
}

//! Runs each `meshctl lab` command that waits against each way in which a node can fail to come up.

use std::{fs, os::unix::fs::PermissionsExt as _, process::Command};

use anyhow::{Context, Result, ensure};
use mesh_lab::LabName;

use crate::cluster::{Cluster, run};

/// What a node does before it starts `meshd`, and how the command then ends.
struct Fate {
    script: &'static str,
    seconds_until_ctrl_c: &'static str,
    status: i32,
    error: &'static str,
}

const SUCCEEDS: Fate = Fate { script: "", seconds_until_ctrl_c: "150", status: 0, error: "" };
const EXITS: Fate = Fate { script: "exit 0", status: 1, error: "does not start", ..SUCCEEDS };
const HANGS: Fate =
    Fate { script: "exec sleep infinity", seconds_until_ctrl_c: "4", status: 130, error: "" };
const CANNOT_JOIN: Fate =
    Fate { script: "ip route add unreachable 192.0.2.11", error: "to the cluster", ..EXITS };

const TABLE: &[(&str, &[Fate])] = &[
    ("up --managers 1 --workers 1", &[EXITS, HANGS, CANNOT_JOIN, SUCCEEDS]),
    ("node w1 restart", &[HANGS, SUCCEEDS, EXITS]),
    ("node w1 start", &[EXITS, SUCCEEDS]),
    ("add-node", &[EXITS, HANGS, CANNOT_JOIN, SUCCEEDS]),
];

pub(super) fn only_a_lab_that_comes_up_exits_with_zero(c: &Cluster) -> Result<()> {
    let name: LabName = format!("{}-up", c.lab.name()).parse()?;
    fs::copy(c.lab.meshctl(), c.lab.places().state.join("meshctl"))?;

    let result = TABLE.iter().try_for_each(|(line, fates)| {
        fates.iter().try_for_each(|fate| {
            check(c, &name, line, fate).with_context(|| format!("after {:?}", fate.script))
        })
    });

    mesh_lab::down(&name)?;
    result
}

fn check(c: &Cluster, name: &LabName, line: &str, fate: &Fate) -> Result<()> {
    if line.starts_with("up") {
        mesh_lab::down(name)?;
    }

    // A lab runs the `meshd` that is beside its `meshctl`.
    let wrapper = c.lab.places().state.join("meshd");
    let meshd = c.lab.meshctl().with_file_name("meshd");
    fs::write(&wrapper, format!("#!/bin/sh\n{}\nexec '{}' \"$@\"", fate.script, meshd.display()))?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;

    let mut command = Command::new("timeout");
    command.args(["--preserve-status", "--signal=INT", fate.seconds_until_ctrl_c]);
    command.arg(wrapper.with_file_name("meshctl"));
    command.args(["lab", "--name", name.as_str()]).args(line.split(' '));

    let result = run(command, b"")?;
    ensure!(result.status == fate.status && result.stderr.contains(fate.error), "{result:?}");
    Ok(())
}

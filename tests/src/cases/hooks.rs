//! Hooks that run before and after a task is attached to a network or detached from it.

use std::{fs, path::Path, process::Command};

use anyhow::{Result, ensure};
use mesh_lab::{DaemonSignal, Role};

use super::group;
use crate::cluster::{Cluster, SOON, eventually, run};

group!("hooks": hooks_run_for_tasks_and_may_refuse_them, hooks_run_at_a_forced_leave);

/// A hook that logs each call and whether the interface exists. It rejects the service `denied`,
/// and fails at every detach.
const HOOK: &str = r#"
[ $CNI_IFNAME = eth0 ] || exit 0
about=$(grep -o '"name":"app"\|"service":"[a-z]*"' | cut -d'"' -f4 | sort | xargs)
[ $CNI_COMMAND = ADD ] && links=$(nsenter --net=$CNI_NETNS grep -c eth0 /proc/net/dev)
echo $1 $about $links >>${0%/*}/.calls
case "$1 $about" in
    "after-attach app denied") echo not on this node >&2; exit 1;;
    *detach*) echo cannot clean up; exit 1;;
esac
"#;

pub(super) fn install_hook(path: &Path, script: &str) -> Result<()> {
    // Let a child process write the file. If this process held it open while another test thread
    // forks, executing it could fail with ETXTBSY.
    let mut install = Command::new("install");
    install.args(["-D", "/dev/stdin"]).arg(path);
    run(install, format!("#!/bin/sh\n{script}\n").as_bytes())?.ok().map(drop)
}

fn hooks_run_for_tasks_and_may_refuse_them(c: &Cluster) -> Result<()> {
    let dir = c.lab.places().hooks_dir("w1");
    let outcome = with_hooks_in(c, &dir);
    let _ = fs::remove_dir_all(&dir);
    outcome
}

fn with_hooks_in(c: &Cluster, dir: &Path) -> Result<()> {
    let on = "--network app --constraint node.hostname==w1 --restart-condition none";
    let check_calls = |service: &str, expected: &[&str]| {
        let calls = fs::read_to_string(dir.join(".calls"))?;
        let calls = calls.lines().filter(|call| call.contains(service));
        let calls: Vec<_> =
            calls.map(|call| call.replace(&format!(" app {service}"), "")).collect();
        ensure!(calls == expected, "of {service}: {calls:?}");
        Ok(())
    };
    let all = ["before-attach 0", "after-attach 1", "before-detach", "after-detach"];
    c.network("app")?;
    c.service(&format!("--name early {on}"), "sleep 1d")?;
    install_hook(&dir.join("10-guard"), HOOK)?;
    c.service(&format!("--name later {on}"), "sleep 1d")?;

    c.lab.restart_daemon_with("w1", &[])?;
    let denied = format!("service create --runtime process --name denied {on} -- sleep 1d");
    c.meshctl("m1", &denied)?.refused(&["10-guard at after-attach of eth0", "not on this node"])?;
    ensure!(
        c.tasks("denied")?.iter().all(|task| task.state == "rejected"),
        "the denied task was started"
    );
    check_calls("denied", &all)?;

    c.meshctl("m1", "service rm early later")?.ok()?;
    eventually("both detaches", SOON, || {
        check_calls("early", &all[2..])?;
        check_calls("later", &all)?;
        let records = c.lab.places().state_dir("w1").join("hooked");
        ensure!(fs::read_dir(records)?.count() == 0, "an attachment is left");
        Ok(())
    })?;
    let log = fs::read_to_string(c.lab.places().log("w1"))?;
    ensure!(log.contains("cannot clean up"), "the failure at a detach is not in the log");

    // A task's gateway interface is normally named `gw0`, but it is `eth0` if the task joins no
    // network. Hooks must still get `CNI_IFNAME=gw0`, and looking up that name must find the
    // interface.
    let show = "[ $1 = after-attach ] || exit 0
        echo $CNI_IFNAME $(nsenter --net=$CNI_NETNS ip -br link show $CNI_IFNAME) >${0%/*}/.link";
    install_hook(&dir.join("10-guard"), show)?;
    c.service("--name lone --constraint node.hostname==w1", "sleep 1d")?;
    let link = fs::read_to_string(dir.join(".link"))?;
    ensure!(link.starts_with("gw0 eth0@"), "{link}");
    Ok(())
}

/// The detach hooks run even on a node that cannot resume its membership, and so knows no tasks.
fn hooks_run_at_a_forced_leave(c: &Cluster) -> Result<()> {
    c.network("app")?;
    let node = c.lab.add_node(Role::Worker, Vec::new())?.name;
    let leave = || {
        let dir = c.lab.places().hooks_dir(&node);
        install_hook(&dir.join("10-guard"), HOOK)?;
        c.service(
            &format!("--name web --network app --constraint node.hostname=={node}"),
            "sleep 1d",
        )?;
        c.lab.end_daemon(&node, DaemonSignal::Stop)?;
        fs::write(c.lab.places().state_dir(&node).join("member.json"), "{")?;
        c.lab.start(&node)?;
        c.meshctl(&node, "swarm leave")?.refused(&["cannot resume its membership"])?;
        c.meshctl(&node, "swarm leave --force")?.ok()?;
        let calls = fs::read_to_string(dir.join(".calls"))?;
        ensure!(calls.ends_with("1\nbefore-detach app web\nafter-detach app web\n"), "{calls}");
        Ok(())
    };
    let outcome = leave();
    c.lab.remove_node(&node)?;
    outcome
}

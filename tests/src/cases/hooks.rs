//! Hooks around the attachments of services' tasks.

use std::{fs, path::Path, process::Command};

use anyhow::{Result, ensure};

use super::group;
use crate::cluster::{Cluster, SOON, eventually, run};

group!("hooks": hooks_hear_of_tasks_and_may_refuse_them);

/// Notes whether the interface is there, refuses one service, and fails at every detach.
const HOOK: &str = r#"#!/bin/sh
[ $CNI_IFNAME = eth0 ] || exit 0
about=$(grep -o '"name":"app"\|"service":"[a-z]*"' | cut -d'"' -f4 | sort | xargs)
[ $CNI_COMMAND = ADD ] && links=$(nsenter --net=$CNI_NETNS grep -c eth0 /proc/net/dev)
echo $1 $about $links >>${0%/*}/.calls
case "$1 $about" in
    "after-attach app denied") echo not on this node >&2; exit 1;;
    *detach*) echo cannot clean up; exit 1;;
esac
"#;

fn hooks_hear_of_tasks_and_may_refuse_them(c: &Cluster) -> Result<()> {
    let dir = c.lab.places().hooks_dir("w1");
    let outcome = with_hooks_in(c, &dir);
    let _ = fs::remove_dir_all(&dir);
    outcome
}

fn with_hooks_in(c: &Cluster, dir: &Path) -> Result<()> {
    let on = "--network app --constraint node.hostname==w1 --restart-condition none";
    let heard = |service: &str, expected: &[&str]| {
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
    // A file that this process wrote may be busy while other plans fork.
    let mut install = Command::new("install");
    install.args(["-D", "/dev/stdin"]).arg(dir.join("10-guard"));
    run(install, HOOK.as_bytes())?.ok()?;
    c.service(&format!("--name later {on}"), "sleep 1d")?;

    c.lab.restart_daemon_with("w1", &[])?;
    let denied = format!("service create --runtime process --name denied {on} -- sleep 1d");
    c.meshctl("m1", &denied)?.refused(&["10-guard at after-attach of eth0", "not on this node"])?;
    ensure!(c.tasks("denied")?.iter().all(|task| task.state == "rejected"), "it was started");
    heard("denied", &all)?;

    c.meshctl("m1", "service rm early later")?.ok()?;
    eventually("both detaches", SOON, || {
        heard("early", &all[2..])?;
        heard("later", &all)?;
        let kept = c.lab.places().state_dir("w1").join("hooked");
        ensure!(fs::read_dir(kept)?.count() == 0, "an attachment is left");
        Ok(())
    })?;
    let log = fs::read_to_string(c.lab.places().log("w1"))?;
    ensure!(log.contains("cannot clean up"), "the failure at a detach is not in the log");
    Ok(())
}

//! Both CLIs work for non-admin roles, and can do only what the role permits.

use anyhow::{Result, ensure};

use super::user::User;
use crate::{
    cases::{containers::push, group},
    cluster::{Cluster, SOON, eventually},
};

group!("roles": a_deployer_runs_a_stack_that_a_viewer_only_sees,
    an_admins_volume_with_options_needs_a_grant, a_viewer_sees_no_mirror_and_no_container);

const STACK: &str = "
services:
  app:
    image: busybox
    command: [sh, -c, 'echo started; sleep 1d']
    stop_signal: SIGKILL
    environment: {PASSWORD: hunter2}
    volumes: ['data:/data']
volumes:
  data:
";

fn a_deployer_runs_a_stack_that_a_viewer_only_sees(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    let owner = User::create(c, "olga", "--role deployer")?;
    let other = User::create(c, "otto", "--role deployer")?;
    let viewer = User::create(c, "vera", "--role viewer")?;
    let deploy = "stack deploy --detach -c - wiki";
    owner.run("docker", deploy, STACK.as_bytes())?.ok()?;
    c.wait_running("wiki_app", 1)?;
    owner.docker("service scale --detach wiki_app=2")?.ok()?;
    c.wait_running("wiki_app", 2)?;
    let environment = owner.meshctl("task exec wiki_app.2 env")?.ok()?;
    ensure!(environment.contains("PASSWORD=hunter2"), "scaling lost a value: {environment}");
    eventually("the log", SOON, || {
        let log = owner.docker("service logs wiki_app")?.ok()?;
        ensure!(log.contains("started"), "{log}");
        Ok(())
    })?;
    let bind = "service update --detach --mount-add type=bind,src=/etc,dst=/host wiki_app";
    owner.docker(bind)?.refused(&["--allow-add bind=/etc"])?;

    for program in ["docker", "meshctl"] {
        for line in [
            "info",
            "node ls",
            "stack ps wiki",
            "service inspect wiki_app",
            "service inspect --pretty wiki_app",
        ] {
            let seen = viewer.run(program, line, b"")?.ok()?;
            ensure!(!seen.contains("hunter2"), "{program} {line}: {seen}");
        }
        for user in [&viewer, &other] {
            user.run(program, deploy, STACK.as_bytes())?.refused(&["permission denied"])?;
            user.run(program, "service logs wiki_app", b"")?.refused(&["permission denied"])?;
        }
    }

    // By now the stack's volume exists. It belongs to `owner`, so it must not prevent that user
    // from deploying again.
    owner.run("meshctl", deploy, STACK.as_bytes())?.ok()?;
    owner.docker("stack rm wiki")?.ok()?;
    other.run("docker", deploy, STACK.as_bytes())?.refused(&["is not this user's"])?;
    for node in ["m1", "m2", "m3", "w1"] {
        let remove = || c.docker(node, "volume rm --force wiki_data")?.ok();
        eventually("the volume's removal", SOON, remove)?;
    }
    Ok(())
}

fn an_admins_volume_with_options_needs_a_grant(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    let user = User::create(c, "dora", "--role deployer --stack depot")?;
    c.docker("w1", "volume create --opt type=tmpfs --opt device=tmpfs depot_1")?.ok()?;
    let create = "service create --detach --name depot_app --stop-signal SIGKILL \
                  --label com.docker.stack.namespace=depot --constraint node.hostname==w1 \
                  --restart-delay 1s --mount src=depot_{{.Task.Slot}},dst=/data busybox sleep 1d";
    user.docker(create)?.ok()?;
    eventually("the node's refusal", SOON, || {
        let tasks = user.docker("service ps --no-trunc depot_app")?.ok()?;
        ensure!(tasks.contains("volume depot_1 has mount options"), "{tasks}");
        Ok(())
    })?;
    c.meshctl("m1", "user update --allow-add volume-options dora")?.ok()?;
    user.docker("service update --detach --force depot_app")?.ok()?;
    c.wait_running("depot_app", 1)?;
    user.docker("service rm depot_app")?.ok()?;
    eventually("the volume's removal", SOON, || c.docker("w1", "volume rm depot_1")?.ok().map(drop))
}

fn a_viewer_sees_no_mirror_and_no_container(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    let viewer = User::create(c, "vera", "--role viewer")?;
    let only_an_admin_sees = |line: &str, words: &str| {
        eventually(&format!("`{line}` to show {words} to an admin alone"), SOON, || {
            let (all, seen) = (c.docker("m1", line)?.ok()?, viewer.docker(line)?.ok()?);
            ensure!(all.contains(words) && !seen.contains(words), "{all}\n{seen}");
            Ok(())
        })
    };
    c.docker("m1", "service create --detach --no-resolve-image --name lost missing")?.ok()?;
    only_an_admin_sees("service ps --no-trunc lost", &mesh_lab::topology::CLIENT.to_string())?;
    c.docker("m1", "run --detach --name hidden busybox sleep 1d")?.ok()?;
    let checked = only_an_admin_sees("network inspect bridge", "hidden");
    c.docker("m1", "rm --force hidden")?.ok()?;
    checked
}

//! Third-party API clients, such as Compose and docker-py, installed unmodified from their package
//! registries. The projects and scripts that they run are in `tests/clients`.

use std::{env, fs, os::unix::fs::symlink, path::Path};

use anyhow::{Context, Result, ensure};

use super::{NODE, Node, cases};
use crate::{
    cases::{containers::push, join},
    cluster::run,
    runner::Skipped,
};

cases!("clients": compose_runs_a_project);

/// The clients that take long to install.
pub mod long {
    use super::{
        ansible_changes_only_what_differs, bollard_parses_every_answer, cases,
        docker_py_manages_containers, nomad_runs_a_job_on_an_overlay, opentofu_plans_nothing_twice,
        testcontainers_serves_tests, the_newest_compose_runs_a_project,
    };

    cases!("clients": the_newest_compose_runs_a_project, docker_py_manages_containers,
        testcontainers_serves_tests, ansible_changes_only_what_differs,
        bollard_parses_every_answer, opentofu_plans_nothing_twice, nomad_runs_a_job_on_an_overlay);
}

pub(super) const INPUTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/clients");
/// The directory below which `cargo xtask` installs the clients.
pub(super) const TARGET: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target");

/// Runs a command on the node itself, because API clients expect published ports on the local host.
/// The environment is cleared, because the user's settings could point the client at another Docker
/// daemon.
fn client(n: &Node<'_>, command: &[&str]) -> Result<String> {
    let mut client = n.c.lab.exec(NODE, &["env", "-i", "-C", INPUTS, "LANG=C.UTF-8"]);
    client.arg(format!("DOCKER_HOST=unix://{}", n.c.lab.places().socket(NODE).display()));
    client.arg(format!("HOME={}", n.scratch().display()));
    client.arg(format!("PATH={}", env::var("PATH")?)).args(command);
    run(client, b"")?.ok()
}

/// Returns the path of a program that `cargo xtask` installs only for the long test run. Skips the
/// case if the program is missing.
pub(super) fn installed(program: &str) -> Result<String> {
    let path = format!("{TARGET}/clients/{program}");
    let remedy = "`cargo xtask test long-clients` installs it";
    ensure!(Path::new(&path).exists(), Skipped(format!("there is no {path}; {remedy}")));
    Ok(path)
}

fn compose_runs_a_project(n: &Node<'_>) -> Result<()> {
    compose_session(n, "compose")
}

fn the_newest_compose_runs_a_project(n: &Node<'_>) -> Result<()> {
    compose_session(n, "docker")
}

/// Replays the commands in `session.txt` with the Compose plugin that `cargo xtask` has unpacked in
/// `target/peers/{peer}`.
fn compose_session(n: &Node<'_>, peer: &str) -> Result<()> {
    let plugins = format!("{TARGET}/peers/{peer}/package/usr/libexec/docker/cli-plugins");
    let plugin = Path::new(&plugins).join("docker-compose");
    ensure!(plugin.exists(), "there is no {}: run `cargo xtask setup`", plugin.display());
    let settings = n.scratch().join(".docker");
    fs::create_dir(&settings)?;
    symlink(plugins, settings.join("cli-plugins"))?;
    replay(n, "compose/session.txt", "cd compose", "60")
}

/// Runs each command of a session after `prelude`, for at most `seconds`, and checks its output.
pub(super) fn replay(n: &Node<'_>, file: &str, prelude: &str, seconds: &str) -> Result<()> {
    let session = fs::read_to_string(format!("{INPUTS}/{file}"))?;
    for step in session.split("\n$ ").skip(1) {
        let mut lines = step.lines().filter(|line| !line.starts_with('#'));
        let script = format!("{prelude}; {}", lines.next().context("an empty command")?);
        let expected: Vec<_> = lines.flat_map(str::split_whitespace).collect();
        let printed = client(n, &["timeout", seconds, "bash", "-euo", "pipefail", "-c", &script])?;
        let printed: Vec<_> = printed.split_whitespace().collect();
        ensure!(printed == expected, "{script}: printed {printed:?}, not {expected:?}");
    }
    Ok(())
}

fn opentofu_plans_nothing_twice(n: &Node<'_>) -> Result<()> {
    let prefix = installed("tofu")?;
    let address = n.c.lab.node(NODE)?.address;
    n.ok(&format!("docker swarm init --advertise-addr {address}; cp {INPUTS}/main.tf ."))?;
    let tofu = |line: &str| {
        client(n, &["sh", "-c", &format!("cd; timeout 120 {prefix}/bin/tofu {line} -no-color >&2")])
    };
    tofu("fmt -check -diff")?;
    tofu(&format!("init -plugin-dir {prefix}/plugins"))?;
    for release in [1, 2] {
        tofu(&format!("apply -auto-approve -var release={release}"))?;
        tofu(&format!("plan -detailed-exitcode -var release={release}"))?;
    }
    tofu("destroy -auto-approve -var release=2").map(drop)
}

fn nomad_runs_a_job_on_an_overlay(n: &Node<'_>) -> Result<()> {
    let nomad = installed("nomad/bin")?;
    let meshctl = n.c.lab.meshctl().to_string_lossy();
    join::init(n.c, NODE)?;
    n.ok("docker network create -d overlay --attachable app")?;
    n.serve("peer", "--network app")?;
    n.ok(r#"docker commit -c 'CMD ["sleep", "1d"]' peer pause:1"#)?;

    let port = n.port(8080)?;
    let private = ["unshare", "--mount-proc", "--pid", "--kill-child"];
    let script = ["bash", "nomad/run.sh", &nomad, &meshctl, &port];
    client(n, &[private.as_slice(), script.as_slice()].concat())?;

    n.ok("docker rm -f peer; docker rmi pause:1")?;
    n.soon_prints("docker network rm app", "app")
}

fn docker_py_manages_containers(n: &Node<'_>) -> Result<()> {
    client(n, &[&installed("python/bin/python")?, "with_docker_py.py"]).map(drop)
}

fn testcontainers_serves_tests(n: &Node<'_>) -> Result<()> {
    let python = installed("python/bin/python")?;
    push(n.c, "nginx")?;
    push(n.c, "redis")?;
    client(n, &[&python, "with_testcontainers.py"])?;
    n.soon_prints("docker ps -aq; docker volume ls -q; docker network ls -qf type=custom", "")
}

fn ansible_changes_only_what_differs(n: &Node<'_>) -> Result<()> {
    let ansible = installed("python/bin/ansible-playbook")?;
    let play = |variables: &str, changes: u8| -> Result<()> {
        let report = client(n, &[&ansible, "--diff", "--extra-vars", variables, "playbook.yml"])?;
        ensure!(report.contains(&format!(" changed={changes} ")), "{variables}: {report}");
        Ok(())
    };
    play("state=healthy", 4)?;
    play("state=started", 0)?;
    let pid = n.inspect("plain", "State.Pid")?;
    play("release=second memory=128M", 2)?;
    ensure!(n.inspect("plain", "State.Pid")? == pid, "a new limit restarted its container");
    n.prints("docker exec web sh -c 'echo $RELEASE'", "second")?;
    n.answers("client", &n.port(8080)?, "web")?;
    play("state=absent", 2)?;
    n.prints("docker ps -aq", "")
}

fn bollard_parses_every_answer(n: &Node<'_>) -> Result<()> {
    client(n, &[&installed("bollard/debug/with-bollard")?]).map(drop)
}

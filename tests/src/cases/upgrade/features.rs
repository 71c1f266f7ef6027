//! The features that the last release lacks, each tried while a worker of that release (the "old
//! worker") is in the cluster.
//!
//! A feature must work, or be refused with a message that names the feature or the old worker. It
//! must never be accepted and then ignored. Where the old worker only keeps its former behaviour, a
//! warning must name that worker.
//!
//! **Add a row to `FEATURES` for each new feature.** The rows also run beside a worker of 0.3 or
//! 0.2, together with `SINCE_0_4`, and beside 0.2 with those of [`super::beside_0_2`].
//!
//! The managers run this build, and have raised `Store::level` to match. The network `app` and the
//! image `busybox` exist, and `ingress` has 32 addresses. The service `standing` runs on the worker
//! and must keep running. Other services are removed after each row. A row must undo any other
//! change itself.

use anyhow::{Result, ensure};

use super::{beside_0_2, cli::Cli, daemons::WORKER, ports::Port, volumes};
use crate::{
    cases::{
        doctor::{check_rows, doctor},
        sockets::commands::Forward,
    },
    cluster::{Cluster, SOON, Task, eventually},
    released::Release,
};

/// A row of `FEATURES`: a feature to try while a worker still runs an earlier release.
pub(super) struct Feature {
    pub(super) name: &'static str,
    /// Uses the feature, and checks the result or the refusal.
    pub(super) check: fn(&Cluster) -> Result<()>,
    /// The ports that `check` tries to publish, each with the nodes on which it must answer
    /// afterwards.
    pub(super) ports: &'static [Port],
}

const FEATURES: &[Feature] = &[
    Feature {
        name: "a container from new managers",
        check: a_container_runs_on_the_old_worker,
        ports: &[Port::Everywhere(8100), Port::Only(WORKER, 8101)],
    },
    Feature { name: "host names with a dot", check: a_host_name_names_the_old_worker, ports: &[] },
    Feature { name: "login", check: a_group_is_mapped_beside_the_old_worker, ports: &[] },
    Feature { name: "routed addresses", check: a_routed_pool_waits_for_the_old_worker, ports: &[] },
    Feature { name: "bandwidth limits", check: a_limit_waits_for_the_old_worker, ports: &[] },
    Feature { name: "outgoing addresses", check: egress_waits_for_the_old_worker, ports: &[] },
    Feature { name: "doctor", check: the_doctor_includes_the_old_worker, ports: &[] },
    Feature { name: "forward, capture", check: sockets_name_the_old_worker, ports: &[] },
    Feature {
        name: "volume move",
        check: volumes::only_moves_with_the_old_worker_are_refused,
        ports: &[],
    },
];

/// The features that came with 0.4, which are tried only beside an earlier release.
const SINCE_0_4: &[Feature] = &[
    Feature { name: "shared images", check: sharing_names_the_old_worker, ports: &[] },
    Feature { name: "network bench", check: a_benchmark_names_the_old_worker, ports: &[] },
    Feature { name: "floating addresses", check: addresses_wait_for_the_old_worker, ports: &[] },
    Feature {
        name: "names, routes, multicast",
        check: layer2_waits_for_the_old_worker,
        ports: &[],
    },
];

/// Commands that need upgraded managers. While any manager runs the last release, each must be
/// refused with an error that has the word beside it.
const NEED_NEW_MANAGERS: &[(&str, &str)] = &[
    ("service create --detach --label mesh.volumes=stay busybox", "mesh.volumes"),
    ("volume move shop_rows m2", "volume"),
    ("volume use shop_rows w1", "volume"),
    ("user create bakers --role viewer --group bakers", "login"),
    ("user provider set --issuer https://login.invalid --client-id mesh", "login"),
];

/// The features to try beside a worker of `release`.
pub(super) fn beside(release: Release) -> impl Iterator<Item = &'static Feature> {
    let older = if release == Release::V0_2 { beside_0_2::FEATURES } else { &[] };
    let since_0_4 = if release.level < Release::V0_4.level { SINCE_0_4 } else { &[] };
    FEATURES.iter().chain(since_0_4).chain(older)
}

/// The commands that are refused while a manager runs `release`, each with a word of its error.
pub(super) fn refused_commands(release: Release) -> Vec<(String, &'static str)> {
    let older = if release == Release::V0_2 { beside_0_2::NEED_NEW_MANAGERS } else { &[] };
    let flags = older
        .iter()
        .map(|&(flag, value)| (format!("service create --detach {flag} {value} busybox"), flag));

    NEED_NEW_MANAGERS.iter().map(|&(line, word)| (line.to_owned(), word)).chain(flags).collect()
}

/// Creates a service of busybox containers on a node, and does not wait for it.
fn create(c: &Cluster, node: &str, options: &str, script: &str) -> Result<()> {
    let line = format!(
        "service create --detach --init --constraint node.hostname=={node} {options} busybox sh -c"
    );
    Cli::current(c).run("m1", &line, &[script], "")?.ok().map(drop)
}

/// Like [`create`], but waits for the service's only task.
pub(super) fn start(
    c: &Cluster,
    node: &str,
    name: &str,
    options: &str,
    script: &str,
) -> Result<Task> {
    create(c, node, &format!("--name {name} {options}"), script)?;
    Ok(c.wait_running(name, 1)?.remove(0))
}

pub(super) const HTTPD: &str = "exec busybox httpd -f -h /etc";

fn a_host_name_names_the_old_worker(c: &Cluster) -> Result<()> {
    start(c, WORKER, "mq", "--network app --hostname mq1.mq.test", HTTPD)?;
    eventually("the warning", SOON, || {
        let status = Cli::current(c).run("m1", "status", &[], "")?.stdout;
        ensure!(status.contains("--hostname") && status.contains("earlier release"), "{status}");
        Ok(())
    })
}

fn sockets_name_the_old_worker(c: &Cluster) -> Result<()> {
    let cli = Cli::current(c);
    let refusal = format!("node {WORKER} runs an older version");
    cli.run("m1", "capture --duration 1s -w - standing", &[], "")?.refused(&[&refusal])?;

    let meshctl = c.host_command(cli.program().to_owned(), "m1");
    let forward = Forward::start(c, meshctl, "standing", 80)?;
    ensure!(forward.greeted(c).is_err());
    forward.process.wait_for(&refusal, 1)
}

/// A service that uses no new feature must still run on a worker of the last release, even if this
/// build adds fields to its spec.
fn a_container_runs_on_the_old_worker(c: &Cluster) -> Result<()> {
    let cli = Cli::current(c);
    cli.run("m1", "secret create word -", &[], "sesame")?.ok()?;
    let ports = "--publish 8100:80 --publish mode=host,published=8101,target=80";
    let options = format!("--network app --secret word --mount src=plain,dst=/data {ports}");
    let task = start(c, WORKER, "plain", &options, &format!("echo started; {HTTPD}"))?;
    let secret = cli.sh(&task.id, "cat /run/secrets/word")?;
    ensure!(secret == "sesame", "the secret is {secret:?}");
    eventually("its output", SOON, || {
        let logs = cli.ok("m1", "service logs --raw plain")?;
        ensure!(logs == "started", "it is {logs:?}");
        Ok(())
    })?;
    // The new `meshctl` also works against the old daemon.
    let volumes = cli.ok(WORKER, "volume ls -q")?;
    ensure!(volumes == "plain", "the worker has the volumes {volumes:?}");
    Ok(())
}

fn a_limit_waits_for_the_old_worker(c: &Cluster) -> Result<()> {
    c.meshctl("m1", "service update --detach --label-add mesh.bandwidth=out=1mbit standing")?
        .refused(&["mesh.bandwidth", WORKER])
}

/// Only managers know of logins.
fn a_group_is_mapped_beside_the_old_worker(c: &Cluster) -> Result<()> {
    c.meshctl("m1", "user create bakers --role deployer --group /bakery")?.ok()?;
    let users = c.meshctl("m1", "user ls")?.ok()?;
    ensure!(users.contains("/bakery"), "{users}");

    c.meshctl("m1", "user rm bakers")?.ok().map(drop)
}

fn sharing_names_the_old_worker(c: &Cluster) -> Result<()> {
    let line = format!("image share --node {WORKER} busybox");
    Cli::current(c).run("m1", &line, &[], "")?.refused(&["upgrade meshd", WORKER])
}

fn the_doctor_includes_the_old_worker(c: &Cluster) -> Result<()> {
    eventually("the doctor to find no fault", SOON, || {
        let (rows, status) = doctor(c, "m1", "")?;
        ensure!(status == 0, "{rows:#?}");
        check_rows(&rows, &[("node ok  -> w1", ""), ("path ok w1", "")])
    })
}

fn a_benchmark_names_the_old_worker(c: &Cluster) -> Result<()> {
    c.meshctl("m1", &format!("network bench m1 {WORKER}"))?.refused(&[WORKER, "too old"])
}

fn addresses_wait_for_the_old_worker(c: &Cluster) -> Result<()> {
    c.meshctl("m1", "swarm update --address-pool 192.0.2.100")?.ok()?;
    c.meshctl("m1", "service create --detach --address 192.0.2.100 --publish 8102:80 busybox")?
        .refused(&["a floating address", WORKER])
}

fn a_routed_pool_waits_for_the_old_worker(c: &Cluster) -> Result<()> {
    c.meshctl("m1", "swarm update --address-pool routed:198.18.0.1")?
        .refused(&["a routed address", WORKER])
}

fn egress_waits_for_the_old_worker(c: &Cluster) -> Result<()> {
    c.meshctl("m1", "service create --detach --label mesh.egress=192.0.2.11 busybox")?
        .refused(&["an outgoing address", WORKER])
}

fn layer2_waits_for_the_old_worker(c: &Cluster) -> Result<()> {
    for (label, value) in [("mesh.dns-name", "www"), ("mesh.routes", "192.168.50.0/24")] {
        let options = format!("--network app --publish 8103:80 --label {label}={value}");
        c.meshctl("m1", &format!("service create --detach {options} busybox"))?
            .refused(&[label, WORKER])?;
    }
    c.meshctl("m1", "network create --driver overlay --opt multicast lan")?
        .refused(&["multicast", WORKER])
}

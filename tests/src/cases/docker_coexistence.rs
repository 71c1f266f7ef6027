//! Docker Engine and mesh on the same host. The containers, services and published ports of both
//! work, and Docker's keep working when mesh stops.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Child,
};

use anyhow::{Context, Result, ensure};
use mesh_lab::{DaemonSignal, host::cgroup_root};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{containers::IMAGES, group, join};
use crate::cluster::{Cluster, CommandResult, SOON, eventually, field, host_of, run};

group!("docker_coexistence": docker_engine_and_mesh_coexist);

/// The directory into which `cargo xtask` unpacks Docker Engine.
pub(super) const PACKAGE: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../target/peers/docker/package");
/// The node that runs both Docker Engine and mesh.
const NODE: &str = "m1";

/// Docker Engine on a node. Dropping it removes its container and stops the daemon.
pub(super) struct Engine {
    daemon: Child,
    directory: PathBuf,
}

impl Drop for Engine {
    fn drop(&mut self) {
        let _ = self.run_cli("rm --force web");
        // `lab exec` has replaced itself with dockerd by now, so the child's pid is dockerd's.
        let pid = self.daemon.id().try_into().map(Pid::from_raw);
        let _ = pid.map(|pid| kill(pid, Signal::SIGTERM));
        let _ = self.daemon.wait();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

impl Engine {
    pub(super) fn start(c: &Cluster, node: &str) -> Result<Self> {
        ensure!(
            Path::new(PACKAGE).exists(),
            "Docker's engine is not here: run `cargo xtask setup`"
        );
        let places = c.lab.places();
        let directory = places.state.join(format!("d-{node}"));
        fs::create_dir_all(&directory)?;
        let cgroup = places.cgroup_of(node).join("docker");
        let script = format!(
            "PATH={PACKAGE}/usr/sbin:{PACKAGE}/usr/bin:$PATH exec dockerd --host unix://{0}/socket \
             --data-root {0}/data --exec-root {0}/exec --pidfile {0}/pid --cgroup-parent /{1} \
             >{0}/log 2>&1",
            directory.display(),
            cgroup.strip_prefix(cgroup_root()?)?.display()
        );
        let daemon = c.lab.exec(node, &["sh", "-c", &script]).spawn().context("start dockerd")?;
        let engine = Self { daemon, directory };
        eventually("Docker's engine to answer", SOON, || engine.run_cli("version")?.ok())
            .with_context(|| {
                fs::read_to_string(engine.directory.join("log")).unwrap_or_default()
            })?;
        Ok(engine)
    }

    pub(super) fn url(&self) -> String {
        format!("unix://{}/socket", self.directory.display())
    }

    pub(super) fn run_cli(&self, line: &str) -> Result<CommandResult> {
        let mut docker = std::process::Command::new("docker");
        docker.env("DOCKER_HOST", self.url());
        docker.args(line.split_whitespace());
        run(docker, b"")
    }

    pub(super) fn load(&self, image: &str) -> Result<()> {
        let archive = self.directory.join(format!("{image}.tar"));
        let from = format!("oci:{IMAGES}/{image}:latest");
        let to = format!("docker-archive:{}:{image}:latest", archive.display());
        let mut copy = std::process::Command::new("skopeo");
        copy.args(["--insecure-policy", "copy", "--quiet", &from, &to]);
        run(copy, b"")?.ok()?;
        self.run_cli(&format!("load --quiet --input {}", archive.display()))?.ok().map(drop)
    }

    /// Starts a container with a published port on a user-defined bridge network.
    fn serve(&self) -> Result<()> {
        self.load("busybox")?;
        self.run_cli("network create own")?.ok()?;
        let web = "run --detach --name web --hostname dockers --network own --publish 8081:80 \
                   busybox busybox httpd -f -p 80 -h /etc";
        self.run_cli(web)?.ok().map(drop)
    }

    /// Checks that the container serves the client and can reach external hosts.
    fn works(&self, c: &Cluster) -> Result<()> {
        eventually("Docker's container to work", SOON, || {
            let url = format!("http://{}:8081/hostname", c.lab.node(NODE)?.address);
            let served = c.on("client", &["curl", "-sS", "--max-time", "2", &url])?.ok()?;
            ensure!(served == "dockers", "{url} answers {served:?}");
            let pid = self.run_cli("inspect --format {{.State.Pid}} web")?.ok()?;
            let mut world = std::process::Command::new("nsenter");
            world.arg(format!("--net=/proc/{pid}/ns/net"));
            world.args(["curl", "-sS", "--max-time", "2", "http://198.51.100.7/"]);
            let answer = serde_json::from_str(&run(world, b"")?.ok()?)?;
            is_seen_as_the_node(c, &answer)
        })
    }
}

fn is_seen_as_the_node(c: &Cluster, answer: &serde_json::Value) -> Result<()> {
    let seen = field(answer, "client")?;
    ensure!(
        host_of(&seen)? == c.lab.node(NODE)?.address.to_string(),
        "the source address is {seen}"
    );
    Ok(())
}

/// Docker's firewall drops the packets that tasks send to external hosts. `swarm init`, `status`
/// and `doctor` all warn of this, and the command that they suggest fixes it.
fn docker_engine_and_mesh_coexist(c: &Cluster) -> Result<()> {
    join::leave_all(c)?;
    let engine = Engine::start(c, NODE)?;
    engine.serve()?;
    engine.works(c)?;

    let address = c.lab.node(NODE)?.address;
    let init = c.meshctl(NODE, &format!("swarm init --advertise-addr {address}"))?;
    ensure!(init.status == 0, "{init:?}");
    let status = c.meshctl(NODE, "status")?.ok()?;
    let doctor = c.meshctl(NODE, "doctor network")?.ok()?;
    let mut remedy = "";
    for output in [&status, &doctor, &init.stderr] {
        let line = output.lines().find(|line| line.contains("tasks do not reach the world"));
        let found =
            line.and_then(|line| line.find("iptables -I DOCKER-USER").map(|at| &line[at..]));
        remedy = found.with_context(|| format!("no remedy in {output}"))?;
    }
    c.on(NODE, &["sh", "-c", remedy])?.ok()?;

    c.web("--replicas 1 --publish 8080:80")?;
    let url = format!("http://{address}:8080/");
    eventually("the service to answer", SOON, || {
        ensure!(field(&c.fetch("client", &url)?, "service")? == "web");
        is_seen_as_the_node(c, &c.fetch_in_task("web.1", "http://www.example.test/")?)
    })?;
    engine.works(c)?;

    c.lab.end_daemon(NODE, DaemonSignal::Stop)?;
    engine.works(c)?;
    c.lab.start(NODE)?;
    join::leave_all(c)?;
    engine.works(c)
}

//! Drives either a mesh cluster or a Docker swarm through its CLI, and queries it through its API.
//! mesh implements Docker's interface, so nearly all code is shared.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::http;
use serde_json::Value;

use super::{
    MANY, image,
    watch::{self, TIMEOUT},
};

/// The name of the service with [`MANY`] tasks, and of its network.
pub(super) const NETWORK: &str = "many";
/// The name of a service with one idle task. The benchmark connects to other tasks from that task's
/// network namespace.
const PROBER: &str = "prober";

/// One side of the comparison: a mesh cluster or a Docker swarm. It has two nodes with the image
/// `busybox`, and a registry that serves the large image for the timed pull.
pub(super) struct Side {
    pub(super) name: &'static str,
    pub(super) cli: PathBuf,
    /// The manager's API socket. The timed image pull and the timed start of one container both run
    /// on the manager.
    pub(super) socket: PathBuf,
    /// The CLI arguments that start one container. The caller appends the image and the command.
    /// `remove` has the arguments that remove this container.
    pub(super) run: &'static str,
    pub(super) remove: &'static str,
    /// The name by which this cluster pulls the large image.
    pub(super) large: String,
    /// The program names of the cluster's daemons and shims.
    pub(super) programs: &'static [&'static str],
    /// Tears the cluster down when dropped.
    pub(super) _guard: Box<dyn std::any::Any>,
}

impl Side {
    pub(super) fn run_cli(&self, line: &str) -> Result<()> {
        self.with(&self.cli, line)
    }

    fn with(&self, program: &Path, line: &str) -> Result<()> {
        let host = format!("unix://{}", self.socket.display());
        let mut command = Command::new(program);
        command.env("DOCKER_HOST", &host).env("MESH_HOST", &host).args(line.split_whitespace());
        image::run(&mut command)
    }

    fn tasks(&self, service: &str) -> Result<Vec<Value>> {
        let tasks = http::call(&self.socket, "GET", "/tasks", None)?;
        let id = http::call(&self.socket, "GET", &format!("/services/{service}"), None)?;
        let tasks = tasks.as_array().into_iter().flatten();
        Ok(tasks.filter(|task| task["ServiceID"] == id["ID"]).cloned().collect())
    }

    /// Creates the overlay network and an idle task on the manager. The benchmark connects to other
    /// tasks from that task's namespace.
    pub(super) fn populate(&self) -> Result<()> {
        self.run_cli(&format!("network create --driver overlay {NETWORK}"))?;
        self.run_cli(&format!(
            "service create --detach --no-resolve-image --name {PROBER} --network {NETWORK} \
             --constraint node.role==manager busybox sleep 1d"
        ))?;
        self.until("the prober to run", || self.prober().map(|_| true))
    }

    /// Removes what [`Self::populate`] made.
    pub(super) fn clear(&self) -> Result<()> {
        self.run_cli(&format!("service rm {PROBER}"))?;
        self.until("the prober to go", || {
            let left = http::call(&self.socket, "GET", "/containers/json?all=true", None)?;
            Ok(left.as_array().is_some_and(Vec::is_empty))
        })?;
        self.run_cli(&format!("network rm {NETWORK}"))
    }

    /// Returns the network namespace of the task from which the benchmark connects to other tasks.
    pub(super) fn prober(&self) -> Result<PathBuf> {
        let tasks = self.tasks(PROBER)?;
        let pid = tasks.iter().find_map(|task| {
            let runs = task["Status"]["State"] == "running";
            task["Status"]["ContainerStatus"]["PID"].as_u64().filter(|pid| runs && *pid > 0)
        });
        Ok(format!("/proc/{}/ns/net", pid.context("the prober does not run")?).into())
    }

    pub(super) fn until(&self, what: &str, done: impl Fn() -> Result<bool>) -> Result<()> {
        let begin = Instant::now();
        while !done().unwrap_or(false) {
            ensure!(begin.elapsed() < TIMEOUT, "{}: waited in vain for {what}", self.name);
            // The interval grows with the wait: short operations are timed precisely, and slow ones
            // get little extra load from polling.
            std::thread::sleep((begin.elapsed() / 20).max(Duration::from_millis(10)));
        }
        Ok(())
    }

    /// Measures one round. The first three results are milliseconds: to start one container, to
    /// start [`MANY`] tasks, and to pull the large image. The fourth is the memory per container in
    /// MiB.
    pub(super) fn measure(&self, round: usize) -> Result<[f64; 4]> {
        let ms = |time: Duration| time.as_secs_f64() * 1000.0;
        // No other `sleep` on this machine has this duration, so it identifies the container's
        // process.
        let seconds = (1_000_000 + round).to_string();
        let start = || self.run_cli(&format!("{} busybox sleep {seconds}", self.run));
        let one = watch::until_runs(&seconds, start)?;
        self.run_cli(self.remove)?;

        let before = watch::memory(self.programs)?;
        let prober = self.prober()?;
        let start = || {
            self.run_cli(&format!(
                "service create --detach --no-resolve-image --name {NETWORK} --replicas {MANY} \
                 --network {NETWORK} busybox busybox httpd -f -p 80 -h /"
            ))
        };
        let many = watch::until_answer(MANY, &prober, start, || self.addresses())?;
        let memory = (watch::memory(self.programs)? - before) / MANY as f64;
        self.run_cli(&format!("service rm {NETWORK}"))?;
        self.until("the tasks to go", || Ok(watch::memory(&["busybox", "httpd"])? == 0.0))?;

        let begin = Instant::now();
        self.with(Path::new("docker"), &format!("pull --quiet {}", self.large))?;
        image::run(&mut Command::new("sync"))?;
        let pull = begin.elapsed();
        self.with(Path::new("docker"), &format!("image rm {}", self.large))?;
        Ok([ms(one), ms(many), ms(pull), memory])
    }

    /// Returns the addresses that the service's tasks have been given so far.
    fn addresses(&self) -> Result<Vec<String>> {
        let of = |task: &Value| {
            let attached = task["NetworksAttachments"].as_array()?;
            let on = attached.iter().find(|a| a["Network"]["Spec"]["Name"] == NETWORK)?;
            Some(on["Addresses"][0].as_str()?.split('/').next()?.to_owned())
        };
        Ok(self.tasks(NETWORK)?.iter().filter_map(of).collect())
    }
}

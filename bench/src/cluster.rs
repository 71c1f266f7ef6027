//! Sets up mesh for a benchmark: a lab with idle tasks, in whose namespaces the workloads run.

use std::{
    collections::BTreeMap,
    io::{Read, Write},
    os::unix::net::UnixStream,
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::{
    peers::Path,
    shell::{Netns, sh},
};

/// The port that the routing mesh publishes for the connection workload.
pub(crate) const PUBLISHED: u16 = 17_002;

/// Whether and how the lab's network is encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Setup {
    Clear,
    /// Encrypted with the cipher that each pair of nodes negotiates.
    Aes,
    /// Encrypted with ChaCha20-Poly1305.
    ChaCha,
}

impl Setup {
    /// Returns the lab's name. Each setup has its own, so that several can be up at once.
    fn lab(self) -> &'static str {
        match self {
            Self::Clear => "bench",
            Self::Aes => "benche",
            Self::ChaCha => "benchc",
        }
    }

    /// Removes the lab, if there is one.
    pub(crate) fn remove(self) {
        Cluster::remove(self.lab());
    }
}

fn meshctl() -> Result<PathBuf> {
    Ok(std::env::current_exe()?.with_file_name("meshctl"))
}

/// A running lab, which is removed when dropped.
#[derive(Debug)]
pub(crate) struct Cluster {
    lab: &'static str,
    meshctl: PathBuf,
    sockets: BTreeMap<String, PathBuf>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        Self::remove(self.lab);
    }
}

impl Cluster {
    /// Starts a lab with one manager, one worker, a network, an idle task on each node, and one
    /// server task behind a VIP and a published port.
    pub(crate) fn up(mtu: u32, via_device: bool, setup: Setup) -> Result<Self> {
        Self::named(setup.lab(), (mtu, via_device, setup), "")
    }

    /// Removes the lab of this name, if there is one.
    pub(crate) fn remove(lab: &str) {
        if let Ok(meshctl) = meshctl() {
            let _ = sh(&format!("{} lab down --name {lab}", meshctl.display()));
        }
    }

    /// Like [`Self::up`], but with a given lab name and extra flags for `network create`.
    pub(crate) fn named(
        lab: &'static str,
        (mtu, via_device, setup): (u32, bool, Setup),
        network: &str,
    ) -> Result<Self> {
        Self::remove(lab);
        let meshctl = meshctl()?;
        let ctl = meshctl.display();
        let mut option = String::new();
        if via_device {
            option.push_str(" --meshd-arg=--vxlan-via-device");
        }
        if setup == Setup::Clear {
            option.push_str(" --meshd-arg=--clear-ingress");
        }
        sh(&format!("{ctl} lab up --name {lab} --managers 1 --workers 1 --mtu {mtu}{option}"))?;
        let mut cluster = Self { lab, meshctl, sockets: BTreeMap::new() };
        let rows: Vec<Value> =
            serde_json::from_str(&cluster.ctl(&format!("lab ps --name {lab} --format json"))?)?;
        for row in rows {
            if let (Some(name), Some(socket)) = (row["name"].as_str(), row["socket"].as_str()) {
                cluster.sockets.insert(name.to_owned(), socket.into());
            }
        }
        let create = "--runtime process -q";
        let encrypted = setup != Setup::Clear;
        if setup == Setup::ChaCha {
            cluster.on_m1("swarm update --data-path-cipher chacha20-poly1305")?;
        }
        cluster.on_m1(&format!(
            "network create -d overlay --opt encrypted={encrypted} {network} app"
        ))?;
        cluster.on_m1(&format!(
            "service create --name idle --mode global --network app {create} -- sleep infinity"
        ))?;
        cluster.on_m1(&format!(
            "service create --name server --replicas 1 --network app --publish {PUBLISHED}:7002 \
             {create} -- sleep infinity"
        ))?;
        Ok(cluster)
    }

    /// Returns the PIDs of the packet processes of all its nodes.
    pub(crate) fn packet_processes(&self) -> Result<Vec<u32>> {
        let lab = format!("/{}/", self.lab);
        let mut found = Vec::new();
        for process in std::fs::read_dir("/proc").context("reading /proc")? {
            let process = process?;
            let Ok(id) = process.file_name().to_string_lossy().parse() else { continue };
            // A process that has exited in the meantime is treated as having no arguments.
            let args = std::fs::read(process.path().join("cmdline")).unwrap_or_default();
            let args = String::from_utf8_lossy(&args);
            let mut args = args.split('\0');
            if args.nth(1) == Some("vtep") && args.any(|arg| arg.contains(&lab)) {
                found.push(id);
            }
        }
        Ok(found)
    }

    fn ctl(&self, rest: &str) -> Result<String> {
        sh(&format!("{} {rest}", self.meshctl.display()))
    }

    fn on_m1(&self, rest: &str) -> Result<String> {
        self.ctl(&format!("--host unix://{} {rest}", self.socket("m1")?.display()))
    }

    fn socket(&self, node: &str) -> Result<&PathBuf> {
        self.sockets.get(node).with_context(|| format!("the lab has no node {node}"))
    }

    /// Creates an object through the manager's API.
    pub(crate) fn post(&self, path: &str, body: &Value) -> Result<()> {
        let (mut stream, body) = (UnixStream::connect(self.socket("m1")?)?, body.to_string());
        let headers = format!("Content-Type: application/json\r\nContent-Length: {}", body.len());
        stream.write_all(format!("POST {path} HTTP/1.0\r\n{headers}\r\n\r\n{body}").as_bytes())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        ensure!(answer.split(' ').nth(1) == Some("201"), "POST {path}: {answer}");
        Ok(())
    }

    /// Sends a GET request to the manager's API.
    pub(crate) fn get(&self, path: &str) -> Result<Value> {
        let mut stream = UnixStream::connect(self.socket("m1")?)?;
        write!(stream, "GET {path} HTTP/1.0\r\nHost: mesh\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        let (_, body) = answer.split_once("\r\n\r\n").context("an answer without a body")?;
        serde_json::from_str(body).with_context(|| format!("GET {path}: {answer}"))
    }

    /// Waits until a service has running tasks, and returns their namespaces, addresses and nodes.
    fn tasks(&self, service: &str) -> Result<Vec<Task>> {
        let deadline = Instant::now() + Duration::from_secs(20);
        loop {
            let tasks = self.running(service)?;
            if !tasks.is_empty() {
                return Ok(tasks);
            }
            ensure!(Instant::now() < deadline, "no task of {service} runs after 20 s");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn running(&self, service: &str) -> Result<Vec<Task>> {
        let services = self.get("/services")?;
        let nodes = self.get("/nodes")?;
        let id = services
            .as_array()
            .into_iter()
            .flatten()
            .find(|s| s["Spec"]["Name"] == service)
            .map(|s| s["ID"].clone())
            .with_context(|| format!("no service {service}"))?;
        let hostname = |id: &Value| {
            nodes
                .as_array()
                .into_iter()
                .flatten()
                .find(|n| n["ID"] == *id)
                .and_then(|n| n["Description"]["Hostname"].as_str().map(str::to_owned))
        };
        let all = self.get("/tasks")?;
        let mut tasks = Vec::new();
        for task in all.as_array().into_iter().flatten() {
            if task["ServiceID"] != id || task["Status"]["State"] != "running" {
                continue;
            }
            let pid = task["Status"]["ContainerStatus"]["PID"].as_u64();
            let address = task["NetworksAttachments"]
                .as_array()
                .into_iter()
                .flatten()
                .find(|a| a["Network"]["Spec"]["Name"] == "app")
                .and_then(|a| a["Addresses"][0].as_str())
                .and_then(|a| a.split('/').next())
                .map(str::to_owned);
            if let (Some(pid), Some(address), Some(node)) =
                (pid, address, hostname(&task["NodeID"]))
            {
                tasks.push(Task {
                    netns: Netns(format!("/proc/{pid}/ns/net").into()),
                    address,
                    node,
                });
            }
        }
        Ok(tasks)
    }

    /// Waits for a task of a global service that is not on the server's node.
    fn task_apart(&self, service: &str, server: &Task) -> Result<Task> {
        let deadline = Instant::now() + Duration::from_secs(20);
        loop {
            let found = self.tasks(service)?.into_iter().find(|task| task.node != server.node);
            if let Some(task) = found {
                return Ok(task);
            }
            ensure!(Instant::now() < deadline, "no task of {service} on the other node after 20 s");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Starts a second client beside that of [`Self::paths`].
    pub(crate) fn second_client(&self) -> Result<Netns> {
        self.on_m1(
            "service create --name second --mode global --network app --runtime process -q -- \
             sleep infinity",
        )?;
        let server = self.tasks("server")?.pop().context("the server has no task")?;
        Ok(self.task_apart("second", &server)?.netns)
    }

    /// Returns the paths to measure: direct, by VIP, and from outside through the routing mesh.
    pub(crate) fn paths(&self) -> Result<[Path; 3]> {
        let server = self.tasks("server")?.pop().context("the server has no task")?;
        let client = self.task_apart("idle", &server)?;
        let services = self.get("/services")?;
        let vip = services
            .as_array()
            .into_iter()
            .flatten()
            .find(|s| s["Spec"]["Name"] == "server")
            .and_then(|s| s["Endpoint"]["VirtualIPs"].as_array().cloned())
            .into_iter()
            .flatten()
            .filter_map(|v| v["Addr"].as_str().map(str::to_owned))
            .find_map(|v| same_net(&v, &server.address))
            .context("the server has no VIP on the network")?;
        let ingress = if client.node == "m1" { "192.0.2.11" } else { "192.0.2.21" };
        let path = |name, client: &Netns, to: &str| Path {
            name,
            client: client.clone(),
            server: server.netns.clone(),
            to: to.to_owned(),
        };
        Ok([
            path("mesh", &client.netns, &server.address),
            path("mesh, VIP", &client.netns, &vip),
            path("mesh, published port", &Netns::named(&format!("{}-client", self.lab)), ingress),
        ])
    }
}

/// The address of `vip` (`10.0.1.2/24`) if it shares its first three bytes with `address`.
fn same_net(vip: &str, address: &str) -> Option<String> {
    let vip = vip.split('/').next()?;
    (vip.rsplit_once('.')?.0 == address.rsplit_once('.')?.0).then(|| vip.to_owned())
}

#[derive(Debug)]
struct Task {
    netns: Netns,
    address: String,
    node: String,
}

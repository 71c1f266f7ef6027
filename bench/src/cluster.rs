//! Sets up mesh for a benchmark. It starts a lab cluster with idle tasks, and the benchmark runs
//! its clients and servers in those tasks' network namespaces.

use std::{env, path::PathBuf, time::Duration};

use anyhow::{Context, Result};
use mesh_lab::{Family, Member, http};
use serde_json::Value;

use crate::{
    peers::Path,
    shell::{Netns, retry, sh},
    work::{CONN_PORT, DOWNLOAD_PORT},
};

/// The port of a web server in the server's task.
pub(crate) const HTTP_PORT: u16 = 7080;
/// The ports that the server task's service publishes.
pub(crate) const PORTS: [u16; 3] = [CONN_PORT, DOWNLOAD_PORT, HTTP_PORT];
/// The node that the external client connects to when it uses a published port.
const INGRESS: &str = "m1";
/// How long a service's task may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the published port that forwards to the server's `port`.
pub(crate) const fn published(port: u16) -> u16 {
    port + 10_000
}

/// How a client reaches the server, which is on another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Via {
    /// By the server's own address.
    Address,
    /// From a task, by a virtual address.
    Vip,
    /// From outside the cluster, by a published port.
    PublishedPort,
}

/// How a lab is set up.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Setup<'a> {
    /// The MTU of the underlay.
    pub(crate) mtu: u32,
    /// Whether the tasks' network and the ingress network are unencrypted.
    pub(crate) clear: bool,
    /// Whether the client and the server are behind different NAT routers, so that the manager must
    /// relay their packets.
    pub(crate) relayed: bool,
    pub(crate) meshd_args: &'a [&'a str],
    /// More flags for `network create`.
    pub(crate) network: &'a str,
    /// Additional server ports to publish, besides [`PORTS`].
    pub(crate) more_ports: &'a [u16],
    /// The directory of `meshd` and `meshctl`. `None` means the directory of this program.
    pub(crate) programs: Option<&'a std::path::Path>,
}

impl Setup<'_> {
    /// mesh's default settings.
    pub(crate) const DEFAULT: Self = Self {
        mtu: 1500,
        clear: false,
        relayed: false,
        meshd_args: &[],
        network: "",
        more_ports: &[],
        programs: None,
    };
}

fn own_meshctl() -> Result<PathBuf> {
    Ok(env::current_exe()?.with_file_name("meshctl"))
}

/// A running lab, which is removed when dropped.
#[derive(Debug)]
pub(crate) struct Cluster {
    lab: String,
    meshctl: PathBuf,
    /// The manager's API socket.
    socket: PathBuf,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let _ = self.ctl(&format!("lab down --name {}", self.lab));
    }
}

impl Cluster {
    /// Starts a lab with one manager and a network. A client task runs on one node, and a server
    /// task behind a VIP and published ports on another.
    pub(crate) fn up(lab: &str, setup: Setup<'_>) -> Result<Self> {
        Self::remove(lab);
        let meshctl = setup.programs.map_or_else(own_meshctl, |dir| Ok(dir.join("meshctl")))?;
        let mut cluster = Self { lab: lab.to_owned(), meshctl, socket: PathBuf::new() };
        let (workers, client) = match setup.relayed {
            true => ("2 --shape w1=home,w2=home", "w2"),
            false => ("1", "m1"),
        };
        let args = setup.meshd_args.iter().chain(setup.clear.then_some(&"--clear-ingress"));
        let args: String = args.map(|arg| format!(" --meshd-arg={arg}")).collect();
        let mtu = setup.mtu;
        cluster.ctl(&format!(
            "lab up --name {lab} --managers 1 --workers {workers} --mtu {mtu}{args}"
        ))?;
        let rows: Vec<Value> =
            serde_json::from_str(&cluster.ctl(&format!("lab ps --name {lab} --format json"))?)?;
        let manager = rows.iter().find(|row| row["name"] == "m1");
        cluster.socket =
            manager.and_then(|row| row["socket"].as_str()).context("the lab has no m1")?.into();
        let (encrypted, more) = (!setup.clear, setup.network);
        cluster
            .on_m1(&format!("network create -d overlay --opt encrypted={encrypted} {more} app"))?;
        cluster.create_service("client", client, "")?;
        let ports = PORTS.iter().chain(setup.more_ports);
        let ports: String =
            ports.map(|port| format!(" --publish {}:{port}", published(*port))).collect();
        cluster.create_service("server", "w1", &ports)?;
        Ok(cluster)
    }

    /// Removes the lab of this name, if there is one.
    pub(crate) fn remove(lab: &str) {
        if let Ok(meshctl) = own_meshctl() {
            let _ = sh(&format!("{} lab down --name {lab}", meshctl.display()));
        }
    }

    /// Creates a service with one idle task on a node.
    fn create_service(&self, name: &str, node: &str, flags: &str) -> Result<()> {
        self.on_m1(&format!(
            "service create --name {name} --constraint node.hostname=={node} --network app \
             {flags} --runtime process -q -- sleep infinity"
        ))
        .map(drop)
    }

    /// Returns the PIDs of the packet processes (`meshd vtep`) of all the lab's nodes.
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
        self.ctl(&format!("--host unix://{} {rest}", self.socket.display()))
    }

    /// Returns the namespace of one of the lab's machines.
    pub(crate) fn netns(&self, member: &str) -> Netns {
        Netns::named(&format!("{}-{member}", self.lab))
    }

    /// Creates an object through the manager's API.
    pub(crate) fn post(&self, path: &str, body: &Value) -> Result<()> {
        http::call(&self.socket, "POST", path, Some(body)).map(drop)
    }

    /// Sends a GET request to the manager's API.
    pub(crate) fn get(&self, path: &str) -> Result<Value> {
        http::call(&self.socket, "GET", path, None)
    }

    /// Waits until a service's task runs, and returns the task's network namespace and its IPv4 or
    /// IPv6 address.
    fn task(&self, service: &str, family: Family) -> Result<(Netns, String)> {
        let id = &self.get(&format!("/services/{service}"))?["ID"];
        retry(START_TIMEOUT, || {
            let tasks = self.get("/tasks")?;
            let runs =
                |task: &&Value| task["ServiceID"] == *id && task["Status"]["State"] == "running";
            let found = items(&tasks).find(runs).and_then(|task| {
                let pid = task["Status"]["ContainerStatus"]["PID"].as_u64()?;
                let attachment = items(&task["NetworksAttachments"])
                    .find(|attachment| attachment["Network"]["Spec"]["Name"] == "app")?;
                let netns = Netns(format!("/proc/{pid}/ns/net").into());
                Some((netns, items(&attachment["Addresses"]).find_map(|it| address(it, family))?))
            });
            found.with_context(|| format!("no task of {service} runs with an {family:?} address"))
        })
    }

    /// Returns a service's VIP on the tasks' network.
    pub(crate) fn vip(&self, service: &str, family: Family) -> Result<String> {
        let network = &self.get("/networks/app")?["Id"];
        items(&self.get(&format!("/services/{service}"))?["Endpoint"]["VirtualIPs"])
            .filter(|vip| vip["NetworkID"] == *network)
            .find_map(|vip| address(&vip["Addr"], family))
            .with_context(|| format!("{service} has no VIP on the network"))
    }

    /// Starts one more idle task on a node.
    pub(crate) fn add_task(&self, name: &str, node: &str) -> Result<Netns> {
        self.create_service(name, node, "")?;
        Ok(self.task(name, Family::Ipv4)?.0)
    }

    /// Returns the client's and the server's namespaces, and the IPv4 address that the client
    /// connects to.
    pub(crate) fn path(&self, name: &'static str, via: Via) -> Result<Path> {
        self.path_over(Family::Ipv4, name, via)
    }

    /// Returns the client's and the server's namespaces, and the address that the client connects
    /// to. For IPv6, the network must have been created with IPv6 enabled.
    pub(crate) fn path_over(&self, family: Family, name: &'static str, via: Via) -> Result<Path> {
        let (server, own) = self.task("server", family)?;
        let (client, to) = match via {
            Via::Address => (self.task("client", family)?.0, own),
            Via::Vip => (self.task("client", family)?.0, self.vip("server", family)?),
            Via::PublishedPort => {
                let node = Member::named(INGRESS).context("a lab has no such node")?;
                (self.netns("client"), family.of(&node).to_string())
            }
        };
        Ok(Path { name, client, server, to })
    }
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// Strips the prefix length from a value such as `10.0.1.2/24`. Returns `None` if the address is
/// not of `family`.
fn address(with_prefix: &Value, family: Family) -> Option<String> {
    let (address, _) = with_prefix.as_str()?.split_once('/')?;
    (address.contains(':') == (family == Family::Ipv6)).then(|| address.to_owned())
}

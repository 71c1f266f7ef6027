//! A lab of two nodes with a published service, and what its ingress node uses.

use std::{collections::BTreeMap, env, fs, net::Ipv4Addr};

use anyhow::{Context, Result, ensure};
use mesh_harness::cluster::{Cluster, SOON};
use mesh_lab::{Lab, Topology, UpOptions};
use serde_json::Value;

use crate::{
    cluster::published,
    shell::{Netns, Server, resident_mib, retry},
    work::CONN_PORT,
};

/// The node that the clients connect to.
pub(super) const INGRESS: &str = "w1";
pub(super) const NODES: [&str; 2] = ["m1", INGRESS];
/// The backends' port for the connections that stay open.
pub(super) const HELD_PORT: u16 = 7100;
/// Their clients are in this /15, which is reserved for benchmarks.
pub(super) const CLIENTS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
const BACKENDS: usize = 4;

pub(super) struct Testbed {
    pub(super) cluster: Cluster,
    /// That of [`INGRESS`].
    pub(super) address: Ipv4Addr,
    pub(super) client: Netns,
    pub(super) backends: Vec<Netns>,
    _servers: Vec<Server>,
}

impl Testbed {
    /// `entries` is the nodes' `conntrack_entries`.
    pub(super) fn up(name: &str, entries: u32) -> Result<Self> {
        let up = UpOptions {
            registry: false,
            topology: Topology { managers: 1, workers: 1, ..Topology::FIVE },
            cluster: true,
            meshctl: env::current_exe()?.with_file_name("meshctl"),
            meshd_args: vec![format!("--conntrack-entries={entries}")],
        };
        let lab = Lab::up(&name.parse()?, up, &|step| eprintln!("{step}"))?;
        let cluster = Cluster::new(lab, false);

        let client = Netns::named(&format!("{name}-client"));
        let router = Netns::named(&format!("{name}-router"));
        let via = cluster.lab.member("client")?.address;
        client.sh(&format!("ip route add local {CLIENTS}/15 dev lo"))?;
        router.sh(&format!("ip route add {CLIENTS}/15 via {via}"))?;
        drop_resets(&client, &format!("dport {}", published(HELD_PORT)))?;

        let backends = start_backends(&cluster)?;
        let mut servers = Vec::new();
        for backend in &backends {
            drop_resets(backend, &format!("sport {HELD_PORT}"))?;
            servers.push(backend.serve(1, "--bind 0.0.0.0")?);
        }

        let address = cluster.lab.node(INGRESS)?.address;
        let testbed = Self { cluster, address, client, backends, _servers: servers };
        retry(SOON, || {
            let sample = testbed.connect_for(0.5)?;
            ensure!(sample["errors"] == 0 && sample["stalled"] == 0, "{sample}");
            Ok(())
        })?;
        Ok(testbed)
    }

    /// Opens and closes real connections as fast as possible.
    pub(super) fn connect_for(&self, secs: f64) -> Result<Value> {
        let port = published(CONN_PORT);
        self.client.work(0, &format!("conn --to {} --port {port} --secs {secs}", self.address))
    }

    /// The sum of a counter over both nodes.
    pub(super) fn counter(&self, name: &str) -> Result<u64> {
        NODES.iter().map(|node| self.cluster.counter(node, name)).sum()
    }

    fn daemon(&self) -> Result<i32> {
        let row = self.cluster.lab.ps().into_iter().find(|row| row.name == INGRESS);
        row.and_then(|row| row.pid).context("the daemon does not run")
    }

    pub(super) fn daemon_mib(&self) -> Result<f64> {
        resident_mib(self.daemon()?)?.context("the daemon has ended")
    }

    /// The daemon's CPU time, in hundredths of a second.
    pub(super) fn daemon_ticks(&self) -> Result<f64> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.daemon()?))?;
        let (_, fields) = stat.rsplit_once(") ").context("no process's stat")?;
        Ok(fields.split(' ').skip(11).take(2).map(str::parse::<f64>).sum::<Result<_, _>>()?)
    }

    /// The memory of the BPF maps that the daemon has open.
    pub(super) fn maps_mib(&self) -> Result<f64> {
        let mut maps = BTreeMap::new();
        for descriptor in fs::read_dir(format!("/proc/{}/fdinfo", self.daemon()?))? {
            // The descriptor may have been closed meanwhile.
            let info = fs::read_to_string(descriptor?.path()).unwrap_or_default();
            let field = |name: &str| -> Option<u64> {
                info.lines().find_map(|line| line.strip_prefix(name))?.trim().parse().ok()
            };

            if let Some((id, bytes)) = field("map_id:").zip(field("memlock:")) {
                maps.insert(id, bytes);
            }
        }
        Ok(maps.values().sum::<u64>() as f64 / f64::from(1 << 20))
    }
}

/// The service uses round robin, because a hash would hide that a node has forgotten a connection.
fn start_backends(cluster: &Cluster) -> Result<Vec<Netns>> {
    let ports = [HELD_PORT, CONN_PORT].map(|port| format!("-p {}:{port}", published(port)));
    let options = format!("--name web --replicas {BACKENDS} --label mesh.lb=round-robin");
    cluster.service(&format!("{options} {}", ports.join(" ")), "sleep infinity")?;

    let mut backends = Vec::new();
    for task in cluster.wait_running("web", BACKENDS)? {
        let details = cluster.api("GET", &format!("/tasks/{}", task.id))?;
        let pid = details["Status"]["ContainerStatus"]["PID"].as_u64().context("no task's PID")?;
        backends.push(Netns(format!("/proc/{pid}/ns/net").into()));
    }
    Ok(backends)
}

/// The kernel has no sockets for the synthetic connections, and would reset them.
fn drop_resets(netns: &Netns, port: &str) -> Result<()> {
    netns.sh(&format!(
        "nft table ip synthetic {{ chain resets {{ type filter hook output priority 0; \
         tcp {port} tcp flags & rst != 0 drop; }}; }}"
    ))?;
    Ok(())
}

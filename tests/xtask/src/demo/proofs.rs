//! The demo's checks of a healthy cluster: nodes, DNS, load balancing, the routing mesh, and access
//! to the outside world.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::{CLIENT, Demo, LAB, NODES, REPLICAS, TIMEOUT};
use crate::{
    images,
    shell::{eventually, output},
};

const REQUESTS: usize = 50;

impl Demo {
    pub(super) fn nodes_ready(&self, took: Duration) -> Result<String> {
        let socket = format!("/run/mesh-lab/{LAB}/m1.sock");
        let listed = output("curl", &["-sfS", "--unix-socket", &socket, "http://mesh/nodes"])?;
        let nodes: Value = serde_json::from_str(&listed).context("the list of nodes")?;
        let ready = nodes.as_array().map_or(0, |list| {
            list.iter().filter(|node| node["Status"]["State"] == "ready").count()
        });
        ensure!(ready == NODES.len(), "{ready} of {}", NODES.len());
        Ok(format!("{ready} of {} in {:.1} s", NODES.len(), took.as_secs_f64()))
    }

    pub(super) fn create(&self) -> Result<String> {
        let begin = Instant::now();
        self.on("m1", &["meshctl", "network", "create", "--driver", "overlay", "app"])?;
        let replicas = REPLICAS.to_string();
        self.service(
            &["--name", "web", "--replicas", &replicas, "--publish", "8080:80"],
            &["meshctl", "whoami", "--http", "80"],
        )?;
        self.service(&["--name", "iperf", "--replicas", "1"], &["iperf3", "-s"])?;
        // Docker's overlays are unencrypted, so a fair comparison needs an unencrypted network.
        let clear = ["--driver", "overlay", "--opt", "encrypted=false", "clear"];
        self.on("m1", &[&["meshctl", "network", "create"], &clear[..]].concat())?;
        for (name, replicas) in [("clear-server", "1"), ("clear-client", "5")] {
            let head = ["meshctl", "service", "create", "-q", "--runtime", "process"];
            let options = ["--network", "clear", "--name", name, "--replicas", replicas];
            let command = if replicas == "1" { ["iperf3", "-s"] } else { ["sleep", "infinity"] };
            self.on("m1", &[&head[..], &options, &["--"], &command].concat())?;
        }
        let took = begin.elapsed().as_secs_f64();
        // Each `service create` waits five seconds to check that its tasks stay up, and `took`
        // includes those waits.
        Ok(format!("{REPLICAS} replicas run; four services were seen to be stable in {took:.1} s"))
    }

    /// Puts an image into the lab's registry.
    pub(super) fn push(&self, image: &str) -> Result<()> {
        let source = format!("oci:{}/{image}:latest", fs::canonicalize(images::DIR)?.display());
        let target = format!("docker://127.0.0.1:5000/library/{image}");
        let copy = ["skopeo", "--insecure-policy", "copy", "--quiet", "--dest-tls-verify=false"];
        self.on("client", &[&copy[..], &[&source, &target]].concat()).map(drop)
    }

    /// Deploys nginx with the commands that a Docker Swarm user would type.
    pub(super) fn containers(&self) -> Result<String> {
        self.push("nginx")?;
        let begin = Instant::now();
        // Debian 12 has Docker's client only with its engine, and podman may have taken its name.
        let has_docker =
            output("docker", &["--version"]).is_ok_and(|name| name.starts_with("Docker"));
        let client = if has_docker { "docker" } else { "meshctl" };
        let create = [client, "service", "create", "--detach", "--name", "nginx"];
        let replicas = REPLICAS.to_string();
        let what = ["--replicas", &replicas, "--publish", "80:80", "nginx"];
        self.on("m1", &[&create[..], &what].concat())?;
        let mut served_by = BTreeSet::new();
        while served_by.len() < REPLICAS {
            for (node, address) in NODES {
                let get = ["curl", "-sSi", "--max-time", "5", &format!("http://{address}/")];
                let page = eventually(TIMEOUT, || {
                    self.on("client", &get).with_context(|| format!("through {node}"))
                })?;
                ensure!(page.contains("Welcome to nginx!"), "{node} answers {page}");
                let by = page.lines().find_map(|line| line.strip_prefix("X-Served-By: "));
                served_by.insert(by.unwrap_or_default().trim().to_owned());
            }
            ensure!(begin.elapsed() < TIMEOUT, "only {served_by:?} answer");
        }
        let took = begin.elapsed().as_secs_f64();
        Ok(format!(
            "pulled by {} nodes, all {REPLICAS} replicas answer in {took:.1} s",
            NODES.len()
        ))
    }

    fn service(&self, options: &[&str], command: &[&str]) -> Result<()> {
        let head =
            ["meshctl", "service", "create", "-q", "--runtime", "process", "--network", "app"];
        self.on("m1", &[&head, options, &["--"], command].concat()).map(drop)
    }

    pub(super) fn name_resolves(&self) -> Result<String> {
        eventually(TIMEOUT, || {
            let vip = self.in_task("iperf.1", &["dig", "+short", "+time=1", "web"])?;
            let tasks = self.in_task("iperf.1", &["dig", "+short", "+time=1", "tasks.web"])?;
            let tasks: BTreeSet<_> = tasks.lines().collect();
            ensure!(vip.lines().count() == 1, "`web` is {vip:?}, not one address");
            ensure!(!tasks.contains(vip.as_str()), "`web` is {vip}, the address of a task");
            ensure!(tasks.len() == REPLICAS, "`tasks.web` has {} addresses", tasks.len());
            Ok(format!("web is {vip}; tasks.web is {} other addresses", tasks.len()))
        })
    }

    pub(super) fn spread(&self) -> Result<String> {
        let script = format!(
            "for i in $(seq {REQUESTS}); do curl -s --max-time 5 http://web/ || exit 1; echo; done"
        );
        let answers = eventually(TIMEOUT, || self.in_task("iperf.1", &["sh", "-c", &script]))?;
        let mut tasks = BTreeMap::<String, usize>::new();
        let mut nodes = BTreeSet::new();
        for line in answers.lines().filter(|line| !line.trim().is_empty()) {
            let answer: Value = serde_json::from_str(line).with_context(|| format!("{line:?}"))?;
            *tasks.entry(text(&answer, "task")?).or_default() += 1;
            nodes.insert(text(&answer, "node")?);
        }
        let answered: usize = tasks.values().sum();
        ensure!(answered == REQUESTS, "{answered} of {REQUESTS} requests answered");
        ensure!(tasks.len() > 1 && nodes.len() > 1, "all by {tasks:?} on {nodes:?}");
        let counts: Vec<_> = tasks.values().map(usize::to_string).collect();
        Ok(format!(
            "{answered} by {} tasks on {} nodes: {}",
            tasks.len(),
            nodes.len(),
            counts.join(" ")
        ))
    }

    pub(super) fn mesh(&self) -> Result<String> {
        let mut slowest = Duration::ZERO;
        for (node, address) in NODES {
            let url = format!("http://{address}:8080/");
            let answer = eventually(TIMEOUT, || {
                let begin = Instant::now();
                let stdout = self.on("client", &["curl", "-sS", "--max-time", "5", &url]);
                let stdout = stdout.with_context(|| format!("through {node}"))?;
                slowest = slowest.max(begin.elapsed());
                serde_json::from_str::<Value>(&stdout).with_context(|| format!("{stdout:?}"))
            })?;
            let seen = text(&answer, "client")?;
            ensure!(
                seen.starts_with(&format!("{CLIENT}:")),
                "through {node} the client is seen as {seen}, not {CLIENT}"
            );
        }
        let ms = slowest.as_millis();
        Ok(format!("through {n} of {n} nodes, seen as {CLIENT}, at most {ms} ms", n = NODES.len()))
    }

    pub(super) fn outside(&self) -> Result<String> {
        let url = "http://www.example.test/";
        let stdout = eventually(TIMEOUT, || {
            self.in_task("iperf.1", &["curl", "-sS", "-4", "--max-time", "5", url])
        })?;
        let answer: Value = serde_json::from_str(&stdout).with_context(|| format!("{stdout:?}"))?;
        let seen = text(&answer, "client")?;
        let address = seen.rsplit_once(':').map_or(seen.as_str(), |(address, _)| address);
        let node = NODES.iter().find(|(_, a)| *a == address);
        let (node, _) =
            node.with_context(|| format!("seen there as {address}, which is not a node"))?;
        Ok(format!("www.example.test by name; seen there as {address}, node {node}"))
    }
}

fn text(answer: &Value, field: &str) -> Result<String> {
    let text = answer[field].as_str().with_context(|| format!("no {field:?} in {answer}"))?;
    Ok(text.to_owned())
}

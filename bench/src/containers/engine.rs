//! Runs Docker's engine as a two-node swarm in network namespaces, from the packages that
//! `cargo xtask bench` unpacks. It can reach only the registry that is started for it.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use mesh_lab::http;
use serde_json::json;

use super::{DOCKER, PATIENCE, image, side::Side};
use crate::shell::{Netns, sh};

/// Where the packages are unpacked.
const PEER: &str = "target/peers/docker/package";
/// The directory for everything that the engine writes.
const STATE: &str = "/var/tmp/mesh-bench-docker";
const NODES: [(&str, &str); 2] = [("bench-docker1", "10.99.0.1"), ("bench-docker2", "10.99.0.2")];
const REGISTRY: &str = "127.0.0.1:5000";

/// Stops the running daemons and removes their state when dropped.
#[derive(Default)]
struct Guard(Vec<Child>);

impl Drop for Guard {
    fn drop(&mut self) {
        // The launchers exec the daemons, so these are the daemons' own PIDs. On SIGTERM a daemon
        // stops its containers.
        for child in &self.0 {
            let _ = sh(&format!("kill {}", child.id()));
        }
        for child in &mut self.0 {
            let _ = child.wait();
        }
        clear();
    }
}

/// Removes what an earlier run may have left.
fn clear() {
    for (netns, _) in NODES {
        let _ = Command::new("ip").args(["netns", "pids", netns]).output().map(|pids| {
            for pid in String::from_utf8_lossy(&pids.stdout).split_whitespace() {
                let _ = sh(&format!("kill -9 {pid}"));
            }
        });
        let _ = Command::new("ip").args(["netns", "del", netns]).output();
    }
    let _ = fs::remove_dir_all(STATE);
    for tree in fs::read_dir("/sys/fs/cgroup").into_iter().flatten().flatten() {
        let _ = fs::remove_dir(tree.path().join("docker"));
    }
}

fn socket(node: usize) -> PathBuf {
    Path::new(STATE).join(format!("{node}/docker.sock"))
}

/// The engine's version.
pub(super) fn version() -> Result<String> {
    let said = sh(&format!("{PEER}/usr/sbin/dockerd --version"))?;
    let version = said.split_whitespace().nth(2).context("dockerd says no version")?;
    Ok(version.trim_end_matches(',').to_owned())
}

/// Starts both nodes and joins them.
pub(super) fn start() -> Result<Side> {
    clear();
    let mut guard = Guard::default();
    for (netns, _) in NODES {
        sh(&format!("ip netns add {netns}"))?;
    }
    let [(first, address), (second, _)] = NODES;
    sh(&format!("ip -n {first} link add up0 type veth peer name up0 netns {second}"))?;
    for (node, (netns, address)) in NODES.iter().enumerate() {
        for line in ["link set lo up", &format!("addr add {address}/24 dev up0"), "link set up0 up"]
        {
            sh(&format!("ip -n {netns} {line}"))?;
        }
        sh(&format!("ip -n {netns} route add default via 10.99.0.254"))?;
        guard.0.push(daemon(node, netns)?);
    }
    guard.0.push(registry(first)?);
    for node in 0..NODES.len() {
        answers(node)?;
    }
    let inside = Netns::named(first);
    for (layout, name) in [(image::small()?, "busybox"), (image::large()?, image::LARGE)] {
        let to = format!("docker://{REGISTRY}/{name}");
        inside.sh(&image::copy(&layout, &to).join(" "))?;
    }
    let archive = Path::new(STATE).join("busybox.tar");
    let to = format!("docker-archive:{}:busybox:latest", archive.display());
    sh(&image::copy(&image::small()?, &to).join(" "))?;
    for node in 0..NODES.len() {
        let (socket, archive) = (socket(node), archive.display());
        sh(&format!("docker --host unix://{} load --quiet --input {archive}", socket.display()))?;
    }
    let init = json!({ "ListenAddr": "0.0.0.0:2377", "AdvertiseAddr": address });
    http::call(&socket(0), "POST", "/swarm/init", Some(&init))?;
    let swarm = http::call(&socket(0), "GET", "/swarm", None)?;
    let join = json!({
        "ListenAddr": "0.0.0.0:2377", "RemoteAddrs": [format!("{address}:2377")],
        "JoinToken": swarm["JoinTokens"]["Worker"],
    });
    http::call(&socket(1), "POST", "/swarm/join", Some(&join))?;
    let side = Side {
        name: DOCKER,
        cli: "docker".into(),
        socket: socket(0),
        run: "run --detach --name one",
        remove: "rm --force one",
        large: format!("{REGISTRY}/{}", image::LARGE),
        programs: &["dockerd", "containerd", "containerd-shim-runc-v2"],
        _guard: Box::new(guard),
    };
    side.furnish()?;
    Ok(side)
}

fn daemon(node: usize, netns: &str) -> Result<Child> {
    let state = Path::new(STATE).join(node.to_string());
    fs::create_dir_all(&state)?;
    // Otherwise every image lookup would wait for unreachable DNS servers.
    let resolv = state.join("resolv.conf");
    fs::write(&resolv, "nameserver 127.0.0.1\n")?;
    let log = File::create(state.join("log"))?;
    let peer = fs::canonicalize(PEER).context("Docker's packages: run `cargo xtask bench`")?;
    let (peer, state) = (peer.display(), state.display());
    let script = format!(
        "mount --bind {} /etc/resolv.conf && hostname {netns} && \
         echo 1 > /proc/sys/net/ipv4/ip_forward && PATH={peer}/usr/sbin:{peer}/usr/bin:$PATH exec \
         dockerd --host unix://{state}/docker.sock --data-root {state}/data --exec-root \
         {state}/exec --pidfile {state}/pid",
        resolv.display()
    );
    // `nsenter` is used because `ip netns exec` hides the cgroups.
    Command::new("nsenter")
        .arg(format!("--net={}", Netns::named(netns).0.display()))
        .args(["unshare", "--mount", "--uts", "sh", "-c", &script])
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .context("start dockerd")
}

fn registry(netns: &str) -> Result<Child> {
    let config = Path::new(STATE).join("registry.yml");
    let storage = json!({ "filesystem": { "rootdirectory": format!("{STATE}/registry") } });
    let text = json!({ "version": "0.1", "storage": storage, "http": { "addr": REGISTRY } });
    fs::write(&config, text.to_string())?;
    Command::new("ip")
        .args(["netns", "exec", netns, "docker-registry", "serve"])
        .arg(&config)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .context("start docker-registry")
}

fn answers(node: usize) -> Result<()> {
    let begin = Instant::now();
    while begin.elapsed() < PATIENCE {
        if http::call(&socket(node), "GET", "/version", None).is_ok() {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    bail!("dockerd does not answer: see {STATE}/{node}/log")
}

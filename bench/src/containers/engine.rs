//! Runs Docker's engine in network namespaces, alone or as a two-node swarm. The binaries come from
//! the packages that `cargo xtask bench` unpacks. The only registry that Docker can reach is the
//! one that this module starts.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result};
use mesh_lab::http;
use serde_json::json;

use super::{
    DOCKER, image,
    pair::{ADDRESSES, Pair},
    side::Side,
    watch::TIMEOUT,
};
use crate::shell::{Netns, retry, sh};

/// The directory into which `cargo xtask bench` unpacks Docker's packages.
pub(super) const PEER: &str = "target/peers/docker/package";
const REGISTRY: &str = "127.0.0.1:5000";

/// Running Docker engines. Dropping this stops their daemons and removes their state.
pub(super) struct Engines {
    pair: Pair,
    /// The directory for everything that the daemons write.
    state: PathBuf,
    daemons: Vec<Child>,
}

impl Engines {
    /// Starts one or two Docker engines and loads the image `busybox` into each.
    fn start(name: &str, nodes: usize) -> Result<Self> {
        let state = PathBuf::from(format!("/var/tmp/mesh-{name}"));
        let mut engines = Self { pair: Pair::new(name)?, state, daemons: Vec::new() };
        let _ = fs::remove_dir_all(&engines.state);
        for (node, netns) in engines.pair.names.iter().enumerate().take(nodes) {
            engines.daemons.push(daemon(&engines.state.join(node.to_string()), netns)?);
        }
        for socket in (0..nodes).map(|node| engines.socket(node)) {
            let log = || fs::read_to_string(socket.with_file_name("log")).unwrap_or_default();
            retry(TIMEOUT, || http::call(&socket, "GET", "/version", None))
                .with_context(|| format!("dockerd does not answer. Its log:\n{}", log()))?;
            image::load_small(&socket)?;
        }
        Ok(engines)
    }

    /// Starts one Docker engine outside a swarm.
    pub(super) fn alone() -> Result<Self> {
        let engines = Self::start("bench-alone", 1)?;
        // Docker does not load `br_netfilter` by default, but a kernel may have it built in. Turn
        // it off, so that it does not slow Docker's bridge.
        engines.pair.netns(0).switch_without_netfilter()?;
        Ok(engines)
    }

    pub(super) fn socket(&self, node: usize) -> PathBuf {
        self.state.join(format!("{node}/docker.sock"))
    }
}

impl Drop for Engines {
    fn drop(&mut self) {
        // Wrappers such as `nsenter` exec the daemons, so each child's PID is the daemon's own.
        // SIGTERM makes a daemon stop its containers.
        for child in &self.daemons {
            let _ = sh(&format!("kill {}", child.id()));
        }
        for child in &mut self.daemons {
            let _ = child.wait();
        }
        self.pair.clear();
        let _ = fs::remove_dir_all(&self.state);
        for tree in fs::read_dir("/sys/fs/cgroup").into_iter().flatten().flatten() {
            let _ = fs::remove_dir(tree.path().join("docker"));
        }
    }
}

/// Returns the version of `dockerd`.
pub(super) fn version() -> Result<String> {
    let output = sh(&format!("{PEER}/usr/sbin/dockerd --version"))?;
    let version = output.split_whitespace().nth(2).context("dockerd printed no version")?;
    Ok(version.trim_end_matches(',').to_owned())
}

/// Starts two Docker engines and joins them into a swarm.
pub(super) fn start() -> Result<Side> {
    let mut engines = Engines::start("bench-docker", 2)?;
    engines.daemons.push(registry(&engines.state, &engines.pair.names[0])?);
    let (inside, address) = (engines.pair.netns(0), ADDRESSES[0]);
    let socket = |node| engines.socket(node);
    for (layout, name) in [(image::small()?, "busybox"), (image::large()?, image::LARGE)] {
        let to = format!("docker://{REGISTRY}/{name}");
        // Retry, because the registry may not be listening yet.
        retry(TIMEOUT, || inside.sh(&image::copy(&layout, &to).join(" ")))?;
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
        _guard: Box::new(engines),
    };
    side.populate()?;
    Ok(side)
}

fn daemon(state: &Path, netns: &str) -> Result<Child> {
    fs::create_dir_all(state)?;
    // Point DNS at the loopback address. Otherwise every image lookup would wait for DNS servers
    // that this namespace cannot reach.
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
    // Use `nsenter`, because `ip netns exec` would hide the cgroup mounts that dockerd needs.
    Command::new("nsenter")
        .arg(format!("--net={}", Netns::named(netns).0.display()))
        .args(["unshare", "--mount", "--uts", "sh", "-c", &script])
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .context("start dockerd")
}

fn registry(state: &Path, netns: &str) -> Result<Child> {
    let config = state.join("registry.yml");
    let storage = json!({ "filesystem": { "rootdirectory": state.join("registry") } });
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

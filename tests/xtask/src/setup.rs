//! Installs Debian packages that are missing, and only those.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use xtask::cargo;

use crate::{
    apt,
    shell::{on_path, visible},
    stand_ins,
};

/// A program, and the packages that can provide it, in order of preference.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Tool {
    program: &'static str,
    packages: &'static [&'static str],
}

impl Tool {
    fn line(&self) -> String {
        format!("\n    {:<20} (in Debian: {})", self.program, self.packages.join(" or "))
    }
}

const fn tool(program: &'static str, packages: &'static [&'static str]) -> Tool {
    Tool { program, packages }
}

/// The tools that the demo and the lab use: the first [`DEMO_TOOLS`] entries of [`ALL`].
pub(crate) const DEMO: &[Tool] = ALL.split_at(DEMO_TOOLS).0;
const DEMO_TOOLS: usize = 8;

/// Everything that tests and benchmarks use.
pub(crate) const ALL: &[Tool] = &[
    tool("nft", &["nftables"]),
    tool("ip", &["iproute2"]),
    tool("ping", &["iputils-ping"]),
    tool("iperf3", &["iperf3"]),
    tool("dig", &["bind9-dnsutils", "dnsutils"]),
    tool("curl", &["curl"]),
    tool("tcpdump", &["tcpdump"]),
    tool("ps", &["procps"]),
    // Only the tests need the tools from here on.
    tool("mkfs.ext4", &["e2fsprogs"]),
    tool("openssl", &["openssl"]),
    tool("buildah", &["buildah"]),
    tool("ethtool", &["ethtool"]),
    tool("jq", &["jq"]),
    tool("shellcheck", &["shellcheck"]),
    tool("dnsmasq", &["dnsmasq-base"]),
    tool("faketime", &["faketime"]),
    tool("bpftool", &["bpftool", "linux-tools-generic"]),
    tool("ipvsadm", &["ipvsadm"]),
    tool("conntrack", &["conntrack"]),
    tool("cfssl", &["golang-cfssl"]),
    tool("tshark", &["tshark"]),
    tool("psql", &["postgresql-client"]),
    tool("qemu-system-x86_64", &["qemu-system-x86"]),
    tool("busybox", &["busybox-static"]),
    tool("cpio", &["cpio"]),
    tool("modprobe", &["kmod"]),
    tool("xz", &["xz-utils"]),
    tool("renice", &["bsdutils"]),
    tool("strip", &["binutils"]),
];

/// The tools that build and serve images.
pub(crate) const IMAGES: &[Tool] = &[
    tool("umoci", &["umoci"]),
    tool("skopeo", &["skopeo"]),
    tool("docker-registry", &["docker-registry"]),
];

/// The client that benchmarks run. Tests have a [stand-in](stand_ins).
pub(crate) const DOCKER: &[Tool] = &[tool("docker", &["docker-cli", "docker.io"])];

/// The tools for testing our CNI plugin: container runtimes that call it, and the reference plugins
/// to chain and compare it with.
const CNI: &[Tool] = &[
    // Without runc, podman brings crun and prefers it, which fails beside cgroup v1.
    tool("runc", &["runc"]),
    tool("podman", &["podman"]),
    tool("/usr/lib/cni/bridge", &["containernetworking-plugins"]),
];

/// What ufw, firewalld and fail2ban need. Those are only unpacked, into [`FIREWALLS`], because
/// installing them would turn a firewall on.
const FIREWALL_LIBRARIES: &[Tool] = &[
    tool("iptables", &["iptables"]),
    tool("dbus-daemon", &["dbus-daemon"]),
    tool("/usr/lib/python3/dist-packages/dbus/__init__.py", &["python3-dbus"]),
    tool("/usr/lib/python3/dist-packages/gi/__init__.py", &["python3-gi"]),
    tool("/usr/lib/python3/dist-packages/nftables/__init__.py", &["python3-nftables"]),
];
const FIREWALLS: &str = "target/peers/firewalls";
/// keepalived and Avahi are only unpacked too, with the libraries that a small Debian lacks.
const MULTICAST: &str = "target/peers/multicast";
/// So are BIRD and FRR, which would start to route.
const ROUTING: &str = "target/peers/routing";

/// What creates an empty Debian system.
pub(crate) const PACKAGES: &[Tool] =
    &[tool("mmdebstrap", &["mmdebstrap"]), tool(apt::KEYRING, &["debian-archive-keyring"])];

/// The browser in which the dashboard's page is tested.
pub(crate) const BROWSER: &[Tool] = &[tool("chromium", &["chromium"])];

/// The emulator of the arm64 machine.
pub(crate) const ARM64: &[Tool] = &[tool("qemu-system-aarch64", &["qemu-system-arm"])];

/// The compiler that libFuzzer needs.
pub(crate) const FUZZ: &[Tool] = &[tool("c++", &["g++"])];

/// The DNS servers that `bench dns` compares mesh with.
const DNS_PEERS: &[Tool] =
    &[tool("dnsperf", &["dnsperf"]), tool("unbound", &["unbound"]), tool("nsd", &["nsd"])];
/// The daemon that `bench control` compares mesh with.
const CONTROL_PEERS: &[Tool] = &[tool("etcd", &["etcd-server"])];
/// The load balancers that `bench lb` compares mesh with.
const LB_PEERS: &[Tool] = &[tool("haproxy", &["haproxy"]), tool("iptables-restore", &["iptables"])];
/// WireGuard's configuration tool.
pub(crate) const WG: Tool = tool("wg", &["wireguard-tools"]);
/// WireGuard's tool, and the programs that `bench encrypted` runs over each tunnel.
const ENCRYPTED_PEERS: &[Tool] = &[
    WG,
    tool("wrk", &["wrk"]),
    tool("nginx", &["nginx"]),
    tool("redis-server", &["redis-server"]),
    tool("redis-benchmark", &["redis-tools"]),
    tool("pg_ctlcluster", &["postgresql"]),
];
/// Where other tunnel programs, such as wireguard-go, are unpacked. `bench encrypted` compares mesh
/// with them.
const TUNNELS: &str = "target/peers/tunnels";
/// The container runtime that Docker Engine needs. It comes from the host's Debian release, because
/// a newer release's runc needs a newer C library.
const CONTAINER_PEERS: &[Tool] = &[tool("runc", &["runc"])];
/// Where Docker's engine is unpacked, with the newest Compose.
const ENGINE: &str = "target/peers/docker";
/// Where the Docker Compose plugin for the standard test run is unpacked.
const COMPOSE: &str = "target/peers/compose";
/// The Debian suite from which the standard test run takes Compose. A stable suite keeps its
/// upstream versions, so this pins Compose to 2.26.1.
const COMPOSE_SUITE: &str = "trixie";
/// The Debian suite with the newest versions of the programs that mesh is compared with.
pub(crate) const UNSTABLE: &str = "sid";

/// Installs all that tests and benchmarks use, including Docker's engine, which one lab runs beside
/// mesh.
pub(crate) fn install_all() -> Result<()> {
    install(&[ALL, IMAGES, FIREWALL_LIBRARIES, CNI].concat())?;
    stand_ins::provide()?;

    unpack(COMPOSE_SUITE, COMPOSE, &["docker-compose"])?;
    unpack_firewalls()?;
    unpack_multicast()?;
    unpack_daemons(ROUTING, &["bird2", "frr"])?;
    install_peers("containers")
}

/// Installs the programs that a benchmark compares mesh with.
pub(crate) fn install_peers(benchmark: &str) -> Result<()> {
    let peers = match benchmark {
        "dns" => DNS_PEERS,
        "cni" => CNI,
        "control" => CONTROL_PEERS,
        "lb" => LB_PEERS,
        "encrypted" => ENCRYPTED_PEERS,
        "containers" => CONTAINER_PEERS,
        "trust" => return unpack_multicast(),
        _ => return Ok(()),
    };
    if benchmark == "encrypted" {
        unpack_tunnels()?;
    }
    if benchmark == "containers" {
        unpack(UNSTABLE, ENGINE, &["docker.io", "containerd", "docker-compose"])?;
    }
    install(peers)
}

/// Installs wireguard-go and `wg`, which one of the long lab tests runs in a task.
pub(crate) fn install_wireguard() -> Result<()> {
    unpack_tunnels()?;
    install(&[WG])
}

/// Fetches Traefik and Prometheus, which the long lab tests run in tasks.
pub(crate) fn install_discovery() -> Result<()> {
    from_conda_forge("target/peers/discovery", &["traefik=3.7", "prometheus"], "prometheus")
}

/// Fetches packages that Debian 12 lacks into `directory`, unless `program` is there.
///
/// Without micromamba this does nothing, and the cases that need them say what is missing.
pub(crate) fn from_conda_forge(directory: &str, packages: &[&str], program: &str) -> Result<()> {
    let prefix = env::current_dir()?.join(directory);
    if prefix.join("bin").join(program).exists() || !on_path("micromamba") {
        return Ok(());
    }
    println!("set-up: fetching {}", packages.join(", "));
    let create = ["create", "-qy", "-c", "conda-forge", "-p"];
    visible(Command::new("micromamba").args(create).arg(&prefix).args(packages))
}

fn unpack_tunnels() -> Result<()> {
    unpack(UNSTABLE, TUNNELS, &["wireguard-go", "nebula"])
}

/// Builds a version of a Rust program that Debian 12 lacks, unless the cache has it. Returns the
/// program. `configure` can add to the command `cargo install`.
pub(crate) fn cargo_tool(
    name: &str,
    version: &str,
    configure: impl FnOnce(&mut Command),
) -> Result<PathBuf> {
    let root = xtask::cache::dir().join("tools").join(format!("{name}-{version}"));
    let program = root.join("bin").join(name);
    if !program.exists() {
        println!("set-up: building {name} {version}");
        let mut install = cargo(&["install", "--locked", "--quiet", "--debug", name]);
        install.args(["--version", version, "--root"]).arg(&root);
        configure(&mut install);
        visible(install.env("CARGO_PROFILE_DEV_DEBUG", "false"))?;
    }
    Ok(program)
}

/// Unpacks packages of a Debian suite into `directory`, without installing them.
///
/// Does nothing if they are there already. Dependencies are not fetched, so the packages may need
/// only a C library.
pub(crate) fn unpack(suite: &str, directory: &str, packages: &[&str]) -> Result<()> {
    fill_once(suite, directory, packages, |directory| {
        let suite = apt::Suites::new(directory, suite)?;
        packages.iter().try_for_each(|package| suite.unpack(package).map(drop))
    })
}

/// The firewalls run with this machine's Python, so they come from its own sources.
fn unpack_firewalls() -> Result<()> {
    let packages = ["ufw", "fail2ban", "python3-firewall", "firewalld"];

    fill_once(&apt::release()?, FIREWALLS, &packages, |directory| {
        apt::update()?;
        apt::download(&packages, directory)?;
        apt::extract(directory).map(drop)
    })
}

/// Debian 12's programs also run on newer machines. Debian 13's keepalived runs only if installed.
fn unpack_multicast() -> Result<()> {
    unpack_daemons(MULTICAST, &["avahi-daemon", "keepalived"])
}

/// Unpacks programs of Debian 12 with their libraries.
fn unpack_daemons(directory: &str, programs: &[&str]) -> Result<()> {
    fill_once(apt::PINNED, directory, programs, |directory| {
        let suites = apt::Suites::pinned(directory)?;
        let libraries = suites.libraries(programs)?;
        let packages =
            Vec::from_iter(libraries.iter().map(String::as_str).chain(programs.iter().copied()));
        suites.download(&packages, directory)?;

        // Debian 12 has some libraries in `lib`, and the tests look in `usr/lib`.
        let root = apt::extract(directory)?;
        visible(Command::new("cp").args(["-a", "lib", "usr"]).current_dir(root))
    })
}

/// Fills a directory of the cache anew, unless it has these packages of this suite.
fn fill_once(
    suite: &str,
    directory: &str,
    packages: &[&str],
    fill: impl FnOnce(&Path) -> Result<()>,
) -> Result<()> {
    let _lock = xtask::cache::share(directory)?;
    let directory = fs::canonicalize(directory)?;
    let recipe = directory.join("recipe");
    let wanted = format!("{suite}: {}", packages.join(" "));
    if fs::read_to_string(&recipe).is_ok_and(|unpacked| unpacked == wanted) {
        return Ok(());
    }

    // It may hold another release's files, or half a download.
    fs::remove_dir_all(&directory)
        .and_then(|()| fs::create_dir(&directory))
        .with_context(|| format!("empty {}", directory.display()))?;

    println!("set-up: fetching {}", packages.join(", "));
    fill(&directory)?;
    fs::write(&recipe, wanted).with_context(|| format!("write {}", recipe.display()))
}

/// Installs the packages of tools that are not on this machine; does nothing if all are.
pub(crate) fn install(tools: &[Tool]) -> Result<()> {
    let missing: Vec<_> = tools.iter().filter(|tool| !on_path(tool.program)).collect();
    if missing.is_empty() {
        println!("set-up: all {} tools are here", tools.len());
        return Ok(());
    }
    ensure!(
        apt::exists(),
        "this machine has no apt, so install these yourself, and run the command again:{}",
        missing.iter().map(|tool| tool.line()).collect::<String>()
    );

    let programs: Vec<_> = missing.iter().map(|tool| tool.program).collect();
    println!("set-up: installing {}", programs.join(", "));
    apt::update()?;
    let packages = missing.iter().map(|tool| {
        let package = apt::available(tool.packages);
        package.with_context(|| {
            format!("apt offers no package for this, so install it yourself:{}", tool.line())
        })
    });
    apt::install(&packages.collect::<Result<Vec<_>>>()?)
}

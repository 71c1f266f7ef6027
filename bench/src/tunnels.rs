//! Sets up competing user-space encrypted tunnels: wireguard-go, boringtun and nebula. Each joins
//! two hosts (namespaces) of its own over a switched underlay like the lab's. Plain veths serve as
//! the upper bound.
//!
//! The workloads run on the hosts themselves, because these tunnels end there. mesh's end in tasks.

use std::{
    fs,
    path::PathBuf,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};

use crate::{
    peers::Path,
    shell::{Netns, sh},
};

/// Prefix of the namespaces.
const PREFIX: &str = "ebench";
/// WireGuard's overhead per packet in bytes, as wg-quick sets it for both IPv4 and IPv6.
const WIREGUARD: u32 = 80;
/// nebula's overhead per packet over IPv4 in bytes: the outer headers, its own header and the tag.
const NEBULA: u32 = 60;

/// A kind of tunnel, or of bare underlay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Veth,
    WireguardGo,
    Boringtun,
    Nebula,
    /// An underlay for [`crate::vtep`].
    VtepAes,
    VtepChaCha,
    /// An underlay for [`crate::vtep`] with a third host, which relays.
    VtepRelay,
}

/// The underlays of [`crate::vtep`].
pub(crate) const UNDERLAYS: [Kind; 3] = [Kind::VtepAes, Kind::VtepChaCha, Kind::VtepRelay];
/// How long a tunnel may take to come up.
const PATIENCE: Duration = Duration::from_secs(60);

/// All tunnels, starting with the plain veths that are the upper bound.
pub(crate) const KINDS: [Kind; 4] = [Kind::Veth, Kind::WireguardGo, Kind::Boringtun, Kind::Nebula];

impl Kind {
    /// Its name in the table.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Veth => "veth, no tunnel",
            Self::WireguardGo => "wireguard-go",
            Self::Boringtun => "boringtun",
            Self::Nebula => "nebula",
            Self::VtepAes | Self::VtepChaCha | Self::VtepRelay => "an underlay",
        }
    }

    fn short(self) -> &'static str {
        match self {
            Self::Veth => "ve",
            Self::WireguardGo => "wg",
            Self::Boringtun => "bt",
            Self::Nebula => "ne",
            Self::VtepAes => "ma",
            Self::VtepChaCha => "mc",
            Self::VtepRelay => "mr",
        }
    }

    /// The numbers of its hosts.
    pub(crate) fn hosts(self) -> std::ops::RangeInclusive<u32> {
        1..=if self == Self::VtepRelay { 3 } else { 2 }
    }

    /// Returns the version of the tunnel's program, or of the kernel if there is no program.
    pub(crate) fn version(self) -> Result<String> {
        let line = match self {
            Self::Veth | Self::VtepAes | Self::VtepChaCha | Self::VtepRelay => {
                return sh("uname -r").map(|version| version.trim().to_owned());
            }
            Self::WireguardGo => sh(&format!("{} --version", program("wireguard-go").display()))?,
            Self::Boringtun => sh(&format!("{} --version", program("boringtun-cli").display()))?,
            Self::Nebula => sh("nebula -version")?,
        };
        let first = line.lines().next().unwrap_or_default();
        Ok(first.split_whitespace().last().unwrap_or_default().to_owned())
    }
}

/// Removes what an earlier run left of a tunnel.
pub(crate) fn remove(kind: Kind) {
    Tunnel::new(kind).remove();
}

/// Finds a program that `cargo xtask bench encrypted` installed in the target directory, or else
/// falls back to the system's.
fn program(name: &str) -> PathBuf {
    let own = std::env::current_exe()
        .ok()
        .and_then(|exe| Some(exe.parent()?.parent()?.join("peers/bin").join(name)));
    own.filter(|path| path.exists()).unwrap_or_else(|| name.into())
}

/// A tunnel between two hosts, which is removed when dropped.
#[derive(Debug)]
pub(crate) struct Tunnel {
    kind: Kind,
    daemons: Vec<Child>,
    dir: PathBuf,
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        for daemon in &mut self.daemons {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
        self.remove();
    }
}

impl Tunnel {
    fn new(kind: Kind) -> Self {
        let dir = std::env::temp_dir().join(format!("{PREFIX}-{}", kind.short()));
        Self { kind, daemons: Vec::new(), dir }
    }

    /// Removes the tunnel's processes, namespaces and files, including those of an earlier run.
    fn remove(&self) {
        for netns in self.namespaces() {
            for process in sh(&format!("ip netns pids {netns}")).unwrap_or_default().lines() {
                let _ = sh(&format!("kill -KILL {process}"));
            }
            let _ = sh(&format!("ip netns del {netns}"));
        }
        for node in [1, 2] {
            // A killed WireGuard daemon leaves its control socket behind, with nobody listening.
            let _ = fs::remove_file(format!("/run/wireguard/{}.sock", self.tunnel_link(node)));
        }
        let _ = fs::remove_dir_all(&self.dir);
    }

    /// Builds a tunnel and waits until it carries packets.
    pub(crate) fn up(kind: Kind, mtu: u32) -> Result<Self> {
        let mut tunnel = Self::new(kind);
        tunnel.remove();
        tunnel.underlay(mtu)?;
        match kind {
            Kind::Veth | Kind::VtepAes | Kind::VtepChaCha | Kind::VtepRelay => {}
            Kind::WireguardGo | Kind::Boringtun => tunnel.wireguard(mtu - WIREGUARD)?,
            Kind::Nebula => tunnel.nebula(mtu - NEBULA)?,
        }
        let path = tunnel.path();
        let ping = format!("ping -c 1 -W 1 {}", path.to);
        tunnel.eventually(|| path.client.sh(&ping).map(drop)).context("it carries no packet")?;
        Ok(tunnel)
    }

    /// Returns the path from the first host to the second.
    pub(crate) fn path(&self) -> Path {
        let tunnels = [Kind::WireguardGo, Kind::Boringtun, Kind::Nebula].contains(&self.kind);
        let to = if !tunnels { "192.0.2.2" } else { "10.99.0.2" };
        Path { name: self.kind.name(), client: self.netns(1), server: self.netns(2), to: to.into() }
    }

    /// The daemons of both ends.
    pub(crate) fn processes(&self) -> Vec<u32> {
        self.daemons.iter().map(Child::id).collect()
    }

    fn host(&self, node: u32) -> String {
        format!("{PREFIX}-{}{node}", self.kind.short())
    }

    /// A host's namespace.
    pub(crate) fn netns(&self, node: u32) -> Netns {
        Netns::named(&self.host(node))
    }

    /// The link by which a host sends into the tunnel.
    fn tunnel_link(&self, node: u32) -> String {
        format!("eb{}{node}t", self.kind.short())
    }

    fn switch(&self) -> String {
        format!("{PREFIX}-{}sw", self.kind.short())
    }

    fn namespaces(&self) -> Vec<String> {
        self.kind.hosts().map(|node| self.host(node)).chain([self.switch()]).collect()
    }

    /// Connects the hosts to one bridge. The bridge has its own namespace, because the machine's
    /// root namespace filters bridged traffic.
    fn underlay(&self, mtu: u32) -> Result<()> {
        let switch = self.switch();
        for netns in self.namespaces() {
            sh(&format!("ip netns add {netns}"))?;
            sh(&format!("ip -n {netns} link set lo up"))?;
        }
        sh(&format!("ip -n {switch} link add br0 mtu {mtu} type bridge"))?;
        Netns::named(&switch).switch_without_netfilter()?;
        sh(&format!("ip -n {switch} link set br0 up mtu {mtu}"))?;
        for node in self.kind.hosts() {
            let host = self.host(node);
            let peer = format!("peer name eth0 netns {host}");
            sh(&format!("ip -n {switch} link add h{node} mtu {mtu} type veth {peer}"))?;
            sh(&format!("ip -n {switch} link set h{node} master br0 up"))?;
            sh(&format!("ip -n {host} link set eth0 up mtu {mtu}"))?;
            sh(&format!("ip -n {host} addr add 192.0.2.{node}/24 dev eth0"))?;
        }
        fs::create_dir_all(&self.dir).with_context(|| format!("making {}", self.dir.display()))
    }

    fn spawn(&mut self, node: u32, program: &PathBuf, args: &[&str]) -> Result<()> {
        let netns = format!("--net=/run/netns/{}", self.host(node));
        let log = fs::File::create(self.dir.join(format!("{node}.log")))?;
        // nsenter execs the program, so the child's PID is the daemon's.
        let daemon = Command::new("nsenter")
            .arg(netns)
            .arg(program)
            .args(args)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("starting {}", program.display()))?;
        self.daemons.push(daemon);
        Ok(())
    }

    fn wireguard(&mut self, mtu: u32) -> Result<()> {
        let mut publics = Vec::new();
        for node in [1, 2] {
            let private = sh("wg genkey")?;
            let file = self.dir.join(format!("{node}.key"));
            fs::write(&file, private)?;
            let line = format!("wg pubkey < {}", file.display());
            let out = Command::new("sh").args(["-c", &line]).output().context("wg pubkey")?;
            publics.push(String::from_utf8_lossy(&out.stdout).trim().to_owned());
        }
        for node in [1u32, 2] {
            let link = self.tunnel_link(node);
            if self.kind == Kind::WireguardGo {
                self.spawn(node, &program("wireguard-go"), &["-f", &link])?;
            } else {
                let log = self.dir.join(format!("{node}.out"));
                let log = log.to_string_lossy();
                let args = ["-f", "--disable-drop-privileges", "--log", &log, &link];
                self.spawn(node, &program("boringtun-cli"), &args)?;
            }
            let other = 3 - node;
            let line = format!(
                "wg set {link} listen-port 51820 private-key {} peer {} \
                 allowed-ips 10.99.0.{other}/32 endpoint 192.0.2.{other}:51820",
                self.dir.join(format!("{node}.key")).display(),
                publics[other as usize - 1]
            );
            let netns = self.netns(node);
            self.eventually(|| netns.sh(&line).map(drop)).context("it takes no settings")?;
            self.netns(node).sh(&format!("ip link set {link} up mtu {mtu}"))?;
            self.netns(node).sh(&format!("ip addr add 10.99.0.{node}/24 dev {link}"))?;
        }
        Ok(())
    }

    /// Retries `works` until it succeeds. Fails at the timeout, or as soon as a daemon exits.
    fn eventually(&mut self, mut works: impl FnMut() -> Result<()>) -> Result<()> {
        let deadline = Instant::now() + PATIENCE;
        while let Err(error) = works() {
            for (node, daemon) in (1..).zip(&mut self.daemons) {
                if let Some(status) = daemon.try_wait()? {
                    let log = self.dir.join(format!("{node}.log"));
                    let log = fs::read_to_string(log).unwrap_or_default();
                    let last = log.lines().rfind(|line| !line.trim().is_empty());
                    bail!("its daemon has ended ({status}): {}", last.unwrap_or_default().trim());
                }
            }
            ensure!(Instant::now() < deadline, "not after {PATIENCE:?}: {error:#}");
            thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }

    fn nebula(&mut self, mtu: u32) -> Result<()> {
        let dir = self.dir.display().to_string();
        let ca = format!("-ca-crt {dir}/ca.crt -ca-key {dir}/ca.key");
        for file in ["ca.crt", "ca.key", "1.crt", "1.key", "2.crt", "2.key"] {
            let _ = fs::remove_file(self.dir.join(file));
        }
        sh(&format!("nebula-cert ca -name bench -out-crt {dir}/ca.crt -out-key {dir}/ca.key"))?;
        for node in [1u32, 2] {
            let files = format!("-out-crt {dir}/{node}.crt -out-key {dir}/{node}.key");
            sh(&format!("nebula-cert sign {ca} -name n{node} -ip 10.99.0.{node}/24 {files}"))?;
            let other = 3 - node;
            let config = format!(
                "pki: {{ca: {dir}/ca.crt, cert: {dir}/{node}.crt, key: {dir}/{node}.key}}\n\
                 static_host_map: {{'10.99.0.{other}': ['192.0.2.{other}:4242']}}\n\
                 lighthouse: {{am_lighthouse: false, hosts: []}}\n\
                 listen: {{host: 0.0.0.0, port: 4242, batch: 64, read_buffer: 10485760, \
                 write_buffer: 10485760}}\n\
                 cipher: aes\n\
                 tun: {{dev: {}, mtu: {mtu}, tx_queue: 500}}\n\
                 logging: {{level: error, format: text}}\n\
                 firewall: {{outbound: [{{port: any, proto: any, host: any}}], \
                 inbound: [{{port: any, proto: any, host: any}}]}}\n",
                self.tunnel_link(node)
            );
            let file = self.dir.join(format!("{node}.yml"));
            fs::write(&file, config)?;
            self.spawn(node, &"nebula".into(), &["-config", &file.to_string_lossy()])?;
        }
        Ok(())
    }
}

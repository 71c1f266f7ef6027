//! Two hosts (namespaces) that run a competing tunnel's daemons. As in mesh's lab, a switch
//! connects them.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};

use crate::shell::{Netns, sh};

/// Prefix of the namespaces.
const PREFIX: &str = "ebench";
/// The name suffixes of all namespaces that [`Hosts`] can have: the two hosts, the switch, a task
/// on each host, and a client.
const PARTS: [&str; 6] = ["1", "2", "sw", "t1", "t2", "c"];
/// How long a tunnel may take to come up.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Two hosts in network namespaces, at 192.0.2.1 and 192.0.2.2. Dropping this value kills their
/// daemons and deletes the namespaces.
#[derive(Debug)]
pub(super) struct Hosts {
    short: &'static str,
    daemons: Vec<Child>,
    /// The directory of the daemons' files.
    pub(super) dir: PathBuf,
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for daemon in &mut self.daemons {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
        for name in PARTS.map(|part| self.name(part)) {
            for process in sh(&format!("ip netns pids {name}")).unwrap_or_default().lines() {
                let _ = sh(&format!("kill -KILL {process}"));
            }
            let _ = sh(&format!("ip netns del {name}"));
        }
        for node in [1, 2] {
            // A killed WireGuard daemon leaves its control socket behind, with nobody listening.
            let _ = fs::remove_file(format!("/run/wireguard/{}.sock", self.tunnel_link(node)));
        }
        let _ = fs::remove_dir_all(&self.dir);
    }
}

impl Hosts {
    fn new(short: &'static str) -> Self {
        let dir = std::env::temp_dir().join(format!("{PREFIX}-{short}"));
        Self { short, daemons: Vec::new(), dir }
    }

    /// Removes the processes, namespaces and files that an earlier run left.
    pub(super) fn remove(short: &'static str) {
        drop(Self::new(short));
    }

    /// Connects two hosts to one bridge. The bridge has its own namespace, because the machine's
    /// root namespace filters bridged traffic.
    pub(super) fn up(short: &'static str, mtu: u32) -> Result<Self> {
        let hosts = Self::new(short);
        let switch = hosts.add("sw")?;
        switch.sh(&format!("ip link add br0 mtu {mtu} type bridge"))?;
        switch.switch_without_netfilter()?;
        switch.sh(&format!("ip link set br0 up mtu {mtu}"))?;
        for node in ["1", "2"] {
            let link = format!("h{node}");
            hosts.attach(node, &format!("192.0.2.{node}"), (&switch, &link), mtu)?;
            switch.sh(&format!("ip link set {link} master br0"))?;
        }
        fs::create_dir_all(&hosts.dir)
            .with_context(|| format!("creating {}", hosts.dir.display()))?;
        Ok(hosts)
    }

    fn add(&self, part: &str) -> Result<Netns> {
        sh(&format!("ip netns add {}", self.name(part)))?;
        sh(&format!("ip -n {} link set lo up", self.name(part)))?;
        Ok(self.netns(part))
    }

    /// Adds a namespace whose `eth0` has this address. The other end of that veth pair is `link` in
    /// the namespace `parent`.
    pub(super) fn attach(
        &self,
        part: &str,
        address: &str,
        (parent, link): (&Netns, &str),
        mtu: u32,
    ) -> Result<Netns> {
        let netns = self.add(part)?;
        let peer = format!("peer name eth0 netns {}", self.name(part));
        parent.sh(&format!("ip link add {link} up mtu {mtu} type veth {peer}"))?;
        netns.sh(&format!("ip link set eth0 up mtu {mtu}"))?;
        netns.sh(&format!("ip addr add {address}/24 dev eth0"))?;
        Ok(netns)
    }

    fn name(&self, part: &str) -> String {
        format!("{PREFIX}-{}{part}", self.short)
    }

    /// Returns the namespace with the name suffix `part`, one of [`PARTS`].
    pub(super) fn netns(&self, part: &str) -> Netns {
        Netns::named(&self.name(part))
    }

    /// Returns the namespace of host 1 or 2.
    pub(super) fn host(&self, node: u32) -> Netns {
        self.netns(&node.to_string())
    }

    /// Returns the name of a host's tunnel interface.
    pub(super) fn tunnel_link(&self, node: u32) -> String {
        format!("eb{}{node}t", self.short)
    }

    /// Returns the PIDs of the daemons.
    pub(super) fn daemons(&self) -> Vec<u32> {
        self.daemons.iter().map(Child::id).collect()
    }

    /// Starts a host's daemon.
    pub(super) fn spawn(&mut self, node: u32, program: &Path, args: &[&str]) -> Result<()> {
        let log = fs::File::create(self.dir.join(format!("{node}.log")))?;
        // nsenter execs the program, so the child's PID is the daemon's.
        let daemon = Command::new("nsenter")
            .arg(format!("--net={}", self.host(node).0.display()))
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

    /// Retries a command on a host until it succeeds. Fails at the timeout, or as soon as a daemon
    /// exits.
    pub(super) fn eventually(&mut self, node: u32, line: &str) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        while let Err(error) = self.host(node).sh(line) {
            for (node, daemon) in (1..).zip(&mut self.daemons) {
                if let Some(status) = daemon.try_wait()? {
                    let log = self.dir.join(format!("{node}.log"));
                    let log = fs::read_to_string(log).unwrap_or_default();
                    let last = log.lines().rfind(|line| !line.trim().is_empty());
                    bail!("its daemon has ended ({status}): {}", last.unwrap_or_default().trim());
                }
            }
            ensure!(Instant::now() < deadline, "not after {TIMEOUT:?}: {error:#}");
            thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }
}

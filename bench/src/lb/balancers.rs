//! The load balancers that the routing mesh is compared with. Each runs on its own host, so that
//! none is slowed by another's connection tracking.
//!
//! All share one client and one backend task. They reach the backend's host by plain routing,
//! without a tunnel, and that host has no netfilter rules.

use std::{
    fs,
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result};

use crate::{
    cluster::published,
    peers::{Path, Peers},
    subject::Subject,
    work::CONN_PORT,
};

/// The hosts that run the load balancers under comparison. Each entry has the balancer's name,
/// which is also the host's name, and the last byte of the host's IP address.
pub(super) const HOSTS: [(&str, u8); 3] =
    [(Subject::Nftables.name(), 31), (Subject::Iptables.name(), 32), (Subject::Haproxy.name(), 33)];

/// The address and port of the backend behind each load balancer. It is the server of
/// [`Peers::raw`].
const BACKEND: &str = "10.90.2.2";
const PORT: u16 = CONN_PORT;
const PUBLISHED: u16 = published(PORT);

/// The three balancers, which are removed when dropped.
#[derive(Debug)]
pub(super) struct Balancers {
    /// The network paths to measure: first the baseline without a load balancer, then one path
    /// through each load balancer.
    pub(super) paths: Vec<Path>,
    haproxy: Child,
    _peers: Peers,
}

impl Drop for Balancers {
    fn drop(&mut self) {
        let _ = self.haproxy.kill();
        let _ = self.haproxy.wait();
    }
}

/// Returns the directory of the balancers' configuration files.
pub(super) fn directory() -> PathBuf {
    PathBuf::from("/run/mesh-bench-lb")
}

impl Balancers {
    pub(super) fn build() -> Result<Self> {
        let mut peers = Peers::build(1500)?;
        let mut paths = vec![peers.routed_from_outside()];
        fs::create_dir_all(directory())?;
        let mut host = |(name, last): (&'static str, u8), text: String| -> Result<_> {
            let to = format!("192.0.2.{last}");
            let host = peers.add_host(name, &to)?;
            paths.push(Path { name, to, ..peers.routed_from_outside() });
            let file = directory().join(name);
            fs::write(&file, text).with_context(|| format!("writing {}", file.display()))?;
            Ok((host, file))
        };
        let (netns, file) = host(HOSTS[0], nftables())?;
        netns.sh(&format!("nft -f {}", file.display()))?;
        let (netns, file) = host(HOSTS[1], iptables())?;
        netns.sh(&format!("iptables-restore {}", file.display()))?;
        let (netns, file) = host(HOSTS[2], haproxy())?;
        let haproxy = Command::new("nsenter")
            .arg(format!("--net={}", netns.0.display()))
            .args(["taskset", "-c", "0,1", "haproxy", "-db", "-f"])
            .arg(file)
            .stdin(Stdio::null())
            .spawn()
            .context("starting haproxy")?;
        Ok(Self { paths, haproxy, _peers: peers })
    }
}

/// Returns an nftables ruleset that finds the service by port and picks a backend by hash. Without
/// the masquerade rule, a remote backend's replies would not return through the balancer's host.
fn nftables() -> String {
    format!(
        "table ip lb {{
            chain web {{
                meta l4proto tcp dnat ip to jhash ip saddr . tcp sport mod 1 \
                    map {{ 0 : {BACKEND} . {PORT} }}
            }}
            map ports {{ type inet_service : verdict; elements = {{ {PUBLISHED} : goto web }} }}
            chain pre {{ type nat hook prerouting priority dstnat; tcp dport vmap @ports; }}
            chain post {{ type nat hook postrouting priority srcnat; ct status dnat masquerade; }}
        }}\n"
    )
}

/// The chains that kube-proxy writes for a node port with one endpoint.
fn iptables() -> String {
    format!(
        "*nat
:KUBE-SERVICES -
:KUBE-NODEPORTS -
:KUBE-EXT-WEB -
:KUBE-SVC-WEB -
:KUBE-SEP-WEB -
:KUBE-MARK-MASQ -
:KUBE-POSTROUTING -
-A PREROUTING -j KUBE-SERVICES
-A POSTROUTING -j KUBE-POSTROUTING
-A KUBE-SERVICES -d 10.96.0.10/32 -p tcp -m tcp --dport 80 -j KUBE-SVC-WEB
-A KUBE-SERVICES -m addrtype --dst-type LOCAL -j KUBE-NODEPORTS
-A KUBE-NODEPORTS -p tcp -m tcp --dport {PUBLISHED} -j KUBE-EXT-WEB
-A KUBE-EXT-WEB -j KUBE-MARK-MASQ
-A KUBE-EXT-WEB -j KUBE-SVC-WEB
-A KUBE-SVC-WEB -j KUBE-SEP-WEB
-A KUBE-SEP-WEB -s {BACKEND}/32 -j KUBE-MARK-MASQ
-A KUBE-SEP-WEB -p tcp -m tcp -j DNAT --to-destination {BACKEND}:{PORT}
-A KUBE-MARK-MASQ -j MARK --or-mark 0x4000
-A KUBE-POSTROUTING -m mark ! --mark 0x4000/0x4000 -j RETURN
-A KUBE-POSTROUTING -j MARK --xor-mark 0x4000
-A KUBE-POSTROUTING -j MASQUERADE --random-fully
COMMIT
*filter
:KUBE-FORWARD -
-A FORWARD -j KUBE-FORWARD
-A KUBE-FORWARD -m conntrack --ctstate INVALID -j DROP
-A KUBE-FORWARD -m mark --mark 0x4000/0x4000 -j ACCEPT
-A KUBE-FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
COMMIT
"
    )
}

/// Returns haproxy's configuration.
///
/// For a fair comparison, haproxy gets the CPU cores on which nftables and iptables do their work:
/// one thread runs on the client's core and one on the server's. `nolinger` makes it close
/// connections with a reset, as the benchmark's client does. Otherwise sockets in `TIME_WAIT` would
/// exhaust its ports.
fn haproxy() -> String {
    format!(
        "global
            maxconn 400
        defaults
            mode tcp
            option nolinger
            timeout connect 5s
            timeout client 30s
            timeout server 30s
        listen web
            bind :{PUBLISHED}
            backlog 4096
            server task {BACKEND}:{PORT}\n"
    )
}

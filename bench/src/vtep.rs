//! Runs two packet processes with static keys, from TAP to TAP. This measures mesh's tunnel without
//! tasks or BPF programs, the way the other tunnels are measured. A third process may be a relay.

use std::{env, fs, net::SocketAddr, path::PathBuf, thread};

use anyhow::{Context, Result};
use mesh_esp::{
    Endpoint, KeyMaterial, Peer, Queue, Route, Routes, RxSa, SaId, Slot, Suite, Tables, TxSa,
    tables::Made,
};
use mesh_types::{EndpointId, Epoch, NodeNumber, Vni, net::Mtu};
use mesh_vtep::{Config, Vtep};

use crate::{
    peers::Path,
    shell::Netns,
    tunnels::{Kind, Tunnel},
};

/// The number of threads per direction, the same as a lab node has on this machine.
const QUEUES: usize = 2;
/// The number of the node that relays.
const RELAY: u32 = 3;
const LINK: &str = "mesh-vtep";
/// The environment variable that selects another build of the packet process, to compare builds.
const EXE: &str = "MESH_BENCH_VTEP";

/// Where the packet process of an end has its files.
fn dir(kind: Kind, node: u32) -> PathBuf {
    env::temp_dir().join(format!("mesh-bench-{kind:?}-{node}"))
}

/// Stops the packet processes that an earlier run left, and removes their files.
pub(crate) fn remove(kind: Kind) {
    for dir in kind.hosts().map(|node| dir(kind, node)) {
        let _ = Vtep::sweep(&dir);
        let _ = fs::remove_dir_all(&dir);
    }
}

/// Both ends of the tunnel, which are shut down when dropped.
#[derive(Debug)]
pub(crate) struct Pair {
    name: &'static str,
    underlay: Tunnel,
    ends: Vec<(Vtep, PathBuf)>,
}

impl Drop for Pair {
    fn drop(&mut self) {
        for (vtep, dir) in &self.ends {
            let _ = vtep.shutdown();
            let _ = fs::remove_dir_all(dir);
        }
    }
}

impl Pair {
    /// Builds a pair over its own underlay, and installs the keys.
    pub(crate) fn up(name: &'static str, kind: Kind, mtu: u32) -> Result<Self> {
        let mut pair = Self { name, underlay: Tunnel::up(kind, mtu)?, ends: Vec::new() };
        for node in kind.hosts() {
            let netns = pair.underlay.netns(node);
            let dir = dir(kind, node);
            pair.ends.push((open(&netns, node, mtu, dir.clone())?, dir));
            if node == RELAY {
                continue;
            }
            let other = 3 - node;
            let route = if kind == Kind::VtepRelay { Route::Relayed } else { Route::Announced };
            let inner = route.mtu(Mtu::new(mtu).map_err(anyhow::Error::msg)?.inside_esp(false));
            for line in [
                format!("ip link set {LINK} address {}", mac(node)),
                format!("ip addr add 10.99.0.{node}/24 dev {LINK}"),
                format!("ip neigh add 10.99.0.{other} lladdr {} dev {LINK}", mac(other)),
                format!("ip route add 10.99.0.{other} dev {LINK} mtu {inner}"),
            ] {
                netns.sh(&line)?;
            }
        }
        for (node, (vtep, _)) in (1..).zip(&pair.ends) {
            vtep.install(&tables(node, kind)?).context("installing keys")?;
        }
        let path = pair.path();
        // The first packets are dropped while the ends look for their relay.
        path.client.sh(&format!("ping -c 1 -i 0.2 -w 5 {}", path.to))?;
        Ok(pair)
    }

    /// Returns the path from the first host to the second.
    pub(crate) fn path(&self) -> Path {
        Path { name: self.name, to: "10.99.0.2".into(), ..self.underlay.path() }
    }

    /// The packet processes of both ends.
    pub(crate) fn processes(&self) -> Result<Vec<u32>> {
        let mut found = Vec::new();
        for process in fs::read_dir("/proc").context("reading /proc")? {
            let process = process?;
            let Ok(id) = process.file_name().to_string_lossy().parse() else { continue };
            // A process that has exited in the meantime is treated as having no arguments.
            let args = fs::read(process.path().join("cmdline")).unwrap_or_default();
            let args = String::from_utf8_lossy(&args);
            let of = |dir: &PathBuf| args.split('\0').any(|arg| dir.as_os_str() == arg);
            if self.ends.iter().any(|(_, dir)| of(dir)) {
                found.push(id);
            }
        }
        Ok(found)
    }
}

fn mac(node: u32) -> String {
    format!("02:00:00:00:01:{node:02x}")
}

fn open(netns: &Netns, node: u32, mtu: u32, dir: PathBuf) -> Result<Vtep> {
    let netns = fs::File::open(&netns.0).context("opening a namespace")?;
    let config = Config {
        node: NodeNumber::new(node.into())?,
        link: LINK.into(),
        local: SocketAddr::from(([192, 0, 2, node as u8], 4500)),
        mtu: Mtu::new(mtu).map_err(anyhow::Error::msg)?.inside_esp(false),
        queues: QUEUES,
        exe: env::var_os(EXE).map_or_else(env::current_exe, |exe| Ok(exe.into()))?,
        dir,
    };
    // `setns` affects only the calling thread, so a short-lived thread enters the namespace.
    let opened = thread::spawn(move || {
        nix::sched::setns(netns, nix::sched::CloneFlags::CLONE_NEWNET)?;
        Vtep::open(config)
    });
    opened.join().ok().context("the thread that opens a TAP panicked")?.context("opening a TAP")
}

/// Builds the tables of one node. The keys differ by pair and queue, and are not secret.
fn tables(node: u32, kind: Kind) -> Result<Tables> {
    let suite = if kind == Kind::VtepChaCha { Suite::Chacha20Poly1305 } else { Suite::Aes256Gcm };
    let number = |node: u32| NodeNumber::new(node.into());
    let sa = |from: u32, to: u32, queue: u8| -> Result<TxSa> {
        let id = (from * 4 + to) as u8 * 16 + queue;
        let slot = Slot(id.into());
        let spi = slot.spi(Queue(queue), 0x123).context("an SPI")?;
        let keys = KeyMaterial { key: [id; 32], salt: [1; 4] };
        Ok(TxSa { spi, id: SaId(id.into()), epoch: Epoch::new(1)?, suite, keys, slot })
    };
    let (mut peers, mut routes) = (Vec::new(), Routes::default());
    for other in kind.hosts().filter(|other| *other != node) {
        let (mut tx, mut rx) = (Vec::new(), Vec::new());
        for queue in 0..QUEUES as u8 {
            tx.push(sa(node, other, queue)?);
            let TxSa { spi, id, epoch, suite, keys, .. } = sa(other, node, queue)?;
            rx.push(RxSa { spi, id, epoch, suite, keys });
        }
        let address = SocketAddr::from(([192, 0, 2, other as u8], 4500));
        peers.push(Peer {
            node: number(other)?,
            address,
            tx,
            rx,
            bpf_tx: None,
            bpf_rx: Vec::new(),
            made: Made::default(),
        });
        if other == RELAY {
            routes.outbound_only = true;
            routes.relays.push(number(other)?);
        } else if kind == Kind::VtepRelay {
            routes.outbound_peers.insert(number(other)?);
        }
    }
    let endpoint = |node: u32| -> Result<Endpoint> {
        let id = EndpointId::new(0x100 + u64::from(node))?;
        Ok(Endpoint { id, vni: Vni::new(4097)?, node: number(node)? })
    };
    let endpoints = vec![endpoint(1)?, endpoint(2)?];
    Ok(Tables { node: number(node)?, ingress: None, peers, endpoints, routes })
}

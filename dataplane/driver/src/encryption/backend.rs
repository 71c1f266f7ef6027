//! The encryption backend: either the packet process or the kernel.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    path::{Path, PathBuf},
    sync::Arc,
    thread::available_parallelism,
};

use anyhow::{Context, Result, bail};
use mesh_dataplane::{EncryptedLink, EncryptedLinkKind, object::ENCRYPTED_LINK_NAME};
use mesh_esp::{Queue, SaId, Tables, keys, wire};
use mesh_linux::{Installed, KernelConfig, KernelEncryptor, PeerUsage};
use mesh_net_types::{NodeNumber, Protocol, error_chain, net::Mtu, path::SourcePort};
use mesh_vtep::Vtep;
use parking_lot::Mutex;
use tokio::task::spawn_blocking;

use super::{bpf, paths::Usage};
use crate::{BackendChoice, Config, Event};

/// The TAP's name.
const LINK: &str = mesh_linux::TAP_NAME;

/// The encryption backend, or the reason why there is none, with the remedy.
pub type Opened = Result<Arc<Backend>, String>;

/// This node's encryption backend. It keeps running when dropped, since packets need no daemon.
#[derive(Debug)]
pub struct Backend {
    kind: Kind,
    mtu: Mutex<Mtu>,
    logged: Mutex<Logged>,
    on_event: fn(Event<'_>),
}

#[derive(Debug, Clone)]
enum Kind {
    User(Arc<Vtep>),
    /// The kernel (XFRM) encrypts. The value is `None` once the backend has been shut down.
    Kernel(Arc<Mutex<Option<KernelEncryptor>>>),
}

/// The restarts and failures that have been logged, so that each is logged only once.
#[derive(Debug, Default)]
struct Logged {
    restarts: u64,
    failures: BTreeSet<String>,
}

fn dir(state_dir: &Path) -> PathBuf {
    state_dir.join("vtep")
}

fn exe() -> Result<PathBuf> {
    env::current_exe().context("finding meshd's own executable")
}

/// Runs blocking system calls outside the runtime's worker threads.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    spawn_blocking(work).await.context("a call to the encryption backend did not finish")?
}

impl Backend {
    /// Starts the encryption backend that `config` selects, or reconnects to it if it is still
    /// running.
    ///
    /// # Errors
    /// The machine lacks a requirement. The error names the remedy.
    pub(super) async fn open(config: &Config, bpf: &Arc<bpf::Local>) -> Result<Self> {
        let config = config.clone();
        let bpf = Arc::clone(bpf);

        blocking(move || {
            let underlay =
                mesh_linux::uplink_mtu(config.engine.uplink.as_deref(), config.engine.vtep);
            let underlay = underlay.map_err(anyhow::Error::msg)?;
            let mtu = underlay.inside_esp(config.esp().is_ipv6());

            let user = || user(&config, mtu, &bpf);
            let kernel = || kernel(&config);
            let kind = match config.encryption_backend {
                BackendChoice::User => user()?,
                BackendChoice::Kernel => kernel()?,
                // If an earlier daemon encrypted in the kernel (XFRM), keep that backend.
                BackendChoice::Auto
                    if KernelEncryptor::has_leftover_socket(&dir(&config.state_dir)) =>
                {
                    kernel().or_else(|_| user())?
                }
                BackendChoice::Auto => user().or_else(|first| {
                    kernel().map_err(|second| {
                        anyhow::anyhow!(
                            "{}; and the kernel: {}",
                            error_chain(&first),
                            error_chain(&second)
                        )
                    })
                })?,
            };
            Ok(Self {
                kind,
                mtu: Mutex::new(mtu),
                logged: Mutex::default(),
                on_event: config.on_event,
            })
        })
        .await
    }

    /// Removes any packet process or XFRM state that an earlier daemon left behind.
    pub(super) async fn sweep(state_dir: &Path) -> Result<()> {
        let dir = dir(state_dir);
        blocking(move || {
            KernelEncryptor::sweep(&dir)?;
            Vtep::sweep(&dir).context("stopping the packet process")
        })
        .await
    }

    /// Describes the network device that carries encrypted networks, for the data plane engine.
    pub(super) fn link(&self) -> EncryptedLink {
        let kind = match &self.kind {
            Kind::User(vtep) => {
                EncryptedLinkKind::Tap { ifindex: vtep.ifindex(), name: vtep.link().to_owned() }
            }
            Kind::Kernel(_) => EncryptedLinkKind::Vxlan,
        };
        EncryptedLink { kind, mtu: *self.mtu.lock() }
    }

    /// The name and MTU of the network device that carries encrypted networks.
    pub(super) fn name_and_mtu(&self) -> (String, Mtu) {
        let name = match &self.kind {
            Kind::User(vtep) => vtep.link(),
            Kind::Kernel(_) => ENCRYPTED_LINK_NAME,
        };
        (name.to_owned(), *self.mtu.lock())
    }

    /// Returns the kind of encryption backend and its number of packet queues, for key negotiation
    /// with other nodes.
    pub(super) fn ability(&self) -> (keys::BackendKind, u8) {
        match &self.kind {
            Kind::User(vtep) => (keys::BackendKind::User, u8::try_from(vtep.queues()).unwrap_or(1)),
            Kind::Kernel(_) => (keys::BackendKind::Kernel, 1),
        }
    }

    /// Returns the encryption tables (endpoints, peers and keys) that are installed in the backend.
    /// They may come from an earlier daemon.
    pub(super) fn tables(&self) -> Option<Tables> {
        match &self.kind {
            Kind::User(vtep) => vtep.tables(),
            Kind::Kernel(xfrm) => xfrm.lock().as_ref()?.tables().cloned(),
        }
    }

    /// Installs new tables of endpoints, peers and keys. Returns once packets are encrypted and
    /// decrypted with them.
    pub(super) async fn install(&self, tables: Tables) -> Result<()> {
        let kind = self.kind.clone();
        let installed = blocking(move || match kind {
            Kind::User(vtep) => {
                vtep.install(&tables).context("the packet process")?;
                Ok(Installed::default())
            }
            Kind::Kernel(xfrm) => match &mut *xfrm.lock() {
                Some(xfrm) => Ok(xfrm.install(&tables)?),
                None => bail!("this node is leaving"),
            },
        })
        .await?;
        self.log_failures(installed);
        Ok(())
    }

    /// Sets whether the BPF programs may encrypt tasks' packets to a peer, instead of the packet
    /// process. This may block.
    pub(super) fn set_verified(&self, peer: NodeNumber, verified: bool) {
        if let Kind::User(vtep) = &self.kind {
            vtep.set_verified(peer, verified);
        }
    }

    /// Logs each new failure to install XFRM state once. Such a failure affects only the traffic
    /// with some peers, so the installation as a whole still succeeds.
    fn log_failures(&self, installed: Installed) {
        let failures: BTreeSet<String> = installed.failures.into_iter().collect();
        let mut logged = self.logged.lock();
        for reason in failures.difference(&logged.failures) {
            tracing::warn!(reason, "the kernel does not encrypt all the traffic that it should");
        }
        logged.failures = failures;
    }

    /// Returns how many packets the packet process has dropped, by reason. The list is empty with
    /// the XFRM backend, whose drops are counted in `/proc/net/xfrm_stat`.
    pub(super) async fn drops(&self) -> Vec<(&'static str, u64)> {
        let Kind::User(vtep) = self.kind.clone() else { return Vec::new() };
        blocking(move || Ok(vtep.stats().drops)).await.unwrap_or_default()
    }

    /// Stops sending from these UDP ports, so that a task can bind them.
    pub(super) async fn release_ports(&self, ports: Vec<u16>) -> Result<()> {
        let Kind::User(vtep) = self.kind.clone() else { return Ok(()) };
        blocking(move || vtep.release_ports(&ports).context("replacing the packet process")).await
    }

    /// Returns the source ports of the peers that take several.
    pub(super) async fn source_ports(&self) -> BTreeMap<NodeNumber, Vec<SourcePort>> {
        let Kind::User(vtep) = self.kind.clone() else { return BTreeMap::new() };
        blocking(move || Ok(vtep.source_ports())).await.unwrap_or_default()
    }

    /// Returns the source ports that lose packets to a peer.
    pub(super) fn lossy_ports(&self, peer: NodeNumber) -> Vec<u16> {
        let Kind::User(vtep) = &self.kind else { return Vec::new() };
        vtep.lossy_ports(peer)
    }

    /// Whether the packet process has died since [`Self::usage`] last reported that.
    pub(super) fn has_restarted(&self) -> bool {
        matches!(&self.kind, Kind::User(vtep) if vtep.restarts() != self.logged.lock().restarts)
    }

    /// Returns the traffic to and from each peer.
    pub(super) async fn usage(&self) -> BTreeMap<NodeNumber, Usage> {
        let kind = self.kind.clone();
        let result = blocking(move || match kind {
            Kind::User(vtep) => {
                let stats = vtep.stats();
                let usage_of = |peer: &mesh_vtep::PeerStats| Usage {
                    tx_packets: peer.tx_packets,
                    tx_bytes: peer.tx_bytes,
                    rx_packets: peer.rx_packets,
                    rx_bytes: peer.rx_bytes,
                    replay_drops: peer.replay_drops,
                    auth_drops: peer.auth_drops,
                    relay: peer.relay,
                    forwarded_packets: peer.forwarded_packets,
                    forwarded_bytes: peer.forwarded_bytes,
                    bpf: peer.bpf,
                };
                let peers =
                    stats.peers.iter().map(|(node, peer)| (*node, usage_of(peer))).collect();
                Ok((peers, stats.restarts))
            }
            Kind::Kernel(xfrm) => {
                let mut xfrm = xfrm.lock();
                let Some(xfrm) = &mut *xfrm else { return Ok((BTreeMap::new(), 0)) };
                let peers = xfrm.peers()?;
                Ok((peers.into_iter().map(|(node, peer)| (node, Usage::from(peer))).collect(), 0))
            }
        })
        .await;
        match result {
            Ok((peers, restarts)) => {
                let mut logged = self.logged.lock();
                let deaths =
                    restarts.saturating_sub(std::mem::replace(&mut logged.restarts, restarts));
                drop(logged);
                if deaths > 0 {
                    (0..deaths).for_each(|_| (self.on_event)(Event::PacketProcessDied));
                    tracing::warn!("the packet process died and was restarted");
                }
                peers
            }
            Err(error) => {
                tracing::debug!(error = %error_chain(&error), "cannot read encryption counters");
                BTreeMap::new()
            }
        }
    }

    /// Packets sent by each SA.
    pub(super) async fn sent(&self) -> BTreeMap<SaId, u64> {
        let kind = self.kind.clone();
        let sent = blocking(move || match kind {
            Kind::User(vtep) => Ok(vtep.sent()),
            Kind::Kernel(xfrm) => match &mut *xfrm.lock() {
                Some(xfrm) => Ok(xfrm.sent()?),
                None => Ok(BTreeMap::new()),
            },
        });
        sent.await.unwrap_or_default()
    }

    /// Sets the MTU of the encrypted link.
    pub(super) async fn set_mtu(&self, mtu: Mtu) -> Result<()> {
        if let Kind::User(vtep) = &self.kind {
            let vtep = Arc::clone(vtep);
            blocking(move || Ok(vtep.set_mtu(mtu)?)).await?;
        }
        *self.mtu.lock() = mtu;
        Ok(())
    }

    /// Gives the packet process each peer's path MTU, above which it fragments packets. With the
    /// XFRM backend this does nothing, because the kernel uses the MTUs of its routes.
    pub(super) async fn set_path_mtus(&self, mtus: BTreeMap<NodeNumber, Mtu>) {
        if let Kind::User(vtep) = self.kind.clone() {
            let _ = spawn_blocking(move || vtep.set_path_mtus(mtus)).await;
        }
    }

    /// Undoes changes that other programs made to the packet process's TAP device, or to the XFRM
    /// SAs and policies. Returns whether anything was repaired.
    ///
    /// The VXLAN device that XFRM uses is not checked here, because the data plane engine creates
    /// and repairs it.
    pub(super) async fn heal(&self) -> Result<bool> {
        if matches!(&self.kind, Kind::User(vtep) if vtep.is_intact()) {
            return Ok(false);
        }

        let kind = self.kind.clone();
        let healed = blocking(move || match kind {
            Kind::User(vtep) => Ok(Installed { changed: vtep.heal()?, ..Installed::default() }),
            Kind::Kernel(xfrm) => match &mut *xfrm.lock() {
                Some(xfrm) => Ok(xfrm.heal()?),
                None => Ok(Installed::default()),
            },
        })
        .await?;
        let changed = healed.changed;
        self.log_failures(healed);
        Ok(changed)
    }

    /// Stops the backend, and removes all its state from the kernel.
    pub(super) async fn shutdown(&self) -> Result<()> {
        let kind = self.kind.clone();
        blocking(move || match kind {
            Kind::User(vtep) => vtep.shutdown().context("stopping the packet process"),
            Kind::Kernel(xfrm) => match xfrm.lock().take() {
                Some(xfrm) => Ok(xfrm.teardown()?),
                None => Ok(()),
            },
        })
        .await
    }
}

fn user(config: &Config, mtu: Mtu, bpf: &bpf::Local) -> Result<Kind> {
    // Remove any XFRM backend first, because the packet process needs its ESP port.
    KernelEncryptor::sweep(&dir(&config.state_dir))
        .context("removing the kernel's encryption state")?;
    let process = mesh_vtep::Config {
        node: config.engine.node,
        link: LINK.to_owned(),
        local: config.esp(),
        mtu,
        queues: available_parallelism().map_or(1, usize::from).min(Queue::MAX),
        reserved_ports: [
            &[config.engine.vxlan_port],
            &config.reserved_ports[..],
            &[wire::INNER_PORT],
        ]
        .concat(),
        exe: exe()?,
        dir: dir(&config.state_dir),
    };
    let opened = Vtep::open(process).with_context(|| {
        format!(
            "cannot start the packet process (it needs /dev/net/tun, `modprobe tun`, and exclusive \
             use of UDP {}){}",
            config.esp(),
            port_conflict(config).unwrap_or_default()
        )
    });
    let vtep = opened?;
    vtep.limit_relaying(config.relay_rate_limit);
    vtep.copy_dscp(config.engine.copy_dscp);
    // Give the packet process the BPF encryption maps. If this daemon was restarted with BPF
    // encryption turned off, it has no such maps, and the process keeps the ones from the previous
    // daemon. The process still needs the replay windows in them, because peers keep sending on
    // their BPF SAs until new keys are negotiated.
    bpf.hand_over(|maps| vtep.use_maps(maps));
    Ok(Kind::User(Arc::new(vtep)))
}

/// The end of an error that names the program that has the ESP port, if one does.
fn port_conflict(config: &Config) -> Option<String> {
    let port = config.engine.esp_port;
    let holder = mesh_linux::port_holder((Protocol::Udp, port), Some(config.engine.vtep))?;
    Some(format!(
        ". Address already in use: {port}/udp by {holder} (choose another with `esp_port` in \
         meshd.toml). See /usr/share/doc/mesh/docs/install.md#ports"
    ))
}

fn kernel(config: &Config) -> Result<Kind> {
    if config.outbound_only {
        bail!(super::nat::kernel_on_outbound_only());
    }
    if let Err(missing) = KernelEncryptor::probe(config.engine.vtep) {
        let list: Vec<String> =
            missing.iter().map(|m| format!("{} ({})", m.what, m.remedy)).collect();
        bail!("this kernel cannot encrypt: {}", list.join("; "));
    }
    let directory = dir(&config.state_dir);
    std::fs::create_dir_all(&directory)
        .with_context(|| format!("creating {}", directory.display()))?;
    Vtep::sweep(&directory).context("stopping the packet process")?;
    let holder = vec![exe()?.into_os_string(), "hold".into()];
    let xfrm = KernelEncryptor::open(KernelConfig { local: config.esp(), directory, holder })?;
    Ok(Kind::Kernel(Arc::new(Mutex::new(Some(xfrm)))))
}

impl From<PeerUsage> for Usage {
    fn from(PeerUsage { sent, received }: PeerUsage) -> Self {
        Self {
            tx_packets: sent.packets,
            tx_bytes: sent.bytes,
            rx_packets: received.packets,
            rx_bytes: received.bytes,
            replay_drops: received.replay_drops,
            auth_drops: received.auth_drops,
            ..Self::default()
        }
    }
}

//! Encrypts overlays in the kernel: XFRM protects the traffic of a dedicated VXLAN device on UDP
//! port 4790.
//!
//! [`KernelEncryptor`] takes the same [`Tables`] as the packet process, and implements the part
//! that a kernel can: SAs and policies (`plan`), and a socket for ESP in UDP (`holder`). The BPF
//! programs on the device check what each endpoint may send. Peers behind NAT are unreachable,
//! because their packets come from a different address than the policies name.
//!
//! We own the SAs whose reqid starts with the byte 0x6d, the policies for UDP 4790 with priorities
//! 108 and 109, and the nft table `mesh-esp`. That table drops cleartext for the port on every
//! link. So flushing all policies, as other IPsec software does, lets no cleartext through.

mod holder;
mod message;
mod plan;
mod usage;

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    fs, io,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

use mesh_dataplane::{
    desired::LOOPBACK_IFINDEX,
    object::{ENCRYPTED_LINK_NAME, ENCRYPTED_VXLAN_PORT},
};
use mesh_esp::{KeyMaterial, SaId, Suite, Tables, keys::LOST};
use mesh_files::{
    Replacement,
    stall::{SHORT_WAIT, Writer},
};
use mesh_net_types::{NodeNumber, Spi};
use serde::{Deserialize, Serialize};
use zeroize::Zeroize as _;

use self::{
    holder::Holder,
    message::{Policy, Sa},
    plan::{Observed, Op},
    usage::Totals,
};
pub use self::{message::Usage, usage::PeerUsage};
use crate::{
    error::{Missing, OpError},
    netlink::{NetlinkError, Socket, ignore_missing},
    netns,
    nft::Nft,
    rtnl,
};

const NETLINK_XFRM: i32 = 6;
const STATE_FILE: &str = "esp-kernel.json";
/// The nftables table whose `RULES` drop cleartext even if the XFRM policies are missing.
const TABLE: (&str, &str) = ("inet", "mesh-esp");
const RULES: &str = "\tchain output {
\t\ttype filter hook output priority filter; policy accept;
\t\tudp dport 4790 rt ipsec missing counter drop
\t}
\tchain input {
\t\ttype filter hook input priority filter; policy accept;
\t\tudp dport 4790 meta ipsec missing counter drop
\t}
";
const _: () = assert!(ENCRYPTED_VXLAN_PORT == 4790, "RULES hard-codes this port");

/// A node's settings for encryption in the kernel.
#[derive(Debug, Clone)]
pub struct KernelConfig {
    /// The node's underlay address and ESP port.
    pub local: SocketAddr,
    /// An existing directory in which state is saved for the next daemon. It gets no secrets. A
    /// reboot must clear it, as it clears `/run`.
    pub directory: PathBuf,
    /// The command line of a process that keeps the ESP socket open while meshd is down. It gets
    /// the socket as its standard input, and must run until it is killed. If this is empty, no such
    /// process is started.
    pub holder: Vec<OsString>,
}

/// Manages a node's XFRM SAs and policies, and its ESP socket. Call its methods only from the
/// network namespace in which it was opened.
#[derive(Debug)]
pub struct KernelEncryptor {
    config: KernelConfig,
    socket: Socket,
    nft: Nft,
    holder: Holder,
    /// The SAs that have been created. Creating one a second time would reuse its sequence numbers.
    created: BTreeSet<SaId>,
    state: State,
    writer: Writer,
    /// The SAs that other software removed or changed, as last reported in [`Installed::lost`].
    lost: BTreeSet<SaId>,
}

/// The state that is persisted for the next daemon.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct State {
    /// The peers and SAs that were installed last. Their keys are zeroed in the persisted file.
    tables: Option<Tables>,
    sums: Totals,
}

/// The result of installing SAs and policies in the kernel.
#[derive(Debug, Default)]
pub struct Installed {
    /// SAs that someone removed or changed. They are not recreated with the same keys. Traffic with
    /// the peer then stops, which makes the two nodes agree on new keys.
    pub lost: BTreeSet<SaId>,
    /// Problems that prevent encryption for some or all peers, and how to fix them.
    pub failures: Vec<String>,
    /// Whether anything changed.
    pub changed: bool,
}

/// Why the kernel cannot encrypt.
#[derive(Debug, thiserror::Error)]
pub enum KernelError {
    /// Another socket has the ESP port, or the port cannot be opened.
    #[error("UDP {local} for ESP: {source}: free the port, or choose another --esp-port")]
    Socket {
        /// The address.
        local: SocketAddr,
        /// The underlying error.
        source: io::Error,
    },
    /// The process that holds the ESP port while meshd is down could not be stopped.
    #[error("cannot stop the process that holds the ESP port: {0}")]
    Holder(io::Error),
    /// The kernel refused to list its SAs and policies, or to install the policies that drop
    /// cleartext.
    #[error("XFRM: {0}")]
    Xfrm(#[from] NetlinkError),
    /// The encrypted link could not be removed.
    #[error("cannot remove the link {ENCRYPTED_LINK_NAME}: {0}")]
    Link(OpError),
    /// `nft` refused the table that drops clear text.
    #[error("cannot update the nft table that drops cleartext: {0}")]
    Nft(OpError),
    /// The kernel rejected some of the desired state. The next call to `install` retries what was
    /// rejected.
    #[error("XFRM: {0}")]
    Refused(String),
    /// A file could not be written.
    #[error("{}: {source}", path.display())]
    File {
        /// The file's path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

impl KernelEncryptor {
    /// Probes, in a temporary namespace, whether this kernel can encrypt for the address family of
    /// `local`.
    ///
    /// # Errors
    /// Returns every unmet requirement, each with its remedy.
    pub fn probe(local: IpAddr) -> Result<(), Vec<Missing>> {
        let found =
            netns::scratch(|| Ok(probe_features(local.is_ipv6()))).unwrap_or_else(|error| {
                vec![missing(
                    format!("network namespaces ({error})"),
                    "use a kernel with CONFIG_NET_NS and allow this process to create them",
                )]
            });
        if found.is_empty() { Ok(()) } else { Err(found) }
    }

    /// Opens the ESP port and blocks cleartext. SAs and policies that an earlier daemon installed
    /// are adopted unchanged, so their traffic continues.
    ///
    /// # Errors
    /// Fails if the port is taken or the kernel has no XFRM.
    pub fn open(config: KernelConfig) -> Result<Self, KernelError> {
        let mut socket = Socket::open(NETLINK_XFRM).map_err(NetlinkError::from)?;
        let local = config.local;
        let holder = Holder::open(local, &config.directory, config.holder.clone())
            .map_err(|source| KernelError::Socket { local, source })?;
        let mut nft = open_nft()?;
        block_cleartext(&mut socket, &mut nft)?;
        let observed = observe(&mut socket)?;
        let state = fs::read(config.directory.join(STATE_FILE)).ok();
        let state = state.and_then(|bytes| serde_json::from_slice::<State>(&bytes).ok());
        let mut state = state.unwrap_or_default();
        state.tables = state.tables.map(|tables| with_keys(tables, local, &observed));
        state.sums.record(local.ip(), &observed);
        let created = state.tables.as_ref().map(ids).unwrap_or_default();
        let writer = Writer::default();
        Ok(Self { config, socket, nft, holder, created, state, writer, lost: BTreeSet::new() })
    }

    /// Whether an earlier daemon left an ESP socket open.
    #[must_use]
    pub fn has_leftover_socket(directory: &Path) -> bool {
        holder::has_leftover_socket(directory)
    }

    /// Removes what an earlier daemon left: the encrypted link, the SAs and policies, the nftables
    /// table, the ESP socket and the state file.
    ///
    /// # Errors
    /// Returns the first removal that fails.
    pub fn sweep(directory: &Path) -> Result<(), KernelError> {
        let path = directory.join(STATE_FILE);
        // A kernel without XFRM has nothing to remove.
        if (holder::has_leftover_socket(directory) || path.exists())
            && let Ok(mut socket) = Socket::open(NETLINK_XFRM)
        {
            remove_all(&mut socket, &mut open_nft()?)?;
        }
        holder::sweep(directory).map_err(KernelError::Holder)?;
        remove_if_exists(path)
    }

    /// The peers and SAs that were installed last. If an earlier daemon installed them, this
    /// includes only the SAs whose keys could be read back from the kernel.
    #[must_use]
    pub fn tables(&self) -> Option<&Tables> {
        self.state.tables.as_ref()
    }

    /// Replaces our SAs and policies in the kernel with the ones that `tables` calls for. They are
    /// in effect when this returns.
    ///
    /// # Errors
    /// Fails if the kernel's state cannot be read, or if the kernel rejects a part of the tables.
    /// In the latter case, everything else is installed.
    pub fn install(&mut self, tables: &Tables) -> Result<Installed, KernelError> {
        let local = self.config.local;
        let (mut installed, mut refused) = (Installed::default(), Vec::new());
        match ensure(&mut self.nft) {
            Ok(changed) => installed.changed = changed,
            Err(error) => refused.push(error.to_string()),
        }
        self.holder.ensure().map_err(|source| KernelError::Socket { local, source })?;
        installed.failures.extend(policy_bypasses(local.ip()));
        let observed = self.observe()?;
        installed.lost = plan::lost(local, tables, &self.created, &observed);
        let desired = plan::desired(local, tables, &installed.lost);
        for (node, reason) in &desired.skipped {
            installed.failures.push(format!("node {node} cannot be reached: {reason}"));
        }
        for op in plan::plan(&desired, &observed) {
            match apply(&mut self.socket, &op) {
                Ok(()) => {
                    installed.changed = true;
                    if let Op::AddSa(id, _) = op {
                        self.created.insert(id);
                    }
                }
                Err(error) => refused.push(format!("{}: {error}", describe(&op))),
            }
        }
        installed.changed |= !installed.lost.is_subset(&self.lost);
        self.lost.clone_from(&installed.lost);
        let wanted = ids(tables);
        self.created.retain(|id| wanted.contains(id));
        if self.state.tables.as_ref() != Some(tables) {
            self.state.tables = Some(tables.clone());
            self.persist()?;
        }
        if refused.is_empty() {
            Ok(installed)
        } else {
            Err(KernelError::Refused(refused.join("; ")))
        }
    }

    /// Checks the SAs, the policies and the socket, and repairs changes made by others.
    ///
    /// # Errors
    /// See [`Self::install`].
    pub fn heal(&mut self) -> Result<Installed, KernelError> {
        match self.state.tables.clone() {
            Some(tables) => self.install(&tables),
            None => block_cleartext(&mut self.socket, &mut self.nft).map(|()| Installed::default()),
        }
    }

    fn observe(&mut self) -> Result<Observed, KernelError> {
        let observed = observe(&mut self.socket)?;
        self.state.sums.record(self.config.local.ip(), &observed);
        Ok(observed)
    }

    /// Returns the kernel's counters for each SA that we have installed.
    ///
    /// # Errors
    /// Fails if the kernel's state cannot be read.
    pub fn stats(&mut self) -> Result<BTreeMap<SaId, Usage>, KernelError> {
        let observed = self.observe()?;
        let Some(tables) = self.tables() else { return Ok(BTreeMap::new()) };
        let desired = plan::desired(self.config.local, tables, &BTreeSet::new());
        let usage = |(id, sa): (SaId, Sa)| {
            let (_, usage) = observed.sas.get(&(sa.to, sa.spi)).filter(|_| observed.has(&sa))?;
            Some((id, *usage))
        };
        Ok(desired.rx.into_iter().chain(desired.tx).filter_map(usage).collect())
    }

    /// Returns each SA's latest sequence number, or [`LOST`] if other software removed or changed
    /// the SA.
    ///
    /// A lost SA needs new keys. Usually this node notices the loss because its probes to the peer
    /// fail. But the peer's BPF programs send on separate SAs, which those probes never use.
    /// [`LOST`] is the only sign that one of these is gone.
    ///
    /// # Errors
    /// Fails if the kernel's state cannot be read.
    pub fn sent(&mut self) -> Result<BTreeMap<SaId, u64>, KernelError> {
        let counted = self.stats()?.into_iter().map(|(id, usage)| (id, usage.sequence));
        Ok(counted.chain(self.lost.iter().map(|id| (*id, LOST))).collect())
    }

    /// Returns the traffic to and from each peer, summed over all keys so far.
    ///
    /// # Errors
    /// Fails if the kernel's state cannot be read.
    pub fn peers(&mut self) -> Result<BTreeMap<NodeNumber, PeerUsage>, KernelError> {
        self.observe()?;
        let State { tables, sums } = &mut self.state;
        Ok(sums
            .for_peers(tables.iter().flat_map(|tables| tables.peers.iter().map(|peer| peer.node))))
    }

    /// Removes all our SAs and policies, closes the ESP socket, and kills the process that keeps it
    /// open.
    ///
    /// # Errors
    /// Returns the first removal that fails.
    pub fn teardown(mut self) -> Result<(), KernelError> {
        remove_all(&mut self.socket, &mut self.nft)?;
        self.holder.kill().map_err(KernelError::Holder)?;
        remove_if_exists(self.config.directory.join(STATE_FILE))
    }

    /// Persists the state without the keys. A later daemon reads those from the kernel.
    fn persist(&self) -> Result<(), KernelError> {
        let State { mut tables, sums } = self.state.clone();
        for peer in tables.iter_mut().flat_map(|tables| &mut tables.peers) {
            let rx = peer.rx.iter_mut().chain(&mut peer.bpf_rx).map(|rx| &mut rx.keys);
            let tx = peer.tx.iter_mut().chain(&mut peer.bpf_tx).map(|tx| &mut tx.keys);
            for keys in rx.chain(tx) {
                *keys = KeyMaterial { key: [0; 32], salt: [0; 4] };
            }
        }
        let path = self.config.directory.join(STATE_FILE);
        let file = path.clone();
        let bytes = serde_json::to_vec(&State { tables, sums });
        let write = move || Replacement::of(&file).unsynced().write(&bytes?);

        let written = self.writer.run(SHORT_WAIT, write).unwrap_or(Ok(()));
        written.map_err(|source| KernelError::File { path, source })
    }
}

fn remove_if_exists(path: PathBuf) -> Result<(), KernelError> {
    match fs::remove_file(&path) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(KernelError::File { path, source })
        }
        _ => Ok(()),
    }
}

fn ids(tables: &Tables) -> BTreeSet<SaId> {
    let rx = tables.peers.iter().flat_map(|peer| peer.inbound().map(|rx| rx.id));
    let tx = tables.peers.iter().flat_map(|peer| peer.tx.iter().map(|tx| tx.id));
    rx.chain(tx).collect()
}

/// Fills in each SA's keys from the kernel, because they are not persisted. Drops the SAs whose
/// keys cannot be read.
fn with_keys(mut tables: Tables, local: SocketAddr, observed: &Observed) -> Tables {
    for peer in &mut tables.peers {
        let find = |to: IpAddr, spi: Spi, keys: &mut KeyMaterial| {
            let found = observed.sas.get(&(to, spi.get()));
            if let Some((sa, _)) = found {
                *keys = sa.keys.clone();
            }
            found.is_some_and(|(sa, _)| sa.keys.key != [0; 32])
        };
        peer.rx.retain_mut(|rx| find(local.ip(), rx.spi, &mut rx.keys));
        peer.bpf_rx.retain_mut(|rx| find(local.ip(), rx.spi, &mut rx.keys));
        peer.bpf_tx = None;
        peer.tx.retain_mut(|tx| find(peer.address.ip(), tx.spi, &mut tx.keys));
    }
    tables
}

fn open_nft() -> Result<Nft, KernelError> {
    Nft::open(TABLE).map_err(|error| KernelError::Nft(error.into()))
}

/// Restores the nft table if it is missing or changed. Returns whether it did so.
fn ensure(nft: &mut Nft) -> Result<bool, KernelError> {
    if nft.observe().map_err(KernelError::Nft)?.as_deref() == Some(RULES) {
        return Ok(false);
    }
    nft.set(Some(RULES)).map(|()| true).map_err(KernelError::Nft)
}

/// Installs the nft table and the policies that drop cleartext.
fn block_cleartext(socket: &mut Socket, nft: &mut Nft) -> Result<(), KernelError> {
    ensure(nft)?;
    for policy in plan::fallback_policies() {
        socket.change(policy.set())?;
    }
    Ok(())
}

/// Removes the VXLAN device of encrypted networks, our SAs and XFRM policies, and the nft table.
/// The device goes first: tasks may still send on it, and without the policies their packets would
/// leave unencrypted.
fn remove_all(socket: &mut Socket, nft: &mut Nft) -> Result<(), KernelError> {
    remove_link().map_err(KernelError::Link)?;
    let observed = observe(socket)?;
    for op in plan::teardown(&observed) {
        apply(socket, &op)?;
    }
    nft.set(None).map_err(KernelError::Nft)
}

fn remove_link() -> Result<(), OpError> {
    let mut socket = Socket::open(libc::NETLINK_ROUTE)?;
    let Some(link) = rtnl::link_named(&mut socket, ENCRYPTED_LINK_NAME)? else { return Ok(()) };
    ignore_missing(rtnl::delete_link(&mut socket, link.index))
}

fn observe(socket: &mut Socket) -> Result<Observed, NetlinkError> {
    let mut observed = Observed::default();
    let replies = socket.dump(&Sa::dump());
    // Erase the socket's buffer, because the replies contain the keys of all SAs, even other
    // software's.
    socket.wipe();
    for mut reply in replies? {
        if let Some((sa, usage)) = Sa::parse(&reply.body).filter(|(sa, _)| plan::is_our_sa(sa)) {
            observed.sas.insert((sa.to, sa.spi), (sa, usage));
        }
        reply.body.zeroize();
    }
    let policies = socket.dump(&Policy::dump())?;
    observed.policies = policies.iter().filter_map(|reply| Policy::parse(&reply.body)).collect();
    Ok(observed)
}

/// Whether this thread's namespace has an IPsec policy that is not ours.
pub(crate) fn has_foreign_policy() -> bool {
    let replies =
        Socket::open(libc::NETLINK_XFRM).ok().and_then(|mut it| it.dump(&Policy::dump()).ok());
    let is_ours = |body| Policy::parse(body).is_some_and(|it| plan::is_our_policy(&it));
    replies.iter().flatten().any(|it| Policy::demands_ipsec(&it.body) && !is_ours(&it.body))
}

fn apply(socket: &mut Socket, op: &Op) -> Result<(), NetlinkError> {
    let (request, may_be_gone) = match op {
        Op::SetPolicy(policy) => (policy.set(), false),
        Op::DeletePolicy(selector) => (selector.delete(), true),
        Op::AddSa(_, sa) => match sa.add() {
            Some(request) => (request, false),
            None => return Ok(()),
        },
        Op::DeleteSa(sa) => (sa.delete(), true),
    };
    match socket.change(request) {
        Err(error) if may_be_gone && (error.is(libc::ESRCH) || error.is(libc::ENOENT)) => Ok(()),
        other => other,
    }
}

fn describe(op: &Op) -> String {
    match op {
        Op::SetPolicy(policy) => format!("setting the policy {:?}", policy.selector),
        Op::DeletePolicy(selector) => format!("removing the policy {selector:?}"),
        Op::AddSa(_, sa) => format!("creating the SA {:#x} from {} to {}", sa.spi, sa.from, sa.to),
        Op::DeleteSa(sa) => format!("removing the SA {:#x} from {} to {}", sa.spi, sa.from, sa.to),
    }
}

/// Returns a message for each sysctl that lets packets on the uplink bypass the XFRM policies.
fn policy_bypasses(local: IpAddr) -> Vec<String> {
    let links = Socket::route().map_err(NetlinkError::from).and_then(|mut socket| {
        let index = rtnl::addresses(&mut socket)?.into_iter().find(|(_, a)| a.ip() == local);
        let links = rtnl::links(&mut socket)?;
        Ok(links.into_iter().find(|link| Some(link.index) == index.map(|(index, _)| index)))
    });
    let Ok(Some(link)) = links else { return Vec::new() };
    if link.index == LOOPBACK_IFINDEX {
        return Vec::new();
    }
    let family = if local.is_ipv6() { "ipv6" } else { "ipv4" };
    let mut found = Vec::new();
    for scope in ["all", &link.name] {
        for setting in ["disable_policy", "disable_xfrm"] {
            let path = Path::new("/proc/sys/net").join(family).join("conf").join(scope);
            let value = fs::read_to_string(path.join(setting)).unwrap_or_default();
            if value.trim() == "1" {
                found.push(format!(
                    "net.{family}.conf.{scope}.{setting} is 1, so packets bypass XFRM policies: \
                     set it to 0"
                ));
            }
        }
    }
    found
}

fn missing(what: String, remedy: &str) -> Missing {
    Missing { what, remedy: remedy.to_owned() }
}

/// Tries to create the SAs, policies and other objects that encryption needs, and returns what the
/// kernel lacks. The calling thread must be in a temporary namespace.
fn probe_features(v6: bool) -> Vec<Missing> {
    let mut found = Vec::new();
    let mut socket = match Socket::open(NETLINK_XFRM) {
        Ok(socket) => socket,
        Err(error) => {
            let remedy = "load the kernel module xfrm_user, or use --encryption-backend user";
            return vec![missing(format!("XFRM netlink ({error})"), remedy)];
        }
    };
    let keys = KeyMaterial { key: [1; 32], salt: [2; 4] };
    let (Ok(spi), Ok(node)) = (Spi::new(256), NodeNumber::new(1)) else { return found };
    let module = if v6 { "esp6" } else { "esp4" };
    let end = |host: u8| {
        let v4 = IpAddr::from([127, 0, 0, host]);
        let address = if v6 { [0, 0, 0, 0, 0, 0, 0, host.into()].into() } else { v4 };
        SocketAddr::new(address, 4500)
    };
    let between = (end(1), end(2));
    let reqid = plan::reqid(node).unwrap_or_default();
    // The kernel must support both cipher suites, because each peer chooses the suite that it sends
    // with. For example, a peer's BPF programs always use ChaCha20-Poly1305.
    for suite in [Suite::Aes256Gcm, Suite::Chacha20Poly1305] {
        let sa = plan::sa(between, reqid, spi, suite, &keys);
        let created = sa.add().map(|request| socket.change(request));
        if let Some(Err(error)) = created {
            let name = suite.xfrm_name();
            found.push(missing(
                format!("{module} with {name} ({error})"),
                &format!(
                    "load the kernel modules {module} and those of {name}, or use \
                     --encryption-backend user"
                ),
            ));
        } else if let Err(error) = socket.change(sa.delete()) {
            found.push(missing(format!("removing an SA ({error})"), "use another kernel"));
        }
    }
    for policy in plan::fallback_policies() {
        if let Err(error) = socket.change(policy.set()) {
            let remedy = "use a kernel with CONFIG_XFRM";
            found.push(missing(format!("XFRM policies ({error})"), remedy));
        }
    }
    if let Err(error) = open_nft().and_then(|mut nft| ensure(&mut nft)) {
        found.push(missing(
            format!("nft with IPsec matches ({error})"),
            "use a kernel with CONFIG_NF_TABLES_INET, or --encryption-backend user",
        ));
    }
    let any = SocketAddr::from(([0, 0, 0, 0], 4500));
    if let Err(error) = holder::open(any) {
        found.push(missing(
            format!("ESP in UDP ({error})"),
            "use a kernel with CONFIG_XFRM, or --encryption-backend user",
        ));
    }
    found
}

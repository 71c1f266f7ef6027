//! meshd's client for the packet process. It finds or starts the process, configures it, and
//! restarts it if it dies or hangs.
//!
//! Either meshd or the packet process may die while the other keeps running. Both hold every file
//! descriptor, so the TAP, the sockets, the keys and the counters survive in either case.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::SocketAddr,
    os::{
        fd::{AsFd, OwnedFd},
        unix::{fs::PermissionsExt as _, process::CommandExt as _},
    },
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use mesh_esp::{Peer, Queue, SaId, Tables};
use mesh_net_types::{NodeNumber, net::Mtu, path::SourcePort};
use parking_lot::{Condvar, Mutex};

use crate::{
    bpf::{
        Maps,
        writer::{Programs, Writer},
    },
    control::{Reply, Request, Setup, pack, unpack},
    lookup::ports_for,
    process::SOCKET,
    running::{Running, TIMEOUT, wait},
    socket as udp,
    source_ports::address,
    state::{Drop as Dropped, State},
    tap, update,
    usage::{self, PeerStats},
};

/// If the packet process's log file exceeds this many bytes, it is emptied when the process is next
/// started.
const LOG_MAX: u64 = 1 << 20;
/// How often the control socket of a newly started process is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How often the process must show that it does not hang.
const PING_INTERVAL: Duration = Duration::from_secs(2);
/// The longest pause between attempts to start the process.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// If the packet process exits within this time of its start, meshd waits this long before
/// restarting it.
const UPTIME_MIN: Duration = Duration::from_millis(100);

/// The configuration of a node's packet process.
#[derive(Debug, Clone)]
pub struct Config {
    /// This node's number. If a running packet process was configured with another number, its
    /// state is not taken over.
    pub node: NodeNumber,
    /// The TAP's name, 15 bytes at most.
    pub link: String,
    /// This node's tunnel address and ESP port.
    pub local: SocketAddr,
    /// The largest inner IP packet.
    pub mtu: Mtu,
    /// The number of threads per direction, from 1 to [`Queue::MAX`].
    pub queues: usize,
    /// The node's other UDP ports, which must not become source ports of the queues.
    pub reserved_ports: Vec<u16>,
    /// The program to run, as `PROGRAM vtep --dir DIR`.
    pub exe: PathBuf,
    /// The directory for the control socket and the log. It is created if it is missing.
    pub dir: PathBuf,
}

/// The packet process's counters.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Stats {
    /// The counters of each peer.
    pub peers: BTreeMap<NodeNumber, PeerStats>,
    /// Each drop reason's name, with the number of packets dropped for that reason.
    pub drops: Vec<(&'static str, u64)>,
    /// How often the process was restarted.
    pub restarts: u64,
}

/// A handle to the packet process. Dropping the handle leaves the process running.
#[derive(Debug)]
pub struct Vtep(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    config: Config,
    state: State,
    queues: usize,
    /// The MTU that the TAP should have.
    mtu: AtomicU32,
    /// The TAP's interface index.
    ifindex: AtomicU32,
    link: Mutex<Link>,
    /// Signalled when a restarted packet process has received the current peers, keys and
    /// endpoints, and at shutdown.
    tables_installed: Condvar,
    restarts: AtomicU64,
}

#[derive(Debug, Default)]
struct Link {
    taps: Vec<OwnedFd>,
    sockets: Vec<OwnedFd>,
    /// The connection to the most recent packet process, which may have exited since.
    running: Option<Running>,
    tables: Option<Arc<Tables>>,
    /// The BPF maps of peers and SAs. Entries are added and removed only under the mutex around
    /// this struct. So code that holds the mutex can use a peer's entry without it being reassigned
    /// to another peer.
    maps: Option<Arc<Maps>>,
    /// The path MTUs that probes have found.
    path_mtus: BTreeMap<NodeNumber, Mtu>,
    /// The UDP ports from which no queue sends.
    reserved_ports: BTreeSet<u16>,
    /// The number of calls to `Vtep::install`. The packet process is up to date when `acknowledged`
    /// has reached this number.
    requested: u64,
    acknowledged: u64,
    is_shut_down: bool,
    /// When the process was last started.
    started: Option<Instant>,
}

impl Vtep {
    /// Finds the running packet process, or starts one in the calling thread's network namespace.
    ///
    /// # Errors
    /// Fails if `/dev/net/tun` is missing, the ESP port is in use, or the process does not start.
    pub fn open(config: Config) -> io::Result<Self> {
        let invalid = |what| Err(io::Error::new(io::ErrorKind::InvalidInput, what));
        if !(1..=Queue::MAX).contains(&config.queues) {
            return invalid(format!("got {} queues; use 1 to {}", config.queues, Queue::MAX));
        }
        fs::create_dir_all(&config.dir)?;
        fs::set_permissions(&config.dir, fs::Permissions::from_mode(0o700))?;
        let (found, running) = match Resources::find(&config) {
            Some((found, running)) => (found, Some(running)),
            None => (Resources::create(&config)?, None),
        };
        let Resources { state, tables, maps, taps, sockets, reserved_ports } = found;
        let reserved_ports = reserved_ports.iter().chain(&config.reserved_ports).copied().collect();
        tap::heal(&config.link, config.mtu)?;
        tap::take_whole_frames(&config.link)?;
        let mtu = AtomicU32::new(config.mtu.get());
        let ifindex = nix::net::if_::if_nametoindex(config.link.as_str())?;
        let queues = taps.len();
        let link = Link { taps, sockets, running, tables, maps, reserved_ports, ..Link::default() };
        let inner = Arc::new(Inner {
            config,
            state,
            queues,
            mtu,
            ifindex: AtomicU32::new(ifindex),
            link: Mutex::new(link),
            tables_installed: Condvar::new(),
            restarts: AtomicU64::new(0),
        });
        let mut link = inner.link.lock();
        inner.share_mtus(&link);
        // Start a packet process unless one already runs the configured binary. After an upgrade,
        // the old process keeps forwarding until its replacement is ready.
        if !link.running.as_ref().is_some_and(|running| running.runs(&inner.config.exe)) {
            inner.start(&mut link)?;
        }
        drop(link);
        let supervised = Arc::downgrade(&inner);
        thread::Builder::new().name("vtep".into()).spawn(move || {
            // Hold only a weak reference while waiting, so that dropping the `Vtep` frees its
            // resources.
            while let Some(process) = supervised.upgrade().and_then(|inner| inner.process()) {
                while !wait(&process, PING_INTERVAL) {
                    let Some(inner) = supervised.upgrade() else { return };
                    inner.ping();
                }
                if !supervised.upgrade().is_some_and(|inner| inner.replace()) {
                    return;
                }
            }
        })?;
        Ok(Self(inner))
    }

    /// Kills the packet process whose control socket is in `dir`, if there is one. This frees its
    /// TAP and its UDP port, and erases its keys from the BPF maps.
    ///
    /// # Errors
    /// Fails if the process could not be killed, or does not exit in time.
    pub fn sweep(dir: &Path) -> io::Result<()> {
        Running::dial(dir).map_or(Ok(()), |running| kill_and_erase(&running))
    }

    /// Returns the TAP's interface index, which changes when the TAP is recreated.
    #[must_use]
    pub fn ifindex(&self) -> u32 {
        self.0.ifindex.load(Ordering::Relaxed)
    }

    /// Returns the TAP's name.
    #[must_use]
    pub fn link(&self) -> &str {
        &self.0.config.link
    }

    /// Returns the number of TAP queues. The packet process runs one sending and one receiving
    /// thread per queue. This node's SAs are distributed over the queues.
    #[must_use]
    pub fn queues(&self) -> usize {
        self.0.queues
    }

    /// Limits what this node relays for each peer to this many Mbit/s. 0 lifts the limit.
    pub fn limit_relaying(&self, megabits: u32) {
        self.0.state.relay_limit().store(megabits.into(), Ordering::Relaxed);
    }

    /// Sets whether each packet's DSCP is copied to its outer header.
    pub fn copy_dscp(&self, copies: bool) {
        self.0.state.copies_dscp().store(copies.into(), Ordering::Relaxed);
    }

    /// Gives up those of `ports` from which a queue sends, so that another program can bind them.
    /// The process is replaced for that, as at an upgrade, and no later one takes them again.
    ///
    /// # Errors
    /// Fails if the new process does not start.
    pub fn release_ports(&self, ports: &[u16]) -> io::Result<()> {
        let mut link = self.0.link.lock();
        let own = (1..self.0.queues).filter_map(|it| address(self.0.config.local, it));
        let before = link.reserved_ports.clone();
        link.reserved_ports.extend(own.map(|it| it.port()).filter(|port| ports.contains(port)));
        if link.reserved_ports == before || link.is_shut_down {
            return Ok(());
        }
        self.0.start(&mut link).inspect_err(|_| link.reserved_ports = before)
    }

    /// Returns the state of each source port, for the peers that take several.
    #[must_use]
    pub fn source_ports(&self) -> BTreeMap<NodeNumber, Vec<SourcePort>> {
        let Inner { config, state, .. } = &*self.0;
        let link = self.0.link.lock();
        let Some(tables) = &link.tables else { return BTreeMap::new() };
        let of_peer = |peer: &Peer| {
            let ports = state.ports(peer.node);
            let port = |offset: usize| {
                Some(SourcePort {
                    port: address(config.local, offset)?.port(),
                    in_use: offset == 0 || ports.proven.load(Ordering::Relaxed) >> offset & 1 != 0,
                    packets: ports.packets.get(offset)?.load(Ordering::Relaxed),
                })
            };
            (peer.node, (0..ports_for(tables, peer)).filter_map(port).collect())
        };
        tables.peers.iter().filter(|peer| ports_for(tables, peer) > 1).map(of_peer).collect()
    }

    /// Returns the source ports that are avoided because they lose packets to a peer. It does not
    /// wait for the packet process.
    #[must_use]
    pub fn lossy_ports(&self, peer: NodeNumber) -> Vec<u16> {
        let bits = self.0.state.ports(peer).lossy.load(Ordering::Relaxed);
        let offsets = (1..self.0.queues).filter(|offset| bits >> offset & 1 != 0);
        offsets.filter_map(|offset| Some(address(self.0.config.local, offset)?.port())).collect()
    }

    /// Installs new tables (peers, keys and endpoints) in the packet process. When this returns,
    /// none of its threads uses earlier tables.
    ///
    /// # Errors
    /// Fails if there are too many peers, if the process rejects the tables, or if the process died
    /// and no replacement started in time.
    pub fn install(&self, tables: &Tables) -> io::Result<()> {
        let mut link = self.0.link.lock();
        let takes_changes = link.acknowledged == link.requested;
        let installed = if takes_changes { link.tables.as_deref() } else { None };
        let (request, memory) = update::request(installed, tables)?;

        let nodes = |tables: &Tables| tables.peers.iter().map(|peer| peer.node).collect();
        let before = link.tables.as_deref().map(nodes).unwrap_or_default();
        self.0.state.set_peers(&nodes(tables), &before)?;
        link.tables = Some(Arc::new(tables.clone()));
        self.0.share_mtus(&link);
        link.requested += 1;
        let requested = link.requested;
        let result = match &link.running {
            Some(running) => running.execute(&request, memory.as_ref().map(AsFd::as_fd).as_slice()),
            None => Err(io::ErrorKind::NotConnected.into()),
        };
        match result {
            Ok(()) => {
                link.acknowledged = requested;
                return Ok(());
            }
            // The process rejected the tables, so a restart would not help.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => return Err(error),
            Err(_) => {}
        }
        // The process died. The supervisor thread passes the tables to its replacement.
        let pending = |link: &mut Link| link.acknowledged < requested && !link.is_shut_down;
        self.0.tables_installed.wait_while_for(&mut link, pending, TIMEOUT);
        if link.acknowledged < requested {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!(
                    "the packet process does not answer (its log: {})",
                    self.0.config.dir.join("log").display()
                ),
            ));
        }
        Ok(())
    }

    /// Gives the packet process the maps `ESP_PEERS` and `ESP_INBOUND`, into which it writes the
    /// keys that the BPF programs use.
    ///
    /// Passing the maps that are already in use does nothing, even if an earlier meshd set them.
    /// Passing other maps permanently erases the SAs in the old maps. [`Self::sent`] then reports
    /// that the affected peers need new keys.
    ///
    /// # Errors
    /// Fails if the maps cannot be mapped into memory. The previous ones then stay in use.
    pub fn use_maps(&self, fds: (OwnedFd, OwnedFd)) -> io::Result<()> {
        let mut link = self.0.link.lock();
        let is_unchanged = link.maps.as_ref().map_or(Ok(false), |maps| maps.is_same_as(&fds))?;
        if is_unchanged || link.is_shut_down {
            return Ok(());
        }
        let maps = Arc::new(Maps::open(fds)?);
        // This call is made for its side effect: it saves the old maps' traffic counters, so that
        // the counts continue after the switch to the new maps.
        link.peer_stats(&self.0.state);
        if let Some(running) = &link.running {
            match running.execute(&Request::UseMaps, &maps.fds()) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::InvalidData => return Err(error),
                // The process died. The supervisor thread passes the maps to its replacement.
                Err(_) => running.end()?,
            }
        }
        erase(link.maps.replace(maps));
        Ok(())
    }

    /// Sets a peer's `verified` flag in the BPF map. The flag means that probes encrypted by the
    /// BPF programs reach the peer.
    ///
    /// This works without a running packet process. It does nothing if the peer has no map entry.
    /// Each new entry starts as unverified.
    pub fn set_verified(&self, node: NodeNumber, verified: bool) {
        if let Some(peer) = self.0.link.lock().maps.as_ref().and_then(|maps| maps.peer(node)) {
            peer.set_verified(verified);
        }
    }

    /// Returns the peers, keys and endpoints that were last passed to [`Self::install`], even if
    /// that was before meshd restarted.
    #[must_use]
    pub fn tables(&self) -> Option<Tables> {
        let tables = self.0.link.lock().tables.clone();
        tables.map(|tables| (*tables).clone())
    }

    /// Returns how often the process was restarted.
    #[must_use]
    pub fn restarts(&self) -> u64 {
        self.0.restarts.load(Ordering::Relaxed)
    }

    /// Sets the TAP's MTU. This is the size of the largest IP packet that still fits the underlay's
    /// MTU after encapsulation.
    ///
    /// # Errors
    /// Fails if the link is gone.
    pub fn set_mtu(&self, mtu: Mtu) -> io::Result<()> {
        self.0.mtu.store(mtu.get(), Ordering::Relaxed);
        self.0.share_mtus(&self.0.link.lock());
        tap::set_mtu(&self.0.config.link, mtu)
    }

    /// Sets each peer's path MTU, measured as the size of the inner IP packet. For a relayed peer,
    /// it is the MTU of the path through the relay.
    ///
    /// Peers that are not in `mtus` get the TAP's MTU. A packet above the path MTU is still sent,
    /// but its outer datagram is fragmented.
    pub fn set_path_mtus(&self, mtus: BTreeMap<NodeNumber, Mtu>) {
        let mut link = self.0.link.lock();
        link.path_mtus = mtus;
        self.0.share_mtus(&link);
    }

    /// Whether [`Self::heal`] has nothing to do. Unlike a repair, this waits for no lock.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        let Ok(mtu) = Mtu::new(self.0.mtu.load(Ordering::Relaxed)) else { return false };
        matches!(tap::check(&self.0.config.link, mtu), Ok((true, true)))
    }

    /// Restores the TAP's settings if they were changed, and recreates the TAP if it was removed.
    /// Returns whether a repair was needed. Looks for the TAP in the calling thread's network
    /// namespace.
    ///
    /// # Errors
    /// Fails if the kernel refuses to create or configure the link.
    pub fn heal(&self) -> io::Result<bool> {
        // A link of that name may be a later node's by now.
        if self.0.link.lock().is_shut_down {
            return Ok(false);
        }

        let mtu = Mtu::new(self.0.mtu.load(Ordering::Relaxed)).map_err(io::Error::other)?;
        match tap::heal(&self.0.config.link, mtu) {
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => {
                self.0.recreate_tap(mtu).map(|()| true)
            }
            healed => healed,
        }
    }

    /// Returns how many packets each installed outbound SA has sent.
    ///
    /// An SA that the BPF programs use must be replaced once it has lost its map entry or has sent
    /// 2³¹ packets. All outbound SAs of that peer then report `u64::MAX`, so that the caller
    /// considers them exhausted and changes the keys.
    #[must_use]
    pub fn sent(&self) -> BTreeMap<SaId, u64> {
        let link = self.0.link.lock();
        let sent = |peer| usage::sent(&self.0.state, link.maps.as_deref(), peer);
        link.peers().iter().flat_map(sent).collect()
    }

    /// Returns the traffic, drop and restart counters. Call this in the TAP's network namespace, or
    /// the TAP's own drop count cannot be read.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let state = &self.0.state;
        let peers = self.0.link.lock().peer_stats(state);
        let drops = Dropped::ALL.into_iter().map(|drop| (drop.name(), state.dropped(drop)));
        // Packets that the kernel dropped from full queues because the process fell behind.
        let full = [
            ("esp_tx_full", tap::dropped(self.link()).unwrap_or(0)),
            ("esp_rx_full", self.0.link.lock().sockets.iter().map(udp::dropped).sum()),
        ];
        Stats { peers, drops: drops.chain(full).collect(), restarts: self.restarts() }
    }

    /// Returns the shared state, for tests.
    #[doc(hidden)]
    #[must_use]
    pub fn state(&self) -> &State {
        &self.0.state
    }

    /// Kills the packet process, stops restarting it, and erases its keys from the BPF maps. That
    /// also removes the TAP, and frees the UDP port.
    ///
    /// # Errors
    /// Fails if the process could not be killed.
    pub fn shutdown(&self) -> io::Result<()> {
        let mut link = self.0.link.lock();
        link.is_shut_down = true;
        if let Some(running) = &link.running {
            running.end()?;
        }
        erase(link.maps.take());
        link.taps.clear();
        link.sockets.clear();
        drop(link);
        self.0.tables_installed.notify_all();
        let _ = fs::remove_file(self.0.config.dir.join(SOCKET));
        Ok(())
    }
}

impl Link {
    fn peers(&self) -> &[Peer] {
        self.tables.as_ref().map_or(&[], |tables| &tables.peers)
    }

    fn peer_stats(&self, state: &State) -> BTreeMap<NodeNumber, PeerStats> {
        let stats_of = |peer: &Peer| (peer.node, usage::stats(state, self.maps.as_deref(), peer));
        self.peers().iter().map(stats_of).collect()
    }
}

/// Erases BPF maps that no process uses any more.
fn erase(maps: Option<Arc<Maps>>) {
    if let Some(maps) = maps {
        Writer::new(maps, Programs).clear();
    }
}

/// Asks a running packet process for its BPF maps, if its `setup` says that it has any.
fn maps_of(running: &Running, setup: &Setup) -> io::Result<Option<Arc<Maps>>> {
    let fds = if setup.maps { running.call(&Request::Maps, &[])?.1 } else { Vec::new() };
    Ok(Maps::received(fds.into_iter())?.map(Arc::new))
}

/// Kills a packet process that will not be replaced, and erases its keys from the BPF maps so that
/// the BPF programs stop encrypting. The process must first be asked for the maps' descriptors, so
/// nothing is erased if it does not answer.
fn kill_and_erase(running: &Running) -> io::Result<()> {
    let maps = match running.call(&Request::Hello, &[]) {
        Ok((Reply::Hello(Some(setup)), _)) => maps_of(running, &setup).ok().flatten(),
        _ => None,
    };
    running.end()?;
    erase(maps);
    Ok(())
}

/// The shared state and the descriptors that a packet process needs.
struct Resources {
    state: State,
    tables: Option<Arc<Tables>>,
    maps: Option<Arc<Maps>>,
    taps: Vec<OwnedFd>,
    sockets: Vec<OwnedFd>,
    reserved_ports: Vec<u16>,
}

impl Resources {
    /// Takes over the resources of the running process. If they do not match `config` or cannot be
    /// taken over, kills that process and returns `None`.
    fn find(config: &Config) -> Option<(Self, Running)> {
        let running = Running::dial(&config.dir).ok()?;
        match Self::take_over(config, &running) {
            Ok(found) => Some((found, running)),
            Err(error) => {
                tracing::warn!(%error, "cannot take over the running packet process");
                if let Err(error) = kill_and_erase(&running) {
                    tracing::warn!(%error, "cannot kill the old packet process");
                }
                None
            }
        }
    }

    fn take_over(config: &Config, running: &Running) -> io::Result<Self> {
        let mismatch = |reason: &str| io::Error::other(reason.to_owned());
        let (reply, fds) = running.call(&Request::Hello, &[])?;
        let Reply::Hello(Some(setup)) = reply else {
            return Err(mismatch("the process is not configured"));
        };
        if setup.link != config.link || setup.local != config.local {
            return Err(mismatch("the process uses another link or address"));
        }
        if fds.len() != 1 + usize::from(setup.tables) + 2 * setup.queues {
            return Err(mismatch("the process did not send all its descriptors"));
        }
        let mut fds = fds.into_iter();
        let state = State::open(fds.next().ok_or_else(|| mismatch("the counters are missing"))?)?;
        let tables = if setup.tables { fds.next() } else { None };
        let tables = tables.as_ref().map(unpack).transpose()?.map(Arc::new);
        if tables.as_ref().is_some_and(|tables| tables.node != config.node) {
            return Err(mismatch("the process belongs to another node"));
        }
        let taps: Vec<_> = fds.by_ref().take(setup.queues).collect();
        // A TAP that an earlier version created may lack the BPF program that keeps each flow on
        // one queue.
        tap::steer(&taps)?;
        let (maps, sockets) = (maps_of(running, &setup)?, fds.collect());
        Ok(Self { state, tables, maps, taps, sockets, reserved_ports: setup.reserved_ports })
    }

    fn create(config: &Config) -> io::Result<Self> {
        let what = |what: String| {
            move |error: io::Error| io::Error::new(error.kind(), format!("{what}: {error}"))
        };
        Ok(Self {
            state: State::create()?,
            tables: None,
            maps: None,
            taps: tap::create(&config.link, config.queues, config.mtu)
                .map_err(what(format!("cannot create the TAP {}", config.link)))?,
            sockets: udp::create(config.local, config.queues)
                .map_err(what(format!("cannot listen on UDP {}", config.local)))?,
            reserved_ports: Vec::new(),
        })
    }
}

impl Inner {
    /// Writes each peer's path MTU to the shared memory. Unlike a control request, this works while
    /// no packet process runs.
    fn share_mtus(&self, link: &Link) {
        let Some(tables) = &link.tables else { return };
        let Ok(direct) = Mtu::new(self.mtu.load(Ordering::Relaxed)) else { return };
        for peer in &tables.peers {
            let route = tables.routes.to(peer.node);
            let widest = route.mtu(direct);
            let mtu = link.path_mtus.get(&peer.node).map_or(widest, |found| widest.min(*found));
            self.state.peer(peer.node).set_datagram_max(route.datagram_len(mtu));
        }
    }

    /// Starts a new packet process in place of the previous one, and hands it the TAP, the sockets
    /// and the shared state. Meanwhile packets wait in the queues of the TAP and the sockets.
    fn start(&self, link: &mut Link) -> io::Result<()> {
        link.started = Some(Instant::now());
        let next = self.spawn()?;
        if let Err(error) = self.hand_over(link, &next) {
            let _ = next.end();
            return Err(error);
        }
        link.running = Some(next);
        link.acknowledged = link.requested;
        self.tables_installed.notify_all();
        Ok(())
    }

    fn hand_over(&self, link: &Link, next: &Running) -> io::Result<()> {
        let tables = link.tables.as_deref().map(pack).transpose()?;
        // The old process must exit first, or both would write to the same replay windows.
        if let Some(before) = &link.running {
            before.end()?;
        }
        let setup = Setup {
            link: self.config.link.clone(),
            local: self.config.local,
            queues: self.queues,
            reserved_ports: link.reserved_ports.iter().copied().collect(),
            tables: link.tables.is_some(),
            maps: link.maps.is_some(),
        };
        let state = self.state.fd();
        let mut fds = vec![state.as_fd()];
        fds.extend(tables.iter().map(AsFd::as_fd));
        fds.extend(link.taps.iter().chain(&link.sockets).map(AsFd::as_fd));
        fds.extend(link.maps.iter().flat_map(|maps| maps.fds()));
        next.execute(&Request::Adopt(setup), &fds)
    }

    /// Starts a packet process and connects to its control socket. The process stays idle until it
    /// is given the TAP, the sockets and the shared memory.
    fn spawn(&self) -> io::Result<Running> {
        let Config { exe, dir, .. } = &self.config;
        // Remove the old socket, so that it is not mistaken for the new process's socket.
        let _ = fs::remove_file(dir.join(SOCKET));
        let log = fs::OpenOptions::new().create(true).append(true).open(dir.join("log"))?;
        if log.metadata()?.len() > LOG_MAX {
            log.set_len(0)?;
        }
        let mut child = Command::new(exe)
            .arg("vtep")
            .arg("--dir")
            .arg(dir)
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            // A separate process group keeps Ctrl-C from reaching the packet process.
            .process_group(0)
            .spawn()
            .map_err(|e| io::Error::new(e.kind(), format!("cannot run {}: {e}", exe.display())))?;
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let error = match Running::dial(dir) {
                Ok(running) => return Ok(running),
                Err(error) => error,
            };
            if let Some(status) = child.try_wait()? {
                let log = dir.join("log");
                return Err(io::Error::other(format!(
                    "the packet process exited at once ({status}); its log: {}",
                    log.display()
                )));
            }
            if Instant::now() > deadline {
                child.kill()?;
                child.wait()?;
                return Err(error);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Replaces a TAP that was removed. The process has only descriptors of the old TAP, so it is
    /// killed, and the supervisor thread hands the new descriptors to its replacement.
    fn recreate_tap(&self, mtu: Mtu) -> io::Result<()> {
        let mut link = self.link.lock();
        if link.is_shut_down {
            return Ok(());
        }
        link.taps = tap::create(&self.config.link, self.queues, mtu)?;
        let ifindex = nix::net::if_::if_nametoindex(self.config.link.as_str())?;
        self.ifindex.store(ifindex, Ordering::Relaxed);
        link.running.as_ref().map_or(Ok(()), Running::kill)
    }

    fn process(&self) -> Option<OwnedFd> {
        self.link.lock().running.as_ref().and_then(|running| running.process().ok())
    }

    /// Calls the process, which kills it if it does not answer.
    fn ping(&self) {
        if let Some(Err(error)) =
            self.link.lock().running.as_ref().map(|it| it.execute(&Request::Ping, &[]))
        {
            tracing::warn!(%error, "the packet process failed its check");
        }
    }

    /// Replaces a process that has exited. Returns `false` if supervision should stop.
    fn replace(&self) -> bool {
        let mut link = self.link.lock();
        if link.is_shut_down {
            return false;
        }
        // The process that has exited may have been replaced on purpose.
        let process = link.running.as_ref().and_then(|running| running.process().ok());
        if process.is_some_and(|process| !wait(&process, Duration::ZERO)) {
            return true;
        }
        tracing::warn!("the packet process exited; restarting it");
        if link.started.is_some_and(|at| at.elapsed() < UPTIME_MIN) {
            // The process died right after its start, for example because the TAP is gone. The next
            // one would probably die too, so pause to avoid a tight restart loop.
            drop(link);
            thread::sleep(UPTIME_MIN);
            link = self.link.lock();
            if link.is_shut_down {
                return false;
            }
        }
        let mut pause = Duration::from_millis(5);
        while let Err(error) = self.start(&mut link) {
            tracing::error!(%error, "cannot start the packet process");
            drop(link);
            thread::sleep(pause);
            pause = (2 * pause).min(BACKOFF_MAX);
            link = self.link.lock();
            if link.is_shut_down {
                return false;
            }
        }
        self.restarts.fetch_add(1, Ordering::Relaxed);
        true
    }
}

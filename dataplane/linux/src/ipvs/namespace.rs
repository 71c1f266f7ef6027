//! The named network namespace that IPVS runs in, with its settings and its veth pair.
//!
//! The namespace is bind-mounted under its name, so it outlives the daemon and `ip netns exec`
//! finds it. We mark it as ours by setting an alias on its `lo`. A namespace with the same name but
//! without that mark is never changed.

use std::{
    fs::{self, File},
    io,
    os::fd::{AsFd, AsRawFd},
    path::{Path, PathBuf},
};

use mesh_dataplane::{desired::LOOPBACK_IFINDEX, object::LINK_ALIAS};
use mesh_ebpf_abi::IPVS_MAC;
use mesh_net_types::mac::Mac;
use nix::{
    errno::Errno,
    mount::{MsFlags, mount},
    sys::statfs::{NSFS_MAGIC, fstatfs},
};

use super::{Changes, Problem, cannot};
use crate::{
    error::OpError,
    netlink::{Socket, ignore_missing},
    netns::{self, Netns},
    rtnl::{self, Link, LinkChange, VethEnd},
    sysctl::{sysctl_path, write_sysctl},
};

const DIRECTORY: &str = "/run/netns";
/// The name of the veth in the node's namespace that leads to IPVS's namespace.
const OUTER: &str = "mesh-lb";
/// The MAC of the node's end of the veth pair. No frame is addressed to it. mesh recognises its
/// interfaces by their alias, but sets the alias only after creating the veth. Until then, this MAC
/// identifies it.
const OUTER_MAC: Mac = Mac([0x0a, 0xff, 0xff, 0xff, 0xff, 0xff]);
const INNER: &str = "mesh0";
/// The largest MTU that a veth allows. This link need not limit packets: the BPF programs know each
/// backend's path MTU and report it to the sender.
const MTU: u32 = 65_535;

/// The sysctls of IPVS's namespace, relative to `/proc/sys/net/ipv4`, each with its acceptable
/// values. A sysctl with any other value is set to the first.
const SETTINGS: [(&str, &[&str]); 9] = [
    // This namespace has no route back to clients, so reverse path filtering would drop their
    // packets.
    ("conf/all/rp_filter", &["0"]),
    ("conf/mesh0/rp_filter", &["0"]),
    // Accept packets whose source is one of this node's addresses. A client's packets can have such
    // a source if a router hairpins them.
    ("conf/all/accept_local", &["1"]),
    ("vs/conntrack", &["0"]),
    // Let IPVS adopt a connection whose SYN it did not see, because the connection began on another
    // node or before IPVS tracked it.
    ("vs/sloppy_tcp", &["1"]),
    // When a new connection reuses a client port, pick a backend again. The previous backend may be
    // draining.
    ("vs/conn_reuse_mode", &["3"]),
    // When a backend is removed, assign its flows to another backend instead of dropping their
    // packets.
    ("vs/expire_nodest_conn", &["1"]),
    // IPVS's connection table has no size limit. So make IPVS drop flows with few packets when
    // fewer than `amemthresh` pages are free. While it does, the kernel changes `drop_entry` from 1
    // to 2, so both values are acceptable.
    ("vs/amemthresh", &["65536"]),
    ("vs/drop_entry", &["1", "2"]),
];

/// Whether a link in the node's namespace is our veth to IPVS's namespace.
pub(crate) fn is_outer_end(link: &Link) -> bool {
    (link.name == OUTER && link.kind == "veth")
        && (link.alias == LINK_ALIAS || link.mac == Some(OUTER_MAC))
}

/// Finds the node's end of the veth pair to IPVS's namespace.
pub(super) fn outer(node: &mut Socket) -> Result<Option<Link>, OpError> {
    Ok(rtnl::link_named(node, OUTER)?.filter(is_outer_end))
}

/// The interface indexes of the veth pair: `outer` is in the node's namespace, and `inner` in
/// IPVS's.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pair {
    pub(super) outer: u32,
    pub(super) inner: u32,
}

/// The network namespace that IPVS runs in. It is held open, so that its contents survive if
/// someone deletes its name from `/run/netns`.
#[derive(Debug)]
pub(super) struct Namespace {
    netns: Netns,
    /// An rtnetlink socket in the namespace.
    pub(super) route: Socket,
    /// A generic netlink socket in the namespace.
    pub(super) generic: Socket,
}

/// The result of looking up a namespace by name.
enum Lookup {
    Missing,
    Ours(Namespace),
    Foreign,
}

impl Namespace {
    /// Opens the namespace with this name, or creates a new one that has no name yet.
    pub(super) fn open(name: &str, node_netns: &Netns) -> Result<Self, Problem> {
        match Self::named(name, node_netns).map_err(cannot("open its network namespace"))? {
            Lookup::Ours(namespace) => Ok(namespace),
            Lookup::Foreign => Err(Problem::Foreign(name.to_owned())),
            Lookup::Missing => netns::scratch(Netns::current)
                .and_then(|netns| Self::enter(netns, node_netns))
                .map_err(cannot("create its network namespace")),
        }
    }

    fn named(name: &str, node_netns: &Netns) -> Result<Lookup, OpError> {
        let Some(netns) = namespace_at(&path(name))? else { return Ok(Lookup::Missing) };
        let mut namespace = match Self::enter(netns, node_netns) {
            // The file is a namespace, but not a network namespace.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => return Ok(Lookup::Foreign),
            entered => entered?,
        };
        let lo = rtnl::link_named(&mut namespace.route, "lo")?;
        let ours = lo.is_some_and(|lo| lo.alias == mark(node_netns));
        Ok(if ours { Lookup::Ours(namespace) } else { Lookup::Foreign })
    }

    fn enter(netns: Netns, node_netns: &Netns) -> io::Result<Self> {
        let open = || Ok((Socket::route()?, Socket::open(libc::NETLINK_GENERIC)?));
        let (route, generic) = netns.visit(node_netns, open)?;
        Ok(Self { netns, route, generic })
    }

    /// Ensures that IPVS's namespace is mounted in `/run/netns` as `name`, and has its veth pair
    /// and its sysctls. `node` is a netlink socket in the node's own namespace, `node_netns`.
    pub(super) fn reconcile(
        &mut self,
        name: &str,
        (node_netns, node): (&Netns, &mut Socket),
        changes: &mut Changes,
    ) -> Result<Pair, Problem> {
        // The alias on `lo` marks the namespace as mesh's, so set it before mounting the namespace
        // under its name. Otherwise a crash in between would leave a namespace that the next daemon
        // takes for someone else's.
        self.reconcile_loopback(node_netns, changes).map_err(cannot("set up its `lo`"))?;
        match namespace_at(&path(name)).map_err(cannot("open its network namespace"))? {
            Some(named) if named.id() == self.netns.id() => {}
            Some(_) => return Err(Problem::Foreign(name.to_owned())),
            None => {
                self.name(name).map_err(cannot(format!("mount {DIRECTORY}/{name}")))?;
                changes.record_setup(format!("create network namespace {name}"));
            }
        }
        let pair = self.reconcile_pair(node_netns, node, changes);
        let pair = pair.map_err(cannot(format!("set up the link {OUTER}")))?;
        self.netns
            .visit(node_netns, || reconcile_settings(changes))
            .map_err(cannot("write its settings"))?;
        Ok(pair)
    }

    fn reconcile_loopback(
        &mut self,
        node_netns: &Netns,
        changes: &mut Changes,
    ) -> Result<(), OpError> {
        let mark = mark(node_netns);
        let lo = rtnl::link_named(&mut self.route, "lo")?;
        if !lo.is_some_and(|lo| lo.is_usable() && lo.alias == mark) {
            let change = LinkChange { up: Some(true), alias: Some(&mark), ..LinkChange::default() };
            rtnl::set_link(&mut self.route, LOOPBACK_IFINDEX, &change)?;
            changes.record_setup("change IPVS's link lo".to_owned());
        }
        Ok(())
    }

    fn name(&self, name: &str) -> io::Result<()> {
        let none = None::<&str>;
        fs::create_dir_all(DIRECTORY)?;
        // Make the directory a shared mount point, as `ip netns add` does. Otherwise a later `ip
        // netns add` would mount over the directory and hide our mount.
        let share = || mount(none, DIRECTORY, none, MsFlags::MS_SHARED | MsFlags::MS_REC, none);
        if share() == Err(Errno::EINVAL) {
            mount(Some(DIRECTORY), DIRECTORY, none, MsFlags::MS_BIND | MsFlags::MS_REC, none)?;
            share()?;
        }
        // Create the mount point. It may already exist, left over from an earlier mount.
        File::options().append(true).create(true).open(path(name))?;
        let own = format!("/proc/self/fd/{}", self.netns.file().as_raw_fd());
        Ok(mount(Some(own.as_str()), &path(name), none, MsFlags::MS_BIND, none)?)
    }

    fn reconcile_pair(
        &mut self,
        node_netns: &Netns,
        node: &mut Socket,
        changes: &mut Changes,
    ) -> Result<Pair, OpError> {
        let (outer, inner) = match (outer(node)?, rtnl::link_named(&mut self.route, INNER)?) {
            (Some(outer), Some(inner)) if self.are_paired(node, &outer, &inner)? => (outer, inner),
            (outer, inner) => {
                // Delete what is left of a broken veth pair before creating a new one. Someone may
                // have renamed or moved one end, or deleted the name of the namespace that the pair
                // leads to.
                for (socket, end) in [(&mut *node, outer), (&mut self.route, inner)] {
                    if let Some(end) = end {
                        ignore_missing(rtnl::delete_link(socket, end.index))?;
                    }
                }
                changes.record_setup(format!("create link {OUTER}"));
                self.add_pair(node_netns, node)?
            }
        };
        let ends = [(node, &outer, OUTER_MAC), (&mut self.route, &inner, Mac(IPVS_MAC))];
        for (socket, end, mac) in ends {
            if !end.is_usable() || (end.mtu, end.mac, &*end.alias) != (MTU, Some(mac), LINK_ALIAS) {
                // Set the MAC only if it differs. Even setting the same MAC flushes the interface's
                // neighbour entries.
                let mac = Some(mac).filter(|mac| end.mac != Some(*mac));
                let (up, mtu, alias) = (Some(true), Some(MTU), Some(LINK_ALIAS));
                let change = LinkChange { up, mtu, mac, alias, ..LinkChange::default() };
                rtnl::set_link(socket, end.index, &change)?;
                changes.record_setup(format!("change link {}", end.name));
            }
        }
        Ok(Pair { outer: outer.index, inner: inner.index })
    }

    fn are_paired(&self, node: &mut Socket, outer: &Link, inner: &Link) -> Result<bool, OpError> {
        let nsid = rtnl::peer_id(node, self.netns.file().as_fd())?;
        Ok((outer.peer, outer.peer_netns) == (Some(inner.index), Some(nsid)))
    }

    fn add_pair(&mut self, node_netns: &Netns, node: &mut Socket) -> Result<(Link, Link), OpError> {
        let end = |name, mac| VethEnd { name, mac, mtu: MTU, gso_max: None, gso_segments: None };
        let (outer, inner) = (end(OUTER, OUTER_MAC), end(INNER, Mac(IPVS_MAC)));
        rtnl::add_veth(node, &outer, &inner, self.netns.file().as_fd())?;
        // Disable IPv6, or the kernel would send IPv6 packets of its own on the link.
        let disable_ipv6 =
            |link: &str| write_sysctl(&format!("net/ipv6/conf/{link}/disable_ipv6"), "1");
        disable_ipv6(OUTER)?;
        self.netns.visit(node_netns, || disable_ipv6(INNER))?;
        let ends = rtnl::link_named(node, OUTER)?.zip(rtnl::link_named(&mut self.route, INNER)?);
        ends.ok_or(OpError::NoLink)
    }
}

/// Deletes the veth pair and unmounts IPVS's namespace, if they exist and are ours. The kernel
/// removes everything else along with the namespace.
pub(super) fn remove(
    name: &str,
    (node_netns, node): (&Netns, &mut Socket),
    changes: &mut Changes,
) -> Result<(), OpError> {
    if let Some(outer) = outer(node)? {
        ignore_missing(rtnl::delete_link(node, outer.index))?;
        changes.record_setup(format!("delete link {OUTER}"));
    }
    if matches!(Namespace::named(name, node_netns)?, Lookup::Ours(_)) {
        netns::remove(name)?;
        changes.record_setup(format!("delete network namespace {name}"));
    }
    Ok(())
}

fn reconcile_settings(changes: &mut Changes) -> io::Result<()> {
    for (setting, accepted) in SETTINGS {
        let path = sysctl_path(&format!("net/ipv4/{setting}"));
        let named = |error: io::Error| io::Error::other(format!("{}: {error}", path.display()));
        let actual = match fs::read_to_string(&path) {
            // If this sysctl is missing, IPVS was built without conntrack, which is what we want.
            Err(_) if setting == "vs/conntrack" => continue,
            read => read.map_err(named)?,
        };
        if !accepted.contains(&actual.trim_end()) {
            fs::write(&path, accepted[0]).map_err(named)?;
            changes.record_setup(format!("change IPVS's sysctl net/ipv4/{setting}"));
        }
    }
    Ok(())
}

fn path(name: &str) -> PathBuf {
    Path::new(DIRECTORY).join(name)
}

/// The alias for `lo` that marks IPVS's namespace as ours. It includes the id of the node's
/// namespace, so that two nodes on one machine never adopt each other's IPVS namespace.
fn mark(node_netns: &Netns) -> String {
    format!("{LINK_ALIAS}: IPVS of {}", node_netns.id())
}

/// Opens the namespace at `path`. Returns `None` if the file is missing or is not a namespace.
fn namespace_at(path: &Path) -> io::Result<Option<Netns>> {
    match Netns::open(path) {
        Ok(netns) => Ok((fstatfs(netns.file())?.filesystem_type() == NSFS_MAGIC).then_some(netns)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

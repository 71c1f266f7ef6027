//! Inspects and prepares network namespaces that other programs created.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::IpAddr,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use mesh_dataplane::NetnsId;
use mesh_linux::netns::Netns;
use mesh_types::mac::Mac;
use nix::{ifaddrs::getifaddrs, net::if_::InterfaceFlags};

use super::error::AttachError;

/// Identifies the namespace at `path`. The path is not opened, since that would keep the namespace
/// alive, or block on a pipe.
pub(super) fn identify(path: &Path) -> io::Result<NetnsId> {
    fs::metadata(path).map(|meta| NetnsId { dev: meta.dev(), ino: meta.ino() })
}

/// Returns the boot id. A namespace's id is valid only until the machine reboots.
pub(super) fn boot() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

/// The observed state of a namespace.
pub(super) struct NamespaceState {
    pub(super) id: NetnsId,
    /// The interfaces by name, with their MACs.
    pub(super) links: BTreeMap<String, Option<Mac>>,
    /// The addresses of the interfaces that are up.
    pub(super) addresses: BTreeSet<(String, IpAddr)>,
    /// The MTU of the requested interface, or 0 if that interface does not exist.
    pub(super) mtu: u32,
    pub(super) has_default_route: bool,
}

/// Inspects the namespace at `path`, and one interface in it.
pub(super) async fn inspect(path: &Path, interface: &str) -> Result<NamespaceState, AttachError> {
    let (owned, interface): (PathBuf, _) = (path.to_owned(), interface.to_owned());
    let inspected = tokio::task::spawn_blocking(move || inspect_blocking(&owned, &interface)).await;
    inspected.map_err(io::Error::other).flatten().map_err(|error| {
        AttachError::NoNamespace(format!(
            "{} is not a network namespace to attach: {error}. Give the path of the container's \
             namespace, as meshd sees it",
            path.display()
        ))
    })
}

/// Sets `lo` up, as executors do for tasks. The resolver needs `lo` from the start.
pub(super) async fn prepare(path: &Path) -> Result<(), AttachError> {
    let owned = path.to_owned();
    let done = tokio::task::spawn_blocking(move || Netns::open(&owned)?.set_loopback_up()).await;
    done.map_err(io::Error::other).flatten().map_err(|error| {
        AttachError::Failed(format!("cannot bring lo up in {}: {error}", path.display()))
    })
}

fn inspect_blocking(path: &Path, interface: &str) -> io::Result<NamespaceState> {
    let (own, id) = (Netns::current()?.id(), identify(path)?);
    if !path.is_absolute() || id.dev != own.dev {
        return Err(io::Error::other("it is not an absolute path of a namespace"));
    }
    if id == own {
        return Err(io::Error::other("it is the node's own namespace"));
    }
    Netns::open(path)?.run(|| {
        let (mut links, mut addresses) = (BTreeMap::new(), BTreeSet::new());
        for entry in getifaddrs()? {
            let address = entry.address.filter(|_| entry.flags.contains(InterfaceFlags::IFF_UP));
            let v4 = address.and_then(|at| Some(IpAddr::V4(at.as_sockaddr_in()?.ip())));
            let v6 = address.and_then(|at| Some(IpAddr::V6(at.as_sockaddr_in6()?.ip())));
            addresses.extend(v4.or(v6).map(|ip| (entry.interface_name.clone(), ip)));
            let mac: &mut Option<Mac> = links.entry(entry.interface_name).or_default();
            *mac = entry.address.and_then(|at| at.as_link_addr()?.addr()).map(Mac).or(*mac);
        }
        // This file lists the main routing table. The eighth column is the mask.
        let routes = fs::read_to_string("/proc/thread-self/net/route")?;
        let is_default = |line: &str| line.split_whitespace().nth(7) == Some("00000000");
        let has_default_route = routes.lines().any(is_default);
        // Read the MTU from `/proc/sys`, which follows this thread's network namespace. `/sys`
        // would still show the host's interfaces.
        let mtu = fs::read_to_string(format!("/proc/sys/net/ipv6/conf/{interface}/mtu"));
        let mtu = mtu.ok().and_then(|mtu| mtu.trim().parse().ok()).unwrap_or(0);
        Ok(NamespaceState { id, links, addresses, mtu, has_default_route })
    })
}

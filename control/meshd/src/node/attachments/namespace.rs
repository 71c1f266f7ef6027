//! The network namespaces of others, before and beside what the data plane does in them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::IpAddr,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use mesh_dataplane::NetnsId;
use mesh_linux::netns::Netns;
use mesh_server::ApiError;
use mesh_types::mac::Mac;
use nix::{ifaddrs::getifaddrs, net::if_::InterfaceFlags};

/// What a path leads to now. It is not opened: that would keep it alive, or hang on a pipe.
pub(super) fn identify(path: &Path) -> io::Result<NetnsId> {
    fs::metadata(path).map(|meta| NetnsId { dev: meta.dev(), ino: meta.ino() })
}

/// Namespaces have their numbers until the machine starts again.
pub(super) fn boot() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

/// What is in a namespace.
pub(super) struct Inside {
    pub(super) id: NetnsId,
    /// Its interfaces by name, with their MACs.
    pub(super) links: BTreeMap<String, Option<Mac>>,
    /// The addresses of those that are up.
    pub(super) addresses: BTreeSet<(String, IpAddr)>,
    /// The MTU of the interface that was asked for; 0 if there is none.
    pub(super) mtu: u32,
    pub(super) has_default_route: bool,
}

/// Looks into the namespace at `path`, and at one interface there.
pub(super) async fn look(path: &Path, interface: &str) -> Result<Inside, ApiError> {
    let (owned, interface): (PathBuf, _) = (path.to_owned(), interface.to_owned());
    let looked = tokio::task::spawn_blocking(move || look_now(&owned, &interface)).await;
    looked.map_err(io::Error::other).flatten().map_err(|error| {
        ApiError::new(
            http::StatusCode::GONE,
            format!(
                "{} is no network namespace to attach: {error}. Give the path of the container's \
                 own, as meshd sees it",
                path.display()
            ),
        )
    })
}

/// Does what executors do for the namespaces of tasks: the resolver needs `lo` from the start.
pub(super) async fn prepare(path: &Path) -> Result<(), ApiError> {
    let owned = path.to_owned();
    let done = tokio::task::spawn_blocking(move || Netns::open(&owned)?.set_loopback_up()).await;
    done.map_err(io::Error::other).flatten().map_err(|error| {
        ApiError::internal(format!("cannot set lo up in {}: {error}", path.display()))
    })
}

fn look_now(path: &Path, interface: &str) -> io::Result<Inside> {
    let (own, id) = (Netns::current()?.id(), identify(path)?);
    if !path.is_absolute() || id.dev != own.dev {
        return Err(io::Error::other("it is no absolute path of a namespace"));
    }
    if id == own {
        return Err(io::Error::other("it is the node's own"));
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
        // The main table: interface, destination, and as the eighth the mask.
        let routes = fs::read_to_string("/proc/thread-self/net/route")?;
        let is_default = |line: &str| line.split_whitespace().nth(7) == Some("00000000");
        let has_default_route = routes.lines().any(is_default);
        // `/sys` shows the node's links, whoever looks; this is the thread's own.
        let mtu = fs::read_to_string(format!("/proc/sys/net/ipv6/conf/{interface}/mtu"));
        let mtu = mtu.ok().and_then(|mtu| mtu.trim().parse().ok()).unwrap_or(0);
        Ok(Inside { id, links, addresses, mtu, has_default_route })
    })
}

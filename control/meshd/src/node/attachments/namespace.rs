//! Inspects and prepares network namespaces that other programs created.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::{IpAddr, Ipv6Addr},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use mesh_dataplane::NetnsId;
use mesh_linux::netns::Netns;
use mesh_server::ApiError;
use mesh_types::mac::Mac;
use nix::{ifaddrs::getifaddrs, net::if_::InterfaceFlags};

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
pub(super) struct Inside {
    pub(super) id: NetnsId,
    /// The interfaces by name, with their MACs.
    pub(super) links: BTreeMap<String, Option<Mac>>,
    /// The addresses of the interfaces that are up.
    pub(super) addresses: BTreeSet<(String, IpAddr)>,
    /// The MTU of the requested interface, or 0 if that interface does not exist.
    pub(super) mtu: u32,
    /// The default routes of both families, each as its interface and its next hop.
    pub(super) default_routes: BTreeSet<(String, IpAddr)>,
}

impl Inside {
    /// Whether the namespace has a default route of IPv4, which every `gw0` would bring.
    pub(super) fn has_default_route(&self) -> bool {
        self.default_routes.iter().any(|(_, next_hop)| next_hop.is_ipv4())
    }
}

/// Inspects the namespace at `path`, and one interface in it.
pub(super) async fn inspect(path: &Path, interface: &str) -> Result<Inside, ApiError> {
    let (owned, interface): (PathBuf, _) = (path.to_owned(), interface.to_owned());
    let inspected = tokio::task::spawn_blocking(move || inspect_blocking(&owned, &interface)).await;
    inspected.map_err(io::Error::other).flatten().map_err(|error| {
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

/// Sets `lo` up, as executors do for tasks. The resolver needs `lo` from the start.
pub(super) async fn prepare(path: &Path) -> Result<(), ApiError> {
    let owned = path.to_owned();
    let done = tokio::task::spawn_blocking(move || Netns::open(&owned)?.set_loopback_up()).await;
    done.map_err(io::Error::other).flatten().map_err(|error| {
        ApiError::internal(format!("cannot set lo up in {}: {error}", path.display()))
    })
}

fn inspect_blocking(path: &Path, interface: &str) -> io::Result<Inside> {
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
        let ipv4 = fs::read_to_string("/proc/thread-self/net/route")?;
        // A kernel without IPv6 lacks this file.
        let ipv6 = fs::read_to_string("/proc/thread-self/net/ipv6_route").unwrap_or_default();
        let default_routes = ipv4.lines().chain(ipv6.lines()).filter_map(default_route).collect();
        // `/sys` shows the node's links in every namespace, but this file follows the thread's
        // namespace.
        let mtu = fs::read_to_string(format!("/proc/sys/net/ipv6/conf/{interface}/mtu"));
        let mtu = mtu.ok().and_then(|mtu| mtu.trim().parse().ok()).unwrap_or(0);
        Ok(Inside { id, links, addresses, mtu, default_routes })
    })
}

/// Returns the interface and the next hop if a line of `route` or `ipv6_route` is a default route.
fn default_route(line: &str) -> Option<(String, IpAddr)> {
    let (link, next_hop) = match line.split_whitespace().collect::<Vec<_>>()[..] {
        // The kernel prints an IPv4 address as a number in the machine's byte order.
        [link, _, next_hop, _, _, _, _, "00000000", _, _, _] => {
            (link, IpAddr::from(u32::from_str_radix(next_hop, 16).ok()?.to_ne_bytes()))
        }
        [_, "00", _, _, next_hop, _, _, _, _, link] => {
            (link, Ipv6Addr::from_bits(u128::from_str_radix(next_hop, 16).ok()?).into())
        }
        _ => return None,
    };
    Some((link.to_owned(), next_hop))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_routes_of_both_families_are_read() {
        let read = |line: String| default_route(&line).map(|(link, hop)| format!("{link} {hop}"));
        let hop = u32::from_ne_bytes([10, 59, 0, 1]);
        let ipv4 = |mask: &str| format!("gw0\t00000000\t{hop:08X}\t0003\t0\t0\t0\t{mask}\t0\t0\t0");
        assert_eq!(read(ipv4("00000000")).as_deref(), Some("gw0 10.59.0.1"));
        assert_eq!(read(ipv4("00FFFFFF")), None);
        let (zero, hop) = ("0".repeat(32), mesh_types::ipv6::GATEWAY.to_bits());
        let ipv6 = |len: &str| format!("{zero} {len} {zero} 00 {hop:032x} 00000400 1 0 3      gw0");
        assert_eq!(read(ipv6("00")).as_deref(), Some("gw0 fe80::1"));
        assert_eq!(read(ipv6("40")), None);
    }
}

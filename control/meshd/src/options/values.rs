//! The types of the options' values, and the parsers that check each value on its own.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
    path::PathBuf,
};

use clap::ValueEnum;
use ipnetwork::IpNetwork;
use mesh_control::model::ClusterSpec;
use mesh_linux::PublishOn;
use mesh_types::{
    container::Ulimit,
    host_access::AllowedAccess,
    spec::Labels,
    zone::{self, NodeAddresses},
};
use tracing_subscriber::EnvFilter;

/// A comma-separated list of values.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct List(pub Vec<String>);

pub(super) fn list(text: &str) -> Result<List, Infallible> {
    let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
    Ok(List(items.map(str::to_owned).collect()))
}

pub(super) fn devices(text: &str) -> Result<List, String> {
    let Ok(List(devices)) = list(text);
    let allowed = AllowedAccess { privileged: false, devices };
    allowed.check().map(|()| List(allowed.devices))
}

pub(super) fn conntrack_entries(text: &str) -> Result<u32, String> {
    const RANGE: RangeInclusive<u32> = 1024..=1 << 24;
    match text.parse::<u32>().map_err(|error| error.to_string())? {
        entries if entries == 0 || RANGE.contains(&entries) => Ok(entries),
        entries => Err(format!("{entries} is not in {RANGE:?}")),
    }
}

pub(super) fn fixed_port(text: &str) -> Result<SocketAddr, &'static str> {
    let address = text.parse().ok().filter(|address: &SocketAddr| address.port() != 0);
    address.ok_or("give an address and a port, such as 0.0.0.0:2376 or [::]:2376")
}

pub(super) fn hosts(text: &str) -> Result<List, String> {
    let Ok(hosts) = list(text);
    match hosts.0.iter().find(|it| rustls_pki_types::ServerName::try_from(it.as_str()).is_err()) {
        Some(bad) => Err(format!("`{bad}`: give a host name or an address, without a port")),
        None => Ok(hosts),
    }
}

pub(super) fn host_names(text: &str) -> Result<List, String> {
    let Ok(List(names)) = list(text);
    names.iter().map(|name| zone::host_name(name)).collect::<Result<_, _>>().map(List)
}

/// Addresses to listen on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sockets(pub Vec<SocketAddr>);

pub(super) fn dns_sockets(text: &str) -> Result<Sockets, String> {
    let socket =
        |text: &str| match text.parse().map(|ip| SocketAddr::new(ip, 53)).or(fixed_port(text)) {
            Ok(socket) if !socket.ip().is_unspecified() => Ok(socket),
            Ok(_) => Err(format!("`{text}`: name the addresses, so that replies come from them")),
            Err(_) => Err(format!("`{text}`: give an address, such as 192.0.2.1 or [::1]:5353")),
        };
    let sockets: Vec<_> = text.split(',').map(str::trim).map(socket).collect::<Result<_, _>>()?;
    if sockets.len() > NodeAddresses::MAX {
        return Err(format!("give at most {} addresses", NodeAddresses::MAX));
    }
    Ok(Sockets(sockets))
}

pub(super) fn directories(text: &str) -> Result<List, String> {
    let Ok(dirs) = list(text);
    dirs.0.iter().try_for_each(|dir| absolute(dir).map(drop))?;
    Ok(dirs)
}

/// The address pools from which networks get their subnets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pools(pub Vec<IpNetwork>);

pub(super) fn pools(text: &str) -> Result<Pools, String> {
    let Ok(List(pools)) = list(text);
    if pools.is_empty() {
        return Err("a cluster needs at least one pool".to_owned());
    }
    pools.iter().map(|pool| ClusterSpec::pool(pool)).collect::<Result<_, _>>().map(Pools)
}

pub(super) fn ulimits(text: &str) -> Result<BTreeMap<String, Ulimit>, String> {
    let Ok(List(limits)) = list(text);
    let limit = |text: &String| {
        let (name, limit) = Ulimit::parse(text)?;
        limit.validation_error(&name).map_or(Ok((name, limit)), Err)
    };
    limits.iter().map(limit).collect()
}

/// What encrypts a node's overlay packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum BackendChoice {
    /// The packet process if the kernel has TAP links, else the kernel.
    Auto,
    /// The packet process, `meshd vtep`.
    User,
    /// XFRM.
    Kernel,
}

/// What chooses the backends of a node's published ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Balancer {
    /// The BPF programs.
    Ebpf,
    /// The kernel's IPVS, or the BPF programs while IPVS is unavailable.
    Ipvs,
}

/// Whether a node runs BuildKit for buildx.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum BuildKit {
    /// The node runs it.
    // Configuration files may say `auto`.
    #[value(alias = "auto")]
    On,
    /// buildx runs its own.
    Off,
}

/// The longest name of a network interface: `IFNAMSIZ` in netdevice(7), minus the final NUL.
const LINK_NAME_MAX: usize = 15;
/// The limits that managers enforce on a node's labels: see `NodeDescription::check`.
const LABELS_MAX: usize = 60;
const LABEL_BYTES_MAX: usize = 256;
/// The maximum length of a DNS label. It applies to node names, since they are used alongside DNS
/// names.
const NODE_NAME_MAX: usize = 63;

pub(super) fn absolute(text: &str) -> Result<PathBuf, String> {
    let path = PathBuf::from(text);
    if path.is_absolute() { Ok(path) } else { Err("not an absolute path".to_owned()) }
}

pub(super) fn own_address(text: &str) -> Result<IpAddr, String> {
    let address: IpAddr = text.parse().map_err(|error| format!("{error}"))?;
    if address.is_unspecified() || address.is_multicast() {
        return Err("not the address of one machine".to_owned());
    }
    Ok(address)
}

pub(super) fn link(text: &str) -> Result<String, String> {
    let is_valid = (1..=LINK_NAME_MAX).contains(&text.len())
        && !text.contains(|c: char| c == '/' || c.is_whitespace());
    if is_valid { Ok(text.to_owned()) } else { Err("not the name of a link".to_owned()) }
}

pub(super) fn publish_on(text: &str) -> Result<PublishOn, String> {
    if text.trim() == "all" {
        return Ok(PublishOn::All);
    }
    let place = |text: &str| match text.trim() {
        address if address.parse::<IpAddr>().is_ok() => Ok(address.to_owned()),
        prefix if prefix.contains('/') && prefix.parse::<IpNetwork>().is_ok() => {
            Ok(prefix.to_owned())
        }
        name => link(name).map_err(|why| format!("`{name}` is not a valid address, and {why}")),
    };
    text.split(',').map(place).collect::<Result<_, _>>().map(PublishOn::Only)
}

pub(super) fn node_name(text: &str) -> Result<String, String> {
    let is_valid = (1..=NODE_NAME_MAX).contains(&text.len())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c));
    let rule = || format!("a name must be 1 to {NODE_NAME_MAX} letters, digits, `.`, `-` or `_`");
    if is_valid { Ok(text.to_owned()) } else { Err(rule()) }
}

/// Validates a namespace's name, which becomes a file name and a word in suggested commands.
pub(super) fn netns_name(text: &str) -> Result<String, String> {
    if text.starts_with(['.', '-']) {
        return Err("a name must begin with a letter or a digit".to_owned());
    }
    node_name(text)
}

pub(super) fn labels(text: &str) -> Result<Labels, String> {
    let label = |text: &str| {
        let (key, value) = text.split_once('=').filter(|(key, _)| !key.trim().is_empty())?;
        Some((key.trim().to_owned(), value.trim().to_owned()))
    };
    let parts = text.split(',').filter(|part| !part.trim().is_empty());
    let labels = parts.map(|part| label(part).ok_or_else(|| format!("`{part}` is not KEY=VALUE")));
    let labels: Labels = labels.collect::<Result<_, _>>()?;
    let long = |(key, value): (&String, &String)| key.len().max(value.len()) > LABEL_BYTES_MAX;
    if labels.len() > LABELS_MAX || labels.iter().any(long) {
        return Err(format!(
            "give at most {LABELS_MAX} labels, with keys and values of at most {LABEL_BYTES_MAX} \
             bytes"
        ));
    }
    Ok(labels)
}

/// Parses log options. A part without `=` continues the previous value, as in `labels=a,b`.
pub(super) fn log_options(text: &str) -> Result<Labels, String> {
    let mut options: Vec<(String, String)> = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        match (part.split_once('='), options.last_mut()) {
            (Some((key, value)), _) if !key.is_empty() => {
                options.push((key.to_owned(), value.to_owned()));
            }
            (None, Some((_, value))) => *value = format!("{value},{part}"),
            _ => return Err(format!("`{part}` is not KEY=VALUE")),
        }
    }
    Ok(options.into_iter().collect())
}

pub(super) fn log_filter(text: &str) -> Result<String, String> {
    match EnvFilter::try_new(text) {
        Ok(_) => Ok(text.to_owned()),
        Err(error) => Err(format!("{error}")),
    }
}

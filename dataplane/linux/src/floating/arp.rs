//! Keeps routed addresses out of ARP.
//!
//! Linux answers for every local address on every link, and asks with the source of the packet that
//! waits. Many routers ignore a request from outside the link's subnet. The sysctls against both
//! would also affect the host's own addresses, so an nft table does it.

use std::{collections::BTreeSet, io, net::IpAddr, path::Path};

use crate::{OpError, netlink::Socket, nft::Nft, observe::is_ours, rtnl};

pub(crate) const TABLE: (&str, &str) = ("arp", "mesh-routed");
/// The most addresses of the host that get a rule.
const SOURCES_MAX: usize = 256;

/// The table, which exists only while the node serves a routed IPv4 address.
#[derive(Debug)]
pub struct ArpFilter(Nft);

impl ArpFilter {
    /// Opens the filter of the calling thread's namespace. Its backup is pinned in `pin_dir`.
    ///
    /// # Errors
    /// Fails if there is no netlink socket.
    pub fn open(pin_dir: &Path) -> io::Result<Self> {
        Nft::with_backup(pin_dir, TABLE).map(Self)
    }

    /// Hides these addresses and no others. It runs `nft` only if something has changed.
    ///
    /// # Errors
    /// Fails if the kernel or `nft` refuses.
    pub fn hide(&mut self, addresses: &BTreeSet<IpAddr>) -> Result<(), OpError> {
        let hidden = addresses.iter().filter(|address| address.is_ipv4());
        let hidden = Vec::from_iter(hidden.map(IpAddr::to_string)).join(", ");
        let wanted = if hidden.is_empty() { None } else { Some(body(&hidden)?) };
        if wanted.is_none() {
            self.0.remove_backup();
        }

        if self.0.observe()? == wanted { Ok(()) } else { self.0.set(wanted.as_deref()) }
    }
}

fn body(hidden: &str) -> Result<String, OpError> {
    let mut socket = Socket::route()?;
    let mut links = rtnl::links(&mut socket)?;
    links.retain(|link| link.is_ethernet() && !is_ours(link));

    let mut sources = rtnl::addresses(&mut socket)?;
    sources.retain(|(index, own)| own.is_ipv4() && links.iter().any(|link| link.index == *index));
    sources.truncate(SOURCES_MAX);

    // As in the kernel, an address in the target's subnet comes before any other of the link.
    let mut in_subnet = String::new();
    let mut on_link = String::new();
    for (link, own) in sources {
        let rule = format!("meta oif {link} arp saddr ip set {} accept\n", own.ip());
        in_subnet += &format!("arp daddr ip {}/{} {rule}", own.network(), own.prefix());
        on_link += &rule;
    }

    Ok(format!(
        "chain input {{\ntype filter hook input priority 0\n\
         arp operation request arp daddr ip {{ {hidden} }} drop\n}}\n\
         chain output {{\ntype filter hook output priority 0\n\
         arp saddr ip != {{ {hidden} }} accept\n{in_subnet}{on_link}}}\n"
    ))
}

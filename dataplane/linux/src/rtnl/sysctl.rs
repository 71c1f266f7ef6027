//! Reads over netlink the per-link sysctls that we set (`/proc/sys/net/ipv{4,6}/conf/LINK`).
//! Reading them from `/proc` is slow with many namespaces, because the kernel searches the files of
//! all namespaces.

use netlink_packet_core::{Parseable, parse_i32};
use netlink_packet_route::link::{AfSpecInet, AfSpecInet6};

use super::{link::Link, message::attributes};
use crate::netlink::{NetlinkError, Request, Socket};

// `netlink-packet-route` has no netconf messages, so these come from
// `include/uapi/linux/netconf.h`.
const NETCONFA_IFINDEX: u16 = 1;
const NETCONFA_FORWARDING: u16 = 2;
const NETCONFA_RP_FILTER: u16 = 3;
/// Selects the settings that apply to all links.
const NETCONFA_IFINDEX_ALL: i32 = -1;

/// The sysctls of one link. A value that the kernel did not report is `None`.
#[derive(Debug, Clone, Default)]
pub(super) struct Sysctls {
    forwarding: Option<i32>,
    rp_filter: Option<i32>,
    accept_local: Option<i32>,
    route_localnet: Option<i32>,
    forwarding6: Option<i32>,
    force_forwarding: Option<i32>,
    accept_ra: Option<i32>,
    accept_dad: Option<i32>,
    addr_gen_mode: Option<i32>,
    disable_ipv6: Option<i32>,
}

impl Sysctls {
    /// Parses the value of `IFLA_AF_SPEC`.
    pub(super) fn parse(spec: &[u8]) -> Self {
        let mut sysctls = Self::default();
        for family in attributes(spec) {
            match i32::from(family.kind_bare()) {
                libc::AF_INET => sysctls.parse_ipv4(family.value()),
                libc::AF_INET6 => sysctls.parse_ipv6(family.value()),
                _ => {}
            }
        }
        sysctls
    }

    fn parse_ipv4(&mut self, bytes: &[u8]) {
        for attribute in attributes(bytes) {
            if let Ok(AfSpecInet::DevConf(conf)) = AfSpecInet::parse(&attribute) {
                self.forwarding = Some(conf.forwarding);
                self.rp_filter = Some(conf.rp_filter);
                self.accept_local = Some(conf.accept_local);
                self.route_localnet = Some(conf.route_localnet);
            }
        }
    }

    fn parse_ipv6(&mut self, bytes: &[u8]) {
        for attribute in attributes(bytes) {
            if let Ok(AfSpecInet6::DevConf(conf)) = AfSpecInet6::parse(&attribute) {
                self.forwarding6 = Some(conf.forwarding);
                self.force_forwarding = Some(conf.force_forwarding);
                self.accept_ra = Some(conf.accept_ra);
                self.accept_dad = Some(conf.accept_dad);
                self.addr_gen_mode = Some(conf.addr_gen_mode);
                self.disable_ipv6 = Some(conf.disable_ipv6);
                // The statistics follow, and need not be parsed.
                return;
            }
        }
    }

    pub(super) fn get(&self, version: &str, name: &str) -> Option<u32> {
        let value = match (version, name) {
            ("ipv4", "forwarding") => self.forwarding,
            ("ipv4", "rp_filter") => self.rp_filter,
            ("ipv4", "accept_local") => self.accept_local,
            ("ipv4", "route_localnet") => self.route_localnet,
            ("ipv6", "forwarding") => self.forwarding6,
            ("ipv6", "force_forwarding") => self.force_forwarding,
            ("ipv6", "accept_ra") => self.accept_ra,
            ("ipv6", "accept_dad") => self.accept_dad,
            ("ipv6", "addr_gen_mode") => self.addr_gen_mode,
            ("ipv6", "disable_ipv6") => self.disable_ipv6,
            _ => None,
        };
        value.map(i32::cast_unsigned)
    }
}

/// Reads `rp_filter` of `/proc/sys/net/ipv4/conf/all`, and returns it as a link named `all`.
pub(crate) fn all_links(socket: &mut Socket) -> Result<Link, NetlinkError> {
    let rp_filter = of_all_links(socket, libc::AF_INET, NETCONFA_RP_FILTER)?;
    let sysctls = Sysctls { rp_filter, ..Sysctls::default() };
    Ok(Link { name: "all".to_owned(), sysctls, ..Link::default() })
}

/// Reads `/proc/sys/net/ipv6/conf/all/forwarding`. Returns `None` if the kernel has no IPv6.
pub(crate) fn ipv6_forwarding(socket: &mut Socket) -> Result<Option<u32>, NetlinkError> {
    match of_all_links(socket, libc::AF_INET6, NETCONFA_FORWARDING) {
        Err(error) if error.is(libc::EOPNOTSUPP) || error.is(libc::EAFNOSUPPORT) => Ok(None),
        value => Ok(value?.map(i32::cast_unsigned)),
    }
}

fn of_all_links(
    socket: &mut Socket,
    family: i32,
    setting: u16,
) -> Result<Option<i32>, NetlinkError> {
    let request = Request::new(libc::RTM_GETNETCONF, 0, &[family as u8, 0, 0, 0])
        .attr(NETCONFA_IFINDEX, &NETCONFA_IFINDEX_ALL.to_ne_bytes());
    let reply = socket.get(request)?;
    let body = reply.as_ref().and_then(|reply| reply.body.get(4..)).unwrap_or_default();
    let found = attributes(body).find(|attribute| attribute.kind_bare() == setting);
    Ok(found.and_then(|attribute| parse_i32(attribute.value()).ok()))
}

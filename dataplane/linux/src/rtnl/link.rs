//! Reads links.

use mesh_net_types::mac::Mac;
use netlink_packet_core::{Nla, NlaBuffer, Parseable, ParseableParametrized};
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage,
    link::{InfoVxlan, LinkAttribute, LinkExtMask, LinkFlags, LinkHeader, LinkMessage},
};

use super::{
    message::{attributes, attributes_after, dump, request},
    sysctl::Sysctls,
};
use crate::{
    netlink::{NetlinkError, Socket, text_of},
    notifications::PeerId,
};

/// A link.
#[derive(Debug, Clone, Default)]
pub(crate) struct Link {
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) altnames: Vec<String>,
    pub(crate) alias: String,
    pub(crate) kind: String,
    pub(crate) mac: Option<Mac>,
    pub(crate) mtu: u32,
    /// The largest GSO packet in bytes (`gso_max_size`).
    pub(crate) gso_max: u32,
    /// The maximum number of segments in a GSO packet (`gso_max_segs`).
    pub(crate) gso_segments: u32,
    /// The number that nft matches as `iifgroup`.
    pub(crate) group: u32,
    pub(super) flags: LinkFlags,
    /// The interface index of a veth's peer or a macvlan's parent. The index may belong to another
    /// namespace: see `peer_netns`.
    pub(crate) peer: Option<u32>,
    /// The peer's namespace, if it differs from this link's.
    pub(crate) peer_netns: Option<PeerId>,
    /// The bridge or other master device that the link is a port of.
    pub(crate) master: Option<u32>,
    pub(crate) vxlan_port: Option<u16>,
    pub(crate) vxlan_metadata: bool,
    pub(crate) vxlan_learning: bool,
    pub(super) sysctls: Sysctls,
}

impl Link {
    /// Whether the link is configured as ours must be: up, with ARP enabled, and without a master.
    pub(crate) fn is_usable(&self) -> bool {
        self.flags.contains(LinkFlags::Up)
            && !self.flags.contains(LinkFlags::NoArp)
            && self.master.is_none()
    }

    pub(crate) fn is_up(&self) -> bool {
        self.flags.contains(LinkFlags::Up)
    }

    /// Whether the link has a carrier.
    pub(crate) fn is_running(&self) -> bool {
        self.flags.contains(LinkFlags::Running | LinkFlags::LowerUp)
    }

    /// Whether hosts on the link find each other by ARP and neighbour discovery.
    pub(crate) fn is_ethernet(&self) -> bool {
        let flags = self.flags & (LinkFlags::Broadcast | LinkFlags::NoArp);
        self.mac.is_some() && flags == LinkFlags::Broadcast
    }

    pub(crate) fn is_loopback(&self) -> bool {
        self.flags.contains(LinkFlags::Loopback)
    }

    /// Returns a sysctl of `/proc/sys/net/ipv{4,6}/conf/LINK`, or `None` if it was not read.
    pub(crate) fn setting(&self, version: &str, name: &str) -> Option<u32> {
        self.sysctls.get(version, name)
    }
}

/// All links of the socket's namespace.
pub(crate) fn links(socket: &mut Socket) -> Result<Vec<Link>, NetlinkError> {
    let mut message = LinkMessage::default();
    message.attributes.push(LinkAttribute::ExtMask(LinkExtMask::SkipStats));
    dump(socket, &RouteNetlinkMessage::GetLink(message), parse_link)
}

/// One link by name.
pub(crate) fn link_named(socket: &mut Socket, name: &str) -> Result<Option<Link>, NetlinkError> {
    let mut message = LinkMessage::default();
    message.attributes.push(LinkAttribute::IfName(name.to_owned()));
    match socket.get(request(&RouteNetlinkMessage::GetLink(message), 0)?) {
        Ok(reply) => Ok(reply.and_then(|reply| parse_link(&reply.body))),
        Err(error) if error.is(libc::ENODEV) => Ok(None),
        Err(error) => Err(error),
    }
}

fn parse_link(body: &[u8]) -> Option<Link> {
    let header = LinkHeader::parse(body).ok()?;
    let mut link = Link { index: header.index, flags: header.flags, ..Link::default() };
    for attribute in attributes_after(&header, body) {
        let value = attribute.value();
        match attribute.kind_bare() {
            // Decode these ourselves: the kernel allows names and aliases that are not UTF-8, which
            // `netlink-packet-route` rejects.
            libc::IFLA_IFNAME => link.name = text_of(value),
            libc::IFLA_IFALIAS => link.alias = text_of(value),
            libc::IFLA_PROP_LIST => {
                let names =
                    attributes(value).filter(|name| name.kind_bare() == libc::IFLA_ALT_IFNAME);
                link.altnames = names.map(|name| text_of(name.value())).collect();
            }
            libc::IFLA_LINKINFO => parse_info(value, &mut link),
            libc::IFLA_AF_SPEC => link.sysctls = Sysctls::parse(value),
            libc::IFLA_ADDRESS
            | libc::IFLA_MTU
            | libc::IFLA_GSO_MAX_SIZE
            | libc::IFLA_GSO_MAX_SEGS
            | libc::IFLA_GROUP
            | libc::IFLA_LINK
            | libc::IFLA_LINK_NETNSID
            | libc::IFLA_MASTER => parse_field(&attribute, &mut link),
            _ => {}
        }
    }
    Some(link)
}

fn parse_field(attribute: &NlaBuffer<'_>, link: &mut Link) {
    match LinkAttribute::parse_with_param(attribute, AddressFamily::Unspec) {
        Ok(LinkAttribute::Address(bytes)) => link.mac = bytes.try_into().ok().map(Mac),
        Ok(LinkAttribute::Mtu(mtu)) => link.mtu = mtu,
        Ok(LinkAttribute::GsoMaxSize(bytes)) => link.gso_max = bytes,
        Ok(LinkAttribute::GsoMaxSegs(count)) => link.gso_segments = count,
        Ok(LinkAttribute::Group(group)) => link.group = group,
        Ok(LinkAttribute::Link(index)) => link.peer = Some(index),
        Ok(LinkAttribute::LinkNetNsId(id)) => link.peer_netns = Some(PeerId(id)),
        Ok(LinkAttribute::Controller(index)) if index != 0 => link.master = Some(index),
        _ => {}
    }
}

/// Reads the link's kind, and the options if the kind is VXLAN.
fn parse_info(info: &[u8], link: &mut Link) {
    for attribute in attributes(info) {
        match attribute.kind_bare() {
            libc::IFLA_INFO_KIND => link.kind = text_of(attribute.value()),
            libc::IFLA_INFO_DATA if link.kind == "vxlan" => parse_vxlan(attribute.value(), link),
            _ => {}
        }
    }
}

fn parse_vxlan(options: &[u8], link: &mut Link) {
    for option in attributes(options) {
        match InfoVxlan::parse(&option) {
            Ok(InfoVxlan::Port(port)) => link.vxlan_port = Some(port),
            Ok(InfoVxlan::Learning(on)) => link.vxlan_learning = on,
            Ok(InfoVxlan::CollectMetadata(on)) => link.vxlan_metadata = on,
            // `netlink-packet-route` parses this option only if it has a one-byte value. It may
            // also come as a flag without a value, which means that it is on.
            Err(_) if option.kind_bare() == InfoVxlan::CollectMetadata(true).kind_bare() => {
                link.vxlan_metadata = option.value().is_empty();
            }
            _ => {}
        }
    }
}

//! Creates, changes and deletes links.

use std::{
    io,
    os::fd::{AsRawFd, BorrowedFd},
};

use mesh_dataplane::object::LanLink;
use mesh_net_types::{lan::Mode, mac::Mac};
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage,
    link::{
        InfoData, InfoIpVlan, InfoKind, InfoMacVlan, InfoVeth, InfoVlan, InfoVxlan, IpVlanMode,
        LinkAttribute, LinkFlags, LinkHeader, LinkInfo, LinkMessage, MacVlanMode, Prop,
    },
};

use super::message::request;
use crate::netlink::{NetlinkError, Request, Socket};

/// The configuration of one end of a veth pair.
#[derive(Debug)]
pub(crate) struct VethEnd<'a> {
    pub(crate) name: &'a str,
    pub(crate) mac: Mac,
    pub(crate) mtu: u32,
    /// `gso_max_size`, or `None` for the kernel's default.
    pub(crate) gso_max: Option<u32>,
    /// `gso_max_segs`, or `None` for the kernel's default.
    pub(crate) gso_segments: Option<u32>,
}

impl VethEnd<'_> {
    fn message(&self) -> LinkMessage {
        let mut message = named(self.name);
        message.attributes.push(LinkAttribute::Address(self.mac.0.to_vec()));
        message.attributes.push(LinkAttribute::Mtu(self.mtu));
        message.attributes.extend(self.gso_max.map(LinkAttribute::GsoMaxSize));
        message.attributes.extend(self.gso_segments.map(LinkAttribute::GsoMaxSegs));
        message
    }
}

/// Creates a veth pair in one message, with the host end up and the task end in `netns`.
///
/// The task end stays down. The kernel configures it before the two ends are connected, and
/// `veth_open` (drivers/net/veth.c) fails on an unconnected end.
pub(crate) fn add_veth(
    socket: &mut Socket,
    host: &VethEnd,
    task: &VethEnd,
    netns: BorrowedFd,
) -> Result<(), NetlinkError> {
    let mut peer = task.message();
    peer.attributes.push(LinkAttribute::NetNsFd(netns.as_raw_fd()));

    let data = InfoData::Veth(vec![InfoVeth::Peer(peer)]);
    create(socket, brought_up(host.message()), InfoKind::Veth, data)
}

/// Creates a veth pair with both ends in the socket's namespace, to probe for veth support.
pub(crate) fn add_veth_here(socket: &mut Socket, a: &str, b: &str) -> Result<(), NetlinkError> {
    create(socket, named(a), InfoKind::Veth, InfoData::Veth(vec![InfoVeth::Peer(named(b))]))
}

/// Creates a VXLAN device that takes the VNI and the remote address from each packet's metadata.
pub(crate) fn add_vxlan(
    socket: &mut Socket,
    name: &str,
    port: u16,
    mtu: u32,
) -> Result<(), NetlinkError> {
    let mut message = brought_up(named(name));
    message.attributes.push(LinkAttribute::Mtu(mtu));
    let options = vec![
        InfoVxlan::CollectMetadata(true),
        InfoVxlan::Learning(false),
        InfoVxlan::Port(port),
        InfoVxlan::UdpCsum(false),
        // Accept a zero UDP checksum over IPv6 (RFC 6935), because the BPF programs send tunnel
        // packets without one.
        InfoVxlan::UdpZeroCsumRx(true),
    ];
    create(socket, message, InfoKind::Vxlan, InfoData::Vxlan(options))
}

/// Creates a VLAN link on the link `trunk`. It stays down.
pub(crate) fn add_vlan(
    socket: &mut Socket,
    name: &str,
    trunk: u32,
    id: u16,
) -> Result<(), NetlinkError> {
    let mut message = named(name);
    message.attributes.push(LinkAttribute::Link(trunk));
    create(socket, message, InfoKind::Vlan, InfoData::Vlan(vec![InfoVlan::Id(id)]))
}

/// Creates a `macvlan` or `ipvlan` link in `netns`, on the link `parent` of the socket's namespace.
/// It is down, and has the provisional `name`.
pub(crate) fn add_lan_link(
    socket: &mut Socket,
    name: &str,
    link: &LanLink,
    parent: u32,
    netns: BorrowedFd,
) -> Result<(), NetlinkError> {
    let mut message = named(name);
    let attributes = &mut message.attributes;
    attributes.extend([LinkAttribute::Link(parent), LinkAttribute::NetNsFd(netns.as_raw_fd())]);
    attributes.extend(link.mac.map(|mac| LinkAttribute::Address(mac.0.to_vec())));
    let macvlan = |mode| (InfoKind::MacVlan, InfoData::MacVlan(vec![InfoMacVlan::Mode(mode)]));
    let ipvlan = |mode| (InfoKind::IpVlan, InfoData::IpVlan(vec![InfoIpVlan::Mode(mode)]));
    let (kind, data) = match link.parent.mode {
        Mode::Bridge => macvlan(MacVlanMode::Bridge),
        Mode::Private => macvlan(MacVlanMode::Private),
        Mode::Vepa => macvlan(MacVlanMode::Vepa),
        Mode::L2 => ipvlan(IpVlanMode::L2),
        Mode::L3 => ipvlan(IpVlanMode::L3),
        Mode::L3s => ipvlan(IpVlanMode::L3S),
    };
    create(socket, message, kind, data)
}

/// Creates an `ifb` link, which returns each packet to the link that redirected it.
pub(crate) fn add_ifb(socket: &mut Socket, name: &str, mtu: u32) -> Result<(), NetlinkError> {
    let mut message = brought_up(named(name));
    message.attributes.push(LinkAttribute::Mtu(mtu));
    message.attributes.push(LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Ifb)]));
    socket.change(request(&RouteNetlinkMessage::NewLink(message), NLM_F_CREATE | NLM_F_EXCL)?)
}

fn create(
    socket: &mut Socket,
    mut message: LinkMessage,
    kind: InfoKind,
    data: InfoData,
) -> Result<(), NetlinkError> {
    let info = vec![LinkInfo::Kind(kind), LinkInfo::Data(data)];
    message.attributes.push(LinkAttribute::LinkInfo(info));
    socket.change(request(&RouteNetlinkMessage::NewLink(message), NLM_F_CREATE | NLM_F_EXCL)?)
}

/// What to change on a link.
#[derive(Debug, Default)]
pub(crate) struct LinkChange<'a> {
    /// Whether to bring the interface up or down. Either value also enables ARP and detaches the
    /// interface from any bridge or bond, as [`super::Link::is_usable`] requires.
    pub(crate) up: Option<bool>,
    pub(crate) mtu: Option<u32>,
    pub(crate) mac: Option<Mac>,
    pub(crate) alias: Option<&'a str>,
    pub(crate) gso_max: Option<u32>,
    pub(crate) gso_segments: Option<u32>,
}

pub(crate) fn set_link(
    socket: &mut Socket,
    index: u32,
    change: &LinkChange,
) -> Result<(), NetlinkError> {
    let mut message = with_index(index);
    if let Some(up) = change.up {
        message.header.flags.set(LinkFlags::Up, up);
        message.header.change_mask = LinkFlags::Up | LinkFlags::NoArp;
        message.attributes.push(LinkAttribute::Controller(0));
    }
    let attributes = &mut message.attributes;
    attributes.extend(change.mtu.map(LinkAttribute::Mtu));
    attributes.extend(change.mac.map(|mac| LinkAttribute::Address(mac.0.to_vec())));
    attributes.extend(change.alias.map(|alias| LinkAttribute::IfAlias(alias.to_owned())));
    attributes.extend(change.gso_max.map(LinkAttribute::GsoMaxSize));
    attributes.extend(change.gso_segments.map(LinkAttribute::GsoMaxSegs));
    socket.change(request(&RouteNetlinkMessage::NewLink(message), 0)?)
}

pub(crate) fn set_group(socket: &mut Socket, index: u32, group: u32) -> Result<(), NetlinkError> {
    let mut message = with_index(index);
    message.attributes.push(LinkAttribute::Group(group));
    socket.change(request(&RouteNetlinkMessage::NewLink(message), 0)?)
}

/// Renames a link that is down, and then brings it up.
pub(crate) fn bring_up_as(socket: &mut Socket, index: u32, name: &str) -> Result<(), NetlinkError> {
    let mut message = brought_up(named(name));
    message.header.index = index;
    socket.change(request(&RouteNetlinkMessage::NewLink(message), 0)?)
}

/// Adds an alternative name to a link.
pub(crate) fn add_altname(socket: &mut Socket, index: u32, name: &str) -> Result<(), NetlinkError> {
    let mut message = with_index(index);
    message.attributes.push(LinkAttribute::PropList(vec![Prop::AltIfName(name.to_owned())]));
    socket.change(request(&RouteNetlinkMessage::NewLinkProp(message), NLM_F_CREATE | NLM_F_EXCL)?)
}

pub(crate) fn delete_link(socket: &mut Socket, index: u32) -> Result<(), NetlinkError> {
    socket.change(deletion(index)?)
}

/// The request that removes a link.
pub(crate) fn deletion(index: u32) -> io::Result<Request> {
    request(&RouteNetlinkMessage::DelLink(with_index(index)), 0)
}

/// Whether a netlink notification reports that the interface `index` was deleted or moved to
/// another namespace.
pub(crate) fn is_deletion_of(index: u32, kind: u16, body: &[u8]) -> bool {
    // Check the family, because a bridge also sends `RTM_DELLINK`, with `AF_BRIDGE`, when one of
    // its ports merely leaves it.
    kind == libc::RTM_DELLINK
        && LinkHeader::parse(body)
            .is_ok_and(|link| link.interface_family == AddressFamily::Unspec && link.index == index)
}

fn named(name: &str) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.attributes.push(LinkAttribute::IfName(name.to_owned()));
    message
}

fn with_index(index: u32) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.header.index = index;
    message
}

fn brought_up(mut message: LinkMessage) -> LinkMessage {
    message.header.flags = LinkFlags::Up;
    message.header.change_mask = LinkFlags::Up;
    message
}

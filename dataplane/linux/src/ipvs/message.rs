//! IPVS's generic netlink messages (`include/uapi/linux/{genetlink,ip_vs}.h`), without IO.

use std::net::{IpAddr, SocketAddr};

use mesh_dataplane::ipvs::{HeldServer, Scheduler, Virtual};
use mesh_net_types::net::Protocol;

use crate::netlink::{self, Request, attrs, text_of, u16_at, u32_at};

const GENL_ID_CTRL: u16 = 0x10;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;
/// `struct genlmsghdr`.
const HEADER: usize = 4;
const VERSION: u8 = 1;

/// `IPVS_CMD_*`.
#[derive(Debug, Clone, Copy)]
pub(super) enum Command {
    NewService = 1,
    SetService = 2,
    DelService = 3,
    GetService = 4,
    NewDest = 5,
    SetDest = 6,
    DelDest = 7,
    GetDest = 8,
    SetConfig = 12,
    GetConfig = 13,
}

const CMD_ATTR_SERVICE: u16 = 1;
const CMD_ATTR_DEST: u16 = 2;
/// The timeouts for established TCP, for TCP after a FIN, and for UDP.
const CMD_ATTR_TIMEOUTS: [u16; 3] = [4, 5, 6];

const SVC_ATTR_AF: u16 = 1;
const SVC_ATTR_PROTOCOL: u16 = 2;
const SVC_ATTR_ADDR: u16 = 3;
const SVC_ATTR_PORT: u16 = 4;
const SVC_ATTR_SCHED_NAME: u16 = 6;
const SVC_ATTR_FLAGS: u16 = 7;
const SVC_ATTR_TIMEOUT: u16 = 8;
const SVC_ATTR_NETMASK: u16 = 9;
/// A flag that the kernel sets for its own use.
const SVC_F_HASHED: u32 = 2;

const DEST_ATTR_ADDR: u16 = 1;
const DEST_ATTR_PORT: u16 = 2;
const DEST_ATTR_FWD_METHOD: u16 = 3;
const DEST_ATTR_WEIGHT: u16 = 4;
const DEST_ATTR_U_THRESH: u16 = 5;
const DEST_ATTR_L_THRESH: u16 = 6;
const DEST_ATTR_ADDR_FAMILY: u16 = 11;
/// `IP_VS_CONN_F_DROUTE`.
const DIRECT_ROUTING: u32 = 3;

/// Idle timeouts in seconds: for established TCP, for TCP after a FIN, and for UDP.
pub(super) type Timeouts = [u32; 3];

/// The generic netlink family id that the kernel assigned to IPVS.
#[derive(Debug, Clone, Copy)]
pub(super) struct Family(u16);

impl Family {
    /// Builds the request for the family id.
    pub(super) fn id_request() -> Request {
        Request::new(GENL_ID_CTRL, 0, &[CTRL_CMD_GETFAMILY, VERSION, 0, 0])
            .text(CTRL_ATTR_FAMILY_NAME, "IPVS")
    }

    pub(super) fn parse(body: &[u8]) -> Option<Self> {
        u16_at(find(body.get(HEADER..)?, CTRL_ATTR_FAMILY_ID)?, 0).map(Self)
    }

    pub(super) fn request(self, command: Command) -> Request {
        Request::new(self.0, 0, &[command as u8, VERSION, 0, 0])
    }

    /// Builds a request about a virtual service. Creating or changing one needs its scheduler.
    pub(super) fn service(
        self,
        command: Command,
        key: Virtual,
        scheduler: Option<&Scheduler>,
    ) -> Request {
        self.request(command).nest(CMD_ATTR_SERVICE, &[], |request| {
            let request = request
                .attr(SVC_ATTR_AF, &family(key.at))
                .attr(SVC_ATTR_PROTOCOL, &u16::from(key.protocol.number()).to_ne_bytes())
                .attr(SVC_ATTR_ADDR, &padded(key.at))
                .u16_be(SVC_ATTR_PORT, key.at.port());
            let Some(Scheduler { name, flags }) = scheduler else { return request };
            request
                .text(SVC_ATTR_SCHED_NAME, name)
                // The attribute holds the flags, then a mask of the flags to change. The mask is
                // all ones.
                .attr(SVC_ATTR_FLAGS, &[flags.to_ne_bytes(), [0xff; 4]].concat())
                // The timeout and the netmask matter only for persistent services, but the kernel
                // always requires them.
                .u32(SVC_ATTR_TIMEOUT, 0)
                .u32(SVC_ATTR_NETMASK, if key.at.is_ipv4() { u32::MAX } else { 128 })
        })
    }

    /// Builds a request about a real server. Creating or changing one needs its weight.
    pub(super) fn server(
        self,
        command: Command,
        key: Virtual,
        at: SocketAddr,
        weight: Option<u32>,
    ) -> Request {
        self.service(command, key, None).nest(CMD_ATTR_DEST, &[], |request| {
            let request = request
                .attr(DEST_ATTR_ADDR_FAMILY, &family(at))
                .attr(DEST_ATTR_ADDR, &padded(at))
                .u16_be(DEST_ATTR_PORT, at.port());
            let Some(weight) = weight else { return request };
            request
                .u32(DEST_ATTR_FWD_METHOD, DIRECT_ROUTING)
                .u32(DEST_ATTR_WEIGHT, weight)
                .u32(DEST_ATTR_U_THRESH, 0)
                .u32(DEST_ATTR_L_THRESH, 0)
        })
    }

    pub(super) fn set_timeouts(self, seconds: Timeouts) -> Request {
        let all = CMD_ATTR_TIMEOUTS.into_iter().zip(seconds);
        all.fold(self.request(Command::SetConfig), |request, (kind, value)| {
            request.u32(kind, value)
        })
    }
}

fn family(at: SocketAddr) -> [u8; 2] {
    u16::from(netlink::family(at.ip())).to_ne_bytes()
}

/// Encodes an address as `union nf_inet_addr`.
fn padded(at: SocketAddr) -> Vec<u8> {
    let mut bytes = netlink::octets(at.ip());
    bytes.resize(16, 0);
    bytes
}

fn find(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    attrs(bytes).find(|(kind, _)| *kind == wanted).map(|(_, value)| value)
}

/// Parses a socket address from the given attributes for family, address and port.
fn socket_addr(nest: &[u8], [family, address, port]: [u16; 3]) -> Option<SocketAddr> {
    let len = match i32::from(u16_at(find(nest, family)?, 0)?) {
        libc::AF_INET => 4,
        libc::AF_INET6 => 16,
        _ => return None,
    };
    let address: IpAddr = netlink::address_of(find(nest, address)?.get(..len)?)?;
    Some(SocketAddr::new(address, u16::from_be(u16_at(find(nest, port)?, 0)?)))
}

/// Parses a virtual service. Returns `None` if it is malformed, and for firewall-mark and SCTP
/// services, which our packets never match.
pub(super) fn parse_service(body: &[u8]) -> Option<(Virtual, Scheduler)> {
    let nest = find(body.get(HEADER..)?, CMD_ATTR_SERVICE)?;
    let number = u16_at(find(nest, SVC_ATTR_PROTOCOL)?, 0)?;
    let mut protocols = [Protocol::Tcp, Protocol::Udp].into_iter();
    let protocol = protocols.find(|protocol| u16::from(protocol.number()) == number)?;
    let at = socket_addr(nest, [SVC_ATTR_AF, SVC_ATTR_ADDR, SVC_ATTR_PORT])?;
    let name = text_of(find(nest, SVC_ATTR_SCHED_NAME)?);
    let flags = u32_at(find(nest, SVC_ATTR_FLAGS)?, 0)? & !SVC_F_HASHED;
    Some((Virtual { protocol, at }, Scheduler { name, flags }))
}

pub(super) fn parse_server(body: &[u8]) -> Option<HeldServer> {
    let nest = find(body.get(HEADER..)?, CMD_ATTR_DEST)?;
    let number = |kind: u16| u32_at(find(nest, kind)?, 0);
    let thresholds = [number(DEST_ATTR_U_THRESH)?, number(DEST_ATTR_L_THRESH)?];
    Some(HeldServer {
        at: socket_addr(nest, [DEST_ATTR_ADDR_FAMILY, DEST_ATTR_ADDR, DEST_ATTR_PORT])?,
        weight: number(DEST_ATTR_WEIGHT)?,
        plain: number(DEST_ATTR_FWD_METHOD)? == DIRECT_ROUTING && thresholds == [0, 0],
    })
}

pub(super) fn parse_timeouts(body: &[u8]) -> Option<Timeouts> {
    let [tcp, fin, udp] = CMD_ATTR_TIMEOUTS.map(|kind| u32_at(find(body.get(HEADER..)?, kind)?, 0));
    Some([tcp?, fin?, udp?])
}

#[cfg(test)]
mod tests;

//! Reads, changes, deletes and adds entries of the kernel's connection tracking, over nfnetlink.
//!
//! The formats are in `include/uapi/linux/netfilter/nfnetlink_conntrack.h`.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use mesh_dataplane::Family;
use mesh_ebpf_core::wire::PROTOCOL_SCTP;

use crate::{
    error::OpError,
    netlink::{self, Request, Socket, address_of, attrs, ignore_missing, octets, u16_at, u32_at},
};

const NEW: u16 = 1 << 8;
const GET: u16 = 1 << 8 | 1;
const DELETE: u16 = 1 << 8 | 2;

const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_PROTOINFO: u16 = 4;
const CTA_TIMEOUT: u16 = 7;
const CTA_ID: u16 = 12;
const CTA_ZONE: u16 = 18;
const CTA_FILTER: u16 = 25;
const CTA_FILTER_ORIG_FLAGS: u16 = 1;
const FILTER_BY_SOURCE: u32 = 1;

const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
/// The attributes of the source address and the destination address.
const CTA_IP_V4: [u16; 2] = [1, 2];
const CTA_IP_V6: [u16; 2] = [3, 4];
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;

const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;
/// The flags of the original direction and of the replies, each with a mask.
const CTA_PROTOINFO_TCP_FLAGS: [u16; 2] = [4, 5];
const IP_CT_TCP_FLAG_BE_LIBERAL: u8 = 0x08;
/// Values of `enum tcp_conntrack`.
const TCP_SYN_RECV: u8 = 2;
pub(crate) const TCP_ESTABLISHED: u8 = 3;
const TCP_CLOSE_WAIT: u8 = 5;
const TCP_LAST_ACK: u8 = 6;

const IPS_SEEN_REPLY: u32 = 1 << 1;

/// One direction of a connection. A protocol without ports has the ports 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tuple {
    pub(crate) protocol: u8,
    pub(crate) source: SocketAddr,
    pub(crate) destination: SocketAddr,
}

impl Tuple {
    fn reversed(&self) -> Self {
        Self { protocol: self.protocol, source: self.destination, destination: self.source }
    }

    fn write(&self, request: Request) -> Request {
        let Self { protocol, source, destination } = *self;
        let [from, to] = if source.is_ipv4() { CTA_IP_V4 } else { CTA_IP_V6 };
        let addresses =
            |ip: Request| ip.attr(from, &octets(source.ip())).attr(to, &octets(destination.ip()));
        let ports = |transport: Request| {
            transport
                .attr(CTA_PROTO_NUM, &[protocol])
                .u16_be(CTA_PROTO_SRC_PORT, source.port())
                .u16_be(CTA_PROTO_DST_PORT, destination.port())
        };
        request.nest(CTA_TUPLE_IP, &[], addresses).nest(CTA_TUPLE_PROTO, &[], ports)
    }
}

/// A tracked connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Connection {
    /// The first packet, before any translation.
    pub(crate) original: Tuple,
    /// The replies, as they arrive.
    pub(crate) reply: Tuple,
    pub(crate) is_answered: bool,
    pub(crate) tcp_state: Option<u8>,
    /// See [`Conntrack::ignore_window`].
    pub(crate) ignores_window: bool,
}

impl Connection {
    /// Whether it is an SCTP association, or a TCP connection on which an end may still send.
    pub(crate) fn is_open(&self) -> bool {
        let is_open_tcp = matches!(self.tcp_state, Some(TCP_SYN_RECV..=TCP_CLOSE_WAIT));
        self.is_answered && (is_open_tcp || self.original.protocol == PROTOCOL_SCTP)
    }

    /// Whether it is a TCP connection past its handshake, whose segments must fit a window.
    pub(crate) fn checks_window(&self) -> bool {
        matches!(self.tcp_state, Some(TCP_ESTABLISHED..=TCP_LAST_ACK)) && !self.ignores_window
    }

    pub(crate) fn has_source_nat(&self) -> bool {
        self.original.source != self.reply.destination
    }

    pub(crate) fn has_nat(&self) -> bool {
        self.has_source_nat() || self.original.destination != self.reply.source
    }
}

/// A listed connection, with the attributes by which the kernel finds exactly this one again.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) connection: Connection,
    tuple: Vec<u8>,
    id: u32,
    zone: Option<u16>,
}

impl Entry {
    /// Begins a request about this entry. Without a tuple, a deletion would empty the whole table.
    fn request(&self, kind: u16) -> Request {
        let request = request(kind, self.connection.original.source.ip());
        let request = request.nest(CTA_TUPLE_ORIG, &self.tuple, |tuple| tuple);

        match self.zone {
            Some(zone) => request.attr(CTA_ZONE, &zone.to_ne_bytes()),
            None => request,
        }
    }
}

/// The entries that the kernel lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
    All(Family),
    /// Those that this address opened. Some kernels invert this filter for IPv6.
    From(Ipv4Addr),
}

/// The table of the namespace in which it was opened.
#[derive(Debug)]
pub(crate) struct Conntrack(Socket);

impl Conntrack {
    pub(crate) fn open() -> io::Result<Self> {
        Socket::open(libc::NETLINK_NETFILTER).map(Self)
    }

    /// Lists the wanted entries. The others take no memory, however many there are.
    pub(crate) fn list(
        &mut self,
        scope: Scope,
        is_wanted: impl Fn(&Connection) -> bool,
    ) -> Result<Vec<Entry>, OpError> {
        let query = match scope {
            Scope::All(family) => request(GET, family.unspecified()),
            Scope::From(source) => request(GET, source.into())
                .nest(CTA_TUPLE_ORIG, &[], |tuple| {
                    tuple.nest(CTA_TUPLE_IP, &[], |ip| ip.attr(CTA_IP_V4[0], &source.octets()))
                })
                .nest(CTA_FILTER, &[], |by| by.u32(CTA_FILTER_ORIG_FLAGS, FILTER_BY_SOURCE)),
        };

        let mut entries = Vec::new();
        self.0.dump_each(query, |body| {
            entries.extend(parse_entry(body).filter(|entry| is_wanted(&entry.connection)));
        })?;
        Ok(entries)
    }

    /// Lists the kernel's id of each entry.
    pub(crate) fn ids(&mut self, family: Family) -> Result<Vec<u32>, OpError> {
        let id_of = |body: &[u8]| u32_at(attribute(body.get(4..)?, CTA_ID)?, 0);

        let mut ids = Vec::new();
        self.0.dump_each(request(GET, family.unspecified()), |body| ids.extend(id_of(body)))?;
        Ok(ids)
    }

    /// Looks up the connection that a packet belongs to, in either direction.
    pub(crate) fn find(&mut self, packet: &Tuple) -> Result<Option<Connection>, OpError> {
        let query = request(GET, packet.source.ip())
            .nest(CTA_TUPLE_REPLY, &[], |tuple| packet.write(tuple));

        match self.0.get(query) {
            Ok(reply) => Ok(reply.and_then(|reply| Some(parse_entry(&reply.body)?.connection))),
            Err(error) if error.is(libc::ENOENT) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Deletes an entry. Its id protects a later connection with the same addresses and ports.
    pub(crate) fn delete(&mut self, entry: &Entry) -> Result<(), OpError> {
        let deletion = entry.request(DELETE).u32(CTA_ID, entry.id);
        ignore_missing(self.0.change(deletion))
    }

    /// Lets a TCP connection's segments pass even if they are outside the window that the kernel
    /// has seen. The ends still check that themselves.
    pub(crate) fn ignore_window(&mut self, entry: &Entry) -> Result<(), OpError> {
        let [original, reply] = CTA_PROTOINFO_TCP_FLAGS;
        let liberal = [IP_CT_TCP_FLAG_BE_LIBERAL; 2];
        let flags = |tcp: Request| tcp.attr(original, &liberal).attr(reply, &liberal);

        let change = entry
            .request(NEW)
            .nest(CTA_PROTOINFO, &[], |info| info.nest(CTA_PROTOINFO_TCP, &[], flags));
        ignore_missing(self.0.change(change))
    }

    /// Replaces a masqueraded entry by one that its peer seems to have opened. For so many seconds
    /// the kernel then chooses another source port, unless the sender's next packet was faster.
    pub(crate) fn occupy(&mut self, entry: &Entry, seconds: u32) -> Result<(), OpError> {
        let inbound = entry.connection.reply;
        let flags = (libc::NLM_F_CREATE | libc::NLM_F_EXCL) as u16;
        let family = netlink::family(inbound.source.ip());
        let mut creation = Request::new(NEW, flags, &[family, 0, 0, 0])
            .nest(CTA_TUPLE_ORIG, &[], |tuple| inbound.write(tuple))
            .nest(CTA_TUPLE_REPLY, &[], |tuple| inbound.reversed().write(tuple))
            .u32_be(CTA_TIMEOUT, seconds);
        if let Some(zone) = entry.zone {
            creation = creation.attr(CTA_ZONE, &zone.to_ne_bytes());
        }

        self.delete(entry)?;
        match self.0.change(creation) {
            Err(error) if !error.is(libc::EEXIST) => Err(error.into()),
            _ => Ok(()),
        }
    }
}

/// Begins a request for the family of `address`.
fn request(kind: u16, address: IpAddr) -> Request {
    Request::new(kind, 0, &[netlink::family(address), 0, 0, 0])
}

pub(crate) fn attribute(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    attrs(bytes).find(|(kind, _)| *kind == wanted).map(|(_, payload)| payload)
}

fn parse_entry(body: &[u8]) -> Option<Entry> {
    let all = body.get(4..)?;
    let tuple = attribute(all, CTA_TUPLE_ORIG)?;
    let status = u32::from_be(u32_at(attribute(all, CTA_STATUS)?, 0)?);
    let is_liberal =
        |side| tcp_byte(all, side).is_some_and(|flags| flags & IP_CT_TCP_FLAG_BE_LIBERAL != 0);

    Some(Entry {
        connection: Connection {
            original: parse_tuple(tuple)?,
            reply: parse_tuple(attribute(all, CTA_TUPLE_REPLY)?)?,
            is_answered: status & IPS_SEEN_REPLY != 0,
            tcp_state: tcp_byte(all, CTA_PROTOINFO_TCP_STATE),
            ignores_window: CTA_PROTOINFO_TCP_FLAGS.into_iter().all(is_liberal),
        },
        tuple: tuple.to_vec(),
        id: u32_at(attribute(all, CTA_ID)?, 0)?,
        zone: attribute(all, CTA_ZONE).and_then(|zone| u16_at(zone, 0)),
    })
}

/// The first byte of one of the TCP attributes.
fn tcp_byte(all: &[u8], wanted: u16) -> Option<u8> {
    let tcp = attribute(attribute(all, CTA_PROTOINFO)?, CTA_PROTOINFO_TCP)?;
    attribute(tcp, wanted)?.first().copied()
}

fn parse_tuple(tuple: &[u8]) -> Option<Tuple> {
    let ip = attribute(tuple, CTA_TUPLE_IP)?;
    let transport = attribute(tuple, CTA_TUPLE_PROTO)?;
    let [from, to] = if attribute(ip, CTA_IP_V4[0]).is_some() { CTA_IP_V4 } else { CTA_IP_V6 };
    let end = |address: u16, port: u16| {
        let port = attribute(transport, port).and_then(|port| u16_at(port, 0));
        Some(SocketAddr::new(address_of(attribute(ip, address)?)?, port.map_or(0, u16::from_be)))
    };

    Some(Tuple {
        protocol: *attribute(transport, CTA_PROTO_NUM)?.first()?,
        source: end(from, CTA_PROTO_SRC_PORT)?,
        destination: end(to, CTA_PROTO_DST_PORT)?,
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use super::*;
    use crate::netns::{self, Netns};

    /// Needs root, like the tests in `tests/kernel`.
    #[test]
    fn the_kernel_filters_and_only_the_listed_entry_is_deleted() {
        let work = || {
            Netns::current()?.set_loopback_up()?;
            let rules = "table ip own { chain c { type filter hook output priority raw; \
                         udp dport 10 ct zone set 7; ct state new accept; }; }";
            crate::nft::run(rules).unwrap();

            let source = Ipv4Addr::new(127, 0, 0, 2);
            for from in [source, Ipv4Addr::LOCALHOST] {
                for port in [9, 10] {
                    UdpSocket::bind((from, 0))?.send_to(b"?", (Ipv4Addr::LOCALHOST, port))?;
                }
            }

            let mut table = Conntrack::open()?;
            let listed = table.list(Scope::From(source), |_| true).unwrap();
            assert_eq!(listed.len(), 2, "{listed:?}");
            for entry in &listed {
                let reply = &entry.connection.reply;
                assert_eq!(table.find(reply).unwrap().is_some(), entry.zone.is_none());
                table.delete(entry).unwrap();
                table.delete(entry).unwrap();
                assert!(table.find(reply).unwrap().is_none());
            }

            assert_eq!(table.list(Scope::All(Family::V4), |_| true).unwrap().len(), 2);
            Ok(())
        };
        netns::scratch(work).unwrap();
    }

    #[test]
    fn the_listing_shows_whose_window_is_ignored() {
        let work = || {
            Netns::current()?.set_loopback_up()?;
            let rules = "table ip own { chain c { type filter hook output priority raw; \
                         ct zone set 7; ct state new accept; }; }";
            crate::nft::run(rules).unwrap();

            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
            let address = listener.local_addr()?;
            let _connections = [TcpStream::connect(address)?, TcpStream::connect(address)?];

            let mut table = Conntrack::open()?;
            for left in [2, 1] {
                let listed = table.list(Scope::All(Family::V4), Connection::checks_window).unwrap();
                assert_eq!(listed.len(), left, "{listed:?}");
                table.ignore_window(&listed[0]).unwrap();
            }
            Ok(())
        };
        netns::scratch(work).unwrap();
    }
}

//! Receives the ICMP errors "too big" that the programs leave to the host for lack of a flow.

use std::{
    io,
    net::{IpAddr, UdpSocket},
};

use mesh_dataplane::Family;
use mesh_net_types::floating::Ends;

use crate::{Echo, codec, probing::set};

const UNREACHABLE: u8 = 3;
const FRAGMENTATION_NEEDED: u8 = 4;
const TOO_BIG6: u8 = 2;
const ICMP_HEADER: usize = 8;
const IPV6_HEADER: usize = 40;
/// `ICMP_FILTER` of raw(7), and `ICMPV6_FILTER`. Each set bit blocks a type.
const FILTER: i32 = 1;

/// Opens a non-blocking raw socket for these errors.
///
/// # Errors
/// Fails if the kernel lacks the family, or permission is denied.
pub fn socket(family: Family) -> io::Result<UdpSocket> {
    let socket = Echo::new(family.unspecified(), 0).open()?;
    socket.set_nonblocking(true)?;

    match family {
        Family::V4 => set(&socket, libc::SOL_RAW, FILTER, &!(1_u32 << UNREACHABLE))?,
        Family::V6 => {
            let mut blocked = [u32::MAX; 8];
            blocked[0] = !(1_u32 << TOO_BIG6);
            set(&socket, libc::IPPROTO_ICMPV6, FILTER, &blocked)?;
        }
    }
    Ok(socket)
}

/// The connection whose reply a packet from that socket quotes.
#[must_use]
pub fn quoted(family: Family, packet: &[u8]) -> Option<Ends> {
    match family {
        Family::V4 => {
            let error = ipv4_payload(packet)?;
            if !error.starts_with(&[UNREACHABLE, FRAGMENTATION_NEEDED]) {
                return None;
            }

            let reply = error.get(ICMP_HEADER..)?;
            let called = bytes::<4>(reply, 12)?;
            let client = bytes::<4>(reply, 16)?;
            ends(client.into(), called.into(), *reply.get(9)?, ipv4_payload(reply)?)
        }
        Family::V6 if packet.starts_with(&[TOO_BIG6]) => {
            let reply = packet.get(ICMP_HEADER..)?;
            let called = bytes::<16>(reply, 8)?;
            let client = bytes::<16>(reply, 24)?;
            ends(client.into(), called.into(), *reply.get(6)?, reply.get(IPV6_HEADER..)?)
        }
        Family::V6 => None,
    }
}

fn ends(client: IpAddr, called: IpAddr, protocol: u8, reply: &[u8]) -> Option<Ends> {
    let called_port = u16::from_be_bytes(bytes(reply, 0)?);
    let client_port = u16::from_be_bytes(bytes(reply, 2)?);
    Some(Ends((client, client_port), (called, called_port), codec::protocol_of(protocol)?))
}

fn ipv4_payload(packet: &[u8]) -> Option<&[u8]> {
    packet.get(usize::from(packet.first()? & 0xf) * 4..)
}

fn bytes<const N: usize>(packet: &[u8], at: usize) -> Option<[u8; N]> {
    packet.get(at..)?.first_chunk().copied()
}

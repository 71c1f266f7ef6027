//! Tests against messages that are built from the numbers in the kernel's headers, so that the
//! expected bytes do not depend on `netlink-packet-route`.

mod replies;
mod requests;

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use mesh_net_types::mac::Mac;

use crate::netlink::fake::attr;

const MAC: Mac = Mac([2, 0, 0, 0, 0, 9]);
const INET: u8 = 2;
const INET6: u8 = 10;

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn net(text: &str) -> IpNetwork {
    text.parse().unwrap()
}

fn words(values: &[u32]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_ne_bytes()).collect()
}

fn number(kind: u16, value: u32) -> Vec<u8> {
    attr(kind, &value.to_ne_bytes())
}

fn text(kind: u16, value: &str) -> Vec<u8> {
    attr(kind, format!("{value}\0").as_bytes())
}

fn nest(kind: u16, parts: &[Vec<u8>]) -> Vec<u8> {
    attr(kind, &parts.concat())
}

/// `struct ifinfomsg`.
fn ifinfo(index: u32, flags: u32, change: u32) -> Vec<u8> {
    words(&[0, index, flags, change])
}

/// `struct ifaddrmsg`.
fn ifaddr(family: u8, prefix: u8, scope: u8, index: u32) -> Vec<u8> {
    [vec![family, prefix, 0, scope], words(&[index])].concat()
}

/// `struct rtmsg` or `struct fib_rule_hdr`, without flags.
fn rtmsg(fields: [u8; 8]) -> Vec<u8> {
    [fields.to_vec(), vec![0; 4]].concat()
}

/// `struct ndmsg`.
fn ndmsg(family: u8, index: u32, state: u16) -> Vec<u8> {
    [vec![family, 0, 0, 0], words(&[index]), state.to_ne_bytes().to_vec(), vec![0; 2]].concat()
}

/// `struct tcmsg`.
fn tcmsg(index: u32, handle: u32, parent: u32, info: u32) -> Vec<u8> {
    words(&[0, index, handle, parent, info])
}

/// The `tcm_info` of our filters.
fn our_info() -> u32 {
    0x6d65_0000 | u32::from(3_u16.to_be())
}

/// Our rule from 10.0.0.2 to 10.1.0.0/16.
fn our_rule() -> Vec<u8> {
    let header = rtmsg([INET, 16, 32, 0, 0, 0, 0, 1]);
    let (to, from) = (attr(1, &[10, 1, 0, 0]), attr(2, &[10, 0, 0, 2]));
    [header, to, from, number(6, 32_765), number(15, 28_005), attr(21, &[109])].concat()
}

//! The addresses of a test cluster in either family.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use mesh_net_types::ipv6;
use nix::sys::socket::AddressFamily;

use crate::{
    cluster::{CLIENT, VIP, vtep},
    node::endpoint,
};

pub(crate) const VIP6: Ipv6Addr = on_overlay(200);
pub(crate) const CLIENT6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xc, 0, 0, 0, 0, 7);

/// An address in the overlay network's IPv6 subnet.
pub(crate) const fn on_overlay(host: u16) -> Ipv6Addr {
    Ipv6Addr::new(0xfd00, 0xa, 0, 0, 0, 0, 0, host)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Family {
    V4,
    V6,
}

impl Family {
    pub(crate) const BOTH: [Self; 2] = [Self::V4, Self::V6];

    pub(crate) fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    fn choose(self, v4: Ipv4Addr, v6: Ipv6Addr) -> IpAddr {
        match self {
            Self::V4 => v4.into(),
            Self::V6 => v6.into(),
        }
    }

    /// A task's address on the overlay network.
    pub(crate) fn task(self, id: u8) -> IpAddr {
        self.choose(Ipv4Addr::new(10, 0, 0, id), on_overlay(id.into()))
    }

    /// The address of a backend's `gw0`.
    pub(crate) fn gw0(self, id: u8) -> IpAddr {
        let derived = ipv6::gateway_address(endpoint(100 + u64::from(id)));
        self.choose(Ipv4Addr::new(10, 255, 0, id), derived)
    }

    pub(crate) fn vip(self) -> IpAddr {
        self.choose(VIP, VIP6)
    }

    /// A node's address on its uplink.
    pub(crate) fn node(self, number: u64) -> IpAddr {
        self.choose(vtep(number), Ipv6Addr::new(0xfd00, 1, 0, 0, 0, 0, 0, number as u16))
    }

    /// The address of the client behind the router.
    pub(crate) fn client(self) -> IpAddr {
        self.choose(CLIENT, CLIENT6)
    }

    pub(crate) fn localhost(self) -> IpAddr {
        self.choose(Ipv4Addr::LOCALHOST, Ipv6Addr::LOCALHOST)
    }

    pub(crate) fn unspecified(self) -> IpAddr {
        self.choose(Ipv4Addr::UNSPECIFIED, Ipv6Addr::UNSPECIFIED)
    }

    /// The length of an IP header without options or extension headers.
    pub(crate) fn header_len(self) -> usize {
        if self == Self::V4 { 20 } else { 40 }
    }

    pub(crate) fn ethertype(self) -> u16 {
        if self == Self::V4 { 0x0800 } else { 0x86dd }
    }

    /// The domain of this family's sockets.
    pub(crate) fn domain(self) -> AddressFamily {
        if self == Self::V4 { AddressFamily::Inet } else { AddressFamily::Inet6 }
    }

    /// The option of `ip` that selects this family.
    pub(crate) fn option(self) -> &'static str {
        if self == Self::V4 { "-4" } else { "-6" }
    }
}

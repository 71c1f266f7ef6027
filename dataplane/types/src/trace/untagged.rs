//! The wire form of the addresses in a trace's messages. The last release reads no other.
//!
//! In binary formats, serde tags an `IpAddr` with its family. This module omits the tag, and tells
//! the families apart by the number of octets. Text formats have no tag, so they use serde's normal
//! form.

use std::net::{IpAddr, SocketAddr};

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{DeserializeOwned, Error as _},
};

/// A value that consists of IP or socket addresses, and can be serialized without tags for their
/// family.
pub(super) trait Untagged: Copy + Serialize + DeserializeOwned {
    /// The same value with octets in place of each address.
    type Wire: Serialize + DeserializeOwned;

    fn to_wire(self) -> Self::Wire;

    /// Returns `None` if an address has neither 4 nor 16 octets.
    fn from_wire(wire: Self::Wire) -> Option<Self>;
}

pub(super) fn serialize<T: Untagged, S: Serializer>(value: &T, to: S) -> Result<S::Ok, S::Error> {
    if to.is_human_readable() { value.serialize(to) } else { value.to_wire().serialize(to) }
}

pub(super) fn deserialize<'de, T: Untagged, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    if from.is_human_readable() {
        return Deserialize::deserialize(from);
    }
    let wire: T::Wire = Deserialize::deserialize(from)?;
    T::from_wire(wire).ok_or_else(|| D::Error::custom("an address has neither 4 nor 16 octets"))
}

impl Untagged for IpAddr {
    type Wire = Vec<u8>;

    fn to_wire(self) -> Self::Wire {
        match self {
            Self::V4(address) => address.octets().to_vec(),
            Self::V6(address) => address.octets().to_vec(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Option<Self> {
        let v4 = <[u8; 4]>::try_from(wire.as_slice()).map(Self::from);
        v4.or_else(|_| <[u8; 16]>::try_from(wire.as_slice()).map(Self::from)).ok()
    }
}

impl Untagged for SocketAddr {
    type Wire = (Vec<u8>, u16);

    fn to_wire(self) -> Self::Wire {
        (self.ip().to_wire(), self.port())
    }

    fn from_wire((address, port): Self::Wire) -> Option<Self> {
        Some(Self::new(IpAddr::from_wire(address)?, port))
    }
}

impl<T: Untagged> Untagged for Option<T> {
    type Wire = Option<T::Wire>;

    fn to_wire(self) -> Self::Wire {
        self.map(T::to_wire)
    }

    fn from_wire(wire: Self::Wire) -> Option<Self> {
        wire.map_or(Some(None), |wire| T::from_wire(wire).map(Some))
    }
}

impl<T: Untagged> Untagged for [(T, T); 2] {
    type Wire = [(T::Wire, T::Wire); 2];

    fn to_wire(self) -> Self::Wire {
        self.map(|(a, b)| (a.to_wire(), b.to_wire()))
    }

    fn from_wire([(a, b), (c, d)]: Self::Wire) -> Option<Self> {
        Some([(T::from_wire(a)?, T::from_wire(b)?), (T::from_wire(c)?, T::from_wire(d)?)])
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddrV4};

    use super::*;
    use crate::trace::{Filter, Transport};

    fn filter(end: &str) -> Filter {
        let end: SocketAddr = end.parse().unwrap();
        Filter { transport: Transport::Tcp, flows: [(end, end); 2], arp: Some(end.ip()) }
    }

    #[test]
    fn ipv4_has_its_released_form() {
        #[derive(Serialize)]
        struct Released {
            transport: Transport,
            flows: [(SocketAddrV4, SocketAddrV4); 2],
            arp: Option<Ipv4Addr>,
        }
        let end: SocketAddrV4 = "192.0.2.1:8080".parse().unwrap();
        let released =
            Released { transport: Transport::Tcp, flows: [(end, end); 2], arp: Some(*end.ip()) };
        assert_eq!(
            rmp_serde::to_vec_named(&filter("192.0.2.1:8080")).unwrap(),
            rmp_serde::to_vec_named(&released).unwrap()
        );
    }

    #[test]
    fn both_families_round_trip() {
        let (v4, v6) = (filter("192.0.2.1:8080"), filter("[2001:db8::1]:8080"));
        for sent in [v4, v6, Filter { arp: None, ..v6 }] {
            let bytes = rmp_serde::to_vec_named(&sent).unwrap();
            assert_eq!(rmp_serde::from_slice::<Filter>(&bytes).unwrap(), sent);
        }
        assert_eq!(IpAddr::from_wire(vec![1; 5]), None);
    }
}

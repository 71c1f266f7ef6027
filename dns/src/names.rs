//! The addresses of a name, encoded as answer records in advance.

use std::net::IpAddr;

use crate::{
    inline::Bytes,
    wire::{CLASS_IN, TYPE_A, TYPE_AAAA},
};

/// The length of an A record whose name is a compression pointer to the question (RFC 1035 section
/// 4.1.4).
pub(crate) const A_LEN: usize = 16;
/// The length of an AAAA record whose name is a compression pointer to the question.
pub(crate) const AAAA_LEN: usize = 28;
/// The maximum number of addresses in one answer. It also limits how many addresses of each family
/// are stored for a name. No client needs more.
pub(crate) const MAX_ADDRESSES: usize = 2048;

/// The addresses of a name, as records in wire format. Each record's name is a compression pointer
/// to the question.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Records<'a> {
    /// A records.
    pub(crate) a: &'a [u8],
    /// AAAA records.
    pub(crate) aaaa: &'a [u8],
}

impl Records<'_> {
    /// Fills in the A records or the AAAA records from `other`, if `self` has none of that type.
    pub(crate) fn or(self, other: Self) -> Self {
        Self {
            a: if self.a.is_empty() { other.a } else { self.a },
            aaaa: if self.aaaa.is_empty() { other.aaaa } else { self.aaaa },
        }
    }

    /// The addresses, IPv4 first.
    pub(crate) fn addresses(self) -> impl Iterator<Item = IpAddr> {
        let v4 = self.a.as_chunks::<A_LEN>().0.iter();
        let v6 = self.aaaa.as_chunks::<AAAA_LEN>().0.iter();
        let v4 = v4.filter_map(|record| record.last_chunk::<4>().map(|a| IpAddr::from(*a)));
        v4.chain(v6.filter_map(|record| record.last_chunk::<16>().map(|a| IpAddr::from(*a))))
    }
}

/// The owned form of [`Records`].
#[derive(Debug, Clone)]
pub(crate) struct Addresses {
    /// The A records, and then the AAAA records.
    records: Bytes,
    aaaa_at: usize,
}

impl Addresses {
    /// Encodes each address once, in ascending order.
    pub(crate) fn new(mut addresses: Vec<IpAddr>, ttl: u32) -> Self {
        addresses.sort_unstable();
        addresses.dedup();

        let mut a = Vec::new();
        let mut aaaa = Vec::new();
        for address in addresses {
            match address {
                IpAddr::V4(address) if a.len() < MAX_ADDRESSES * A_LEN => {
                    encode(&mut a, TYPE_A, ttl, &address.octets());
                }
                IpAddr::V6(address) if aaaa.len() < MAX_ADDRESSES * AAAA_LEN => {
                    encode(&mut aaaa, TYPE_AAAA, ttl, &address.octets());
                }
                IpAddr::V4(_) | IpAddr::V6(_) => {}
            }
        }
        Self { aaaa_at: a.len(), records: Bytes::new(&[a, aaaa].concat()) }
    }

    pub(crate) fn records(&self) -> Records<'_> {
        let (a, aaaa) = self.records.split_at(self.aaaa_at);
        Records { a, aaaa }
    }
}

fn encode(records: &mut Vec<u8>, kind: u16, ttl: u32, data: &[u8]) {
    // A compression pointer to the question's name, which directly follows the header.
    records.extend([0xc0, 12]);
    records.extend(kind.to_be_bytes());
    records.extend(CLASS_IN.to_be_bytes());
    records.extend(ttl.to_be_bytes());
    records.extend([0, data.len() as u8]);
    records.extend(data);
}

//! Typed identifiers, so that ids of different kinds cannot be mixed up.

use core::{fmt, ops::Range, str::FromStr};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use thiserror::Error;

/// Why a text is not an id.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum IdParseError {
    /// The text is not 25 characters of `[0-9a-z]` that encode at most 128 bits.
    #[error("`{0}` is not an id: expected 25 characters of 0-9 and a-z")]
    Malformed(String),
    /// The number is out of range.
    #[error("{what} {value} is out of range {min}..={max}")]
    OutOfRange {
        /// The name of the id's kind.
        what: &'static str,
        /// The value that was given.
        value: u64,
        /// The smallest value allowed.
        min: u64,
        /// The largest value allowed.
        max: u64,
    },
}

const BASE36: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";
/// 36^25 > 2^128 > 36^24, so every 128-bit id has exactly 25 digits when padded, as in Swarm.
const ID_LEN: usize = 25;

/// So many digits fit into 64 bits. Managers send millions of ids, and arithmetic on 128 bits for
/// each digit would be several times slower.
const GROUP_LEN: usize = 12;
const GROUP: u128 = 36_u128.pow(GROUP_LEN as u32);

fn encode_base36(mut value: u128) -> [u8; ID_LEN] {
    let mut out = [b'0'; ID_LEN];
    for digits in out.rchunks_mut(GROUP_LEN) {
        let mut group = (value % GROUP) as u64;
        value /= GROUP;
        for digit in digits.iter_mut().rev() {
            *digit = BASE36[(group % 36) as usize];
            group /= 36;
        }
    }
    out
}

fn decode_base36(text: &str) -> Option<u128> {
    if text.len() != ID_LEN {
        return None;
    }
    let mut value = 0_u128;
    for digits in text.as_bytes().rchunks(GROUP_LEN).rev() {
        let mut group = 0_u64;
        for byte in digits {
            let digit = match byte {
                b'0'..=b'9' => byte - b'0',
                b'a'..=b'z' => byte - b'a' + 10,
                _ => return None,
            };
            group = group * 36 + u64::from(digit);
        }
        value = value.checked_mul(GROUP)?.checked_add(group.into())?;
    }
    Some(value)
}

macro_rules! long_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        ///
        /// 128 random bits, written as 25 characters of base 36 (the form of Swarm's ids).
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(u128);

        impl $name {
            /// Creates an id from the caller's random bits. Core crates draw no randomness.
            #[must_use]
            pub const fn from_bits(bits: u128) -> Self {
                Self(bits)
            }

            /// The id's 128 bits.
            #[must_use]
            pub const fn bits(self) -> u128 {
                self.0
            }

            /// The first 12 characters, which is how the CLI's listings show an id.
            #[must_use]
            pub fn short(self) -> String {
                self.to_string()[..12].to_owned()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                let digits = encode_base36(self.0);
                // The alphabet is ASCII, so this cannot fail.
                f.pad(core::str::from_utf8(&digits).unwrap_or_default())
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self)
            }
        }

        impl FromStr for $name {
            type Err = IdParseError;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                decode_base36(text)
                    .map(Self)
                    .ok_or_else(|| IdParseError::Malformed(text.to_owned()))
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                struct Visitor;
                impl de::Visitor<'_> for Visitor {
                    type Value = $name;
                    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                        f.write_str("an id of 25 base-36 characters")
                    }
                    fn visit_str<E: de::Error>(self, text: &str) -> Result<$name, E> {
                        text.parse().map_err(E::custom)
                    }
                }
                deserializer.deserialize_str(Visitor)
            }
        }
    };
}

long_id!(
    /// A cluster.
    ClusterId
);
long_id!(
    /// A node: one membership of a machine in the cluster, as operators refer to it. A machine that
    /// leaves and joins again gets a new id.
    NodeId
);
long_id!(
    /// A user of the remote API. A user that is removed and created again gets a new id.
    UserId
);
long_id!(
    /// A join token that expires.
    TokenId
);
long_id!(
    /// A lock on volumes.
    LockId
);
long_id!(
    /// A network.
    NetworkId
);
long_id!(
    /// A service.
    ServiceId
);
long_id!(
    /// A task: one run of one replica of a service. A restart is a new task.
    TaskId
);

impl TaskId {
    /// The id of the task's container. It has 64 hexadecimal digits as in Docker: the task's 128
    /// bits, twice.
    #[must_use]
    pub fn container_id(self) -> String {
        format!("{0:032x}{0:032x}", self.0)
    }

    /// The default host name of the task's container: the first 12 digits of the container's id, as
    /// in Docker.
    #[must_use]
    pub fn hostname(self) -> String {
        self.container_id()[..12].to_owned()
    }
}
long_id!(
    /// A secret or a config.
    SecretId
);

macro_rules! small_id {
    (
        $(#[$doc:meta])* $name:ident, $repr:ty, $what:literal, $min:expr, $max:expr
        $(, also $extra:expr)?
    ) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "u64", into = "u64")]
        pub struct $name($repr);

        impl $name {
            /// The smallest value.
            pub const MIN: Self = Self($min);
            /// The largest value.
            pub const MAX: Self = Self($max);

            /// Creates an id, checking that `value` is in range.
            ///
            /// # Errors
            /// [`IdParseError::OutOfRange`] outside `MIN..=MAX`.
            pub fn new(value: u64) -> Result<Self, IdParseError> {
                let (min, max) = ($min as u64, $max as u64);
                if (min..=max).contains(&value) {
                    Ok(Self(value as $repr))
                } else {
                    Err(IdParseError::OutOfRange { what: $what, value, min, max })
                }
            }

            /// The number itself.
            #[must_use]
            pub const fn get(self) -> $repr {
                self.0
            }

            /// The next id, or `None` at the end of the range. The store allocates ids of this kind
            /// in order and never reuses them.
            #[must_use]
            pub fn next(self) -> Option<Self> {
                (self.0 < $max).then(|| Self(self.0 + 1))
            }
        }

        impl TryFrom<u64> for $name {
            type Error = IdParseError;
            fn try_from(value: u64) -> Result<Self, IdParseError> {
                $(if $extra.contains(&value) {
                    return Ok(Self(value as $repr));
                })?
                Self::new(value)
            }
        }

        impl From<$name> for u64 {
            fn from(id: $name) -> Self {
                Self::from(id.0)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self.0)
            }
        }
    };
}

/// The largest 40-bit id. Ids must fit into the last five bytes of a MAC address, because the first
/// byte encodes the kind of frame.
const MAX_40: u64 = (1 << 40) - 1;
/// The VNIs of networks that exist on one node only. They exceed the 24 bits of a VXLAN header, so
/// no tunnel packet can address such a network.
const LOCAL_VNIS: Range<u64> = 1 << 25..(1 << 25) + (1 << 16);

small_id!(
    /// An endpoint: one interface of one task on one network. The id has 40 bits, is leased by the
    /// store, is unique in the cluster and is never reused. So the MAC derived from it identifies
    /// one network and one node for ever. Zero is not an endpoint: it is reserved for the gateway's
    /// MAC on every node.
    EndpointId,
    u64,
    "endpoint id",
    1,
    MAX_40
);
small_id!(
    /// A node's number: 40 bits, leased by the store and never reused.
    ///
    /// It is the node's raft id and its index in BPF maps. It also forms the low bytes of the
    /// destination MAC in routing mesh replies to this node.
    NodeNumber,
    u64,
    "node number",
    1,
    MAX_40
);
small_id!(
    /// A VXLAN network identifier, 24 bits (RFC 7348 section 5). Values below 4096 are not used,
    /// since other systems use that range for VLAN ids.
    Vni, u32, "VNI", 4096, (1 << 24) - 1, also LOCAL_VNIS
);
small_id!(
    /// An ESP security parameters index (RFC 4303 section 2.1). Values below 256 are reserved.
    Spi,
    u32,
    "SPI",
    256,
    u32::MAX
);
small_id!(
    /// The generation of a key.
    Epoch,
    u64,
    "epoch",
    0,
    u64::MAX
);
small_id!(
    /// A revision of the store: the raft log index of the last entry applied. This single number
    /// measures how up to date a node is.
    Revision,
    u64,
    "revision",
    0,
    u64::MAX
);

impl Vni {
    /// The VNI of a node's local network with this number.
    #[must_use]
    pub const fn local(number: u16) -> Self {
        Self(LOCAL_VNIS.start as u32 + number as u32)
    }

    /// Whether this is the VNI of a local network.
    #[must_use]
    pub const fn is_local(self) -> bool {
        self.0 > Self::MAX.0
    }
}

impl EndpointId {
    /// The first endpoint id that a node leases for its local networks. The cluster's ids count up
    /// from 1 and do not collide in practice: at 1,000 endpoints a second, they would take 17 years
    /// to get here.
    pub const FIRST_LOCAL: Self = Self(1 << 39);

    /// Returns the endpoint id for this sequence number on a node's local networks.
    ///
    /// `number` wraps around at 2^36, so that all these ids begin with the hexadecimal digit 8.
    /// That lets nftables rules match their interfaces by the name pattern `mv8*`.
    #[must_use]
    pub const fn local(number: u64) -> Self {
        Self(Self::FIRST_LOCAL.0 + number % (1 << 36))
    }

    /// Whether this is an endpoint of a local network. Its id is unique only on its node.
    #[must_use]
    pub const fn is_local(self) -> bool {
        self.0 >= Self::FIRST_LOCAL.0
    }

    /// Whether this names an egress link, by which the holder of an outgoing address exchanges
    /// packets with a service's remote tasks. Such ids are not leased.
    #[must_use]
    pub const fn is_egress_link(self) -> bool {
        self.0 >> 32 == 0x70
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn long_ids_have_25_characters() {
        assert_eq!(NodeId::from_bits(0).to_string(), "0".repeat(25));
        assert_eq!(NodeId::from_bits(u128::MAX).to_string(), "f5lxx1zz5pnorynqglhzmsp33");
    }

    #[test]
    fn container_ids_have_the_docker_format() {
        let task = TaskId::from_bits(0x0012_3456_789a_bcde << 64);
        assert_eq!((task.container_id().len(), &*task.hostname()), (64, "00123456789a"));
    }

    #[test]
    fn an_id_beyond_128_bits_is_refused() {
        assert!("f5lxx1zz5pnorynqglhzmsp34".parse::<TaskId>().is_err());
        assert!("zzzzzzzzzzzzzzzzzzzzzzzzz".parse::<TaskId>().is_err());
        assert!("F5lxx1zz5pnorynqglhzmsp33".parse::<TaskId>().is_err());
    }

    #[test]
    fn small_ids_enforce_their_range() {
        assert!(EndpointId::new(0).is_err());
        assert!(EndpointId::new(1 << 40).is_err());
        assert!(Vni::new(4095).is_err());
        assert_eq!(Vni::MAX.next(), None);
        assert!(serde_json::from_str::<Vni>("16777216").is_err());
    }

    #[test]
    fn a_local_vni_can_be_stored_but_not_requested() {
        for vni in [Vni::local(0), Vni::local(u16::MAX)] {
            assert!(vni.is_local() && Vni::new(vni.into()).is_err());
            assert_eq!(serde_json::from_str::<Vni>(&vni.to_string()).unwrap(), vni);
        }
        assert!(!Vni::MAX.is_local());
    }

    proptest! {
        #[test]
        fn long_ids_round_trip(bits: u128) {
            let id = ServiceId::from_bits(bits);
            prop_assert_eq!(id.to_string().parse::<ServiceId>(), Ok(id));
            let packed = rmp_serde::to_vec(&id).unwrap();
            prop_assert_eq!(rmp_serde::from_slice::<ServiceId>(&packed).unwrap(), id);
        }
    }
}

//! Limits on the rates at which a task sends and receives.

use std::{fmt, num::NonZeroU32, ops::RangeInclusive, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::plain_text::quoted;

/// The label of a service or a standalone container that holds its [`Bandwidth`].
pub const BANDWIDTH_LABEL: &str = "mesh.bandwidth";
/// The link in a limited task's namespace on which received packets wait.
pub const INBOUND_QUEUE: &str = "mesh-in";
/// The same for the packets that the task sends.
pub const OUTBOUND_QUEUE: &str = "mesh-out";

/// Below this range, a few packets queue for seconds. Above it, the bytes exceed 32 bits.
const BITS_PER_SECOND: RangeInclusive<u64> = 100_000..=32_000_000_000;
/// The inbound queue must hold a datagram of 64 KiB, which takes a second at this rate.
const INBOUND_BITS_MIN: u64 = 500_000;
/// The units of `tc`. `bit` comes last, because the others end with it.
const UNITS: [(&str, f64); 4] = [("gbit", 1e9), ("mbit", 1e6), ("kbit", 1e3), ("bit", 1.0)];

/// Whether a task's link is a queue. Each of its packets also passes one of the other links.
#[must_use]
pub fn is_queue(link: &str) -> bool {
    link == INBOUND_QUEUE || link == OUTBOUND_QUEUE
}

/// Why a limit is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BandwidthError {
    /// An item of the list names no direction, or repeats one.
    #[error("unexpected {}: give each direction once, like out=20mbit,in=50mbit", quoted(.0))]
    Item(String),
    /// A rate lacks its number or its unit.
    #[error("{} is not a rate: write a number with kbit, mbit or gbit, like 20mbit", quoted(.0))]
    Rate(String),
    /// A rate is too low or too high.
    #[error(
        "{0} bit/s is out of range: use at least 100kbit out or 500kbit in, and at most 32gbit"
    )]
    Range(u64),
}

/// A rate of Ethernet frames, with their headers. It is stored in bytes per second.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Rate(NonZeroU32);

impl Rate {
    /// The rate of so many bits per second.
    ///
    /// # Errors
    /// The rate is out of range.
    pub fn from_bits(bits: u64) -> Result<Self, BandwidthError> {
        match u32::try_from(bits / 8).ok().and_then(NonZeroU32::new) {
            Some(bytes) if BITS_PER_SECOND.contains(&bits) => Ok(Self(bytes)),
            _ => Err(BandwidthError::Range(bits)),
        }
    }

    /// Like [`Self::from_bits`], for what a task receives.
    ///
    /// # Errors
    /// The rate is out of range.
    pub fn inbound_from_bits(bits: u64) -> Result<Self, BandwidthError> {
        if bits < INBOUND_BITS_MIN {
            return Err(BandwidthError::Range(bits));
        }
        Self::from_bits(bits)
    }

    fn bits(self) -> u64 {
        u64::from(self.bytes()) * 8
    }

    /// The bytes per second.
    #[must_use]
    pub fn bytes(self) -> u32 {
        self.0.get()
    }
}

impl FromStr for Rate {
    type Err = BandwidthError;

    fn from_str(text: &str) -> Result<Self, BandwidthError> {
        let lowercase = text.to_ascii_lowercase();

        for (unit, factor) in UNITS {
            if let Some(digits) = lowercase.strip_suffix(unit)
                && digits.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.')
                && let Ok(number) = digits.parse::<f64>()
            {
                return Self::from_bits((number * factor).round() as u64);
            }
        }
        Err(BandwidthError::Rate(text.to_owned()))
    }
}

/// The limits of one task, which all its interfaces share. The default is unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Bandwidth {
    /// The limit on what the task receives.
    pub inbound: Option<Rate>,
    /// The limit on what the task sends.
    pub outbound: Option<Rate>,
}

impl Bandwidth {
    /// Whether neither direction has a limit.
    #[must_use]
    pub fn is_unlimited(&self) -> bool {
        *self == Self::default()
    }

    /// The lowest of the limits in each direction.
    #[must_use]
    pub fn lowest(limits: impl Iterator<Item = Self> + Clone) -> Self {
        Self {
            inbound: limits.clone().filter_map(|limit| limit.inbound).min(),
            outbound: limits.filter_map(|limit| limit.outbound).min(),
        }
    }
}

impl FromStr for Bandwidth {
    type Err = BandwidthError;

    fn from_str(text: &str) -> Result<Self, BandwidthError> {
        let mut limit = Self::default();

        for item in text.split(',') {
            match item.trim().split_once('=') {
                Some(("in", rate)) if limit.inbound.is_none() => {
                    let rate: Rate = rate.parse()?;
                    limit.inbound = Some(Rate::inbound_from_bits(rate.bits())?);
                }
                Some(("out", rate)) if limit.outbound.is_none() => {
                    limit.outbound = Some(rate.parse()?);
                }
                _ => return Err(BandwidthError::Item(item.to_owned())),
            }
        }
        Ok(limit)
    }
}

impl fmt::Display for Bandwidth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";

        for (direction, rate) in [("out", self.outbound), ("in", self.inbound)] {
            let Some(rate) = rate else { continue };
            write!(f, "{separator}{direction}={}bit", rate.bits())?;
            separator = ",";
        }
        Ok(())
    }
}

/// What a node has done about a task's limit.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct LimitStatus {
    /// The limit that the node last tried to set.
    pub limit: Bandwidth,
    /// Why that limit is not in force.
    pub failure: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_read_with_the_units_of_tc() {
        for (text, expected) in [
            ("in=1.5Mbit, out=100kbit", "out=100000bit,in=1500000bit"),
            ("in=32gbit", "in=32000000000bit"),
        ] {
            let limit: Bandwidth = text.parse().unwrap();
            assert_eq!(limit.to_string(), expected);
            assert_eq!(expected.parse(), Ok(limit));
        }
    }

    #[test]
    fn an_unclear_limit_is_refused() {
        let items = ["", "20mbit", "up=1mbit", "in=1mbit,", "in=1mbit,in=2mbit"];
        let rates = ["in=20", "in=20mbps", "in=-1mbit", "in=nanbit"];
        let ranges = ["out=99kbit", "in=499kbit", "in=33gbit"];

        for text in items.into_iter().chain(rates).chain(ranges) {
            assert!(text.parse::<Bandwidth>().is_err(), "{text}");
        }
    }
}

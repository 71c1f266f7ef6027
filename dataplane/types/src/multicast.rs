//! Multicast and broadcast on overlays.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU32,
};

use crate::{Mac, NetworkId, labels::Labels};

/// The driver option with which an overlay carries multicast and broadcast.
pub const OPTION: &str = "multicast";
/// The driver option that limits how many such packets each task may send in a second.
pub const RATE_OPTION: &str = "multicast-rate";
const RATE_DEFAULT: u32 = 10_000;
const RATE_MAX: u32 = 10_000_000;

/// The groups that a node's tasks have joined on each network, by their MACs. A network that is not
/// listed may have a listener for any group.
pub type Groups = BTreeMap<NetworkId, BTreeSet<Mac>>;
/// The most groups that a node reports, of all networks together.
pub const GROUPS_MAX: usize = 1024;

/// The rate limit of an overlay with these driver options, or `None` if it carries no multicast.
///
/// # Errors
/// An option has an invalid value.
pub fn rate(options: &Labels) -> Result<Option<NonZeroU32>, String> {
    let (is_on, rate) = (options.get(OPTION).map(String::as_str), options.get(RATE_OPTION));
    match (is_on, rate) {
        (None | Some("false"), None) => Ok(None),
        (None | Some("false"), Some(_)) => {
            Err(format!("option {RATE_OPTION} needs --opt {OPTION}"))
        }
        (Some("" | "true"), None) => Ok(NonZeroU32::new(RATE_DEFAULT)),
        (Some("" | "true"), Some(rate)) => match rate.parse() {
            Ok(rate @ 1..=RATE_MAX) => Ok(NonZeroU32::new(rate)),
            _ => Err(format!(
                "invalid value `{rate}` of option {RATE_OPTION}: use 1 to {RATE_MAX} packets a second"
            )),
        },
        (Some(value), _) => {
            Err(format!("invalid value `{value}` of option {OPTION}: use true or false"))
        }
    }
}

/// Whether an overlay with these driver options carries multicast.
#[must_use]
pub fn is_on(options: &Labels) -> bool {
    rate(options).is_ok_and(|rate| rate.is_some())
}

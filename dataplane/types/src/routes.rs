//! Routes: address ranges outside the cluster, for which a service's tasks are the gateway.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;

use crate::{plain_text::quoted, subnets};

/// The service label that lists the ranges.
pub const ROUTES_LABEL: &str = "mesh.routes";
/// The most routes of a cluster. A route counts once for each network of its service.
pub const ROUTES_MAX: usize = 256;

/// Parses one range.
///
/// # Errors
/// The message quotes the text, and says what to write.
pub fn parse_range(text: &str) -> Result<IpNetwork, String> {
    // The address is parsed on its own, because `IpNetwork` accepts abbreviations.
    let address = text.split('/').next().and_then(|it| it.parse::<std::net::IpAddr>().ok());
    let Some(range) = address.and(text.parse::<IpNetwork>().ok()) else {
        return Err(format!("{} is not a range such as 192.168.50.0/24", quoted(text)));
    };
    if range.ip() != range.network() {
        return Err(format!("{range} should be {}/{}", range.network(), range.prefix()));
    }
    match subnets::not_unicast(range) {
        Some(kind) => {
            Err(format!("{range} overlaps {kind}: name only the ranges of the other site"))
        }
        None => Ok(range),
    }
}

/// Parses the value of [`ROUTES_LABEL`].
///
/// # Errors
/// The message names the first entry that is not a range.
pub fn parse_routes(text: &str) -> Result<BTreeSet<IpNetwork>, String> {
    text.split(',').map(str::trim).map(parse_range).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unicast_ranges_are_routes() {
        assert_eq!(parse_routes("192.168.50.0/24, fd00:50::/64,192.0.2.7").unwrap().len(), 3);
        for text in ["", "10/8", "192.168.50.1/24", "0.0.0.0/0", "::/0", "224.0.0.0/4", "lan"] {
            assert!(parse_routes(text).is_err(), "{text}");
        }
    }
}

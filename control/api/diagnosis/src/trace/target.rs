//! Parses the destination of a trace, and determines its address family.

use std::net::IpAddr;

use mesh_types::Protocol;

use crate::{exposure::Family, query_error::QueryError};

/// `TO[:PORT[/PROTOCOL]]`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Target {
    pub name: String,
    pub(super) port: Option<(Protocol, u16)>,
    /// The address, if the name is an IP literal or an external name that DNS has resolved.
    pub address: Option<IpAddr>,
    /// The family that the user chose. Without one, IPv4 is used wherever it is possible.
    pub family: Option<Family>,
}

/// Parses an address, which may be in brackets.
pub(super) fn literal(text: &str) -> Option<IpAddr> {
    let inside = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    inside.unwrap_or(text).parse::<IpAddr>().ok().map(|address| address.to_canonical())
}

impl Target {
    /// Parses the destination `to`. If `from` or `to` is an IP address, its family becomes the
    /// trace's address family.
    pub fn parse(from: &str, to: &str, mut family: Option<Family>) -> Result<Self, QueryError> {
        if to.contains("://") {
            return Err(QueryError::invalid(format!(
                "`{to}` is a URL: write the destination as NAME:PORT, without a scheme or path"
            )));
        }
        let (name, port) = match to.rsplit_once(':') {
            Some((name, port)) if literal(to).is_none() => (name, Some(port)),
            _ => (to, None),
        };
        let address = literal(name);
        if name.contains([':', '['])
            && (address.is_none() || (port.is_some() && !name.starts_with('[')))
        {
            return Err(QueryError::invalid(format!(
                "`{to}` is not a valid destination: write an IPv6 address and a port as \
                 [2001:db8::1]:80"
            )));
        }
        for address in literal(from).into_iter().chain(address) {
            if matches!(address, IpAddr::V6(address) if address.is_unicast_link_local()) {
                return Err(QueryError::invalid(format!(
                    "{address} is link-local, and mesh does not forward such traffic: name another \
                     address"
                )));
            }
            let chosen = *family.get_or_insert(Family::of(address));
            if chosen != Family::of(address) {
                return Err(QueryError::invalid(format!(
                    "{address} is not an {chosen} address: a trace uses one address family, chosen \
                     by -4, -6 or an address"
                )));
            }
        }
        let name = address.map_or_else(|| name.to_owned(), |address| address.to_string());
        Ok(Self { name, port: port.map(parse_port).transpose()?, address, family })
    }

    /// Whether the user's choice of a family allows this address.
    pub fn allows(&self, address: IpAddr) -> bool {
        self.family.is_none_or(|family| family == Family::of(address))
    }

    /// The address family that the user chose, as a prefix for messages, such as `"IPv6 "`. It is
    /// empty if the user chose none.
    pub(super) fn family_prefix(&self) -> String {
        self.family.map(|family| format!("{family} ")).unwrap_or_default()
    }
}

fn parse_port(text: &str) -> Result<(Protocol, u16), QueryError> {
    let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = protocol.parse::<Protocol>().map_err(QueryError::invalid)?;
    let number = number.parse().ok().filter(|number| *number != 0).ok_or_else(|| {
        QueryError::invalid(format!("`{number}` is not a valid port: use a number from 1 to 65535"))
    })?;
    Ok((protocol, number))
}

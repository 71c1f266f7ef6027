//! Grants: permissions beyond the deployer role, which an admin gives to individual users.

use std::{fmt, net::IpAddr, str::FromStr};

use mesh_types::{routes::parse_range, subnets::within, template::quoted, zone::service_name};
use serde::{Deserialize, Serialize};

use crate::command::Rejection;

/// The maximum length of a grant's value, in bytes.
const VALUE_MAX: usize = 512;
/// The wildcard that matches any value, as in `network=*`.
const ANY: &str = "*";

/// One extra permission of a deployer. It is written as `KIND` or `KIND=VALUE`, such as
/// `host-network` or `network=proxy`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Grant {
    pub kind: GrantKind,
    /// Empty for a kind that takes no value.
    pub value: String,
}

/// What a [`Grant`] allows. Older managers cannot read a new kind, so adding one needs a new
/// feature level (`Store::level`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum GrantKind {
    /// A floating address.
    Address,
    /// A bind mount of exactly this path.
    Bind,
    /// A read-only bind mount of exactly this path.
    BindReadOnly,
    /// A capability beyond the default set.
    Capability,
    /// A config outside the deployer's stacks.
    Config,
    /// A device of the node, by its path or its CDI name.
    Device,
    /// A name in the zone.
    DnsName,
    /// The node's network namespace.
    HostNetwork,
    /// Running a program directly on the node instead of in a container.
    HostPrograms,
    /// An image that is named by its id, or that the deployer cannot pull. It could be a private
    /// image that nodes pulled for another stack.
    Image,
    /// A label that changes mesh's behaviour, or that a network policy rule matches to allow
    /// traffic.
    Label,
    /// A log driver that opens network connections from the node itself, outside the container.
    LogDriver,
    /// An object name or DNS name that does not belong to the deployer's stack.
    Name,
    /// A network outside the deployer's stacks.
    Network,
    /// A network's subnets and driver options.
    NetworkOptions,
    /// A published port at which a service could impersonate a node's own SSH, DNS or API server.
    Port,
    /// A privileged container, or less confinement than the default.
    Privileged,
    /// A generic resource, such as a GPU.
    Resource,
    /// A range for which the deployer's service is the gateway.
    Route,
    /// A secret outside the deployer's stacks.
    Secret,
    /// A program on the leader that supplies secrets.
    SecretDriver,
    /// A volume outside the deployer's stacks.
    Volume,
    /// A volume's driver and options, which can mount any path of the node.
    VolumeOptions,
}

impl GrantKind {
    pub const ALL: [Self; 23] = [
        Self::Address,
        Self::Bind,
        Self::BindReadOnly,
        Self::Capability,
        Self::Config,
        Self::Device,
        Self::DnsName,
        Self::HostNetwork,
        Self::HostPrograms,
        Self::Image,
        Self::Label,
        Self::LogDriver,
        Self::Name,
        Self::Network,
        Self::NetworkOptions,
        Self::Port,
        Self::Privileged,
        Self::Resource,
        Self::Route,
        Self::Secret,
        Self::SecretDriver,
        Self::Volume,
        Self::VolumeOptions,
    ];

    /// The kind's name and, if it takes a value, the value's placeholder: `("bind", Some("PATH"))`
    /// for `bind=PATH`.
    #[must_use]
    pub fn syntax(self) -> (&'static str, Option<&'static str>) {
        match self {
            Self::Address => ("address", Some("ADDRESS")),
            Self::Bind => ("bind", Some("PATH")),
            Self::BindReadOnly => ("bind-ro", Some("PATH")),
            Self::Capability => ("cap", Some("NAME")),
            Self::Config => ("config", Some("NAME")),
            Self::Device => ("device", Some("PATH")),
            Self::DnsName => ("dns-name", Some("NAME")),
            Self::HostNetwork => ("host-network", None),
            Self::HostPrograms => ("host-programs", None),
            Self::Image => ("image", Some("NAME")),
            Self::Label => ("label", Some("KEY")),
            Self::LogDriver => ("log-driver", Some("NAME")),
            Self::Name => ("name", Some("NAME")),
            Self::Network => ("network", Some("NAME")),
            Self::NetworkOptions => ("network-options", None),
            Self::Port => ("port", Some("NUMBER")),
            Self::Privileged => ("privileged", None),
            Self::Resource => ("resource", Some("KIND")),
            Self::Route => ("route", Some("RANGE")),
            Self::Secret => ("secret", Some("NAME")),
            Self::SecretDriver => ("secret-driver", Some("NAME")),
            Self::Volume => ("volume", Some("NAME")),
            Self::VolumeOptions => ("volume-options", None),
        }
    }

    /// The grant of this kind for one value.
    #[must_use]
    pub fn of(self, value: &str) -> Grant {
        let value = match self {
            Self::Capability => value.to_ascii_uppercase().trim_start_matches("CAP_").to_owned(),
            Self::Address => value.parse().map_or(value.to_owned(), |it: IpAddr| it.to_string()),
            Self::DnsName => service_name(value).unwrap_or_else(|_| value.to_owned()),
            Self::Route => parse_range(value).map_or(value.to_owned(), |it| it.to_string()),
            _ => value.to_owned(),
        };
        Grant { kind: self, value }
    }
}

impl Grant {
    /// Whether this grant allows `needed`. A grant for a path does not cover the paths below it,
    /// because a task could replace one of those with a symlink to `/`.
    #[must_use]
    pub fn covers(&self, needed: &Self) -> bool {
        let is_wider = (self.kind, needed.kind) == (GrantKind::Bind, GrantKind::BindReadOnly);
        let has_value =
            self.value == needed.value || (self.value == ANY && !needed.must_be_named());
        let has_range = || match [needed, self].map(|it| parse_range(&it.value)) {
            [Ok(inner), Ok(outer)] => self.kind == GrantKind::Route && within(inner, outer),
            _ => false,
        };
        (self.kind == needed.kind || is_wider) && (has_value || has_range())
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind.syntax() {
            (name, Some(_)) => write!(f, "{name}={}", self.value),
            (name, None) => f.write_str(name),
        }
    }
}

impl FromStr for Grant {
    type Err = Rejection;

    fn from_str(text: &str) -> Result<Self, Rejection> {
        let invalid = |fix| Rejection::Invalid(format!("invalid grant {}: {fix}", quoted(text)));
        let (name, value) = text.split_once('=').unwrap_or((text, ""));
        let Some(kind) = GrantKind::ALL.into_iter().find(|kind| kind.syntax().0 == name) else {
            let all = GrantKind::ALL.map(|kind| kind.syntax().0);
            return Err(invalid(format!("use one of {}", all.join(", "))));
        };
        let is_valid = match kind {
            _ if value == ANY => true,
            GrantKind::DnsName => service_name(value).is_ok(),
            _ if value.len() > VALUE_MAX || value.contains(ANY) => false,
            _ if value.contains(char::is_control) => false,
            GrantKind::Bind | GrantKind::BindReadOnly => value.starts_with('/'),
            GrantKind::Address => value.parse::<IpAddr>().is_ok(),
            GrantKind::Port => value.parse::<u16>().is_ok(),
            GrantKind::Route => parse_range(value).is_ok(),
            _ => !value.is_empty(),
        };
        match kind.syntax().1 {
            None if text != name => Err(invalid(format!("write {name} without a value"))),
            Some(placeholder) if !is_valid => {
                Err(invalid(format!("write {name}={placeholder}, or {name}={ANY} for all")))
            }
            _ => Ok(kind.of(value)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_covers_only_what_it_names() {
        let grant = |text: &str| text.parse::<Grant>().unwrap();
        for (granted, needed, covers) in [
            ("route=192.168.0.0/16", "route=192.168.50.0/24", true),
            ("route=192.168.50.0/24", "route=192.168.0.0/16", false),
            ("bind=/srv", "bind-ro=/srv", true),
            ("bind-ro=/srv", "bind=/srv", false),
            ("bind=/srv", "bind=/srv/a", false),
            ("cap=cap_net_admin", "cap=NET_ADMIN", true),
            ("secret=*", "secret=a", true),
            ("secret=a", "secret=*", false),
            ("config=*", "secret=a", false),
            ("label=*", "label=tier", true),
            ("label=*", "label=mesh.api", false),
            ("label=*", "label=mesh.egress", false),
            ("label=*", "label=mesh.vip", true),
            ("host-network", "host-network", true),
        ] {
            assert_eq!(grant(granted).covers(&grant(needed)), covers, "{granted}, {needed}");
            assert_eq!(grant(needed).to_string(), needed);
        }
    }

    #[test]
    fn malformed_grants_are_refused() {
        for text in ["", "root", "bind", "bind=srv", "bind=/a/*", "port=x", "privileged=false"] {
            assert!(text.parse::<Grant>().is_err(), "{text}");
        }
    }
}

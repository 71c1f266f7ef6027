//! Parses and prints network policy rules, as users write them in labels.
//!
//! Ambiguous input is rejected, because a misread rule would allow or block the wrong traffic.

use std::{
    fmt,
    net::{IpAddr, Ipv6Addr},
    str::FromStr,
};

use ipnetwork::IpNetwork;

use super::{ALLOW_FROM, ALLOW_TO, DENY, Direction, Mode, NamePattern, PortRange, Rule, RulePeer};
use crate::{net::Protocol, plain_text::quoted};

/// The label value for an empty list of rules, which denies all connections in that direction.
const NONE: &str = "none";
/// The maximum length of one part of a DNS name (RFC 1035 section 2.3.4), and so of the name of a
/// service, a stack or a container.
const NAME_MAX: usize = 63;
/// The maximum length of a whole DNS name, without the final dot.
const DNS_NAME_MAX: usize = 253;

/// Why rules cannot be parsed. The message names the label, the rule, and what to write instead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuleError {
    /// The direction of the invalid rules. Each direction has its own label, which the message
    /// names. `None` if the rule did not come from a label.
    direction: Option<Direction>,
    /// The invalid rule, or `None` if the label is wrong as a whole.
    rule: Option<String>,
    reason: String,
}

impl fmt::Display for RuleError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("invalid ")?;
        if let Some(direction) = self.direction {
            write!(f, "label {}: ", direction.label())?;
        }
        if let Some(rule) = &self.rule {
            write!(f, "rule {}: ", quoted(rule))?;
        }
        f.write_str(&self.reason)
    }
}

impl std::error::Error for RuleError {}

/// Parses the value of a direction's label: rules separated by commas or line breaks, or `none`.
///
/// # Errors
/// The value is empty, or has an invalid rule. The error names the first such rule.
pub fn parse_rules(text: &str, direction: Direction) -> Result<Vec<Rule>, RuleError> {
    let error = |rule: Option<&str>, reason| RuleError {
        direction: Some(direction),
        rule: rule.map(str::to_owned),
        reason,
    };
    // A file that was saved on Windows may begin with a byte order mark.
    let entries = text.trim_start_matches('\u{feff}').split([',', '\n', '\r']).map(str::trim);
    let entries: Vec<&str> = entries.filter(|entry| !entry.is_empty()).collect();
    let parse = |entry: &&str| match parse_rule(entry) {
        Ok(Rule { peer: RulePeer::Name(_), .. }) if direction == Direction::Inbound => {
            let reason =
                format!("only {ALLOW_TO} takes DNS names: give a service or an address range");
            Err(error(Some(entry), reason))
        }
        parsed => parsed.map_err(|reason| error(Some(entry), reason)),
    };
    match entries[..] {
        [] => {
            let reason =
                "it is empty: write `none` to allow nothing, or remove the label to allow all";
            Err(error(None, reason.to_owned()))
        }
        [only] if only.eq_ignore_ascii_case(NONE) => Ok(Vec::new()),
        _ => entries.iter().map(parse).collect(),
    }
}

/// The value of a label with these rules. This is the inverse of [`parse_rules`].
#[must_use]
pub fn format_rules(rules: &[Rule]) -> String {
    if rules.is_empty() {
        return NONE.to_owned();
    }
    rules.iter().map(Rule::to_string).collect::<Vec<_>>().join(", ")
}

fn parse_rule(text: &str) -> Result<Rule, String> {
    if text.contains(|it: char| it.is_whitespace() || it.is_control() || matches!(it, ';' | ',')) {
        return Err("separate rules with commas, and put no space inside a rule, as in \
                    `api:5432, backup:5432`"
            .to_owned());
    }
    if text.contains("://") {
        return Err("a rule is not a URL: write NAME:PORT, as in `example.com:443`".to_owned());
    }
    let (peer, ports) = if let Some(rest) = text.strip_prefix('[') {
        let bracketed = rest.split_once("]:").map(|(range, ports)| (range, Some(ports)));
        let bracketed = bracketed.or_else(|| Some((rest.strip_suffix(']')?, None)));
        let (range, ports) = bracketed
            .ok_or("brackets go around one IPv6 address or range, as in `[2001:db8::/32]:443`")?;
        (RulePeer::Range(parse_range(range)?), ports)
    } else if text.matches(':').count() > 1 {
        (RulePeer::Range(parse_unbracketed_ipv6(text)?), None)
    } else {
        let (peer, ports) = split(text, ':');
        (parse_peer(peer)?, ports)
    };
    Ok(Rule { peer, ports: ports.map(parse_ports).transpose()? })
}

fn split(text: &str, separator: char) -> (&str, Option<&str>) {
    text.split_once(separator).map_or((text, None), |(first, rest)| (first, Some(rest)))
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Parses a decimal number. Unlike `str::parse`, this rejects a leading sign.
fn parse_number<T: FromStr>(text: &str) -> Option<T> {
    text.parse().ok().filter(|_| is_number(text))
}

fn parse_peer(text: &str) -> Result<RulePeer, String> {
    if let Some((kind, value)) = text.split_once('=') {
        return parse_selector(kind, value);
    }
    let (before_slash, _) = split(text, '/');
    match text.to_ascii_lowercase().as_str() {
        "any" => Ok(RulePeer::Any),
        "outside" => Ok(RulePeer::Outside),
        "own-node" => Ok(RulePeer::OwnNode),
        NONE => Err("`none` must be the label's whole value: leave it out, or write \
                     `service=none` for a service of that name"
            .to_owned()),
        "" | "*" => Err("the peer is missing: write `any` for every peer, as in `any:80`".into()),
        _ if before_slash.split('-').all(is_number) => {
            Err("each port needs its peer, as in `api:80, api:443`; for a service whose name is a \
             number, write `service=NAME`"
                .to_owned())
        }
        _ if !text.contains('.') => parse_name(text).map(RulePeer::Service),
        _ if is_like_ipv4(before_slash) => parse_range(text).map(RulePeer::Range),
        _ => text.parse().map(RulePeer::Name),
    }
}

/// Whether a text looks like an IPv4 address, even a mistyped one such as `10.0.0.300` or
/// `10.0.0.x`. It cannot be a DNS name, because no top-level domain is a number or a single letter.
fn is_like_ipv4(text: &str) -> bool {
    let mut parts = text.trim_end_matches('.').split('.');
    let (first, last) = (parts.next().unwrap_or_default(), parts.next_back().unwrap_or_default());
    is_number(last) || (is_number(first) && last.len() < 2)
}

fn parse_selector(kind: &str, value: &str) -> Result<RulePeer, String> {
    match kind.to_ascii_lowercase().as_str() {
        "service" => parse_name(value).map(RulePeer::Service),
        "stack" => parse_name(value).map(RulePeer::Stack),
        "container" => parse_name(value).map(RulePeer::Container),
        "label" => match split(value, '=') {
            (key, value)
                if key.is_empty() || key.ends_with('!') || value.is_some_and(is_equation) =>
            {
                Err("write `label=KEY` or `label=KEY=VALUE`".to_owned())
            }
            (key, value) => Ok(RulePeer::Label(key.to_owned(), value.map(str::to_owned))),
        },
        _ => Err(format!(
            "{} is not a kind of peer: write service=NAME, stack=NAME, container=NAME or \
             label=KEY=VALUE",
            quoted(kind)
        )),
    }
}

/// Whether the user wrote `KEY==VALUE`, as in a placement constraint. `value` is the text after the
/// first `=`.
fn is_equation(value: &str) -> bool {
    value.starts_with('=')
}

fn is_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=NAME_MAX).contains(&text.len()) && text.bytes().all(is_allowed) && !text.starts_with('-')
}

fn parse_name(text: &str) -> Result<String, String> {
    if is_name(text) {
        return Ok(text.to_owned());
    }
    Err(format!(
        "{} is not a name: write NAME or NAME:PORT[/PROTOCOL], with 1 to {NAME_MAX} letters, \
         digits, `-` and `_` in the name",
        quoted(text)
    ))
}

/// Tries to read a text as an unbracketed IPv6 address or range, followed by `:PORT`. Callers use
/// this to detect ambiguous input.
fn split_ipv6_port(text: &str) -> Option<(IpNetwork, PortRange)> {
    let (range, ports) = text.rsplit_once(':')?;
    Some((parse_range(range).ok()?, parse_ports(ports).ok()?))
}

fn parse_unbracketed_ipv6(text: &str) -> Result<IpNetwork, String> {
    if let Some((range, ports)) = split_ipv6_port(text) {
        let suggestion = Rule { peer: RulePeer::Range(range), ports: Some(ports) };
        let hint = text.parse::<Ipv6Addr>().map(|it| format!(", or `[{it}]` if it has no port"));
        return Err(format!(
            "IPv6 needs brackets: write `{suggestion}`{}",
            hint.unwrap_or_default()
        ));
    }
    if text.contains("::") || split(text, '/').0.parse::<Ipv6Addr>().is_ok() {
        return parse_range(text);
    }
    Err("it has too many colons: write PEER:PORT, with the port on which the server listens".into())
}

fn parse_range(text: &str) -> Result<IpNetwork, String> {
    let (address, prefix) = split(text, '/');
    let address: IpAddr = address.parse().map_err(|_| {
        format!(
            "{} is not an IP address: write an address or a range, as in `192.0.2.0/24` or \
             `2001:db8::/32`",
            quoted(address)
        )
    })?;
    if address.to_canonical() != address {
        let plain = address.to_canonical();
        return Err(format!("no packet has an IPv4-mapped address: write it as IPv4, `{plain}`"));
    }
    let host = IpNetwork::from(address);
    let Some(prefix) = prefix else { return Ok(host) };
    let range = parse_number(prefix).and_then(|prefix| IpNetwork::new(address, prefix).ok());
    let range = range.ok_or_else(|| {
        format!("{} is not a prefix length: give 0 to {}", quoted(prefix), host.prefix())
    })?;
    if range.network() != address {
        return Err(format!(
            "the range has host bits set: write `{}/{}` for the range, or `{address}` for the one \
             address",
            range.network(),
            range.prefix()
        ));
    }
    Ok(range)
}

fn parse_ports(text: &str) -> Result<PortRange, String> {
    let (numbers, protocol) = split(text, '/');
    let (first, last) = split(numbers, '-');
    let port = |text: &str| {
        parse_number::<u16>(text).filter(|port| *port != 0).ok_or_else(|| {
            format!("{} is not a port: give 1 to 65535, or only the peer for all", quoted(text))
        })
    };
    let (first, last) = (port(first)?, port(last.unwrap_or(first))?);
    if first > last {
        return Err(format!("the ports are reversed: write `{last}-{first}`"));
    }
    let protocol = protocol.map_or(Ok(Protocol::Tcp), |name| {
        name.to_ascii_lowercase().parse().map_err(|_| {
            format!(
                "{} is not a protocol with ports: give tcp, udp or sctp, or only the peer for all",
                quoted(name)
            )
        })
    })?;
    Ok(PortRange { protocol, first, last })
}

impl FromStr for Rule {
    type Err = RuleError;

    fn from_str(text: &str) -> Result<Self, RuleError> {
        let error = |reason| RuleError { direction: None, rule: Some(text.to_owned()), reason };
        parse_rule(text.trim()).map_err(error)
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.peer, self.ports) {
            (peer, None) => write!(f, "{peer}"),
            (peer @ RulePeer::Range(IpNetwork::V6(_)), Some(ports)) => {
                write!(f, "[{peer}]:{ports}")
            }
            (peer, Some(ports)) => write!(f, "{peer}:{ports}"),
        }
    }
}

impl fmt::Display for RulePeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Service(name) if parse_peer(name).as_ref() == Ok(self) => f.write_str(name),
            Self::Service(name) => write!(f, "service={name}"),
            Self::Stack(name) => write!(f, "stack={name}"),
            Self::Label(key, None) => write!(f, "label={key}"),
            Self::Label(key, Some(value)) => write!(f, "label={key}={value}"),
            Self::Container(name) => write!(f, "container={name}"),
            Self::Range(range) => {
                // Print a single address without its prefix length, unless its last IPv6 group
                // could then be misread as a port.
                let address = range.ip().to_string();
                let is_single = *range == IpNetwork::from(range.ip());
                match is_single && split_ipv6_port(&address).is_none() {
                    true => f.write_str(&address),
                    false => write!(f, "{range}"),
                }
            }
            Self::Name(pattern) => write!(f, "{pattern}"),
            Self::Outside => f.write_str("outside"),
            Self::OwnNode => f.write_str("own-node"),
            Self::Any => f.write_str("any"),
        }
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.first)?;
        if self.last != self.first {
            write!(f, "-{}", self.last)?;
        }
        if self.protocol != Protocol::Tcp {
            write!(f, "/{}", self.protocol)?;
        }
        Ok(())
    }
}

impl FromStr for NamePattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let pattern = text.strip_suffix('.').unwrap_or(text);
        let domain = pattern.strip_prefix("*.").unwrap_or(pattern);
        let fix = if domain.contains('*') {
            "put `*` only in place of the first part, as in `*.example.com`"
        } else if !domain.is_ascii() {
            "write an international name in its `xn--` form"
        } else if pattern.len() > DNS_NAME_MAX {
            "give at most 253 characters"
        } else if !pattern.contains('.') || is_like_ipv4(pattern) || !domain.split('.').all(is_name)
        {
            "write a full name such as `api.example.com`, with 1 to 63 letters, digits, `-` and \
             `_` in each part"
        } else {
            return Ok(Self(pattern.to_ascii_lowercase()));
        };
        Err(format!("{} is not a DNS name: {fix}", quoted(text)))
    }
}

impl fmt::Display for NamePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl FromStr for Mode {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.trim().to_ascii_lowercase().as_str() {
            "enforce" => Ok(Self::Enforce),
            "audit" => Ok(Self::Audit),
            DENY => Err(format!(
                "`{DENY}` is for networks: to close a service, set {ALLOW_FROM} and {ALLOW_TO} to \
                 `{NONE}`"
            )),
            _ => Err(format!("{} is not a mode: write `enforce` or `audit`", quoted(text))),
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Enforce => "enforce",
            Self::Audit => "audit",
        })
    }
}

//! Parses the values of `--publish` and `--network`, in Docker's short and long forms, and the
//! value of `--endpoint-mode`.

use clap::ValueEnum;
use mesh_api::{NetworkTarget, Port};
use mesh_types::{
    Protocol,
    binding::{BindingError, Place},
    spec::PortSpec,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum EndpointMode {
    /// One virtual address per network
    Vip,
    /// The addresses of the tasks
    Dnsrr,
}

impl EndpointMode {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Vip => "vip",
            Self::Dnsrr => "dnsrr",
        }
    }
}

/// A published port, as written in a flag or a Compose file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Published {
    pub(crate) port: Port,
    /// The address or interface to which the port is restricted, if any.
    pub(crate) place: Option<Place>,
}

impl Published {
    /// Returns the port's protocol (TCP by default) and numbers. The numbers fit in `u16`, because
    /// the parser or the daemon has already checked them.
    pub(crate) fn key(&self) -> PortSpec {
        let number = |port: u32| u16::try_from(port).unwrap_or(0);
        PortSpec {
            protocol: self.port.protocol.parse().unwrap_or(Protocol::Tcp),
            target: number(self.port.target_port),
            published: number(self.port.published_port),
        }
    }
}

/// Parses `[[PLACE:]PUBLISHED:]TARGET[/PROTOCOL]` or
/// `published=…,target=…,protocol=…,mode=…,host_ip=…`. Ports may be ranges. `PLACE` is an address
/// or an interface. If it is given, `PUBLISHED` may be empty.
pub(crate) fn parse(text: &str) -> Result<Vec<Published>, String> {
    if text.contains('=') { long(text) } else { short(text) }
}

/// Parses an address or an interface name. An empty text is refused: it may come from an unset
/// variable, as in `$IP:80:80`, and must not publish the port on all addresses.
pub(crate) fn place(text: &str) -> Result<Place, String> {
    if text.is_empty() {
        return Err("the address is empty: give one, or leave it out to publish everywhere".into());
    }
    match Place::split(text) {
        Ok((place, "")) => Ok(place),
        Ok(_) => Err(BindingError::Place(text.to_owned()).to_string()),
        Err(why) => Err(why.to_string()),
    }
}

fn long(text: &str) -> Result<Vec<Published>, String> {
    let mut port =
        Port { protocol: "tcp".into(), publish_mode: "ingress".into(), ..Port::default() };
    let (mut bound_to, mut published, mut target) = (None, None, None);
    for field in text.split(',') {
        let (key, value) = field
            .split_once('=')
            .ok_or_else(|| format!("invalid field `{field}`: expected key=value"))?;
        match key.trim() {
            "published" | "publish" => published = Some(range(value)?),
            "target" => target = Some(range(value)?),
            "protocol" => port.protocol = protocol(value)?,
            "host_ip" => bound_to = Some(place(value)?),
            "mode" if ["ingress", "host"].contains(&value) => port.publish_mode = value.into(),
            other => {
                return Err(format!(
                    "invalid field `{other}={value}`: use published, target, protocol, host_ip \
                     and mode=ingress or mode=host"
                ));
            }
        }
    }
    let target = target.ok_or("the target port is missing: add target=PORT")?;
    expand(&Published { port, place: bound_to }, published, target)
}

fn short(text: &str) -> Result<Vec<Published>, String> {
    let (ports, protocol_name) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = protocol(protocol_name)?;
    if let Ok((address @ Place::Address(_), rest)) = Place::split(ports)
        && rest.matches(':').count() == 1
    {
        return Err(format!(
            "an address needs two ports: write {address}:PUBLISHED:TARGET, or {address}::TARGET to \
             let the cluster choose"
        ));
    }
    // Split from the end, because Compose files may have an IPv6 address without brackets.
    let mut parts = ports.rsplitn(3, ':');
    let (target, published) = (parts.next().unwrap_or_default(), parts.next());
    let bound_to = parts.next().map(place).transpose()?;
    let published = published.filter(|published| bound_to.is_none() || !published.is_empty());
    let port = Port { protocol, publish_mode: "ingress".into(), ..Port::default() };
    expand(&Published { port, place: bound_to }, published.map(range).transpose()?, range(target)?)
}

/// A copy of `each` for every port of the ranges.
fn expand(
    each: &Published,
    published: Option<(u16, u16)>,
    target: (u16, u16),
) -> Result<Vec<Published>, String> {
    if published.is_some_and(|published| published.1 - published.0 != target.1 - target.0) {
        return Err("the two ranges of ports have different lengths".into());
    }
    let port_at = |offset: u16| {
        let port = Port {
            target_port: u32::from(target.0 + offset),
            published_port: published.map_or(0, |published| u32::from(published.0 + offset)),
            ..each.port.clone()
        };
        Published { port, place: each.place.clone() }
    };
    Ok((0..=target.1 - target.0).map(port_at).collect())
}

fn protocol(text: &str) -> Result<String, String> {
    match text.parse::<Protocol>() {
        Ok(protocol) => Ok(protocol.to_string()),
        Err(_) => Err(format!("unknown protocol `{text}`: use tcp, udp or sctp")),
    }
}

fn number(text: &str) -> Result<u16, String> {
    text.parse::<u16>()
        .ok()
        .filter(|port| *port > 0)
        .ok_or_else(|| format!("`{text}` is not a port: use 1 to 65535"))
}

fn range(text: &str) -> Result<(u16, u16), String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (number(first)?, number(last)?);
    if first <= last {
        Ok((first, last))
    } else {
        Err(format!("the range {text} ends before it starts"))
    }
}

/// Parses `NAME` or `name=NAME,alias=ALIAS`.
pub(super) fn network(text: &str) -> Result<NetworkTarget, String> {
    if !text.contains('=') {
        return Ok(NetworkTarget { target: text.to_owned(), aliases: Vec::new() });
    }
    let mut network = NetworkTarget::default();
    for field in text.split(',') {
        match field.split_once('=') {
            Some(("name", name)) => network.target = name.to_owned(),
            Some(("alias", alias)) => network.aliases.push(alias.to_owned()),
            _ => return Err(format!("invalid field `{field}`: use name=… and alias=…")),
        }
    }
    if network.target.is_empty() {
        return Err("the network's name is missing: add name=…".into());
    }
    Ok(network)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(text: &str) -> Vec<(u32, u32)> {
        parse(text).unwrap().iter().map(|p| (p.port.published_port, p.port.target_port)).collect()
    }

    #[test]
    fn both_forms_are_read() {
        assert_eq!(pairs("8080:80"), [(8080, 80)]);
        assert_eq!(pairs("mode=host,published=8-9,target=80-81"), [(8, 80), (9, 81)]);
        assert_eq!(pairs("80"), [(0, 80)]);
        assert_eq!(pairs("8080-8081:80-81/udp"), [(8080, 80), (8081, 81)]);
        assert_eq!(pairs("published=8080,target=80,protocol=udp,mode=ingress"), [(8080, 80)]);
        assert_eq!(parse("53:53/udp").unwrap()[0].port.protocol, "udp");
        assert_eq!(parse("9:9/sctp").unwrap()[0].port.protocol, "sctp");
        assert_eq!(parse("mode=host,target=80").unwrap()[0].port.publish_mode, "host");
    }

    #[test]
    fn a_place_comes_before_the_ports() {
        for (text, place, published) in [
            ("127.0.0.1:8080:80", "127.0.0.1", 8080),
            ("127.0.0.1::80", "127.0.0.1", 0),
            ("[::1]:8080-8081:80-81/udp", "[::1]", 8080),
            ("::1:8080:80", "[::1]", 8080),
            ("[::]::80", "[::]", 0),
            ("eth1.5:8080:80", "eth1.5", 8080),
            ("host_ip=::1,target=80", "[::1]", 0),
            ("target=80,published=1,host_ip=[::1]", "[::1]", 1),
        ] {
            let first = parse(text).unwrap().remove(0);
            assert_eq!(first.place.unwrap().to_string(), place, "{text}");
            assert_eq!((first.port.published_port, first.port.target_port), (published, 80));
        }
    }

    #[test]
    fn invalid_ports_are_named_in_the_error() {
        for (text, fragment) in [
            ("mode=node,target=80", "mode=node"),
            ("80:80/dccp", "dccp"),
            ("127.0.0.1:80", "127.0.0.1::TARGET"),
            ("[::1]:80", "[::1]::TARGET"),
            (":8080:80", "is empty"),
            (":80", "not a port"),
            ("target=80,host_ip=", "is empty"),
            ("localhost:80:80", "neither an address"),
            ("eth1:1:2:3", "neither an address"),
            ("[fe80::1]:80:80", "link-local"),
            ("0:80", "`0`"),
            ("70000:80", "70000"),
            ("82-80:80-82", "ends before it starts"),
            ("80-81:80", "different lengths"),
            ("published=80", "target"),
            ("target=80,name=x", "name=x"),
            ("", "not a port"),
        ] {
            let err = parse(text).unwrap_err();
            assert!(err.contains(fragment), "{text}: {err}");
        }
    }

    #[test]
    fn networks_may_have_aliases() {
        assert_eq!(network("app").unwrap().target, "app");
        let long = network("name=app,alias=a,alias=b").unwrap();
        assert_eq!((long.target.as_str(), long.aliases.len()), ("app", 2));
        assert!(network("alias=a").is_err());
        assert!(network("name=app,driver-opt=x").is_err());
    }
}

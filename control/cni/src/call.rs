//! Parses a container runtime's CNI call from the environment and the network configuration.
//!
//! Unsupported settings are errors, except in DEL. After a rejected ADD, runtimes call DEL with the
//! same settings, and that call must succeed.

use std::{collections::BTreeMap, net::IpAddr, path::PathBuf};

use mesh_api::{Attach, AttachmentKey, DEFAULT_SOCKET};
use mesh_types::{
    Protocol,
    bandwidth::Bandwidth,
    binding::{Binding, Bindings, Place},
    mac::Mac,
    spec::PortSpec,
};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Map, Value};

use crate::{
    bandwidth::Rates,
    failure::{Code, Failure},
};

/// The supported versions of the CNI specification, oldest first.
pub(crate) const VERSIONS: [&str; 4] = ["0.3.1", "0.4.0", "1.0.0", "1.1.0"];

/// The configuration keys that the operator sets.
const OPERATOR_KEYS: [&str; 5] = ["socket", "service", "dns", "bandwidth", "capabilities"];
/// The configuration keys that container runtimes fill in. The last two hold the same list: libcni
/// sends the valid attachments for the GC command under both names.
const RUNTIME_KEYS: [&str; 9] = [
    "cniVersion",
    "cniVersions",
    "name",
    "type",
    "args",
    "runtimeConfig",
    "prevResult",
    VALID_ATTACHMENTS,
    "cni.dev/attachments",
];
const VALID_ATTACHMENTS: &str = "cni.dev/valid-attachments";
const CAPABILITIES: [&str; 6] = ["portMappings", "ips", "mac", "aliases", "dns", "bandwidth"];
const ARGS: [&str; 5] = ["IgnoreUnknown", "IP", "MAC", "MESH_NAME", "MESH_SERVICE"];

/// Looks up an environment variable. An empty variable counts as unset.
pub(crate) type Env<'a> = &'a dyn Fn(&str) -> Option<String>;

#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) version: String,
    pub(crate) socket: PathBuf,
    pub(crate) verb: Verb,
}

/// The CNI command. In ADD, `prev_result` is the result of the preceding plugins. In CHECK, it is
/// the result of the whole plugin chain.
#[derive(Debug)]
pub(crate) enum Verb {
    Add {
        request: Box<Attach>,
        limit: Bandwidth,
        dns: Dns,
        prev_result: Map<String, Value>,
    },
    /// `None` if the network name, container id or interface name is invalid. ADD would have
    /// rejected it too, so there is nothing to delete.
    Del(Option<AttachmentKey>),
    Check {
        key: AttachmentKey,
        prev_result: Map<String, Value>,
    },
    Status {
        network: String,
        service: Option<String>,
    },
    Gc {
        network: String,
        valid: Vec<AttachmentKey>,
    },
}

/// DNS settings, from the configuration's `dns` key or from the runtime's `dns` capability. The
/// capability spells the fields differently, which the serde aliases cover.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Dns {
    #[serde(alias = "servers", alias = "Servers")]
    nameservers: Option<Vec<IpAddr>>,
    pub(crate) domain: Option<String>,
    #[serde(alias = "searches", alias = "Searches")]
    pub(crate) search: Option<Vec<String>>,
    #[serde(alias = "Options")]
    pub(crate) options: Option<Vec<String>>,
}

/// A port mapping. Go parses JSON keys case-insensitively, so runtimes differ in their spelling:
/// containerd capitalises the keys.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Mapping {
    #[serde(alias = "HostPort")]
    host_port: u16,
    #[serde(alias = "ContainerPort")]
    container_port: u16,
    #[serde(default, alias = "Protocol")]
    protocol: String,
    #[serde(default, rename = "hostIP", alias = "HostIP")]
    host_ip: String,
}

#[derive(Deserialize)]
struct Valid {
    #[serde(rename = "containerID")]
    container: String,
    ifname: String,
}

impl Call {
    pub(crate) fn read(env: Env<'_>, config: &Value) -> Result<Self, Failure> {
        let command = required_var(env, "CNI_COMMAND")?;
        let min_version = match command.as_str() {
            "ADD" | "DEL" => VERSIONS[0],
            "CHECK" => "0.4.0",
            "STATUS" | "GC" => "1.1.0",
            _ => {
                return Err(Code::Environment.error(format!(
                    "CNI_COMMAND={command} is unknown: use ADD, DEL, CHECK, STATUS, GC or VERSION"
                )));
            }
        };
        let version: String = field(config, "cniVersion")?.unwrap_or_default();
        let supported: Vec<&str> =
            VERSIONS.into_iter().filter(|known| *known >= min_version).collect();
        if !supported.contains(&version.as_str()) {
            return Err(Code::Version.error(format!(
                "cniVersion \"{version}\" is not supported for {command}: use {}",
                supported.join(", ")
            )));
        }
        let socket = field(config, "socket")?.unwrap_or_else(|| DEFAULT_SOCKET.into());
        if command != "DEL" {
            check_keys(config)?;
        }
        let prev_result = || field::<Map<_, _>>(config, "prevResult");
        let verb = match command.as_str() {
            "ADD" => {
                let (request, dns) = add(env, config)?;
                Verb::Add {
                    request: Box::new(request),
                    limit: bandwidth(config)?,
                    dns,
                    prev_result: prev_result()?.unwrap_or_default(),
                }
            }
            "DEL" => {
                required_var(env, "CNI_CONTAINERID").and(required_var(env, "CNI_IFNAME"))?;
                Verb::Del(key(env, config).ok())
            }
            "CHECK" => {
                let missing =
                    || Code::Config.error("CHECK needs prevResult: pass the result of ADD");
                Verb::Check {
                    key: key(env, config)?,
                    prev_result: prev_result()?.ok_or_else(missing)?,
                }
            }
            "STATUS" => {
                bandwidth(config)?;
                Verb::Status { network: network(config)?, service: service(config)? }
            }
            _ => gc(config)?,
        };
        Ok(Self { version, socket, verb })
    }
}

fn required_var(env: Env<'_>, name: &str) -> Result<String, Failure> {
    env(name).ok_or_else(|| Code::Environment.error(format!("{name} is required but not set")))
}

/// Parses a key's value. Returns `None` if the key is missing or null.
fn field<T: DeserializeOwned>(object: &Value, key: &str) -> Result<Option<T>, Failure> {
    let invalid = |error| Code::Config.error(format!("the key \"{key}\" is invalid: {error}"));
    Option::deserialize(&object[key]).map_err(invalid)
}

/// Whether a value is null or empty. Container runtimes send such values, and the plugin treats
/// their keys as absent.
fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(all) => all.is_empty(),
        Value::Object(all) => all.values().all(is_empty),
        Value::Bool(_) | Value::Number(_) => false,
    }
}

fn check_keys(config: &Value) -> Result<(), Failure> {
    let check = |object: &Value, prefix: &str, known: &[&str], implicit: &[&str]| {
        let mut keys = object.as_object().into_iter().flatten();
        let is_known = |key: &str| known.contains(&key) || implicit.contains(&key);
        let unknown = keys.find(|(key, value)| !is_known(key) && !is_empty(value));
        let Some((key, value)) = unknown else { return Ok(()) };
        let why = match key.as_str() {
            "ipam" => "the cluster leases the addresses; leave it out".to_owned(),
            _ => format!("mesh-cni accepts {}", known.join(", ")),
        };
        Err(Code::Unsupported.error(format!("\"{prefix}{key}\": {value} is not supported: {why}")))
    };
    check(config, "", &OPERATOR_KEYS, &RUNTIME_KEYS)?;
    check(&config["runtimeConfig"], "runtimeConfig.", &CAPABILITIES, &[])?;
    // Ignore `args.cni.labels` and everything in `args` outside `args.cni`, because they may be
    // meant for other plugins.
    check(&config["args"]["cni"], "args.cni.", &["ips", "mac"], &["labels"])
}

fn network(config: &Value) -> Result<String, Failure> {
    let name: String = field(config, "name")?.unwrap_or_default();
    if AttachmentKey::is_name(&name) {
        return Ok(name);
    }
    Err(Code::Config.error(format!("\"name\": \"{name}\" is invalid: give the name of a network")))
}

fn service(config: &Value) -> Result<Option<String>, Failure> {
    match field::<String>(config, "service")?.filter(|name| !name.is_empty()) {
        Some(name) if !AttachmentKey::is_name(&name) => Err(Code::Config
            .error(format!("\"service\": \"{name}\" is invalid: give the name of a service"))),
        name => Ok(name),
    }
}

fn key(env: Env<'_>, config: &Value) -> Result<AttachmentKey, Failure> {
    let checked = |name: &str, is_valid: fn(&str) -> bool, rule: &str| {
        let value = required_var(env, name)?;
        match is_valid(&value) {
            true => Ok(value),
            false => Err(Code::Environment.error(format!("{name}={value} is invalid: {rule}"))),
        }
    };
    let id = "use up to 128 letters, digits, `_`, `.` and `-`, beginning with a letter or digit";
    let ifname = "use up to 15 characters, without `/`, `:`, `%` or whitespace";
    Ok(AttachmentKey {
        network: network(config)?,
        container: checked("CNI_CONTAINERID", AttachmentKey::is_name, id)?,
        interface: checked("CNI_IFNAME", AttachmentKey::is_interface, ifname)?,
    })
}

/// Parses `CNI_ARGS`, skipping keys with empty values.
fn args(env: Env<'_>) -> Result<BTreeMap<String, String>, Failure> {
    let mut args = BTreeMap::new();
    for pair in env("CNI_ARGS").unwrap_or_default().split(';').filter(|pair| !pair.is_empty()) {
        let invalid = || Code::Environment.error(format!("CNI_ARGS has `{pair}`: write KEY=VALUE"));
        let (key, value) = pair.split_once('=').ok_or_else(invalid)?;
        args.extend((!value.is_empty()).then(|| (key.to_owned(), value.to_owned())));
    }
    let is_true = |value: &String| value == "1" || value.eq_ignore_ascii_case("true");
    let unknown = args.keys().find(|key| !ARGS.contains(&key.as_str()) && !key.starts_with("K8S_"));
    match unknown.filter(|_| !args.get("IgnoreUnknown").is_some_and(is_true)) {
        None => Ok(args),
        Some(key) => Err(Code::Environment.error(format!(
            "CNI_ARGS has the unknown key {key}: add IgnoreUnknown=1, or use {}",
            ARGS[1..].join(", ")
        ))),
    }
}

fn add(env: Env<'_>, config: &Value) -> Result<(Attach, Dns), Failure> {
    let (key, netns) = (key(env, config)?, required_var(env, "CNI_NETNS")?.into());
    let (mut args, runtime) = (args(env)?, &config["runtimeConfig"]);
    let ips = field(runtime, "ips")?.filter(|ips: &Vec<String>| !ips.is_empty());
    let from_args = args.get("IP").map(|all| all.split(',').map(str::to_owned).collect());
    let ips: Vec<String> =
        ips.or(field(&config["args"]["cni"], "ips")?).or(from_args).unwrap_or_default();
    let (address, address6) = addresses(&ips)?;
    let mut aliases: BTreeMap<String, Option<Vec<String>>> =
        field(runtime, "aliases")?.unwrap_or_default();
    let mappings: Vec<Mapping> = field(runtime, "portMappings")?.unwrap_or_default();
    let dns = field(if is_empty(&runtime["dns"]) { config } else { runtime }, "dns")?;
    let mut dns: Dns = dns.unwrap_or_default();
    // podman passes the container's name as the pod name.
    let name = args.remove("MESH_NAME").or_else(|| args.remove("K8S_POD_NAME"));
    let service = service(config)?;
    let ports = mappings.iter().map(port).collect::<Result<Vec<_>, _>>()?;
    let request = Attach {
        netns,
        // Runtimes allow dots in names, but the cluster requires a single DNS label.
        name: name.unwrap_or_else(|| dns_label(&key.container)).replace('.', "-"),
        aliases: aliases.remove(&key.network).flatten().unwrap_or_default(),
        address,
        address6,
        mac: mac(config, args.remove("MAC"))?,
        service: args.remove("MESH_SERVICE").or(service),
        bindings: bindings(&mappings, &ports)?,
        ports,
        dns_servers: dns.nameservers.take().unwrap_or_default(),
        key,
    };
    Ok((request, dns))
}

/// The lower of the operator's limit and the runtime's.
fn bandwidth(config: &Value) -> Result<Bandwidth, Failure> {
    let of_operator: Rates = field(config, "bandwidth")?.unwrap_or_default();
    let of_runtime: Rates = field(&config["runtimeConfig"], "bandwidth")?.unwrap_or_default();

    Ok(Bandwidth::lowest([of_operator.limit()?, of_runtime.limit()?].into_iter()))
}

/// Returns up to two requested addresses, IPv4 before IPv6. Fails if two are of the same family.
/// Their syntax is left for the daemon to check.
fn addresses(ips: &[String]) -> Result<(Option<String>, Option<String>), Failure> {
    let (ipv6, ipv4): (Vec<_>, Vec<_>) = ips.iter().cloned().partition(|ip| ip.contains(':'));
    if ipv4.len() > 1 || ipv6.len() > 1 {
        return Err(Code::Unsupported.error(format!(
            "\"ips\": {ips:?} is not supported: an interface has one address of each family"
        )));
    }
    let mut sorted = ipv4.into_iter().chain(ipv6);
    Ok((sorted.next(), sorted.next()))
}

/// Picks the requested MAC address. `runtimeConfig` takes precedence over `args.cni`, and both over
/// `CNI_ARGS`.
fn mac(config: &Value, from_args: Option<String>) -> Result<Option<String>, Failure> {
    let mac_in = |object| Ok(field(object, "mac")?.filter(|text: &String| !text.is_empty()));
    let from_config = mac_in(&config["runtimeConfig"])?.or(mac_in(&config["args"]["cni"])?);
    let (text, code, name) = match (from_config, from_args) {
        (Some(text), _) => (text, Code::Config, "\"mac\""),
        (None, Some(text)) => (text, Code::Environment, "MAC in CNI_ARGS"),
        (None, None) => return Ok(None),
    };
    let mac = text.parse().and_then(Mac::for_interface);
    Ok(Some(mac.map_err(|why| code.error(format!("{name} is invalid: {why}")))?.to_string()))
}

/// Converts a container id to a DNS label. An id that is too long for a label is cut to 12
/// characters, the short form that runtimes display.
fn dns_label(container: &str) -> String {
    let length = if container.len() > 63 { 12 } else { 63 };
    let label: String = container.replace('.', "-").chars().take(length).collect();
    label.trim_end_matches(['-', '_']).to_owned()
}

fn unsupported(key: &str, value: &str, why: &str) -> Failure {
    Code::Unsupported
        .error(format!("\"{key}\": \"{value}\" in portMappings is not supported: {why}"))
}

fn port(mapping: &Mapping) -> Result<PortSpec, Failure> {
    let protocol = match mapping.protocol.to_ascii_lowercase().as_str() {
        "" | "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        "sctp" => Protocol::Sctp,
        other => return Err(unsupported("protocol", other, "use tcp, udp or sctp")),
    };
    Ok(PortSpec { protocol, target: mapping.container_port, published: mapping.host_port })
}

/// Parses a `hostIP`. As in the plugin `portmap`, `0.0.0.0` means all IPv4 addresses, and `::` all
/// IPv6 addresses.
fn place(host_ip: &str) -> Result<Place, Failure> {
    if host_ip.parse::<IpAddr>().is_err() {
        return Err(unsupported("hostIP", host_ip, "give an address, like 127.0.0.1 or ::1"));
    }
    let split = Place::split(host_ip);
    split.map(|(place, _)| place).map_err(|why| unsupported("hostIP", host_ip, &why.to_string()))
}

/// Returns the host addresses to which `ports` are restricted. If any mapping of a port has no
/// `hostIP`, the port is published on all addresses and gets no entry.
fn bindings(mappings: &[Mapping], ports: &[PortSpec]) -> Result<Bindings, Failure> {
    let (unbound, bound): (Vec<_>, Vec<_>) =
        mappings.iter().zip(ports).partition(|(mapping, _)| mapping.host_ip.is_empty());
    let mut bindings = Vec::new();
    for (mapping, port) in bound {
        let place = place(&mapping.host_ip)?;
        if unbound.iter().all(|(_, other)| *other != port) {
            let published = Some(port.published..=port.published);
            bindings.push(Binding {
                place,
                published,
                target: None,
                protocol: Some(port.protocol),
            });
        }
    }
    Ok(Bindings(bindings))
}

fn gc(config: &Value) -> Result<Verb, Failure> {
    let network = network(config)?;
    // A missing list of valid attachments is an error, because treating it as empty would detach
    // everything. Null is accepted, because libcni writes an empty list that way.
    let key = [VALID_ATTACHMENTS, "cni.dev/attachments"]
        .into_iter()
        .find(|key| config.get(key).is_some());
    let key = key
        .ok_or_else(|| Code::Config.error(format!("GC needs the list \"{VALID_ATTACHMENTS}\"")))?;
    let valid: Vec<Valid> = field(config, key)?.unwrap_or_default();
    let key = |Valid { container, ifname }| AttachmentKey {
        network: network.clone(),
        container,
        interface: ifname,
    };
    let valid = valid.into_iter().map(key).collect();
    Ok(Verb::Gc { network, valid })
}

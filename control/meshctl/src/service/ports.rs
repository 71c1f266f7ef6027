//! The ports of an existing service: `--publish-add`, `--publish-rm`, and how lists show them.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use clap::Args;
use mesh_api::{Port, strip_nulls};
use mesh_types::{binding::BINDINGS_LABEL, spec::PortSpec};
use serde_json::{Value, json};

use super::{
    bindings::{Places, name},
    publish::{self, Published},
    spec::{list, object},
};
use crate::{output::warning, usage::Usage};

#[derive(Debug, Default, Args)]
pub(super) struct PortChangeArgs {
    /// Publish a port, as in `service create --publish`, or publish it at one more address or link
    /// (may be repeated)
    #[arg(long, value_parser = publish::parse, value_name = "PORT")]
    publish_add: Vec<Vec<Published>>,
    /// Remove a published port, or all ports with this target: [PUBLISHED:]TARGET[/PROTOCOL]. With
    /// an address or link as prefix, unpublish the port only there (may be repeated)
    #[arg(long, value_parser = publish::parse, value_name = "PORT")]
    publish_rm: Vec<Vec<Published>>,
}

/// A port of a service spec, both parsed and as its original JSON. The JSON preserves any fields
/// that meshctl does not know.
type Entry = (PortSpec, Value);

/// The ports of a spec in their order. They have an index, because a range names thousands.
#[derive(Default)]
struct Ports {
    /// A removed port leaves a gap, so that the others keep their positions.
    entries: Vec<Option<Value>>,
    positions: BTreeMap<PortSpec, Vec<usize>>,
}

impl Ports {
    fn push(&mut self, (key, port): Entry) {
        self.positions.entry(key).or_default().push(self.entries.len());
        self.entries.push(Some(port));
    }

    fn get_mut(&mut self, key: PortSpec) -> Option<&mut Value> {
        self.entries[*self.positions.get(&key)?.first()?].as_mut()
    }

    fn remove(&mut self, key: PortSpec) {
        for position in self.positions.remove(&key).unwrap_or_default() {
            self.entries[position] = None;
        }
    }

    /// The ports with the protocol and the target of `port`.
    fn with_target(&self, port: PortSpec) -> impl Iterator<Item = PortSpec> {
        let range = PortSpec { published: 0, ..port }..=PortSpec { published: u16::MAX, ..port };
        self.positions.range(range).map(|(key, _)| *key)
    }
}

impl PortChangeArgs {
    /// Applies the flags to a spec's ports, and to the label `mesh.publish-on`, which restricts
    /// ports to addresses or interfaces.
    pub(super) fn apply(&self, spec: &mut Value) -> Result<()> {
        if self.publish_add.is_empty() && self.publish_rm.is_empty() {
            return Ok(());
        }
        let label = spec["Labels"][BINDINGS_LABEL].as_str().map(str::to_owned);
        let spec_ports = list(object(spec, &["EndpointSpec"])?, "Ports")?;
        let mut ports = Ports::default();
        for port in spec_ports.drain(..) {
            ports.push(entry(port)?);
        }
        let places = Places::new(label.as_deref(), ports.positions.keys().copied());
        let mut places = places.map_err(Usage)?;
        for removed in self.publish_rm.iter().flatten() {
            remove(&mut ports, &mut places, removed);
        }
        for added in self.publish_add.iter().flatten() {
            add(&mut ports, &mut places, added);
        }
        spec_ports.extend(ports.entries.into_iter().flatten());
        let new = places.label().map_err(Usage)?;
        if new != label {
            let labels = object(spec, &["Labels"])?;
            labels.remove(BINDINGS_LABEL);
            labels.extend(new.map(|new| (BINDINGS_LABEL.to_owned(), json!(new))));
        }
        Ok(())
    }
}

fn entry(json: Value) -> Result<Entry> {
    let mut known = json.clone();
    strip_nulls(&mut known);
    let port = serde_json::from_value(known).context("cannot read a port of the service")?;
    Ok((Published { port, place: None }.key(), json))
}

fn remove(ports: &mut Ports, places: &mut Places, removed: &Published) {
    let (requested, place) = (removed.key(), removed.place.as_ref());
    let is_match = |port: &PortSpec| {
        [0, port.published].contains(&requested.published)
            && place.is_none_or(|place| places.has(*port, place))
    };
    let matching: Vec<PortSpec> = ports.with_target(requested).filter(is_match).collect();
    if matching.is_empty() {
        let at = place.map(|place| format!(" at {place} in particular")).unwrap_or_default();
        // Removing a port that is not published is only a warning, so that repeating the command
        // succeeds.
        warning(format!("the service does not publish {}{at}", name(requested)));
    }
    for port in matching {
        if places.remove(port, place) {
            ports.remove(port);
        }
    }
}

fn add(ports: &mut Ports, places: &mut Places, added: &Published) {
    let (key, port) = (added.key(), json!(added.port));
    let on_host = |port: &Value| port["PublishMode"] == "host";
    match ports.get_mut(key) {
        Some(other) if on_host(other) != on_host(&port) => *other = port,
        Some(_) => {}
        None => ports.push((key, port)),
    }
    places.add(key, added.place.as_ref());
    if added.place.is_none() && !places.explicit(key).is_empty() {
        let bound = Vec::from_iter(places.explicit(key).iter().map(ToString::to_string)).join(", ");
        let port = name(key);
        warning(format!(
            "port {port} answers only at {bound}: to publish it everywhere, use --publish-rm \
             {port} together with --publish-add"
        ));
    }
}

/// The addresses and interfaces on which a port is published, for display. `*` stands for all.
pub(super) fn place_names(port: &Port) -> impl Iterator<Item = &str> {
    port.publish_on.iter().map(String::as_str).chain(port.publish_on.is_empty().then_some("*"))
}

/// Formats published ports as `*:8080->80/tcp`. A port that is restricted to addresses or
/// interfaces appears once for each: `127.0.0.1:8080->80/tcp`. Consecutive ports become a range:
/// `*:8000-8010->80-90/tcp`.
pub(crate) fn listed(ports: &[Port]) -> String {
    // Ports with `mode=host` are left out, because task lists such as `service ps` show them.
    let ingress = ports.iter().filter(|port| port.publish_mode != "host");
    let mut sorted = Vec::new();
    for port in ingress {
        let kinds = place_names(port).map(|place| (port.protocol.as_str(), place));
        sorted.extend(kinds.map(|kind| (kind, port.published_port, port.target_port)));
    }
    sorted.sort_unstable();
    let range = |first: u32, last: u32| match first == last {
        true => first.to_string(),
        false => format!("{first}-{last}"),
    };
    let ranges =
        sorted.chunk_by(|item, next| (item.0, item.1 + 1, item.2 + 1) == *next).map(|ports| {
            let (((protocol, place), published, target), last) = (ports[0], ports[ports.len() - 1]);
            format!("{place}:{}->{}/{protocol}", range(published, last.1), range(target, last.2))
        });
    ranges.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        change: PortChangeArgs,
    }

    /// Returns the ports and the `mesh.publish-on` label after an update. In `flags`, `+` adds a
    /// port and `-` removes one.
    fn changed(ports: &str, label: &str, flags: &str) -> Result<(String, String)> {
        let flag = |flag: &str| match flag.split_at(1) {
            ("+", port) => format!("--publish-add={port}"),
            (_, port) => format!("--publish-rm={port}"),
        };
        let line = ["update".to_owned()].into_iter().chain(flags.split(' ').map(flag));
        let ports = ports.split(' ').flat_map(|port| publish::parse(port).unwrap());
        let ports = Vec::from_iter(ports.map(|item| item.port));
        let mut spec = json!({"EndpointSpec": {"Ports": ports}});
        if !label.is_empty() {
            spec["Labels"][BINDINGS_LABEL] = json!(label);
        }
        Flags::try_parse_from(line)?.change.apply(&mut spec)?;
        let ports = spec["EndpointSpec"]["Ports"].as_array().unwrap().iter();
        let ports = Vec::from_iter(ports.map(|port| name(entry(port.clone()).unwrap().0)));
        let label = spec["Labels"][BINDINGS_LABEL].as_str().unwrap_or_default();
        Ok((ports.join(" ").replace("/tcp", ""), label.to_owned()))
    }

    #[test]
    fn the_label_follows_the_ports() {
        for (ports, label, flags, new_ports, new_label) in [
            ("1:1", "", "+lo:2:2", "1:1 2:2", "lo:2/tcp"),
            ("1:1", "", "+lo:1:1", "1:1", "lo:1/tcp"),
            ("1:1", "lo:1", "+eth1:1:1", "1:1", "lo:1,eth1:1/tcp"),
            ("1:1", "eth1", "+lo:1:1 +2:2", "1:1 2:2", "eth1,eth1:1/tcp,lo:1/tcp"),
            ("1:1", "lo:1", "+1:1", "1:1", "lo:1"),
            ("1:1", "lo:1", "-1:1 +1:1", "1:1", ""),
            ("1:1", "lo:1,eth1:1", "-eth1:1:1", "1:1", "lo:1/tcp"),
            ("1:1", "lo,eth1", "-eth1:1:1", "1:1", "lo,eth1,lo:1/tcp"),
            ("1:1 2:2", "lo:1", "-lo:1:1", "2:2", ""),
            ("1:1", "", "-lo:1:1", "1:1", ""),
            ("1:1 1:1/udp", "lo:1", "-1", "1:1/udp", "lo:1/udp"),
            ("1-3:1-3", "lo:1-3", "-2 +eth1:2:2", "1:1 3:3 2:2", "lo:1,lo:3,eth1:2/tcp"),
            ("80 8080:80", "lo::80", "-8080:80", "80", "lo::80/tcp"),
            ("80 30000:9", "lo:30000-32767", "-9", "80", "lo:30001-32767"),
            ("65535:1", "lo:65535", "-1", "", ""),
        ] {
            let expected = (new_ports.to_owned(), new_label.to_owned());
            assert_eq!(changed(ports, label, flags).unwrap(), expected, "{label} {flags}");
        }
    }

    #[test]
    fn a_change_that_would_reach_another_port_is_refused() {
        for (ports, label, flags) in [
            ("8080:80", "lo:8080", "+eth1::80"),
            ("80", "eth1::80", "+lo:8080:80"),
            ("80 8080:80", "lo::80,eth1::80", "-eth1:8080:80"),
            ("80", "no place", "+81"),
        ] {
            assert!(changed(ports, label, flags).unwrap_err().is::<Usage>(), "{label} {flags}");
        }
    }

    #[test]
    fn ports_are_printed_like_docker() {
        let port = |published_port, target_port, protocol: &str| Port {
            protocol: protocol.into(),
            target_port,
            published_port,
            ..Port::default()
        };
        let same = [port(8081, 80, "tcp"), port(8080, 80, "tcp")];
        assert_eq!(listed(&same), "*:8080->80/tcp, *:8081->80/tcp");
        let mut range: Vec<Port> = (0..=10).map(|at| port(8010 - at, 90 - at, "tcp")).collect();
        range.extend([port(8011, 91, "udp"), port(7, 7, "tcp"), port(8012, 92, "tcp")]);
        let folded = "*:7->7/tcp, *:8000-8010->80-90/tcp, *:8012->92/tcp, *:8011->91/udp";
        assert_eq!(listed(&range), folded);
        assert_eq!(listed(&[]), "");
        let bound = Port { publish_on: vec!["[::1]".into(), "eth1".into()], ..port(8, 8, "tcp") };
        let text = listed(&[port(7, 7, "tcp"), bound]);
        assert_eq!(text, "*:7->7/tcp, [::1]:8->8/tcp, eth1:8->8/tcp");
    }
}

//! Expands the short forms of ports, mounts, and references to secrets and configs.

use anyhow::{Result, bail};

use super::{
    scalar,
    yaml::{Node, Value},
};
use crate::service::{Published, published};

/// The mount propagation modes.
const PROPAGATIONS: [&str; 6] = ["private", "rprivate", "shared", "rshared", "slave", "rslave"];
/// Mount options that are accepted and ignored, such as SELinux relabelling and Docker Desktop's
/// cache modes.
const IGNORED_OPTIONS: [&str; 7] =
    ["z", "Z", "cached", "delegated", "consistent", "default", "volume-nocopy=false"];
/// The digits of common octal file modes. A decimal mode in this list, such as `644`, was almost
/// certainly meant as `0644`.
const MODES: [i128; 16] =
    [400, 440, 444, 600, 640, 644, 660, 664, 666, 700, 744, 750, 755, 770, 775, 777];

/// Builds the long form of a Compose entry as a YAML mapping of `fields`, omitting null values. The
/// mapping gets the file position of `origin`, the short form, so that errors point to what the
/// user wrote.
fn long(origin: &Node, fields: impl IntoIterator<Item = (&'static str, Value)>) -> Node {
    let present = fields.into_iter().filter(|(_, value)| *value != Value::Null);
    let field =
        |(key, value): (&str, Value)| (key.to_owned(), Node { at: origin.at.clone(), value });
    Node { at: origin.at.clone(), value: Value::Map(present.map(field).collect()) }
}

/// Expands `8080:80`, `[::1]:8000-8001:80-81/udp` or `80` to one long form per port.
pub(super) fn ports(item: Node, path: &str) -> Result<Vec<Node>> {
    let text = match &item.value {
        Value::Plain(text) => scalar::int(text).map_or(text.clone(), |port| port.to_string()),
        Value::Text(text) => text.clone(),
        _ => return Ok(vec![item]),
    };
    let ports = match published(&text) {
        Ok(ports) => ports,
        Err(why) => bail!("{}: {path}: `{text}`: {why}", item.at),
    };
    let port = |Published { port, place }: Published| {
        let published = i64::from(port.published_port);
        let fields = [
            ("mode", Value::Text(port.publish_mode)),
            ("host_ip", place.map_or(Value::Null, |place| Value::Text(place.to_string()))),
            ("target", Value::Int(port.target_port.into())),
            ("published", if published == 0 { Value::Null } else { Value::Int(published) }),
            ("protocol", Value::Text(port.protocol)),
        ];
        long(&item, fields)
    };
    Ok(ports.into_iter().map(port).collect())
}

/// Validates a port in its long form.
pub(super) fn check_port(port: &Node, path: &str) -> Result<()> {
    let published_port = port.int("published").filter(|port| *port != 0);
    let present = [
        ("target", port.int("target").map(|port| port.to_string())),
        ("published", published_port.map(|port| port.to_string())),
        ("protocol", port.text("protocol")),
        ("mode", port.text("mode")),
    ];
    let present = present.into_iter().filter_map(|(key, value)| Some(format!("{key}={}", value?)));
    match published(&present.collect::<Vec<_>>().join(",")) {
        Ok(_) => Ok(()),
        Err(why) => bail!("{}: {path}: {why}", port.at),
    }
}

/// Expands `SOURCE:TARGET:OPTIONS`, or a bare target, to the long form.
pub(super) fn mount(item: Node, path: &str) -> Result<Node> {
    let (Value::Plain(text) | Value::Text(text)) = &item.value else { return Ok(item) };
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, options) = match parts[..] {
        [target] => ("", target, ""),
        [source, target] => (source, target, ""),
        [source, target, options] => (source, target, options),
        _ => bail!("{}: {path}: `{text}` has too many colons: use SOURCE:TARGET:ro", item.at),
    };
    if !target.starts_with('/') || parts.contains(&"") {
        bail!(
            "{}: {path}: `{text}` is not a valid mount: use SOURCE:/PATH, where the path in the \
             containers begins with `/`",
            item.at
        );
    }
    let (mut read_only, mut bind, mut volume) = (Value::Null, Value::Null, Value::Null);
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" => read_only = Value::Flag(true),
            "rw" => read_only = Value::Null,
            "nocopy" => volume = long(&item, [("nocopy", Value::Flag(true))]).value,
            option if PROPAGATIONS.contains(&option) => {
                bind = long(&item, [("propagation", Value::Text(option.to_owned()))]).value;
            }
            option if IGNORED_OPTIONS.contains(&option) => {}
            _ => bail!("{}: {path}: `{text}`: there is no option `{option}`", item.at),
        }
    }
    let kind = if source.starts_with(['.', '/', '~']) { "bind" } else { "volume" };
    let source = if source.is_empty() { Value::Null } else { Value::Text(source.to_owned()) };
    let fields = [
        ("type", Value::Text(kind.to_owned())),
        ("source", source),
        ("target", Value::Text(target.to_owned())),
        ("read_only", read_only),
        ("bind", bind),
        ("volume", volume),
    ];
    Ok(long(&item, fields))
}

/// Expands a reference to a secret or config from a bare name to the long form.
///
/// A reference that is already in the long form is returned unchanged. It gets a warning if its
/// file mode is a decimal number such as `644`, which was probably meant as octal.
pub(super) fn file_use(item: Node, path: &str, warnings: &mut Vec<String>) -> Node {
    match &item.value {
        Value::Plain(text) | Value::Text(text) => {
            long(&item, [("source", Value::Text(text.clone()))])
        }
        Value::Map(fields) => {
            let mode = fields.iter().find(|(key, _)| key == "mode").map(|(_, mode)| &mode.value);
            if let Some(Value::Plain(text)) = mode
                && let Some(mode) = scalar::int(text).filter(|mode| MODES.contains(mode))
                && !text.starts_with('0')
            {
                warnings.push(format!(
                    "{}: {path}: the mode {text} is a decimal number, which is 0{mode:o}: write \
                     0{text} for octal",
                    item.at
                ));
            }
            item
        }
        _ => item,
    }
}

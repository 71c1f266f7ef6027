//! Prepares a loaded file for `stack config`, so that `docker stack` accepts the output.
//!
//! Docker validates a file against the schema of its `version`. Our loader expands short syntax and
//! concatenates the lists of several files. That schema may reject the result even though it
//! accepted the original files.

use std::collections::BTreeSet;

use mesh_types::binding::BINDINGS_LABEL;

use super::{
    access,
    load::objects_mut,
    print, spec,
    yaml::{Node, Value},
};
use crate::service::bytes;

/// A printed Compose file declares at least this minor version, that is, 3.8. That version allows
/// the long syntax of every key, and lacks only the keys in [`LATER_KEYS`].
const LONG_FORMS: u8 = 8;

/// The service keys that are newer than Compose format 3.8, each with the minor version that
/// introduced it.
const LATER_KEYS: [(&[&str], u8); 3] = [
    (&["deploy", "resources", "limits", "pids"], 9),
    (&["healthcheck", "start_interval"], 12),
    (&["oom_score_adj"], 13),
];

/// Rewrites a Compose file so that Docker's schema accepts it, without changing its meaning.
pub(super) fn make_portable(file: &mut Node) {
    raise_version(file);
    objects_mut(file, "networks").for_each(|(_, network)| families_to_options(network));
    for (name, service) in objects_mut(file, "services") {
        places_to_label(name, service);
        shorten_devices(service);
        for key in ["cap_add", "cap_drop", "devices", "dns", "dns_search", "extra_hosts", "ports"] {
            remove_repeats(service, key);
        }
        objects_mut(service, "networks").for_each(|(_, joined)| remove_repeats(joined, "aliases"));
        for (_, limit) in objects_mut(service, "ulimits") {
            for key in ["soft", "hard"] {
                limit.set(key, Value::Int(limit.int(key).unwrap_or(0)));
            }
        }
        if let Some(Node { value: Value::List(mounts), .. }) = service.get_mut("volumes") {
            mounts.iter_mut().for_each(complete_mount);
        }
    }
}

/// Raises `version` just enough to allow the file's content. It goes no higher, because an older
/// `docker` refuses versions that it does not know. A missing version or a bare `3` is left alone,
/// since both mean the newest.
fn raise_version(file: &mut Node) {
    let minor = |version: String| version.strip_prefix("3.")?.parse::<u8>().ok();
    let Some(written) = file.text("version").and_then(minor) else { return };
    let services = file.get("services").map(Node::fields).unwrap_or_default();
    let is_used = |path: &[&str]| {
        let has =
            |service: &Node| path.iter().try_fold(service, |node, key| node.get(key)).is_some();
        services.iter().any(|(_, service)| has(service))
    };
    let needed = LATER_KEYS.iter().filter(|(path, _)| is_used(path)).map(|(_, minor)| *minor);
    let minor = needed.fold(written.max(LONG_FORMS), u8::max);
    file.set("version", Value::Text(format!("3.{minor}")));
}

/// Moves each port's `host_ip`, which Docker's schema lacks, to the label `mesh.publish-on`.
/// Changes nothing if the ports are invalid.
fn places_to_label(name: &str, service: &mut Node) {
    if service.items("ports").iter().all(|port| port.get("host_ip").is_none()) {
        return;
    }
    let labels = service.get("deploy").map(|deploy| spec::texts(deploy, "labels"));
    let mut labels = labels.unwrap_or_default();
    let converted = spec::ports(name, service, &mut labels);
    let (Ok(_), Some(label)) = (converted, labels.remove(BINDINGS_LABEL)) else { return };
    set_below(service, &["deploy", "labels"], BINDINGS_LABEL, label);
    if let Some(Node { value: Value::List(ports), .. }) = service.get_mut("ports") {
        let mut seen = BTreeSet::new();
        ports.retain_mut(|port| {
            port.take("host_ip").is_none() || seen.insert(spec::port(port).ok().map(|it| it.key()))
        });
    }
}

/// Converts devices to `SOURCE:TARGET:PERMISSIONS`, the only form that Docker's schema allows.
fn shorten_devices(service: &mut Node) {
    if let Some(Node { value: Value::List(devices), .. }) = service.get_mut("devices") {
        for device in devices {
            device.value = Value::Text(access::short_form(device));
        }
    }
}

/// Replaces a network's `enable_ipv4` and `enable_ipv6` with the equivalent driver options, because
/// Docker's schema lacks those keys.
fn families_to_options(network: &mut Node) {
    for key in ["enable_ipv4", "enable_ipv6"] {
        let option = format!("com.docker.network.{key}");
        let has_option = network.get("driver_opts").is_some_and(|all| all.get(&option).is_some());
        if let Some(on) = network.flag(key).filter(|_| !has_option) {
            network.take(key);
            set_below(network, &["driver_opts"], &option, on.to_string());
        }
    }
}

/// Sets `key` to the string `text` in the nested YAML mapping at `path`. Creates any missing
/// mapping along the path.
fn set_below(node: &mut Node, path: &[&str], key: &str, text: String) {
    let Some((first, rest)) = path.split_first() else {
        return node.set(key, Value::Text(text));
    };
    if node.get(first).is_none() {
        node.set(first, Value::Map(Vec::new()));
    }
    if let Some(inner) = node.get_mut(first) {
        set_below(inner, rest, key, text);
    }
}

fn remove_repeats(node: &mut Node, key: &str) {
    if let Some(Node { value: Value::List(items), .. }) = node.get_mut(key) {
        let mut seen = BTreeSet::new();
        items.retain(|item| seen.insert(print::yaml(item, true)));
    }
}

/// Adds a mount's `type` and converts a tmpfs size to bytes, because the schema requires both.
fn complete_mount(mount: &mut Node) {
    if mount.get("type").is_none() {
        mount.set("type", Value::Text("volume".to_owned()));
    }
    if let Some(tmpfs) = mount.get_mut("tmpfs")
        && let Some(size) = tmpfs.text("size").and_then(|size| bytes(&size).ok())
    {
        tmpfs.set("size", Value::Int(size));
    }
}

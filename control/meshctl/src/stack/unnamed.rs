//! Guards external objects whose `name` is empty, as an unset variable leaves it.
//!
//! The name of such an object is its key in the file, `data`. Earlier releases used `STACK_data`,
//! and services may have written to that volume. A deployment must not switch them silently.

use anyhow::Result;
use mesh_api::{Network, ServiceSpec};

use super::{services_of, spec::is_external, yaml::Node};
use crate::{
    client::{Client, escape, is_missing},
    output::warning,
    service::spec_of,
};

/// An external object with an empty name.
#[derive(Debug)]
pub(super) struct Unnamed {
    /// `volume`, `network`, `secret` or `config`.
    kind: &'static str,
    /// Its key in the file, which is also its name.
    name: String,
    /// The name that earlier releases gave it.
    former: String,
}

/// Lists the external objects of a file that have an empty name.
pub(super) fn find(stack: &str, file: &Node) -> Vec<Unnamed> {
    let mut found = Vec::new();
    for kind in ["volume", "network", "secret", "config"] {
        for (name, node) in file.get(&format!("{kind}s")).map(Node::fields).unwrap_or_default() {
            if is_external(node) && node.text("name").is_some_and(|name| name.is_empty()) {
                found.push(Unnamed { kind, name: name.clone(), former: format!("{stack}_{name}") });
            }
        }
    }
    found
}

/// Returns a refusal for each object that a deployment of `wanted` would switch.
pub(super) async fn switches(
    client: &Client,
    stack: &str,
    file: &Node,
    wanted: &[ServiceSpec],
) -> Result<Vec<String>> {
    let unnamed = find(stack, file);
    if unnamed.is_empty() {
        return Ok(Vec::new());
    }
    let services = services_of(client, stack).await?;
    let deployed = services.iter().map(spec_of).collect::<Result<Vec<_>>>()?;
    let networks: Vec<Network> = client.get("/networks").await?;
    let mut refusals = Vec::new();
    for object in unnamed {
        let on_this_node = object.kind == "volume" && volume_exists(client, &object.former).await?;
        match object.switch(&deployed, wanted, &networks, on_this_node) {
            Some(refusal) => refusals.push(refusal),
            None => object.other_nodes(&deployed, wanted).iter().for_each(warning),
        }
    }
    Ok(refusals)
}

async fn volume_exists(client: &Client, name: &str) -> Result<bool> {
    match client.get::<serde_json::Value>(&format!("/volumes/{}", escape(name))).await {
        Ok(_) => Ok(true),
        Err(err) if is_missing(&err) => Ok(false),
        Err(err) => Err(err),
    }
}

impl Unnamed {
    /// Returns a warning for a volume that no service uses yet. A removed stack may have left the
    /// former volume on a node whose volumes cannot be listed from here.
    pub(super) fn other_nodes(
        &self,
        deployed: &[ServiceSpec],
        wanted: &[ServiceSpec],
    ) -> Option<String> {
        let Self { kind, name, former } = self;
        let used = |specs: &[ServiceSpec]| specs.iter().any(|spec| uses(spec, kind, name, &[]) > 0);
        (*kind == "volume" && used(wanted) && !used(deployed)).then(|| {
            format!(
                "volume {name} is mounted, but earlier releases mounted volume {former}: if another \
                 node has data in that one, write `name: {former}`"
            )
        })
    }

    /// Explains why deploying `wanted` would switch this object, if it would. `on_this_node`: a
    /// volume with the former name exists here, as `stack rm` leaves it.
    pub(super) fn switch(
        &self,
        deployed: &[ServiceSpec],
        wanted: &[ServiceSpec],
        networks: &[Network],
        on_this_node: bool,
    ) -> Option<String> {
        let Self { kind, name, former } = self;
        let count = |spec: &ServiceSpec, name: &str| uses(spec, kind, name, networks);
        let used = |specs: &[ServiceSpec], name| specs.iter().any(|spec| count(spec, name) > 0);
        if !used(wanted, name) {
            return None;
        }
        // The file may also use the former name on purpose, under another key.
        let loses_it = |old: &&ServiceSpec| {
            let new = wanted.iter().find(|new| new.name == old.name);
            count(old, former) > new.map_or(0, |new| count(new, former))
        };
        let evidence = match deployed.iter().find(loses_it) {
            Some(service) => format!("service {} uses {kind} {former}", service.name),
            None if on_this_node && !used(deployed, name) && !used(wanted, former) => {
                format!("an earlier deployment may have written to {kind} {former}")
            }
            None => return None,
        };
        Some(format!(
            "{kind}s.{name} has an empty name, which means {kind} {name}, but {evidence}: write \
             `name: {former}` to keep that one, or `name: {name}` to switch"
        ))
    }
}

/// Counts how often a service uses an object.
fn uses(spec: &ServiceSpec, kind: &str, name: &str, networks: &[Network]) -> usize {
    let Some(container) = &spec.task_template.container_spec else { return 0 };
    match kind {
        "volume" => {
            let volumes = container.mounts.iter().filter(|mount| mount.kind == "volume");
            volumes.filter(|mount| mount.source == name).count()
        }
        "secret" => container.secrets.iter().filter(|used| used.secret_name == name).count(),
        "config" => container.configs.iter().filter(|used| used.config_name == name).count(),
        _ => {
            // The daemon returns a network's id where the file has its name.
            let id = networks.iter().find(|network| network.name == name).map(|found| &found.id);
            let targets = spec.task_template.networks.iter().map(|joined| &joined.target);
            targets.filter(|target| *target == name || Some(*target) == id).count()
        }
    }
}

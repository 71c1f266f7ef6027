//! Checks external volumes, networks, secrets and configs whose `name` is empty, for example
//! because a variable is unset.
//!
//! Such an object is named after its key in the file, such as `data`. Earlier releases used
//! `STACK_data` instead, and services may have written to a volume of that name. A deployment must
//! not silently move those services from `STACK_data` to `data`.

use anyhow::Result;
use mesh_api::{Network, ServiceSpec, VolumeNodes};

use super::{deployed::services_of, spec::is_external, yaml::Node};
use crate::{
    client::{Client, escape},
    network,
    output::warning,
    service::spec_of,
};

/// An external object with an empty name.
#[derive(Debug)]
pub(super) struct Unnamed {
    /// `volume`, `network`, `secret` or `config`.
    kind: &'static str,
    /// The object's key in the Compose file. This release uses the key as the object's name.
    name: String,
    /// The name that earlier releases gave the object.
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

/// Returns an error message for each external volume, network, secret or config that deploying
/// `desired` would silently swap for another.
///
/// This affects objects whose `name` is empty in the Compose file. This release names such an
/// object after its key in the file, whereas earlier releases also prefixed the stack's name
/// (`STACK_key`).
pub(super) async fn switches(
    client: &Client,
    stack: &str,
    file: &Node,
    desired: &[ServiceSpec],
) -> Result<Vec<String>> {
    let unnamed = find(stack, file);
    if unnamed.is_empty() {
        return Ok(Vec::new());
    }
    let services = services_of(client, stack).await?;
    let deployed = services.iter().map(spec_of).collect::<Result<Vec<_>>>()?;
    let networks = network::overlays(client).await?;
    let mut refusals = Vec::new();
    for object in unnamed {
        let mut nodes = VolumeNodes::default();
        if object.is_first_use(&deployed, desired) {
            nodes = volume_nodes(client, &object.former).await?;
        }
        match object.switch(&deployed, desired, &networks, &nodes.found) {
            Some(refusal) => refusals.push(refusal),
            None => object.unchecked_warning(&nodes.unknown).iter().for_each(warning),
        }
    }
    Ok(refusals)
}

/// Finds the nodes that have a volume.
async fn volume_nodes(client: &Client, name: &str) -> Result<VolumeNodes> {
    client.get(&format!("/mesh/volume/{}/nodes", escape(name))).await
}

impl Unnamed {
    /// Whether this is a volume that the new services (`desired`) mount and the current ones
    /// (`deployed`) do not.
    ///
    /// Earlier releases named this volume `self.former`, and a removed stack may have left data
    /// under that name. So the caller must then search the nodes for it. Returns false if `desired`
    /// also mounts `self.former`, since the Compose file then uses both names on purpose.
    pub(super) fn is_first_use(&self, deployed: &[ServiceSpec], desired: &[ServiceSpec]) -> bool {
        let Self { kind, name, former } = self;
        let used = |specs: &[ServiceSpec], name: &str| {
            specs.iter().any(|spec| uses(spec, kind, name, &[]) > 0)
        };
        *kind == "volume" && used(desired, name) && !used(deployed, name) && !used(desired, former)
    }

    /// Returns a warning if some nodes could not report whether they have the volume under the name
    /// that earlier releases gave it.
    pub(super) fn unchecked_warning(&self, unknown: &[String]) -> Option<String> {
        let Self { name, former, .. } = self;
        (!unknown.is_empty()).then(|| {
            format!(
                "volume {name} is mounted, but earlier releases mounted volume {former}, and {} \
                 could not be asked for it: if it has data there, write `name: {former}`",
                listed(unknown)
            )
        })
    }

    /// Returns an error message if deploying `desired` would switch services from `self.former`,
    /// the object's name in earlier releases, to `self.name`.
    ///
    /// `left_on` lists the nodes that have a volume named `self.former`. It is empty unless
    /// [`Self::is_first_use`] is true.
    pub(super) fn switch(
        &self,
        deployed: &[ServiceSpec],
        desired: &[ServiceSpec],
        networks: &[Network],
        left_on: &[String],
    ) -> Option<String> {
        let Self { kind, name, former } = self;
        let count = |spec: &ServiceSpec, name: &str| uses(spec, kind, name, networks);
        if desired.iter().all(|spec| count(spec, name) == 0) {
            return None;
        }
        // Detect a switch away from `former`, the name that earlier releases gave this object.
        // Count its uses instead of checking that none is left, because the Compose file may still
        // use that name on purpose, under another key.
        let drops_former = |old: &&ServiceSpec| {
            let new = desired.iter().find(|new| new.name == old.name);
            count(old, former) > new.map_or(0, |new| count(new, former))
        };
        let evidence = match deployed.iter().find(drops_former) {
            Some(service) => format!("service {} uses {kind} {former}", service.name),
            None if !left_on.is_empty() => {
                let nodes = listed(left_on);
                format!("an earlier deployment may have written to {kind} {former} on {nodes}")
            }
            None => return None,
        };
        Some(format!(
            "{kind}s.{name} has an empty name, which means {kind} {name}, but {evidence}: write \
             `name: {former}` to keep that one, or `name: {name}` to switch"
        ))
    }
}

/// Joins the first few names and counts the rest, because the list may name every node.
fn listed(names: &[String]) -> String {
    const NAMES_MAX: usize = 8;
    match names.split_at_checked(NAMES_MAX).filter(|(_, more)| !more.is_empty()) {
        Some((first, more)) => format!("{} and {} more", first.join(", "), more.len()),
        None => names.join(", "),
    }
}

/// Counts how often a service refers to the named volume, secret, config or network.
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
            // Match both the name and the id. A spec built from the Compose file refers to a
            // network by name, but a spec read from the daemon uses its id.
            let id = networks.iter().find(|network| network.name == name).map(|found| &found.id);
            let targets = spec.task_template.networks.iter().map(|joined| &joined.target);
            targets.filter(|target| *target == name || Some(*target) == id).count()
        }
    }
}

//! Creates in mesh what a plan lists and mesh lacks. The services are stopped.

use anyhow::{Context as _, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::Value;

use super::{
    findings::new_labels,
    inventory::{Inventory, id, text},
    plan::Plan,
    secrets, spec,
};
use crate::{network::confirm, output::note};

/// Returns what mesh has afterwards.
pub(super) async fn all(plan: &Plan<'_>) -> Result<Inventory> {
    let Plan { swarm, mesh, .. } = plan;
    let create = async |kind: &str, request: &Value| {
        let name = text(&request["Name"]);
        note(format!("Creating {kind} {name}"));
        let created = mesh.client.post_unit(&format!("/{kind}s/create"), Some(request)).await;
        created.with_context(|| format!("cannot create {kind} {name}"))
    };
    let mut wanted = plan.chosen("secret", &swarm.secrets);
    wanted
        .retain(|(name, _)| !mesh.secrets.contains_key(*name) && !plan.is_missing("secret", name));
    if !wanted.is_empty() {
        let question = "Read these secrets through a temporary service on this manager? [y/N] ";
        ensure!(
            plan.options.yes || confirm(question)?,
            "nothing was imported: confirm, or use --yes"
        );
        note("Reading the secrets");
        let wanted = Vec::from_iter(wanted.into_iter().map(|(_, secret)| secret));
        let contents = secrets::read(swarm, &wanted).await.context("cannot read the secrets")?;
        for (secret, content) in wanted.into_iter().zip(contents) {
            let mut request = secret["Spec"].clone();
            request["Data"] = BASE64_STANDARD.encode(content).into();
            create("secret", &request).await?;
        }
    }
    for (name, config) in plan.chosen("config", &swarm.configs) {
        if !mesh.configs.contains_key(name) {
            create("config", &config["Spec"]).await?;
        }
    }
    for network in &plan.networks {
        create("network", network).await?;
    }
    for (name, here) in &mesh.nodes {
        let labels = swarm.nodes.get(name).map(|there| new_labels(there, here)).unwrap_or_default();
        if !labels.is_empty() {
            note(format!("Labelling node {name}"));
            let add = |spec: &mut Value| {
                labels.iter().for_each(|(key, value)| spec["Labels"][key] = (*value).clone());
                Ok(())
            };
            mesh.client.modify("/nodes", &format!("/nodes/{}", id(here)), "", add).await?;
        }
    }
    let now = Inventory::read(&mesh.client).await?;
    for service in plan.groups.iter().filter(|it| !plan.is_blocked(it)).flat_map(|it| &it.services)
    {
        if !now.services.contains_key(&service.name) {
            let mut request = service.translated(swarm, &now);
            spec::stop(&mut request);
            create("service", &request).await?;
        }
    }
    Inventory::read(&mesh.client).await
}

//! `meshctl stack diff`: shows what a deployment would change, without changing anything.

use anyhow::{Result, ensure};
use clap::Args;
use mesh_api::{Network, SecretSpec, Service, ServiceSpec, User};
use mesh_types::canary::CANARY_LABEL;
use serde_json::Value;

use super::{
    FileArgs, access,
    compare::{differences, fixed_setting},
    deploy::fill_in_ids,
    deployed::{services_of, with_stack_filter},
    empty_name, name,
    resolve_image::{ImageArgs, Images, pin},
    spec::stack,
    versions::Versions,
};
use crate::{
    client::Client,
    host::Transport,
    network,
    output::{note, print_line, warning},
    secret::Kind,
    service::{spec_of, view::fetch_canary},
};

#[derive(Debug, Args)]
pub(crate) struct DiffArgs {
    #[command(flatten)]
    files: FileArgs,
    #[command(flatten)]
    images: ImageArgs,
    /// The stack's name
    #[arg(value_parser = name)]
    stack: String,
}

pub(super) async fn run(client: &Client, args: DiffArgs) -> Result<()> {
    let mut file = args.files.load()?;
    access::retain_allowed(client, &mut file).await?;
    let mut desired = stack(&args.stack, &file)?;
    let images = Images::new(args.images, &desired.services, false)?;
    let services = services_of(client, &args.stack).await?;
    desired.fixed_vips.retain_usable(&mut desired.services, &services);
    if !services.is_empty() && matches!(client.host().transport, Transport::Tls { .. }) {
        check_not_redacted(&client.get("/mesh/self").await?, &args.stack)?;
    }
    let switches = empty_name::switches(client, &args.stack, &file, &desired.services).await?;
    let mut lines: Vec<String> = switches.iter().map(|why| format!("! {why}")).collect();
    let mut hidden = Vec::new();
    let existing: Vec<Network> = client.get(&with_stack_filter("/networks", &args.stack)?).await?;
    for network in &desired.networks {
        match existing.iter().find(|existing| existing.name == network.name) {
            None => lines.push(format!("+ network {}", network.name)),
            Some(existing) => {
                lines.extend(fixed_setting(existing, network).map(|why| format!("! {why}")))
            }
        }
    }
    for (kind, definitions) in [(Kind::Secret, &desired.secrets), (Kind::Config, &desired.configs)]
    {
        for definition in definitions {
            let (noun, name) = (kind.as_str(), &definition.name);
            let versions = Versions::of(client, kind, definition).await?;
            let Some((stored, wanted)) = versions.likely(&services) else {
                lines.push(format!("+ {noun} {name}"));
                continue;
            };
            versions.select(&stored.name, &mut desired.services);
            lines.extend(secret_or_config_change(noun, stored, &wanted));
            if stored.data.is_none() && definition.data.is_some() {
                hidden.push(name);
            }
        }
    }
    let networks = network::overlays(client).await?;
    for service in &services {
        let name = service.spec["Name"].as_str().unwrap_or_default();
        if !desired.services.iter().any(|desired| desired.name == name) {
            lines.push(format!("- service {name}: the files do not have it; --prune removes it"));
        }
    }
    for mut spec in desired.services {
        let Some(service) = services.iter().find(|existing| existing.spec["Name"] == *spec.name)
        else {
            lines.push(format!("+ service {}", spec.name));
            continue;
        };
        let before = spec_of(service)?;
        // Ignore errors. The look-up fails for a secret or config that the deployment has yet to
        // create, and that must not stop the comparison.
        let _ = fill_in_ids(client, &mut spec, &mut Default::default()).await;
        pin(client, &images, &mut spec, Some(&before)).await;
        spec.task_template.force_update = before.task_template.force_update;
        lines.extend(changes(&before, &spec, &networks)?);
        lines.extend(dropped_canary(client, service, &spec, &networks).await?);
    }
    for line in &lines {
        print_line(line)?;
    }
    for name in &hidden {
        warning(format!(
            "the content of secret {name} cannot be compared; if its file has changed, \
             a deployment is refused without --rotate"
        ));
    }
    if lines.is_empty() {
        let caveat = if hidden.is_empty() { "" } else { " Secret contents were not compared." };
        note(format!("Nothing would change.{caveat}"));
    }
    Ok(())
}

/// Says so if `spec` would roll out a new version because it lacks the canary's label.
async fn dropped_canary(
    client: &Client,
    service: &Service,
    spec: &ServiceSpec,
    networks: &[Network],
) -> Result<Option<String>> {
    let mut stable = spec_of(service)?;
    if !stable.labels.contains_key(CANARY_LABEL) || spec.labels.contains_key(CANARY_LABEL) {
        return Ok(None);
    }

    if let Some(previous) = &service.previous_spec
        && fetch_canary(client, service).await?.is_some()
    {
        stable = spec_of(&Service { spec: previous.clone(), ..service.clone() })?;
        stable.task_template.force_update = spec.task_template.force_update;
    }

    let same_version = ServiceSpec { task_template: stable.task_template, ..spec.clone() };
    if differences(&same_version, spec, networks)?.is_empty() {
        return Ok(None);
    }

    Ok(Some(format!(
        "    without the label {CANARY_LABEL}, the new version goes to all replicas without a \
         verdict; keep the label in the file if you do not mean that"
    )))
}

/// Fails if the daemon redacts this stack's specs for the user. A comparison with redacted specs
/// would show false changes and miss real ones.
fn check_not_redacted(user: &User, stack: &str) -> Result<()> {
    let is_own = user.spec.stacks.contains(stack) || user.owned_stacks.contains(stack);
    let (role, name) = (&user.spec.role, &user.name);
    ensure!(
        role == "admin" || (role == "deployer" && is_own),
        "cannot compare stack {stack}, because {role} {name} sees only a part of its specs: \
         ask its deployer or an admin"
    );
    Ok(())
}

/// Describes how a secret or config differs, as far as the API reveals.
fn secret_or_config_change(noun: &str, old: &SecretSpec, new: &SecretSpec) -> Option<String> {
    let name = &new.name;
    let immutable = [
        ("file", old.data.is_some() && old.data != new.data),
        ("driver", old.driver != new.driver),
        ("template_driver", old.templating != new.templating),
    ];
    if let Some((key, _)) = immutable.iter().find(|(_, changed)| *changed) {
        return Some(format!(
            "! {noun} {name}: its {key} has changed: give it another name, or deploy with --rotate"
        ));
    }
    (old.labels != new.labels).then(|| format!("~ {noun} {name}: labels"))
}

/// Returns one line for a changed service and one for each field that would change.
fn changes(old: &ServiceSpec, new: &ServiceSpec, networks: &[Network]) -> Result<Vec<String>> {
    let changed = differences(old, new, networks)?;
    let mut lines = Vec::new();
    if !changed.is_empty() {
        lines.push(format!("~ service {}", new.name));
    }
    let describe = |value: &Value| match value {
        Value::Null => "nothing".to_owned(),
        value => value.to_string(),
    };
    lines.extend(changed.iter().map(|change| {
        format!("    {}: {} becomes {}", change.path, describe(&change.old), describe(&change.new))
    }));
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_admin_or_its_deployer_compares_a_stack() {
        let compares = |role: &str| {
            let mut user = User::default();
            user.spec.role = role.into();
            user.spec.stacks.insert("given".into());
            user.owned_stacks.insert("owned".into());
            ["given", "owned", "other"].map(|stack| check_not_redacted(&user, stack).is_ok())
        };
        assert_eq!(compares("admin"), [true; 3]);
        assert_eq!(compares("deployer"), [true, true, false]);
        assert_eq!(compares("viewer"), [false; 3]);
    }
}

//! `meshctl stack diff`: shows what a deployment would change, without changing anything.

use anyhow::{Result, ensure};
use clap::Args;
use mesh_api::{Network, Secret, SecretSpec, ServiceSpec, User};
use serde_json::Value;

use super::{
    FileArgs, access,
    compare::{differences, fixed_setting},
    deploy::{ImageArgs, fill_in_ids, pin},
    name, of_stack, services_of,
    spec::stack,
    unnamed,
};
use crate::{
    client::{Client, escape, is_missing},
    host::Transport,
    network,
    output::{note, print_line, warning},
    secret::Kind,
    service::spec_of,
};

#[derive(Debug, Args)]
pub(crate) struct DiffArgs {
    #[command(flatten)]
    files: FileArgs,
    #[command(flatten)]
    images: ImageArgs,
    /// Its name
    #[arg(value_parser = name)]
    stack: String,
}

pub(super) async fn run(client: &Client, args: DiffArgs) -> Result<()> {
    let mut file = args.files.load()?;
    access::keep_allowed(client, &mut file).await?;
    let wanted = stack(&args.stack, &file)?;
    let services = services_of(client, &args.stack).await?;
    if !services.is_empty() && matches!(client.host().transport, Transport::Tls { .. }) {
        check_sees_whole_specs(&client.get("/mesh/self").await?, &args.stack)?;
    }
    let switches = unnamed::switches(client, &args.stack, &file, &wanted.services).await?;
    let mut lines: Vec<String> = switches.iter().map(|why| format!("! {why}")).collect();
    let mut hidden = Vec::new();
    let there: Vec<Network> = client.get(&of_stack("/networks", &args.stack)?).await?;
    for network in &wanted.networks {
        match there.iter().find(|there| there.name == network.name) {
            None => lines.push(format!("+ network {}", network.name)),
            Some(there) => {
                lines.extend(fixed_setting(there, network).map(|why| format!("! {why}")))
            }
        }
    }
    for (kind, payloads) in [(Kind::Secret, &wanted.secrets), (Kind::Config, &wanted.configs)] {
        for payload in payloads {
            let (what, name) = (kind.word(), &payload.name);
            match client.get::<Secret>(&format!("{}/{}", kind.path(), escape(name))).await {
                Err(err) if is_missing(&err) => lines.push(format!("+ {what} {name}")),
                Err(err) => return Err(err),
                Ok(there) => {
                    lines.extend(payload_change(what, &there.spec, payload));
                    if there.spec.data.is_none() && payload.data.is_some() {
                        hidden.push(name);
                    }
                }
            }
        }
    }
    let networks = network::overlays(client).await?;
    for service in &services {
        let name = service.spec["Name"].as_str().unwrap_or_default();
        if !wanted.services.iter().any(|wanted| wanted.name == name) {
            lines.push(format!("- service {name}: the files do not have it; --prune removes it"));
        }
    }
    for mut spec in wanted.services {
        let Some(service) = services.iter().find(|there| there.spec["Name"] == *spec.name) else {
            lines.push(format!("+ service {}", spec.name));
            continue;
        };
        let before = spec_of(service)?;
        // Ignore errors: a secret or config that does not exist yet has no id.
        let _ = fill_in_ids(client, &mut spec, &mut Default::default()).await;
        pin(client, args.images, &mut spec, Some(&before)).await;
        spec.task_template.force_update = before.task_template.force_update;
        lines.extend(changes(&before, &spec, &networks)?);
    }
    for line in &lines {
        print_line(line)?;
    }
    for name in &hidden {
        warning(format!(
            "the content of secret {name} cannot be compared; if its file has changed, \
             a deployment is refused"
        ));
    }
    if lines.is_empty() {
        note(format!("Nothing {}would change.", if hidden.is_empty() { "" } else { "else " }));
    }
    Ok(())
}

/// A comparison with redacted specs would invent some changes and miss others.
fn check_sees_whole_specs(user: &User, stack: &str) -> Result<()> {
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
fn payload_change(what: &str, old: &SecretSpec, new: &SecretSpec) -> Option<String> {
    let name = &new.name;
    let fixed = [
        ("file", old.data.is_some() && old.data != new.data),
        ("driver", old.driver != new.driver),
        ("template_driver", old.templating != new.templating),
    ];
    if let Some((key, _)) = fixed.iter().find(|(_, changed)| *changed) {
        return Some(format!("! {what} {name}: its {key} has changed: give it another name"));
    }
    (old.labels != new.labels).then(|| format!("~ {what} {name}: labels"))
}

/// Returns one line for a changed service and one for each field that would change.
fn changes(old: &ServiceSpec, new: &ServiceSpec, networks: &[Network]) -> Result<Vec<String>> {
    let found = differences(old, new, networks)?;
    let mut lines = Vec::new();
    if !found.is_empty() {
        lines.push(format!("~ service {}", new.name));
    }
    let shown = |value: &Value| match value {
        Value::Null => "nothing".to_owned(),
        value => value.to_string(),
    };
    lines.extend(
        found.iter().map(|one| {
            format!("    {}: {} becomes {}", one.path, shown(&one.old), shown(&one.new))
        }),
    );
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
            ["given", "owned", "other"].map(|stack| check_sees_whole_specs(&user, stack).is_ok())
        };
        assert_eq!(compares("admin"), [true; 3]);
        assert_eq!(compares("deployer"), [true, true, false]);
        assert_eq!(compares("viewer"), [false; 3]);
    }
}

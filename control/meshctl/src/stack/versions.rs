//! Versions of a stack's secrets and configs, which cannot be changed once they exist.
//!
//! The first version has the plain name. Later ones are `NAME.v2` and so on, and have the name in a
//! label. The number only counts, so that nothing about the content can be learnt from it.

mod usage;

use anyhow::{Result, bail};
use mesh_api::{ErrorCause, Secret, SecretCreated, SecretSpec, Service, ServiceSpec};
use mesh_types::{error_chain, label_keys::VERSION_OF_LABEL};

pub(super) use self::usage::Usage;
use self::usage::refers;
use super::deployed::NAMESPACE;
use crate::{
    client::{Client, cause_of, escape, filter_query, is_missing},
    output::{note, print_line, warning},
    secret::Kind,
};

/// The stored versions of one definition.
pub(super) struct Versions<'a> {
    kind: Kind,
    desired: &'a SecretSpec,
    /// Each version with its number, the newest first.
    stored: Vec<(u32, Secret)>,
}

impl<'a> Versions<'a> {
    pub(super) async fn of(client: &Client, kind: Kind, desired: &'a SecretSpec) -> Result<Self> {
        let name = &desired.name;
        let filter = filter_query(&[format!("label={VERSION_OF_LABEL}={name}")])?;
        let later: Vec<Secret> = client.get(&format!("{}?{filter}", kind.path())).await?;
        let mut stored = Vec::from_iter(later.into_iter().filter_map(|it| {
            Some((it.spec.name.strip_prefix(name)?.strip_prefix(".v")?.parse().ok()?, it))
        }));
        match client.get::<Secret>(&format!("{}/{}", kind.path(), escape(name))).await {
            Ok(first) => stored.extend((first.spec.name == *name).then_some((1, first))),
            Err(err) if is_missing(&err) => {}
            Err(err) => return Err(err),
        }
        stored.sort_by_key(|(number, _)| std::cmp::Reverse(*number));
        Ok(Self { kind, desired, stored })
    }

    fn spec(&self, number: u32) -> SecretSpec {
        let mut spec = self.desired.clone();
        if number > 1 {
            spec.labels.insert(VERSION_OF_LABEL.into(), spec.name.clone());
            spec.name = format!("{}.v{number}", spec.name);
        }
        spec
    }

    /// The version that a deployment would probably use, and the spec that it would have then.
    pub(super) fn likely(&self, services: &[Service]) -> Option<(&SecretSpec, SecretSpec)> {
        let rank = |it: &Secret| (it.spec.data != self.desired.data, !is_used(it, services));
        let (number, stored) = self.stored.iter().min_by_key(|(_, it)| rank(it))?;
        Some((&stored.spec, self.spec(*number)))
    }

    /// Finds or creates the version with the desired content. Returns its name and its id.
    pub(super) async fn apply(
        &self,
        client: &Client,
        (rotate, services): (bool, &[Service]),
        applied: &mut Vec<String>,
    ) -> Result<(String, String)> {
        let (noun, path) = (self.kind.as_str(), self.kind.path());
        for (age, (number, stored)) in self.stored.iter().enumerate() {
            // A stale file must not bring back a value that was replaced, unless the user asks.
            if age > 0 && !rotate && !is_used(stored, services) {
                continue;
            }
            // The API never returns a secret's content, so an update asks the daemon to compare.
            let spec = self.spec(*number);
            if stored.spec.data.is_none() || stored.spec != spec {
                let update =
                    format!("{path}/{}/update?version={}", stored.id, stored.version.index);
                match client.post_unit(&update, Some(&spec)).await {
                    Err(err) if cause_of(&err) == Some(ErrorCause::Immutable) => continue,
                    result => result?,
                }
            }
            return Ok((spec.name, stored.id.clone()));
        }
        if !(rotate || self.stored.is_empty()) {
            bail!(
                "its file has changed (or its driver or template_driver), but an existing {noun} \
                 cannot be changed: give it another name with `name:`, or deploy with --rotate"
            );
        }
        let spec = self.spec(self.stored.first().map_or(1, |(number, _)| number.saturating_add(1)));
        print_line(format!("Creating {noun} {}", spec.name))?;
        let created: SecretCreated = client.post(&format!("{path}/create"), Some(&spec)).await?;
        applied.push(format!("{noun} {}", spec.name));
        Ok((spec.name, created.id))
    }

    /// Makes the services use the version with this name.
    pub(super) fn select(&self, version: &str, services: &mut [ServiceSpec]) {
        for container in services.iter_mut().flat_map(|it| &mut it.task_template.container_spec) {
            let names = match self.kind {
                Kind::Secret => {
                    Vec::from_iter(container.secrets.iter_mut().map(|it| &mut it.secret_name))
                }
                Kind::Config => {
                    Vec::from_iter(container.configs.iter_mut().map(|it| &mut it.config_name))
                }
            };
            for name in names.into_iter().filter(|name| **name == self.desired.name) {
                version.clone_into(name);
            }
        }
    }

    /// Removes the stack's versions besides `current` that nothing needs `after` a deployment.
    /// All stay unless the services worked `before` it, because any may be the last good one.
    pub(super) async fn remove_unused(
        &self,
        client: &Client,
        current: &str,
        before: &Usage,
        after: &Usage,
    ) -> Result<()> {
        let versions = Vec::from_iter(self.stored.iter().map(|(_, version)| version));
        let unproven = before.why_unproven(&versions);

        for old in versions {
            let (noun, name) = (self.kind.as_str(), &old.spec.name);
            let is_own = old.spec.labels.get(NAMESPACE) == self.desired.labels.get(NAMESPACE);
            if !is_own || name == current {
                continue;
            }

            if after.runs_with(old) {
                note(format!("Keeping {noun} {name}, which running tasks use"));
                continue;
            }

            let is_needed = is_used(old, &before.services) || after.needs(old);
            let need = is_needed.then_some("a service, a rollback or a task may need it");
            if let Some(reason) = need.or(unproven.as_deref()) {
                note(format!("Keeping {noun} {name}, which no running task uses: {reason}"));
                continue;
            }

            print_line(format!("Removing {noun} {name}"))?;
            if let Err(err) = client.delete(&format!("{}/{}", self.kind.path(), old.id)).await {
                warning(format!("{noun} {name} stays: {}", error_chain(&err)));
            }
        }
        Ok(())
    }
}

fn is_used(stored: &Secret, services: &[Service]) -> bool {
    services.iter().any(|service| refers(&service.spec, stored))
}

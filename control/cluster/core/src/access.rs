//! What a user with the role `deployer` may do to the store.
//!
//! The checks look at store commands, not at HTTP requests. Names are resolved to ids by then, so
//! naming an object differently cannot get around them. [`stacks`] decides who owns an object.
//! `fields` decides which fields of a spec any deployer may set, and which need a [`Grant`] from an
//! admin.

pub mod confinement;
mod fields;
pub mod stacks;
pub(crate) mod tasks;
pub mod volumes;

use std::collections::BTreeSet;

use mesh_types::{
    Revision, ServiceId,
    autoscale::AUTOSCALE_LABEL,
    egress::EGRESS_LABEL,
    secret::SecretKind,
    spec::{Labels, ServiceSpec},
    template::quoted,
};
use thiserror::Error;

use self::{fields::Review, stacks::STACK_LABEL};
use crate::{
    command::Command,
    model::{CanaryDecision, Grant, GrantKind, Secret, Service, Task, User},
    store::Store,
};

/// Why a deployer may not do something.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Denial {
    #[error("only an admin may {0}")]
    AdminOnly(&'static str),
    /// The object is in none of the user's stacks. Holds the object's kind and name.
    #[error("{0} is not in any of this user's stacks")]
    ForeignObject(String),
    #[error("the stack {} is not this user's: choose another name, or ask an admin", quoted(.0))]
    ForeignStack(String),
    #[error("{0} is not in a stack: use `stack deploy`, or add the label {STACK_LABEL}=STACK")]
    NoStack(String),
    #[error("{object} needs an admin's grant: `meshctl user update USER{}`", flags(.grants))]
    NotGranted { object: String, grants: BTreeSet<Grant> },
    #[error("service {} is beyond its stack's confinement: {why}", quoted(.service))]
    Confined { service: String, why: String },
    /// The command is about an object or a version that this store does not have.
    #[error("the object was changed in the meantime: try again")]
    Stale,
}

fn flags(grants: &BTreeSet<Grant>) -> String {
    // Quote the values for a shell: the deployer has chosen them, and an admin may paste these
    // flags into a command line.
    let flag = |grant: &Grant| {
        let text = grant.to_string();
        let is_plain = text.chars().all(|it| it.is_ascii_alphanumeric() || "=/-_.:".contains(it));
        match is_plain {
            true => format!(" --allow-add {text}"),
            false => format!(" --allow-add '{}'", text.replace('\'', r"'\''")),
        }
    };
    grants.iter().map(flag).collect()
}

/// The stack and the volumes that a deployer's command would take ownership of. The store must
/// record the deployer as their owner before the command is proposed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    pub stack: String,
    /// The volumes to claim. They must not exist yet, or the deployer would take over someone
    /// else's data. The caller must check this on every node, because the store does not know the
    /// nodes' volumes.
    pub volumes: BTreeSet<String>,
}

/// Checks whether a deployer may propose a command. Commands that this function does not list are
/// for admins only.
///
/// # Errors
/// Why the user may not propose the command.
pub fn check(store: &Store, user: &User, command: &Command) -> Result<Option<Claim>, Denial> {
    match command {
        Command::CreateService { spec, .. } => {
            let claim = Review::service(store, user, spec, None)?;
            confinement::check(store, user, spec, None).map(|()| claim)
        }
        Command::UpdateService { id, version, spec } => {
            check_update(store, user, own_service_at(store, user, *id, *version)?, spec)
        }
        Command::RollBackService { id, version } => {
            let service = own_service_at(store, user, *id, *version)?;
            let previous = service.previous_spec.as_deref().unwrap_or(&service.spec);
            let claim = check_update(store, user, service, previous)?;
            if !only_scales(&service.spec, previous) {
                volumes::check(user, previous)?;
            }
            Ok(claim)
        }
        Command::RemoveService { id }
        | Command::DecideCanary { id, decision: CanaryDecision::Promote(_), .. }
        | Command::Rebalance { service: id, .. } => own_service(store, user, *id).map(|_| None),
        Command::CreateNetwork { spec, .. } => Review::network(store, user, spec),
        Command::RemoveNetwork { id } => {
            let spec = &store.networks.get(id).ok_or(Denial::Stale)?.spec;
            check_own(user, "network", &spec.name, &spec.labels).map(|()| None)
        }
        Command::CreateSecret { kind, spec, .. } => Review::secret(store, user, *kind, spec, None),
        Command::UpdateSecret { id, labels, .. } => {
            let Secret { kind, spec, .. } = store.secrets.get(id).ok_or(Denial::Stale)?;
            check_own(user, kind.name(), &spec.name, &spec.labels)?;
            Review::secret(store, user, *kind, spec, Some(labels))
        }
        Command::RemoveSecret { id } => {
            let Secret { kind, spec, .. } = store.secrets.get(id).ok_or(Denial::Stale)?;
            check_own(user, kind.name(), &spec.name, &spec.labels).map(|()| None)
        }
        _ => Err(Denial::AdminOnly("make this change")),
    }
}

/// Checks that an object with these labels is in one of the user's stacks.
///
/// # Errors
/// [`Denial::ForeignObject`].
pub fn check_own(user: &User, kind: &str, name: &str, labels: &Labels) -> Result<(), Denial> {
    if stacks::is_own(user, labels) {
        return Ok(());
    }
    Err(Denial::ForeignObject(format!("{kind} {name}")))
}

/// Checks that a deployer may run a command in a task. The command gets all the task's privileges,
/// so the deployer must be allowed to start such a task itself.
///
/// # Errors
/// Why the user may not run a command in the task.
pub fn check_exec(store: &Store, user: &User, task: &Task) -> Result<(), Denial> {
    let current = &own_service(store, user, task.service)?.spec;
    let mut started =
        ServiceSpec { task: task.spec.clone(), networks: task.networks.clone(), ..current.clone() };

    // A task keeps its outgoing addresses after the removal of their label.
    if let Some(egress) = store.egress_of(task.service)
        && task.is_on_ingress()
    {
        let addresses = Vec::from_iter(egress.addresses.iter().map(ToString::to_string));
        started.labels.insert(EGRESS_LABEL.to_owned(), addresses.join(","));
    }

    Review::service(store, user, &started, Some(current))?;
    volumes::check(user, &started)
}

/// Whether the user's services may refer to a secret or config.
#[must_use]
pub fn may_use(user: &User, secret: &Secret) -> bool {
    stacks::is_own(user, &secret.spec.labels)
        || user.rights.allow(&secret_grant(secret.kind).of(&secret.spec.name))
}

/// A spec's host name, if it would resolve and is sure to have a dot. One that gets its dot from a
/// template is limited by [`crate::model::HostnameScope`] alone.
fn dotted_hostname<'a>(store: &Store, spec: &'a ServiceSpec) -> Option<&'a String> {
    let name = spec.task.hostname.as_ref()?;
    let existing = store.services.named(&spec.name);
    let resolves = existing.is_none_or(|service| service.hostname_scope.is_some());

    let mut literals = name.split("}}").filter_map(|part| part.split("{{").next());
    (resolves && literals.any(hides_outside_names)).then_some(name)
}

/// Whether an alias would be answered in place of a name outside the cluster.
pub(crate) fn hides_outside_names(alias: &str) -> bool {
    alias.contains(['.', '*'])
}

fn secret_grant(kind: SecretKind) -> GrantKind {
    match kind {
        SecretKind::Secret => GrantKind::Secret,
        SecretKind::Config => GrantKind::Config,
    }
}

fn own_service<'a>(store: &'a Store, user: &User, id: ServiceId) -> Result<&'a Service, Denial> {
    let service = store.services.get(&id).ok_or(Denial::Stale)?;
    check_own(user, "service", &service.spec.name, &service.spec.labels).map(|()| service)
}

/// Finds a service of the user for an update that is based on `version`.
///
/// A version newer than the stored one is rejected. The service could reach that version before the
/// command is applied, and the update would then replace a spec that these checks never saw.
fn own_service_at<'a>(
    store: &'a Store,
    user: &User,
    id: ServiceId,
    version: Revision,
) -> Result<&'a Service, Denial> {
    let service = own_service(store, user, id)?;
    if version > service.meta.version { Err(Denial::Stale) } else { Ok(service) }
}

/// Checks a deployer's update of a service. Scaling and restarting are always allowed, even if an
/// admin gave the service extra privileges. Any other change gets the full check, because it could
/// run the deployer's code with those privileges.
fn check_update(
    store: &Store,
    user: &User,
    service: &Service,
    spec: &ServiceSpec,
) -> Result<Option<Claim>, Denial> {
    confinement::check(store, user, spec, Some(&service.spec))?;
    if only_scales(&service.spec, spec) {
        return Ok(None);
    }
    Review::service(store, user, spec, Some(&service.spec))
}

/// Whether an update does no more than scale or restart the service.
pub(crate) fn only_scales(before: &ServiceSpec, spec: &ServiceSpec) -> bool {
    let mut scaled = ServiceSpec { mode: spec.mode, raw: spec.raw.clone(), ..before.clone() };
    scaled.task.force_update = spec.task.force_update;
    scaled.labels.remove(AUTOSCALE_LABEL);
    if let Some(limits) = spec.labels.get(AUTOSCALE_LABEL) {
        scaled.labels.insert(AUTOSCALE_LABEL.to_owned(), limits.clone());
    }
    scaled == *spec
}

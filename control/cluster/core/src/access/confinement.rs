//! Refuses a spec that a deployer's [confinement](Confinement) would not let work as written.
//!
//! The scheduler and the policy records enforce the confinement, also against concurrent requests,
//! autoscaling and new nodes. Only this module refuses what they cannot measure or filter.

use std::slice;

use mesh_types::{
    ServiceId,
    autoscale::AUTOSCALE_LABEL,
    canary::CANARY_LABEL,
    policy::{Direction, Mode, POLICY, RulePeer, parse_rules},
    spec::{Constraint, ServiceMode, ServiceSpec},
    template::quoted,
};

use super::{Denial, only_scales, stacks::is_own};
use crate::{
    model::{Amount, Confinement, Node, User},
    policy::confinement::first_beyond,
    store::Store,
};

/// Checks a service's new spec. For an update, `before` is the current one.
pub(super) fn check(
    store: &Store,
    user: &User,
    spec: &ServiceSpec,
    before: Option<&ServiceSpec>,
) -> Result<(), Denial> {
    let others = store.deployers(spec).filter(|other| other.id != user.id);
    let mut confined = others.chain([user]).filter(|it| !it.confinement.is_default());
    let refusal = confined.find_map(|user| {
        lacks_limit(&user.confinement, spec, before)
            .or_else(|| stable_lacks_limit(store, &user.confinement, spec))
            .or_else(|| exceeds_quota(store, user, spec, before))
            .or_else(|| widens_policy(store, &user.confinement, spec, before))
    });
    let denial = |why| Denial::Confined { service: spec.name.clone(), why };
    refusal.map(denial).map_or(Ok(()), Err)
}

/// Why a user cannot get a confinement yet: one of its services would evade it.
#[must_use]
pub fn obstacle(store: &Store, user: &User, confinement: &Confinement) -> Option<String> {
    let mut own = store.services.values().filter(|it| is_own(user, &it.spec.labels));
    own.find_map(|service| {
        // A rollback can restore the previous spec.
        let mut specs = service.previous_spec.as_deref().into_iter().chain([&service.spec]);
        let flag = specs.find_map(|spec| evasion(confinement, spec))?;
        Some(format!(
            "service {} has {flag}, or had it before its last update, and so would evade the \
             rules: remove the service, or remove {flag} and then update it with --force",
            quoted(&service.spec.name)
        ))
    })
}

/// The flag with which a service would evade a confinement's rules, if it has one.
fn evasion(confinement: &Confinement, spec: &ServiceSpec) -> Option<&'static str> {
    if spec.task.host_network && confinement.has_policy() {
        return Some("--network host");
    }
    // The deployer's own name server could answer an allowed name with any address.
    let bounds = confinement.allow_to.as_deref().filter(|_| !spec.task.dns.servers.is_empty())?;
    let rules = parse_rules(bounds, Direction::Outbound).ok()?;
    rules.iter().any(|rule| matches!(rule.peer, RulePeer::Name(_))).then_some("--dns")
}

/// How many tasks of a service run at once. The number of a global service is up to the nodes.
fn tasks(spec: &ServiceSpec) -> u64 {
    match spec.mode {
        ServiceMode::Replicated { replicas } => replicas,
        ServiceMode::ReplicatedJob { .. } | ServiceMode::Global | ServiceMode::GlobalJob => 1,
    }
}

/// A task without a limit would count as nothing. A service from before the confinement may still
/// be restarted and scaled down.
fn lacks_limit(
    Confinement { quota, .. }: &Confinement,
    spec: &ServiceSpec,
    before: Option<&ServiceSpec>,
) -> Option<String> {
    let is_no_more = |before: &ServiceSpec| {
        let is_replicated = matches!(spec.mode, ServiceMode::Replicated { .. });
        only_scales(before, spec)
            && (spec.mode == before.mode || is_replicated && tasks(spec) < tasks(before))
            && spec.labels.get(AUTOSCALE_LABEL) == before.labels.get(AUTOSCALE_LABEL)
    };
    let limits = &spec.task.resources.limits;
    let all = [
        (quota.nano_cpus, limits.amount.nano_cpus, "--limit-cpu", "cpus"),
        (quota.memory_bytes, limits.amount.memory_bytes, "--limit-memory", "memory"),
    ];
    let (.., flag, key) = all.into_iter().find(|(quota, limit, ..)| *quota != 0 && *limit == 0)?;
    let why = format!("it needs {flag}, or deploy.resources.limits.{key} in a stack file");
    (!before.is_some_and(is_no_more)).then_some(why)
}

/// Beside a canary, the stable spec runs at the new spec's scale.
fn stable_lacks_limit(
    store: &Store,
    confinement: &Confinement,
    spec: &ServiceSpec,
) -> Option<String> {
    let service =
        store.services.named(&spec.name).filter(|_| spec.labels.contains_key(CANARY_LABEL))?;
    let stable = service.stable_spec();
    let why = lacks_limit(confinement, stable, None).filter(|_| !only_scales(stable, spec))?;
    Some(format!("{why}, before it can have a canary"))
}

fn exceeds_quota(
    store: &Store,
    user: &User,
    spec: &ServiceSpec,
    before: Option<&ServiceSpec>,
) -> Option<String> {
    let with = |sum: Amount, spec: &ServiceSpec| sum.with(tasks(spec), &spec.task);
    let own = store.services.values().map(|it| &it.spec).filter(|it| is_own(user, &it.labels));
    let others = own.filter(|other| other.name != spec.name).fold(Amount::default(), with);
    let before = before.into_iter().fold(others, with);
    let limit = user.confinement.quota.exceeded(before, with(others, spec))?;
    Some(format!("the deployer's stacks would have more than {limit} together"))
}

/// Checks only what the spec changes, so that a service from before the confinement still deploys.
fn widens_policy(
    store: &Store,
    confinement: &Confinement,
    spec: &ServiceSpec,
    before: Option<&ServiceSpec>,
) -> Option<String> {
    let changed = |label| {
        let value = spec.labels.get(label)?;
        (before.and_then(|it| it.labels.get(label)) != Some(value)).then_some(value)
    };
    if confinement.has_policy() && changed(POLICY).is_some_and(|it| it.parse() == Ok(Mode::Audit)) {
        return Some(format!("its rules are always enforced, so remove {POLICY}=audit"));
    }
    if !before.is_some_and(|before| only_scales(before, spec))
        && let Some(flag) = evasion(confinement, spec)
    {
        return Some(format!("{flag} would evade the bounds of its rules, so remove that"));
    }
    Direction::BOTH.into_iter().find_map(|direction| {
        let (label, bounds) = (direction.label(), confinement.rules(direction)?);
        let rules = parse_rules(changed(label)?, direction).ok()?;
        let rule = first_beyond(store, spec.stack(), (direction, rules), bounds)?.to_string();
        Some(format!(
            "its rule {} in {label} allows more than its own stack and {}",
            quoted(&rule),
            quoted(bounds)
        ))
    })
}

/// The constraints of a service's confinements that a node does not meet.
pub(crate) fn excluding<'a>(
    store: &'a Store,
    service: ServiceId,
    node: &'a Node,
) -> impl Iterator<Item = &'a Constraint> {
    let confinements = store.services.get(&service).into_iter().flat_map(|it| &it.confinements);
    let all = confinements.flat_map(|(_, it)| &it.constraints);
    all.filter(|constraint| !node.satisfies(slice::from_ref(constraint)))
}

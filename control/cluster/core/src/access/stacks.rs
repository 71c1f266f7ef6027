//! Who owns a stack, and which objects belong to it.
//!
//! A stored object belongs to the stack that its [`STACK_LABEL`] names. The label can be trusted,
//! because a deployer can set it only to its own stack, and only on its own objects. Volumes are
//! not in the store, so the prefix of a volume's name determines its stack.

use std::collections::BTreeSet;

use mesh_types::spec::Labels;

use crate::{model::User, store::Store};

/// The label that `stack deploy` puts on every object.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";

/// Whether an object with these labels is in one of the user's stacks.
#[must_use]
pub fn is_own(user: &User, labels: &Labels) -> bool {
    labels.get(STACK_LABEL).is_some_and(|stack| user.deploys(stack))
}

/// Whether `name` starts with the stack's name and an underscore.
pub(super) fn has_prefix(name: &str, stack: &str) -> bool {
    name.strip_prefix(stack).is_some_and(|rest| rest.starts_with('_'))
}

/// The names and labels of all objects that can be in a stack.
fn objects(store: &Store) -> impl Iterator<Item = (&String, &Labels)> {
    let services = store.services.values().map(|it| (&it.spec.name, &it.spec.labels));
    let removed = store.removed_services.values().map(|it| (&it.name, &it.labels));
    let networks = store.networks.values().map(|it| (&it.spec.name, &it.spec.labels));
    let secrets = store.secrets.values().map(|it| (&it.spec.name, &it.spec.labels));
    services.chain(removed).chain(networks).chain(secrets)
}

/// The stacks that exist but do not belong to this user. A stack exists if a stored object has its
/// label, or if any user owns it or has been given rights to it.
#[must_use]
pub fn foreign<'a>(store: &'a Store, user: &User) -> BTreeSet<&'a str> {
    let deployed = objects(store).filter_map(|(_, labels)| labels.get(STACK_LABEL));
    let owned = store.users.values().flat_map(|it| it.rights.stacks.iter().chain(it.owns.keys()));
    deployed.chain(owned).map(String::as_str).filter(|stack| !user.deploys(stack)).collect()
}

/// Whether the user may become the owner of a stack.
///
/// The name must not overlap another user's stack. For example, `shop` and `shop_eu` overlap,
/// because both could have a volume named `shop_eu_data`.
///
/// The store calls this while it applies the raft log, so it must be deterministic.
pub(crate) fn is_free_for(store: &Store, user: &User, stack: &str) -> bool {
    let stack = stack.to_ascii_lowercase();
    let overlaps = |other: &str| {
        let other = other.to_ascii_lowercase();
        other == stack || has_prefix(&other, &stack) || has_prefix(&stack, &other)
    };
    let mut others = objects(store).filter(|(_, labels)| !is_own(user, labels));
    user.may_claim()
        && !foreign(store, user).into_iter().any(overlaps)
        && !others.any(|(name, _)| has_prefix(&name.to_ascii_lowercase(), &stack))
}

//! Finds services by their network aliases, and checks that each alias resolves to only one
//! service.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api::{Finding, Verdict};
use mesh_control::{model::Service, store::Store};
use mesh_types::NetworkId;

use super::finding::{finding, note};
use crate::{listed::listed, query_error::QueryError};

/// Finds services by name, alias or id. The result is never empty. If several services share the
/// alias, returns those that `caller` would reach through it. `found` is the result of looking
/// up `name` as a service's name or id.
pub fn services<'a, E>(
    store: &'a Store,
    name: &str,
    found: Result<&'a Service, E>,
    caller: Option<&Service>,
) -> Result<Vec<&'a Service>, E> {
    let has_alias = |service: &Service, caller: Option<&Service>| {
        service.spec.networks.iter().any(|joined| {
            joined.aliases.iter().any(|alias| alias.eq_ignore_ascii_case(name))
                && caller.is_none_or(|it| {
                    it.spec.networks.iter().any(|attached| attached.network == joined.network)
                })
        })
    };
    let mut owners: Vec<_> = store.services.values().filter(|it| has_alias(it, None)).collect();
    let stack = caller.and_then(|caller| caller.spec.stack());
    let rank = |it: &Service| (has_alias(it, caller), stack.is_some() && it.spec.stack() == stack);
    let best = owners.iter().map(|it| rank(it)).max();
    // `name` may match both an alias and a service itself. A full service id always wins over the
    // alias, and an id prefix never does. A service's name wins, unless the calling service sees
    // the alias in its own stack, as in mesh's DNS.
    let is_exact = |it: &&Service| {
        it.id.to_string() == name
            || (it.spec.name.eq_ignore_ascii_case(name) && best != Some((true, true)))
    };
    if owners.is_empty() || found.as_ref().is_ok_and(is_exact) {
        return Ok(vec![found?]);
    }
    owners.retain(|it| Some(rank(it)) == best);
    owners.sort_by_key(|it| &it.spec.name);
    Ok(owners)
}

/// Returns the one service in `owners`, which lists the services that have `alias`. Returns `None`
/// if there is none, and fails if there are several.
pub fn only_owner<'a, T>(
    alias: &str,
    mut owners: Vec<&'a T>,
    name: fn(&T) -> &String,
) -> Result<Option<&'a T>, QueryError> {
    if owners.len() <= 1 {
        return Ok(owners.pop());
    }
    let names = listed(owners.into_iter().map(name));
    Err(QueryError::invalid(format!(
        "the services {names} share the alias {alias}: name one of them"
    )))
}

/// The services that share a name or alias on one network. Maps each service's name to its stack.
type Owners<'a> = BTreeMap<&'a str, Option<&'a str>>;

/// Checks the aliases of the services whose names satisfy `is_selected`.
pub fn check(store: &Store, is_selected: impl Fn(&str) -> bool) -> Vec<Finding> {
    let mut names: BTreeMap<(String, NetworkId), Owners<'_>> = BTreeMap::new();
    for spec in store.services.values().filter(|it| !it.removing).map(|it| &it.spec) {
        for joined in &spec.networks {
            for name in joined.aliases.iter().chain([&spec.name]) {
                let owners = names.entry((name.to_ascii_lowercase(), joined.network)).or_default();
                owners.insert(&spec.name, spec.stack());
            }
        }
    }
    let selected = names.iter().filter(|(_, owners)| owners.keys().any(|name| is_selected(name)));
    let findings = selected.filter_map(|((alias, network), owners)| {
        evaluate(alias, &store.networks.get(network)?.spec.name, owners)
    });
    findings.collect()
}

/// Checks whether a name resolves unambiguously on one network. Returns `None` if no service uses
/// the name as an alias.
fn evaluate(alias: &str, network: &str, owners: &Owners<'_>) -> Option<Finding> {
    let to = format!("{alias} ({network})");
    let mut owners = owners.clone();
    let named = owners.keys().copied().find(|name| name.eq_ignore_ascii_case(alias));
    owners.retain(|name, _| Some(*name) != named);
    let names = listed(owners.keys());
    let stacks: BTreeSet<_> = owners.values().flatten().collect();
    let detail = match (named, owners.len()) {
        (_, 0) => return None,
        (None, 1) => {
            return Some(finding("alias", ("", &to), Verdict::Ok, format!("it leads to {names}")));
        }
        // It is normal for several stacks on one network to each have an alias such as `db`.
        _ if stacks.len() == owners.len() => {
            let others = named.unwrap_or("any of them");
            let detail = format!(
                "it is an alias of {names}: tasks reach the one in their own stack, else {others}"
            );
            return Some(note("alias", ("", &to), &detail));
        }
        (Some(named), _) => {
            format!("the service {named} hides this alias of {names}: choose another alias")
        }
        (None, _) => format!(
            "the services {names} share it, so a call may reach any of them. Unless that is \
             intended, give each its own alias"
        ),
    };
    Some(finding("alias", ("", &to), Verdict::Warning, detail))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_alias_is_a_warning_unless_stacks_keep_its_callers_apart() {
        let verdict = |owners: &[(&str, Option<&str>)]| {
            evaluate("db", "app", &owners.iter().copied().collect()).map(|it| (it.result, it.note))
        };
        assert_eq!(verdict(&[("DB", None)]), None);
        assert_eq!(verdict(&[("pg", None)]), Some((Verdict::Ok, false)));
        assert_eq!(verdict(&[("a_db", Some("a")), ("b_db", Some("b"))]), Some((Verdict::Ok, true)));
        for owners in [
            [("pg", None), ("my", None)],
            [("pg", None), ("db", None)],
            [("a_db", Some("a")), ("a_pg", Some("a"))],
        ] {
            assert_eq!(verdict(&owners), Some((Verdict::Warning, false)), "{owners:?}");
        }
    }
}

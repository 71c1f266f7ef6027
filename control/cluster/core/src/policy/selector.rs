//! The keys by which network policy rules select services and containers. Each service or container
//! is indexed under every key that matches it, so a rule is resolved by a look-up instead of a
//! scan.

use std::collections::BTreeSet;

use mesh_types::policy::RulePeer;

use super::{ServiceView, is_workload};
use crate::store::{ObjectId, Store};

/// A key by which policy rules look up workloads. Names of services and containers are stored in
/// lower case, because they are case-insensitive.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Selector {
    /// A service's full name.
    Service(String),
    /// A service in a stack. The fields are the stack's name and the service's name without the
    /// stack prefix.
    InStack(String, String),
    Stack(String),
    Label(String, Option<String>),
    Container(String),
    /// The services that a stack's rules do not select by a label. The fields are the stack's name
    /// and the label's key.
    Unselected(String, String),
}

impl Selector {
    /// The selectors to try for a rule's `peer`, in order. `stack` is the stack of the service that
    /// has the rule. The first selector that matches any workload applies.
    pub(super) fn of_peer(peer: &RulePeer, stack: Option<&str>) -> Vec<Self> {
        match peer {
            RulePeer::Service(name) => {
                let name = name.to_ascii_lowercase();
                let own = stack.map(|stack| Self::InStack(stack.to_owned(), name.clone()));
                own.into_iter().chain([Self::Service(name)]).collect()
            }
            RulePeer::Stack(name) => vec![Self::Stack(name.clone())],
            RulePeer::Label(key, value) => vec![Self::Label(key.clone(), value.clone())],
            RulePeer::Container(name) => vec![Self::Container(name.to_ascii_lowercase())],
            RulePeer::Range(_)
            | RulePeer::Name(_)
            | RulePeer::Outside
            | RulePeer::OwnNode
            | RulePeer::Any => Vec::new(),
        }
    }

    /// All selectors that match an object. An object that is not a workload has none.
    pub(super) fn all_of(store: &Store, object: ObjectId) -> BTreeSet<Self> {
        match object {
            ObjectId::Service(id) => {
                ServiceView::get(store, id).map(Self::of_service).unwrap_or_default()
            }
            ObjectId::Attachment(id) => {
                let own = store.attachments.get(&id).into_iter().filter(|it| is_workload(it));
                own.map(|it| Self::Container(it.spec.name.to_ascii_lowercase())).collect()
            }
            _ => BTreeSet::new(),
        }
    }

    fn of_service(service: ServiceView<'_>) -> BTreeSet<Self> {
        let name = service.name.to_ascii_lowercase();
        let mut all = BTreeSet::new();
        if let Some(stack) = service.stack {
            let short = name.strip_prefix(&format!("{}_", stack.to_ascii_lowercase()));
            all.extend(short.map(|short| Self::InStack(stack.to_owned(), short.to_owned())));
            all.insert(Self::Stack(stack.to_owned()));
        }
        all.insert(Self::Service(name));
        let unselected = service.unselected.iter().cloned();
        all.extend(unselected.map(|(stack, key)| Self::Unselected(stack, key)));
        for (key, value) in service.labels {
            all.insert(Self::Label(key.clone(), None));
            // Do not index a label value that contains a comma or a newline. Those characters
            // separate policy rules, so no rule can name such a value. The value may also be a long
            // list, which is costly to copy.
            if !value.contains([',', '\n']) {
                all.insert(Self::Label(key.clone(), Some(value.clone())));
            }
        }
        all
    }
}

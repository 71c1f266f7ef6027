//! The columns of the table of labels.

use mesh_types::spec::ServiceSpec;

use crate::{
    command::Rejection,
    level::Level,
    model::{GrantKind, Service},
    store::Store,
};

/// One `mesh.*` label. Except for [`Parser::Node`], its functions are called for services only.
pub(crate) struct Label {
    pub(crate) key: &'static str,
    /// For the manual: the objects that take the label.
    pub(crate) on: &'static str,
    /// For the manual: its values, with the default in bold.
    pub(crate) value: &'static str,
    /// For the manual: what it sets, with a link to its page.
    pub(crate) meaning: &'static str,
    pub(crate) parser: Parser,
    pub(crate) level: Needs,
    pub(crate) grant: Grants,
    /// Whether the API warns if a service's containers have the label, where it does nothing.
    pub(crate) warns_if_misplaced: bool,
    /// Whether a service's label acts, for one that stays ignored if an older release stored it.
    /// The store remembers the answer for a rollback, so it must be false below the label's level.
    pub(crate) in_effect: Option<fn(&Store, &Service) -> bool>,
}

/// How a label is validated before its spec is proposed.
pub(crate) enum Parser {
    /// The code that reads the label refuses bad values itself.
    Reader,
    /// Parses the value alone. The error follows "invalid label KEY: ".
    Value(fn(&str) -> Result<(), String>),
    /// Checks the value against the rest of the spec, and returns the whole message of an error.
    Spec(fn(&ServiceSpec) -> Option<String>),
    /// Checks the value of a node's label, and returns the whole message of an error.
    Node(fn(&str) -> Option<String>),
}

/// Who must understand a label before a service may have it.
pub(crate) enum Needs {
    Nobody,
    /// The managers, for each spec in which the label `is_used`. The refusal names the `feature`.
    Managers {
        level: u8,
        feature: &'static str,
        is_used: fn(&ServiceSpec) -> bool,
    },
    /// Every node, whenever the label is added or changed.
    EveryNode(fn(Level) -> bool),
    /// The store, which then checks the nodes itself. Below its level the store must accept and
    /// ignore the label, as older managers do. So the second function refuses a new value before it
    /// reaches the raft log.
    Store(fn(Level) -> bool, fn(&Store) -> Result<(), Rejection>),
}

/// The grants that a deployer needs to set a label.
pub(crate) enum Grants {
    None,
    /// One for the label's key, as for a `mesh.*` label that has no row.
    Key,
    /// The same, but `label=*` is not enough, since that is meant for the labels that rules select.
    NamedKey,
    /// One of this kind for each thing that the label's value asks for.
    Each(GrantKind, fn(&Store, &str) -> Vec<String>),
    /// The same, and one that names the key, since older grants of this kind were given for less.
    EachAndKey(GrantKind, fn(&Store, &str) -> Vec<String>),
}

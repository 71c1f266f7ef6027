//! The columns of the table of labels.

use mesh_types::spec::ServiceSpec;

use crate::{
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
    pub(crate) grant: Grants,
    /// Whether the API warns if a service's containers have the label, where it does nothing.
    pub(crate) warns_if_misplaced: bool,
    /// Whether a service's label acts, for one that stays ignored if an older release stored it.
    /// The store remembers the answer for a rollback, so it must be false below the label's level.
    pub(crate) in_effect: Option<fn(&Store, &Service) -> bool>,
}

impl Label {
    /// The whole message of the error in a service's label, if its parser finds one.
    pub(super) fn error(&self, spec: &ServiceSpec, value: &str) -> Option<String> {
        match self.parser {
            Parser::Reader | Parser::Node(_) => None,
            Parser::Value(parse) => {
                let reason = parse(value).err()?;
                Some(format!("invalid label {}: {reason}", self.key))
            }
            Parser::Spec(find_error) => find_error(spec),
        }
    }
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

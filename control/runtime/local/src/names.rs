//! The names of a node's standalone containers: validation, ownership and generation.

use std::collections::BTreeMap;

use mesh_types::TaskId;
use thiserror::Error;

/// The maximum number of standalone containers on a node, running or not.
pub const CONTAINERS_MAX: usize = 10_000;
/// The longest name, which is also the longest that DNS can carry.
const NAME_MAX: usize = 253;

const ADJECTIVES: [&str; 32] = [
    "agile", "amber", "bold", "brave", "bright", "brisk", "calm", "clever", "daring", "eager",
    "fair", "gentle", "golden", "happy", "hardy", "jolly", "keen", "kind", "lively", "lucky",
    "merry", "nimble", "noble", "proud", "quick", "quiet", "silver", "steady", "sunny", "swift",
    "tidy", "witty",
];
const BIRDS: [&str; 32] = [
    "avocet", "bittern", "condor", "crane", "curlew", "dove", "eagle", "egret", "falcon", "finch",
    "gannet", "heron", "ibis", "jay", "kestrel", "kite", "lark", "magpie", "oriole", "osprey",
    "owl", "pelican", "petrel", "plover", "puffin", "raven", "robin", "stork", "swan", "tern",
    "thrush", "wren",
];

/// Why a container cannot have a name. `Invalid` and `Taken` use Docker's messages, because clients
/// match on them.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum NameError {
    /// The name is too short, or has a forbidden character.
    #[error(
        "Invalid container name ({}), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed",
        .0.escape_debug()
    )]
    Invalid(String),
    /// Another container has the name.
    #[error(
        "Conflict. The container name \"/{name}\" is already in use by container \"{}\". You have \
         to remove (or rename) that container to be able to reuse that name.",
        .owner.container_id()
    )]
    Taken {
        /// The name.
        name: String,
        /// The container that has it.
        owner: TaskId,
    },
    /// The name is too long.
    #[error("a container's name may have at most {NAME_MAX} characters")]
    TooLong,
    /// The node has no room for another container.
    #[error(
        "this node has {CONTAINERS_MAX} containers, which is the limit: remove some with `docker \
         container prune`"
    )]
    Full,
}

/// The names in use. A name is reserved before its container exists, and released after it is gone.
#[derive(Debug, Default)]
pub struct Names(BTreeMap<String, TaskId>);

impl Names {
    /// The container that has this name.
    #[must_use]
    pub fn owner(&self, name: &str) -> Option<TaskId> {
        self.0.get(name).copied()
    }

    /// Reserves a name, and returns it without any leading slash. If `name` is `None`, one is
    /// generated from the random bits of `id`.
    ///
    /// # Errors
    /// The name is invalid or taken, or the node is full.
    pub fn reserve(&mut self, name: Option<&str>, id: TaskId) -> Result<String, NameError> {
        let name = match name {
            Some(name) => validate(name)?.to_owned(),
            None => self.generate(id),
        };
        if let Some(owner) = self.owner(&name) {
            return Err(NameError::Taken { name, owner });
        }
        if self.0.len() >= CONTAINERS_MAX {
            return Err(NameError::Full);
        }
        self.0.insert(name.clone(), id);
        Ok(name)
    }

    /// Frees a name, if this container has it.
    pub fn release(&mut self, name: &str, id: TaskId) {
        if self.owner(name) == Some(id) {
            self.0.remove(name);
        }
    }

    fn generate(&self, id: TaskId) -> String {
        let [first, second, ..] = id.bits().to_le_bytes().map(usize::from);
        let (adjective, bird) = (ADJECTIVES[first % ADJECTIVES.len()], BIRDS[second % BIRDS.len()]);
        let mut name = format!("{adjective}_{bird}");
        let mut number = 1;
        while self.0.contains_key(&name) {
            number += 1;
            name = format!("{adjective}_{bird}{number}");
        }
        name
    }
}

fn validate(input: &str) -> Result<&str, NameError> {
    let name = input.strip_prefix('/').unwrap_or(input);
    if name.len() > NAME_MAX {
        return Err(NameError::TooLong);
    }
    let is_valid = name.len() >= 2
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c));
    if is_valid { Ok(name) } else { Err(NameError::Invalid(input.to_owned())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_one_owner() {
        let mut names = Names::default();
        let [first, second] = [1, 2].map(TaskId::from_bits);
        assert_eq!(names.reserve(Some("/web"), first).unwrap(), "web");
        names.release("web", second);
        let taken = NameError::Taken { name: "web".into(), owner: first };
        assert_eq!(names.reserve(Some("web"), second), Err(taken));
        names.release("web", first);
        names.reserve(Some("web"), second).unwrap();
    }

    #[test]
    fn invalid_names_are_refused() {
        for name in ["", "/", "a", "-a", "a b", "a/b", "//ab", "..", "né"] {
            assert_eq!(validate(name), Err(NameError::Invalid(name.into())));
        }
        assert_eq!(validate(&"a".repeat(NAME_MAX + 1)), Err(NameError::TooLong));
    }

    #[test]
    fn names_are_generated_until_the_node_is_full() {
        let mut names = Names::default();
        for bits in 0..CONTAINERS_MAX as u128 {
            validate(&names.reserve(None, TaskId::from_bits(bits)).unwrap()).unwrap();
        }
        assert_eq!(names.reserve(None, TaskId::from_bits(u128::MAX)), Err(NameError::Full));
    }
}

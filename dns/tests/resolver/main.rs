//! The integration tests of the resolver, linked as one program.

mod hostile;
mod name_rules;
mod netns;

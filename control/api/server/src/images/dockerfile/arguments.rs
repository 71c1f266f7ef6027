//! The `ARG`s of a Dockerfile: their values for names of images, and their origins for the cache.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
};

use mesh_image::Digest;

use super::hash;
use crate::images::changes::words;

/// No name of an image is longer, and arguments that repeat one another must not grow for ever.
const VALUE_MAX: usize = 512;

#[derive(Clone)]
enum Value {
    Unset,
    Text(String),
    /// Only buildah can tell it, so it must not choose an image.
    Unknown,
}

struct Argument {
    value: Value,
    /// A hash of all that the value comes from. It holds even for an expansion that only buildah
    /// understands, and for a value that is too long to keep.
    origin: Digest,
}

pub(super) struct Arguments<'a> {
    given: &'a BTreeMap<String, String>,
    /// Those before the first `FROM`.
    global: BTreeMap<String, Argument>,
    of_stage: Option<BTreeMap<String, Argument>>,
    /// For each stage so far, the names that an `ENV` of it or of its ancestors has changed.
    environments: Vec<BTreeSet<String>>,
}

impl<'a> Arguments<'a> {
    pub(super) fn new(
        given: &'a BTreeMap<String, String>,
        predefined: &BTreeMap<String, String>,
    ) -> Self {
        let global = predefined.iter().map(|(name, default)| {
            let value = given.get(name).unwrap_or(default);
            (name.clone(), Argument { value: Value::Text(value.clone()), origin: hash(value) })
        });
        Self { given, global: global.collect(), of_stage: None, environments: Vec::new() }
    }

    /// `parent` is the number of the stage that is its base.
    pub(super) fn begin_stage(&mut self, parent: Option<usize>) {
        let inherited = parent.and_then(|number| self.environments.get(number)).cloned();
        self.environments.push(inherited.unwrap_or_default());
        self.of_stage = Some(BTreeMap::new());
    }

    pub(super) fn end_stage(&mut self) {
        self.of_stage = None;
    }

    /// Takes the words of an `ENV`, which are `NAME=VALUE` each, or one name and its value.
    pub(super) fn hide<'w>(&mut self, settings: impl Iterator<Item = &'w str>) {
        for setting in settings {
            let (name, value) = setting.split_once('=').unwrap_or((setting, ""));
            let is_unchanged = value.replace(['"', '{', '}'], "").strip_prefix('$') == Some(name);

            if !is_unchanged
                && let Some(name) = self.expand(name)
                && let Some(environment) = self.environments.last_mut()
            {
                environment.insert(name);
            }
            if !setting.contains('=') {
                break;
            }
        }
    }

    /// Returns `None` unless the arguments alone decide the result.
    pub(super) fn expand(&self, word: &str) -> Option<String> {
        let is_known = Cell::new(true);
        let expanded = words(word, &|name| match self.value(name) {
            Value::Unset => None,
            Value::Text(text) => Some(text),
            Value::Unknown => {
                is_known.set(false);
                None
            }
        })?;

        is_known.get().then(|| expanded.concat())
    }

    /// Takes `NAME` or `NAME=DEFAULT`, and returns the origin of its value.
    pub(super) fn declare(&mut self, declaration: &str) -> Digest {
        let (name, default) = match declaration.split_once('=') {
            Some((name, default)) => (name, Some(default)),
            None => (declaration, None),
        };
        let Some(name) = self.expand(name) else { return hash(&(declaration, self.given)) };
        let given = self.given.get(&name);

        let mentioned = declaration.split(|it: char| !it.is_alphanumeric() && it != '_');
        let earlier = mentioned.filter_map(|name| self.get(name)).chain(self.global.get(&name));
        let earlier = Vec::from_iter(earlier.map(|argument| argument.origin.hex()));
        let origin = hash(&(declaration, given, earlier));

        let value = if given.is_none() && default.is_none() {
            self.get(&name).map_or(Value::Unset, |argument| argument.value.clone())
        } else {
            let text = given.cloned().or_else(|| self.expand(default?));
            text.filter(|text| text.len() <= VALUE_MAX).map_or(Value::Unknown, Value::Text)
        };

        let scope = self.of_stage.as_mut().unwrap_or(&mut self.global);
        scope.insert(name, Argument { value, origin });
        origin
    }

    /// A name that a stage does not declare may be in the environment of its base.
    fn value(&self, name: &str) -> Value {
        let Some(declared) = &self.of_stage else {
            return self.global.get(name).map_or(Value::Unset, |argument| argument.value.clone());
        };

        if self.environments.last().is_some_and(|names| names.contains(name)) {
            return Value::Unknown;
        }
        declared.get(name).map_or(Value::Unknown, |argument| argument.value.clone())
    }

    fn get(&self, name: &str) -> Option<&Argument> {
        let of_stage = self.of_stage.as_ref().and_then(|scope| scope.get(name));
        of_stage.or_else(|| self.global.get(name))
    }
}

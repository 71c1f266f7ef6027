//! The `ARG`s of a Dockerfile: their values for names of images, and their origins for the cache.

use std::collections::BTreeMap;

use mesh_image::Digest;

use super::hash;
use crate::images::changes::words;

/// No name of an image is longer, and arguments that repeat one another must not grow for ever.
const VALUE_MAX: usize = 512;

struct Argument {
    value: Option<String>,
    /// A hash of all that the value comes from. It holds even for an expansion that only buildah
    /// understands, and for a value that is too long to keep.
    origin: Digest,
}

pub(super) struct Arguments<'a> {
    given: &'a BTreeMap<String, String>,
    /// Those before the first `FROM`.
    global: BTreeMap<String, Argument>,
    of_stage: Option<BTreeMap<String, Argument>>,
}

impl<'a> Arguments<'a> {
    pub(super) fn new(
        given: &'a BTreeMap<String, String>,
        predefined: &BTreeMap<String, String>,
    ) -> Self {
        let global = predefined.iter().map(|(name, default)| {
            let value = given.get(name).unwrap_or(default);
            (name.clone(), Argument { value: Some(value.clone()), origin: hash(value) })
        });
        Self { given, global: global.collect(), of_stage: None }
    }

    pub(super) fn begin_stage(&mut self) {
        self.of_stage = Some(BTreeMap::new());
    }

    pub(super) fn expand(&self, word: &str) -> String {
        words(word, &|name| self.value(name)).concat()
    }

    /// Takes `NAME` or `NAME=DEFAULT`, and returns the origin of its value.
    pub(super) fn declare(&mut self, declaration: &str) -> Digest {
        let (name, default) = match declaration.split_once('=') {
            Some((name, default)) => (self.expand(name), Some(self.expand(default))),
            None => (self.expand(declaration), None),
        };
        let given = self.given.get(&name);

        let mentioned = declaration.split(|it: char| !it.is_alphanumeric() && it != '_');
        let earlier = mentioned.filter_map(|name| self.get(name)).chain(self.global.get(&name));
        let earlier = Vec::from_iter(earlier.map(|argument| argument.origin.hex()));
        let origin = hash(&(declaration, given, earlier));

        let value = given.cloned().or(default).or_else(|| self.value(&name));
        let value = value.filter(|value| value.len() <= VALUE_MAX);
        let scope = self.of_stage.as_mut().unwrap_or(&mut self.global);
        scope.insert(name, Argument { value, origin });
        origin
    }

    fn value(&self, name: &str) -> Option<String> {
        self.get(name)?.value.clone()
    }

    fn get(&self, name: &str) -> Option<&Argument> {
        let of_stage = self.of_stage.as_ref().and_then(|scope| scope.get(name));
        of_stage.or_else(|| self.global.get(name))
    }
}

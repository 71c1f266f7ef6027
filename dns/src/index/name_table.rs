//! Finds the records that claim a name, and keeps the answers for the names that were asked for.
//!
//! A task has four names, and hardly anybody asks for them. So the table stores only a hash of each
//! name. The records themselves tell whether they really have it.

use std::{
    hash::{BuildHasher as _, Hash, RandomState},
    sync::OnceLock,
};

use crate::inline::{Bytes, List};

/// A table without answers. Its buckets can be larger, because no query walks through them.
pub(super) type Claims<C> = NameTable<C, (), 64>;

/// Maps names to claims `C`, and to the answers `A` that follow from those. It doubles when its
/// buckets have more than `LOAD` claims on average.
#[derive(Debug)]
pub(super) struct NameTable<C, A, const LOAD: usize = 8> {
    /// Their number is a power of two.
    buckets: Vec<Bucket<C, A>>,
    claims: usize,
    hasher: RandomState,
}

#[derive(Debug)]
struct Bucket<C, A> {
    /// Each claim after its name's hash, sorted.
    claims: Vec<(u32, C)>,
    asked: OnceLock<Box<Asked<A>>>,
}

/// A link in a list that grows through a shared reference.
#[derive(Debug)]
struct Asked<A> {
    key: Bytes,
    answers: List<A>,
    next: OnceLock<Box<Self>>,
}

impl<C, A, const LOAD: usize> Default for NameTable<C, A, LOAD> {
    fn default() -> Self {
        let bucket = Bucket { claims: Vec::new(), asked: OnceLock::new() };
        Self { buckets: vec![bucket], claims: 0, hasher: RandomState::new() }
    }
}

impl<C: Copy + Ord, A, const LOAD: usize> NameTable<C, A, LOAD> {
    /// Adds or removes a claim on a name.
    pub(super) fn set(&mut self, key: impl Hash, claim: C, is_added: bool) {
        let (hash, place) = self.locate(key);
        let Bucket { claims, asked } = &mut self.buckets[place];
        asked.take();

        match (claims.binary_search(&(hash, claim)), is_added) {
            (Ok(at), false) => {
                claims.remove(at);
                claims.shrink_to_fit();
                self.claims -= 1;
            }
            (Err(at), true) => {
                claims.reserve_exact(1);
                claims.insert(at, (hash, claim));
                self.claims += 1;
            }
            (Ok(_), true) | (Err(_), false) => {}
        }

        if self.claims > self.buckets.len() * LOAD {
            self.double();
        }
    }

    /// Drops the answers for a name, and for the few others in its bucket.
    pub(super) fn forget(&mut self, key: &[u8]) {
        let (_, place) = self.locate(key);
        self.buckets[place].asked.take();
    }

    /// The claims on a name, and rarely some on another name.
    pub(super) fn claims(&self, key: impl Hash) -> impl Iterator<Item = C> {
        let (hash, place) = self.locate(key);
        let claims = &self.buckets[place].claims;
        let first = claims.partition_point(|(other, _)| *other < hash);
        claims[first..].iter().take_while(move |(other, _)| *other == hash).map(|(_, claim)| *claim)
    }

    /// The answers for a name. If none are kept, `decide` makes them from [`Self::claims`].
    pub(super) fn answers(&self, key: &[u8], decide: impl Fn() -> Vec<A>) -> &[A] {
        let (hash, place) = self.locate(key);
        let bucket = &self.buckets[place];
        if bucket.claims.binary_search_by_key(&hash, |(other, _)| *other).is_err() {
            return &[];
        }

        let mut link = &bucket.asked;
        loop {
            match link.get() {
                Some(asked) if *asked.key == *key => return asked.answers.as_slice(),
                Some(asked) => link = &asked.next,
                None => {
                    let answers = decide();
                    // Names that only share a hash are not kept, since there is no end to them.
                    if answers.is_empty() {
                        return &[];
                    }
                    let asked = Asked {
                        key: Bytes::new(key),
                        answers: List::new(answers),
                        next: OnceLock::new(),
                    };
                    let _ = link.set(Box::new(asked));
                }
            }
        }
    }

    /// A name's hash, and the place of its bucket.
    fn locate(&self, key: impl Hash) -> (u32, usize) {
        let hash = self.hasher.hash_one(key) as u32;
        (hash, hash as usize & (self.buckets.len() - 1))
    }

    fn double(&mut self) {
        let new_bit = self.buckets.len();
        let mut added = Vec::with_capacity(new_bit);

        for bucket in &mut self.buckets {
            let moved = bucket.claims.extract_if(.., |(hash, _)| *hash as usize & new_bit != 0);
            let mut claims: Vec<_> = moved.collect();
            claims.shrink_to_fit();
            added.push(Bucket { claims, asked: OnceLock::new() });

            bucket.claims.shrink_to_fit();
            bucket.asked.take();
        }
        self.buckets.extend(added);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_follow_the_claims_while_the_table_grows() {
        let mut table = NameTable::<u32, u32>::default();
        let has = |table: &NameTable<u32, u32>, number: u32| {
            let key = number.to_be_bytes();
            table.answers(&key, || table.claims(key).collect()).contains(&number)
        };
        for number in 0..1000_u32 {
            assert!(!has(&table, number));
            table.set(number.to_be_bytes(), number, true);
            assert!(has(&table, number) && has(&table, number / 2));
        }

        for number in 0..500_u32 {
            table.set(number.to_be_bytes(), number, false);
        }
        assert!((0..1000).all(|number| has(&table, number) == (number >= 500)));
    }
}

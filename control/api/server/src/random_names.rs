//! Generates names for unnamed objects, as Docker does: an adjective and a famous person.

const ADJECTIVES: &[&str] = &[
    "agile", "brave", "bright", "calm", "clever", "cool", "eager", "fair", "focused", "gentle",
    "happy", "honest", "jolly", "keen", "kind", "lucid", "merry", "nimble", "patient", "quick",
    "quiet", "serene", "sharp", "steady", "strange", "sunny", "tender", "vivid", "warm", "wise",
    "witty", "zealous",
];
const PEOPLE: &[&str] = &[
    "bartik", "bell", "cerf", "clarke", "curie", "darwin", "dijkstra", "gauss", "euler",
    "franklin", "galileo", "germain", "hamilton", "hodgkin", "hopper", "johnson", "kepler",
    "knuth", "lamarr", "lamport", "liskov", "lovelace", "meitner", "newton", "noether", "pascal",
    "perlman", "ritchie", "shannon", "tesla", "turing", "wing",
];

/// Generates an unused name, chosen by `random`.
pub(super) fn generate(random: u128, is_taken: impl Fn(&str) -> bool) -> String {
    let pick = |words: &[&'static str], number: u128| {
        let index = number % (words.len() as u128);
        words.get(usize::try_from(index).unwrap_or(0)).copied().unwrap_or_default()
    };
    let name = format!("{}_{}", pick(ADJECTIVES, random), pick(PEOPLE, random >> 64));
    if !is_taken(&name) {
        return name;
    }
    // Append the first number that makes the name unique. The search always succeeds, since there
    // are fewer services than numbers.
    let numbers = (1..=u32::MAX).map(|number| format!("{name}{number}"));
    numbers.into_iter().find(|name| !is_taken(name)).unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn generated_names_are_unique() {
        let mut taken = BTreeSet::new();
        for random in 0..100_u128 {
            let name = generate(random % 40 + (random << 65), |name| taken.contains(name));
            assert!(taken.insert(name));
        }
        assert_eq!(generate(0, |name| !name.ends_with('2')), "agile_bartik2");
    }
}

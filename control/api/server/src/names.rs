//! Names for what a user did not name, as Docker makes them up: a property and somebody known.

const PROPERTIES: &[&str] = &[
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

/// One that is not taken; `random` decides which.
pub(super) fn make_up(random: u128, is_taken: impl Fn(&str) -> bool) -> String {
    let pick = |words: &[&'static str], number: u128| {
        let index = number % (words.len() as u128);
        words.get(usize::try_from(index).unwrap_or(0)).copied().unwrap_or_default()
    };
    let name = format!("{}_{}", pick(PROPERTIES, random), pick(PEOPLE, random >> 64));
    if !is_taken(&name) {
        return name;
    }
    // Some number is free: there are not as many services.
    let numbers = (1..=u32::MAX).map(|number| format!("{name}{number}"));
    numbers.into_iter().find(|name| !is_taken(name)).unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn they_differ() {
        let mut taken = BTreeSet::new();
        for random in 0..100_u128 {
            let name = make_up(random % 40 + (random << 65), |name| taken.contains(name));
            assert!(taken.insert(name));
        }
        assert_eq!(make_up(0, |name| !name.ends_with('2')), "agile_bartik2");
    }
}

//! Remembers the links on which a node has missed a holder, until they are seen to work.
//!
//! If that holder then crashes, the node claims its outgoing address on a link that may be dead.
//! Without a router, nothing else would show that before a task connects.

use std::{collections::BTreeMap, time::Duration};

/// How long a link is remembered without an address. A pulled cable must not end the warning, but
/// an address that is added much later has no former holder.
const UNUSED_MAX: Duration = Duration::from_secs(600);

/// The links by name, since their indexes change with a reboot.
#[derive(Debug, Default)]
pub(super) struct UnconfirmedLinks(BTreeMap<String, Times>);

#[derive(Debug)]
struct Times {
    missed_at: Duration,
    used_at: Duration,
}

impl UnconfirmedLinks {
    pub(super) fn insert(&mut self, now: Duration, name: String) {
        self.0.insert(name, Times { missed_at: now, used_at: now });
    }

    /// Forgets a link if it has worked since the holder was last missed.
    pub(super) fn confirm(&mut self, name: &str, worked_at: Duration) {
        if self.missed_at(name).is_some_and(|missed_at| missed_at <= worked_at) {
            self.0.remove(name);
        }
    }

    /// Forgets the links that have long had no address. `is_used` says which had one until now.
    pub(super) fn expire(&mut self, now: Duration, is_used: impl Fn(&str) -> bool) {
        self.0.retain(|name, times| {
            if is_used(name) {
                times.used_at = now;
            }
            now < times.used_at + UNUSED_MAX
        });
    }

    pub(super) fn missed_at(&self, name: &str) -> Option<Duration> {
        self.0.get(name).map(|times| times.missed_at)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_link_without_addresses_is_forgotten_in_time() {
        let mut links = UnconfirmedLinks::default();
        for name in ["used", "unused"] {
            links.insert(Duration::ZERO, name.to_owned());
        }

        links.expire(UNUSED_MAX / 2, |name| name == "used");
        assert_eq!(links.names().count(), 2);

        links.expire(UNUSED_MAX * 2, |name| name == "used");
        assert_eq!(Vec::from_iter(links.names()), ["used"]);
    }
}

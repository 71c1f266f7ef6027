//! Warns of a default route that the node has lost. Its peers on the link still reach it, so no
//! probe notices that.

use std::collections::BTreeSet;

use mesh_control::warnings::Kind;
use mesh_dataplane::Family;

use super::finding::Finding;

/// A network manager that renews a lease takes the route away for a moment.
const POLLS: u64 = 3;

/// The families in which the node has had a default route. A LAN without a router is no fault.
#[derive(Debug, Default)]
pub(super) struct DefaultRoutes(BTreeSet<Family>);

impl DefaultRoutes {
    pub(super) fn poll(&mut self, present: &BTreeSet<Family>) -> Vec<Finding> {
        self.0.extend(present);
        self.0.difference(present).copied().map(lost).collect()
    }
}

fn lost(family: Family) -> Finding {
    let name = match family {
        Family::V4 => "IPv4",
        Family::V6 => "IPv6",
    };
    let text = format!(
        "it has lost its {name} default route, so its tasks and published ports are cut off from \
         hosts behind a router; restore it with `ip route add default via GATEWAY`, or restart \
         meshd if it was removed on purpose"
    );
    Finding::new(Kind::Host, POLLS, name, &text).until_restart()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_route_that_was_there_is_missed() {
        let mut routes = DefaultRoutes::default();
        let mut missed = |present: &[Family]| {
            let found = routes.poll(&present.iter().copied().collect());
            Vec::from_iter(found.into_iter().map(|finding| finding.detail)).join(" ")
        };

        assert_eq!(missed(&[]), "");
        assert_eq!(missed(&[Family::V4]), "");
        assert_eq!(missed(&[Family::V6]), "IPv4");
        assert_eq!(missed(&[]), "IPv4 IPv6");
        assert_eq!(missed(&Family::ALL), "");
    }
}

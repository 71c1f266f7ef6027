//! Condenses a node's routes so that they fit into the size-limited description that the node
//! reports to the managers. A host that is an Internet router has far more routes than would fit.

use std::{collections::BTreeSet, time::Duration};

use ipnetwork::IpNetwork;

use crate::store::subnets::{address, span, within};

/// The private ranges from which the cluster's subnets usually come (RFC 1918, RFC 6598, RFC 4193).
/// Routes in these ranges are widened only if widening the public routes is not enough.
const PRIVATE: [&str; 5] =
    ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7"];
/// The shortest prefix that routes are widened to. There are so few /8 networks that any set of
/// routes then fits the size limit.
const PREFIX_MIN: u8 = 8;

/// The shortest and the longest pause between two reports of a node's routes.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// Limits how often a node reports its routes, because each report is a write to the raft log.
/// Routes change all the time on a router, or on a host that runs another container runtime.
#[derive(Debug, Default)]
pub struct Backoff {
    pause: Duration,
}

impl Backoff {
    /// Returns how long the node must wait before it reports its routes again. The pause doubles
    /// while they keep changing.
    ///
    /// `quiet` is how long the routes stayed unchanged after the previous pause ended. Once that
    /// reaches `PAUSE_MAX`, the pause drops back to its minimum.
    pub fn pause(&mut self, quiet: Duration) -> Duration {
        let next = if quiet >= PAUSE_MAX { PAUSE_MIN } else { self.pause * 2 };
        self.pause = next.clamp(PAUSE_MIN, PAUSE_MAX);
        self.pause
    }
}

/// Covers the routes with at most `max` networks. `max` must be at least 1024.
///
/// If there are too many routes, adjacent routes are merged. If that is not enough, routes are
/// widened, public ranges first. The result covers every route except default routes, so a subnet
/// that avoids the result also avoids those routes.
#[must_use]
pub fn condensed(routes: &BTreeSet<IpNetwork>, max: usize) -> BTreeSet<IpNetwork> {
    if routes.len() <= max {
        return routes.clone();
    }
    let private: Vec<IpNetwork> = PRIVATE.iter().filter_map(|range| range.parse().ok()).collect();
    let is_private = |net: IpNetwork| private.iter().any(|range| within(net, *range));
    // A default route carries no information, and would absorb all other routes.
    let mut networks = merge(routes.iter().copied().filter(|net| net.prefix() > 0));
    for include_private in [false, true] {
        let mut longest: u8 = 32;
        while networks.len() > max && longest > PREFIX_MIN {
            longest -= 1;
            let shorten = |net: IpNetwork| {
                // `longest` is the maximum IPv4 prefix length. Scale it for IPv6, so that the range
                // from 32 down to 8 bits becomes 128 down to 8.
                let bits = if net.is_ipv4() { longest } else { (longest - 7) * 5 + 3 };
                if include_private || !is_private(net) { widen(net, bits) } else { net }
            };
            networks = merge(networks.into_iter().map(shorten));
        }
    }
    networks.into_iter().collect()
}

/// Widens a network to `prefix` bits, unless it is that wide already.
fn widen(net: IpNetwork, prefix: u8) -> IpNetwork {
    IpNetwork::new(net.ip(), net.prefix().min(prefix))
        .and_then(|wide| IpNetwork::new(wide.network(), wide.prefix()))
        .unwrap_or(net)
}

/// Merges networks into the fewest that cover the same addresses, without ever producing a /0.
fn merge(nets: impl Iterator<Item = IpNetwork>) -> Vec<IpNetwork> {
    // Sort by first address, with larger networks first.
    let mut sorted: Vec<IpNetwork> = nets.map(|net| widen(net, net.prefix())).collect();
    sorted.sort();
    let mut out: Vec<IpNetwork> = Vec::new();
    for net in sorted {
        if out.last().is_some_and(|last| within(net, *last)) {
            continue;
        }
        out.push(net);
        while let [.., low, high] = out[..]
            && let Some(supernet) = parent(low, high)
        {
            out.truncate(out.len() - 2);
            out.push(supernet);
        }
    }
    out
}

/// The network whose two halves are `low` and `high`, if there is one.
fn parent(low: IpNetwork, high: IpNetwork) -> Option<IpNetwork> {
    let prefix = low.prefix().checked_sub(1).filter(|prefix| *prefix > 0)?;
    let supernet = widen(low, prefix);
    let halves = low.prefix() == high.prefix()
        && low.is_ipv4() == high.is_ipv4()
        && low != high
        && within(high, supernet)
        && address(low.ip(), span(supernet).0) == low.network();
    halves.then_some(supernet)
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

    use proptest::prelude::*;

    use super::*;

    fn net(text: &str) -> IpNetwork {
        text.parse().unwrap()
    }

    fn nets(texts: &[&str]) -> BTreeSet<IpNetwork> {
        texts.iter().map(|text| net(text)).collect()
    }

    #[test]
    fn adjacent_routes_are_merged() {
        let merged = |texts: &[&str]| -> BTreeSet<IpNetwork> {
            merge(nets(texts).into_iter()).into_iter().collect()
        };
        let quarters = ["10.1.0.0/26", "10.1.0.64/26", "10.1.0.128/26", "10.1.0.192/26"];
        assert_eq!(merged(&quarters), nets(&["10.1.0.0/24"]));
        assert_eq!(merged(&["10.0.0.0/8", "10.1.0.0/16", "10.9.9.9/32"]), nets(&["10.0.0.0/8"]));
        // These pairs must stay separate: networks that are not the two halves of one network,
        // networks of different families, and the halves of a /0.
        for unmergeable in [
            ["10.1.1.0/24", "10.1.2.0/24"],
            ["a::/16", "10.0.0.0/16"],
            ["0.0.0.0/1", "128.0.0.0/1"],
        ] {
            assert_eq!(merged(&unmergeable), nets(&unmergeable));
        }
    }

    /// Condenses a routing table like an Internet router's. The result must fit the limit, cover
    /// all routes but the default, and keep the private routes exact.
    #[test]
    fn a_full_routing_table_is_condensed() {
        const MAX: usize = 16_384;
        // Generate /24 routes that are scattered over public addresses, with gaps of varying size.
        let scattered = (0..100_000_u32).map(|n| n.wrapping_mul(2_654_435_761) >> 8);
        let public = scattered.filter(|n| (11..100).contains(&(n >> 16)));
        let mut routes: BTreeSet<IpNetwork> =
            public.map(|n| IpNetwork::new(Ipv4Addr::from(n << 8).into(), 24).unwrap()).collect();
        assert!(routes.len() > 2 * MAX);
        let own = nets(&["10.1.2.0/24", "172.16.9.0/24", "192.168.7.7/32", "fd00:1::/64"]);
        routes.extend(&own);
        routes.insert(net("0.0.0.0/0"));
        let result = condensed(&routes, MAX);
        assert!((MAX / 8..=MAX).contains(&result.len()), "{} routes are left", result.len());
        assert!(own.is_subset(&result), "private routes stay exact");
        for route in routes.iter().filter(|route| route.prefix() > 0).step_by(97) {
            assert!(result.iter().any(|wide| within(*route, *wide)), "{route}");
        }
    }

    #[test]
    fn routes_that_keep_changing_are_reported_rarely() {
        for quiet in [0, 2, 60, 299, 300].map(Duration::from_secs) {
            let mut backoff = Backoff::default();
            let took: Duration = (0..20).map(|_| quiet + backoff.pause(quiet)).sum();
            assert!(took > Duration::from_secs(3600), "20 reports in {took:?}");
            assert_eq!(backoff.pause(PAUSE_MAX), PAUSE_MIN, "after a quiet time");
        }
    }

    #[test]
    fn routes_that_fit_are_unchanged() {
        let result = nets(&["10.1.0.0/25", "10.1.0.128/25", "0.0.0.0/0"]);
        assert_eq!(condensed(&result, 3), result);
    }

    fn any_net() -> impl Strategy<Value = IpNetwork> {
        let v4 = (any::<u32>(), 1_u8..=32).prop_map(|(ip, prefix)| {
            IpNetwork::new(IpAddr::from(Ipv4Addr::from(ip)), prefix).unwrap()
        });
        let v6 = (any::<u128>(), 1_u8..=128).prop_map(|(ip, prefix)| {
            IpNetwork::new(IpAddr::from(Ipv6Addr::from(ip)), prefix).unwrap()
        });
        // Many networks within one range, so that some are adjacent or nested.
        let near = (any::<u16>(), 17_u8..=32).prop_map(|(low, prefix)| {
            IpNetwork::new(Ipv4Addr::from(0x0a01_0000 | u32::from(low)).into(), prefix).unwrap()
        });
        prop_oneof![v4, v6, near]
    }

    proptest! {
        /// Merging preserves the addresses and is idempotent.
        #[test]
        fn merging_changes_no_address(routes in prop::collection::btree_set(any_net(), 0..200),
                                      low: u16, v4: u32) {
            let out = merge(routes.iter().copied());
            let near = Ipv4Addr::from(0x0a01_0000 | u32::from(low));
            let ends = routes.iter().flat_map(|net| [net.network(), net.broadcast()]);
            for ip in ends.chain([near.into(), Ipv4Addr::from(v4).into()]) {
                let before = routes.iter().any(|net| net.contains(ip));
                prop_assert_eq!(before, out.iter().any(|net| net.contains(ip)), "{}", ip);
            }
            prop_assert_eq!(merge(out.iter().copied()), out);
        }

        /// For any number of routes, the result fits the limit and covers every route.
        #[test]
        fn condensed_covers_all(routes in prop::collection::btree_set(any_net(), 1024..3000)) {
            let result = condensed(&routes, 1024);
            prop_assert!(result.len() <= 1024);
            for route in &routes {
                prop_assert!(result.iter().any(|wide| within(*route, *wide)), "{}", route);
            }
        }
    }
}

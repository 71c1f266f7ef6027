//! Arithmetic on IPv4 and IPv6 subnets and addresses. An address is handled as a 128-bit number,
//! and its family is tracked separately.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::{IpNetwork, Ipv4Network};

/// The address range of tasks' gateway interfaces (`gw0`) in clusters and on nodes that have stored
/// no other.
pub const NODE_LOCAL_RANGE: IpNetwork =
    IpNetwork::V4(match Ipv4Network::new_checked(Ipv4Addr::new(100, 127, 0, 0), 16) {
        Some(range) => range,
        None => panic!("100.127.0.0/16 is a network"),
    });

/// The gateway of [`NODE_LOCAL_RANGE`].
pub const NODE_LOCAL_GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(100, 127, 0, 1));

/// An address as a number.
#[must_use]
pub fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => u128::from(u32::from(v4)),
        IpAddr::V6(v6) => u128::from(v6),
    }
}

/// Converts a number to an address in the family of `like`. The number must come from a range of
/// that family.
#[must_use]
pub fn address(like: IpAddr, bits: u128) -> IpAddr {
    match like {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::from(bits as u32)),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::from(bits)),
    }
}

/// The first and last address of a subnet, as numbers.
#[must_use]
pub fn span(net: IpNetwork) -> (u128, u128) {
    (bits(net.network()), bits(net.broadcast()))
}

/// The first and last host address of a subnet, as numbers. IPv4 excludes the network and broadcast
/// addresses (RFC 1122 section 3.2.1.3). IPv6 excludes the subnet-router anycast address (RFC 4291
/// section 2.6.1). Returns `None` if no address is left.
#[must_use]
pub fn hosts(net: IpNetwork) -> Option<(u128, u128)> {
    let (first, last) = span(net);
    let last = if net.is_ipv4() { last.checked_sub(1)? } else { last };
    let first = first.checked_add(1)?;
    (first <= last).then_some((first, last))
}

/// Whether an address is one of a subnet's [`hosts`].
#[must_use]
pub fn is_host(address: IpAddr, net: IpNetwork) -> bool {
    let is_among = |(first, last)| (first..=last).contains(&bits(address));
    address.is_ipv4() == net.is_ipv4() && hosts(net).is_some_and(is_among)
}

/// Whether two subnets share an address.
#[must_use]
pub fn overlap(a: IpNetwork, b: IpNetwork) -> bool {
    let ((a0, a1), (b0, b1)) = (span(a), span(b));
    a.is_ipv4() == b.is_ipv4() && a0 <= b1 && b0 <= a1
}

/// The addresses that no host may have, as in the registries of RFC 6890 and RFC 5771.
const NOT_UNICAST: [(&str, &str); 8] = [
    ("0.0.0.0/8", "\"this network\""),
    ("127.0.0.0/8", "loopback"),
    ("169.254.0.0/16", "link-local"),
    ("224.0.0.0/3", "multicast and reserved"),
    ("::/127", "loopback"),
    ("::ffff:0:0/96", "IPv4-mapped"),
    ("fe80::/10", "link-local"),
    ("ff00::/8", "multicast"),
];

/// Describes the first non-unicast range that a subnet overlaps, if any.
#[must_use]
pub fn not_unicast(net: IpNetwork) -> Option<String> {
    NOT_UNICAST.iter().find_map(|(range, kind)| {
        let range: IpNetwork = range.parse().ok()?;
        overlap(net, range).then(|| format!("the {kind} addresses {range}"))
    })
}

/// Whether `inner` lies entirely within `outer`.
#[must_use]
pub fn within(inner: IpNetwork, outer: IpNetwork) -> bool {
    let ((i0, i1), (o0, o1)) = (span(inner), span(outer));
    inner.is_ipv4() == outer.is_ipv4() && o0 <= i0 && i1 <= o1
}

/// The first subnet of `prefix` bits in `pool` that overlaps none of `taken`. The search skips each
/// taken subnet in one step, so it costs no more than sorting `taken`, however large the pool is.
#[must_use]
pub fn first_free(pool: IpNetwork, prefix: u8, taken: &[IpNetwork]) -> Option<IpNetwork> {
    let width = if pool.is_ipv4() { 32 } else { 128 };
    if prefix < pool.prefix() || prefix > width {
        return None;
    }
    let (mut start, end) = span(pool);
    let size = 1u128.checked_shl(u32::from(width - prefix))?;
    let mut obstacles: Vec<(u128, u128)> =
        taken.iter().filter(|net| overlap(pool, **net)).map(|net| span(*net)).collect();
    obstacles.sort_unstable();
    for (first, last) in obstacles {
        if first > start.checked_add(size - 1)? {
            break;
        }
        // Subnets begin at multiples of their size.
        start = start.max(last.checked_add(1)?.checked_next_multiple_of(size)?);
    }
    if start.checked_add(size - 1)? > end {
        return None;
    }
    IpNetwork::new(address(pool.network(), start), prefix).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn net(text: &str) -> IpNetwork {
        text.parse().unwrap()
    }

    #[test]
    fn the_first_free_subnet_jumps_over_obstacles() {
        let pool = net("10.0.0.0/8");
        assert_eq!(first_free(pool, 24, &[]), Some(net("10.0.0.0/24")));
        assert_eq!(
            first_free(pool, 24, &[net("10.0.0.0/16"), net("10.1.0.128/25")]),
            Some(net("10.1.1.0/24"))
        );
        assert_eq!(first_free(pool, 24, &[net("10.0.0.0/8")]), None);
        assert_eq!(first_free(pool, 7, &[]), None);
        assert_eq!(first_free(net("255.255.255.0/24"), 24, &[net("255.255.255.9/32")]), None);
        assert_eq!(
            first_free(net("fd00::/48"), 64, &[net("fd00::/64")]),
            Some(net("fd00:0:0:1::/64"))
        );
    }

    #[test]
    fn reserved_ranges_are_not_unicast() {
        for bad in [
            "0.0.0.0/24",
            "127.0.0.0/8",
            "169.254.1.0/24",
            "224.0.0.0/8",
            "240.0.0.0/24",
            "128.0.0.0/1",
            "ff02::/64",
            "::/64",
            "::ffff:10.0.0.0/120",
            "fe80::/64",
        ] {
            assert!(not_unicast(net(bad)).is_some(), "{bad}");
        }
        for good in ["10.0.0.0/8", "100.64.0.0/10", "126.0.0.0/8", "223.255.255.0/24", "fd00::/8"] {
            assert_eq!(not_unicast(net(good)), None);
        }
    }

    #[test]
    fn hosts_exclude_unassignable_addresses() {
        let (first, last) = hosts(net("10.0.1.0/29")).unwrap();
        assert_eq!(last - first + 1, 6);
        assert_eq!(hosts(net("10.0.1.0/32")), None);
        assert_eq!(hosts(net("10.0.1.0/31")), None);
    }

    proptest! {
        #[test]
        fn first_free_agrees_with_a_linear_search(
            obstacles in prop::collection::vec((0u32..4096, 20u8..=30), 0..12)
        ) {
            let pool = net("10.0.0.0/20");
            let taken: Vec<IpNetwork> = obstacles
                .into_iter()
                .map(|(offset, prefix)| {
                    let address = Ipv4Addr::from(0x0a00_0000 + offset);
                    IpNetwork::new(IpAddr::V4(address), prefix).unwrap()
                })
                .collect();
            let model = (0..16u32)
                .map(|i| Ipv4Addr::from(0x0a00_0000 + i * 256))
                .map(|first| IpNetwork::new(IpAddr::V4(first), 24).unwrap())
                .find(|net| !taken.iter().any(|t| overlap(*net, *t)));
            prop_assert_eq!(first_free(pool, 24, &taken), model);
        }
    }
}

//! Names and addresses of a lab. Users' scripts depend on them: see the table in docs/lab.md.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    str::FromStr,
};

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

/// The router's address on the underlay: everyone's default gateway there.
pub const ROUTER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
/// The router's IPv6 address on the underlay.
pub const ROUTER6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, 1);
/// The router's address on the client's link.
pub const ROUTER_OUTSIDE: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);
/// The router's IPv6 address on the client's link.
pub const ROUTER_OUTSIDE6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 2, 0, 0, 0, 0, 1);
/// The client: a host outside the cluster, and the nodes' upstream resolver.
pub const CLIENT: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 7);
/// The client's IPv6 address.
pub const CLIENT6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 2, 0, 0, 0, 0, 7);
/// The router's address on the nodes' second link.
pub const ROUTER_SECOND: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
/// The router's IPv6 address on the nodes' second link.
pub const ROUTER_SECOND6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 3, 0, 0, 0, 0, 1);
/// The prefix length of the IPv4 networks.
pub const PREFIX: u8 = 24;
/// The prefix length of the IPv6 networks.
pub const PREFIX6: u8 = 64;

/// The maximum number of managers. Their addresses end in `.11` to `.19`.
pub const MANAGERS_MAX: u8 = 9;
/// The maximum number of workers. Their addresses end in `.21` to `.99`.
pub const WORKERS_MAX: u8 = 79;
/// The smallest MTU that IPv6 allows (RFC 8200 section 5).
pub const MTU_MIN: u32 = 1280;
/// The largest MTU of a veth device.
pub const MTU_MAX: u32 = 65535;

/// A lab's name, which is the prefix of its namespaces' names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct LabName(String);

impl LabName {
    /// The maximum length of a lab's name. The name is part of the paths of the tasks' unix
    /// sockets, which must fit in 108 bytes.
    pub const LENGTH_MAX: usize = 32;

    /// The name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The network namespace of one of the lab's machines, as `ip netns` shows it.
    #[must_use]
    pub fn netns(&self, member: &str) -> String {
        format!("{}-{member}", self.0)
    }

    /// The name of the network namespace in which a node runs IPVS. Only that node can enter it.
    pub(crate) fn ipvs_netns(&self, node: &str) -> String {
        format!("{}-lb", self.netns(node))
    }

    /// The machine or gateway of this lab that a network namespace belongs to; the inverse of
    /// [`Self::netns`].
    #[must_use]
    pub fn member_of_netns<'a>(&self, netns: &'a str) -> Option<&'a str> {
        let member = netns.strip_prefix(self.as_str())?.strip_prefix('-')?;
        (Role::of_name(member).is_some() || SiteId::is_name(member)).then_some(member)
    }
}

impl FromStr for LabName {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
        ensure!(
            (1..=Self::LENGTH_MAX).contains(&text.len())
                && text.starts_with(alphanumeric)
                && text.ends_with(alphanumeric)
                && text.chars().all(|c| alphanumeric(c) || c == '-'),
            "lab name {text:?}: use 1 to {} characters of a-z, 0-9 and -, with a letter or digit \
             at both ends",
            Self::LENGTH_MAX,
        );
        Ok(Self(text.to_owned()))
    }
}

impl TryFrom<String> for LabName {
    type Error = anyhow::Error;

    fn try_from(text: String) -> Result<Self> {
        text.parse()
    }
}

impl From<LabName> for String {
    fn from(name: LabName) -> Self {
        name.0
    }
}

impl fmt::Display for LabName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// What a machine is in the lab.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// A node in the raft quorum (`m1`).
    Manager,
    /// A node that only runs tasks (`w1`).
    Worker,
    /// The host outside the cluster.
    Client,
    /// The machine that routes between the client and the underlay. It also hosts the underlay
    /// switch.
    Router,
}

impl Role {
    /// Returns the role that a machine's name implies, or `None` if it is not a machine's name.
    #[must_use]
    pub fn of_name(name: &str) -> Option<Self> {
        let numbered = |rest: &str| {
            !rest.is_empty() && rest.len() <= 2 && rest.bytes().all(|b| b.is_ascii_digit())
        };
        match name {
            "client" => Some(Self::Client),
            "router" => Some(Self::Router),
            _ if name.strip_prefix('m').is_some_and(numbered) => Some(Self::Manager),
            _ if name.strip_prefix('w').is_some_and(numbered) => Some(Self::Worker),
            _ => None,
        }
    }

    /// Whether a daemon runs on machines of this role.
    #[must_use]
    pub fn is_node(self) -> bool {
        matches!(self, Self::Manager | Self::Worker)
    }

    /// The role as `lab ps` prints it.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Manager => "manager",
            Self::Worker => "worker",
            Self::Client => "client",
            Self::Router => "router",
        }
    }
}

/// One machine of a lab. Only the addresses in the lab's [`Families`] are assigned to its links.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its name and hostname (`m1`, `client`).
    pub name: String,
    /// Its role in the lab.
    pub role: Role,
    /// The IPv4 address at which other machines see this one. Behind NAT, this is its public
    /// address.
    pub address: Ipv4Addr,
    /// The machine's IPv6 address. A node behind the router, a VPN or NAT has no IPv6 address, and
    /// gets `::` here.
    pub address6: Ipv6Addr,
}

/// Derives a link's MAC from its address. A crashed machine thus comes back with the same MAC, and
/// the router keeps its MAC when machines come and go. ARP caches stay valid, as with real cards.
pub(crate) fn mac_of(address: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = address.octets();
    // The first byte makes this a locally administered unicast MAC. It also differs from the first
    // bytes by which mesh recognises its own MACs.
    [0xee, 0, a, b, c, d]
}

/// Formats [`mac_of`] as an argument for `ip`.
pub(crate) fn mac_text(address: Ipv4Addr) -> String {
    mac_of(address).map(|byte| format!("{byte:02x}")).join(":")
}

impl Member {
    /// Returns the node with this name, or `None` if it is not a valid node name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        let role = Role::of_name(name).filter(|role| role.is_node())?;
        let number = name.get(1..)?.parse().ok()?;
        let max = if role == Role::Manager { MANAGERS_MAX } else { WORKERS_MAX };
        let member = Self::node(role, number);
        ((1..=max).contains(&number) && member.name == name).then_some(member)
    }

    fn node(role: Role, number: u8) -> Self {
        let (letter, base) = if role == Role::Manager { ('m', 10) } else { ('w', 20) };
        let host = base + number;
        // The v6 address shows the same digits as the v4 one: .11 is ::11.
        let digits = u16::from(host / 10) << 4 | u16::from(host % 10);
        Self {
            name: format!("{letter}{number}"),
            role,
            address: Ipv4Addr::new(192, 0, 2, host),
            address6: Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, digits),
        }
    }

    /// A node's address on its second link.
    #[must_use]
    pub fn second_address(&self) -> Ipv4Addr {
        let ([a, b, c, _], [.., host]) = (ROUTER_SECOND.octets(), self.address.octets());
        Ipv4Addr::new(a, b, c, host)
    }

    /// A node's IPv6 address on its second link.
    #[must_use]
    pub fn second_address6(&self) -> Ipv6Addr {
        let ([a, b, c, ..], [.., host]) = (ROUTER_SECOND6.segments(), self.address6.segments());
        Ipv6Addr::new(a, b, c, 0, 0, 0, 0, host)
    }

    /// The MAC of its link.
    #[must_use]
    pub fn mac(&self) -> [u8; 6] {
        mac_of(self.address)
    }

    /// Returns the last octet of the node that has this MAC, or `None` if it is not a node's MAC.
    /// This is the inverse of [`Self::mac`].
    pub(crate) fn host_of_mac(mac: &[u8]) -> Option<u8> {
        match *mac {
            [0xee, 0, 192, 0, 2, host] if host > 10 => Some(host),
            _ => None,
        }
    }

    /// Returns the last octet of `address` if it is a node's underlay or VPN address. For a node
    /// behind NAT, only the public address matches.
    pub(crate) fn host_of_address(address: &[u8]) -> Option<u8> {
        match *address {
            [192, 0, 2, host] | [100, 64, 0, host] if host > 10 => Some(host),
            _ => None,
        }
    }

    /// The default gateway, unless this is the router itself.
    #[must_use]
    pub fn gateway(&self) -> Option<(Ipv4Addr, Ipv6Addr)> {
        match self.role {
            Role::Manager | Role::Worker => Some((ROUTER, ROUTER6)),
            Role::Client => Some((ROUTER_OUTSIDE, ROUTER_OUTSIDE6)),
            Role::Router => None,
        }
    }
}

/// The address family that a lab's nodes use to reach each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Family {
    /// Nodes use their IPv4 addresses.
    #[default]
    Ipv4,
    /// Nodes use their IPv6 addresses, and no IPv4 passes between them.
    Ipv6,
}

impl Family {
    /// A machine's address of this family.
    #[must_use]
    pub fn of(self, member: &Member) -> IpAddr {
        match self {
            Self::Ipv4 => member.address.into(),
            Self::Ipv6 => member.address6.into(),
        }
    }
}

impl FromStr for Family {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "ipv4" => Ok(Self::Ipv4),
            "ipv6" => Ok(Self::Ipv6),
            other => Err(format!("`{other}` is not a valid underlay: use ipv4 or ipv6")),
        }
    }
}

/// The address families that a lab's links have. Loopback and link-local addresses exist in every
/// lab, as they do on a host whose provider offers only one family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Families {
    /// No machine has an IPv6 address or an IPv6 route.
    Ipv4,
    /// The client, the router and the nodes directly on the underlay switch have addresses of both
    /// families.
    #[default]
    DualStack,
    /// No machine has an IPv4 address or an IPv4 route.
    Ipv6,
}

impl Families {
    /// Whether the lab's links have addresses of this family.
    #[must_use]
    pub fn has(self, family: Family) -> bool {
        !matches!((self, family), (Self::Ipv4, Family::Ipv6) | (Self::Ipv6, Family::Ipv4))
    }

    /// The default address family for traffic between nodes: IPv4 if the lab has it, otherwise
    /// IPv6.
    #[must_use]
    pub fn first(self) -> Family {
        if self.has(Family::Ipv4) { Family::Ipv4 } else { Family::Ipv6 }
    }

    /// Returns a link's addresses in the families that the lab uses, IPv4 first.
    pub fn select(self, (v4, v6): (Ipv4Addr, Ipv6Addr)) -> impl Iterator<Item = IpAddr> {
        let v4 = self.has(Family::Ipv4).then_some(IpAddr::V4(v4));
        let v6 = (self.has(Family::Ipv6) && !v6.is_unspecified()).then_some(IpAddr::V6(v6));
        v4.into_iter().chain(v6)
    }
}

impl FromStr for Families {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "ipv4" => Ok(Self::Ipv4),
            "dual-stack" => Ok(Self::DualStack),
            "ipv6" => Ok(Self::Ipv6),
            other => {
                Err(format!("`{other}` is not a set of families: use ipv4, dual-stack or ipv6"))
            }
        }
    }
}

/// A lab's size and the settings of its underlay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topology {
    /// Managers, 1 to [`MANAGERS_MAX`].
    pub managers: u8,
    /// Workers, 0 to [`WORKERS_MAX`].
    pub workers: u8,
    /// The MTU of the underlay links: the size of the largest IP packet, in bytes.
    pub mtu: u32,
    /// The address family that nodes advertise and use for their tunnels.
    #[serde(default)]
    pub underlay: Family,
    /// The address families of all links.
    #[serde(default)]
    pub families: Families,
}

impl Default for Topology {
    fn default() -> Self {
        Self::FIVE
    }
}

impl Topology {
    /// Three managers and two workers on an Ethernet.
    pub const FIVE: Self = Self {
        managers: 3,
        workers: 2,
        mtu: 1500,
        underlay: Family::Ipv4,
        families: Families::DualStack,
    };

    /// Checks that all numbers are in range.
    ///
    /// # Errors
    /// When there is no manager, or more machines than addresses, or the MTU is out of range, or
    /// the links lack the underlay's family.
    pub fn check(&self) -> Result<()> {
        let Self { managers, workers, mtu, underlay, families } = *self;
        ensure!(
            families.has(underlay),
            "--underlay names a family that --families leaves out: omit --underlay"
        );
        ensure!(
            (1..=MANAGERS_MAX).contains(&managers),
            "{managers} managers: a lab has 1 to {MANAGERS_MAX}"
        );
        ensure!(workers <= WORKERS_MAX, "{workers} workers: a lab has at most {WORKERS_MAX}");
        ensure!(
            (MTU_MIN..=MTU_MAX).contains(&mtu),
            "MTU {mtu}: the underlay's MTU must be {MTU_MIN} to {MTU_MAX}"
        );
        Ok(())
    }

    /// The nodes: managers, then workers.
    pub fn nodes(&self) -> impl Iterator<Item = Member> {
        let managers = (1..=self.managers).map(|n| Member::node(Role::Manager, n));
        let workers = (1..=self.workers).map(|n| Member::node(Role::Worker, n));
        managers.chain(workers)
    }

    /// All machines: nodes, client, router.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        self.nodes().chain(outside()).collect()
    }
}

/// The machines that every lab has: client and router.
pub(crate) fn outside() -> impl Iterator<Item = Member> {
    let outside =
        [("client", Role::Client, CLIENT, CLIENT6), ("router", Role::Router, ROUTER, ROUTER6)];
    outside.into_iter().map(|(name, role, address, address6)| Member {
        name: name.to_owned(),
        role,
        address,
        address6,
    })
}

/// Identifies a site: a private network with its NAT gateway. The id is the last address octet of
/// the site's first node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct SiteId(pub(crate) u8);

impl SiteId {
    /// The site's name, such as `site11`. It names the switch port of the site's NAT gateway, and
    /// is the suffix of the gateway's namespace name.
    pub(crate) fn name(self) -> String {
        format!("site{}", self.0)
    }

    /// Whether `name` has the form that [`Self::name`] returns.
    pub(crate) fn is_name(name: &str) -> bool {
        let number = name.strip_prefix("site").and_then(|number| number.parse().ok());
        number.is_some_and(|number| Self(number).name() == name)
    }

    /// The first public address of its gateway.
    pub(crate) fn address(self) -> Ipv4Addr {
        with_last_octet(ROUTER, self.0)
    }
}

/// Returns `address` with its last octet replaced.
pub(crate) fn with_last_octet(address: Ipv4Addr, last_octet: u8) -> Ipv4Addr {
    let [a, b, c, _] = address.octets();
    Ipv4Addr::new(a, b, c, last_octet)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_match_the_documented_ones() {
        let members = Topology::default().members();
        let rows: Vec<_> =
            members.iter().map(|m| format!("{} {} {}", m.name, m.address, m.address6)).collect();
        assert_eq!(
            rows,
            [
                "m1 192.0.2.11 2001:db8:1::11",
                "m2 192.0.2.12 2001:db8:1::12",
                "m3 192.0.2.13 2001:db8:1::13",
                "w1 192.0.2.21 2001:db8:1::21",
                "w2 192.0.2.22 2001:db8:1::22",
                "client 198.51.100.7 2001:db8:2::7",
                "router 192.0.2.1 2001:db8:1::1",
            ]
        );
    }

    #[test]
    fn no_two_machines_share_an_address_in_the_largest_lab() {
        let largest = Topology {
            managers: MANAGERS_MAX,
            workers: WORKERS_MAX,
            mtu: MTU_MAX,
            ..Topology::FIVE
        };
        largest.check().unwrap();
        let members = largest.members();
        for (i, a) in members.iter().enumerate() {
            assert_eq!(Role::of_name(&a.name), Some(a.role));
            assert_eq!(Member::named(&a.name).as_ref(), a.role.is_node().then_some(a));
            let host = a.role.is_node().then_some(a.address.octets()[3]);
            assert_eq!(Member::host_of_mac(&a.mac()), host);
            for b in &members[i + 1..] {
                assert!(a.address != b.address && a.address6 != b.address6, "{a:?} {b:?}");
            }
        }
    }

    #[test]
    fn a_lab_does_not_claim_another_labs_namespaces() {
        let lab: LabName = "lab".parse().unwrap();
        assert_eq!(lab.member_of_netns("lab-m1"), Some("m1"));
        assert_eq!(lab.member_of_netns("lab-client"), Some("client"));
        assert_eq!(lab.member_of_netns("lab-site21"), Some("site21"));
        assert_eq!(lab.member_of_netns("lab-site21-m1"), None);
        for foreign in ["lab-two-m1", "lab", "lab-", "lab-mx", "lab-m123", "other-m1", "laboratory"]
        {
            assert_eq!(lab.member_of_netns(foreign), None, "{foreign}");
        }
    }

    #[test]
    fn bad_names_and_sizes_are_refused() {
        for bad in ["", "-a", "a-", "A", "a/b", "..", "a b", &"a".repeat(33)] {
            assert!(bad.parse::<LabName>().is_err(), "{bad:?}");
        }
        let check =
            |managers, workers, mtu| Topology { managers, workers, mtu, ..Topology::FIVE }.check();
        assert!(check(0, 1, 1500).is_err());
        assert!(check(10, 1, 1500).is_err());
        assert!(check(1, 80, 1500).is_err());
        assert!(check(1, 0, 1279).is_err());
        assert!(check(1, 0, 65536).is_err());
        assert!(check(1, 0, 1280).is_ok());
    }

    #[test]
    fn a_link_has_the_addresses_of_the_labs_families() {
        let w1 = Member::named("w1").unwrap();
        let second = |families: &str| -> Vec<String> {
            let both = (w1.second_address(), w1.second_address6());
            families
                .parse::<Families>()
                .unwrap()
                .select(both)
                .map(|address| address.to_string())
                .collect()
        };
        assert_eq!(second("ipv4"), ["203.0.113.21"]);
        assert_eq!(second("dual-stack"), ["203.0.113.21", "2001:db8:3::21"]);
        assert_eq!(second("ipv6"), ["2001:db8:3::21"]);
        assert!(Topology { families: Families::Ipv6, ..Topology::FIVE }.check().is_err());
    }
}

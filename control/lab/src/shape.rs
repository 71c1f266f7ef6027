//! Shapes: how each node is attached to the underlay, and which addresses follow from that.
//!
//! [`Shapes`] holds the user's request. A [`Layout`] describes the resulting lab, including the
//! *sites*, the private networks that `nat` and `home` nodes are on. Nothing here touches a kernel.

use std::{
    collections::BTreeMap,
    fmt,
    net::{Ipv4Addr, Ipv6Addr},
    str::FromStr,
};

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};

use crate::{
    links,
    topology::{Family, Member, Role, SiteId, Topology, with_last_octet},
    vpn,
};

/// The last octet of a node's private address, if the node has its private network to itself.
const SOLE_HOST_OCTET: u8 = 5;
/// A home router can switch between two public addresses. The second is the first plus this offset.
/// No node's last octet is that high, so the second address is always free.
const RENUMBER_OFFSET: u8 = 100;
/// The maximum length of a group name, such as the `a` in `home:a`.
const GROUP_MAX: usize = 16;

/// How a node is attached to the underlay. `Nat` and `Home` may carry a group name, and nodes of
/// the same group share a private network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Shape {
    /// Directly on the underlay switch. The node also has a second interface, `eth1`, on a separate
    /// switch.
    #[default]
    Flat,
    /// The node has a /32 address and reaches everything through an on-link gateway. Reverse-path
    /// filtering is strict.
    Routed,
    /// A private address, to which a public one is mapped 1:1.
    Nat(Option<String>),
    /// On a simulated VPN, through a TUN device, which has no Ethernet headers.
    Vpn,
    /// A private address behind a router that masquerades it and blocks inbound connections.
    Home(Option<String>),
}

impl FromStr for Shape {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let (kind, group) = match text.split_once(':') {
            Some((kind, group)) => (kind, Some(group.to_owned())),
            None => (text, None),
        };
        let is_name = |group: &String| {
            (1..=GROUP_MAX).contains(&group.len())
                && group.bytes().all(|byte| byte.is_ascii_alphanumeric())
        };
        ensure!(
            group.as_ref().is_none_or(is_name),
            "shape {text:?}: name the group with 1 to {GROUP_MAX} letters or digits, as in home:a"
        );
        Ok(match (kind, group) {
            ("flat", None) => Self::Flat,
            ("routed", None) => Self::Routed,
            ("vpn", None) => Self::Vpn,
            ("nat", group) => Self::Nat(group),
            ("home", group) => Self::Home(group),
            ("flat" | "routed" | "vpn", Some(_)) => {
                bail!("shape {text:?}: only nat and home have a private network for a group")
            }
            _ => bail!("{kind:?} is not a shape: use flat, routed, nat, vpn or home"),
        })
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, group) = match self {
            Self::Flat => ("flat", &None),
            Self::Routed => ("routed", &None),
            Self::Vpn => ("vpn", &None),
            Self::Nat(group) => ("nat", group),
            Self::Home(group) => ("home", group),
        };
        f.write_str(kind)?;
        group.iter().try_for_each(|group| write!(f, ":{group}"))
    }
}

/// How each node of a lab is attached to the underlay. Parsed from `--shape` values such as `vpn`,
/// `w1=home,w2=home` or `nat,w1=home:a`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Shapes {
    /// The shape of the nodes that are not named.
    others: Option<Shape>,
    named: BTreeMap<String, Shape>,
    wire: bool,
}

impl Shapes {
    /// Makes the links behave like wires if `wire` is set: the switch segments packets and finishes
    /// their checksums, and the nodes receive with GRO on several queues. All nodes must be flat.
    #[must_use]
    pub fn with_wire(self, wire: bool) -> Self {
        Self { wire, ..self }
    }
}

impl FromStr for Shapes {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut shapes = Self::default();
        for item in text.split(',') {
            let (target, earlier) = match item.split_once('=') {
                Some((node, shape)) => (node, shapes.named.insert(node.to_owned(), shape.parse()?)),
                None => ("all nodes", shapes.others.replace(item.parse()?)),
            };
            ensure!(earlier.is_none(), "{text:?} has two shapes for {target}: specify only one");
        }
        Ok(shapes)
    }
}

/// The kind of NAT that a private network's gateway performs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Gateway {
    /// The gateway maps a public address to each node.
    Cloud,
    /// The gateway masquerades all nodes to this address.
    Home(Ipv4Addr),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Site {
    /// How the nodes of this private network are attached: `Nat` or `Home`, with their group name.
    shape: Shape,
    gateway: Gateway,
}

/// Where a node's link leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Place {
    /// To the underlay switch.
    Flat,
    /// To the router.
    Routed,
    /// The node is connected to the lab's router through a process that simulates a VPN.
    Vpn,
    /// The node is connected to the switch of a private network behind NAT, and has this private
    /// address there.
    Site(SiteId, Ipv4Addr),
}

impl Place {
    /// The name of the uplink interface inside the node. The interface at the other end is named
    /// after the node.
    pub(crate) fn link(self) -> &'static str {
        if self == Self::Vpn { vpn::LINK } else { links::UPLINK }
    }

    /// The name of the namespace that holds the far end of the node's link, without the lab's
    /// prefix.
    pub(crate) fn far_end(self) -> String {
        self.site().map_or_else(|| "router".to_owned(), SiteId::name)
    }

    pub(crate) fn site(self) -> Option<SiteId> {
        if let Self::Site(site, _) = self { Some(site) } else { None }
    }
}

/// Where the nodes of a lab are attached. Nodes that are not listed are directly on the underlay
/// switch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Layout {
    places: BTreeMap<String, Place>,
    sites: BTreeMap<SiteId, Site>,
    /// See [`Shapes::with_wire`].
    #[serde(default)]
    pub(crate) wire: bool,
}

impl Layout {
    /// Places the nodes of a new lab.
    pub(crate) fn new(topology: &Topology, shapes: &Shapes) -> Result<Self> {
        let nodes: Vec<_> = topology.nodes().collect();
        let names: Vec<_> = nodes.iter().map(|node| node.name.as_str()).collect();
        if let Some(unknown) = shapes.named.keys().find(|name| !names.contains(&name.as_str())) {
            bail!("--shape names {unknown:?}, but the lab's nodes are {}", names.join(", "));
        }
        let mut layout = Self { wire: shapes.wire, ..Self::default() };
        for node in &nodes {
            let shape = shapes.named.get(&node.name).or(shapes.others.as_ref());
            layout.add(node, shape.unwrap_or(&Shape::Flat), topology.underlay)?;
        }
        Ok(layout)
    }

    /// Adds a node to the layout. `node` has the addresses that it would have directly on the
    /// underlay switch.
    pub(crate) fn add(&mut self, node: &Member, shape: &Shape, underlay: Family) -> Result<()> {
        let number = last_octet(node.address);
        let place = match shape {
            Shape::Flat => return Ok(()),
            _ if underlay == Family::Ipv6 => {
                bail!("the shape {shape} has no IPv6: use it in a lab whose underlay is IPv4")
            }
            _ if self.wire => bail!("a lab with --wire has only flat nodes, and no {shape}"),
            Shape::Routed => Place::Routed,
            Shape::Vpn => Place::Vpn,
            Shape::Nat(group) | Shape::Home(group) => {
                let shared =
                    self.sites.iter().find(|(_, site)| group.is_some() && site.shape == *shape);
                let id = shared.map_or(SiteId(number), |(id, _)| *id);
                let host = if group.is_some() { number } else { SOLE_HOST_OCTET };
                let (gateway, private) = match shape {
                    Shape::Home(_) => (Gateway::Home(id.address()), [192, 168, 1, host]),
                    _ => (Gateway::Cloud, [172, 20, id.0, host]),
                };
                self.sites.entry(id).or_insert(Site { shape: shape.clone(), gateway });
                Place::Site(id, private.into())
            }
        };
        self.places.insert(node.name.clone(), place);
        Ok(())
    }

    /// Removes a node from the layout. Also removes its private network if no other node is on it.
    pub(crate) fn remove(&mut self, node: &str) {
        self.places.remove(node);
        let places = &self.places;
        self.sites.retain(|id, _| places.values().any(|place| place.site() == Some(*id)));
    }

    /// Whether the last octet of this node's address is in use as the id of a site (a private
    /// network). A site takes its id from its first node's address, and can outlive that node. No
    /// new node may get that octet while the site exists.
    pub(crate) fn holds_number_of(&self, node: &Member) -> bool {
        self.sites.contains_key(&SiteId(last_octet(node.address)))
    }

    /// Refuses a cluster with a manager that some node cannot connect to.
    pub(crate) fn check_managers(&self, nodes: &[Member]) -> Result<()> {
        for manager in nodes.iter().filter(|node| node.role == Role::Manager) {
            let Some(home) = self.home_of(&manager.name) else { continue };
            if let Some(other) = nodes.iter().find(|node| self.home_of(&node.name) != Some(home)) {
                bail!(
                    "the manager {} is in a home, where {} cannot reach it: give the managers \
                     another shape, as in --shape home,{0}=flat, or use --no-cluster",
                    manager.name,
                    other.name
                );
            }
        }
        Ok(())
    }

    pub(crate) fn place(&self, machine: &str) -> Place {
        self.places.get(machine).copied().unwrap_or(Place::Flat)
    }

    pub(crate) fn shape(&self, node: &str) -> Shape {
        match self.place(node) {
            Place::Flat => Shape::Flat,
            Place::Routed => Shape::Routed,
            Place::Vpn => Shape::Vpn,
            Place::Site(id, _) => {
                self.sites.get(&id).map(|site| site.shape.clone()).unwrap_or_default()
            }
        }
    }

    /// The nodes that are not directly on the underlay switch.
    pub(crate) fn shaped(&self) -> impl Iterator<Item = (&str, Place)> {
        self.places.iter().map(|(name, place)| (name.as_str(), *place))
    }

    pub(crate) fn gateway(&self, site: SiteId) -> Option<Gateway> {
        self.sites.get(&site).map(|site| site.gateway)
    }

    /// The node's private network, if the node is behind a home router.
    pub(crate) fn home_of(&self, node: &str) -> Option<SiteId> {
        let site = self.place(node).site()?;
        matches!(self.gateway(site)?, Gateway::Home(_)).then_some(site)
    }

    /// Switches a home router to the other of its two public addresses, and returns the old and the
    /// new one.
    pub(crate) fn renumber(&mut self, id: SiteId) -> Result<(Ipv4Addr, Ipv4Addr)> {
        let site = self.sites.get_mut(&id).context("there is no such site")?;
        let Gateway::Home(old) = site.gateway else { bail!("a cloud's addresses cannot change") };
        let first = id.address();
        let new = if old == first { with_last_octet(first, id.0 + RENUMBER_OFFSET) } else { first };
        site.gateway = Gateway::Home(new);
        Ok((old, new))
    }

    /// Returns the named node, with the address at which others see it. Only nodes directly on the
    /// underlay switch have IPv6.
    pub(crate) fn node(&self, name: &str) -> Option<Member> {
        let flat = Member::named(name)?;
        let address = match self.place(name) {
            Place::Flat => return Some(flat),
            Place::Routed => flat.address,
            Place::Vpn => with_last_octet(vpn::ROUTER, last_octet(flat.address)),
            Place::Site(id, _) => match self.gateway(id)? {
                Gateway::Cloud => flat.address,
                Gateway::Home(public) => public,
            },
        };
        Some(Member { address, address6: Ipv6Addr::UNSPECIFIED, ..flat })
    }

    /// The address on a node's own link.
    pub(crate) fn local_address(&self, node: &Member) -> Ipv4Addr {
        if let Place::Site(_, private) = self.place(&node.name) { private } else { node.address }
    }
}

fn last_octet(address: Ipv4Addr) -> u8 {
    address.octets()[3]
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    const SEVEN: Topology = Topology { workers: 4, ..Topology::FIVE };

    pub(crate) fn layout(shapes: &str) -> Layout {
        Layout::new(&SEVEN, &shapes.parse().unwrap()).unwrap()
    }

    fn addresses(layout: &Layout, name: &str) -> String {
        let node = layout.node(name).unwrap();
        format!("{} {}", layout.local_address(&node), node.address)
    }

    #[test]
    fn addresses_match_the_documented_ones() {
        let layout = layout("home,m1=flat,m2=routed,m3=nat,w1=vpn");
        assert_eq!(addresses(&layout, "m1"), "192.0.2.11 192.0.2.11");
        assert_eq!(addresses(&layout, "m2"), "192.0.2.12 192.0.2.12");
        assert_eq!(addresses(&layout, "m3"), "172.20.13.5 192.0.2.13");
        assert_eq!(addresses(&layout, "w1"), "100.64.0.21 100.64.0.21");
        assert_eq!(addresses(&layout, "w2"), "192.168.1.5 192.0.2.22");
        assert_eq!(addresses(&layout, "w3"), "192.168.1.5 192.0.2.23");
        let stored = serde_json::to_string(&layout).unwrap();
        assert_eq!(serde_json::from_str::<Layout>(&stored).unwrap(), layout);
    }

    #[test]
    fn a_group_shares_a_site_which_lasts_as_long_as_one_of_its_nodes() {
        let mut layout = layout("m1=nat:a,m2=nat:a,w1=home:a,w2=home:a,w3=home:b");
        assert_eq!(addresses(&layout, "m1"), "172.20.11.11 192.0.2.11");
        assert_eq!(addresses(&layout, "m2"), "172.20.11.12 192.0.2.12");
        assert_eq!(addresses(&layout, "w2"), "192.168.1.22 192.0.2.21");
        assert_eq!(addresses(&layout, "w3"), "192.168.1.23 192.0.2.23");
        layout.renumber(layout.home_of("w2").unwrap()).unwrap();
        assert_eq!(addresses(&layout, "w1"), "192.168.1.21 192.0.2.121");
        let w1 = Member::named("w1").unwrap();
        layout.remove("w1");
        assert!(layout.holds_number_of(&w1));
        layout.remove("w2");
        assert!(!layout.holds_number_of(&w1));
    }

    #[test]
    fn bad_shapes_are_refused() {
        for (text, expected) in [
            ("", "not a shape"),
            ("w1=cloud", "not a shape"),
            ("vpn:a", "only nat and home"),
            ("home:", "name the group"),
            ("nat,vpn", "two shapes"),
            ("w1=nat,w1=vpn", "two shapes for w1"),
            ("w9=nat", "w9"),
            ("client=vpn", "client"),
        ] {
            let placed = text.parse::<Shapes>().and_then(|shapes| Layout::new(&SEVEN, &shapes));
            let message = placed.unwrap_err().to_string();
            assert!(message.contains(expected), "{text}: {message}");
        }
        let ipv6 = Topology { underlay: Family::Ipv6, ..SEVEN };
        assert!(Layout::new(&ipv6, &"nat".parse().unwrap()).is_err());
        let nodes: Vec<_> = SEVEN.nodes().collect();
        assert!(layout("home").check_managers(&nodes).is_err());
        assert!(layout("home:a").check_managers(&nodes).is_ok());
    }
}

//! Chooses and validates a node's listen, advertised and data path addresses, from the operator's
//! input and the machine's interfaces.

use std::{
    collections::BTreeSet,
    fs,
    io::ErrorKind,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket},
};

use ipnetwork::IpNetwork;
use mesh_control::warnings::private_only::{is_private, remedy};
use mesh_dataplane::object::endpoint_of;
use mesh_server::node_api::{Addresses, NodeAddress};
use mesh_types::nat::Nat;
use nix::{
    ifaddrs::{InterfaceAddress, getifaddrs},
    sys::socket::SockaddrStorage,
};

use crate::{
    node::base::error::{MembershipError, failed},
    options::Options,
    rpc::messages::ManagerAddress,
};

/// The managers' port, as in Swarm.
pub(crate) const MANAGER_PORT: u16 = 2377;
/// A reference to the manual. It is appended to every message about a cluster that runs on a
/// loopback address.
pub(crate) const ONE_MACHINE: &str = "See /usr/share/doc/mesh/docs/install.md#one-machine";

/// The addresses that the operator gave for this node, in the init or join request or in the
/// configuration.
pub(crate) struct NodeAddresses {
    pub(crate) listen: Option<IpAddr>,
    /// The address at which other nodes reach this one. Behind 1:1 NAT it is the public address,
    /// which no interface of this host has.
    pub(crate) advertise: Option<IpAddr>,
    /// The tunnel endpoint. It is either an address of this host or equal to the advertised
    /// address.
    pub(crate) vtep: Option<IpAddr>,
}

impl NodeAddresses {
    pub(crate) fn new(options: &Options, requested: &Addresses) -> Result<Self, MembershipError> {
        let own = host_addresses()?;
        let resolve = |address: &Option<NodeAddress>| {
            address.as_ref().map(|address| resolve_among(&own, address)).transpose()
        };
        let listen = resolve(&requested.listen)?;
        if let Some(listen) = listen.filter(|ip| !is_own(&own, *ip)) {
            return Err(MembershipError::Invalid(format!(
                "must specify a listening address: {listen} is not an address of this host. Behind \
                 1:1 NAT, give the private one here, and the public one as --advertise-addr"
            )));
        }
        // A node that listens only on loopback is not reachable at the configured `advertise_addr`,
        // so it advertises the loopback address instead.
        let local = listen.filter(IpAddr::is_loopback);
        let advertise =
            resolve(&requested.advertise)?.or(local).or(options.advertise_addr).or(listen);
        let vtep = resolve(&requested.data_path)?.or(options.data_path_addr);
        if let Some(vtep) = vtep.filter(|ip| Some(*ip) != advertise && !is_own(&own, *ip)) {
            return Err(MembershipError::Invalid(format!(
                "the data path address {vtep} is not an address of this host. Behind 1:1 NAT, give \
                 the public address as --advertise-addr too, or leave --data-path-addr out"
            )));
        }
        if let Some(advertise) = advertise {
            vtep.map_or(Ok(()), |vtep| ensure_compatible("data path", vtep, advertise))?;
            listen.map_or(Ok(()), |listen| ensure_compatible("listen", listen, advertise))?;
            if let Some(listen) = listen.filter(|it| advertise.is_loopback() && *it != advertise) {
                return Err(MembershipError::Invalid(format!(
                    "a node that listens on {listen} cannot reach itself at the advertised \
                     {advertise}: leave --listen-addr out, or give both the same address"
                )));
            }
        }
        Ok(Self { listen, advertise, vtep })
    }
}

/// Whether an address belongs to this host. `own` lists the addresses of the host's interfaces.
pub(crate) fn is_own(own: &BTreeSet<(String, IpAddr)>, ip: IpAddr) -> bool {
    // Accept all of 127.0.0.0/8, not just 127.0.0.1: Debian, for example, maps the host name to
    // 127.0.1.1.
    ip.is_loopback() || own.iter().any(|(_, own)| *own == ip) || (is_local(ip) && !is_broadcast(ip))
}

/// Whether this is the broadcast address of one of this host's subnets.
///
/// Linux lets a socket bind such an address, but refuses to connect to it without `SO_BROADCAST`.
/// This function looks for that refusal, and sends no packet.
fn is_broadcast(ip: IpAddr) -> bool {
    let Ok(socket) = UdpSocket::bind((ip, 0)) else { return false };
    socket.connect((ip, MANAGER_PORT)).is_err_and(|it| it.kind() == ErrorKind::PermissionDenied)
}

/// Whether this is a unicast address that is not link-local.
pub(crate) fn is_unicast(ip: IpAddr) -> bool {
    let is_special = match ip {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    !(is_special || ip.is_unspecified() || ip.is_multicast())
}

/// The unspecified address of the same family.
pub(crate) fn unspecified_like(ip: IpAddr) -> IpAddr {
    if ip.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

/// The source address of this host's route to an address. Nothing is sent.
pub(crate) fn source_towards(ip: IpAddr) -> std::io::Result<IpAddr> {
    let socket = UdpSocket::bind((unspecified_like(ip), 0))?;
    socket.connect((ip, MANAGER_PORT))?;
    Ok(socket.local_addr()?.ip())
}

/// Guesses whether a cluster's only manager is behind 1:1 NAT, since no other node can test its
/// address.
///
/// If no interface of this host has the advertised address `public`, this assumes NAT and returns
/// the private addresses. `private` is the private address that the operator chose or that the node
/// had before.
pub(crate) fn assumed_nat(
    (public, vtep): (IpAddr, IpAddr),
    private: Option<IpAddr>,
) -> Result<Option<Nat>, MembershipError> {
    if is_own(&host_addresses()?, public) {
        return Ok(None);
    }
    let address = private.map_or_else(|| private_for(public), Ok)?;
    tracing::warn!(
        address = %public,
        "this host lacks the advertised address: assuming that it is mapped to {address} by 1:1 NAT"
    );
    let vtep = if vtep == public { address } else { vtep };
    Ok(Some(Nat { address, vtep, outbound_only: false }))
}

/// Guesses which private address 1:1 NAT maps to `public`. The guess is the source address of this
/// host's route to `public`.
fn private_for(public: IpAddr) -> Result<IpAddr, MembershipError> {
    let all = interface_addresses().map_err(failed)?;
    let mut subnets = all.filter_map(|entry| {
        let subnet = IpNetwork::with_netmask(ip_of(entry.address?)?, ip_of(entry.netmask?)?);
        Some((entry.interface_name, subnet.ok()?))
    });
    let why = match subnets.find(|(_, subnet)| subnet.contains(public)) {
        // Behind 1:1 NAT, the public address never lies in one of the host's own subnets. `public`
        // does, so the operator must have mistyped it.
        Some((link, subnet)) => format!("lies in the subnet of {link}, which has {}", subnet.ip()),
        None => match source_towards(public) {
            Ok(source) => return Ok(source),
            Err(_) => "there is no route to it".to_owned(),
        },
    };
    Err(MembershipError::Invalid(format!(
        "must specify a listening address: {public} is not an address of this host, and {why}. \
         Correct --advertise-addr, or behind 1:1 NAT give the private address as --listen-addr"
    )))
}

/// Returns advice if this node advertises a private address while a manager behind NAT advertises a
/// public one. Nodes outside the private network cannot reach this node then.
///
/// That happens when a node joins through the manager's private address, because the manager then
/// sees and verifies only the node's private address.
pub(crate) fn private_address_advice(
    (advertised, nat): (IpAddr, Option<Nat>),
    managers: &[ManagerAddress],
) -> Option<String> {
    let manager =
        managers.iter().find(|it| it.private.is_some() && !is_private(it.address.ip()))?;
    (nat.is_none() && is_private(advertised)).then(|| {
        format!(
            "nodes outside its private network cannot reach it, since it advertises the private \
             address {advertised}: if there are any, {}",
            remedy(manager.address)
        )
    })
}

/// Lists the host's addresses, except the gateway addresses of node-local container networks. Those
/// are on the containers' veths, where no other machine can reach them.
pub(crate) fn interface_addresses() -> nix::Result<impl Iterator<Item = InterfaceAddress>> {
    Ok(getifaddrs()?.filter(|entry| endpoint_of(&entry.interface_name).is_none()))
}

pub(crate) fn ip_of(address: SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|v4| IpAddr::from(v4.ip()));
    v4.or_else(|| address.as_sockaddr_in6().map(|v6| v6.ip().into()))
}

/// Refuses a loopback address for a node that has, or may have, peers.
pub(crate) fn ensure_reachable(address: IpAddr) -> Result<(), MembershipError> {
    if !address.is_loopback() {
        return Ok(());
    }
    Err(MembershipError::Invalid(format!(
        "other nodes cannot reach this one at the loopback address {address}, which is valid only \
         for a new cluster of one node: give another --advertise-addr. {ONE_MACHINE}"
    )))
}

/// Checks that `address` has the same family as the advertised address. It may be a loopback
/// address only if the advertised address is one too. That way, the advertised address alone shows
/// whether other nodes can join.
pub(crate) fn ensure_compatible(
    kind: &str,
    address: IpAddr,
    advertised: IpAddr,
) -> Result<(), MembershipError> {
    if address.is_loopback() && !advertised.is_loopback() {
        return Err(MembershipError::Invalid(format!(
            "the {kind} address {address} is a loopback address, and the advertised {advertised} \
             is not: give another {kind} address, or --advertise-addr {address} for a cluster of \
             one node. {ONE_MACHINE}"
        )));
    }
    if advertised.is_ipv4() == address.is_ipv4() {
        return Ok(());
    }
    Err(MembershipError::Invalid(format!(
        "the {kind} address {address} and the advertised {advertised} are IPv4 and IPv6: give \
         --advertise-addr, --data-path-addr and --listen-addr of one family"
    )))
}

/// Lists this host's addresses with their interface names, except loopback, link-local and
/// floating addresses.
pub(crate) fn host_addresses() -> Result<BTreeSet<(String, IpAddr)>, MembershipError> {
    let all = interface_addresses().map_err(failed)?;
    let all = all.filter_map(|entry| Some((entry.interface_name, ip_of(entry.address?)?)));
    let floating = mesh_linux::floating::assigned().map_err(failed)?;
    let is_floating = |ip: &IpAddr| floating.iter().any(|(_, address)| address == ip);
    Ok(all.filter(|(_, ip)| !ip.is_loopback() && is_unicast(*ip) && !is_floating(ip)).collect())
}

fn resolve_among(
    addresses: &BTreeSet<(String, IpAddr)>,
    address: &NodeAddress,
) -> Result<IpAddr, MembershipError> {
    match address {
        NodeAddress::Ip(ip) if is_unicast(*ip) && !is_broadcast(*ip) => Ok(*ip),
        NodeAddress::Ip(ip) => Err(MembershipError::Invalid(format!(
            "must specify a listening address: {ip} is not an address of one machine that other \
             nodes could reach"
        ))),
        NodeAddress::Link(link) => {
            let mut on_link = addresses.iter().filter(|(l, _)| l == link).map(|(_, ip)| *ip);
            // IPv4 sorts before IPv6, so it is preferred where a link has both.
            let loopback = (link == "lo").then_some(IpAddr::V4(Ipv4Addr::LOCALHOST));
            on_link.next().or(loopback).ok_or_else(|| {
                MembershipError::Invalid(format!("interface {link} has no usable address"))
            })
        }
    }
}

/// Chooses the address to advertise if the operator names none. IPv6 is considered only if the host
/// has no IPv4 address.
///
/// If the host has several addresses and all are public, this picks the source address of the
/// default route. If one is private, this fails, because only the operator knows whether the
/// cluster belongs on that private network.
pub(crate) fn default_address() -> Result<IpAddr, MembershipError> {
    // Find the source address of the default route. This anycast address is retired (RFC 7526), so
    // no host has a more specific route to it.
    let outside = Ipv4Addr::new(192, 88, 99, 1);
    choose(&host_addresses()?, source_towards(outside.into()).ok())
}

/// Whether this is an IPv4 address outside the private ranges and the carrier-grade NAT range.
fn is_public(ip: IpAddr) -> bool {
    let is_shared = |v4: Ipv4Addr| matches!(v4.octets(), [100, 64..128, ..]);
    matches!(ip, IpAddr::V4(v4) if !v4.is_private() && !is_shared(v4))
}

fn choose(
    addresses: &BTreeSet<(String, IpAddr)>,
    default_source: Option<IpAddr>,
) -> Result<IpAddr, MembershipError> {
    let of_family = |v4: bool| addresses.iter().filter(move |(_, ip)| ip.is_ipv4() == v4);
    let v4 = of_family(true).count() > 0;
    let routed = of_family(v4).find(|(_, ip)| Some(*ip) == default_source);
    if let Some((_, ip)) = routed.filter(|_| of_family(v4).all(|(_, ip)| is_public(*ip))) {
        return Ok(*ip);
    }
    match of_family(v4).collect::<Vec<_>>().as_slice() {
        [(_, ip)] => Ok(*ip),
        [] => Err(MembershipError::Invalid(
            "could not find the system's IP address - specify one with --advertise-addr".into(),
        )),
        several => {
            let list: Vec<String> =
                several.iter().map(|(link, ip)| format!("{ip} on {link}")).collect();
            Err(MembershipError::Invalid(format!(
                "could not choose an IP address to advertise since this system has multiple \
                 addresses ({}) - specify one with --advertise-addr",
                list.join(", ")
            )))
        }
    }
}

/// Tests whether this machine has an address by binding a socket to it. `false` may also mean that
/// the test was inconclusive. Listing all addresses instead would be slow on a node with many
/// tasks.
pub(crate) fn is_local(ip: IpAddr) -> bool {
    let family = if ip.is_ipv4() { "ipv4" } else { "ipv6" };
    // With `ip_nonlocal_bind` set, binding succeeds for any address.
    let nonlocal_bind = fs::read_to_string(format!("/proc/sys/net/{family}/ip_nonlocal_bind"));
    nonlocal_bind.is_ok_and(|value| value.trim() == "0") && UdpSocket::bind((ip, 0)).is_ok()
}

/// Returns the address at which a task reaches this machine. IPv4 is preferred, since every task
/// that can reach hosts outside its networks has IPv4. An IPv6 address is chosen only if the
/// machine has no IPv4 address and the task has IPv6 (`ipv6`).
pub(crate) fn for_tasks(advertised: IpAddr, ipv6: bool) -> Option<IpAddr> {
    if advertised.is_ipv4() && !advertised.is_loopback() {
        return Some(advertised);
    }
    for_tasks_among(&host_addresses().unwrap_or_default(), advertised, ipv6)
}

fn for_tasks_among(
    own: &BTreeSet<(String, IpAddr)>,
    advertised: IpAddr,
    ipv6: bool,
) -> Option<IpAddr> {
    let all = || std::iter::once(advertised).chain(own.iter().map(|(_, ip)| *ip));
    let first = |v6: bool| all().find(|ip| ip.is_ipv6() == v6 && !ip.is_loopback());
    first(false).or(first(true).filter(|_| ipv6))
}

#[cfg(test)]
mod tests {
    use mesh_types::{NodeId, NodeNumber};

    use super::*;

    #[test]
    fn a_private_address_beside_a_manager_behind_nat_gets_advice() {
        let [public, private, own]: [IpAddr; 3] =
            [[192, 0, 2, 11], [172, 20, 1, 4], [172, 20, 1, 5]].map(IpAddr::from);
        let manager = |ip: IpAddr, private: Option<IpAddr>| ManagerAddress {
            node: NodeId::from_bits(1),
            number: NodeNumber::MIN,
            address: (ip, MANAGER_PORT).into(),
            private,
        };
        let behind_nat = [manager(public, Some(private))];
        let advice = private_address_advice((own, None), &behind_nat).unwrap();
        for word in ["172.20.1.5", "192.0.2.11:2377", "--advertise-addr"] {
            assert!(advice.contains(word), "{advice}");
        }
        let nat = Some(Nat { address: own, vtep: own, outbound_only: true });
        assert_eq!(private_address_advice((own, nat), &behind_nat), None);
        assert_eq!(
            private_address_advice((IpAddr::from([192, 0, 2, 21]), None), &behind_nat),
            None
        );
        for other in [manager(public, None), manager(private, None), manager(private, Some(own))] {
            assert_eq!(private_address_advice((own, None), &[other]), None, "{other:?}");
        }
    }

    #[test]
    fn the_only_address_is_found() {
        let host = |addresses: &[&str]| {
            let on_link = |ip: &&str| ("eth0".to_owned(), ip.parse().unwrap());
            choose(&addresses.iter().map(on_link).collect(), None)
        };
        let found = |addresses: &[&str]| host(addresses).ok().map(|ip| ip.to_string());
        assert_eq!(found(&["192.0.2.1", "2001:db8::1"]).as_deref(), Some("192.0.2.1"));
        assert_eq!(found(&["2001:db8::1"]).as_deref(), Some("2001:db8::1"));
        for none in [&[][..], &["192.0.2.1", "192.0.2.2"], &["2001:db8::1", "2001:db8::2"]] {
            let error = host(none).unwrap_err().to_string();
            assert!(error.contains("--advertise-addr"), "{error}");
        }
    }

    #[test]
    fn the_default_route_decides_among_public_addresses_only() {
        let routed = IpAddr::from([192, 0, 2, 11]);
        let choose_with = |other: [u8; 4]| {
            let both = [("eth0".to_owned(), other.into()), ("eth1".to_owned(), routed)];
            choose(&both.into(), Some(routed)).ok()
        };
        assert_eq!(choose_with([203, 0, 113, 11]), Some(routed));
        assert_eq!(choose_with([10, 0, 0, 2]), None);
        assert_eq!(choose_with([100, 101, 0, 2]), None);
    }

    #[test]
    fn loopback_is_used_only_when_it_is_named() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let lo = NodeAddress::Link("lo".into());
        for text in ["127.0.0.1", "127.0.1.1", "::1"] {
            assert_eq!(resolve_among(&BTreeSet::new(), &NodeAddress::Ip(ip(text))), Ok(ip(text)));
            assert!(ensure_reachable(ip(text)).is_err());
        }
        assert_eq!(resolve_among(&BTreeSet::new(), &lo), Ok(ip("127.0.0.1")));
        let routed = [("lo".to_owned(), ip("192.0.2.1"))].into();
        assert_eq!(resolve_among(&routed, &lo), Ok(ip("192.0.2.1")));
        assert!(ensure_compatible("data path", ip("192.0.2.1"), ip("127.0.0.1")).is_ok());
        assert!(ensure_compatible("data path", ip("127.0.0.1"), ip("192.0.2.1")).is_err());
    }

    #[test]
    fn a_public_address_need_not_be_on_a_link() {
        let found = |text: &str| {
            resolve_among(&BTreeSet::new(), &NodeAddress::Ip(text.parse().unwrap())).is_ok()
        };
        assert!(found("192.0.2.11") && found("2001:db8::11"));
        for invalid in ["0.0.0.0", "224.0.0.1", "255.255.255.255", "169.254.0.9", "::", "fe80::1"] {
            assert!(!found(invalid), "{invalid}");
        }
    }

    #[test]
    fn the_broadcast_address_of_a_subnet_is_refused() {
        // The broadcast address of 127.0.0.0/8, a subnet that every host has.
        let broadcast = IpAddr::from([127, 255, 255, 255]);
        assert!(is_broadcast(broadcast) && !is_broadcast(Ipv4Addr::LOCALHOST.into()));
        assert!(resolve_among(&BTreeSet::new(), &NodeAddress::Ip(broadcast)).is_err());
    }

    #[test]
    fn a_nodes_addresses_must_share_one_family() {
        let [v4, v6]: [IpAddr; 2] = [[192, 0, 2, 1].into(), "2001:db8::1".parse().unwrap()];
        let is_compatible = |a, b| ensure_compatible("data path", a, b).is_ok();
        assert!(is_compatible(v4, v4) && is_compatible(v6, v6));
        assert!(!is_compatible(v4, v6) && !is_compatible(v6, v4));
    }

    #[test]
    fn tasks_reach_the_node_by_ipv6_only_if_it_has_no_ipv4() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let machine = |addresses: &[(&str, &str)]| -> BTreeSet<_> {
            addresses.iter().map(|(link, address)| ((*link).to_owned(), ip(address))).collect()
        };
        let (v4, v6) = (("eth1", "192.0.2.9"), ("eth0", "2001:db8::1"));
        let advertised = ip("2001:db8::9");
        assert_eq!(for_tasks_among(&machine(&[v6, v4]), advertised, true), Some(ip(v4.1)));
        assert_eq!(for_tasks_among(&machine(&[v6]), advertised, true), Some(advertised));
        assert_eq!(for_tasks_among(&machine(&[v6]), ip("127.0.0.1"), true), Some(ip(v6.1)));
        assert_eq!(for_tasks_among(&machine(&[v6]), advertised, false), None);
    }
}

//! Decides who owns each published port on this node: the mesh, or a host program that had it
//! first.
//!
//! As with any port, the first owner keeps it, and a later `bind` fails because the port is in use.
//! If a program had the port when the service was published, the program keeps it for as long as
//! the service publishes it, even while the program restarts. The mesh still answers on that port
//! on other nodes. If the program listened only on loopback, it keeps only loopback.
//!
//! This module is pure. The caller looks up which programs hold sockets, and only for the ports in
//! [`Ports::unsure`].

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use mesh_types::{
    ids::{NodeNumber, ServiceId},
    net::Protocol,
    record::{RecordSet, ServiceRecord},
};
use serde::{Deserialize, Serialize};

use crate::host_ports;

/// A protocol and a port number.
pub type PortKey = (Protocol, u16);

/// Where the mesh answers a published port on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answers {
    /// Nowhere: a program of this host has the port.
    Nowhere,
    /// At all addresses for published ports except loopback, where a host program has the port.
    Outside,
    /// At all addresses for published ports, including loopback.
    #[default]
    Everywhere,
}

/// A published port, and its owner on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedPort {
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The port.
    pub port: u16,
    /// The service that publishes the port.
    pub service: ServiceId,
    /// Where the mesh answers.
    pub answers: Answers,
    /// The name of the host program that had the port first, wherever the mesh does not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub program: Option<String>,
}

/// For each port that a host program listens on: where the mesh may still answer, and the program's
/// name.
pub type Programs = BTreeMap<PortKey, (Answers, String)>;

/// The published ports of a node, with their owners.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Ports {
    known: BTreeMap<PortKey, PublishedPort>,
    /// Ports to check for host programs: new ports, and ports that the mesh has taken but that are
    /// not yet protected against `bind`.
    unsure: BTreeMap<PortKey, ServiceId>,
    /// Ports at which the kernel's maps say that the mesh answers. This applies to ports that are
    /// missing from `known`.
    answered: BTreeSet<PortKey>,
    /// Whether the ports that the mesh owns must be checked again.
    recheck: bool,
}

impl Ports {
    /// Starts from the state that an earlier daemon left in the kernel: the mesh answers at these
    /// ports.
    #[must_use]
    pub fn new(answered: BTreeSet<PortKey>) -> Self {
        Self { answered, ..Self::default() }
    }

    /// Restores the ports that an earlier daemon persisted.
    pub fn restore(&mut self, kept: impl IntoIterator<Item = PublishedPort>) {
        self.known = kept.into_iter().map(|port| ((port.protocol, port.port), port)).collect();
    }

    /// Marks all the mesh's ports to be checked again, because they are about to answer at other
    /// addresses. A host program may be reachable there now, such as sshd on a management link.
    pub fn look_again(&mut self) {
        self.recheck = true;
    }

    /// Forgets ports that are no longer published or that another service now publishes, and marks
    /// new ports to be checked.
    pub fn follow(&mut self, node: NodeNumber, records: &RecordSet) {
        // No records have arrived yet, so the absence of a port does not mean that it is
        // unpublished.
        if records.ingress().is_none() {
            return;
        }
        let mut published = BTreeMap::new();
        for service in records.services.values().filter(|service| is_ingress(records, service)) {
            for port in &service.ports {
                published.entry((port.protocol, port.published)).or_insert(service.id);
            }
        }
        for (port, (endpoint, _)) in host_ports::of_node(records, node, |_| true) {
            published.entry(port).or_insert(endpoint.service);
        }
        self.known.retain(|port, known| published.get(port) == Some(&known.service));
        self.unsure.retain(|port, service| published.get(port) == Some(service));
        for port in std::mem::take(&mut self.answered) {
            if let Some(service) = published.get(&port) {
                let ours = || PublishedPort::new(port, *service, None);
                self.known.entry(port).or_insert_with(ours);
            }
        }
        let recheck = std::mem::take(&mut self.recheck);
        let is_sure = |known: &PublishedPort| !recheck || known.answers == Answers::Nowhere;
        published.retain(|port, _| !self.known.get(port).is_some_and(is_sure));
        self.unsure.extend(published);
    }

    /// The published ports whose host programs the caller must look up for [`Ports::settle`]. Until
    /// then the mesh does not answer at a new port.
    #[must_use]
    pub fn unsure(&self) -> &BTreeMap<PortKey, ServiceId> {
        &self.unsure
    }

    /// Gives each unsure port to the host program that has it, or otherwise to the mesh. Returns
    /// whether any owner changed.
    ///
    /// `told` holds the ports at which a program's `bind` already fails. A port that the mesh takes
    /// stays unsure until it is in `told`, because a program may bind it before then.
    pub fn settle(&mut self, mut programs: Programs, told: &BTreeSet<PortKey>) -> bool {
        let mut changed = false;
        for (key, service) in std::mem::take(&mut self.unsure) {
            let before = self.known.get(&key).map(|known| known.answers);
            let program = programs.remove(&key);
            let takes = |(answers, _): &(Answers, String)| Some(*answers) < before;
            if before.is_some() && !program.as_ref().is_some_and(takes) {
                if !told.contains(&key) {
                    self.unsure.insert(key, service);
                }
                continue;
            }
            let port = PublishedPort::new(key, service, program);
            if port.answers != Answers::Nowhere {
                self.unsure.insert(key, service);
            }
            self.known.insert(key, port);
            changed = true;
        }
        changed
    }

    /// Where the mesh answers a published port.
    #[must_use]
    pub fn answers(&self, port: PortKey) -> Answers {
        self.known.get(&port).map_or(Answers::Nowhere, |known| known.answers)
    }

    /// All ports whose owner is known.
    pub fn iter(&self) -> impl Iterator<Item = &PublishedPort> {
        self.known.values()
    }
}

impl PublishedPort {
    fn new(
        (protocol, port): PortKey,
        service: ServiceId,
        program: Option<(Answers, String)>,
    ) -> Self {
        let (answers, program) = program.unzip();
        Self { protocol, port, service, answers: answers.unwrap_or_default(), program }
    }
}

fn is_ingress(records: &RecordSet, service: &ServiceRecord) -> bool {
    records.networks.get(&service.network).is_some_and(|network| network.ingress)
}

/// Where the mesh may still answer a published port if a host socket is bound to it at `bound`.
/// `addresses` holds the node's addresses, and whether published ports answer at each. An address
/// that the node lacks counts as a conflict, because it may be added later, as on a standby node.
#[must_use]
pub fn left_by(bound: IpAddr, addresses: &BTreeMap<IpAddr, bool>) -> Answers {
    match bound.to_canonical() {
        IpAddr::V4(v4) if v4.is_loopback() => Answers::Outside,
        IpAddr::V4(v4) if v4.is_multicast() || v4.is_broadcast() => Answers::Everywhere,
        IpAddr::V6(v6) if !v6.is_unspecified() => Answers::Everywhere,
        bound if addresses.get(&bound) == Some(&false) => Answers::Everywhere,
        _ => Answers::Nowhere,
    }
}

#[cfg(test)]
mod tests {
    use mesh_types::{
        ids::{NetworkId, Vni},
        record::{NetworkRecord, Record},
        spec::{EndpointMode, PortSpec},
    };

    use super::*;

    const SSH: PortKey = (Protocol::Tcp, 22);
    const WEB: PortKey = (Protocol::Tcp, 80);

    /// Records for these services, each with the ports that it publishes.
    fn records(services: &[(u128, &[PortKey])]) -> RecordSet {
        let mut set = RecordSet::default();
        let network = NetworkId::from_bits(1);
        set.insert(Record::Network(NetworkRecord {
            id: network,
            name: "ingress".to_owned(),
            vni: Vni::new(4096).unwrap(),
            subnet: "10.255.0.0/16".parse().unwrap(),
            gateway: "10.255.0.1".parse().unwrap(),
            more_subnets: Vec::new(),
            publish_ipv6: false,
            mtu: None,
            internal: false,
            ingress: true,
            encrypted: false,
            rotated: None,
        }));
        for (id, ports) in services {
            let port = |(protocol, published): &PortKey| PortSpec {
                protocol: *protocol,
                target: 1,
                published: *published,
            };
            set.insert(Record::Service(ServiceRecord {
                network,
                id: ServiceId::from_bits(*id),
                name: format!("s{id}"),
                aliases: Vec::new(),
                mode: EndpointMode::Vip,
                vip: None,
                vip6: None,
                bindings: Default::default(),
                ports: ports.iter().map(port).collect(),
                idle: false,
                balancing: Default::default(),
                stack: None,
            }));
        }
        set
    }

    fn program(port: PortKey, leaves: Answers) -> Programs {
        BTreeMap::from([(port, (leaves, "program".to_owned()))])
    }

    /// Settles the ports against `found` until no port is unsure.
    fn settle_all(ports: &mut Ports, found: &Programs) {
        let told = BTreeSet::from([SSH, WEB]);
        while !ports.unsure().is_empty() {
            ports.settle(found.clone(), &told);
        }
    }

    #[test]
    fn the_first_owner_keeps_a_port_until_it_is_published_again() {
        let published = records(&[(1, &[SSH, WEB])]);
        for (leaves, after) in [(Answers::Nowhere, WEB), (Answers::Outside, SSH)] {
            let mut ports = Ports::default();
            ports.follow(NodeNumber::MIN, &published);
            assert!(ports.unsure().keys().eq(&[SSH, WEB]));
            settle_all(&mut ports, &program(SSH, leaves));
            assert_eq!((ports.answers(SSH), ports.answers(WEB)), (leaves, Answers::Everywhere));
            // The ownership survives if the program, the daemon, the host or the records are away
            // for a while.
            let kept: Vec<_> = ports.iter().cloned().collect();
            let mut ports = Ports::new([after].into());
            ports.restore(kept);
            ports.follow(NodeNumber::MIN, &RecordSet::default());
            ports.follow(NodeNumber::MIN, &published);
            assert!(ports.unsure().is_empty());
            assert_eq!((ports.answers(SSH), ports.answers(WEB)), (leaves, Answers::Everywhere));
            // Ownership is reset if another service publishes the port, or the service drops it for
            // a while.
            for between in [records(&[(2, &[SSH])]), records(&[(1, &[WEB])])] {
                let mut ports = ports.clone();
                for records in [&between, &published] {
                    ports.follow(NodeNumber::MIN, records);
                    settle_all(&mut ports, &Programs::new());
                }
                assert_eq!(ports.answers(SSH), Answers::Everywhere);
            }
        }
    }

    /// A program that later gets one of the mesh's ports changes nothing, whether an older daemon
    /// let it bind or it started before the daemon after a reboot. Ownership is decided again for
    /// another service.
    #[test]
    fn a_port_of_the_mesh_stays_its_own() {
        let published = records(&[(1, &[SSH])]);
        let mut upgraded = Ports::new([SSH].into());
        upgraded.follow(NodeNumber::MIN, &published);
        let mut rebooted = Ports::default();
        rebooted.restore(upgraded.iter().cloned());
        for mut ports in [upgraded, rebooted] {
            ports.follow(NodeNumber::MIN, &published);
            settle_all(&mut ports, &program(SSH, Answers::Nowhere));
            assert_eq!(ports.answers(SSH), Answers::Everywhere);
            ports.follow(NodeNumber::MIN, &records(&[(2, &[SSH])]));
            settle_all(&mut ports, &program(SSH, Answers::Nowhere));
            assert_eq!(ports.answers(SSH), Answers::Nowhere);
        }
    }

    #[test]
    fn a_program_keeps_a_port_that_is_to_answer_in_more_places() {
        let mut ports = Ports::new([SSH, WEB].into());
        ports.look_again();
        ports.follow(NodeNumber::MIN, &RecordSet::default());
        ports.follow(NodeNumber::MIN, &records(&[(1, &[SSH, WEB])]));
        assert_eq!(ports.answers(WEB), Answers::Everywhere, "it answers meanwhile");
        settle_all(&mut ports, &program(SSH, Answers::Nowhere));
        assert_eq!(
            [SSH, WEB].map(|port| ports.answers(port)),
            [Answers::Nowhere, Answers::Everywhere]
        );
    }

    #[test]
    fn the_mesh_takes_no_port_before_checking_its_owner() {
        let mut ports = Ports::default();
        ports.follow(NodeNumber::MIN, &records(&[(1, &[SSH])]));
        assert_eq!(ports.answers(SSH), Answers::Nowhere);
        let (nobody, told) = (BTreeSet::new(), BTreeSet::from([SSH]));
        assert!(ports.settle(Programs::new(), &nobody));
        assert_eq!(ports.answers(SSH), Answers::Everywhere);
        // The port stays unsure until it is protected against `bind`.
        assert!(!ports.settle(Programs::new(), &nobody));
        let mut alone = ports.clone();
        assert!(!alone.settle(Programs::new(), &told) && alone.unsure().is_empty());
        // A program bound the port before it was protected.
        assert!(ports.settle(program(SSH, Answers::Nowhere), &told));
        assert_eq!(ports.answers(SSH), Answers::Nowhere);
        assert!(ports.unsure().is_empty() && !ports.settle(Programs::new(), &told));
        assert_eq!(ports.answers(SSH), Answers::Nowhere);
    }

    #[test]
    fn the_mesh_answers_where_a_socket_does_not_listen() {
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        let addresses = BTreeMap::from([
            (address("192.0.2.1"), true),
            (address("203.0.113.1"), false),
            (address("2001:db8::1"), true),
        ]);
        for (bound, left) in [
            ("0.0.0.0", Answers::Nowhere),
            ("::", Answers::Nowhere),
            ("192.0.2.1", Answers::Nowhere),
            ("::ffff:192.0.2.1", Answers::Nowhere),
            ("192.0.2.99", Answers::Nowhere),
            ("203.0.113.1", Answers::Everywhere),
            ("127.0.0.1", Answers::Outside),
            ("127.0.0.53", Answers::Outside),
            ("::ffff:127.0.0.1", Answers::Outside),
            ("::1", Answers::Everywhere),
            ("2001:db8::1", Answers::Everywhere),
            ("224.0.0.251", Answers::Everywhere),
        ] {
            assert_eq!(left_by(address(bound), &addresses), left, "{bound}");
        }
    }
}

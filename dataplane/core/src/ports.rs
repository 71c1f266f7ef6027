//! Whose a published port is on this node: the mesh's, or that of a program that had it first.
//!
//! It is as with any port: who has it keeps it, and who comes later is told that it is in use. What
//! a program had when the service was published stays the program's for as long as the service has
//! it published, also while that program is restarted; the mesh answers there on other nodes. It is
//! the same with the loopback alone, where a program waited only there. Pure: who holds sockets is
//! looked up by the caller, for ports that are new alone.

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

/// A port of a protocol.
pub type PortKey = (Protocol, u16);

/// Where the mesh answers a published port on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answers {
    /// Nowhere: a program of this host has the port.
    Nowhere,
    /// Wherever published ports do, but for the loopback: there a program has it.
    Outside,
    /// Wherever published ports do, and at the loopback.
    #[default]
    Everywhere,
}

/// A published port, and who has it on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedPort {
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The port.
    pub port: u16,
    /// The service that it is published for.
    pub service: ServiceId,
    /// Where the mesh answers.
    pub answers: Answers,
    /// The program that had the rest first, by its name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub program: Option<String>,
}

/// Programs that wait at ports, and what they leave to the mesh.
pub type Programs = BTreeMap<PortKey, (Answers, String)>;

/// The published ports of a node, by who has them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Ports {
    known: BTreeMap<PortKey, PublishedPort>,
    /// To be looked at: new ones, and those that the mesh took, until programs are told of it.
    unsure: BTreeMap<PortKey, ServiceId>,
    /// Where the mesh answers by what the kernel holds, for what else is not known.
    answered: BTreeSet<PortKey>,
    /// Those of the mesh are to be looked at once more.
    doubted: bool,
}

impl Ports {
    /// As an earlier daemon left them in the kernel: the mesh answers at these.
    #[must_use]
    pub fn new(answered: BTreeSet<PortKey>) -> Self {
        Self { answered, ..Self::default() }
    }

    /// As an earlier daemon kept them.
    pub fn restore(&mut self, kept: impl IntoIterator<Item = PublishedPort>) {
        self.known = kept.into_iter().map(|port| ((port.protocol, port.port), port)).collect();
    }

    /// Has all ports of the mesh looked at once more, since they are to answer in other places. A
    /// program may be reached there today: sshd on a link for administrators, say.
    pub fn look_again(&mut self) {
        self.doubted = true;
    }

    /// Forgets what is no longer published, or by another service, and notes what is new.
    pub fn follow(&mut self, node: NodeNumber, records: &RecordSet) {
        // Who has heard of nothing yet has not heard that a port is free either.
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
        let doubted = std::mem::take(&mut self.doubted);
        let is_sure = |known: &PublishedPort| !doubted || known.answers == Answers::Nowhere;
        published.retain(|port, _| !self.known.get(port).is_some_and(is_sure));
        self.unsure.extend(published);
    }

    /// Published ports whose holders are to be looked up, for [`Ports::settle`]. Until then the
    /// mesh leaves new ones alone.
    #[must_use]
    pub fn unsure(&self) -> &BTreeMap<PortKey, ServiceId> {
        &self.unsure
    }

    /// Gives each of these ports to the program that has it, and else to the mesh. What the mesh
    /// takes stays to be looked at until programs are `told` that it is in use: one may have come
    /// before that. Whether anything changed hands.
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

    /// All that are known.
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

/// What is left to the mesh of a published port where a socket is bound to an address. `addresses`
/// are the node's, and whether published ports answer there; one that it lacks may come, as that of
/// a standby does.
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

    /// Services with the ports that they publish.
    fn records(services: &[(u128, &[PortKey])]) -> RecordSet {
        let mut set = RecordSet::default();
        let network = NetworkId::from_bits(1);
        set.insert(Record::Network(NetworkRecord {
            id: network,
            name: "ingress".to_owned(),
            vni: Vni::new(4096).unwrap(),
            subnet: "10.255.0.0/16".parse().unwrap(),
            gateway: "10.255.0.1".parse().unwrap(),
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

    /// A look that finds this, and the one that follows when programs are told.
    fn look(ports: &mut Ports, found: &Programs) {
        let told = BTreeSet::from([SSH, WEB]);
        while !ports.unsure().is_empty() {
            ports.settle(found.clone(), &told);
        }
    }

    #[test]
    fn who_was_first_keeps_a_port_until_it_is_published_anew() {
        let published = records(&[(1, &[SSH, WEB])]);
        for (leaves, after) in [(Answers::Nowhere, WEB), (Answers::Outside, SSH)] {
            let mut ports = Ports::default();
            ports.follow(NodeNumber::MIN, &published);
            assert!(ports.unsure().keys().eq(&[SSH, WEB]));
            look(&mut ports, &program(SSH, leaves));
            assert_eq!((ports.answers(SSH), ports.answers(WEB)), (leaves, Answers::Everywhere));
            // The program may be away for a while, and so may the daemon, the host and the records.
            let kept: Vec<_> = ports.iter().cloned().collect();
            let mut ports = Ports::new([after].into());
            ports.restore(kept);
            ports.follow(NodeNumber::MIN, &RecordSet::default());
            ports.follow(NodeNumber::MIN, &published);
            assert!(ports.unsure().is_empty());
            assert_eq!((ports.answers(SSH), ports.answers(WEB)), (leaves, Answers::Everywhere));
            // Another service, or the same one after a while without the port.
            for between in [records(&[(2, &[SSH])]), records(&[(1, &[WEB])])] {
                let mut ports = ports.clone();
                for records in [&between, &published] {
                    ports.follow(NodeNumber::MIN, records);
                    look(&mut ports, &Programs::new());
                }
                assert_eq!(ports.answers(SSH), Answers::Everywhere);
            }
        }
    }

    /// A program that comes by a port of ours, after a daemon of before let it or before the first
    /// daemon of the host, changes nothing. Another service decides anew.
    #[test]
    fn a_port_of_the_mesh_stays_its_own() {
        let published = records(&[(1, &[SSH])]);
        let mut upgraded = Ports::new([SSH].into());
        upgraded.follow(NodeNumber::MIN, &published);
        let mut rebooted = Ports::default();
        rebooted.restore(upgraded.iter().cloned());
        for mut ports in [upgraded, rebooted] {
            ports.follow(NodeNumber::MIN, &published);
            look(&mut ports, &program(SSH, Answers::Nowhere));
            assert_eq!(ports.answers(SSH), Answers::Everywhere);
            ports.follow(NodeNumber::MIN, &records(&[(2, &[SSH])]));
            look(&mut ports, &program(SSH, Answers::Nowhere));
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
        look(&mut ports, &program(SSH, Answers::Nowhere));
        assert_eq!(
            [SSH, WEB].map(|port| ports.answers(port)),
            [Answers::Nowhere, Answers::Everywhere]
        );
    }

    #[test]
    fn the_mesh_takes_no_port_before_it_knows_whose_it_is() {
        let mut ports = Ports::default();
        ports.follow(NodeNumber::MIN, &records(&[(1, &[SSH])]));
        assert_eq!(ports.answers(SSH), Answers::Nowhere);
        let (nobody, told) = (BTreeSet::new(), BTreeSet::from([SSH]));
        assert!(ports.settle(Programs::new(), &nobody));
        assert_eq!(ports.answers(SSH), Answers::Everywhere);
        // As often as it takes until programs are told.
        assert!(!ports.settle(Programs::new(), &nobody));
        let mut alone = ports.clone();
        assert!(!alone.settle(Programs::new(), &told) && alone.unsure().is_empty());
        // It came before it could be told.
        assert!(ports.settle(program(SSH, Answers::Nowhere), &told));
        assert_eq!(ports.answers(SSH), Answers::Nowhere);
        assert!(ports.unsure().is_empty() && !ports.settle(Programs::new(), &told));
        assert_eq!(ports.answers(SSH), Answers::Nowhere);
    }

    #[test]
    fn a_socket_leaves_what_it_does_not_hear() {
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

//! Tests that ports which do not fit into the maps displace nothing, and are named.

use std::{net::IpAddr, ops::Range, time::Duration};

use mesh_dataplane::ports::Entries;
use mesh_net_types::record::{LocalOptions, NO_SERVICE, RecordKey};

use super::*;

const CAPACITY: Entries = Entries { ports: 10, pairs: 12, shared: 6 };
const BRIDGE: NetworkId = NetworkId::from_bits(3);

/// A node with tiny maps. Each publisher has a number, which is also the target of its ports.
struct Node {
    records: RecordSet,
    underlay: Underlay,
    ports: Ports,
    model: Model,
}

fn host(number: u8) -> IpAddr {
    [192, 0, 2, number].into()
}

fn specs(ports: Range<u16>, target: u16) -> Vec<PortSpec> {
    ports.map(|published| PortSpec { protocol: Protocol::Tcp, target, published }).collect()
}

impl Node {
    fn new() -> Self {
        let mut records = small().records();
        records.services.clear();
        let overlay = records.networks[&OVERLAY].clone();
        let local = Some(LocalOptions::default());
        records.insert(Record::Network(NetworkRecord { id: BRIDGE, local, ..overlay }));

        let mut underlay = small().underlay();
        underlay.addresses.extend((1..10).map(|number| (host(number), true)));

        let ports = Ports::default().with_capacity(CAPACITY);
        Self { records, underlay, ports, model: Model::default() }
    }

    fn service(&mut self, number: u16, ports: Range<u16>, places: &str) {
        let old = self.records.clone();
        let id = ServiceId::from_bits(number.into());
        self.records.insert(Record::Service(ServiceRecord {
            id,
            name: format!("s{number}"),
            ports: specs(ports, number),
            bindings: places.parse().unwrap(),
            ..small().records().services[&(INGRESS, ServiceId::from_bits(1))].clone()
        }));

        let changed = [RecordKey::Service(INGRESS, id)].into();
        let both = [&old, &self.records];
        if self.ports.follow_changes(NodeNumber::MIN, both, &changed, &self.underlay) {
            self.apply();
        }
        self.follow();
    }

    fn task(&mut self, number: u16, network: NetworkId, ports: Range<u16>) {
        self.records.insert(Record::Endpoint(EndpointRecord {
            id: endpoint(number.into()),
            network,
            node: NodeNumber::MIN,
            task: TaskId::from_bits(number.into()),
            task_name: format!("t{number}"),
            service: NO_SERVICE,
            host_ports: specs(ports, number),
            ..small().records().endpoints[&(INGRESS, endpoint(2))].clone()
        }));
        self.follow();
    }

    fn give_eth0(&mut self, hosts: Range<u8>) {
        self.underlay.links.insert("eth0".to_owned(), (2, hosts.map(host).collect()));
        self.follow();
    }

    fn follow(&mut self) {
        self.ports.follow(NodeNumber::MIN, &self.records, &self.underlay);
        self.apply();
    }

    fn apply(&mut self) {
        self.ports.settle(Programs::new(), &BTreeSet::new());
        let want = small().with_input(&self.underlay, &self.records, &[], |input| {
            desired(&Input { ports: &self.ports, ..*input })
        });

        for op in plan(&want, &self.model.0).ops {
            self.model.apply(&op);
            assert!(self.count(|key| matches!(key, Key::Published(..))) <= CAPACITY.ports);
        }
        assert!(self.count(|key| matches!(key, Key::Binding(..))) <= CAPACITY.pairs);
        assert!(self.count(|key| matches!(key, Key::SharedPort(..))) <= CAPACITY.shared);
    }

    fn count(&self, is_counted: fn(&&Key) -> bool) -> usize {
        self.model.0.objects.keys().filter(is_counted).count()
    }

    fn reboot(&mut self, capacity: Entries) {
        let saved = Vec::from_iter(self.ports.iter().cloned());
        self.ports = Ports::default().with_capacity(capacity);
        self.ports.restore(saved);
        self.model = Model::default();
        self.follow();
    }

    /// The publisher that the programs choose for a client.
    fn answer(&self, address: u8, port: u16) -> Option<u16> {
        let objects = &self.model.0.objects;
        let entry = objects.get(&Key::Published(Protocol::Tcp, port))?;
        if matches!(entry, Value::Published { exposure, .. } if exposure.bound4) {
            objects.get(&Key::Binding(Protocol::Tcp, port, host(address)))?;
        }

        let shared = |address| objects.get(&Key::SharedPort(Protocol::Tcp, port, address));
        match shared(host(address)).or(shared([0; 4].into())).unwrap_or(entry) {
            Value::Published { target, .. } => Some(*target),
            _ => None,
        }
    }

    fn named(&self) -> Vec<&str> {
        self.ports.shortages().iter().map(|shortage| shortage.name.as_str()).collect()
    }
}

#[test]
fn a_newcomer_waits_whole_and_leaves_room_for_later_ones() {
    let mut node = Node::new();
    node.service(9, 100..107, "0.0.0.0");
    node.service(1, 10..14, "0.0.0.0");
    node.service(2, 20..21, "0.0.0.0");
    node.reboot(CAPACITY);

    assert_eq!([106, 10, 20].map(|port| node.answer(1, port)), [Some(9), None, Some(2)]);
    assert_eq!(node.named(), ["s1"]);
    let shortage = &node.ports.shortages()[0];
    assert!(shortage.is_total);
    for words in ["4 ports from 10/tcp", "2 of 10 are free", "full_size_maps"] {
        assert!(shortage.to_string().contains(words), "{shortage}");
    }

    node.service(9, 100..101, "0.0.0.0");
    assert_eq!(node.answer(1, 13), Some(1));
    assert!(node.named().is_empty());
}

#[test]
fn a_further_address_of_a_link_closes_no_other() {
    let mut node = Node::new();
    node.give_eth0(2..4);
    node.service(1, 10..15, "eth0");
    node.give_eth0(1..4);

    assert_eq!([1, 2, 3].map(|address| node.answer(address, 14)), [None, Some(1), Some(1)]);
    assert!(node.ports.shortages()[0].is_partial);
}

#[test]
fn a_link_that_comes_up_late_finds_its_room() {
    let mut node = Node::new();
    node.give_eth0(1..3);
    node.service(9, 10..15, "eth0");
    node.service(1, 20..23, "192.0.2.5");

    node.give_eth0(0..0);
    node.reboot(CAPACITY);
    node.give_eth0(3..5);

    assert_eq!(node.answer(4, 14), Some(9));
    assert_eq!(node.named(), ["s1"]);
}

#[test]
fn containers_host_ports_and_services_share_the_room() {
    let mut node = Node::new();
    node.task(50, BRIDGE, 100..104);
    node.task(51, INGRESS, 200..204);
    node.task(52, INGRESS, 10..13);
    node.service(1, 20..23, "0.0.0.0");

    let answers = [103, 203, 10, 20].map(|port| node.answer(1, port));
    assert_eq!(answers, [Some(50), Some(51), None, None]);
    assert_eq!(node.named(), ["s1", "t52"]);
}

#[test]
fn the_room_of_an_ended_task_waits_a_while_for_its_successor() {
    for (network, reboots) in [(BRIDGE, false), (INGRESS, false), (BRIDGE, true)] {
        let mut node = Node::new();
        node.task(50, network, 100..107);
        node.service(1, 10..14, "0.0.0.0");

        node.records.endpoints.remove(&(network, endpoint(50)));
        if reboots {
            node.reboot(CAPACITY);
        }
        node.follow();
        assert!(node.ports.shortages()[0].to_string().contains("7 that are kept"));

        node.service(2, 20..22, "0.0.0.0");
        node.task(51, network, 101..108);
        assert_eq!([107, 10, 20].map(|port| node.answer(1, port)), [Some(51), None, Some(2)]);

        node.task(51, network, 0..0);
        let has_expired = |seconds| node.ports.age_kept_room(Duration::from_secs(seconds));
        assert_eq!([0, 89, 90].map(has_expired), [false, false, true]);
        node.follow();
        assert_eq!(node.answer(1, 10), Some(1));
    }
}

#[test]
fn the_room_of_an_ended_task_goes_along_with_its_ports() {
    let mut node = Node::new();
    node.task(50, BRIDGE, 100..107);
    node.service(1, 10..14, "0.0.0.0");
    node.task(50, BRIDGE, 0..0);

    node.service(2, 100..120, "0.0.0.0");
    assert_eq!(node.named(), ["s1", "s2"], "a refused service has freed the room");

    node.service(2, 100..107, "0.0.0.0");
    assert_eq!([10, 106].map(|port| node.answer(1, port)), [None, Some(2)]);

    node.service(3, 20..23, "0.0.0.0");
    assert_eq!(node.answer(1, 22), Some(3), "the room is kept although it is in use");
}

#[test]
fn only_the_ports_that_nobody_takes_over_keep_their_room() {
    let mut node = Node::new();
    node.task(50, BRIDGE, 100..107);
    node.service(1, 100..104, "0.0.0.0");
    node.task(50, BRIDGE, 0..0);

    node.service(2, 20..23, "0.0.0.0");
    node.service(3, 30..31, "0.0.0.0");
    assert_eq!([103, 22, 30].map(|port| node.answer(1, port)), [Some(1), Some(2), None]);
    assert!(node.ports.shortages()[0].to_string().contains("3 that are kept"));
}

#[test]
fn a_container_keeps_ports_that_it_cannot_share() {
    let mut node = Node::new();
    node.task(50, BRIDGE, 10..14);
    node.service(1, 10..14, "0.0.0.0");
    node.reboot(CAPACITY);

    assert!((10..14).all(|port| node.answer(1, port) == Some(50)));
    assert_eq!(node.named(), ["s1"]);
}

#[test]
fn in_smaller_maps_the_largest_service_suffers() {
    let mut node = Node::new();
    node.service(1, 10..18, "0.0.0.0");
    node.service(2, 20..22, "0.0.0.0");
    node.reboot(Entries { ports: 5, ..CAPACITY });

    assert_eq!(node.answer(1, 21), Some(2));
    assert_eq!(node.named(), ["s1"]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Service N has the address N, and perhaps N + 4. Their ranges of ports overlap.
    #[test]
    fn what_serves_stays_and_the_rest_is_named(
        steps in prop::collection::vec((1..5u8, 1..12u16, 0..7u16, any::<bool>()), 1..10),
    ) {
        let mut node = Node::new();
        let mut wanted = BTreeSet::new();
        let mut served = BTreeSet::new();

        for (service, first, count, has_two) in steps {
            let addresses = &[service, service + 4][..=usize::from(has_two)];
            let places = Vec::from_iter(addresses.iter().map(|at| host(*at).to_string()));
            node.service(service.into(), first..first + count, &places.join(","));

            wanted.retain(|(owner, _, _)| *owner != service);
            for address in addresses {
                wanted.extend((first..first + count).map(|port| (service, *address, port)));
            }

            let before = std::mem::take(&mut served);
            for &pair @ (owner, address, port) in &wanted {
                if let Some(answer) = node.answer(address, port) {
                    prop_assert_eq!(answer, u16::from(owner));
                    served.insert(pair);
                } else {
                    let name = format!("s{owner}");
                    prop_assert!(!before.contains(&pair), "{:?} is displaced", pair);
                    prop_assert!(node.named().contains(&name.as_str()), "{:?} is silent", pair);
                }
            }
        }
    }
}

//! Tests the leases of floating addresses, and ports that services share.

use mesh_types::{Mac, binding::BINDINGS_LABEL, net::Protocol};

use super::*;
use crate::{
    command::Command,
    fixtures::{Bench, Follower, node_id, port, service, service_id},
    model::{NodeState, NodeStatus, Silent},
};

/// Checks and applies a command as a manager does. Returns the refusal, or an empty string.
pub(in crate::store) fn propose(bench: &mut Bench, command: Command) -> String {
    let outcome = command.check(&bench.store).and_then(|()| bench.apply(command));
    outcome.err().map(|refusal| refusal.to_string()).unwrap_or_default()
}

pub(in crate::store) fn set_pool(bench: &mut Bench, pool: &str) -> String {
    let mut cluster = bench.store.cluster.clone().unwrap();
    cluster.spec.labels.insert(POOL_LABEL.into(), pool.into());
    let (version, spec) = (cluster.meta.version, Box::new(cluster.spec));
    propose(bench, Command::UpdateCluster { version, spec })
}

/// Creates or updates the service `number`, which publishes port 443.
pub(in crate::store) fn deploy(bench: &mut Bench, number: u128, labels: &[(&str, &str)]) -> String {
    let (id, mut spec) = (service_id(number), Box::new(service(&format!("s{number}"), 1, &[])));
    spec.labels = labels.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
    spec.ports = vec![port(443)];
    let command = match bench.store.services.contains_key(&id) {
        true => Command::UpdateService { id, version: bench.version(id), spec },
        false => Command::CreateService { id, spec },
    };
    propose(bench, command)
}

fn float(bench: &mut Bench, number: u128, address: &str) -> String {
    deploy(bench, number, &[(ADDRESS_LABEL, address)])
}

fn with_pool() -> Bench {
    let mut bench = Bench::with_nodes(2);
    assert_eq!(set_pool(&mut bench, "192.0.2.0/24,10.0.0.0/24,2001:db8::/64"), "");
    bench
}

#[test]
fn an_address_is_leased_once_and_only_from_the_pool() {
    let (mut bench, mut follower) = (with_pool(), Follower::default());
    assert_eq!(float(&mut bench, 1, "192.0.2.100"), "");
    for (address, words) in [
        ("192.0.2.100", "belongs to service s1"),
        ("192.0.2.2", "belongs to node n2"),
        ("10.0.0.9", "belongs to network ingress"),
        ("198.51.100.1", "swarm update --address-pool"),
        ("2001:db8::1", "--publish-ipv6"),
        ("auto", "not an address"),
    ] {
        let refusal = float(&mut bench, 2, address);
        assert!(refusal.contains(words), "{address}: {refusal}");
    }
    assert!(set_pool(&mut bench, "192.0.2.101").contains("which service s1 has"));
    let mut sent = |bench: &Bench| {
        let records = follower.follow(&bench.store);
        let leased = records.ingress().unwrap().floating.keys().map(ToString::to_string);
        Vec::from_iter(leased.chain(records.services.values().map(|it| it.bindings.to_string())))
    };
    assert_eq!(sent(&bench), ["192.0.2.100"; 2]);
    assert_eq!(float(&mut bench, 1, "192.0.2.101"), "");
    assert_eq!(sent(&bench), ["192.0.2.101"; 2]);
    let (id, version) = (service_id(1), bench.version(service_id(1)));
    bench.apply(Command::RollBackService { id, version }).unwrap();
    assert_eq!(sent(&bench), ["192.0.2.100"; 2]);
    bench.apply(Command::RemoveService { id }).unwrap();
    assert_eq!(sent(&bench), [""; 0]);
}

#[test]
fn a_routed_address_needs_a_hash_and_stays_routed() {
    let mut bench = Bench::with_nodes(2);
    assert!(set_pool(&mut bench, "routed:198.18.0.0/24,198.18.0.9").contains("both with"));
    assert_eq!(set_pool(&mut bench, "routed:198.18.0.0/24,192.0.2.100"), "");
    assert_eq!(float(&mut bench, 1, "198.18.0.1,192.0.2.100"), "");

    let mut follower = Follower::default();
    let records = follower.follow(&bench.store);
    assert_eq!(records.ingress().unwrap().routed, [IpAddr::from([198, 18, 0, 1])].into());

    let in_turn = [(ADDRESS_LABEL, "198.18.0.1,192.0.2.100"), ("mesh.lb", "round-robin")];
    assert!(deploy(&mut bench, 1, &in_turn).contains("--lb maglev"));
    assert!(set_pool(&mut bench, "198.18.0.0/24,192.0.2.100").contains("which service s1 has"));
    assert!(bench.store.unsupported_feature_in_use(Level::from(4)).unwrap().contains("routed"));

    bench.node_level(2, Level::from(4));
    assert!(float(&mut bench, 2, "198.18.0.2").contains("upgrade meshd on n2"));

    let mut cluster = bench.store.cluster.clone().unwrap();
    cluster.spec.labels.insert(POOL_LABEL.into(), "routed:198.18.0.0/23,192.0.2.100".into());
    let grown = Command::UpdateCluster { version: cluster.meta.version, spec: cluster.spec.into() };
    assert!(bench.apply(grown).unwrap_err().to_string().contains("upgrade meshd on n2"));
}

#[test]
fn a_rollback_keeps_the_address_if_the_former_one_is_taken() {
    let (mut bench, id) = (with_pool(), service_id(1));
    for (service, address) in [(1, "192.0.2.100"), (1, "192.0.2.101"), (2, "192.0.2.100")] {
        assert_eq!(float(&mut bench, service, address), "");
    }
    let outcome = bench.apply(Command::RollBackService { id, version: bench.version(id) });
    assert!(format!("{:?}", outcome.unwrap()).contains("belongs to service s2"));
    assert_eq!(bench.store.services[&id].floating, [IpAddr::from([192, 0, 2, 101])].into());
}

#[test]
fn a_port_is_shared_only_at_disjoint_addresses() {
    let mut bench = with_pool();
    assert_eq!(float(&mut bench, 1, "192.0.2.100"), "");
    assert_eq!(float(&mut bench, 2, "192.0.2.101"), "");
    assert_eq!(deploy(&mut bench, 3, &[(BINDINGS_LABEL, "192.0.2.1")]), "");
    for (places, words) in [
        ("192.0.2.9,192.0.2.101", "at 192.0.2.101"),
        ("eth0", "to share it"),
        ("127.0.0.1", "to share it"),
        ("0.0.0.0", "to share it"),
    ] {
        let refusal = deploy(&mut bench, 4, &[(BINDINGS_LABEL, places)]);
        assert!(refusal.contains(words), "{places}: {refusal}");
    }
    assert!(deploy(&mut bench, 1, &[]).contains("to share it"));
    let feature = bench.store.unsupported_feature_in_use(Level::from(3)).unwrap();
    assert!(["s1", "s2", "s3"].iter().all(|name| feature.contains(name)), "{feature}");
}

#[test]
fn an_old_label_has_no_effect_and_an_old_node_is_named() {
    let mut bench = Bench::at_level(2, Level::FIRST);
    bench.apply(Command::RaiseLevel(Level::from(3))).unwrap();
    (1..=2).for_each(|node| bench.node_level(node, Level::from(3)));
    let mut spec = ServiceSpec { ports: vec![port(443)], ..service("s1", 1, &[]) };
    spec.labels.insert(ADDRESS_LABEL.into(), "192.0.2.100".into());
    bench.create_service(1, spec);
    bench.apply(Command::RaiseLevel(Level::OLDEST)).unwrap();
    bench.node_level(1, Level::OWN);
    assert_eq!(set_pool(&mut bench, "192.0.2.0/24"), "");
    assert_eq!(float(&mut bench, 1, "192.0.2.100"), "");
    assert_eq!(bench.store.floating_addresses().count(), 0);
    assert!(bench.warnings().contains("--label-rm mesh.address s1"));
    assert!(float(&mut bench, 1, "192.0.2.101").contains("upgrade meshd on n2"));
    assert_eq!(deploy(&mut bench, 1, &[]), "");
    let id = service_id(1);
    bench.apply(Command::RollBackService { id, version: bench.version(id) }).unwrap();
    assert_eq!(bench.store.floating_addresses().count(), 0);
}

#[test]
fn an_address_without_a_holder_is_explained() {
    let (mut bench, address) = (with_pool(), IpAddr::from([192, 0, 2, 100]));
    assert_eq!(float(&mut bench, 1, "192.0.2.100"), "");
    bench.run();
    assert!(!bench.warnings().contains("192.0.2.100"));
    bench.now_ms += 10_000;
    assert!(bench.warnings().contains("no node holds its address 192.0.2.100"));
    bench.describe(1, |it| it.foreign_addresses = [(address, Mac([2, 0, 0, 0, 0, 9]))].into());
    assert!(bench.warnings().contains("02:00:00:00:00:09"));
    bench.describe(2, |it| it.held_addresses = [address].into());
    assert!(!bench.warnings().contains("192.0.2.100"));
}

fn silence(bench: &mut Bench, number: u8, silent: Silent) {
    let status = NodeStatus { state: NodeState::Down, silent, ..NodeStatus::default() };
    bench.set_node_status(number, status);
}

/// Service 1 has 192.0.2.100 on n2, whose daemon is silent.
fn with_silent_holder() -> Bench {
    let mut bench = with_pool();
    assert_eq!(float(&mut bench, 1, "192.0.2.100"), "");
    bench.describe(2, |it| {
        it.held_addresses = [[192, 0, 2, 100].into()].into();
        it.eligible_addresses = [([192, 0, 2, 100].into(), "s1".into())].into();
    });
    silence(&mut bench, 2, Silent::Daemon);
    bench
}

#[test]
fn an_address_goes_to_no_other_service_while_a_silent_node_answers_for_it() {
    let mut bench = with_silent_holder();
    assert_eq!(float(&mut bench, 1, "192.0.2.101"), "");
    assert!(bench.warnings().contains("node n2 still has floating address 192.0.2.100"));
    assert!(float(&mut bench, 2, "192.0.2.100").contains("node n2 still has 192.0.2.100"));

    // No node has taken over, so nothing shows that clients have lost it too.
    silence(&mut bench, 2, Silent::Both);
    assert!(bench.warnings().contains("node n2 still has floating address 192.0.2.100"));
    assert!(float(&mut bench, 2, "192.0.2.100").contains("meshctl node rm n2"));
}

/// Service 1 has 192.0.2.100 on n1, and n2 stands by.
fn with_standby() -> Bench {
    let mut bench = with_pool();
    assert_eq!(float(&mut bench, 1, "192.0.2.100"), "");
    bench.describe(1, |it| it.held_addresses = [[192, 0, 2, 100].into()].into());
    bench.describe(2, |it| it.eligible_addresses = [([192, 0, 2, 100].into(), "s1".into())].into());
    bench
}

#[test]
fn an_address_is_leased_again_once_its_holder_and_its_standbys_have_let_go() {
    let mut bench = with_standby();
    assert_eq!(float(&mut bench, 1, "192.0.2.101"), "");
    let id = service_id(1);
    let rollback = Command::RollBackService { id, version: bench.version(id) };
    assert!(bench.store.awaits_release(&rollback));
    assert!(float(&mut bench, 2, "192.0.2.100").contains("node n1 still has"));

    bench.describe(1, |it| it.held_addresses.clear());
    assert!(float(&mut bench, 2, "192.0.2.100").contains("node n2 can still claim"));

    silence(&mut bench, 2, Silent::Both);
    assert!(!bench.store.awaits_release(&rollback));
    assert!(float(&mut bench, 2, "192.0.2.100").contains("node n2 can still claim"));

    bench.describe(2, |it| it.eligible_addresses.clear());
    assert_eq!(float(&mut bench, 2, "192.0.2.100"), "");
}

#[test]
fn beside_a_node_beyond_a_partition_an_address_returns_only_to_its_service() {
    let mut bench = with_standby();
    silence(&mut bench, 2, Silent::Both);
    assert_eq!(float(&mut bench, 1, "192.0.2.101"), "");

    bench.describe(1, |it| it.held_addresses.clear());
    assert!(float(&mut bench, 2, "192.0.2.100").contains("node n2 can still claim"));
    assert_eq!(float(&mut bench, 1, "192.0.2.100"), "");
}

#[test]
fn beside_a_crashed_holder_a_service_is_removed_and_created_again() {
    let mut bench = with_standby();
    bench.describe(1, |node| node.held_addresses.clear());
    bench.describe(2, |node| node.held_addresses = [[192, 0, 2, 100].into()].into());

    let id = service_id(1);
    bench.update_service(id, |spec| spec.mode = service("s1", 2, &[]).mode).unwrap();
    bench.run();
    assert!(bench.store.tasks.of(id).any(|task| task.node == Some(node_id(2))));

    let spec = Box::new(bench.store.services[&id].spec.clone());
    silence(&mut bench, 2, Silent::Both);
    bench.apply(Command::RemoveService { id }).unwrap();

    assert!(float(&mut bench, 2, "192.0.2.100").contains("node n2 still has"));
    assert_eq!(propose(&mut bench, Command::CreateService { id: service_id(3), spec }), "");
}

#[test]
fn a_crashed_node_without_a_task_of_the_removed_service_blocks_nothing() {
    let mut bench = with_standby();
    silence(&mut bench, 2, Silent::Both);
    bench.run();

    bench.apply(Command::RemoveService { id: service_id(1) }).unwrap();
    bench.describe(1, |node| node.held_addresses.clear());
    assert_eq!(float(&mut bench, 2, "192.0.2.100"), "");
}

#[test]
fn a_lost_node_whose_tasks_may_be_forgotten_keeps_blocking() {
    let mut bench = with_standby();
    silence(&mut bench, 2, Silent::Both);
    let status = bench.store.nodes[&node_id(2)].status.clone();
    bench.set_node_status(2, NodeStatus { lost: true, ..status });
    bench.run();

    bench.apply(Command::RemoveService { id: service_id(1) }).unwrap();
    bench.describe(1, |node| node.held_addresses.clear());
    assert!(float(&mut bench, 2, "192.0.2.100").contains("node n2 can still claim"));
}

/// Service 1 has 192.0.2.100. All nodes are upgraded, but the store is still at level 4, where it
/// drops a node's report of the addresses that it can claim.
fn with_held_level() -> Bench {
    let mut bench = Bench::at_level(2, Level::FIRST);
    bench.apply(Command::RaiseLevel(Level::from(4))).unwrap();
    (1..=2).for_each(|node| bench.node_level(node, Level::OWN));
    assert_eq!(set_pool(&mut bench, "192.0.2.0/24"), "");
    assert_eq!(float(&mut bench, 1, "192.0.2.100"), "");
    bench
}

#[test]
fn a_standby_that_is_silent_since_the_upgrade_keeps_an_address_for_its_service() {
    let mut bench = with_held_level();
    silence(&mut bench, 2, Silent::Both);
    bench.apply(Command::RaiseLevel(Level::OWN)).unwrap();

    assert_eq!(float(&mut bench, 1, "192.0.2.101"), "");
    assert!(float(&mut bench, 2, "192.0.2.100").contains("node n2 can still claim"));
    assert_eq!(float(&mut bench, 1, "192.0.2.100"), "");
}

#[test]
fn a_node_that_is_off_since_the_upgrade_keeps_only_what_it_held() {
    let mut bench = with_held_level();
    assert_eq!(float(&mut bench, 2, "192.0.2.102"), "");
    bench.describe(2, |node| {
        node.held_addresses = [[192, 0, 2, 100].into()].into();
        node.shut_down();
    });
    silence(&mut bench, 2, Silent::Both);
    bench.apply(Command::RaiseLevel(Level::OWN)).unwrap();

    assert_eq!(float(&mut bench, 1, "192.0.2.101"), "");
    assert_eq!(float(&mut bench, 1, "192.0.2.100"), "");

    assert_eq!(float(&mut bench, 2, "192.0.2.103"), "");
    assert_eq!(float(&mut bench, 3, "192.0.2.102"), "");
}

#[test]
fn a_daemon_that_stops_during_a_hand_over_keeps_the_address() {
    let mut bench = with_standby();
    bench.describe(2, |node| node.lingering_addresses = [[192, 0, 2, 100].into()].into());
    assert!(!bench.warnings().contains("192.0.2.100"));

    silence(&mut bench, 2, Silent::Daemon);
    assert_eq!(float(&mut bench, 1, "192.0.2.101"), "");
    bench.describe(1, |node| node.held_addresses.clear());

    assert!(bench.warnings().contains("node n2 still has floating address 192.0.2.100"));
    assert!(float(&mut bench, 2, "192.0.2.100").contains("node n2 still has"));
}

#[test]
fn a_silent_standby_is_named_as_a_possible_holder() {
    let mut bench = with_standby();
    bench.run();
    bench.now_ms += 10_000;
    silence(&mut bench, 2, Silent::Both);

    bench.describe(1, |it| it.held_addresses.clear());
    assert!(bench.warnings().contains("a node that is down may (n2)"));
}

#[test]
fn a_silent_node_is_not_blamed_for_an_address_that_has_moved() {
    let mut bench = with_silent_holder();
    bench.describe(1, |it| it.held_addresses = [[192, 0, 2, 100].into()].into());
    assert!(!bench.warnings().contains("192.0.2.100"));
}

/// A node with a lossy link may miss the answers of the silent holder's kernel, and claim too.
#[test]
fn another_nodes_claim_does_not_release_a_silent_holder() {
    let mut bench = with_silent_holder();
    bench.describe(1, |it| it.held_addresses = [[192, 0, 2, 100].into()].into());

    assert_eq!(float(&mut bench, 1, "192.0.2.101"), "");
    bench.describe(1, |it| it.held_addresses.clear());

    assert!(float(&mut bench, 2, "192.0.2.100").contains("node n2 still has 192.0.2.100"));
    assert!(bench.warnings().contains("node n2 still has floating address 192.0.2.100"));
    assert_eq!(float(&mut bench, 1, "192.0.2.100"), "");
}

/// The standby may have claimed the address after its last report.
#[test]
fn an_address_goes_to_no_other_service_while_a_standbys_daemon_is_stopped() {
    let mut bench = with_standby();
    silence(&mut bench, 2, Silent::Daemon);

    assert_eq!(float(&mut bench, 1, "192.0.2.101"), "");
    bench.describe(1, |it| it.held_addresses.clear());

    assert!(float(&mut bench, 2, "192.0.2.100").contains("node n2 can still claim"));
    assert_eq!(float(&mut bench, 1, "192.0.2.100"), "");
}

#[test]
fn an_address_with_udp_ports_moves_only_once_all_nodes_sweep_their_flows() {
    let mut bench = with_pool();
    bench.node_level(2, Level::from(4));
    assert_eq!(float(&mut bench, 1, "192.0.2.100"), "");
    assert_eq!(float(&mut bench, 2, "192.0.2.101"), "");
    for id in [1, 2].map(service_id) {
        bench.update_service(id, |spec| spec.ports[0].protocol = Protocol::Udp).unwrap();
    }

    let lease = |bench: &mut Bench, number, address: &str| {
        bench.update_service(service_id(number), |spec| {
            spec.labels.insert(ADDRESS_LABEL.into(), address.into());
        })
    };
    lease(&mut bench, 1, "192.0.2.102").unwrap();
    let refusal = lease(&mut bench, 2, "192.0.2.100").unwrap_err().to_string();
    assert!(refusal.contains("upgrade meshd on n2"), "{refusal}");

    bench.node_level(2, Level::OWN);
    lease(&mut bench, 2, "192.0.2.100").unwrap();
}

//! Tests the output of `meshctl status` for clusters in every state.

use mesh_api::{ManagerStatus, Network, StatusManager, UpdateStatus, Warning};
use serde_json::json;

use super::*;

fn node(name: &str, reachability: Option<&str>, leader: bool) -> Node {
    let mut node = Node { id: format!("id-{name}"), ..Node::default() };
    node.description.hostname = name.into();
    node.status.state = "ready".into();
    node.status.addr = "192.0.2.1".into();
    node.spec.availability = "active".into();
    node.spec.role = if reachability.is_some() { "manager" } else { "worker" }.into();
    node.manager_status = reachability.map(|reachability| ManagerStatus {
        leader,
        reachability: reachability.into(),
        ..ManagerStatus::default()
    });
    node
}

fn service(name: &str, running: u64, desired: u64, update: &str) -> Service {
    let status = mesh_api::ServiceStatus {
        running_tasks: running,
        desired_tasks: desired,
        completed_tasks: 0,
    };
    Service {
        id: format!("id-{name}"),
        spec: json!({"Name": name, "Mode": {"Replicated": {"Replicas": desired}}}),
        service_status: Some(status),
        update_status: (!update.is_empty()).then(|| UpdateStatus {
            state: update.into(),
            message: "because".into(),
            ..UpdateStatus::default()
        }),
        ..Service::default()
    }
}

fn task(service: &str, node: &str, state: &str, err: &str, at: &str) -> Task {
    let mut task = Task { service_id: service.into(), node_id: node.into(), ..Task::default() };
    task.status.state = state.into();
    task.status.err = err.into();
    task.status.timestamp = at.into();
    task
}

fn overview() -> Overview {
    let mut overview = Overview {
        nodes: vec![
            node("m1", Some("reachable"), true),
            node("m2", Some("reachable"), false),
            node("m3", Some("reachable"), false),
            node("w1", None, false),
        ],
        services: vec![service("web", 2, 2, "completed")],
        networks: vec![Network {
            name: "app".into(),
            driver: "overlay".into(),
            ..Network::default()
        }],
        tasks: vec![task("id-web", "id-w1", "running", "", "1")],
        ..Overview::default()
    };
    overview.info.name = "m1".into();
    overview.info.swarm.node_id = "id-m1".into();
    overview.info.swarm.local_node_state = "active".into();
    overview.info.swarm.control_available = true;
    overview
}

#[test]
fn a_healthy_cluster_has_no_warnings() {
    let report = report(&overview());
    assert_eq!(report.warnings, [""; 0]);
    let text = report.text(false, false);
    let expected = "\
Node      m1: manager, active
Quorum    3 of 3 managers reachable, 2 needed; m1 leads
Nodes     4 of 4 ready
          m1        leader    Ready     Active    0 tasks   192.0.2.1
          m2        manager   Ready     Active    0 tasks   192.0.2.1
          m3        manager   Ready     Active    0 tasks   192.0.2.1
          w1        worker    Ready     Active    1 task    192.0.2.1
Services  1 of 1 as they should be
          web       replicated   2/2       completed
Networks  1
          app       overlay";
    assert_eq!(text, expected);
    assert!(report.text(false, true).contains("\u{1b}[32mReady\u{1b}[0m"));
}

#[test]
fn ipv6_is_suggested_for_ports_that_lack_it() {
    let is_suggested = |publish_ipv6: Option<bool>, ports: usize| {
        let mut overview = overview();
        overview.info.swarm.cluster.get_or_insert_default().spec.publish_ipv6 = publish_ipv6;
        overview.services[0].endpoint.ports = vec![mesh_api::Port::default(); ports];
        let report = report(&overview);
        assert_eq!(report.warnings, [""; 0]);
        report.text(false, false).contains("meshctl swarm update --publish-ipv6")
    };
    assert!(is_suggested(Some(false), 1));
    assert!(!is_suggested(Some(false), 0) && !is_suggested(Some(true), 1));
    assert!(!is_suggested(None, 1));
}

#[test]
fn managers_are_counted() {
    let reported = |reachable: usize, managers: usize, leader: bool| {
        let reach = |n| if n < reachable { "reachable" } else { "unreachable" };
        let nodes: Vec<_> = (0..managers)
            .map(|n| node(&format!("m{n}"), Some(reach(n)), leader && n == 0))
            .collect();
        quorum_warnings(&quorum(&nodes)).join("|")
    };
    assert_eq!(reported(3, 3, true), "");
    assert_eq!(reported(5, 5, true), "");
    assert_eq!(reported(1, 1, true), "");
    assert!(reported(2, 3, true).contains("no margin: 2 of 3"));
    assert!(reported(1, 3, true).contains("no quorum: 1 of 3"));
    assert!(reported(3, 3, false).contains("no leader"));
    let even = reported(2, 2, true);
    assert!(even.contains("no margin") && even.contains("no more failures than 1"), "{even}");
    let even = reported(4, 4, true);
    assert!(!even.contains("no margin") && even.contains("no more failures than 3"), "{even}");
}

/// Managers that left keep their role until they are removed, but no longer have a vote.
#[test]
fn managers_that_left_do_not_count() {
    let mut overview = overview();
    for left in &mut overview.nodes[1..3] {
        left.status.state = "down".into();
        let status = left.manager_status.as_mut().unwrap();
        (status.reachability, status.no_vote) = ("unreachable".into(), true);
    }
    let reported = report(&overview).text(false, false);
    assert!(reported.contains("1 of 1 managers reachable, 1 needed; m1 leads"), "{reported}");
    assert!(
        reported.contains("\nNote      The cluster has one manager.")
            && !reported.contains("no quorum"),
        "{reported}"
    );
}

#[test]
fn without_a_majority_the_missing_managers_are_named() {
    let manager = |name: &str, answers| StatusManager {
        id: name.into(),
        name: name.into(),
        addr: "192.0.2.1:2377".into(),
        answers,
    };
    let managers = vec![manager("m1", true), manager("m2", false), manager("m3", false)];
    let mut overview = Overview { managers, ..Overview { nodes: Vec::new(), ..overview() } };
    overview.info.swarm.error = "no leader".into();
    overview.info.swarm.error_cause = Some(mesh_api::ErrorCause::NoLeader);
    let warning = |kind: &str, peer: &str, text: &str| Warning {
        kind: kind.into(),
        peer_id: peer.into(),
        text: text.into(),
        ..Warning::default()
    };
    overview.warnings = vec![
        warning("manager_unreachable", "m2", "node m1: manager m2 cannot be reached: refused"),
        warning("no_session", "", "node m1: no session with a manager"),
    ];
    let expected = "\
Node      m1: manager, active
Quorum    1 of 3 managers reachable, 2 needed; no leader
Warning: node m1: manager m2 cannot be reached: refused [manager_unreachable]
Warning: no quorum: 1 of 3 managers are reachable, 2 are needed; nothing can be changed until they \
are back, but tasks keep running. See /usr/share/doc/mesh/docs/managers.md#lost-quorum
Warning: manager m3 (192.0.2.1:2377) is silent";
    assert_eq!(report(&overview).text(false, false), expected);
}

#[test]
fn the_daemons_warnings_are_shown_as_they_are() {
    let mut overview = overview();
    overview.services = vec![service("api", 1, 3, "paused")];
    let text = "service api: 1 of 3 tasks run";
    overview.warnings = vec![Warning { text: text.into(), ..Warning::default() }];
    let json = serde_json::to_value(report(&overview)).unwrap();
    assert_eq!(json["Quorum"]["Leader"], "m1");
    assert_eq!(json["Services"][0]["Running"], 1);
    assert_eq!(json["Warnings"], json!([text]));
}

#[test]
fn a_long_list_shows_only_unhealthy_rows() {
    let mut overview = overview();
    overview.nodes.extend((2..60).map(|n| node(&format!("w{n}"), None, false)));
    overview.nodes[40].spec.availability = "drain".into();
    let report = report(&overview);
    let text = report.text(false, false);
    assert!(text.contains("62 of 62 ready") && text.contains("w38"), "{text}");
    assert!(!text.contains("w39"), "{text}");
    assert!(report.text(true, false).contains("w39"));
}

#[test]
fn nodes_with_ipvs_are_shown() {
    let mut overview = overview();
    overview.info.balancer = Some(mesh_api::BalancerInfo::ipvs("mesh-lb"));
    overview.nodes[1].balancer = overview.info.balancer.clone();
    let text = report(&overview).text(false, false);
    let own = "\nBalancer  ipvs: `ip netns exec mesh-lb ipvsadm -Ln` shows its table\n";
    let marked: Vec<_> = text.lines().filter(|line| line.ends_with("  ipvs")).collect();
    assert!(text.contains(own) && marked.len() == 1 && marked[0].contains("m2"), "{text}");
}

#[test]
fn outbound_only_nodes_are_named_with_a_remedy_but_no_warning() {
    let nat = |outbound_only| Some(NatInfo { outbound_only, ..NatInfo::default() });
    let mut overview = overview();
    let warnings = report(&overview).warnings;
    (overview.nodes[0].nat, overview.nodes[3].nat) = (nat(false), nat(true));
    assert_eq!(report(&overview).warnings, warnings);
    let mut worker = Overview::default();
    (worker.info.name, worker.info.swarm.nat) = ("w1".into(), nat(true));
    for overview in [overview, worker] {
        let text = report(&overview).text(false, false);
        assert!(text.contains("\nNAT       w1 is outbound-only; "), "{text}");
        assert!(text.contains("leave and join again"), "{text}");
    }
}

#[test]
fn a_machine_with_containers_needs_no_cluster() {
    let mut overview = Overview::default();
    overview.info.containers = 1;
    overview.info.advice = vec!["the disk is full".into()];
    let report = report(&overview);
    assert_eq!(report.warnings, overview.info.advice);
    assert!(report.text(false, false).contains("only standalone containers"));
}

#[test]
fn a_worker_reports_only_itself() {
    let mut overview = Overview::default();
    overview.info.name = "w1".into();
    overview.info.swarm.node_id = "x".into();
    overview.info.swarm.local_node_state = "active".into();
    let text = report(&overview).text(false, false);
    let expected = "Node      w1: worker, active\n\
                    Warning: this node is a worker: ask a manager for the cluster's status";
    assert_eq!(text, expected);
    overview.info.swarm.node_id.clear();
    assert!(report(&overview).text(false, false).contains("not in a cluster"));
    overview.info.swarm.local_node_state = "error".into();
    assert!(report(&overview).text(false, false).contains("keeps trying"));
    overview.info.swarm.error = "this node was removed from the cluster".into();
    overview.info.swarm.error_cause = Some(mesh_api::ErrorCause::NodeRemoved);
    let text = report(&overview).text(false, false);
    assert!(text.contains("was removed") && !text.contains("keeps trying"), "{text}");
}

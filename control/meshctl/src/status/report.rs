//! Turns the daemon's data into a report for the operator. This module does no IO.

use std::collections::BTreeMap;

use mesh_api::{FloatingAddress, JobStatus, NatInfo, Node, Service, Task};
use mesh_types::spec::holds_level;
use serde::Serialize;

use super::Overview;
use crate::{
    output::{Tint, escaped, natural_key, title},
    service::{job, mode_name},
};

/// A list longer than this shows only the rows that need attention.
const ROWS_MAX: usize = 12;
/// The remedy that is printed with the list of outbound-only nodes, which accept no connections.
///
/// Such nodes are normal on a home network, so they cause no warning. But a node also becomes
/// outbound-only by accident if its firewall blocked the ports during the join, and the Docker CLI
/// does not reveal that.
const OUTBOUND_ONLY: &str = "if that is not intended, open the ports, then leave and join again. \
    See /usr/share/doc/mesh/docs/hosts.md#the-ports";
/// A hint rather than a warning, because the operator may have turned IPv6 publishing off on
/// purpose.
const IPV4_ONLY: &str = "published ports do not answer on IPv6; `meshctl swarm update \
    --publish-ipv6` opens them on the nodes' IPv6 addresses, global ones included";
/// A hint rather than a warning, because the operator has asked for the hold.
const LEVEL_HELD: &str = "the cluster's level is held, so the features of a newer release are \
    refused; `meshctl swarm update --hold-level=false` releases it";

/// A small cluster may have one manager on purpose, so this is not a warning.
const ONE_MANAGER: &str =
    "The cluster has one manager. If it fails, nothing can be changed. Add two more.";
/// A note rather than a warning, because a node that runs standalone containers may be outside a
/// cluster on purpose.
const STANDALONE: &str =
    "This node runs only standalone containers. Services need `meshctl swarm init` or `join`.";

/// The output of `meshctl status`.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Report {
    node: LocalNode,
    quorum: Option<Quorum>,
    nodes: Vec<NodeLine>,
    services: Vec<ServiceLine>,
    networks: Vec<NetworkLine>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    addresses: Vec<FloatingAddress>,
    /// The names of the nodes that accept no incoming connections. On a worker, the list can
    /// contain only that worker.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    outbound_only: Vec<String>,
    /// Settings that the operator may want to change.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    hints: Vec<&'static str>,
    /// Remarks that indicate no fault, such as that the cluster has only one manager.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    notes: Vec<&'static str>,
    pub(super) warnings: Vec<String>,
    /// The kind of each of those warnings that the daemon has reported.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    warning_kinds: BTreeMap<String, String>,
}

/// The node that the client is connected to.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct LocalNode {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    role: &'static str,
    state: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    balancer: Option<mesh_api::BalancerInfo>,
}

/// The state of the managers' quorum.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Quorum {
    managers: usize,
    reachable: usize,
    needed: usize,
    /// How many more managers may fail without losing the quorum.
    margin: usize,
    /// The leader's host name, or empty if there is no leader.
    leader: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct NodeLine {
    name: String,
    role: String,
    status: String,
    availability: String,
    tasks: usize,
    address: String,
    /// The name of the node's load balancer implementation, or empty if the node uses eBPF.
    #[serde(skip_serializing_if = "String::is_empty")]
    balancer: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceLine {
    name: String,
    mode: &'static str,
    running: u64,
    desired: u64,
    /// The state of the last update, or empty if there was no update.
    update: String,
    ports: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    job: Option<JobLine>,
    #[serde(skip_serializing_if = "Option::is_none")]
    canary: Option<CanaryLine>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct CanaryLine {
    percent: u8,
    /// These tasks are also among the running ones of the service.
    running: u64,
    desired: u64,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct JobLine {
    #[serde(flatten)]
    run: JobStatus,
    problem: Option<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkLine {
    name: String,
    driver: String,
    subnets: Vec<String>,
}

pub(super) fn report(overview: &Overview) -> Report {
    let swarm = &overview.info.swarm;
    let node = LocalNode {
        id: swarm.node_id.clone(),
        name: overview.info.name.clone(),
        role: match (swarm.node_id.is_empty(), swarm.control_available) {
            _ if swarm.local_node_state == "locked" => "manager",
            (true, _) => "none",
            (false, true) => "manager",
            (false, false) => "worker",
        },
        state: swarm.local_node_state.clone(),
        balancer: overview.info.balancer.clone(),
    };
    let mut report = Report { node, outbound_only: outbound_only(overview), ..Report::default() };
    let answering = overview.managers.iter().filter(|manager| manager.answers).count();
    let own_view = Quorum::new(overview.managers.len(), answering, String::new());
    // A lost quorum gets one warning, and the errors that follow from it are suppressed.
    let no_quorum = !overview.managers.is_empty() && answering < own_view.needed;
    let is_consequence = no_quorum && swarm.error_cause() == Some(mesh_api::ErrorCause::NoLeader);
    if !swarm.error.is_empty() && !is_consequence {
        report.warnings.push(format!("this node: {}", swarm.error));
    }
    for warning in overview.warnings.iter().filter(|it| !(no_quorum && it.kind == "no_session")) {
        report.warnings.push(warning.text.clone());
        report.warning_kinds.insert(warning.text.clone(), warning.kind.clone());
    }
    if !swarm.control_available {
        let advice = match report.node.role {
            "manager" => "this manager is locked: run `meshctl swarm unlock`".to_owned(),
            // Add no advice for a node that was removed from the cluster. It no longer tries to
            // resume its membership, and its error already says what to do.
            "none" if swarm.error_cause() == Some(mesh_api::ErrorCause::NodeRemoved) => {
                return report;
            }
            "none" if swarm.local_node_state == "error" => {
                "this node keeps trying to resume its membership: fix the cause. `meshctl swarm \
                 leave --force` gives up, and on a cluster's last manager deletes the cluster"
                    .to_owned()
            }
            "none" => {
                // Outside a cluster, the daemon's warnings do not include its advice about this
                // machine, so add the advice here.
                report.warnings.extend_from_slice(&overview.info.advice);
                if overview.info.containers > 0 {
                    report.notes.push(STANDALONE);
                    return report;
                }
                "this node is not in a cluster: run `meshctl swarm init` or `join`".to_owned()
            }
            _ => "this node is a worker: ask a manager for the cluster's status".to_owned(),
        };
        report.warnings.push(advice);
        return report;
    }
    if !overview.managers.is_empty() {
        report.quorum = Some(own_view);
        report.warnings.extend(report.quorum.iter().flat_map(quorum_warnings));
        // Skip a manager that the daemon already warns about, because that warning has more detail.
        let warnings = overview.warnings.iter().filter(|it| it.kind == "manager_unreachable");
        let explained: Vec<&String> = warnings.map(|warning| &warning.peer_id).collect();
        let silent =
            overview.managers.iter().filter(|it| !it.answers && !explained.contains(&&it.id));
        report.warnings.extend(
            silent.map(|manager| format!("manager {} ({}) is silent", manager.name, manager.addr)),
        );
        return report;
    }
    let quorum = quorum(&overview.nodes);
    report.notes.extend((quorum.managers == 1).then_some(ONE_MANAGER));
    report.quorum = Some(quorum);
    report.nodes = nodes(overview);
    report.services = services(overview);
    report.networks = networks(overview);
    report.addresses.clone_from(&overview.addresses);
    let publish_ipv6 = swarm.cluster.as_ref().and_then(|cluster| cluster.spec.publish_ipv6);
    let publishes = overview.services.iter().any(|service| !service.endpoint.ports.is_empty());
    report.hints.extend((publish_ipv6 == Some(false) && publishes).then_some(IPV4_ONLY));
    if swarm.cluster.as_ref().is_some_and(|cluster| holds_level(&cluster.spec.labels)) {
        report.hints.push(LEVEL_HELD);
    }
    report.warnings.extend(report.quorum.iter().flat_map(quorum_warnings));
    report
}

fn outbound_only(overview: &Overview) -> Vec<String> {
    let is_outbound_only = |nat: Option<&NatInfo>| nat.is_some_and(|nat| nat.outbound_only);
    let nodes = overview
        .nodes
        .iter()
        .filter(|it| it.status.state == "ready" && is_outbound_only(it.nat.as_ref()));
    let mut names: Vec<String> = nodes.map(|node| node.description.hostname.clone()).collect();
    names.extend(
        is_outbound_only(overview.info.swarm.nat.as_ref()).then(|| overview.info.name.clone()),
    );
    names.sort_by_key(|name| natural_key(name));
    names
}

/// Computes the quorum from the voting managers. Managers that left by force have no vote.
fn quorum(nodes: &[Node]) -> Quorum {
    let managers = nodes.iter().filter_map(|node| Some((node, node.manager_status.as_ref()?)));
    let voters: Vec<_> = managers.filter(|(_, status)| !status.no_vote).collect();
    let reachable = voters.iter().filter(|(_, status)| status.reachability == "reachable").count();
    let leader = voters.iter().find(|(_, status)| status.leader);
    let leader = leader.map(|(node, _)| node.description.hostname.clone());
    Quorum::new(voters.len(), reachable, leader.unwrap_or_default())
}

impl Quorum {
    fn new(managers: usize, reachable: usize, leader: String) -> Self {
        let needed = managers / 2 + 1;
        let margin = reachable.saturating_sub(needed);
        Self { managers, reachable, needed, margin, leader }
    }
}

fn quorum_warnings(quorum: &Quorum) -> Vec<String> {
    let Quorum { managers, reachable, needed, margin, leader } = quorum;
    let mut messages = Vec::new();
    if reachable < needed {
        messages.push(format!(
            "no quorum: {reachable} of {managers} managers are reachable, {needed} are needed; \
             nothing can be changed until they are back, but tasks keep running. See \
             /usr/share/doc/mesh/docs/managers.md#lost-quorum"
        ));
    } else if leader.is_empty() {
        messages.push(
            "there is no leader that this manager follows, so nothing can be changed here: \
             `meshctl status` on another manager shows whether one is elected"
                .to_owned(),
        );
    } else if *margin == 0 && *managers > 1 {
        messages.push(format!(
            "no margin: {reachable} of {managers} managers are reachable and {needed} are needed; \
             if one more fails, nothing can be changed"
        ));
    }
    if managers % 2 == 0 && *managers > 0 {
        messages.push(format!(
            "{managers} managers tolerate no more failures than {}: use an odd number",
            managers - 1
        ));
    }
    messages
}

fn nodes(overview: &Overview) -> Vec<NodeLine> {
    let running = |node: &Node| {
        let is_on_node = |task: &&Task| task.node_id == node.id && task.status.state == "running";
        overview.tasks.iter().filter(is_on_node).count()
    };
    let mut lines: Vec<_> = overview
        .nodes
        .iter()
        .map(|node| NodeLine {
            name: node.description.hostname.clone(),
            role: match &node.manager_status {
                Some(status) if status.leader => "leader".to_owned(),
                Some(status) if status.reachability == "unreachable" => {
                    "manager, unreachable".to_owned()
                }
                _ => node.spec.role.clone(),
            },
            status: title(&node.status.state),
            availability: title(&node.spec.availability),
            tasks: running(node),
            address: node.status.addr.clone(),
            balancer: node.balancer.as_ref().map(|it| it.name.clone()).unwrap_or_default(),
        })
        .collect();
    lines.sort_by_key(|line| natural_key(&line.name));
    lines
}

fn services(overview: &Overview) -> Vec<ServiceLine> {
    let mut lines: Vec<_> = overview
        .services
        .iter()
        .map(|service| {
            let status = service.service_status.unwrap_or_default();
            let update = service.update_status.as_ref();
            ServiceLine {
                name: name(service),
                mode: mode_name(service),
                job: service.job_status.clone().map(|run| {
                    let tasks = overview.tasks.iter().filter(|task| task.service_id == service.id);
                    JobLine { problem: job::problem(&run, tasks), run }
                }),
                canary: overview.canaries.get(&service.id).map(|status| CanaryLine {
                    percent: status.percent,
                    running: status.canary.running,
                    desired: status.canary.desired,
                }),
                running: status.running_tasks,
                desired: status.desired_tasks,
                update: update.map(|status| status.state.replace('_', " ")).unwrap_or_default(),
                ports: crate::service::ports(&service.endpoint.ports),
            }
        })
        .collect();
    lines.sort_by_key(|line| natural_key(&line.name));
    lines
}

fn name(service: &Service) -> String {
    service.spec["Name"].as_str().unwrap_or(&service.id).to_owned()
}

fn networks(overview: &Overview) -> Vec<NetworkLine> {
    let mut lines: Vec<_> = overview
        .networks
        .iter()
        .map(|network| NetworkLine {
            name: network.name.clone(),
            driver: network.driver.clone(),
            subnets: network.ipam.config.iter().map(|config| config.subnet.clone()).collect(),
        })
        .collect();
    lines.sort_by_key(|line| natural_key(&line.name));
    lines
}

impl Report {
    /// Formats the report as text. Names and warnings are escaped.
    pub(super) fn text(&self, all: bool, colours: bool) -> String {
        let paint = |tint: Tint, text: &str| match colours {
            true => tint.paint(text),
            false => text.to_owned(),
        };
        let node = format!("Node      {}: {}, {}", self.node.name, self.node.role, self.node.state);
        let mut out = vec![escaped(&node)];
        if let Some(balancer) = &self.node.balancer {
            out.push(format!(
                "Balancer  {}: `{}` shows its table",
                escaped(&balancer.name),
                escaped(&balancer.command)
            ));
        }
        if let Some(quorum) = &self.quorum {
            let leader = match &quorum.leader[..] {
                "" => paint(Tint::Bad, "no leader"),
                name => format!("{} leads", escaped(name)),
            };
            let tint = match (quorum.reachable >= quorum.needed, quorum.margin) {
                (false, _) => Tint::Bad,
                (true, 0) if quorum.managers > 1 => Tint::Notice,
                (true, _) => Tint::Good,
            };
            let reachable = format!("{} of {}", quorum.reachable, quorum.managers);
            out.push(format!(
                "Quorum    {} managers reachable, {} needed; {leader}",
                paint(tint, &reachable),
                quorum.needed
            ));
            if self.nodes.is_empty() {
                out.extend(self.warnings(colours));
                return out.join("\n");
            }
            let ready = self.nodes.iter().filter(|node| node.status == "Ready").count();
            out.push(format!("Nodes     {ready} of {} ready", self.nodes.len()));
            out.extend(self.node_lines(all, colours));
            let healthy = self.services.iter().filter(|service| service.is_healthy()).count();
            out.push(format!("Services  {healthy} of {} as they should be", self.services.len()));
            out.extend(self.service_lines(all, colours));
            out.push(format!("Networks  {}", self.networks.len()));
            out.extend(self.network_lines(all));
            out.extend(self.address_lines(all));
        }
        out.extend(self.nat_line(all));
        out.extend(self.hints.iter().map(|hint| format!("Hint      {hint}")));
        out.extend(self.notes.iter().map(|note| format!("Note      {note}")));
        out.extend(self.warnings(colours));
        out.join("\n")
    }

    fn nat_line(&self, all: bool) -> Option<String> {
        let subject = match &self.outbound_only[..] {
            [] => return None,
            [one] => format!("{one} is"),
            many if !all && many.len() > ROWS_MAX => format!("{} nodes are", many.len()),
            several => format!("{} are", several.join(", ")),
        };
        Some(format!("NAT       {} outbound-only; {OUTBOUND_ONLY}", escaped(&subject)))
    }

    fn warnings(&self, colours: bool) -> impl Iterator<Item = String> {
        let prefix = if colours { Tint::Notice.paint("Warning:") } else { "Warning:".to_owned() };
        self.warnings.iter().map(move |text| match self.warning_kinds.get(text) {
            // The kind comes last, because scripts match the beginning of the line.
            Some(kind) => format!("{prefix} {} [{}]", escaped(text), escaped(kind)),
            None => format!("{prefix} {}", escaped(text)),
        })
    }

    fn node_lines(&self, all: bool, colours: bool) -> Vec<String> {
        let show_all = all || self.nodes.len() <= ROWS_MAX;
        let is_shown = |node: &&NodeLine| show_all || !node.is_healthy();
        let rows = self.nodes.iter().filter(is_shown).map(|node| {
            vec![
                node.name.clone(),
                node.role.clone(),
                node.status.clone(),
                node.availability.clone(),
                format!("{} {}", node.tasks, if node.tasks == 1 { "task" } else { "tasks" }),
                node.address.clone(),
                node.balancer.clone(),
            ]
        });
        indented(rows.collect(), &["", "", "Status", "Availability", "", "", ""], colours)
    }

    fn service_lines(&self, all: bool, colours: bool) -> Vec<String> {
        let show_all = all || self.services.len() <= ROWS_MAX;
        let is_shown = |service: &&ServiceLine| show_all || !service.is_healthy();
        let rows = self.services.iter().filter(is_shown).map(|service| {
            vec![
                service.name.clone(),
                service.mode.to_owned(),
                match &service.job {
                    Some(line) => job::completed(&line.run),
                    None => format!("{}/{}", service.stable_running(), service.desired),
                },
                service.update_text(),
                service.ports.clone(),
            ]
        });
        indented(rows.collect(), &["", "", "Replicas", "", ""], colours)
    }

    fn address_lines(&self, all: bool) -> Vec<String> {
        if self.addresses.is_empty() {
            return Vec::new();
        }
        let show_all = all || self.addresses.len() <= ROWS_MAX;
        let rows = self.addresses.iter().filter(|it| show_all || it.nodes.len() != 1).map(|it| {
            let nodes = if it.nodes.is_empty() { "no node".into() } else { it.nodes.join(", ") };
            vec![it.address.clone(), it.service.clone(), format!("on {nodes}")]
        });
        let held = self.addresses.iter().filter(|it| !it.nodes.is_empty()).count();
        let heading = format!("Addresses {held} of {} held", self.addresses.len());
        [vec![heading], indented(rows.collect(), &[], false)].concat()
    }

    fn network_lines(&self, all: bool) -> Vec<String> {
        if !all && self.networks.len() > ROWS_MAX {
            return Vec::new();
        }
        let rows = self.networks.iter().map(|network| {
            vec![network.name.clone(), network.driver.clone(), network.subnets.join(" ")]
        });
        indented(rows.collect(), &["", "", ""], false)
    }
}

impl NodeLine {
    fn is_healthy(&self) -> bool {
        self.status == "Ready"
            && self.availability == "Active"
            && !self.role.contains("unreachable")
    }
}

impl ServiceLine {
    fn stable_running(&self) -> u64 {
        self.running.saturating_sub(self.canary.as_ref().map_or(0, |canary| canary.running))
    }

    fn update_text(&self) -> String {
        let Some(CanaryLine { percent, running, desired }) = &self.canary else {
            return self.update.clone();
        };
        let paused = if self.update == "paused" { ", paused" } else { "" };
        format!("canary {running}/{desired} at {percent}%{paused}")
    }

    fn is_healthy(&self) -> bool {
        let update = matches!(&self.update[..], "" | "completed" | "rollback completed");
        self.job.as_ref().map_or(self.running == self.desired && update, |job| {
            job.problem.is_none() && job.run.failed_tasks == 0
        })
    }
}

/// Aligns rows and indents them below their heading's text. `keys` names the columns for colouring.
fn indented(rows: Vec<Vec<String>>, keys: &[&str], colours: bool) -> Vec<String> {
    let tint = |_: usize, column: usize, cell: &str| {
        keys.get(column).filter(|_| colours).and_then(|key| Tint::for_cell(key, cell))
    };
    let lines = crate::output::aligned(&rows, tint);
    lines.iter().map(|line| format!("          {}", line.trim_end())).collect()
}

#[cfg(test)]
#[path = "report_tests.rs"]
mod tests;

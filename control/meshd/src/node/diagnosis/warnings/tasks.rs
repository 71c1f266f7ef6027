//! Warnings about running tasks: published ports that a task does not listen on, process limits,
//! and failing or rate-limited DNS queries.

use std::{collections::BTreeMap, net::IpAddr, path::Path, sync::Arc};

use mesh_agent::{AgentView, Sockets, TaskView};
use mesh_control::warnings::Kind;
use mesh_linux::netns::Netns;
use mesh_types::{
    Protocol, ServiceId, TaskId,
    binding::{Bindings, Place},
    port_ranges::always_open,
    record::RecordSet,
    spec::PortSpec,
    task::{InterfaceKind, TaskAssignment, TaskState},
    usage::UsageRequest,
};

use super::{finding::Finding, sources::Sources};
use crate::node::workloads::containers::usage_of;

/// The minimum number of polls before a task without findings is inspected again.
const REVISIT_AFTER: u64 = 5;
/// The maximum numbers of tasks that one poll for warnings inspects, so that a poll's cost does not
/// grow with the number of tasks. The first limit is for tasks that had no problem at their last
/// inspection. The second is for new tasks and tasks that had a problem.
const VISITS: (usize, usize) = (4, 16);
/// A task counts as rate-limited for this many polls after one of its DNS queries was dropped.
const LIMITED: u64 = 5;

/// The state of the task checks between polls.
#[derive(Debug, Default)]
pub(super) struct Tasks {
    /// For each task, the number of the poll that last inspected it, and the problems that this
    /// poll found.
    visited: BTreeMap<TaskId, (u64, Vec<Finding>)>,
    /// Each task's count of dropped DNS queries, and the poll in which it last grew.
    limited: BTreeMap<TaskId, (u64, Option<u64>)>,
    /// Whether an earlier poll has read the resolver's counts of dropped queries. The first reading
    /// is only a baseline, and causes no warning.
    has_baseline: bool,
}

fn service(task: &TaskView) -> (ServiceId, String) {
    (task.assignment.service, task.assignment.service_name.clone())
}

impl Tasks {
    pub(super) async fn poll(
        &mut self,
        sources: &Sources<'_>,
        records: &RecordSet,
        poll: u64,
    ) -> Vec<Finding> {
        let view = sources.agent.snapshot();
        let watched = |task: &Arc<TaskView>| {
            let it = &task.assignment;
            (task.status.state, it.desired) == (TaskState::Running, TaskState::Running)
                && it.standalone.is_none()
                && !(it.ports.is_empty() && it.spec.resources.limits.pids == 0)
        };
        self.visited.retain(|id, _| view.tasks.get(id).is_some_and(watched));
        let (mut healthy, mut others) = (Vec::new(), Vec::new());
        for (id, task) in view.tasks.iter().filter(|(_, task)| watched(task)) {
            match self.visited.get(id) {
                Some((at, found)) if found.is_empty() => {
                    healthy.extend((at + REVISIT_AFTER <= poll).then_some((*at, task)));
                }
                visited => others.push((visited.map_or(0, |(at, _)| *at), task)),
            }
        }
        healthy.sort_by_key(|(at, _)| *at);
        others.sort_by_key(|(at, _)| *at);
        healthy.truncate(VISITS.0);
        others.truncate(VISITS.1);
        for (_, task) in [healthy, others].concat() {
            self.visited.insert(task.assignment.id, (poll, visit(sources, records, task).await));
        }
        let mut found = self.names(sources, &view, poll);
        found.extend(self.visited.values().flat_map(|(_, found)| found.iter().cloned()));
        found
    }

    fn names(&mut self, sources: &Sources<'_>, view: &AgentView, poll: u64) -> Vec<Finding> {
        let status = sources.resolver.status();
        let status = status.borrow();
        let Some(status) = status.as_ref() else {
            let text = format!(
                "its resolver process is not running, so its tasks cannot resolve names; see {}",
                sources.options.state_dir.join("dns/log").display()
            );
            return vec![Finding::new(Kind::DnsResolver, 5, "", &text)];
        };
        let service_of = |task: TaskId| {
            let task = view.tasks.get(&task)?;
            task.assignment.standalone.is_none().then(|| service(task))
        };
        let mut found = Vec::new();
        if let Some(error) = &status.learning_failure
            && sources.resolver.has_name_rules()
        {
            let text = format!(
                "DNS names in mesh.allow-to do not match, because its resolver process cannot \
                 write their addresses to the kernel ({error}); restart meshd"
            );
            found.push(Finding::new(Kind::DnsResolver, 2, "name rules", &text));
        }
        for failing in &status.failing {
            let (service, remedy) = match failing.task.map(service_of) {
                Some(None) => continue,
                Some(service) => (service, "give the service another --dns"),
                None => (None, "set another server in /etc/resolv.conf"),
            };
            let problem = format!("DNS server {} {}", failing.server.ip(), failing.why);
            let text = format!(
                "{problem}, so names outside the cluster fail or are slow; fix the server or the \
                 route to it, or {remedy}"
            );
            found.push(Finding::new(Kind::DnsServer, 1, problem, &text).with_service(service));
        }
        self.limited.retain(|task, _| status.limited.contains_key(task));
        // The resolver's counts of rate-limited queries may predate this daemon. So take the first
        // reading as a baseline, and warn only about later increases.
        let has_baseline = std::mem::replace(&mut self.has_baseline, true);
        for (task, dropped) in &status.limited {
            let before = if has_baseline { 0 } else { *dropped };
            let (known, at) = self.limited.entry(*task).or_insert((before, None));
            if std::mem::replace(known, *dropped) != *dropped {
                *at = Some(poll);
            }
            let service = service_of(*task).filter(|_| at.is_some_and(|at| poll < at + LIMITED));
            found.extend(service.map(|service| {
                let text = format!(
                    "a task asks for more than {} names a second, and further queries are dropped; \
                     cache names in the program, or raise `dns_rate_limit` in meshd.toml",
                    sources.options.dns_rate_limit
                );
                Finding::new(Kind::DnsRate, 1, "", &text).with_service(Some(service))
            }));
        }
        found
    }
}

/// Inspects a task. A task that ends meanwhile has no findings.
async fn visit(sources: &Sources<'_>, records: &RecordSet, task: &TaskView) -> Vec<Finding> {
    let (it, mut found) = (&task.assignment, Vec::new());
    if let Some(netns) = task.netns.clone().filter(|_| !it.ports.is_empty())
        && let Ok(Some(sockets)) = tokio::task::spawn_blocking(move || sockets(&netns)).await
    {
        let closed = always_open(it.ports.iter()).filter(|port| !sockets.listening.contains(port));
        let mut closed = closed.map(|(protocol, port)| format!("{port}/{protocol}"));
        let ports = closed.by_ref().take(8).collect::<Vec<_>>().join(", ");
        let more = if closed.next().is_some() { " and more" } else { "" };
        if !ports.is_empty() {
            // List the other ports that the task listens on, as a hint. Skip ports from 32768 up,
            // which are ephemeral client ports.
            let is_other = |port: &&(_, u16)| port.1 < 32_768 && !it.ports.contains(port);
            let open = sockets.listening.iter().filter(is_other).take(4);
            let open: Vec<_> = open.map(|(protocol, port)| format!("{port}/{protocol}")).collect();
            let open =
                if open.is_empty() { String::new() } else { format!(" ({})", open.join(", ")) };
            let text = format!(
                "a task is not listening on port {ports}{more}, so callers of the published port \
                 are refused; publish the port that its program listens on{open}, or have it \
                 listen on the target port at 0.0.0.0, not 127.0.0.1"
            );
            found.push(Finding::new(Kind::PortClosed, 2, ports, &text));
        }
        found.extend(refuses_ipv4(it, &sockets, records));
    }
    let max = it.spec.resources.limits.pids;
    if max > 0 {
        let used = usage_of(sources.agent, UsageRequest::of(vec![it.id])).await;
        if used.tasks.get(&it.id).is_some_and(|usage| usage.tasks >= max) {
            let text = format!(
                "a task has reached its limit of {max} processes and threads; raise \
                 --limit-pids"
            );
            found.push(Finding::new(Kind::PidsLimit, 2, "", &text));
        }
    }
    found.into_iter().map(|finding| finding.with_service(Some(service(task)))).collect()
}

/// Finds a port on which the task accepts only IPv6, although it is published for IPv4 clients too.
fn refuses_ipv4(task: &TaskAssignment, sockets: &Sockets, records: &RecordSet) -> Option<Finding> {
    let (network, endpoint) = task.leases.iter().find_map(|lease| match lease.kind {
        InterfaceKind::IngressGateway { network } => Some((network, lease.endpoint)),
        InterfaceKind::Overlay { .. }
        | InterfaceKind::Local { .. }
        | InterfaceKind::LocalGateway => None,
    })?;
    let refused = |ports: &[PortSpec], bindings: &Bindings| -> Option<(Protocol, u16)> {
        let for_ipv4 = ports.iter().filter(|port| answers_ipv4(bindings, **port));
        let mut targets = for_ipv4.map(|port| (port.protocol, port.target));
        targets.find(|port| sockets.listening.contains(port) && !sockets.serves(task, *port))
    };
    let service = records.services.get(&(network, task.service));
    let endpoint = records.endpoints.get(&(network, endpoint));
    let on_mesh = service.and_then(|it| refused(&it.ports, &it.bindings));
    let (protocol, port) =
        on_mesh.or_else(|| endpoint.and_then(|it| refused(&it.host_ports, &it.bindings)))?;
    let text = format!(
        "a task accepts only IPv6 on port {port}/{protocol}, so IPv4 callers of the published port \
         are refused; have its program listen at 0.0.0.0 too, or publish the port on [::] alone"
    );
    Some(Finding::new(Kind::PortClosed, 2, "IPv4", &text))
}

fn answers_ipv4(bindings: &Bindings, port: PortSpec) -> bool {
    let mut places = bindings.of(port).peekable();
    places.peek().is_none() || places.any(|place| !matches!(place, Place::Address(IpAddr::V6(_))))
}

fn sockets(netns: &Path) -> Option<Sockets> {
    let sockets = Netns::open(netns).ok()?.run(|| Sockets::here(false));
    sockets.or_else(|_| Sockets::of(netns)).ok()
}

#[cfg(test)]
mod tests {
    use mesh_types::{
        record::{Record, ServiceRecord},
        spec::EndpointMode,
    };

    use super::*;
    use crate::node::network::interfaces::tests::{NETWORK, task};

    #[test]
    fn a_listener_without_ipv4_is_reported_unless_the_port_is_published_on_ipv6_alone() {
        let mut task = task("10.0.0.5/24", None);
        task.leases[0].kind = InterfaceKind::IngressGateway { network: NETWORK };
        let is_reported = |bindings: Bindings, ipv6_only: bool| {
            let mut records = RecordSet::default();
            records.insert(Record::Service(ServiceRecord {
                network: NETWORK,
                id: task.service,
                name: "web".into(),
                aliases: Vec::new(),
                mode: EndpointMode::Vip,
                vip: None,
                vip6: None,
                ports: vec![PortSpec { protocol: Protocol::Tcp, target: 80, published: 8080 }],
                bindings,
                idle: false,
                balancing: Default::default(),
                stack: None,
                private_aliases: None,
            }));
            let mut sockets = Sockets::default();
            sockets.listening.insert((Protocol::Tcp, 80));
            sockets.ipv6_only.extend(ipv6_only.then_some((Protocol::Tcp, 80)));
            refuses_ipv4(&task, &sockets, &records).is_some()
        };
        assert!(is_reported(Bindings::default(), true) && !is_reported(Bindings::default(), false));
        assert!(is_reported("[::1],eth1".parse().unwrap(), true));
        assert!(!is_reported("[::]:8080".parse().unwrap(), true));
    }
}

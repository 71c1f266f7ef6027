//! Checks one service end to end. Its tasks must run and listen, and its name must resolve in
//! client tasks. Its VIP, tasks and published ports must accept connections.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use mesh_api::{Finding, Verdict};
use mesh_control::{
    model::{Network, Service},
    store::Store,
};
use mesh_types::{
    Protocol,
    doctor::{CheckKind, NodeCheck, Outcome},
};

use super::{
    causes::{Callee, Causes},
    finding::finding,
    listen::{Expected, Ports},
    plan::{Plan, Purpose, Step, Tolerance},
    policy, ports,
    results::PlanResults,
    state::{has_callable_node, is_on, runs},
    tasks::{BACKENDS_MAX, InspectionReport, add, label},
};
use crate::{addresses::Addresses, exposure::Family, listed::listed, policy::workloads::Workloads};

/// The maximum number of services whose tasks one request inspects.
pub const SERVICES_MAX: usize = 8;
/// The maximum number of client tasks per network that make test connections. Each runs on a
/// different node.
const CALLERS_MAX: usize = 8;
/// The maximum number of a service's ports that get test connections.
const PORTS_MAX: usize = 4;

/// The service's ports that get test connections.
#[derive(Debug)]
#[non_exhaustive]
pub struct TargetPorts {
    ports: Vec<u16>,
    /// The ports on which some task listens with IPv4 alone.
    ipv4_only: Ports,
}

/// The finding for an alias that `count` services share, if that is more than are checked.
pub fn skipped(alias: &str, count: usize) -> Option<Finding> {
    (count > SERVICES_MAX).then(|| {
        let reason = format!("{SERVICES_MAX} of its {count} services are tried");
        finding("alias", ("", alias), Verdict::Skipped, reason)
    })
}

/// If a test connection timed out, the doctor's own connections may have filled a short accept
/// queue. The first inspection ran before them, so inspect the tasks' sockets again.
pub fn needs_second_inspection(results: &PlanResults, causes: &Causes) -> bool {
    causes.full.is_empty() && results.tried.iter().any(|(_, it)| *it == Outcome::Silent)
}

/// Plans the test connections to a service: from tasks on each of its networks, and to its
/// published ports.
pub fn calls(
    store: &Store,
    service: &Service,
    from: Option<&Service>,
    targets: &TargetPorts,
    addresses: &Addresses,
) -> Plan {
    let (mut plan, name) = (Plan::default(), &service.spec.name);
    let networks = |service: &Service| -> Vec<&Network> {
        service.spec.networks.iter().filter_map(|it| store.networks.get(&it.network)).collect()
    };
    let (mut shared, workloads) = (networks(service), Workloads::from_store(store));
    if let Some(from) = from {
        policy::check_pair(&workloads, (from.id, service.id), &targets.ports, &mut plan);
        let (server_networks, client_networks) = (shared.clone(), networks(from));
        shared.retain(|network| client_networks.iter().any(|other| other.id == network.id));
        if shared.is_empty() {
            let describe = |networks: &[&Network]| match networks {
                [] => "no network".to_owned(),
                _ => listed(networks.iter().map(|network| &network.spec.name)),
            };
            let caller = &from.spec.name;
            let reason = format!(
                "they share no network: {name} is on {}, {caller} on {}. Use `meshctl service \
                 update --network-add`",
                describe(&server_networks),
                describe(&client_networks)
            );
            plan.findings.push(finding("name", (caller, name), Verdict::Failed, reason));
        }
    } else if shared.is_empty() {
        let reason = "it is on no overlay network, so no task can call it by name";
        plan.findings.push(finding("name", ("", name), Verdict::Skipped, reason));
    }
    for network in shared {
        let callers = store.tasks.values().filter(|task| {
            let is_selected = from.is_none_or(|from| from.id == task.service);
            is_selected && runs(task) && is_on(task, network.id) && has_callable_node(store, task)
        });
        let mut callers: Vec<_> = callers.collect();
        // Choose the client tasks. Prefer tasks that network policy allows to connect, and then
        // tasks that belong to another service.
        callers.sort_by_cached_key(|task| {
            let may_call = policy::may_call(&workloads, task.service, service.id, &targets.ports);
            (!may_call, task.service == service.id, task.node, task.slot)
        });
        let mut nodes = BTreeSet::new();
        callers.retain(|task| nodes.len() < CALLERS_MAX && nodes.insert(task.node));
        if callers.is_empty() {
            let reason = format!("no task runs on {} to call it from", network.spec.name);
            plan.findings.push(finding("name", ("", name), Verdict::Skipped, reason));
        }
        for caller in callers {
            for family in Family::ALL.into_iter().filter(|family| family.is_on(network)) {
                for (what, to, callee, purpose) in
                    calls_on(store, service, (network, family), targets)
                {
                    let tolerance = targets.tolerance(network, &what);
                    let tried = NodeCheck { from: Some(caller.id), what };
                    let step =
                        Step { tried, from: label(store, caller), to, callee, purpose, tolerance };
                    add(store, &mut plan, caller, step);
                }
            }
        }
    }
    ports::Planner::new(store, &BTreeSet::new(), addresses).add(service, &mut plan);
    policy::skip_denied(store, &workloads, &mut plan);
    plan
}

impl TargetPorts {
    /// Chooses among the declared TCP ports, or among the open ones if no port is declared.
    pub fn new(expected: &Expected, report: &InspectionReport) -> Self {
        let ports = if expected.declared.is_empty() { &report.open } else { &expected.declared };
        let ports = ports.iter().filter(|(protocol, _)| *protocol == Protocol::Tcp);
        let ports = ports.map(|(_, port)| *port).take(PORTS_MAX).collect();
        Self { ports, ipv4_only: report.ipv4_only.clone() }
    }

    /// Tolerates a refused IPv6 connection if a task listens on that port with IPv4 only, and the
    /// network is dual-stack. Clients can then fall back to IPv4.
    fn tolerance(&self, network: &Network, what: &CheckKind) -> Tolerance {
        let is_refused = matches!(what, CheckKind::Connect(SocketAddr::V6(to))
            if self.ipv4_only.contains(&(Protocol::Tcp, to.port())));
        if is_refused && Family::V4.is_on(network) { Tolerance::Refusal } else { Tolerance::None }
    }
}

/// The checks that each client task runs against the service, for one network and one address
/// family.
fn calls_on(
    store: &Store,
    service: &Service,
    (network, family): (&Network, Family),
    targets: &TargetPorts,
) -> Vec<(CheckKind, String, Callee, Purpose)> {
    let any = Callee::any_task(service.id);
    let (name, targets, mut calls) = (&service.spec.name, &targets.ports, Vec::new());
    let mut all = service.vips.iter().filter(|(_, vip)| Family::of(*vip) == family);
    let vips: Vec<IpAddr> = all.clone().map(|(_, vip)| *vip).collect();
    let vip = all.find(|(id, _)| *id == network.id).map(|(_, vip)| *vip);
    // Test name resolution only if an answer is expected. DNS omits an unencrypted network's
    // addresses if the service also has an encrypted network that lacks this address family.
    let mut joined = service.spec.networks.iter().filter_map(|it| store.networks.get(&it.network));
    if network.spec.encrypted || !joined.any(|it| it.spec.encrypted && !family.is_on(it)) {
        let (what, suffix) = match family {
            Family::V4 => (CheckKind::Resolve(name.clone()), ""),
            Family::V6 => (CheckKind::Resolve6(name.clone()), ", IPv6"),
        };
        let wanted = Purpose::Name(if vip.is_some() { vips } else { Vec::new() });
        calls.push((what, format!("{name} ({}{suffix})", network.spec.name), any, wanted));
    }
    for to in targets.iter().filter_map(|port| Some(SocketAddr::new(vip?, *port))) {
        let callee = Callee { port: Some(to.port()), ..any };
        calls.push((CheckKind::Connect(to), format!("{to} (VIP)"), callee, Purpose::Call));
    }
    for task in store.tasks.of(service.id).filter(|task| runs(task)).take(BACKENDS_MAX) {
        let leases = task.leases.iter().filter(|lease| lease.kind.network() == Some(network.id));
        let mut addresses = leases.flat_map(|lease| lease.addresses()).map(|it| it.ip());
        let Some(address) = addresses.find(|it| Family::of(*it) == family) else { continue };
        let (callee, task) = (Callee { task: Some(task.id), ..any }, label(store, task));
        for to in targets.iter().map(|port| SocketAddr::new(address, *port)) {
            let callee = Callee { port: Some(to.port()), ..callee };
            calls.push((CheckKind::Connect(to), format!("{to} ({task})"), callee, Purpose::Call));
        }
        // If there is no TCP port to connect to, ping the task to test that it is reachable.
        if targets.is_empty() {
            calls.push((
                CheckKind::ping(address),
                format!("{address} ({task})"),
                callee,
                Purpose::Call,
            ));
        }
    }
    calls
}

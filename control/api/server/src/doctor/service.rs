//! Checks one service end to end: whether its tasks run and listen, its name resolves for its
//! callers, and its VIP, tasks and published ports answer.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use futures::future::join;
use mesh_api::{Finding, Verdict};
use mesh_control::{
    model::{Network, Service, Task},
    store::Store,
};
use mesh_types::{
    NetworkId, Protocol,
    doctor::{Outcome, Try, What},
    task::TaskState,
};

use super::{
    addresses::{self, Addresses},
    exposure::Family,
    finding, is_callable,
    listen::{Expected, Ports, on_ipv4_alone, reachable},
    plan::{Plan, Purpose, Step, Tolerance, listed},
    ports, recall, run,
};
use crate::{ApiError, Shared, find, request::Params};

/// The maximum number of the service's tasks that are checked.
const BACKENDS_MAX: usize = 64;
/// The maximum number of callers on each network. Each is on a different node.
const CALLERS_MAX: usize = 8;
/// The maximum number of ports that are called.
const PORTS_MAX: usize = 4;

/// The ports that callers connect to.
struct Called {
    ports: Vec<u16>,
    /// The ports on which some task listens with IPv4 alone.
    ipv4_alone: Ports,
}

pub(super) async fn follow(node_api: &Shared, params: &Params) -> Result<Vec<Finding>, ApiError> {
    let (name, from) = (params.text("service"), params.text("from"));
    let port = match params.text("port") {
        "" => None,
        text => Some(text.parse::<u16>().ok().filter(|port| *port > 0).ok_or_else(|| {
            ApiError::bad_request(format!("port {text:?} is no number from 1 to 65535"))
        })?),
    };
    let caller = |store: &Store| (!from.is_empty()).then(|| find::service(store, from).cloned());
    let caller = recall(node_api, caller)?.transpose()?;
    let service = recall(node_api, |store| find::service(store, name).cloned())??;
    let asked = recall(node_api, |store| ports::nodes_to_ask(store, [&service]))?;

    let plan = recall(node_api, |store| tasks(store, &service))?;
    let names: BTreeMap<_, Vec<_>> = plan
        .nodes
        .iter()
        .map(|(node, (_, steps))| (*node, steps.iter().map(|step| step.to.clone()).collect()))
        .collect();
    let ((mut found, answers), addresses) =
        join(run(node_api, plan, None), addresses::ask(node_api, asked)).await;
    let expected = recall(node_api, |store| Expected::of(store, &service, port, &addresses))?;
    let (mut open, mut ipv4_alone) = (Ports::new(), Ports::new());
    for (node, said) in &answers {
        for (task, outcome) in names.get(node).into_iter().flatten().zip(&said.answer.outcomes) {
            found.push(match outcome {
                Outcome::Listeners(all) => {
                    open.extend(reachable(all));
                    ipv4_alone.extend(on_ipv4_alone(all));
                    expected.evaluate(task, all)
                }
                Outcome::Untried(why) => finding("listen", ("", task), Verdict::Skipped, why),
                _ => continue,
            });
        }
    }

    let ports = if expected.declared.is_empty() { &open } else { &expected.declared };
    let ports = ports.iter().filter(|(protocol, _)| *protocol == Protocol::Tcp);
    let ports: Vec<u16> = ports.map(|(_, port)| *port).take(PORTS_MAX).collect();
    let called = Called { ports, ipv4_alone };
    let plan =
        recall(node_api, |store| calls(store, &service, caller.as_ref(), &called, &addresses))?;
    found.extend(run(node_api, plan, None).await.0);
    Ok(found)
}

/// A task's name as `service ps` shows it, and its node.
fn label(store: &Store, task: &Task) -> String {
    let slot = task.slot.map(|slot| format!(".{slot}")).unwrap_or_default();
    let node = task.node.map(|node| format!(" on {}", store.node_name(node))).unwrap_or_default();
    format!("{}{slot}{node}", task.service_name)
}

fn runs(task: &Task) -> bool {
    task.desired == TaskState::Running && task.status.state == TaskState::Running
}

/// Whether the task's node can be called.
fn has_callable_node(store: &Store, task: &Task) -> bool {
    task.node.and_then(|node| store.nodes.get(&node)).is_some_and(is_callable)
}

fn add(store: &Store, plan: &mut Plan, task: &Task, step: Step) {
    if let Some(node) = task.node {
        plan.include(node, &store.node_name(node)).push(step);
    }
}

/// Reports the state of the tasks, and plans to list the sockets of those that have a process.
fn tasks(store: &Store, service: &Service) -> Plan {
    let (mut plan, name) = (Plan::default(), &service.spec.name);
    let wanted = store.tasks.of(service.id).filter(|task| task.desired <= TaskState::Running);
    let mut wanted: Vec<_> = wanted.filter(|it| it.status.state != TaskState::Complete).collect();
    // Tasks that are not running come first, since they matter most in the report.
    wanted.sort_by_key(|task| (runs(task), task.slot, task.node));
    if wanted.is_empty() {
        let why = format!("it has no task that should run: see `meshctl service ps {name}`");
        plan.found.push(finding("task", ("", name), Verdict::Failed, why));
    }
    if wanted.len() > BACKENDS_MAX {
        let why = format!("{BACKENDS_MAX} of {} tasks are tried", wanted.len());
        plan.found.push(finding("task", ("", name), Verdict::Skipped, why));
    }
    for task in wanted.into_iter().take(BACKENDS_MAX) {
        let (status, to) = (&task.status, label(store, task));
        let why = if status.err.is_empty() { &status.message } else { &status.err };
        let (result, detail) = if !runs(task) {
            let state = format!("{:?}", status.state).to_lowercase();
            (Verdict::Failed, format!("it is {state}: {why}"))
        } else if !has_callable_node(store, task) {
            (Verdict::Failed, "its node is not heard: see `meshctl node ls`".to_owned())
        } else if status.unhealthy {
            (Verdict::Failed, format!("its health check fails: {why}"))
        } else {
            (Verdict::Ok, "it runs".to_owned())
        };
        plan.found.push(finding("task", ("", &to), result, detail));
        // A task that does not listen where it should may still count as starting.
        let has_process = matches!(status.state, TaskState::Starting | TaskState::Running);
        if has_process && task.spec.host_network {
            let why = "it is on the host's network, where its sockets are not told from others";
            plan.found.push(finding("listen", ("", &to), Verdict::Skipped, why));
        } else if has_process && has_callable_node(store, task) {
            let tried = Try { from: Some(task.id), what: What::Listeners };
            let (purpose, tolerance) = (Purpose::Nothing, Tolerance::None);
            let step = Step { tried, from: String::new(), to, purpose, tolerance };
            add(store, &mut plan, task, step);
        }
    }
    plan
}

fn is_on(task: &Task, network: NetworkId) -> bool {
    task.networks.iter().any(|attached| attached.network == network)
}

/// Plans calls from tasks on each of the service's networks, and calls to its published ports.
fn calls(
    store: &Store,
    service: &Service,
    from: Option<&Service>,
    called: &Called,
    addresses: &Addresses,
) -> Plan {
    let (mut plan, name) = (Plan::default(), &service.spec.name);
    let networks = |service: &Service| -> Vec<&Network> {
        service.spec.networks.iter().filter_map(|it| store.networks.get(&it.network)).collect()
    };
    let mut shared = networks(service);
    if let Some(from) = from {
        let (its, theirs) = (shared.clone(), networks(from));
        shared.retain(|network| theirs.iter().any(|other| other.id == network.id));
        if shared.is_empty() {
            let on = |networks: &[&Network]| match networks {
                [] => "no network".to_owned(),
                _ => listed(networks.iter().map(|network| &network.spec.name)),
            };
            let caller = &from.spec.name;
            let why = format!(
                "they share no network: {name} is on {}, {caller} on {}. Use `meshctl service \
                 update --network-add`",
                on(&its),
                on(&theirs)
            );
            plan.found.push(finding("name", (caller, name), Verdict::Failed, why));
        }
    } else if shared.is_empty() {
        let why = "it is on no overlay network, so no task can call it by name";
        plan.found.push(finding("name", ("", name), Verdict::Skipped, why));
    }
    for network in shared {
        let callers = store.tasks.values().filter(|task| {
            let is_meant = from.is_none_or(|from| from.id == task.service);
            is_meant && runs(task) && is_on(task, network.id) && has_callable_node(store, task)
        });
        let mut callers: Vec<_> = callers.collect();
        // Prefer other services' tasks as callers; the service's own tasks are the fallback.
        callers.sort_by_key(|task| (task.service == service.id, task.node, task.slot));
        let mut nodes = BTreeSet::new();
        callers.retain(|task| nodes.len() < CALLERS_MAX && nodes.insert(task.node));
        if callers.is_empty() {
            let why = format!("no task runs on {} to call it from", network.spec.name);
            plan.found.push(finding("name", ("", name), Verdict::Skipped, why));
        }
        for caller in callers {
            for family in Family::ALL.into_iter().filter(|family| family.is_on(network)) {
                for (what, to, purpose) in calls_on(store, service, (network, family), called) {
                    let tolerance = called.tolerance(network, &what);
                    let tried = Try { from: Some(caller.id), what };
                    let step = Step { tried, from: label(store, caller), to, purpose, tolerance };
                    add(store, &mut plan, caller, step);
                }
            }
        }
    }
    ports::Planner::new(store, &BTreeSet::new(), addresses).add(service, "", &mut plan);
    plan
}

impl Called {
    /// On a dual-stack network, a task that listens on IPv4 alone may refuse IPv6 calls.
    fn tolerance(&self, network: &Network, what: &What) -> Tolerance {
        let is_refused = matches!(what, What::Connect(SocketAddr::V6(to))
            if self.ipv4_alone.contains(&(Protocol::Tcp, to.port())));
        if is_refused && Family::V4.is_on(network) { Tolerance::Refusal } else { Tolerance::None }
    }
}

/// The steps that each caller on a network runs for one family.
fn calls_on(
    store: &Store,
    service: &Service,
    (network, family): (&Network, Family),
    called: &Called,
) -> Vec<(What, String, Purpose)> {
    let (name, called, mut calls) = (&service.spec.name, &called.ports, Vec::new());
    let mut all = service.vips.iter().filter(|(_, vip)| Family::of(*vip) == family);
    let vips: Vec<IpAddr> = all.clone().map(|(_, vip)| *vip).collect();
    let vip = all.find(|(on, _)| *on == network.id).map(|(_, vip)| *vip);
    // The resolver does not offer a clear network for a family that an encrypted one lacks.
    let mut joined = service.spec.networks.iter().filter_map(|it| store.networks.get(&it.network));
    if network.spec.encrypted || !joined.any(|it| it.spec.encrypted && !family.is_on(it)) {
        let (what, how) = match family {
            Family::V4 => (What::Resolve(name.clone()), ""),
            Family::V6 => (What::Resolve6(name.clone()), ", IPv6"),
        };
        let wanted = Purpose::Name(if vip.is_some() { vips } else { Vec::new() });
        calls.push((what, format!("{name} ({}{how})", network.spec.name), wanted));
    }
    for to in called.iter().filter_map(|port| Some(SocketAddr::new(vip?, *port))) {
        calls.push((What::Connect(to), format!("{to} (VIP)"), Purpose::Vip));
    }
    for task in store.tasks.of(service.id).filter(|task| runs(task)).take(BACKENDS_MAX) {
        let leases = task.leases.iter().filter(|lease| lease.kind.network() == Some(network.id));
        let mut addresses = leases.flat_map(|lease| lease.addresses()).map(|it| it.ip());
        let Some(address) = addresses.find(|it| Family::of(*it) == family) else { continue };
        let task = label(store, task);
        for to in called.iter().map(|port| SocketAddr::new(address, *port)) {
            calls.push((What::Connect(to), format!("{to} ({task})"), Purpose::Backend));
        }
        // Without a TCP port, a ping tests the path.
        if called.is_empty() {
            calls.push((What::ping(address), format!("{address} ({task})"), Purpose::Backend));
        }
    }
    calls
}

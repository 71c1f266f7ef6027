//! `/mesh/doctor`: runs checks on the nodes. [`mesh_diagnosis::doctor`] plans the checks and
//! evaluates their results.

pub(crate) mod calls;
mod tcp;

use std::collections::BTreeSet;

use axum::{Json, extract::State};
use futures::future::{join, join_all, join5, try_join_all};
use jiff::{SignedDuration, Timestamp};
use mesh_api::{Counters, Finding, Flow, Flows, Verdict};
use mesh_control::model::Service;
use mesh_diagnosis::{
    addresses::Addresses,
    doctor::{
        aliases, balance,
        causes::Causes,
        changes,
        cluster::{self, StoreFacts},
        echoes,
        finding::sort,
        listen::Expected,
        load, logs, measured,
        neighbours::Neighbourhood,
        ports,
        results::PlanResults,
        service::{self, SERVICES_MAX, TargetPorts},
        symptoms, tasks,
    },
};

use super::{
    counters::Selection,
    error::ApiError,
    find,
    node_api::SwarmState,
    request::Params,
    shared::{Shared, read_stale},
    time::now_ms,
};

/// A flow with a packet in this time makes two services neighbours.
const RECENT: SignedDuration = SignedDuration::from_mins(2);
/// A chain of dependencies is followed for so many readings of the flows. The next reads them all.
const READINGS_MAX: usize = 4;
/// How many more samples a service gets if it has traffic, so that passing faults show too.
const EXTRA_SAMPLES: usize = 3;

/// `GET /mesh/doctor`.
pub(super) async fn diagnose(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<Vec<Finding>>, ApiError> {
    let mut findings = match params.text("service") {
        "" => whole_cluster(&node_api).await?,
        _ => services(&node_api, &params).await?,
    };
    sort(&mut findings);
    Ok(Json(findings))
}

/// Checks the cluster. A manager checks all nodes; a worker can check only itself.
async fn whole_cluster(node_api: &Shared) -> Result<Vec<Finding>, ApiError> {
    let nodes = read_stale(node_api, |store| ports::nodes_to_ask(store, store.services.values()));
    let addresses = calls::addresses(node_api, nodes.unwrap_or_default()).await;
    let planned = read_stale(node_api, |store| cluster::plan(store, &addresses, now_ms()));
    let local = node_api.local();
    let (plan, excluded) = match (planned, local.swarm) {
        (Ok(planned), _) => planned,
        (Err(_), SwarmState::Active(member)) => {
            (cluster::plan_for_worker(member.node, &local.engine.hostname), BTreeSet::new())
        }
        (Err(error), _) => return Err(error),
    };
    let managers = node_api.managers();
    let endpoints = managers.iter().map(|manager| (manager.node, manager.address)).collect();
    let measurement =
        read_stale(node_api, Selection::all).unwrap_or_default().begin(node_api).await;
    let results = calls::run(node_api, plan, Some(endpoints)).await;
    let mut counters = measurement.finish(node_api, |_, _| true).await.unwrap_or_default();
    // Every cluster asks for outside names that do not exist.
    counters.missed_names.retain(|name| !(name.network.is_empty() && name.server.is_empty()));
    let mut causes = Causes::default();
    let mut findings =
        faults_behind_ports(node_api, &results, &addresses, &mut causes).await.unwrap_or_default();
    let found =
        read_stale(node_api, |store| symptoms::findings(store, &counters, &results, &mut causes));
    findings.extend(found.unwrap_or_default());
    findings.extend(tcp::check(node_api, &results).await);
    let facts = read_stale(node_api, |store| StoreFacts::new(store, &results)).unwrap_or_default();
    let managers: Vec<_> =
        managers.iter().map(|it| (it.node, it.name.as_str(), it.address)).collect();
    findings.extend(cluster::evaluate(&results, causes, &excluded, facts, &managers));
    Ok(findings)
}

/// Finds the services whose published ports failed a test connection. Inspects their tasks, and
/// returns the faults found there.
async fn faults_behind_ports(
    node_api: &Shared,
    results: &PlanResults,
    addresses: &Addresses,
    causes: &mut Causes,
) -> Result<Vec<Finding>, ApiError> {
    let services =
        read_stale(node_api, |store| cluster::suspects(store, results, addresses, causes))?;
    let inspections: Vec<_> = services.iter().map(|(it, _)| calls::inspect(node_api, it)).collect();
    let (inspections, mut findings) = (join_all(inspections).await, Vec::new());
    for ((service, expected), inspection) in services.iter().zip(inspections) {
        let Ok(inspection) = inspection else { continue };
        findings.extend(cluster::faults(inspection.evaluate(service, expected, causes)));
    }
    Ok(findings)
}

/// Checks the services that have a name or alias.
async fn services(node_api: &Shared, params: &Params) -> Result<Vec<Finding>, ApiError> {
    let (name, from) = (params.text("service"), params.text("from"));
    let port = params.port("port")?;
    let caller = read_stale(node_api, |store| {
        let owners = if from.is_empty() {
            Vec::new()
        } else {
            aliases::services(store, from, find::service(store, from), None)?
        };
        Ok::<_, ApiError>(aliases::only_owner(from, owners, |it| &it.spec.name)?.cloned())
    })??;
    let services = read_stale(node_api, |store| {
        let services = aliases::services(store, name, find::service(store, name), caller.as_ref());
        services.map(|services| services.into_iter().cloned().collect::<Vec<_>>())
    })??;
    let is_selected = |name: &str| services.iter().any(|service| service.spec.name == name);
    let mut findings = read_stale(node_api, |store| aliases::check(store, is_selected))?;
    findings.extend(service::skipped(name, services.len()));
    let flows = flows_around(node_api, &services, caller.as_ref()).await;
    let checks = services
        .iter()
        .take(SERVICES_MAX)
        .map(|it| check_service(node_api, it, caller.as_ref(), port, flows.as_ref()));
    let checks: Vec<_> = checks.collect();
    findings.extend(try_join_all(checks).await?.concat());
    Ok(findings)
}

/// Reads the flows of the services and of their dependencies, which only the flows reveal.
async fn flows_around(
    node_api: &Shared,
    services: &[Service],
    caller: Option<&Service>,
) -> Option<Flows> {
    let checked = Vec::from_iter(services.iter().take(SERVICES_MAX).map(|service| service.id));
    let mut asked = checked.clone();
    asked.extend(caller.map(|caller| caller.id));

    for _ in 0..READINGS_MAX {
        let flows = calls::flows(node_api, &asked).await?;
        let recent = Vec::from_iter(flows.flows.iter().filter(|flow| is_recent(flow)));

        let mut unasked = BTreeSet::new();
        for service in &checked {
            unasked.extend(Neighbourhood::new(*service, None, recent.clone()).servers());
        }
        unasked.retain(|service| !asked.contains(service));
        if unasked.is_empty() {
            return Some(flows);
        }
        // Each reading would wait for a silent node again.
        if !flows.uncounted.is_empty() {
            break;
        }
        asked.extend(unasked);
    }
    calls::flows(node_api, &[]).await
}

async fn check_service(
    node_api: &Shared,
    service: &Service,
    caller: Option<&Service>,
    port: Option<u16>,
    flows: Option<&Flows>,
) -> Result<Vec<Finding>, ApiError> {
    let nodes = read_stale(node_api, |store| ports::nodes_to_ask(store, [service]))?;
    let (inspection, addresses) =
        join(calls::inspect(node_api, service), calls::addresses(node_api, nodes)).await;
    let recent = flows.iter().flat_map(|it| &it.flows).filter(|it| is_recent(it));
    let near = Neighbourhood::new(service.id, caller.map(|it| it.id), recent.collect());
    let mut expected =
        read_stale(node_api, |store| Expected::new(store, service, port, &addresses))?;
    expected.has_client = caller.is_some();
    let mut causes = Causes::default();
    let report = inspection?.evaluate(service, &expected, &mut causes);
    let targets = TargetPorts::new(&expected, &report);
    let mut findings = report.findings;
    let plan =
        read_stale(node_api, |store| service::calls(store, service, caller, &targets, &addresses))?;
    let selection = read_stale(node_api, |store| Selection::of(store, near.tasks(store)))?;
    let mut measurement = selection.begin(node_api).await;
    let watch = async {
        for _ in (0..EXTRA_SAMPLES).filter(|_| near.is_in_use) {
            measurement.extend(node_api).await;
        }
    };
    let (results, ()) = join(calls::run(node_api, plan, None), watch).await;
    let counters = measurement.finish(node_api, |_, _| true).await?;
    if service::needs_second_inspection(&results, &causes) {
        causes = Causes::default();
        findings = calls::inspect(node_api, service)
            .await?
            .evaluate(service, &expected, &mut causes)
            .findings;
    }
    findings.extend(read_stale(node_api, |store| {
        symptoms::findings(store, &counters, &results, &mut causes)
    })?);
    if symptoms::suspect_paths(&counters, &results) {
        let problems =
            whole_cluster(node_api).await?.into_iter().filter(|it| it.result >= Verdict::Warning);
        let problems = problems.filter(|it| counters.nodes.iter().any(|node| node.name == it.from));
        findings.extend(problems.filter(|it| matches!(&*it.check, "path" | "mtu" | "tcp")));
    }
    findings.extend(symptoms::unrouted(&counters));
    findings.extend(results.findings(causes));
    findings.extend(surroundings(node_api, &near, flows, &counters).await?);
    Ok(findings)
}

fn is_recent(flow: &Flow) -> bool {
    flow.last_seen.parse().is_ok_and(|seen| Timestamp::now().duration_since(seen) < RECENT)
}

/// Runs the checks that a service shares with its callers and dependencies. They come after the
/// measurement of the `counters`, so that their echoes are not counted.
async fn surroundings(
    node_api: &Shared,
    near: &Neighbourhood,
    earlier_flows: Option<&Flows>,
    counters: &Counters,
) -> Result<Vec<Finding>, ApiError> {
    let services = near.services();
    let (plan, requests) = read_stale(node_api, |store| {
        (echoes::plan(store, near, echoes::BURST), logs::requests(store, &services, now_ms()))
    })?;
    let dependencies = near.dependencies.iter().map(|dependency| async move {
        let found = read_stale(node_api, |store| {
            let service = store.services.get(&dependency.server)?;
            let expected = Expected::new(store, service, dependency.port, &Addresses::default());
            Some((service.clone(), expected))
        });
        let (service, expected) = found.ok()??;
        let inspection = calls::inspect(node_api, &service).await.ok()?;
        let report = inspection.evaluate(&service, &expected, &mut Causes::default());
        Some(Vec::from_iter(dependency.problems(report)))
    });
    let crowded = if near.is_in_use { load::crowded(counters) } else { Vec::new() };
    let crowd = read_stale(node_api, |store| {
        let nodes = store.nodes.values().filter(|node| crowded.contains(&node.name()));
        let nodes = Vec::from_iter(nodes.map(|node| Some(node.id)));
        Selection::of(store, store.tasks.values().filter(|task| nodes.contains(&task.node)))
    })?;
    let (crowd, problems, echoed, (lines, unread), flows) = join5(
        async { crowd.begin(node_api).await.finish(node_api, |_, _| false).await },
        join_all(Vec::from_iter(dependencies)),
        calls::run(node_api, plan, None),
        calls::logs(node_api, requests),
        async { near.is_in_use.then(|| calls::flows(node_api, &services))?.await },
    )
    .await;
    let (mut delays, losses): (Vec<_>, Vec<_>) =
        echoes::findings(&echoed).into_iter().partition(|it| it.note);
    if !delays.is_empty() {
        let plan = read_stale(node_api, |store| echoes::plan(store, near, 1))?;
        let confirmed = echoes::findings(&calls::run(node_api, plan, None).await);
        delays.retain(|it| {
            confirmed.iter().any(|again| (&again.from, &again.to) == (&it.from, &it.to))
        });
    }
    read_stale(node_api, |store| {
        let mut findings = measured::findings(store, Some(&services), now_ms());
        findings.extend(problems.iter().flatten().flatten().cloned());
        findings.extend(losses.iter().chain(&delays).cloned());
        findings.extend(logs::findings(store, &lines, counters));
        findings.extend(unread.iter().map(|node| logs::unread(store, *node)));
        findings.extend(load::clients(counters, flows.as_ref().map_or(&[], |it| &it.flows)));
        findings.extend(crowd.iter().flat_map(load::hogs));
        let all = services.iter().filter_map(|id| store.services.get(id));
        findings.extend(all.filter_map(|service| changes::recent(service, now_ms())));
        // A node that answered only the second time would make its old failures look new.
        if let Some((before, after)) = earlier_flows.zip(flows.as_ref())
            && after.nodes.iter().all(|it| before.nodes.iter().any(|old| old.node == it.node))
        {
            findings.extend(near.failed_flows(store, &before.flows, &after.flows));
        }
        for server in near.servers().iter().filter_map(|id| store.services.get(id)) {
            findings.extend(tasks::restarts(store, server, now_ms()));
            findings.extend(balance::uneven(&server.spec, counters).filter(|_| near.is_in_use));
        }
        findings
    })
}

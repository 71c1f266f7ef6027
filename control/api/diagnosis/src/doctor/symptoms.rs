//! Reports the counters that show a problem, and the names that were not found.

use std::collections::BTreeMap;

use mesh_api::{CounterReading, Counters, Finding, MissedName, Verdict};
use mesh_control::store::Store;
use mesh_types::{
    NodeId, TaskId,
    counters::{Counter, TABLE},
    doctor::Outcome,
};

use super::{
    causes::Causes,
    finding::{finding, note, on_node},
    plan::{Purpose, Step, Tolerance},
    results::PlanResults,
    state::runs,
};

/// The task or node that has a counter.
#[derive(Clone, Copy, PartialEq)]
enum Owner {
    Task(TaskId),
    Node(NodeId),
}

struct Symptom {
    owner: Owner,
    counter: Counter,
    row: Finding,
}

/// One way that a test connection may have taken.
struct Way {
    client: Option<TaskId>,
    server: Option<TaskId>,
    nodes: Vec<NodeId>,
}

impl Symptom {
    /// Whether it lies on this way, and would produce the outcome.
    fn explains(&self, way: &Way, outcome: &Outcome) -> bool {
        use Counter::{AcceptOverflows, Backlog, LocalPorts, Shaped, Undelivered, UplinkDrops};
        match (self.owner, self.counter, outcome) {
            (Owner::Task(id), LocalPorts | Counter::Unsent, Outcome::Failed(_)) => {
                way.client == Some(id)
            }
            (Owner::Task(id), AcceptOverflows, Outcome::Silent) => way.server == Some(id),
            (Owner::Task(id), Undelivered, Outcome::Refused) => way.server == Some(id),
            (Owner::Task(id), Counter::HidingRoutes, _)
            | (Owner::Task(id), Undelivered | Shaped, Outcome::Silent)
            | (Owner::Task(id), Counter::BandwidthIn | Counter::BandwidthOut, Outcome::Silent) => {
                [way.client, way.server].contains(&Some(id))
            }
            (Owner::Node(id), Shaped | Backlog | UplinkDrops, Outcome::Silent) => {
                way.nodes.contains(&id) && way.nodes.iter().any(|other| *other != id)
            }
            _ => false,
        }
    }
}

/// Returns a way for each task that a check may have gone to.
fn ways(store: &Store, Step { tried, callee, purpose, .. }: &Step) -> Vec<Way> {
    let client = tried.from;
    if matches!(purpose, Purpose::Name(_)) {
        return vec![Way { client, server: None, nodes: Vec::new() }];
    }
    let start = client.and_then(|id| store.tasks.get(&id)?.node).or(callee.entry);
    let tasks = store.tasks.of(callee.service);
    let tasks = tasks.filter(|it| runs(it) && callee.task.is_none_or(|id| id == it.id));
    let nodes = |end| start.into_iter().chain(end).collect();
    tasks.map(|it| Way { client, server: Some(it.id), nodes: nodes(it.node) }).collect()
}

/// Of several symptoms of one task or node, all but the first count as its consequences.
fn collect(store: &Store, counters: &Counters, results: &PlanResults) -> Vec<Symptom> {
    let mut all = Vec::<Symptom>::new();
    let mut add = |owner, check, subject: &str, readings: &[CounterReading]| {
        let first = all.len();
        for reading in readings.iter().filter(|it| !it.symptom.is_empty()) {
            let Some(known) = TABLE.iter().find(|row| row.name == reading.name) else { continue };
            // The doctor's own failed connections are counted too.
            let is_own =
                matches!(known.counter, Counter::FailedConnects | Counter::Retransmissions)
                    && results.tried.iter().any(|(step, outcome)| {
                        step.tried.from.map(Owner::Task) == Some(owner) && has_failed(outcome)
                    });
            if !is_own && !is_repeat(known.counter, readings) {
                let detail = format!("it {}", reading.symptom);
                let row = match known.counter {
                    // A long poll looks the same, and so does a message that needs no answer.
                    Counter::SlowAnswers | Counter::SlowPeers => {
                        note(check, ("", subject), &detail)
                    }
                    _ => finding(check, ("", subject), Verdict::Warning, detail),
                };
                let secondary = all[first..].iter().any(|it| !it.row.note);
                let row = Finding { secondary, ..row };
                all.push(Symptom { owner, counter: known.counter, row });
            }
        }
    };
    let live = store.nodes.values().filter(|it| !it.status.has_left());
    let nodes = BTreeMap::from_iter(live.map(|it| (it.name(), it.id)));
    for it in &counters.nodes {
        let Some(id) = nodes.get(&*it.name) else { continue };
        add(Owner::Node(*id), "host", &it.name, &it.counters);
    }
    for it in &counters.tasks {
        let Ok(id) = it.id.parse() else { continue };
        add(Owner::Task(id), "counter", &on_node(it), &it.counters);
    }
    all
}

/// Whether a symptom only repeats another one of its task or node, with a misleading remedy.
pub(super) fn is_repeat(counter: Counter, readings: &[CounterReading]) -> bool {
    let causes: &[_] = match counter {
        Counter::Retransmissions => &[Counter::SilentPeers, Counter::BandwidthOut],
        Counter::UplinkDrops => &[Counter::Shaped],
        Counter::SlowAnswers => &[Counter::SilentPeers, Counter::StuckPeers, Counter::SlowPeers],
        _ => &[],
    };
    causes.iter().any(|cause| shows(readings, *cause))
}

fn has_failed(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Refused | Outcome::Silent | Outcome::Failed(_))
}

/// Turns the symptoms that explain a failed check into failures. Returns one of them, and whether
/// every way has one.
fn blame(symptoms: &mut [Symptom], ways: &[Way], outcome: &Outcome) -> Option<(String, bool)> {
    let (mut cause, mut is_certain) = (None, true);
    for way in ways {
        let Some(it) = symptoms.iter_mut().find(|it| it.explains(way, outcome)) else {
            is_certain = false;
            continue;
        };
        (it.row.result, it.row.secondary) = (Verdict::Failed, false);
        cause.get_or_insert_with(|| format!("{} {}", it.row.to, it.counter.row().meaning));
    }
    cause.map(|cause| (cause, is_certain))
}

/// A symptom is a warning, unless it explains a failed check. Then it is added to `causes`.
pub fn findings(
    store: &Store,
    counters: &Counters,
    results: &PlanResults,
    causes: &mut Causes,
) -> Vec<Finding> {
    let mut symptoms = collect(store, counters, results);
    for (index, (step, outcome)) in results.tried.iter().enumerate() {
        let is_skipped = matches!(step.purpose, Purpose::Port(Some(node))
            if results.unpublished_at_vtep.contains(&node));
        let is_failure = has_failed(outcome) && step.tolerance == Tolerance::None && !is_skipped;
        if is_failure && causes.explain(step.callee, step.is_ipv6(), outcome).is_none() {
            let cause = blame(&mut symptoms, &ways(store, step), outcome);
            causes.symptoms.extend(cause.map(|cause| (index, cause)));
        }
    }
    // The check `listen` reports a full queue with its port, and a counter may show why it is full.
    for Symptom { owner, counter, row } in &mut symptoms {
        if causes.full.iter().any(|it| it.task.map(Owner::Task) == Some(*owner)) {
            match counter {
                Counter::Stopped | Counter::Descriptors => row.result = Verdict::Failed,
                Counter::AcceptOverflows => row.secondary = row.result != Verdict::Failed,
                _ => {}
            }
        }
    }
    // A task that waits for others, or loses packets, may only suffer from another's symptom.
    symptoms.sort_by_key(|it| {
        use Counter::{FailedConnects, Retransmissions, SilentPeers, SlowPeers};
        it.row.secondary
            || matches!(it.counter, SilentPeers | SlowPeers | FailedConnects | Retransmissions)
    });
    symptoms.into_iter().map(|it| it.row).chain(counters.missed_names.iter().map(missed)).collect()
}

pub(super) fn reading(readings: &[CounterReading], counter: Counter) -> Option<&CounterReading> {
    readings.iter().find(|it| it.name == counter.row().name)
}

pub(super) fn shows(readings: &[CounterReading], counter: Counter) -> bool {
    reading(readings, counter).is_some_and(|it| !it.symptom.is_empty())
}

/// Whether a qdisc limits a rate. It drops large frames, as a faulty offload does.
fn has_shaper(counters: &Counters) -> bool {
    counters.nodes.iter().any(|node| shows(&node.counters, Counter::Shaped))
        || counters.tasks.iter().any(|task| shows(&task.counters, Counter::Shaped))
}

/// Whether a task loses packets although the doctor's own small ones pass, so that the paths
/// between the nodes are worth a check.
pub fn suspect_paths(counters: &Counters, results: &PlanResults) -> bool {
    let loses = |it| shows(it, Counter::Retransmissions) || shows(it, Counter::StuckPeers);
    counters.tasks.iter().any(|task| loses(&task.counters))
        && !has_shaper(counters)
        && !results.tried.iter().any(|(_, outcome)| has_failed(outcome))
}

/// Notes the nodes that have no default route, but have dropped nothing for lack of it. Only a node
/// without that route has the counter.
pub fn unrouted(counters: &Counters) -> impl Iterator<Item = Finding> {
    let row = Counter::NoRoute.row();
    let is_quiet = |it: &CounterReading| it.name == row.name && it.symptom.is_empty();
    let detail = format!("it has no IPv4 default route; if it needs one, {}", row.remedy);
    let nodes = counters.nodes.iter().filter(move |node| node.counters.iter().any(is_quiet));
    nodes.map(move |node| note("host", ("", &node.name), &detail))
}

fn missed(
    MissedName { service, name, count, age, nearest, network, joined, server }: &MissedName,
) -> Finding {
    if !server.is_empty() {
        let detail = format!(
            "DNS server {server} was slow or failed ({count} times, the last {age} s ago): check \
             it and the route to it, or give the service another --dns"
        );
        return finding("dns", (service, name), Verdict::Warning, detail);
    }
    let asked = format!("not found ({count} queries, the last {age} s ago)");
    let detail = match (nearest.is_empty(), joined) {
        (true, true) => {
            let detail = format!(
                "{asked}; network {network} hides outside names that end in .{network}: if this is \
                 one, add {name} to `dns_forward_domains` in the nodes' meshd.toml"
            );
            return note("name", (service, name), &detail);
        }
        (true, false) => {
            return note(
                "name",
                (service, name),
                &format!("{asked}, and no name in the cluster is similar"),
            );
        }
        (_, true) => format!("{asked}; network {network} has {nearest}: correct the name"),
        (_, false) => format!(
            "{asked}; {nearest} is on network {network}, and {service} is not: use `meshctl \
             service update --network-add {network} {service}`"
        ),
    };
    finding("name", (service, name), Verdict::Warning, detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_symptom_fails_only_if_it_lies_on_the_way_and_fits_the_outcome() {
        let (task, node) = (TaskId::from_bits, NodeId::from_bits);
        let is_certain = |owner, counter, servers: &[u128], outcome| {
            let row = finding("counter", ("", ""), Verdict::Warning, "");
            let mut all = [Symptom { owner, counter, row }];
            let way = |&to| Way {
                client: Some(task(1)),
                server: Some(task(to)),
                nodes: vec![node(1), node(to)],
            };
            let cause = blame(&mut all, &Vec::from_iter(servers.iter().map(way)), &outcome);
            assert_eq!(all[0].row.result == Verdict::Failed, cause.is_some());
            cause.map(|it| it.1)
        };
        let (server, host) = (Owner::Task(task(2)), Owner::Node(node(1)));
        assert_eq!(is_certain(server, Counter::Undelivered, &[2], Outcome::Silent), Some(true));
        assert_eq!(is_certain(server, Counter::Undelivered, &[2, 3], Outcome::Silent), Some(false));
        assert_eq!(is_certain(server, Counter::Undelivered, &[3], Outcome::Silent), None);
        assert_eq!(is_certain(server, Counter::AcceptOverflows, &[2], Outcome::Refused), None);
        assert_eq!(is_certain(host, Counter::Shaped, &[2], Outcome::Silent), Some(true));
        assert_eq!(is_certain(host, Counter::Shaped, &[1], Outcome::Silent), None);
    }
}

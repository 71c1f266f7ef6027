//! Takes the data plane's events and counters into the daemon's own accounts.

use mesh_driver::Event;
use mesh_linux::Engine;
use mesh_metrics::list;
use mesh_types::record::RecordSet;

use crate::rpc::messages::CounterValue;

pub(super) fn on_event(event: Event<'_>) {
    match event {
        Event::Started => mesh_executor::trim_heap(),
        Event::Round { took, converged } => {
            let result = if converged { "done" } else { "undone" };
            list::RECONCILER_SECONDS.observe(&["dataplane"], took);
            list::RECONCILER_ROUNDS.count(&["dataplane", result]);
        }
        Event::ProbeSent => list::PROBES.count(&["out"]),
        Event::ProbeAnswered => list::PROBES.count(&["in"]),
        Event::PacketProcessDied => list::ESP_LOST.count(&[]),
        Event::Write { path, result } => {
            mesh_executor::persist::note(path, result.as_ref());
        }
        _ => {}
    }
}

/// Reads the counters of the BPF programs, and the number of kernel objects that were repaired
/// after another program changed them.
pub(crate) fn counters(engine: &Engine, _: &RecordSet) -> Vec<CounterValue> {
    let counters = engine.counters().into_iter().map(|(counter, value)| CounterValue {
        name: counter.name().to_owned(),
        value,
        is_drop: counter.is_drop(),
    });

    let healed = CounterValue { name: "healed".to_owned(), value: engine.healed(), is_drop: false };
    counters.chain([healed]).collect()
}

/// Sets the metrics of the watched backends.
pub(crate) fn collect_backends(engine: &Engine, records: &RecordSet) {
    /// Each backend has eleven series.
    const BACKENDS_MAX: usize = 1000;
    for (key, watched) in engine.ejector().backends().iter().take(BACKENDS_MAX) {
        let found = records.endpoints.get(key).zip(records.networks.get(&key.0));
        let Some((endpoint, network)) = found else { continue };
        let (backend, network, counts) = (&*endpoint.task_name, &*network.name, watched.outcomes);
        let answers = counts.answers;
        for (outcome, count) in [
            ("accepted", counts.accepted),
            ("refused", counts.refused),
            ("reset", counts.reset),
            ("unanswered", counts.unanswered),
        ] {
            list::BACKEND_OUTCOMES.set(&[backend, network, outcome], count);
        }
        list::BACKEND_CONNECTIONS.set(&[backend, network], counts.connections);
        list::BACKEND_HANDSHAKES.set_float(&[backend, network], counts.handshakes_ns as f64 / 1e9);
        list::BACKEND_REQUESTS.set(&[backend, network], answers.requests);
        list::BACKEND_ANSWERS.set(&[backend, network], answers.answered());
        list::BACKEND_ERRORS.set(&[backend, network], answers.errors);
        list::BACKEND_DELAYS.set_float(&[backend, network], answers.delays_ns as f64 / 1e9);
        list::BACKEND_EJECTED.set(&[backend, network], watched.ejected.is_some().into());
    }
}

//! Times how long a node takes to apply one update from the revision stream to its BPF maps, in a
//! cluster with many services.

use std::{collections::BTreeSet, env, fs, path::PathBuf, time::Duration};

use anyhow::Result;
use clap::Parser;
use mesh_lab::SyntheticNode;
use mesh_types::{
    Revision,
    record::{Delta, Record},
};
use meshd::{node::simulated::SimulatedNode, options::Options};

use crate::table::{Figure, Row, Verdict};

/// Names the two things that each round removes and adds back, in the order in which
/// [`SyntheticNode::sample`] returns them.
const KINDS: [&str; 2] = ["a backend", "a service with its backends"];
const TARGET_MS: f64 = 20.0;
/// The pause between changes that are sent in quick succession. It does not divide a second evenly,
/// so the changes drift against the daemon's reconciliation timer and some coincide with it.
const PAUSE: Duration = Duration::from_millis(130);
/// The pause before an isolated change is this time multiplied by the number of services. It lets
/// the DNS resolver finish processing the previous change.
const REST_PER_SERVICE: Duration = Duration::from_micros(153);
/// The maximum number of rounds that time isolated changes. Each such change follows a long pause,
/// so a round takes seconds.
const SINGLE_ROUNDS: u16 = 7;

/// How long each change took to apply, in milliseconds. There is one list for each of [`KINDS`].
type Times = [Vec<f64>; 2];

#[derive(Parser)]
struct Defaults {
    #[command(flatten)]
    options: Options,
}

/// Returns the state directory of the simulated node `name`.
pub(super) fn directory(name: &str) -> PathBuf {
    env::temp_dir().join(format!("mesh-{name}"))
}

/// Returns table rows for isolated changes, for changes in quick succession, and for the warm-up.
pub(super) fn rows(name: &str, services: u16, rounds: u16) -> Result<[Row; 5]> {
    eprintln!("making single changes among {services} services …");
    let crowd = SyntheticNode::without_data_plane(name)?;
    let config = crowd.config()?;
    let options = Options {
        state_dir: directory(name),
        pin_dir: config.pin_dir,
        ipvs_netns: config.ipvs_netns,
        conntrack_entries: config.maps.flows,
        ..Defaults::try_parse_from(["meshd"])?.options
    };
    fs::create_dir_all(&options.state_dir)?;
    let meshd = env::current_exe()?.with_file_name("meshd");
    let [first, stream, single] = crowd.inside(|| {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        runtime.worker_threads(2).enable_all().build()?.block_on(async {
            let mut node = SimulatedNode::start(&options, config.node, config.vtep, &meshd).await?;
            let times = measure(&mut node, &crowd, services, rounds).await;
            node.stop().await;
            times
        })
    })?;
    let slowest =
        |times: &Times| times.each_ref().map(|it| vec![it.iter().copied().fold(0.0, f64::max)]);
    Ok([
        row("one change, from the delta to the maps", single.clone()),
        row("the slowest of those", slowest(&single)),
        row("a change in a stream of 7 a second", stream.clone()),
        row("the slowest of the stream", slowest(&stream)),
        Row { verdicts: Vec::new(), ..row("the first changes after a start", slowest(&first)) },
    ])
}

fn row(measure: &str, times: Times) -> Row {
    let figures: Vec<_> =
        KINDS.iter().zip(times).map(|(kind, times)| Figure::new(kind, times, 0, 0)).collect();
    let verdicts =
        KINDS.iter().filter_map(|kind| Verdict::below(&figures, kind, TARGET_MS, "ms")).collect();
    Row { measure: measure.into(), unit: "ms".into(), figures, verdicts }
}

/// Returns the times of three phases: the warm-up, changes in quick succession, and isolated
/// changes.
async fn measure(
    node: &mut SimulatedNode,
    crowd: &SyntheticNode,
    services: u16,
    rounds: u16,
) -> Result<[Times; 3]> {
    let mut all = SyntheticNode::records(services)?;
    for record in &mut all {
        if let Record::Network(network) = record {
            network.encrypted = true;
        }
    }
    let scopes: BTreeSet<_> = all.iter().map(|record| record.key().scope()).collect();
    let mut revision = 1;
    let mut next = || -> Result<Delta> {
        revision += 1;
        Ok(Delta { to: Revision::new(revision)?, scopes: scopes.clone(), ..Delta::default() })
    };
    let first = node.apply(&Delta { upserts: all, reset: scopes.clone(), ..next()? }).await?;
    eprintln!("all records are in the maps after {first:.1?}");
    for (netns, interface) in crowd.tasks()? {
        node.attach(netns, interface).await?;
    }
    // The first phase is a warm-up. The first changes are slow, because the node must copy all its
    // records while readers still hold the old version. Later changes reuse those copies.
    let rest = REST_PER_SERVICE * services.into();
    let phases = [(1, PAUSE), (rounds, PAUSE), (rounds.min(SINGLE_ROUNDS), rest)];
    let mut times = <[Times; 3]>::default();
    for ((rounds, pause), times) in phases.into_iter().zip(&mut times) {
        for round in 0..rounds {
            for (records, times) in
                SyntheticNode::sample(services, round)?.into_iter().zip(&mut *times)
            {
                let gone = Delta { removals: records.iter().map(Record::key).collect(), ..next()? };
                for step in [gone, Delta { upserts: records, ..next()? }] {
                    tokio::time::sleep(pause).await;
                    times.push(node.apply(&step).await?.as_secs_f64() * 1e3);
                }
            }
        }
    }
    // `audit` compares the BPF maps with what a full reconciliation would write. Every removal so
    // far was undone, so it would pass even if the maps had never been updated. Leave one backend
    // removed to catch that.
    let [backend, _] = SyntheticNode::sample(services, 0)?;
    node.apply(&Delta { removals: backend.iter().map(Record::key).collect(), ..next()? }).await?;
    node.audit().await?;
    Ok(times)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `rows` applies changes one by one, and fails if the BPF maps then differ from what a full
    /// reconciliation would write. 200 services are enough to reach the code paths of a large
    /// cluster.
    #[test]
    fn deltas_leave_the_maps_as_a_full_round_would() {
        let name = format!("change-{}", std::process::id());
        let rows = rows(&name, 200, 1);
        let _ = fs::remove_dir_all(directory(&name));
        let [all, ..] = rows.unwrap();
        assert!(all.figures.iter().all(|figure| figure.rounds.len() == 2));
    }
}

//! Measures what an idle worker sends, in a cluster that grows from one size to the next.
//!
//! The link's own counter is read, because netfilter never sees what the BPF programs send.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::Topology;
use serde_json::json;

use super::{
    Part, Scale, Table,
    hollow::ProbeCounts,
    sheet::Sheet,
    testbed::{Setup, Testbed, WORKER, spec},
};

pub(super) const TABLE: Table = Table {
    stem: "scale-traffic",
    heading: "# What an idle worker sends\n\nEthernet bytes at the link of a real worker, its \
        answers included. Three managers and two workers are real, and the other nodes are hollow. \
        Each node has one idle task of a published service, on an encrypted network. Metered: \
        only this worker has `--metered`.\n",
    parts: &[Part::Traffic, Part::Metered],
    measure,
};

/// The rates are shown this often, so that a cluster that has not settled is seen.
const PROGRESS: Duration = Duration::from_secs(5);

fn measure(options: &Scale, sheet: &mut Sheet) {
    let mut setups = Vec::new();
    if options.has(Part::Traffic) {
        setups.extend(options.builds());
    }
    if options.has(Part::Metered) {
        setups.push(Setup::Metered);
    }

    let started = setups.into_iter().map(|setup| sheet.check(setup.name(), up(options, setup)));
    let mut testbeds: Vec<_> = started.flatten().collect();
    for &nodes in &options.nodes {
        // Keys are paced, so one lab agrees on them while the next one grows.
        for step in [Testbed::grow, Testbed::wait_for_peers] {
            testbeds.retain(|testbed| {
                let what = format!("{}, {nodes} nodes", testbed.setup.name());
                sheet.check(&what, step(testbed, nodes)).is_some()
            });
        }
        if testbeds.is_empty() {
            return;
        }

        let sampled = sample(options, &testbeds, nodes, sheet);
        sheet.check(&format!("{nodes} nodes"), sampled);
    }
}

fn up<'a>(options: &Scale, setup: Setup<'a>) -> Result<Testbed<'a>> {
    let testbed = Testbed::up(setup, Topology::FIVE, options.timeout)?;
    testbed.create_app()?;

    let mut service = spec("idle", 0, "app");
    service["Mode"] = json!({ "Global": {} });
    service["EndpointSpec"] = json!({ "Ports": [{ "TargetPort": 80 }] });
    testbed.post("/services/create", &service)?;
    Ok(testbed)
}

/// Samples all labs at once.
fn sample(options: &Scale, testbeds: &[Testbed<'_>], nodes: u16, sheet: &mut Sheet) -> Result<()> {
    watch("settling", testbeds, options.settle)?;
    let before = read_all(testbeds)?;
    let after = watch("sampling", testbeds, options.secs)?;

    let measure = format!("among {nodes} nodes");
    for ((testbed, before), after) in testbeds.iter().zip(before).zip(after) {
        let setup = testbed.setup;
        let what = format!("{}, {nodes} nodes", setup.name());
        if sheet.check(&what, verify(testbed, nodes, &before, &after)).is_some() {
            let most = if setup == Setup::Metered { 0.5 } else { 4.0 };
            let rate = after.rate_since(&before);
            sheet.add((&measure, "kB/s", Some(most)), setup, setup.name(), vec![rate]);
        }
    }
    Ok(())
}

/// A cluster that has lost nodes, or that ignores the hollow nodes' probes, would seem too quiet.
fn verify(testbed: &Testbed<'_>, nodes: u16, before: &Reading, after: &Reading) -> Result<()> {
    let ready = testbed.ready_nodes()?;
    ensure!(ready == usize::from(nodes), "only {ready} nodes are ready");
    let running = testbed.running_tasks()?;
    ensure!(running == ready, "{running} tasks run on {ready} nodes");

    let sent = after.probes.sent - before.probes.sent;
    let answered = after.probes.answered - before.probes.answered;
    let counts = format!("{answered} of the hollow nodes' {sent} probes were answered");
    eprintln!("{}: {counts}", testbed.setup.name());
    ensure!(answered >= sent * 95 / 100, "only {counts}");
    Ok(())
}

/// Shows the rates for this long, and returns the last readings.
fn watch(what: &str, testbeds: &[Testbed<'_>], time: Duration) -> Result<Vec<Reading>> {
    let began = Instant::now();
    let mut last = read_all(testbeds)?;
    while let Some(left) = time.checked_sub(began.elapsed()) {
        thread::sleep(left.min(PROGRESS));

        let mut rates = Vec::new();
        for (testbed, last) in testbeds.iter().zip(&mut last) {
            let now = Reading::take(testbed)?;
            rates.push(format!("{} {:.2}", testbed.setup.name(), now.rate_since(last)));
            *last = now;
        }
        eprintln!("{what}, kB/s: {}", rates.join(", "));
    }
    Ok(last)
}

fn read_all(testbeds: &[Testbed<'_>]) -> Result<Vec<Reading>> {
    testbeds.iter().map(Reading::take).collect()
}

struct Reading {
    at: Instant,
    bytes: u64,
    probes: ProbeCounts,
}

impl Reading {
    fn take(testbed: &Testbed<'_>) -> Result<Self> {
        let read = || Ok(fs::read_to_string("/proc/thread-self/net/dev")?);
        let links = testbed.lab.inside(WORKER, read)?;
        let bytes = sent_bytes(&links).with_context(|| format!("{WORKER} has no link eth0"))?;
        Ok(Self { at: Instant::now(), bytes, probes: testbed.fleet.tally.probes() })
    }

    /// The mean rate in kB/s.
    fn rate_since(&self, earlier: &Self) -> f64 {
        (self.bytes - earlier.bytes) as f64 / (self.at - earlier.at).as_secs_f64() / 1000.0
    }
}

/// In `/proc/net/dev`, eight counters of what a link has received precede the bytes that it sent.
fn sent_bytes(links: &str) -> Option<u64> {
    let counters = links.lines().find_map(|line| line.trim_start().strip_prefix("eth0:"))?;
    counters.split_whitespace().nth(8)?.parse().ok()
}

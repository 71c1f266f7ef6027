//! `mesh-bench dns`: compares mesh's resolver with dedicated DNS servers on lookups among ten
//! thousand service names.
//!
//! dnsperf runs on one CPU and the server's single worker on another, in the same namespace.
//! dnsperf queries each server's port directly, so the figures exclude the port rewriting that a
//! task's queries go through.

use std::{fmt::Write as _, fs, io::BufRead as _, path::Path};

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::{
    dns_servers::{MESH, Server, Testbed, name},
    selection,
    shell::sh,
    table::{self, Figure, Row, Verdict},
};

const CLIENT_CPU: usize = 0;
const SERVER_CPU: usize = 1;
/// The reference server: mesh's performance goals are stated relative to its results. Every
/// server's latency is measured at half of this server's maximum query rate.
const UNBOUND: &str = "unbound";
const NSD: &str = "nsd";

/// Options of the benchmark.
#[derive(Debug, Args)]
pub(crate) struct Dns {
    /// How many times to measure each server. Every second round runs the servers in reverse order.
    #[arg(long, default_value_t = 7)]
    rounds: usize,
    /// Seconds per measurement.
    #[arg(long, default_value_t = 3.0, value_parser = selection::seconds)]
    secs: f64,
    /// The number of names to serve.
    #[arg(long, default_value_t = 10_000)]
    names: usize,
    /// The directory for the result files (Markdown and JSON).
    #[arg(long, default_value = "bench/results")]
    out: std::path::PathBuf,
}

/// The results of one dnsperf run.
struct Run {
    per_second: f64,
    completed: u64,
    lost: u64,
    /// The number of answers with an error code instead of an address.
    wrong: u64,
}

pub(crate) fn run(options: &Dns) -> Result<()> {
    ensure!((2..=30_000).contains(&options.names), "--names must be 2 to 30000");
    ensure!(options.rounds > 0, "--rounds must be at least 1");
    let testbed = Testbed::make()?;
    let questions = testbed.path("questions");
    fs::write(&questions, shuffled_questions(options.names))?;
    let servers = Server::start_all(&testbed, options.names, SERVER_CPU)?;

    let mut load = Measured::of(&servers);
    let mut per_cpu = Measured::of(&servers);
    in_turns(&servers, options.rounds, |at, round| {
        let server = &servers[at];
        eprintln!("queries per second · {} · round {}", server.name, round + 1);
        let before = server.cpu_time()?;
        let run = dnsperf(&testbed, server, &questions, options.secs, None)?;
        let used = server.cpu_time()?.saturating_sub(before);

        per_cpu.add(at, run.completed as f64 / used.as_secs_f64() / 1e3, &run);
        load.add(at, run.per_second / 1e3, &run);
        Ok(())
    })?;
    let mut load = load.row("A of a service's name", "k queries/s", &servers);
    load.verdicts.extend(Verdict::of(&load.figures, MESH, UNBOUND, 1.1));
    load.verdicts.extend(Verdict::of(&load.figures, MESH, NSD, 0.95));
    let mut per_cpu = per_cpu.row("queries per CPU second", "k", &servers);
    per_cpu.verdicts.extend(Verdict::of(&per_cpu.figures, MESH, UNBOUND, 1.3));

    // Measure all servers' latency at the same query rate, half of unbound's maximum. Otherwise a
    // faster server would be timed under a heavier load.
    let unbound = servers.iter().position(|server| server.name == UNBOUND);
    let half = unbound.map_or(0.0, |at| load.figures[at].median * 1e3 / 2.0) as u64;
    let mut rows = vec![load, per_cpu];
    let (mut median, mut late) = (Measured::of(&servers), Measured::of(&servers));
    in_turns(&servers, options.rounds, |at, round| {
        let server = &servers[at];
        eprintln!("time to the answer at {half}/s · {} · round {}", server.name, round + 1);
        let times = testbed.path("times");
        let run = dnsperf(&testbed, server, &questions, options.secs, Some((half, &times)))?;
        let [p50, p99] = percentiles(&times)?;
        median.add(at, p50, &run);
        late.add(at, p99, &run);
        Ok(())
    })?;
    rows.push(median.row("median time at half of unbound's load", "µs", &servers));
    let mut late = late.row("p99 at half of unbound's load", "µs", &servers);
    late.verdicts.extend(Verdict::of(&late.figures, MESH, UNBOUND, -1.0));
    rows.push(late);

    let mut memory = Measured::of(&servers);
    for (at, server) in servers.iter().enumerate() {
        memory.rounds[at].0.push(server.resident_mib()?);
    }
    let mut memory = memory.row("resident memory afterwards", "MiB", &servers);
    memory.verdicts.extend(Verdict::below(&memory.figures, MESH, 22.0, "MiB"));
    rows.push(memory);

    // On a node, the resolver shares the pages of its program with the daemon.
    let mut own = Measured::of(&servers);
    for (at, server) in servers.iter().enumerate() {
        own.rounds[at].0.push(server.anonymous_mib()?);
    }
    rows.push(own.row("the same without mapped files", "MiB", &servers));

    let heading = format!(
        "# Names, side by side\n\nMedians (least–greatest) of {} interleaved rounds of {} s in one \
         run, order reversed every other round. {} names; dnsperf with 8 sockets and 200 queries \
         under way on one CPU, each server with one worker on the other. mesh has a service with a \
         virtual address and a task for each name, the others an A record.\n",
        options.rounds, options.secs, options.names
    );
    let details = &[format!("samples of {} s", options.secs), format!("{} names", options.names)];
    let report =
        table::Report { stem: "dns", heading: &heading, details, failures: "lost / wrong" };
    report.write(Some(&options.out), rows)
}

/// Calls `measure` for every server in every round, reversing the order in every other round.
fn in_turns(
    servers: &[Server],
    rounds: usize,
    mut measure: impl FnMut(usize, usize) -> Result<()>,
) -> Result<()> {
    for round in 0..rounds {
        let mut order: Vec<usize> = (0..servers.len()).collect();
        if round % 2 == 1 {
            order.reverse();
        }
        for at in order {
            measure(at, round).with_context(|| format!("measuring {}", servers[at].name))?;
        }
    }
    Ok(())
}

/// The results of one measurement. Each server has one tuple: its value in each round, its number
/// of lost queries, and its number of wrong answers.
struct Measured {
    rounds: Vec<(Vec<f64>, u64, u64)>,
}

impl Measured {
    fn of(servers: &[Server]) -> Self {
        Self { rounds: vec![(Vec::new(), 0, 0); servers.len()] }
    }

    fn add(&mut self, at: usize, figure: f64, run: &Run) {
        let (rounds, lost, wrong) = &mut self.rounds[at];
        rounds.push(figure);
        *lost += run.lost;
        *wrong += run.wrong;
    }

    fn row(self, measure: &str, unit: &str, servers: &[Server]) -> Row {
        let figures = servers
            .iter()
            .zip(self.rounds)
            .map(|(server, (rounds, lost, wrong))| Figure::new(server.name, rounds, lost, wrong))
            .collect();
        Row { measure: measure.into(), unit: unit.into(), figures, verdicts: Vec::new() }
    }
}

/// Returns about eight queries per name, in a pseudo-random order that defeats caches.
fn shuffled_questions(names: usize) -> String {
    let mut text = String::new();
    let mut number = 1_u64;
    for _ in 0..names * 8 {
        // A linear congruential generator with Knuth's multiplier. Its upper bits are the most
        // random.
        number = number.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let (name, _) = name((number >> 33) as usize % names);
        let _ = writeln!(text, "{name}.app A");
    }
    text
}

/// Runs dnsperf once against a server. To measure latency, pass `timed`: a fixed query rate, and a
/// file in which dnsperf logs each answer.
fn dnsperf(
    testbed: &Testbed,
    server: &Server,
    questions: &Path,
    secs: f64,
    timed: Option<(u64, &Path)>,
) -> Result<Run> {
    let (rate, to) = match timed {
        Some((rate, to)) => (format!(" -v -Q {rate}"), to.to_owned()),
        None => (String::new(), testbed.path("summary")),
    };
    // A shell redirects dnsperf's output to a file. Reading it in this process would take CPU time
    // from dnsperf or the server.
    let script = testbed.path("dnsperf.sh");
    let line = format!(
        "exec taskset -c {CLIENT_CPU} dnsperf -s {} -p {} -d {} -l {secs} -c 8 -q 200{rate} >{} 2>&1\n",
        server.address,
        server.port,
        questions.display(),
        to.display()
    );
    fs::write(&script, line)?;
    sh(&format!("nsenter --net={} sh {}", testbed.netns.0.display(), script.display()))?;
    let summary = summary_of(&to)?;
    let number = |key: &str| {
        let line = summary.iter().find_map(|line| line.trim().strip_prefix(key));
        let word = line.and_then(|line| line.split_whitespace().next());
        word.and_then(|word| word.parse::<f64>().ok())
    };
    let per_second = number("Queries per second:").context("dnsperf printed no rate")?;
    let lost = number("Queries lost:").unwrap_or(0.0) as u64;
    let completed = number("Queries completed:").unwrap_or(0.0) as u64;
    let codes = summary.iter().find_map(|line| line.trim().strip_prefix("Response codes:"));
    let good = codes.and_then(|codes| codes.trim().strip_prefix("NOERROR"));
    let good = good.and_then(|good| good.split_whitespace().next()?.parse().ok()).unwrap_or(0);
    Ok(Run { per_second, completed, lost, wrong: completed.saturating_sub(good) })
}

/// Reads dnsperf's final summary, without the lines about single answers.
fn summary_of(path: &Path) -> Result<Vec<String>> {
    let file = std::io::BufReader::new(fs::File::open(path)?);
    let lines = file.lines().map_while(Result::ok).filter(|line| !line.starts_with('>'));
    Ok(lines.collect())
}

/// Returns the median and the 99th percentile of the latencies in dnsperf's output, in µs.
fn percentiles(path: &Path) -> Result<[f64; 2]> {
    let file = std::io::BufReader::new(fs::File::open(path)?);
    let mut times: Vec<f64> = file
        .lines()
        .map_while(Result::ok)
        .filter(|line| line.starts_with("> NOERROR"))
        .filter_map(|line| line.split_whitespace().last()?.parse::<f64>().ok())
        .map(|seconds| seconds * 1e6)
        .collect();
    ensure!(times.len() > 100, "dnsperf timed {} answers only", times.len());
    times.sort_by(f64::total_cmp);
    Ok([50, 99].map(|percent| times[times.len() * percent / 100]))
}

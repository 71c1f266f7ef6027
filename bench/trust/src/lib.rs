//! `mesh-bench trust`: measures how failures and changes affect users, under a load of 300 new
//! connections a second. Each event is repeated many times and compared with its target.

mod background;
mod changes;
mod crashes;
mod failures;
mod figure;
mod testbed;

use std::{fs, path::PathBuf, time::Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use mesh_lab::{Lab, LabName, Topology, UpOptions, down};
use serde_json::json;

use figure::{Figure, Table};
use testbed::{REPLICAS, Testbed};

/// Options of the benchmark.
#[derive(Debug, Args)]
pub struct Options {
    /// How many times each event happens.
    #[arg(long, default_value_t = 10)]
    pub rounds: usize,
    /// Only events whose name contains one of these, separated by commas. `floating` selects the
    /// comparison with keepalived.
    #[arg(long)]
    pub only: Option<String>,
    /// Measure an earlier release or another build instead, whose meshd and meshctl are in DIR. Its
    /// lab and its result files have other names, so it can run beside this build.
    #[arg(long, value_name = "DIR")]
    pub against: Option<PathBuf>,
    /// The directory for the result files (Markdown and JSON).
    #[arg(long, default_value = "bench/results")]
    pub out: PathBuf,
}

/// The values of `--only` that have result files of their own, each with the end of their names.
const PARTS: [(&str, &str); 2] = [("stopped,30 s", "-daemons"), ("in use,idle node", "-crashes")];

/// A scenario that is run and measured, such as a killed leader or a rolling update.
struct Event {
    name: &'static str,
    /// Whether to run this event only in the benchmark's last repetition, because its result does
    /// not vary.
    once: bool,
    run: fn(&Testbed) -> Result<Vec<Figure>>,
}

const fn event(name: &'static str, run: fn(&Testbed) -> Result<Vec<Figure>>) -> Event {
    Event { name, once: false, run }
}

/// All events, in the order in which they run. Some need a task on every node, and others move
/// tasks. With this order, the tasks must seldom be spread out again.
const EVENTS: &[Event] = &[
    event("leader killed", failures::leader_killed),
    event("leader cut off", failures::leader_cut_off),
    event("meshd killed and restarted", failures::daemon_killed),
    event("resolver killed", failures::resolver_killed),
    event("kernel state harmed", background::kernel_state_damaged),
    event("worker's link cut for 3 s", failures::link_cut),
    event("path cut in one direction for 3 s", failures::path_cut_one_way),
    event("worker crashed", failures::worker_crashed),
    event("roll-out", changes::roll_out),
    event("scaled 5 → 8 → 2 → 5", changes::scale),
    event("node drained", changes::drain),
    event("meshd stopped and started", failures::daemon_restarted),
    event("node in use crashed", crashes::in_use),
    Event { name: "idle, 30 s", once: true, run: background::idle },
    event("idle node crashed", crashes::idle),
];

/// Runs the event `name` once in a running lab. It prints the result as JSON, and progress on
/// standard error. Only counts decide whether the result is correct, since times depend on the
/// machine.
///
/// # Errors
/// When there is no such event or lab.
pub fn one(name: &str, lab: &LabName) -> Result<()> {
    let names: Vec<_> = EVENTS.iter().map(|event| event.name).collect();
    let event = EVENTS.iter().find(|event| event.name == name);
    let Some(event) = event else { bail!("the events are: {}", names.join(", ")) };
    let (summary, is_correct) = match (event.run)(&Testbed::of(Lab::open(lab)?)) {
        Ok(figures) => {
            let figures: Vec<_> = figures.into_iter().map(Figure::without_speed_target).collect();
            let summary: Vec<_> = figures.iter().map(Figure::to_string).collect();
            (summary.join(", "), figures.iter().all(Figure::met))
        }
        Err(e) => (format!("{e:#}"), false),
    };
    println!("{}", json!({ "said": summary, "correct": is_correct }));
    Ok(())
}

/// A guard that removes its lab when dropped.
struct Guard(LabName);

impl Drop for Guard {
    fn drop(&mut self) {
        if let Err(e) = down(&self.0) {
            eprintln!("cannot remove the lab {}: {e:#}", self.0);
        }
    }
}

/// Runs the benchmark and writes its results, in which `machine` describes this machine.
///
/// # Errors
/// When the lab does not come up, or the results cannot be written.
pub fn run(options: &Options, machine: &str) -> Result<()> {
    let only = options.only.as_deref().unwrap_or_default();
    for part in only.split(',') {
        ensure!(EVENTS.iter().any(|event| event.name.contains(part)), "no event has {part:?}");
    }
    let wanted = |event: &&Event| only.split(',').any(|part| event.name.contains(part));
    let events: Vec<_> = EVENTS.iter().filter(wanted).collect();

    let (lab, stem, meshctl) = match &options.against {
        Some(dir) => ("baselinetrust", "trust-baseline", std::path::absolute(dir)?.join("meshctl")),
        None => ("trust", "trust", std::env::current_exe()?.with_file_name("meshctl")),
    };
    let part = PARTS.iter().find(|(events, _)| *events == only);
    let stem = format!("{stem}{}", part.map_or("", |(_, suffix)| suffix));

    let name: LabName = lab.parse()?;
    down(&name)?;
    let _guard = Guard(name.clone());
    let up = UpOptions {
        registry: false,
        topology: Topology::FIVE,
        cluster: true,
        meshctl,
        meshd_args: Vec::new(),
    };
    let lab_began = Instant::now();
    let testbed = Testbed::of(Lab::up(&name, up, &|step| eprintln!("{step}"))?);
    let mut table = Table::default();
    table.add("lab up", &[Figure::time("five nodes Ready", lab_began.elapsed()).at_most(10.0)]);

    testbed.populate()?;
    let (begin, before) = (Instant::now(), load_average());
    let mut broken = Vec::new();
    for round in 1..=options.rounds {
        let last = round == options.rounds;
        for event in events.iter().filter(|event| last || !event.once) {
            eprintln!("== round {round} of {} · {}", options.rounds, event.name);
            match (event.run)(&testbed) {
                Ok(figures) => {
                    figures.iter().for_each(|figure| eprintln!("   {figure}"));
                    table.add(event.name, &figures);
                }
                // Continue, since the other figures are still useful. The report lists this error.
                Err(e) => {
                    let summary = format!("round {round}, {}: {e:#}", event.name);
                    eprintln!("   ✗ {summary}");
                    broken.push(summary);
                }
            }
        }
    }
    let minutes = begin.elapsed().as_secs_f64() / 60.0;
    let conditions = format!(
        "{machine}; load average {before} before the first round, {} after the last",
        load_average(),
    );
    let text = render(options.rounds, minutes, &conditions, &table, &broken);
    print!("{text}");
    fs::create_dir_all(&options.out).context("make the directory of results")?;
    fs::write(options.out.join(format!("{stem}.md")), text).context("write the table")?;
    let record = json!({
        "conditions": conditions,
        "rounds": options.rounds,
        "rows": table,
        "broken": broken,
    });
    let record = serde_json::to_string_pretty(&record)? + "\n";
    fs::write(options.out.join(format!("{stem}.json")), record).context("write the results")
}

/// Returns the one-minute load average, since other work on the machine affects the figures.
fn load_average() -> String {
    let text = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').next().unwrap_or_default().to_owned()
}

fn render(
    rounds: usize,
    minutes: f64,
    conditions: &str,
    table: &Table,
    broken: &[String],
) -> String {
    let missed = match table.missed() {
        0 => "All targets are met.".to_owned(),
        missed => format!("{missed} targets are missed."),
    };
    let mut text = format!(
        "# What is felt when something fails\n\n\
         Medians and worsts of {rounds} rounds, {minutes:.0} minutes in one run ({conditions}), \
         in a lab of three managers and two workers. Load: 300 new connections a second from \
         the client outside, through all nodes in turn (past a node that is taken away whole), \
         to a service of {REPLICAS} tasks, one on each node; 100 pings and 100 look-ups a second \
         from a task. *No request goes there*: the last one that failed, or whose first packet \
         was lost, began so long after. {missed}\n\n{}",
        table.markdown()
    );
    for e in broken {
        text.push_str(&format!("\n✗ {e}\n"));
    }
    text
}

//! `mesh-bench encrypted`: compares mesh's encrypted networks, at default settings, with other
//! encrypted tunnels.
//!
//! [`measures`] lists the measurements and their targets. [`carrier`] sets up the labs and tunnels,
//! and [`load`] runs the clients and servers. This file runs and repeats the measurements.

mod carrier;
mod hosts;
mod load;
mod measures;
mod nftables;
mod postgres;
mod tunnels;

use std::{collections::BTreeMap, fs, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::{Args, value_parser};

use crate::{
    failed::Failed,
    selection::{self, Selection},
    shell::retry,
    subject::Subject,
    table::{Figure, Report, Row},
};
use carrier::Carrier;
use load::{Session, Size};
use measures::{MEASURES, Measure, Name};
pub(crate) use measures::{RESPONSES_STEM, TRAFFIC_STEM, response_costs};

/// How long the warm-up sample is retried after a lab or tunnel has been set up.
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(20);

/// Options of the benchmark.
#[derive(Debug, Args)]
pub(crate) struct Encrypted {
    /// The number of rounds. Every other round runs the compared setups in reverse order.
    #[arg(long, default_value_t = 7, value_parser = value_parser!(u16).range(1..=1000))]
    rounds: u16,
    /// Seconds per sample. wrk and pgbench round them up, and `download` is always 1 GB.
    #[arg(long, default_value_t = 1.0, value_parser = selection::seconds)]
    secs: f64,
    #[command(flatten)]
    selection: Selection<Name>,
}

/// Removes everything that a run creates.
pub(crate) fn clean() {
    carrier::remove_all();
    let _ = fs::remove_dir_all(load::DIRECTORY);
}

pub(crate) fn run(options: &Encrypted) -> Result<()> {
    let selection = &options.selection;
    let kernels = selection.paths(&[Subject::Kernel, Subject::KernelWireguard]);
    let absent = Vec::from_iter(kernels.into_iter().filter(|it| !carrier::is_in_kernel(*it)));
    let present = |all: Vec<_>| Vec::from_iter(all.into_iter().filter(|it| !absent.contains(it)));
    let plan: Vec<_> = MEASURES
        .iter()
        .filter(|measure| selection.has(&measure.name))
        .map(|measure| (measure, present(selection.paths(measure.subjects))))
        .filter(|(_, subjects)| !subjects.is_empty())
        .collect();
    ensure!(!plan.is_empty(), "{}", selection::NOTHING);
    let mut tables: BTreeMap<&str, Vec<Row>> = BTreeMap::new();
    let mut failed = Failed::default();
    // A lab or tunnel that could not be set up is stored as `None`, and is not tried again.
    let mut up: BTreeMap<(Subject, u32), Option<Carrier>> = BTreeMap::new();
    for (index, (measure, subjects)) in plan.iter().enumerate() {
        // Even an idle lab uses some CPU, so each lab is removed after the last measurement that
        // needs it.
        up.retain(|(subject, mtu), _| {
            plan[index..].iter().any(|(later, its)| later.mtu == *mtu && its.contains(subject))
        });
        for &subject in subjects {
            up.entry((subject, measure.mtu)).or_insert_with(|| {
                eprintln!("setting up {}, underlay MTU {} …", subject.name(), measure.mtu);
                let carrier = Carrier::up(subject, measure.mtu, selection.baseline());
                failed.check("anything", subject, carrier)
            });
        }
        let carriers =
            subjects.iter().filter_map(|&it| Some((it, up.get(&(it, measure.mtu))?.as_ref()?)));
        let rows = interleaved(measure, carriers, options, &mut failed);
        tables.entry(measure.name.stem()).or_default().extend(rows);
    }
    let mut details = vec![format!("samples of {} s", options.secs), tunnels::versions()];
    let mut heading = heading(options, &failed);
    for name in absent.iter().map(|subject| subject.name()) {
        details.push(format!("*{name}* not measured"));
        heading += &format!("\nNot measured, because this kernel lacks it: {name}.\n");
    }

    for (stem, rows) in tables {
        let names = MEASURES.iter().map(|measure| measure.name);
        let in_table: Vec<_> = names.filter(|name| name.stem() == stem).collect();
        let report =
            Report { stem, heading: &heading, details: &details, failures: "stalled / errors" };
        report.write(selection.out_of(&in_table, options.rounds), rows)?;
    }
    failed.result()
}

/// The samples collected so far for one measurement on one setup.
struct Series<'a> {
    subject: Subject,
    session: Session<'a>,
    /// The measured values: one list for each entry of `Measure::figures`, with one value per
    /// sample.
    rounds: Vec<Vec<f64>>,
    stalled: u64,
    errors: u64,
}

impl Series<'_> {
    fn sample(&mut self, measure: &Measure, size: Size) -> Result<()> {
        let out = self.session.sample(size)?;
        for (metric, rounds) in measure.figures.iter().zip(&mut self.rounds) {
            let value = out[metric.key].as_f64().with_context(|| format!("no {}", metric.key))?;
            rounds.push(value * metric.scale);
        }
        self.stalled += out["stalled"].as_u64().unwrap_or(0);
        self.errors += out["errors"].as_u64().unwrap_or(0);
        Ok(())
    }
}

/// Takes all samples of a measurement and returns its table rows. A setup that fails is left out.
fn interleaved<'a>(
    measure: &Measure,
    carriers: impl Iterator<Item = (Subject, &'a Carrier)>,
    options: &Encrypted,
    failed: &mut Failed,
) -> Vec<Row> {
    let what = measure.figures[0].measure;
    let mut all = Vec::new();
    for (subject, carrier) in carriers {
        // Warm up, so that no round pays for a server's start, neighbour resolution or new keys.
        let session = Session::start(measure.load, carrier, subject).and_then(|session| {
            // Relayed nodes are behind their homes' routers, and have no port on the switch.
            if subject != Subject::Relay {
                carrier.set_segmenting(measure.name == Name::Segmented)?;
            }
            retry(WARM_UP_TIMEOUT, || session.sample(Size::WARM_UP))?;
            Ok(session)
        });
        let rounds = vec![Vec::new(); measure.figures.len()];
        let session = failed.check(what, subject, session);
        all.extend(session.map(|session| Series {
            subject,
            session,
            rounds,
            stalled: 0,
            errors: 0,
        }));
    }
    for round in 1..=options.rounds {
        eprintln!("{what} · round {round}/{}", options.rounds);
        all.retain_mut(|series| {
            let sampled = series.sample(measure, Size::of(options.secs));
            failed.check(what, series.subject, sampled).is_some()
        });
        all.reverse();
    }
    all.sort_by_key(|series| series.subject);
    let rows = measure.figures.iter().enumerate().map(|(index, metric)| {
        let figure = |it: &Series<'_>| {
            Figure::new(it.subject.name(), it.rounds[index].clone(), it.stalled, it.errors)
        };
        metric.row(all.iter().map(figure).collect())
    });
    rows.collect()
}

/// Returns the text above the table.
fn heading(options: &Encrypted, failed: &Failed) -> String {
    let failed = failed.paragraphs();
    format!(
        "# Encrypted overlay, side by side\n\nMedians (least–greatest) of {} interleaved rounds of \
         {} s in one run, order reversed every other round. The client runs on one CPU, the server \
         on the other, and the tunnels wherever the kernel puts them. *mesh* has its default \
         settings, and *process path* has `encrypt_in_bpf = false`. The peers are {}.\n{failed}",
        options.rounds,
        options.secs,
        tunnels::versions()
    )
}

//! `mesh-bench scale`: measures the cost of many tasks, of many services, and of many nodes.

mod hollow;
mod large;
mod sheet;
mod tasks;
mod testbed;
mod traffic;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use self::{sheet::Sheet, testbed::Setup};
use crate::selection::{RESULTS, programs};

/// Options of the benchmark.
#[derive(Debug, Args)]
pub(crate) struct Scale {
    /// Measure clusters of these sizes instead, such as `5,100,1000`. All but five nodes are
    /// hollow.
    #[arg(long, value_delimiter = ',', value_name = "SIZES")]
    #[arg(value_parser = clap::value_parser!(u16).range(i64::from(testbed::REAL_NODES)..=4096))]
    nodes: Vec<u16>,
    /// Run only these measurements.
    #[arg(long, value_enum, value_delimiter = ',', value_name = "MEASURE,...")]
    only: Vec<Part>,
    /// Also measure an earlier release or another build, whose meshd and meshctl are in DIR.
    #[arg(long, value_name = "DIR", value_parser = programs)]
    baseline: Option<PathBuf>,
    /// For how many seconds a cluster is left alone before it counts as idle.
    #[arg(long, default_value = "35", value_parser = seconds)]
    settle: Duration,
    /// For how many seconds an idle cluster is sampled.
    #[arg(long, default_value = "30", value_parser = seconds)]
    secs: Duration,
    /// After how many seconds a wait fails.
    #[arg(long, default_value = "300", value_parser = seconds)]
    timeout: Duration,
    /// The directory for the result files (Markdown and JSON). Without --out, a table that has all
    /// its measurements is saved to bench/results, and any other is only printed.
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Starting 600 tasks, and an idle node with 200.
    Tasks,
    /// Creating 2,000 services.
    Services,
    /// With --nodes: what an idle worker sends.
    Traffic,
    /// With --nodes: the same on a metered link.
    Metered,
    /// With --nodes: 30 tasks for each node, one change, and the elections meanwhile.
    Deploy,
    /// With --nodes: that, and then the CPU time and memory of the idle daemons.
    Idle,
    /// With --nodes: that, and then the leader's death.
    Failover,
}

/// One file of results.
struct Table {
    stem: &'static str,
    heading: &'static str,
    parts: &'static [Part],
    measure: fn(&Scale, &mut Sheet),
}

impl Scale {
    fn has(&self, part: Part) -> bool {
        self.only.is_empty() || self.only.contains(&part)
    }

    /// This build, and the baseline if there is one.
    fn builds(&self) -> impl Iterator<Item = Setup<'_>> {
        std::iter::once(Setup::Mesh).chain(self.baseline.as_deref().map(Setup::Baseline))
    }
}

fn seconds(text: &str) -> Result<Duration> {
    let seconds: u16 = text.parse()?;
    ensure!(seconds > 0, "use at least one second");
    Ok(Duration::from_secs(seconds.into()))
}

/// Removes the benchmark's labs.
pub(crate) fn clean() {
    testbed::remove_labs();
}

pub(crate) fn run(options: &Scale) -> Result<()> {
    let tables: &[Table] =
        if options.nodes.is_empty() { &[tasks::TABLE] } else { &[traffic::TABLE, large::TABLE] };
    ensure!(
        options.only.iter().all(|part| tables.iter().any(|table| table.parts.contains(part))),
        "`tasks` and `services` run without --nodes, and all other measurements need it"
    );
    ensure!(options.nodes.is_sorted_by(|a, b| a < b), "list the sizes from the smallest up");

    // A hollow node has about ten sockets.
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most)?;

    let mut has_failed = false;
    for table in tables {
        let selected = table.parts.iter().filter(|part| options.has(**part)).count();
        if selected == 0 {
            continue;
        }

        let mut sheet = Sheet::default();
        (table.measure)(options, &mut sheet);
        has_failed |= sheet.has_failures();

        let is_whole = selected == table.parts.len() && !sheet.has_failures();
        let out = options.out.as_deref().or(is_whole.then_some(Path::new(RESULTS)));
        let idle = format!(
            "idle for {} s, then sampled for {} s",
            options.settle.as_secs(),
            options.secs.as_secs()
        );
        sheet.write(table, idle, out)?;
    }
    ensure!(!has_failed, "some measurements failed: the text above each table lists them");
    Ok(())
}

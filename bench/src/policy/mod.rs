//! Measures the cost of network policy, for `--only policy` of the benchmarks `overlay` and `lb`.
//!
//! The same two tasks run without rules, with one rule, and with many. Their services' policy
//! labels change between samples, so all three cases share one lab and its noise.

mod rules;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mesh_types::net::Protocol;

use self::rules::{Pair, Rules};
use crate::{
    cluster::{Cluster, Setup, Via},
    shell::retry,
    table::{Figure, Row, Verdict},
    work::CONN_PORT,
};

/// The names of the result files.
pub(crate) const OVERLAY_STEM: &str = "overlay-policy";
pub(crate) const LB_STEM: &str = "lb-policy";

/// The performance targets. `(a, b, ratio)` means that the rate with rule set `a` must be at least
/// `ratio` times the rate with rule set `b`.
const TARGETS: [(Rules, Rules, f64); 2] =
    [(Rules::One, Rules::Open, 0.95), (Rules::Many, Rules::One, 0.97)];
const CHANGE_TARGET_MS: f64 = 1000.0;
/// The maximum number of rounds in which a rule change is timed. Each round is slow, because it
/// waits for the nodes to delete the replaced rules.
const CHANGE_ROUNDS: usize = 7;
/// How long to wait for the first traffic to get through, or for new policy rules to take effect.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A workload, and how it reaches the server. A UDP workload measures packets per second, and a TCP
/// workload measures new connections per second.
struct Measure {
    name: &'static str,
    protocol: Protocol,
    via: Via,
}

const PACKETS: Measure =
    Measure { name: "UDP, 64 bytes", protocol: Protocol::Udp, via: Via::Address };
const DIRECT: Measure =
    Measure { name: "new connections, task to task", protocol: Protocol::Tcp, via: Via::Address };
const VIP: Measure = Measure { name: "new connections to a VIP", via: Via::Vip, ..DIRECT };
const PUBLISHED: Measure =
    Measure { name: "new connections to a published port", via: Via::PublishedPort, ..DIRECT };

/// The number and the length of the samples.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sampling {
    pub(crate) rounds: usize,
    pub(crate) secs: f64,
}

impl Sampling {
    /// Measures the traffic between two tasks, and how long a rule change takes to be enforced.
    pub(crate) fn overlay(self, lab: &str, setup: Setup<'_>) -> Result<Vec<Row>> {
        let cluster = Cluster::up(lab, setup)?;
        Ok(vec![
            self.row(&cluster, &PACKETS)?,
            self.row(&cluster, &DIRECT)?,
            self.change(&cluster)?,
        ])
    }

    /// Measures new connections to a VIP and to a published port.
    pub(crate) fn balanced(self, lab: &str, setup: Setup<'_>) -> Result<Vec<Row>> {
        let cluster = Cluster::up(lab, Setup { more_ports: &rules::PROBED, ..setup })?;
        let kind = if setup.clear { "clear" } else { "encrypted" };
        let row = |measure: &Measure| {
            Ok(Row { measure: format!("{}, {kind}", measure.name), ..self.row(&cluster, measure)? })
        };
        [VIP, PUBLISHED].iter().map(row).collect()
    }

    fn row(self, cluster: &Cluster, measure: &Measure) -> Result<Row> {
        let mut pair = Pair::new(cluster, measure)?;
        let (work, figure, unit) = match measure.protocol {
            Protocol::Udp => ("udp".to_owned(), "received_pps", "kpps received"),
            _ => (format!("conn --port {}", pair.called_port(CONN_PORT)), "per_s", "k/s"),
        };
        let path = pair.path.clone();
        let sample = |secs: f64| {
            let _server = path.server.serve(1, &format!("--bind {}", path.wildcard()))?;
            let out = path.client.work(0, &format!("{work} --to {} --secs {secs}", path.to))?;
            let rate = out[figure].as_f64().unwrap_or(0.0);
            ensure!(rate > 0.0, "nothing reached the server: {out}");
            Ok((rate / 1e3, out))
        };
        // Warm up, so that no round pays for neighbour resolution or key setup.
        retry(TIMEOUT, || sample(0.2))?;
        let mut all = Rules::ALL.map(|rules| (rules, Vec::new(), 0, 0));
        for round in 0..self.rounds {
            eprintln!("policy · {} · round {}/{}", measure.name, round + 1, self.rounds);
            let mut order = all.each_mut();
            if round % 2 == 1 {
                order.reverse();
            }
            for (rules, rates, stalled, errors) in order {
                let sampled = pair.switch(*rules).and_then(|()| sample(self.secs));
                let (rate, out) =
                    sampled.with_context(|| format!("{} with {}", measure.name, rules.name()))?;
                rates.push(rate);
                *stalled += out["stalled"].as_u64().unwrap_or(0);
                *errors += out["errors"].as_u64().unwrap_or(0);
            }
        }
        pair.switch(Rules::Open)?;
        let figures = Vec::from(all.map(|(rules, rates, stalled, errors)| {
            Figure::new(rules.name(), rates, stalled, errors)
        }));
        let verdicts = TARGETS
            .iter()
            .filter_map(|(path, of, least)| Verdict::of(&figures, path.name(), of.name(), *least))
            .collect();
        Ok(Row { measure: measure.name.into(), unit: unit.into(), figures, verdicts })
    }

    fn change(self, cluster: &Cluster) -> Result<Row> {
        eprintln!("policy · timing changes …");
        let mut pair = Pair::new(cluster, &DIRECT)?;
        let mut all = [Rules::One, Rules::Many].map(|rules| (rules, Vec::new()));
        for _ in 0..self.rounds.min(CHANGE_ROUNDS) {
            for (rules, times) in &mut all {
                times.push(pair.time_to_close(*rules)?.as_secs_f64() * 1e3);
            }
        }
        let figures = Vec::from(all.map(|(rules, times)| Figure::new(rules.name(), times, 0, 0)));
        let verdict = |it: &Figure| Verdict::below(&figures, &it.path, CHANGE_TARGET_MS, "ms");
        let verdicts = figures.iter().filter_map(verdict).collect();
        let measure = "from a new label to the first denial".into();
        Ok(Row { measure, unit: "ms".into(), figures, verdicts })
    }

    /// Returns the text above the table.
    pub(crate) fn heading(self) -> String {
        let Self { rounds, secs } = self;
        format!(
            "# Network policy\n\nMedians (least–greatest) of {rounds} interleaved rounds of {secs} \
             s on the same two tasks, order reversed every other round. The client's \
             `mesh.allow-to` and the server's `mesh.allow-from` each have that many rules. A \
             published port's client is outside, and has none. Before each sample, probes prove \
             that each end enforces these rules.\n"
        )
    }
}

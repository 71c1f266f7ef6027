//! The daemon's metrics, in the OpenMetrics text format that Prometheus reads.
//!
//! Each metric is a static in [`list`], with its help text. Events are counted where they happen.
//! State, such as the leader or the number of tasks, is read at each scrape, in
//! `meshd::node::scrape`. No label holds a name that users choose, so the number of series does not
//! grow with the workload. The exception is `mesh_flow_*`, which a setting turns on and bounds.

pub mod list;
mod process;

use std::{
    collections::BTreeMap,
    fmt::{self, Write as _},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, text},
    metrics::MetricType,
    registry::Registry,
};

pub use list::ALL;
pub use process::update as update_process_metrics;

/// The `Content-Type` of [`text`](text()).
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The maximum number of series per metric; further label sets are ignored. Per-peer metrics have
/// up to two series for each node.
const SERIES_MAX: usize = 4096;
/// Upper bounds of the histograms' buckets, in seconds.
const BOUNDS: [f64; 13] =
    [0.0001, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0];

/// The type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A value that never decreases while the daemon runs.
    Counter,
    /// A current value.
    Gauge,
    /// A distribution of durations, in seconds.
    Histogram,
}

/// One metric, with all its series.
#[derive(Debug)]
pub struct Metric {
    name: &'static str,
    kind: Kind,
    labels: &'static [&'static str],
    help: &'static str,
    series: Mutex<BTreeMap<Vec<String>, Value>>,
}

#[derive(Debug, Clone, Default)]
struct Value {
    /// The value of a counter or gauge, or the sum of a histogram.
    number: f64,
    /// A histogram's count in each bucket, not cumulative. The last bucket has no upper bound.
    buckets: Vec<u64>,
}

impl Metric {
    const fn new(
        name: &'static str,
        kind: Kind,
        labels: &'static [&'static str],
        help: &'static str,
    ) -> Self {
        Self { name, kind, labels, help, series: Mutex::new(BTreeMap::new()) }
    }

    /// The metric's name.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// The names of the metric's labels.
    #[must_use]
    pub fn labels(&self) -> &'static [&'static str] {
        self.labels
    }

    /// Increments a counter.
    pub fn count(&self, labels: &[&str]) {
        self.change(labels, |value| value.number += 1.0);
    }

    /// Sets a gauge. Also sets a counter whose total the caller already has, instead of
    /// incrementing it.
    #[expect(clippy::cast_precision_loss, reason = "counts above 2^53 need not be exact")]
    pub fn set(&self, labels: &[&str], number: u64) {
        self.set_float(labels, number as f64);
    }

    /// Like [`Self::set`], for a value that is not an integer.
    pub fn set_float(&self, labels: &[&str], number: f64) {
        self.change(labels, |value| value.number = number);
    }

    /// Records a duration in a histogram.
    pub fn observe(&self, labels: &[&str], duration: Duration) {
        let seconds = duration.as_secs_f64();
        self.change(labels, |value| {
            value.number += seconds;
            value.buckets.resize(BOUNDS.len() + 1, 0);
            let bucket = BOUNDS.iter().position(|bound| seconds <= *bound).unwrap_or(BOUNDS.len());
            value.buckets[bucket] += 1;
        });
    }

    /// Records the time elapsed since `start` in a histogram.
    pub fn observe_since(&self, labels: &[&str], start: Instant) {
        self.observe(labels, start.elapsed());
    }

    /// Removes all series. Use this for metrics that are rebuilt at each scrape.
    pub fn clear(&self) {
        self.series.lock().clear();
    }

    fn change(&self, labels: &[&str], change: impl FnOnce(&mut Value)) {
        debug_assert_eq!(labels.len(), self.labels.len(), "{}", self.name);
        let key: Vec<String> = labels.iter().map(|&label| label.to_owned()).collect();
        let mut series = self.series.lock();
        if series.len() < SERIES_MAX || series.contains_key(&key) {
            change(series.entry(key).or_default());
        }
    }

    fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let (name, kind) = match self.kind {
            // The encoder appends the suffix `_total` itself.
            Kind::Counter => {
                (self.name.strip_suffix("_total").unwrap_or(self.name), MetricType::Counter)
            }
            Kind::Gauge => (self.name, MetricType::Gauge),
            Kind::Histogram => (self.name, MetricType::Histogram),
        };
        let mut family = encoder.encode_descriptor(name, self.help, None, kind)?;
        let series = self.series.lock();
        if series.is_empty() && self.labels.is_empty() && self.kind != Kind::Gauge {
            return self.encode_value(&mut family, &Value::default());
        }
        for (labels, value) in &*series {
            if labels.is_empty() {
                self.encode_value(&mut family, value)?;
                continue;
            }
            let labels: Vec<(&str, &str)> =
                self.labels.iter().copied().zip(labels.iter().map(String::as_str)).collect();
            self.encode_value(&mut family.encode_family(&labels)?, value)?;
        }
        Ok(())
    }

    fn encode_value(&self, encoder: &mut MetricEncoder<'_>, value: &Value) -> fmt::Result {
        match self.kind {
            Kind::Counter => encoder.encode_counter::<NoLabelSet, _, f64>(&value.number, None),
            Kind::Gauge => encoder.encode_gauge(&value.number),
            Kind::Histogram => {
                let bounds = BOUNDS.iter().copied().chain([f64::INFINITY]);
                let counts = value.buckets.iter().copied().chain(std::iter::repeat(0));
                let buckets: Vec<(f64, u64)> = bounds.zip(counts).collect();
                let count = value.buckets.iter().sum();
                encoder.encode_histogram::<NoLabelSet>(value.number, count, &buckets, None)
            }
        }
    }
}

/// All metrics, for the encoder.
#[derive(Debug)]
struct AllMetrics;

impl Collector for AllMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        ALL.iter().try_for_each(|metric| metric.encode(&mut encoder))
    }
}

/// Encodes the current values of all metrics.
#[must_use]
pub fn text() -> String {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(AllMetrics));
    let mut text = String::new();
    // Writing to a string does not fail.
    let _ = text::encode(&mut text, &registry);
    text
}

/// Formats the list of all metrics as a Markdown page.
#[must_use]
pub fn table() -> String {
    let mut table = format!(
        "# Metrics\n\n{}\n{}\n\n{}\n{}\n\n| name | kind | labels | description |\n\
         |---|---|---|---|\n",
        "`/metrics` serves these on `--metrics-addr` and on the API socket. A node omits metrics",
        "that do not apply to it, such as raft on a worker. `meshd metrics` generates this page.",
        "Names that begin with `engine_` or `swarm_` are Docker's, and mean the same here. The",
        "Grafana dashboard is [grafana/mesh.json](grafana/mesh.json).",
    );
    for Metric { name, kind, labels, help, .. } in ALL {
        let kind = format!("{kind:?}").to_lowercase();
        let labels = labels.iter().map(|label| format!("`{label}`")).collect::<Vec<_>>();
        let _ = writeln!(table, "| `{name}` | {kind} | {} | {help} |", labels.join(", "));
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    static COUNTER: Metric = Metric::new("a_total", Kind::Counter, &["why"], "A");
    static HISTOGRAM: Metric = Metric::new("b_seconds", Kind::Histogram, &[], "B");

    fn encoded(metric: &'static Metric) -> String {
        #[derive(Debug)]
        struct One(&'static Metric);
        impl Collector for One {
            fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
                self.0.encode(&mut encoder)
            }
        }
        let mut registry = Registry::default();
        registry.register_collector(Box::new(One(metric)));
        let mut text = String::new();
        text::encode(&mut text, &registry).unwrap();
        text
    }

    #[test]
    fn counters_are_encoded_and_their_series_are_bounded() {
        COUNTER.count(&["x"]);
        COUNTER.count(&["x"]);
        COUNTER.count(&["a \"quoted\" word"]);
        let text = encoded(&COUNTER);
        assert!(text.starts_with("# HELP a A\n# TYPE a counter\n"), "{text}");
        assert!(text.contains("a_total{why=\"x\"} 2.0\n"), "{text}");
        assert!(text.contains("a_total{why=\"a \\\"quoted\\\" word\"} 1.0\n"), "{text}");
        for series in 0..2 * SERIES_MAX {
            COUNTER.count(&[&series.to_string()]);
        }
        assert_eq!(encoded(&COUNTER).lines().count(), SERIES_MAX + 3, "bounded");
    }

    #[test]
    fn histogram_buckets_are_cumulative() {
        let text = encoded(&HISTOGRAM);
        assert!(text.contains("b_seconds_count 0\n"), "an empty histogram is exported: {text}");
        HISTOGRAM.observe(&[], Duration::from_millis(2));
        HISTOGRAM.observe(&[], Duration::from_secs(60));
        let text = encoded(&HISTOGRAM);
        for line in [
            "b_seconds_count 2\n",
            "b_seconds_bucket{le=\"0.001\"} 0\n",
            "b_seconds_bucket{le=\"0.0025\"} 1\n",
            "b_seconds_bucket{le=\"5.0\"} 1\n",
            "b_seconds_bucket{le=\"+Inf\"} 2\n",
        ] {
            assert!(text.contains(line), "{line} {text}");
        }
    }

    #[test]
    fn names_are_valid_unique_and_match_their_kind() {
        let mut names = std::collections::BTreeSet::new();
        for metric in ALL {
            let is_identifier = |text: &str| {
                text.starts_with(|c: char| c.is_ascii_lowercase())
                    && text
                        .chars()
                        .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_')
            };
            assert!(
                is_identifier(metric.name)
                    && metric.labels.iter().all(|label| is_identifier(label))
            );
            assert!(names.insert(metric.name), "{} is listed twice", metric.name);
            assert_eq!(
                metric.kind == Kind::Counter,
                // Only counters may end in `_total`, except for gauges that keep Swarm's names.
                metric.name.ends_with("_total") && !metric.name.starts_with("swarm_"),
                "{}",
                metric.name
            );
            assert!(!metric.help.is_empty() && !metric.help.ends_with('.'), "{}", metric.name);
        }
    }

    #[test]
    fn the_list_is_committed() {
        let committed = include_str!("../../../../dist/metrics.md");
        assert_eq!(committed, table(), "regenerate it: meshd metrics > dist/metrics.md");
    }

    /// Splits a PromQL expression into words that could be names of metrics or labels.
    fn identifiers(expression: &str) -> impl Iterator<Item = &str> {
        expression.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_'))
    }

    #[test]
    fn the_dashboard_uses_only_existing_metrics() {
        let text = include_str!("../../../../dist/grafana/mesh.json");
        let dashboard: serde_json::Value = serde_json::from_str(text).unwrap();
        let find = |word: &str| {
            let strip = |end: &&str| word.strip_suffix(end);
            let base_name = ["_bucket", "_sum", "_count"].iter().find_map(strip);
            let is_match = |metric: &&&Metric| match metric.kind {
                Kind::Histogram => Some(metric.name) == base_name,
                Kind::Counter | Kind::Gauge => metric.name == word,
            };
            ALL.iter().find(is_match).copied()
        };
        let mut rows = Vec::new();
        for panel in dashboard["panels"].as_array().unwrap() {
            let title = panel["title"].as_str().unwrap();
            if panel["type"] == "row" {
                rows.push(title);
                continue;
            }
            for target in panel["targets"].as_array().unwrap() {
                let expression = target["expr"].as_str().unwrap();
                let names = identifiers(expression).filter(|word| {
                    ["mesh_", "swarm_", "engine_", "process_"].iter().any(|p| word.starts_with(p))
                });
                let found: Vec<&Metric> = names
                    .map(|word| find(word).unwrap_or_else(|| panic!("{title}: no {word}")))
                    .collect();
                assert!(!found.is_empty(), "{title} uses no mesh metric");
                let grouped = expression.split_once("by (").and_then(|(_, by)| by.split_once(')'));
                for label in
                    identifiers(grouped.map_or("", |(labels, _)| labels)).filter(|w| !w.is_empty())
                {
                    let has_label = |metric: &&Metric| metric.labels.contains(&label);
                    assert!(
                        ["le", "instance"].contains(&label) || found.iter().any(has_label),
                        "{title}: no label {label}"
                    );
                }
            }
        }
        assert!(rows.len() >= 7, "{rows:?}");
    }
}

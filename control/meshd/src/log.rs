//! The daemon's log: text or JSON lines, rate-limited for each call site.
//!
//! Every line uses the same field names: `node`, `task`, `service`, `network` and `cluster` are
//! ids, `number` is a node's or a voter's number, `address` is a peer's address, and `error` and
//! `reason` give the cause. `tests/tests/repository/tidy.rs` holds the list.

mod queue;

use std::{
    collections::HashMap,
    io::{self, IsTerminal as _},
    sync::{Arc, LazyLock, OnceLock},
    time::{Duration, Instant},
};

use clap::ValueEnum;
use mesh_control::rate_limit::{Allowance, Rate};
use mesh_server::AUDIT;
use parking_lot::{Mutex, MutexGuard};
use tracing::{Event, Level, Metadata, Subscriber, callsite};
use tracing_subscriber::{
    EnvFilter,
    fmt::writer::BoxMakeWriter,
    layer::{Context, Layer, SubscriberExt as _},
    util::SubscriberInitExt as _,
};

use self::queue::Queue;

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// The rate limit for each call site.
const LINE_RATE: Rate = Rate { burst: 50, every: Duration::from_millis(200) };
/// How often suppressed lines are reported.
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// Log filter aliases for the parts of the daemon that are separate crates, as `(alias, real log
/// target)`. For example, a filter may say `meshd::agent` for `mesh_agent`.
const PARTS: [(&str, &str); 4] = [
    ("meshd::agent", "mesh_agent"),
    ("meshd::api", "mesh_server"),
    ("meshd::rpc", "mesh_rpc"),
    ("meshd::node::network", "mesh_driver"),
];

/// The groups of the node's modules. A filter may leave the group out, as those written for 0.3 do:
/// `meshd::node::session` covers `meshd::node::membership::session`.
const GROUPS: [&str; 6] = ["base", "network", "manager", "workloads", "diagnosis", "membership"];

static QUEUE: OnceLock<Arc<Queue>> = OnceLock::new();

/// Starts logging to standard error. `filter` was validated with the other options.
pub fn start(filter: &str, format: LogFormat) {
    let writer = match Queue::start(io::stderr()) {
        Ok(queue) => BoxMakeWriter::new(Arc::clone(QUEUE.get_or_init(|| queue))),
        Err(_) => BoxMakeWriter::new(io::stderr),
    };

    let lines = tracing_subscriber::fmt::layer().with_writer(writer);
    let lines = match format {
        LogFormat::Text => lines.with_ansi(io::stderr().is_terminal()).boxed(),
        LogFormat::Json => lines.json().flatten_event(true).with_current_span(false).boxed(),
    };
    tracing_subscriber::registry().with(build_filter(filter)).with(lines).with(RateLimit).init();
}

/// Gives the last lines a moment to be written, before the process ends.
pub fn flush() {
    if let Some(queue) = QUEUE.get() {
        queue.drain(Duration::from_secs(1));
    }
}

/// Builds the log filter from the operator's setting. The audit log is always enabled.
fn build_filter(filter: &str) -> EnvFilter {
    let all = format!("{},{AUDIT}=info", with_parts(filter));
    EnvFilter::try_new(all).unwrap_or_else(|_| EnvFilter::new("info"))
}

/// Makes log filter directives for `meshd` also apply to the crates in [`PARTS`] and the modules in
/// [`GROUPS`]. A directive that names such a crate or group directly takes precedence.
fn with_parts(filter: &str) -> String {
    let mut directives = Vec::new();
    for directive in filter.split(',').map(str::trim) {
        let (module, level) = directive.split_at(directive.find('=').unwrap_or(directive.len()));
        if let Some(inner) = module.strip_prefix("meshd::node::") {
            let in_group = |group| (module.len(), format!("meshd::node::{group}::{inner}{level}"));
            directives.extend(GROUPS.map(in_group));
            directives.push((module.len(), format!("mesh_driver::{inner}{level}")));
        }
        for (part, target) in PARTS {
            let submodule = module.strip_prefix(part);
            if submodule.is_some() || (module.starts_with("meshd") && part.starts_with(module)) {
                directives
                    .push((module.len(), format!("{target}{}{level}", submodule.unwrap_or(""))));
            }
        }
    }
    // The last directive for a target wins, so the most specific one goes last.
    directives.sort_by_key(|(length, _)| *length);
    let all = directives.into_iter().map(|(_, directive)| directive).chain([filter.to_owned()]);
    all.collect::<Vec<_>>().join(",")
}

/// Periodically logs how many lines were suppressed. Runs until dropped.
pub async fn report_suppressed() {
    loop {
        mesh_driver::timer::sleep_aligned(REPORT_EVERY).await;
        // Release the lock first, because logging a line takes it too.
        let suppressed: Vec<_> =
            lock().values_mut().filter_map(CallSite::take_suppressed).collect();
        for (place, left_out) in suppressed {
            tracing::warn!(
                place,
                left_out,
                "a line was repeated too often: some repeats were suppressed"
            );
        }
    }
}

/// Rate-limits each log statement, so that one in a loop cannot fill the disk. `debug` and `trace`
/// lines and the audit log are never limited.
struct RateLimit;

impl<S: Subscriber> Layer<S> for RateLimit {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        if *metadata.level() > Level::INFO || metadata.target() == AUDIT {
            return true;
        }
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        let now = START.elapsed();
        lock().entry(metadata.callsite()).or_insert_with(|| CallSite::new(metadata)).admit(now)
    }
}

/// Locks the table of call sites that have logged. The table needs no size limit, because the
/// number of log statements is fixed.
fn lock() -> MutexGuard<'static, HashMap<callsite::Identifier, CallSite>> {
    static CALL_SITES: LazyLock<Mutex<HashMap<callsite::Identifier, CallSite>>> =
        LazyLock::new(Mutex::default);
    CALL_SITES.lock()
}

/// The rate limit state of one call site.
#[derive(Debug)]
struct CallSite {
    /// `file:line`.
    name: String,
    allowance: Allowance,
    left_out: u64,
}

impl CallSite {
    fn new(metadata: &Metadata<'_>) -> Self {
        let file = metadata.file().unwrap_or_else(|| metadata.target());
        let name = format!("{file}:{}", metadata.line().unwrap_or_default());
        Self { name, allowance: Allowance::default(), left_out: 0 }
    }

    /// Whether one more line may be written.
    fn admit(&mut self, now: Duration) -> bool {
        let admitted = self.allowance.take(LINE_RATE, now);
        self.left_out += u64::from(!admitted);
        admitted
    }

    /// Returns the call site's name and the number of lines suppressed since the last call, if any.
    fn take_suppressed(&mut self) -> Option<(String, u64)> {
        let left_out = std::mem::take(&mut self.left_out);
        (left_out > 0).then(|| (self.name.clone(), left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_for_meshd_also_covers_its_other_crates() {
        for (filter, expected) in [
            ("info,openraft=warn", "info,openraft=warn"),
            (
                "meshd=debug",
                "mesh_agent=debug,mesh_server=debug,mesh_rpc=debug,mesh_driver=debug,meshd=debug",
            ),
            ("meshd::rpc=debug", "mesh_rpc=debug,meshd::rpc=debug"),
            ("meshd::agent::core=trace", "mesh_agent::core=trace,meshd::agent::core=trace"),
            (
                "meshd::api=warn,meshd=debug",
                "mesh_agent=debug,mesh_server=debug,mesh_rpc=debug,mesh_driver=debug,\
                 mesh_server=warn,meshd::api=warn,meshd=debug",
            ),
        ] {
            assert_eq!(with_parts(filter), expected);
        }
        let moved = with_parts("meshd::node::session=debug");
        assert!(moved.contains("meshd::node::membership::session=debug,"), "{moved}");
    }

    #[test]
    fn the_data_plane_follows_the_filters_of_earlier_releases() {
        for (filter, expected) in [
            ("meshd=debug", 1),
            ("meshd::node=debug", 1),
            ("meshd::node::keys=debug", 1),
            ("meshd::node::network::keys=debug", 1),
            ("meshd::node::network::probe=debug", 0),
            ("meshd=debug,meshd::node::network=warn", 0),
        ] {
            let lines = logged(filter, || tracing::debug!(target: "mesh_driver::keys", "a detail"));
            assert_eq!(lines.len(), expected, "{filter}");
        }
    }

    #[test]
    fn a_call_site_is_rate_limited_and_that_is_reported() {
        let began = Duration::from_secs(60);
        let mut call_site =
            CallSite { name: "x:1".into(), allowance: Allowance::default(), left_out: 0 };
        assert_eq!((0..LINE_RATE.burst + 7).filter(|_| call_site.admit(began)).count(), 50);
        assert_eq!(call_site.take_suppressed(), Some(("x:1".to_owned(), 7)));
        assert_eq!(call_site.take_suppressed(), None);
        assert!(!call_site.admit(began + LINE_RATE.every / 2));
        assert!(call_site.admit(began + LINE_RATE.every));
    }

    /// Runs `write` with the log filter and the rate limit in place, and returns the lines that
    /// were logged.
    fn logged(filter: &str, write: impl FnOnce()) -> Vec<serde_json::Value> {
        #[derive(Clone, Default)]
        struct Sink(Arc<Mutex<Vec<u8>>>);
        impl io::Write for Sink {
            fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
                self.0.lock().extend(bytes);
                Ok(bytes.len())
            }
            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
        let sink = Sink::default();
        let writer = sink.clone();
        let lines = tracing_subscriber::fmt::layer().with_writer(move || writer.clone());
        let lines = lines.json().flatten_event(true);
        let all =
            tracing_subscriber::registry().with(build_filter(filter)).with(lines).with(RateLimit);
        tracing::subscriber::with_default(all, write);
        let text = String::from_utf8(sink.0.lock().clone()).unwrap();
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    #[test]
    fn the_audit_log_is_neither_filtered_nor_rate_limited() {
        for filter in ["warn", "off", "meshd=error", "warn,audit=off", "warn,"] {
            let lines = logged(filter, || {
                tracing::info!("something else");
                for number in 0..3 * LINE_RATE.burst {
                    tracing::info!(target: AUDIT, number, "gave a task a secret");
                }
            });
            assert_eq!(lines.len(), 150, "{filter}");
        }
    }

    #[test]
    fn lines_are_json_and_repeats_are_rate_limited() {
        let lines = logged("debug", || {
            for number in 0..3 * LINE_RATE.burst {
                tracing::info!(number, "round and round");
                tracing::debug!(number, "in detail");
            }
        });
        let count = |level| lines.iter().filter(|line| line["level"] == level).count();
        // The rate limit allows a burst of 50 lines, and refills over time. So a slow machine may
        // log a few more.
        assert!((50..100).contains(&count("INFO")), "{}", count("INFO"));
        assert_eq!(count("DEBUG"), 150);
        assert_eq!(
            (&lines[0]["message"], &lines[0]["number"]),
            (&"round and round".into(), &0.into())
        );
    }
}

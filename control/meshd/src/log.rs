//! The daemon's log: lines for people or for machines, and none of them without end.
//!
//! One word per thing, in every line: `node`, `task`, `service`, `network` and `cluster` are ids,
//! `number` is a node's (or a voter's), `address` where another one is, `error` and `reason` say
//! why. `tests/tests/repository/tidy.rs` holds the list.

use std::{
    collections::HashMap,
    io::{self, IsTerminal as _},
    sync::{LazyLock, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use clap::ValueEnum;
use mesh_control::limit::{Allowance, Rate};
use mesh_server::AUDIT;
use tracing::{Event, Level, Metadata, Subscriber, callsite};
use tracing_subscriber::{
    EnvFilter,
    layer::{Context, Layer, SubscriberExt as _},
    util::SubscriberInitExt as _,
};

/// How lines look.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// For people.
    Text,
    /// One JSON object a line.
    Json,
}

/// Lines that one place in the program may write.
const LINES: Rate = Rate { burst: 50, every: Duration::from_millis(200) };
/// How often it is told what was left out.
const TELL_EVERY: Duration = Duration::from_secs(10);

/// The daemon's parts that are crates of their own: as modules of it, and as they log.
const PARTS: [(&str, &str); 3] =
    [("meshd::agent", "mesh_agent"), ("meshd::api", "mesh_server"), ("meshd::rpc", "mesh_rpc")];

/// Begins to log to standard error. `filter` was checked with the other options.
pub fn start(filter: &str, format: LogFormat) {
    let lines = tracing_subscriber::fmt::layer().with_writer(io::stderr);
    let lines = match format {
        LogFormat::Text => lines.with_ansi(io::stderr().is_terminal()).boxed(),
        LogFormat::Json => lines.json().flatten_event(true).with_current_span(false).boxed(),
    };
    tracing_subscriber::registry().with(wanted(filter)).with(lines).with(Limit).init();
}

/// What the operator asks for, and the audit log in any case.
fn wanted(filter: &str) -> EnvFilter {
    let all = format!("{},{AUDIT}=info", with_parts(filter));
    EnvFilter::try_new(all).unwrap_or_else(|_| EnvFilter::new("info"))
}

/// What a filter says of `meshd` goes for its [`PARTS`] too, unless it names them.
fn with_parts(filter: &str) -> String {
    let mut of_parts = Vec::new();
    for directive in filter.split(',').map(str::trim) {
        let (module, level) = directive.split_at(directive.find('=').unwrap_or(directive.len()));
        for (part, logs_as) in PARTS {
            let below = module.strip_prefix(part);
            if below.is_some() || (module.starts_with("meshd") && part.starts_with(module)) {
                of_parts.push((module.len(), format!("{logs_as}{}{level}", below.unwrap_or(""))));
            }
        }
    }
    // Of two that are equal the last one counts: the one that says more.
    of_parts.sort_by_key(|(length, _)| *length);
    let all = of_parts.into_iter().map(|(_, directive)| directive).chain([filter.to_owned()]);
    all.collect::<Vec<_>>().join(",")
}

/// Tells from time to time what was left out. Runs until dropped.
pub async fn tell_left_out() {
    let mut ticks = tokio::time::interval(TELL_EVERY);
    loop {
        ticks.tick().await;
        // Let go of before a line is written, which takes the lock itself.
        let told: Vec<_> = lock().values_mut().filter_map(Place::take_left_out).collect();
        for (place, left_out) in told {
            tracing::warn!(place, left_out, "a line was repeated too often: not all are here");
        }
    }
}

/// Keeps a place that something drives in circles from filling the disk. Who asks for `debug` gets
/// all of it, and the audit log has no gaps.
struct Limit;

impl<S: Subscriber> Layer<S> for Limit {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        if *metadata.level() > Level::INFO || metadata.target() == AUDIT {
            return true;
        }
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        let now = START.elapsed();
        lock().entry(metadata.callsite()).or_insert_with(|| Place::new(metadata)).admit(now)
    }
}

/// Places in the program that wrote something: bounded, since the program is.
fn lock() -> MutexGuard<'static, HashMap<callsite::Identifier, Place>> {
    static PLACES: LazyLock<Mutex<HashMap<callsite::Identifier, Place>>> =
        LazyLock::new(Mutex::default);
    PLACES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A place in the program that writes lines.
#[derive(Debug)]
struct Place {
    /// `file:line`.
    name: String,
    allowance: Allowance,
    left_out: u64,
}

impl Place {
    fn new(metadata: &Metadata<'_>) -> Self {
        let file = metadata.file().unwrap_or_else(|| metadata.target());
        let name = format!("{file}:{}", metadata.line().unwrap_or_default());
        Self { name, allowance: Allowance::default(), left_out: 0 }
    }

    /// Whether one more line may be written.
    fn admit(&mut self, now: Duration) -> bool {
        let admitted = self.allowance.take(LINES, now);
        self.left_out += u64::from(!admitted);
        admitted
    }

    /// What was left out since this was asked last, if anything was.
    fn take_left_out(&mut self) -> Option<(String, u64)> {
        let left_out = std::mem::take(&mut self.left_out);
        (left_out > 0).then(|| (self.name.clone(), left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_for_the_daemon_is_for_its_parts_too() {
        for (filter, with) in [
            ("info,openraft=warn", "info,openraft=warn"),
            ("meshd=debug", "mesh_agent=debug,mesh_server=debug,mesh_rpc=debug,meshd=debug"),
            ("meshd::rpc=debug", "mesh_rpc=debug,meshd::rpc=debug"),
            ("meshd::agent::core=trace", "mesh_agent::core=trace,meshd::agent::core=trace"),
            (
                "meshd::api=warn,meshd=debug",
                "mesh_agent=debug,mesh_server=debug,mesh_rpc=debug,mesh_server=warn,meshd::api=warn,meshd=debug",
            ),
        ] {
            assert_eq!(with_parts(filter), with);
        }
    }

    #[test]
    fn a_place_is_silenced_for_a_while_and_that_is_told() {
        let began = Duration::from_secs(60);
        let mut place = Place { name: "x:1".into(), allowance: Allowance::default(), left_out: 0 };
        assert_eq!((0..LINES.burst + 7).filter(|_| place.admit(began)).count(), 50);
        assert_eq!(place.take_left_out(), Some(("x:1".to_owned(), 7)));
        assert_eq!(place.take_left_out(), None);
        assert!(!place.admit(began + LINES.every / 2));
        assert!(place.admit(began + LINES.every));
    }

    /// What comes through the whole subscriber.
    fn logged(filter: &str, write: impl FnOnce()) -> Vec<serde_json::Value> {
        use std::sync::Arc;
        #[derive(Clone, Default)]
        struct Sink(Arc<Mutex<Vec<u8>>>);
        impl io::Write for Sink {
            fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
                self.0.lock().unwrap().extend(bytes);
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
        let all = tracing_subscriber::registry().with(wanted(filter)).with(lines).with(Limit);
        tracing::subscriber::with_default(all, write);
        let text = String::from_utf8(sink.0.lock().unwrap().clone()).unwrap();
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    #[test]
    fn the_audit_log_is_neither_filtered_nor_cut() {
        for filter in ["warn", "off", "meshd=error", "warn,audit=off", "warn,"] {
            let lines = logged(filter, || {
                tracing::info!("something else");
                for number in 0..3 * LINES.burst {
                    tracing::info!(target: AUDIT, number, "gave a task a secret");
                }
            });
            assert_eq!(lines.len(), 150, "{filter}");
        }
    }

    #[test]
    fn lines_are_json_and_loops_are_cut() {
        let lines = logged("debug", || {
            for number in 0..3 * LINES.burst {
                tracing::info!(number, "round and round");
                tracing::debug!(number, "in detail");
            }
        });
        let of = |level| lines.iter().filter(|line| line["level"] == level).count();
        // A slow machine may have let some more of them through.
        assert!((50..100).contains(&of("INFO")), "{}", of("INFO"));
        assert_eq!(of("DEBUG"), 150);
        assert_eq!(
            (&lines[0]["message"], &lines[0]["number"]),
            (&"round and round".into(), &0.into())
        );
    }
}

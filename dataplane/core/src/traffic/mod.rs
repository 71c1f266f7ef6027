//! The history of a node's connections, by client and server.
//!
//! The BPF programs keep only running totals. [`History`] turns periodic readings of them into
//! counts for any time window. [`Names`] retains the names of removed services. [`Pairs`] limits
//! the number of Prometheus time series. All times are nanoseconds of CLOCK_MONOTONIC.

mod history;
mod names;
mod pairs;
mod series;
#[cfg(test)]
mod tests;

pub use history::{History, RETENTION, SAMPLE_INTERVAL};
pub use names::Names;
pub use pairs::Pairs;

const SECOND: u64 = 1_000_000_000;

fn nanos(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

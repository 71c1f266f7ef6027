//! Recognises many concurrent TCP exchanges of ordinary size, such as a busy web server's.
//!
//! A real-time thread interrupts such a server after each response. At normal priority the thread
//! still starts at once on an idle CPU. Otherwise the server finishes its round first, and the
//! thread gets the responses as one batch.
//!
//! A task that only computes would keep the thread waiting for a whole time slice. So a thread that
//! stalls returns to real-time priority, and tries again ever more rarely.

use std::time::{Duration, Instant};

use crate::flow::{AFTER_OTHER, Flow};

/// With fewer flows in a period, the tasks have little else to do while a frame waits.
const FLOWS_MIN: u32 = 6;
/// Exchanges that are further apart on average would form no batches.
const GAP_MAX: Duration = Duration::from_micros(400);
/// More bytes for each exchange are bulk, which is faster with real-time priority.
const BYTES_MAX: usize = 24 << 10;
/// A longer time between two batches is a stall. It is about one time slice.
const STALL: Duration = Duration::from_millis(3);
/// How long a thread keeps real-time priority after its first stall, and after many.
const BACK_OFF_MIN: Duration = Duration::from_millis(5);
const BACK_OFF_MAX: Duration = Duration::from_secs(2);

/// One thread's state. The traffic of one period decides about the next.
#[derive(Debug)]
pub(crate) struct Exchanges {
    period: Period,
    last_batch: Instant,
    /// Whether this rule has given the current period normal priority.
    is_batching: bool,
    not_before: Instant,
    back_off: Duration,
}

#[derive(Debug, Default)]
struct Period {
    /// One bit for each flow hash.
    flows: u64,
    exchanges: u32,
    bytes: usize,
    has_other: bool,
    has_stall: bool,
}

impl Exchanges {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            period: Period::default(),
            last_batch: now,
            is_batching: false,
            not_before: now,
            back_off: BACK_OFF_MIN,
        }
    }

    /// Records a frame as it passes the TAP.
    pub(crate) fn record(&mut self, flow: Flow, len: usize) {
        match flow {
            Flow::Exchange { hash } => {
                self.period.flows |= 1 << (hash % 64);
                self.period.exchanges += 1;
                self.period.bytes += len;
            }
            Flow::Stream => self.period.bytes += len,
            Flow::Other => self.period.has_other = true,
        }
    }

    pub(crate) fn end_batch(&mut self, now: Instant) {
        self.period.has_stall |= now.duration_since(self.last_batch) > STALL;
        self.last_batch = now;
    }

    /// Ends a period of this length. Returns whether the next should have normal priority.
    pub(crate) fn end_period(&mut self, now: Instant, length: Duration) -> bool {
        let period = std::mem::take(&mut self.period);

        if self.is_batching && period.has_stall {
            self.not_before = now + self.back_off;
            self.back_off = BACK_OFF_MAX.min(self.back_off * 2);
        } else if self.is_batching {
            self.back_off = BACK_OFF_MIN.max(self.back_off * 3 / 4);
        }
        if period.has_other {
            self.not_before = self.not_before.max(now + AFTER_OTHER);
        }

        let are_many = period.flows.count_ones() >= FLOWS_MIN;
        let are_dense = length <= GAP_MAX * period.exchanges && !period.has_stall;
        let are_bulk = period.bytes > BYTES_MAX * period.exchanges as usize;
        self.is_batching = are_many && are_dense && !are_bulk && now >= self.not_before;
        self.is_batching
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD: Duration = Duration::from_millis(10);

    /// Runs one period of evenly spaced frames.
    fn run(exchanges: &mut Exchanges, flows: u32, frames: u32, len: usize) -> bool {
        for frame in 0..frames {
            exchanges.record(Flow::Exchange { hash: (frame % flows) as u16 }, len);
            exchanges.end_batch(exchanges.last_batch + PERIOD / frames);
        }
        exchanges.end_period(exchanges.last_batch, PERIOD)
    }

    #[test]
    fn only_many_dense_responses_are_batched() {
        let mut exchanges = Exchanges::new(Instant::now());
        for len in [1400, 16 << 10] {
            assert!(run(&mut exchanges, 16, 80, len));
        }

        assert!(!run(&mut exchanges, 1, 200, 4096), "one connection");
        assert!(!run(&mut exchanges, 16, 16, 4096), "sparse responses");
        assert!(!run(&mut exchanges, 16, 80, 60_000), "large responses");

        (0..500).for_each(|_| exchanges.record(Flow::Stream, 4096));
        assert!(!run(&mut exchanges, 16, 80, 4096), "beside streams of small frames");
    }

    #[test]
    fn a_datagram_prevents_batching_for_a_second() {
        let mut exchanges = Exchanges::new(Instant::now());
        exchanges.record(Flow::Other, 100);
        assert_eq!((0..200).position(|_| run(&mut exchanges, 16, 80, 4096)), Some(100));
    }

    #[test]
    fn a_thread_that_stalls_keeps_its_priority_until_the_cpus_are_free() {
        let mut exchanges = Exchanges::new(Instant::now());
        let mut stalls = 0;
        for _ in 0..2000 {
            if run(&mut exchanges, 16, 80, 4096) {
                exchanges.end_batch(exchanges.last_batch + 2 * STALL);
                stalls += 1;
            }
        }
        assert!(stalls < 20, "{stalls}");

        let batched = (0..1000).filter(|_| run(&mut exchanges, 16, 80, 4096)).count();
        assert!(batched >= 800, "{batched}");
    }
}

//! Decides when a receiving thread waits for the rest of an [unfinished](crate::unfinished) frame.
//!
//! A stream behind a slower link arrives packet by packet. Each packet then costs a write to the
//! TAP, a wake-up of the task and half an ACK. Collected in one frame, twenty share that cost.

use std::time::{Duration, Instant};

/// The traffic of one period decides about the next. So a shorter transfer never waits.
const PERIOD: Duration = Duration::from_millis(8);
/// A wait costs a timer, so it pays only with this many receive buffers a second.
const BUFFER_RATE_MIN: f64 = 10_000.0;
/// Buffers that are larger on average, beyond one jumbo frame, are batches already.
const BUFFER_BYTES_MAX: usize = 9 << 10;
/// A stream with more bytes a second fills its batches anyway.
const RATE_MAX: f64 = 250e6;
/// Waiting delays ACKs, which slows a stream with a small window. It ends if less than this share
/// of the rate remains.
const SHARE_MIN: f64 = 0.875;
/// After collecting for this many periods, one period measures the rate without it again. It is
/// also the longest back-off.
const PERIODS_MAX: u32 = 64;

/// One receiving thread's state.
pub(crate) struct Moderation {
    /// When the current period begins, which is in the future during a back-off.
    since: Instant,
    buffers: usize,
    bytes: usize,
    collecting: Option<Collecting>,
    /// For how many periods collecting is ruled out if it slows the stream again.
    back_off: u32,
}

#[derive(Clone, Copy)]
struct Collecting {
    /// The bytes a second in the last period without collecting.
    rate_before: f64,
    periods: u32,
}

impl Moderation {
    pub(crate) fn new(now: Instant) -> Self {
        Self { since: now, buffers: 0, bytes: 0, collecting: None, back_off: 0 }
    }

    /// Records a batch. Returns whether an unfinished frame in the next one should wait.
    pub(crate) fn update(&mut self, now: Instant, buffers: usize, bytes: usize) -> bool {
        if now > self.since {
            self.buffers += buffers;
            self.bytes += bytes;
        }
        if now >= self.since + PERIOD {
            self.end_period(now);
        }

        self.collecting.is_some()
    }

    fn end_period(&mut self, now: Instant) {
        let seconds = now.duration_since(self.since).as_secs_f64();
        let rate = self.bytes as f64 / seconds;
        let is_dense = self.buffers as f64 / seconds >= BUFFER_RATE_MIN;
        let is_batched = self.bytes > self.buffers * BUFFER_BYTES_MAX || rate > RATE_MAX;
        let is_paced = is_dense && !is_batched;

        match self.collecting {
            None => {
                let first = Collecting { rate_before: rate, periods: 1 };
                self.begin_period(now, is_paced.then_some(first));
            }
            Some(collecting) if rate < collecting.rate_before * SHARE_MIN => {
                self.begin_period(now + PERIOD * self.back_off, None);
                self.back_off = (2 * self.back_off + 1).min(PERIODS_MAX);
            }
            Some(collecting) => {
                let next = Collecting { periods: collecting.periods + 1, ..collecting };
                let continues = is_paced && next.periods <= PERIODS_MAX;
                self.begin_period(now, continues.then_some(next));
                self.back_off /= 2;
            }
        }
    }

    fn begin_period(&mut self, since: Instant, collecting: Option<Collecting>) {
        self.since = since;
        self.buffers = 0;
        self.bytes = 0;
        self.collecting = collecting;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    /// The distance between packets at about 450 Mbit/s.
    const GAP: Duration = Duration::from_micros(25);

    struct Thread {
        moderation: Moderation,
        now: Instant,
        collects: bool,
    }

    impl Thread {
        fn new() -> Self {
            let now = Instant::now();
            Self { moderation: Moderation::new(now), now, collects: false }
        }

        fn receive(&mut self, gap: Duration) -> bool {
            self.now += gap;
            self.collects = self.moderation.update(self.now, 1, 1400);
            self.collects
        }

        /// Receives a stream whose packets are `gaps` apart, without and with waits. Returns the
        /// share of the time with waits.
        fn stream(&mut self, time: Duration, gaps: [Duration; 2]) -> f64 {
            let end = self.now + time;
            let mut collected = Duration::ZERO;
            while self.now < end {
                let gap = gaps[usize::from(self.collects)];
                if self.receive(gap) {
                    collected += gap;
                }
            }
            collected.div_duration_f64(time)
        }
    }

    #[test]
    fn only_a_long_paced_stream_is_collected() {
        assert!(Thread::new().stream(SECOND, [GAP; 2]) > 0.95);

        for (time, gap) in [(PERIOD - GAP, GAP), (SECOND, 10 * GAP), (10 * PERIOD, GAP / 10)] {
            assert_eq!(Thread::new().stream(time, [gap; 2]), 0.0, "{time:?}, {gap:?}");
        }
    }

    #[test]
    fn silence_ends_the_collecting() {
        let mut thread = Thread::new();
        thread.stream(2 * PERIOD, [GAP; 2]);
        assert!(thread.collects);

        assert!(!thread.receive(SECOND));
        assert_eq!(thread.stream(PERIOD - GAP, [GAP; 2]), 0.0);
        assert!(thread.stream(SECOND, [GAP; 2]) > 0.95);
    }

    #[test]
    fn a_stream_that_waiting_slows_down_is_left_alone() {
        let mut thread = Thread::new();
        assert!(thread.stream(5 * SECOND, [GAP, GAP * 5 / 4]) < 0.03);

        // The same holds if the stream was slow for another reason when the waits began.
        let mut thread = Thread::new();
        thread.stream(SECOND, [2 * GAP; 2]);
        thread.stream(SECOND, [GAP, 2 * GAP]);
        assert!(thread.stream(SECOND, [GAP, 2 * GAP]) < 0.05);
    }
}

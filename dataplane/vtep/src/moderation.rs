//! Decides when a receiving thread pauses to collect a batch, as a NIC moderates its interrupts.
//!
//! A stream behind a slower link arrives packet by packet. Each packet then costs a wake-up, a
//! write to the TAP, a wake-up of the task and half an ACK. After a pause a dozen share that cost.
//!
//! A thread pauses only while it has nothing but one-way TCP streams, and only within a sender's
//! write. Any other frame meets at most one pause, and then rules them out for a while.

use std::time::{Duration, Instant};

use mesh_ebpf_core::path::PAUSE_NS;

use crate::flow::Flow;

/// The length of a pause, which the senders' programs add to their holds.
pub(crate) const PAUSE: Duration = Duration::from_nanos(PAUSE_NS);
/// For this long after a frame of another flow, a thread does not pause.
const AFTER_OTHER: Duration = Duration::from_secs(1);

/// The traffic of one period decides about the next. So a shorter transfer meets no pause.
const PERIOD: Duration = Duration::from_millis(8);
/// A pause costs a timer, so it must collect this many receive buffers on average.
const BUFFERS_MIN: f64 = 3.5;
/// Buffers that are larger on average, beyond one jumbo frame, are batches already.
const BUFFER_BYTES_MAX: usize = 9 << 10;
/// A stream that brings more bytes within a pause fills its batches anyway.
const BYTES_MAX: f64 = 87_500.0;
/// Pauses lengthen the round trip, which slows a stream with a small window. They end if less than
/// this share of the rate remains.
const SHARE_MIN: f64 = 0.875;
/// After this many periods with pauses, one period measures the rate without them again. It is
/// also the longest back-off.
const PERIODS_MAX: u32 = 64;

/// One receiving thread's state.
pub(crate) struct Moderation {
    batch: Content,
    last_batch: Instant,
    /// When the current period begins, which is in the future during a back-off.
    since: Instant,
    buffers: usize,
    bytes: usize,
    pausing: Option<Pausing>,
    /// For how many periods pauses are ruled out if they slow the stream again.
    back_off: u32,
}

/// What the current batch has held so far.
#[derive(Default)]
struct Content {
    has_exchange: bool,
    has_other: bool,
    ends_unfinished: bool,
}

#[derive(Clone, Copy)]
struct Pausing {
    /// The bytes that arrived per [`PAUSE`] in the last period without pauses.
    rate_before: f64,
    periods: u32,
}

impl Moderation {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            batch: Content::default(),
            last_batch: now,
            since: now,
            buffers: 0,
            bytes: 0,
            pausing: None,
            back_off: 0,
        }
    }

    /// Records a frame of the current batch.
    pub(crate) fn record(&mut self, flow: Flow) {
        match flow {
            Flow::Stream { is_unfinished } => self.batch.ends_unfinished = is_unfinished,
            Flow::Exchange => self.batch.has_exchange = true,
            Flow::Other => self.batch.has_other = true,
        }
    }

    /// Ends a batch. Returns whether the thread should pause once its socket is empty.
    pub(crate) fn update(&mut self, now: Instant, buffers: usize, bytes: usize) -> bool {
        let batch = std::mem::take(&mut self.batch);
        let follows_silence = now >= self.last_batch + PERIOD;
        self.last_batch = now;

        // A stream itself begins as an exchange, which must not rule out its pauses for long.
        let is_beside_stream = !follows_silence && (self.pausing.is_some() || now < self.since);
        if batch.has_other || batch.has_exchange && is_beside_stream {
            self.begin_period(now + AFTER_OTHER, None);
        } else if batch.has_exchange {
            self.begin_period(self.since.max(now), None);
        }

        if now > self.since {
            self.buffers += buffers;
            self.bytes += bytes;
        }
        if now >= self.since + PERIOD {
            self.end_period(now);
        }

        self.pausing.is_some() && batch.ends_unfinished
    }

    fn end_period(&mut self, now: Instant) {
        let pauses = now.duration_since(self.since).div_duration_f64(PAUSE);
        let rate = self.bytes as f64 / pauses;
        let is_dense = self.buffers as f64 / pauses >= BUFFERS_MIN;
        let is_batched = self.bytes > self.buffers * BUFFER_BYTES_MAX || rate > BYTES_MAX;
        let is_paced = is_dense && !is_batched;

        match self.pausing {
            None => {
                let first = Pausing { rate_before: rate, periods: 1 };
                self.begin_period(now, is_paced.then_some(first));
            }
            Some(pausing) if rate < pausing.rate_before * SHARE_MIN => {
                self.begin_period(now + PERIOD * self.back_off, None);
                self.back_off = (2 * self.back_off + 1).min(PERIODS_MAX);
            }
            Some(pausing) => {
                let next = Pausing { periods: pausing.periods + 1, ..pausing };
                let continues = is_paced && next.periods <= PERIODS_MAX;
                self.begin_period(now, continues.then_some(next));
                self.back_off /= 2;
            }
        }
    }

    fn begin_period(&mut self, since: Instant, pausing: Option<Pausing>) {
        self.since = since;
        self.buffers = 0;
        self.bytes = 0;
        self.pausing = pausing;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESPONSE: Flow = Flow::Exchange;
    const STREAM: Flow = Flow::Stream { is_unfinished: true };
    const SECOND: Duration = Duration::from_secs(1);
    /// The distance between packets at about 450 Mbit/s.
    const GAP: Duration = Duration::from_micros(25);

    struct Thread {
        moderation: Moderation,
        now: Instant,
        pauses: bool,
    }

    impl Thread {
        fn new() -> Self {
            let now = Instant::now();
            Self { moderation: Moderation::new(now), now, pauses: false }
        }

        fn receive(&mut self, gap: Duration, flow: Flow) -> bool {
            self.now += gap;
            self.moderation.record(flow);
            self.pauses = self.moderation.update(self.now, 1, 1400);
            self.pauses
        }

        /// Receives a stream whose packets are `gaps` apart, without and with pauses. Returns the
        /// share of the time with pauses.
        fn stream(&mut self, time: Duration, gaps: [Duration; 2]) -> f64 {
            let end = self.now + time;
            let mut paused = Duration::ZERO;
            while self.now < end {
                let gap = gaps[usize::from(self.pauses)];
                if self.receive(gap, STREAM) {
                    paused += gap;
                }
            }
            paused.div_duration_f64(time)
        }
    }

    #[test]
    fn only_a_long_paced_stream_is_collected() {
        assert!(Thread::new().stream(SECOND, [GAP; 2]) > 0.95);

        for (time, gap) in [(PERIOD - GAP, GAP), (SECOND, PAUSE), (10 * PERIOD, GAP / 10)] {
            assert_eq!(Thread::new().stream(time, [gap; 2]), 0.0, "{time:?}, {gap:?}");
        }
    }

    #[test]
    fn responses_meet_no_pause_however_dense_they_are() {
        let mut thread = Thread::new();
        for packet in 0..10_000 {
            let flow = if packet % 48 == 0 { RESPONSE } else { STREAM };
            assert!(!thread.receive(GAP, flow));
        }
    }

    #[test]
    fn other_traffic_and_silence_end_the_pauses() {
        let cases = [
            (GAP, RESPONSE, SECOND),
            (GAP, Flow::Other, SECOND),
            (SECOND, STREAM, PERIOD),
            (SECOND, RESPONSE, PERIOD),
        ];
        for (gap, flow, time) in cases {
            let mut thread = Thread::new();
            thread.stream(2 * PERIOD, [GAP; 2]);
            assert!(thread.pauses);

            assert!(!thread.receive(gap, flow));
            assert_eq!(thread.stream(time - GAP, [GAP; 2]), 0.0);
            assert!(thread.stream(SECOND, [GAP; 2]) > 0.95);
        }
    }

    #[test]
    fn only_the_first_response_beside_a_stream_meets_a_pause() {
        let mut thread = Thread::new();
        thread.stream(2 * PERIOD, [GAP; 2]);
        assert!(!thread.receive(GAP, Flow::Stream { is_unfinished: false }));
        assert!(thread.receive(GAP, STREAM));

        for _ in 0..4 {
            assert!(!thread.receive(GAP, RESPONSE));
            assert_eq!(thread.stream(SECOND / 2, [GAP; 2]), 0.0);
        }
    }

    #[test]
    fn a_stream_that_pauses_slow_down_is_left_alone() {
        let mut thread = Thread::new();
        assert!(thread.stream(5 * SECOND, [GAP, GAP * 5 / 4]) < 0.03);

        // The same holds if the stream was slow for another reason when the pauses began.
        let mut thread = Thread::new();
        thread.stream(SECOND, [2 * GAP; 2]);
        thread.stream(SECOND, [GAP, 2 * GAP]);
        assert!(thread.stream(SECOND, [GAP, 2 * GAP]) < 0.05);
    }
}

//! Sizes the token bucket that holds a task to its [bandwidth](mesh_net_types::bandwidth).

use mesh_net_types::{bandwidth::Rate, net::Mtu};

/// A jumbo frame passes, so a raised MTU need not wait for a new bucket.
const BURST_MIN: u32 = 10 << 10;
const ETHERNET_HEADER: u32 = 14;
/// Room for the segments of the largest GSO frame, or the fragments of the largest datagram.
const QUEUE_FOR_A_FRAME: u32 = 96 << 10;
/// Queued packets are kernel memory, for which no cgroup is charged.
const QUEUE_MAX: u32 = 4 << 20;

/// The settings of a `tbf` queueing discipline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bucket {
    /// Bytes per second.
    pub rate: u32,
    /// The bytes that pass at once after a pause. The kernel segments a larger GSO frame.
    pub burst: u32,
    /// The bytes that may wait. Further packets are dropped.
    pub queue: u32,
}

impl Bucket {
    /// Bursts are multiples of this, because the kernel reports them only as a rounded time.
    pub const BURST_UNIT: u32 = 1024;

    /// A bucket with a burst of 20 ms, which makes up for late timers, and a queue of 100 ms, with
    /// which TCP reaches the rate over a long distance. Low rates need more of both.
    #[must_use]
    pub fn new(rate: Rate, mtu: Mtu) -> Self {
        let rate = rate.bytes();

        let largest_frame = BURST_MIN.max(mtu.get() + ETHERNET_HEADER);
        let burst = largest_frame.max(rate / 50).next_multiple_of(Self::BURST_UNIT);

        let queue_min = QUEUE_FOR_A_FRAME.min(rate).max(largest_frame);
        let queue = queue_min.max(rate / 10).min(QUEUE_MAX);

        Self { rate, burst, queue }
    }
}

//! The *distance* of a peer: the part of its round-trip time that is due to the network path rather
//! than to load. Each timeout for a peer is a base value for a LAN, plus a multiple of the
//! distance.
//!
//! The mean round-trip time is unsuitable, because a busy node answers late and would inflate its
//! peers' timeouts. Load only ever adds to a round trip, so the distance is based on the shortest
//! of the latest few round trips. One quick answer lowers the distance, and only a series of slow
//! ones raises it.

use std::{collections::BTreeMap, time::Duration};

use mesh_net_types::NodeNumber;

/// The distance of each measured peer: its round-trip time beyond what is normal on a LAN.
pub type Distances = BTreeMap<NodeNumber, Duration>;

/// A peer whose round trip takes at most this long counts as on the LAN, and has a distance of
/// zero.
const LAN: Duration = Duration::from_millis(10);
/// Distances are rounded up to multiples of this, so that jitter seldom changes them.
const STEP: Duration = Duration::from_millis(50);
/// The cap on a peer's distance. It bounds every timeout that grows with the distance.
pub const MAX: Duration = Duration::from_secs(1);
/// How many recent round-trip times are kept. The distance is based on the shortest.
const SAMPLES: usize = 4;

/// Estimates one peer's distance: its round-trip time beyond what is normal on a LAN.
#[derive(Debug, Clone, Copy, Default)]
pub struct Distance(Option<[Duration; SAMPLES]>);

impl Distance {
    /// Records a round trip.
    pub fn record(&mut self, round_trip: Duration) {
        let samples = self.0.get_or_insert([round_trip; SAMPLES]);
        samples.rotate_right(1);
        samples[0] = round_trip;
    }

    /// Whether any round trip was recorded.
    pub(crate) fn is_known(&self) -> bool {
        self.0.is_some()
    }

    /// Returns how much the fastest recent round trip exceeds `LAN`, rounded up to a multiple of
    /// `STEP` and capped at `MAX`. Returns `None` before the first round trip.
    #[must_use]
    pub fn get(&self) -> Option<Duration> {
        let beyond = self.0?.into_iter().min()?.saturating_sub(LAN).min(MAX);
        if beyond.is_zero() {
            return Some(beyond);
        }
        let steps = beyond.as_micros().div_ceil(STEP.as_micros());
        Some(STEP * u32::try_from(steps).ok()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(round_trips: &[u64]) -> Option<u128> {
        let mut distance = Distance::default();
        round_trips.iter().for_each(|ms| distance.record(Duration::from_millis(*ms)));
        distance.get().map(|distance| distance.as_millis())
    }

    #[test]
    fn a_lan_has_no_distance_and_a_far_peer_has_it_from_its_first_answer() {
        assert_eq!(after(&[]), None);
        assert_eq!(after(&[9]), Some(0));
        assert_eq!(after(&[300]), Some(300));
        assert_eq!(after(&[60_000]), Some(1000));
    }

    #[test]
    fn the_distance_rises_slowly_and_falls_at_once() {
        assert_eq!(after(&[1, 900, 900, 900]), Some(0));
        assert_eq!(after(&[1, 900, 310, 900, 900]), Some(300));
        assert_eq!(after(&[900, 900, 900, 900, 1]), Some(0));
    }
}

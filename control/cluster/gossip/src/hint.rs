//! Hints: a node's reports about its own endpoints, and about the data paths of the nodes that it
//! probes. Gossip delivers these facts sooner than the store does.
//!
//! A hint withdraws or restores a record that the receiver already has from the store. Without that
//! record the hint has no effect, so a false or late hint never creates an endpoint.
//!
//! A hint's owner (the node that made it) is not authenticated, because all members hold the same
//! key. So code that applies an endpoint hint must check that the endpoint is on the owner's node.
//! A data path hint only makes its receivers probe that path themselves ([`probe`](crate::probe)).

use std::{collections::BTreeMap, time::Duration};

use mesh_types::{EndpointId, NodeNumber};

/// The maximum number of hints that are stored for each node that makes them. Excess hints are
/// evicted. The choice does not depend on their order of arrival, so all nodes keep the same hints.
pub const MAX_PER_OWNER: usize = 1024;
/// The number of members to which a hint is sent in each gossip interval.
pub(crate) const FANOUT: usize = 4;
/// The maximum number of hints in one datagram. Together with the sender's identity and the
/// encryption overhead, they take less than 1,000 bytes.
pub(crate) const PER_DATAGRAM: usize = 32;
/// The most datagrams that are filled with hints in one gossip interval.
const BATCHES_MAX: usize = 4;

/// The state of an endpoint or a data path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum HintState {
    /// The endpoint or data path accepts traffic.
    Ready,
    /// Existing connections continue, but the endpoint should get no new connections.
    Draining,
    /// The endpoint or data path does not answer.
    Dead,
}

/// What a hint is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Subject {
    /// An endpoint on the node that made the hint.
    Endpoint(EndpointId),
    /// The data path of another node, as probed by the node that made the hint.
    DataPath(NodeNumber),
}

impl Subject {
    const FIRST: Self = Self::Endpoint(EndpointId::MIN);
    const LAST: Self = Self::DataPath(NodeNumber::MAX);
}

/// One node's report about an endpoint or a data path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Hint {
    /// The endpoint or data path that the report is about.
    pub subject: Subject,
    /// The node that made the report.
    pub owner: NodeNumber,
    /// Orders one node's hints about the same subject: the higher generation wins. If the
    /// generations are equal, the worse state wins.
    pub generation: u64,
    /// The reported state.
    pub state: HintState,
}

type Key = (NodeNumber, Subject);
type Value = (u64, HintState);

/// The remaining transmissions of a hint, and when the next one is due.
#[derive(Debug, Clone, Copy)]
struct Pending {
    times: u8,
    due: Duration,
}

/// All hints that this node knows. The contents do not depend on the order in which the hints
/// arrived.
#[derive(Debug, Default)]
pub(crate) struct Hints {
    known: BTreeMap<Key, Value>,
    pending: BTreeMap<Key, Pending>,
}

fn hint(((owner, subject), (generation, state)): (&Key, &Value)) -> Hint {
    Hint { subject: *subject, owner: *owner, generation: *generation, state: *state }
}

impl Hints {
    /// Merges a hint into the table, and returns whether it is new. A new hint is queued for
    /// `times` transmissions, starting at `now`.
    pub(crate) fn merge(&mut self, now: Duration, new: Hint, times: u8) -> bool {
        let key = (new.owner, new.subject);
        let value = (new.generation, new.state);
        if self.known.get(&key).is_some_and(|old| *old >= value) {
            return false;
        }
        self.known.insert(key, value);
        let owner_range = (new.owner, Subject::FIRST)..=(new.owner, Subject::LAST);
        if self.known.range(owner_range.clone()).count() > MAX_PER_OWNER {
            let oldest = self.known.range(owner_range).min_by_key(|(key, value)| (*value, *key));
            if let Some(oldest) = oldest.map(|(key, _)| *key) {
                self.known.remove(&oldest);
                self.pending.remove(&oldest);
                if oldest == key {
                    return false;
                }
            }
        }
        self.pending.insert(key, Pending { times, due: now });
        true
    }

    /// Removes the hints that are from or about a node for which `is_retained` returns false.
    pub(crate) fn retain(&mut self, is_retained: impl Fn(NodeNumber) -> bool) {
        let is_retained = |(owner, subject): &Key| {
            is_retained(*owner)
                && !matches!(subject, Subject::DataPath(peer) if !is_retained(*peer))
        };
        self.known.retain(|key, _| is_retained(key));
        self.pending.retain(|key, _| is_retained(key));
    }

    /// Returns the generation of an owner's latest hint about a subject.
    pub(crate) fn generation(&self, owner: NodeNumber, subject: Subject) -> Option<u64> {
        self.known.get(&(owner, subject)).map(|(generation, _)| *generation)
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = Hint> {
        self.known.iter().map(hint)
    }

    pub(crate) fn next_timer(&self) -> Option<Duration> {
        self.pending.values().map(|pending| pending.due).min()
    }

    /// Returns the hints to send at `now`, in one list per datagram. Hints with transmissions left
    /// are due again after `interval`.
    pub(crate) fn take_due(&mut self, now: Duration, interval: Duration) -> Vec<Vec<Hint>> {
        let mut due: Vec<(u8, Key)> = self
            .pending
            .iter()
            .filter(|(_, pending)| pending.due <= now)
            .map(|(key, pending)| (pending.times, *key))
            .collect();
        // The newest hints go first. Hints that do not fit wait for the next gossip interval.
        due.sort_by_key(|(times, key)| (std::cmp::Reverse(*times), *key));
        let later = due.split_off(due.len().min(BATCHES_MAX * PER_DATAGRAM));
        for (_, key) in &later {
            if let Some(pending) = self.pending.get_mut(key) {
                pending.due = now + interval;
            }
        }
        let mut sent = Vec::new();
        for (times, key) in due {
            if times <= 1 {
                self.pending.remove(&key);
            } else {
                self.pending.insert(key, Pending { times: times - 1, due: now + interval });
            }
            sent.extend(self.known.get(&key).map(|value| hint((&key, value))));
        }
        sent.chunks(PER_DATAGRAM).map(<[Hint]>::to_vec).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_hint() -> impl Strategy<Value = Hint> {
        (1u64..2000, any::<bool>(), 1u64..3, 0u64..6, 0..3usize).prop_map(
            |(number, endpoint, owner, generation, state)| Hint {
                subject: match endpoint {
                    true => Subject::Endpoint(EndpointId::new(number).unwrap()),
                    false => Subject::DataPath(NodeNumber::new(number).unwrap()),
                },
                owner: NodeNumber::new(owner).unwrap(),
                generation,
                state: [HintState::Ready, HintState::Draining, HintState::Dead][state],
            },
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        #[test]
        fn the_order_of_hints_does_not_matter(
            hints in prop::collection::vec(any_hint(), 0..2500),
        ) {
            let (mut forward, mut backward) = (Hints::default(), Hints::default());
            for hint in &hints {
                forward.merge(Duration::ZERO, *hint, 1);
            }
            for hint in hints.iter().rev() {
                backward.merge(Duration::ZERO, *hint, 1);
            }
            prop_assert!(forward.iter().eq(backward.iter()));
            prop_assert!(forward.iter().len() <= 2 * MAX_PER_OWNER);
        }
    }

    #[test]
    fn a_hint_is_sent_exactly_the_requested_number_of_times() {
        let mut hints = Hints::default();
        for endpoint in 1..=200 {
            let hint = Hint {
                subject: Subject::Endpoint(EndpointId::new(endpoint).unwrap()),
                owner: NodeNumber::MIN,
                generation: 1,
                state: HintState::Dead,
            };
            assert!(hints.merge(Duration::ZERO, hint, 3));
            assert!(!hints.merge(Duration::ZERO, hint, 3));
        }
        let mut sent = BTreeMap::<Subject, u32>::new();
        while let Some(due) = hints.next_timer() {
            for batch in hints.take_due(due, Duration::from_millis(100)) {
                assert!(batch.len() <= PER_DATAGRAM);
                batch.iter().for_each(|hint| *sent.entry(hint.subject).or_default() += 1);
            }
        }
        assert_eq!(sent.len(), 200);
        assert!(sent.values().all(|times| *times == 3));
    }
}

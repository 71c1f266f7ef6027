//! Tests the replay window that the BPF programs and the packet process share. The reference is a
//! plain set of the accepted sequence numbers.

use std::{
    collections::BTreeSet,
    sync::{
        Barrier,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
};

use mesh_ebpf_abi::esp::window::{WORDS, index, record};
use proptest::{
    prelude::*,
    test_runner::{Config, RngSeed},
};

use crate::host::in_vm;

/// How far a sequence number may lag behind the highest one received and still be accepted.
const LAG: u32 = (WORDS as u32 - 1) * 32;

struct Window([AtomicU64; WORDS]);

impl Window {
    fn new() -> Self {
        Self(std::array::from_fn(|_| AtomicU64::new(0)))
    }

    fn accept(&self, sequence: u32) -> bool {
        let word = &self.0[index(sequence)];
        loop {
            let old = word.load(Relaxed);
            let new = record(old, sequence);
            if new == 0 || word.compare_exchange(old, new, Relaxed, Relaxed).is_ok() {
                return new != 0;
            }
        }
    }
}

/// Generates sequence numbers with repeats, reordering and jumps. They start at 0, near `u32::MAX`,
/// or at a random value.
fn sequences() -> impl Strategy<Value = Vec<u32>> {
    let start = prop_oneof![Just(0), any::<u32>(), Just(u32::MAX - 3000)];
    let step = prop_oneof![
        8 => -3..6,
        4 => -70..70,
        2 => -2100..2100,
        1 => (-2..3).prop_map(|laps| laps * WORDS as i32 * 32),
    ];
    (start, prop::collection::vec(step, 1..300)).prop_map(|(mut at, steps): (u32, Vec<i32>)| {
        let next = |step| {
            at = at.saturating_add_signed(step);
            at
        };
        steps.into_iter().map(next).collect()
    })
}

fn config() -> Config {
    let cases = if in_vm() { 8 } else { 256 };
    Config { cases, rng_seed: RngSeed::Fixed(7634), failure_persistence: None, ..Config::default() }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn a_number_is_accepted_once_and_always_within_the_window(sequences in sequences()) {
        let (window, mut accepted) = (Window::new(), BTreeSet::new());
        for sequence in sequences {
            let is_fresh = sequence != 0 && !accepted.contains(&sequence);
            let lag = accepted.last().map_or(0, |top: &u32| top.saturating_sub(sequence));
            if window.accept(sequence) {
                prop_assert!(is_fresh, "{} is accepted again", sequence);
                accepted.insert(sequence);
            } else {
                prop_assert!(!is_fresh || lag > LAG, "{} is refused, {} behind", sequence, lag);
            }
        }
    }

    /// Several threads receive the same sequence numbers in different orders. No number may be
    /// accepted twice.
    #[test]
    fn racing_receivers_accept_a_number_once_between_them(sequences in sequences()) {
        const THREADS: usize = 3;
        let (window, start) = (Window::new(), Barrier::new(THREADS));
        let receive = |nth: usize| {
            let mut sequences = sequences.clone();
            sequences.chunks_mut(1 + nth * 3).for_each(<[u32]>::reverse);
            start.wait();
            sequences.retain(|sequence| window.accept(*sequence));
            sequences
        };
        let all: Vec<u32> = thread::scope(|scope| {
            let spawn = |nth| scope.spawn(move || receive(nth));
            let threads: [_; THREADS] = std::array::from_fn(spawn);
            threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
        });
        let accepted: BTreeSet<u32> = all.iter().copied().collect();
        prop_assert_eq!(accepted.len(), all.len());
        let top = sequences.iter().copied().max().unwrap();
        for sequence in sequences.iter().filter(|it| **it != 0 && top - **it <= LAG) {
            prop_assert!(accepted.contains(sequence), "{} is lost", sequence);
        }
    }
}

//! Reproducible random numbers.

use std::time::SystemTime;

/// Returns the seed in `MESH_FUZZ_SEED`, or a new one. It is printed, so that a failed test can be
/// repeated.
pub(crate) fn seed() -> u64 {
    let clock = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
    let from_env = std::env::var("MESH_FUZZ_SEED").ok().map(|seed| seed.parse().unwrap());
    let seed = from_env.unwrap_or(clock.as_nanos() as u64);
    println!("MESH_FUZZ_SEED={seed}");
    seed
}

/// A xorshift64* generator.
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed | 1)
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 32
    }

    pub(crate) fn below(&mut self, end: usize) -> usize {
        (self.next() % end as u64) as usize
    }

    pub(crate) fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len())]
    }
}

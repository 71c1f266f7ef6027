//! Compares this machine's speed with the reference machine's, so that the figures in the table of
//! groups do not depend on who has measured them.

use std::{
    collections::BTreeMap,
    hint::black_box,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use xtask::cost;

/// The CPU time of [`probe`] on a Xeon of 2 GHz while both of its cores are busy.
const REFERENCE: Duration = Duration::from_millis(20);

/// The probe is repeated throughout a run, because a core is slower while its neighbour is busy.
const INTERVAL: Duration = Duration::from_secs(5);

/// Runs `work`, and returns how many times faster than the reference this machine was meanwhile.
pub(super) fn during(work: impl FnOnce()) -> f64 {
    let (done, ended) = mpsc::channel::<()>();
    let sampler = thread::spawn(move || {
        let mut samples = vec![probe()];
        while ended.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
            samples.push(probe());
        }
        samples.iter().sum::<Duration>().div_f64(samples.len() as f64)
    });

    work();
    drop(done);

    let mean = sampler.join().ok().filter(|mean| !mean.is_zero());
    REFERENCE.div_duration_f64(mean.unwrap_or(REFERENCE))
}

/// Times a fixed piece of work that allocates and compares, as compilers and daemons do.
fn probe() -> Duration {
    let work = || {
        let mut map = BTreeMap::new();
        for number in 0..10_000_u32 {
            map.insert(number.wrapping_mul(0x9e37_79b9).to_string(), number);
        }
        black_box(map.len())
    };
    cost::measure(cost::thread, work).1.cpu
}

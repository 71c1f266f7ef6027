//! Hands records to a node. A control plane applies each change to [`Versions`], and the node's
//! parts follow at their own pace.

mod all;
mod versions;

use std::{panic, thread};

pub use self::{
    all::{AllRecords, Generation, LocalRecords, Version},
    versions::{History, Versions},
};

/// The number of endpoints at which iterating over all of them starts to take milliseconds.
const MANY_ENDPOINTS: usize = 2000;

/// Runs `pass`, a computation over `endpoints` endpoints. With many endpoints, it runs on a
/// low-priority thread. Otherwise, on a machine with few cores, it would delay receiving record
/// updates and applying them to the data plane.
pub fn pass_over<T: Send>(endpoints: usize, pass: impl FnOnce() -> T + Send) -> T {
    const NICE: i32 = 10;
    if endpoints < MANY_ENDPOINTS {
        return pass();
    }
    let pass = || {
        // On Linux, `nice` affects only the calling thread. If it fails, the computation just runs
        // at normal priority.
        let _ = rustix::process::nice(NICE);
        pass()
    };
    let result = tokio::task::block_in_place(|| thread::scope(|scope| scope.spawn(pass).join()));
    result.unwrap_or_else(|why| panic::resume_unwind(why))
}

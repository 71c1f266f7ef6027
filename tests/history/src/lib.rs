//! A linearizability checker for registers. A history is linearizable if its operations can be
//! explained by a sequential order in which each takes effect between its call and its response.
//!
//! [`Recorder`] records the clients' operations. [`check`] validates the history with the search of
//! Wing and Gong, and Lowe's memoization of visited states. A cluster with several registers is
//! linearizable if each register is, so every register has its own history.

#![forbid(unsafe_code)]

mod record;
mod rng;
mod search;

pub use record::Recorder;
pub use rng::SeededRng;
pub use search::{Unexplained, check};

/// A client's action on a register.
///
/// Tests should write each value only once. Otherwise a stale read may look like a read of a later
/// write, and the checker would miss it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action<V> {
    /// The client read this value.
    Read(V),
    /// The client wrote this value.
    Write(V),
    /// A compare-and-swap that replaced `from` with `to`.
    Swap {
        /// The expected old value.
        from: V,
        /// The new value.
        to: V,
    },
}

/// An operation that took effect, or may have. Leave out operations that certainly had no effect
/// and returned no value, such as rejected requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operation<V> {
    /// The time of the call. Times are logical: they count the recorder's events.
    pub called: u64,
    /// The time of the response. With `None` there was no response, and the operation may take
    /// effect at any later time, or never.
    pub answered: Option<u64>,
    /// What the operation did.
    pub action: Action<V>,
}

//! The result of a round.

use std::io;

use super::Lease;
use crate::error::Failure;

/// What one reconciliation did.
#[derive(Debug, Default)]
pub struct Report {
    /// The applied operations, in order.
    pub applied: Vec<String>,
    /// How many of the operations repaired something that another process had changed. An operation
    /// counts as a repair if the previous reconciliation already wanted the same state.
    pub healed: usize,
    /// The operations that failed. The next reconciliation retries them.
    pub failures: Vec<Failure>,
    /// Why the network policy rules of some workloads are not in force. These failures do not
    /// affect [`Self::is_converged`]. Otherwise one service's rules could stop the node from
    /// acknowledging a revision, and so hold up other services.
    pub policy_failures: Vec<String>,
    /// The attached namespaces that no longer exist. Their interfaces are gone too, and the caller
    /// should detach them.
    pub gone: Vec<Lease>,
}

impl Report {
    pub(super) fn broken(error: io::Error) -> Self {
        let message = format!("the round was aborted: {error}");
        Self { failures: vec![Failure { key: None, message }], ..Self::default() }
    }

    /// Whether the kernel is as desired.
    #[must_use]
    pub fn is_converged(&self) -> bool {
        self.failures.is_empty()
    }
}

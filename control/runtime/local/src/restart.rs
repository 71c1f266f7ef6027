//! Whether and when a container that has ended starts again. The rules are Docker's.

use serde::{Deserialize, Serialize};

pub(crate) const DELAY_MIN_MS: u64 = 100;
const DELAY_MAX_MS: u64 = 60_000;
/// A run that lasts this long resets the restart backoff.
const STABLE_MS: u64 = 10_000;

/// The value of `docker run --restart`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestartPolicy {
    /// Only a user starts the container.
    #[default]
    No,
    /// Restarts after every exit. A container that a user stopped stays stopped until the daemon
    /// starts again.
    Always,
    /// Restarts after every exit. A container that a user stopped stays stopped until a user starts
    /// it.
    UnlessStopped,
    /// Restarts after a non-zero exit status.
    OnFailure {
        /// The maximum number of restarts, counted from when a user last started the container.
        /// Zero means no limit.
        max_retries: u32,
    },
}

impl RestartPolicy {
    /// Whether a container that ended by itself starts again, after `restarts` earlier restarts.
    pub(crate) fn restarts(self, exit_code: i32, restarts: u32) -> bool {
        match self {
            Self::No => false,
            Self::Always | Self::UnlessStopped => true,
            Self::OnFailure { max_retries } => {
                exit_code != 0 && (max_retries == 0 || restarts < max_retries)
            }
        }
    }
}

/// The delay before a restart. It doubles after each run that was shorter than `STABLE_MS`, and is
/// reset by a longer one.
pub(crate) fn next_delay_ms(last_delay_ms: u64, ran_ms: u64) -> u64 {
    if ran_ms >= STABLE_MS {
        return DELAY_MIN_MS;
    }
    last_delay_ms.saturating_mul(2).clamp(DELAY_MIN_MS, DELAY_MAX_MS)
}

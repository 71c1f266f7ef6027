//! Takes a manager out of service while its log cannot be written.
//!
//! Heartbeats need no disk. So a leader would stay one although it writes nothing, and a follower
//! would keep its sessions although its store falls behind.

use std::{path::Path, time::Duration};

use mesh_files::stall::{Operation, pending};

const STALLED_AFTER: Duration = Duration::from_secs(5);

/// Whether a write in or below `dir` hangs.
pub(crate) fn is_stalled(dir: &Path) -> bool {
    pending(STALLED_AFTER)
        .iter()
        .any(|(operation, _)| matches!(operation, Operation::Write(at) if at.starts_with(dir)))
}

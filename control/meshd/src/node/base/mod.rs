//! What all other groups share: clocks, errors, the state on disk, and running external programs.

pub(super) mod calls;
pub(super) mod clock;
pub(super) mod contact;
pub(super) mod damaged;
pub(super) mod error;
pub(super) mod list_file;
pub(super) mod persist;
pub(super) mod program;
pub(super) mod shares;

/// Reads `MemTotal` of proc(5), which is in KiB, and returns bytes.
pub(super) fn memory_bytes() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    let value = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    Some(value.trim().trim_end_matches("kB").trim().parse::<u64>().ok()? * 1024)
}
pub(super) mod unsaved;

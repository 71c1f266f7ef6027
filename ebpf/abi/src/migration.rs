//! Definitions that the BPF programs and the daemon share during an upgrade, while flows move from
//! the old version of the flow tables to the new one.

/// The name of a read-only global (`u64`). If it is set at load time, the BPF programs use both the
/// old and the new flow tables. If it is 0, the verifier removes the code that uses the old tables.
pub const MIGRATING: &str = "MIGRATING";
/// The name under which the BPF object refers to the previous version of [`crate::map::FLOWS`].
pub const OLD_FLOWS: &str = "OLD_FLOWS";
/// The name under which the BPF object refers to the previous version of [`crate::map::FLOWS_NEW`].
pub const OLD_FLOWS_NEW: &str = "OLD_FLOWS_NEW";
/// array of one `u64`: which version of the flow tables gets new flows, [`INSERT_OLD`] or
/// [`INSERT_NEW`].
pub const TARGET: &str = "MIGRATION";

/// New flows go into the old tables, because BPF programs that know only those tables may still be
/// attached, and must see every flow.
pub const INSERT_OLD: u64 = 0;
/// New flows go into the new version of the flow tables. This is safe once every attached BPF
/// program reads that version.
pub const INSERT_NEW: u64 = 1;

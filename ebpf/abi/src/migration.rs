//! What the programs and the daemon share while flows move to tables of a new version.

/// The read-only global (`u64`) that makes a copy of the programs use both versions of the tables.
/// If it is 0, the verifier removes all use of the old tables.
pub const MIGRATING: &str = "MIGRATING";
/// The name in the object of the earlier version of [`crate::map::FLOWS`].
pub const OLD_FLOWS: &str = "OLD_FLOWS";
/// The name in the object of the earlier version of [`crate::map::FLOWS_NEW`].
pub const OLD_FLOWS_NEW: &str = "OLD_FLOWS_NEW";
/// array of one `u64`: which tables get new entries, [`INSERT_OLD`] or [`INSERT_NEW`].
pub const TARGET: &str = "MIGRATION";

/// New flows go into the old tables, because BPF programs that know only those tables may still be
/// attached, and must see every flow.
pub const INSERT_OLD: u64 = 0;
/// New flows go into the new tables, which all attached BPF programs know.
pub const INSERT_NEW: u64 = 1;

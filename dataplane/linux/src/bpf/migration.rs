//! Moves flows from the tables of an earlier version to the current ones, while packets pass.
//!
//! Hooks get their new programs one at a time, and a flow's two directions pass different hooks. So
//! a copy before or after the swap would lose the flows that begin in between. Instead:
//!
//! 1. Rounds attach a copy of the programs that finds flows in both versions, and inserts new flows
//!    into the old tables, where the old programs see them.
//! 2. Once no old program is attached, one write makes all programs insert flows into the new
//!    tables. The old tables can now only lose entries.
//! 3. Their entries are copied, a part in each round.
//! 4. The old tables are unpinned, and the standard programs are attached.
//!
//! Packets find their flows at every moment, so the daemon may die at any step. The next daemon
//! finds the old tables pinned and repeats all steps, which undoes nothing: the flag of step 2 is
//! pinned too, and a copy never replaces an entry.

use std::{
    io,
    path::{Path, PathBuf},
};

use aya::EbpfLoader;
use mesh_ebpf_abi::{
    FLOW_STATE_REPLIED, Flow, FlowKey, FlowValue, map,
    migration::{INSERT_NEW, MIGRATING, OLD_FLOWS, OLD_FLOWS_NEW, TARGET},
};
use mesh_ebpf_core::flow;

use super::{MapSizes, pins};
use crate::{
    bpf_sys::{self, Cursor, RawMap},
    codec,
    engine::monotonic_ns,
};

/// A full table is copied in this many steps, except that no step copies more than [`STEP_MAX`]
/// entries.
const STEPS: u32 = 32;
/// Each entry takes two system calls, and other work on the node's data plane waits meanwhile.
const STEP_MAX: u32 = 32_768;

/// The pins of a migration.
#[derive(Debug, Clone)]
pub(crate) struct Source {
    flows: PathBuf,
    flows_new: PathBuf,
    target: PathBuf,
    /// The capacity of the old table of established flows.
    pub(super) capacity: u32,
}

impl Source {
    /// Finds the flow tables of an earlier version.
    pub(super) fn find(pin_dir: &Path) -> Option<Self> {
        let (version, table) = pins::earlier(pin_dir, map::FLOWS).next()?;
        let (key, value, capacity) = bpf_sys::map_info(table.as_fd()).ok()?;
        let is_compatible = (size_of::<FlowValue>()..=size_of::<Flow>()).contains(&value);
        (key == size_of::<FlowKey>() && is_compatible).then(|| Self {
            flows: pins::path_at(pin_dir, map::FLOWS, version),
            flows_new: pins::path_at(pin_dir, map::FLOWS_NEW, version),
            target: pins::path_at(pin_dir, TARGET, map::version(map::FLOWS)),
            capacity,
        })
    }

    /// The pins with their names in the object. A migration ends when the first is removed.
    pub(super) fn pins(&self) -> [(&'static str, &Path); 3] {
        [(OLD_FLOWS, &self.flows), (OLD_FLOWS_NEW, &self.flows_new), (TARGET, &self.target)]
    }

    /// Makes a loader load the copy of the programs that uses both versions.
    pub(super) fn configure(&self, loader: &mut EbpfLoader<'_>, sizes: &MapSizes) {
        loader.override_global(MIGRATING, &1u64, true);
        // The size matters only if somebody has removed this table's pin.
        loader.map_max_entries(OLD_FLOWS_NEW, sizes.flows_new.max(1));
        for (name, path) in self.pins() {
            loader.map_pin_path(name, path.to_owned());
        }
    }
}

#[derive(Debug)]
enum Stage {
    /// Programs that know only the old tables may be attached.
    Sharing,
    /// All old programs are detached, but new flows may still go to the old tables.
    Replaced,
    Copying(Table, Cursor),
    Copied,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Table {
    Established,
    Lru,
}

/// The two flow tables of one version.
#[derive(Debug)]
struct Tables {
    established: RawMap,
    lru: RawMap,
}

impl Tables {
    fn open(established: &Path, lru: &Path) -> io::Result<Self> {
        let tables = Self { established: RawMap::open(established)?, lru: RawMap::open(lru)? };
        if tables.established.sizes() != tables.lru.sizes() {
            let lru = lru.display();
            return Err(io::Error::other(format!("{lru} is not a flow table: remove it")));
        }
        Ok(tables)
    }

    fn get(&self, table: Table) -> &RawMap {
        match table {
            Table::Established => &self.established,
            Table::Lru => &self.lru,
        }
    }
}

/// A migration under way.
#[derive(Debug)]
pub(super) struct Migration {
    pub(super) source: Source,
    old: Tables,
    new: Tables,
    target: RawMap,
    stage: Stage,
}

impl Migration {
    /// Opens the maps. Loading the object has pinned those that were missing.
    pub(super) fn open(pin_dir: &Path, source: Source) -> io::Result<Self> {
        let current = |name| pins::path(pin_dir, name);
        let migration = Self {
            old: Tables::open(&source.flows, &source.flows_new)?,
            new: Tables::open(&current(map::FLOWS), &current(map::FLOWS_NEW))?,
            target: RawMap::open(&source.target)?,
            source,
            stage: Stage::Sharing,
        };
        // Programs already use the new tables, whose entries would hide newer ones in the old. An
        // earlier release leaves this state if it starts and attaches nothing.
        if migration.new.lru.next(None)?.is_some() {
            migration.insert_new()?;
        }
        Ok(migration)
    }

    fn insert_new(&self) -> io::Result<()> {
        self.target.put(&0u32.to_ne_bytes(), &INSERT_NEW.to_ne_bytes())
    }

    /// Records that every hook has one of this daemon's programs.
    pub(super) fn note_hooks_replaced(&mut self) {
        if matches!(self.stage, Stage::Sharing) {
            self.stage = Stage::Replaced;
        }
    }

    /// Takes the next step. Returns whether the new tables have all flows.
    pub(super) fn advance(&mut self) -> io::Result<bool> {
        match &self.stage {
            Stage::Sharing | Stage::Copied => {}
            Stage::Replaced => {
                self.insert_new()?;
                // A program that read the flag before this write may still insert a flow in the old
                // tables.
                bpf_sys::wait_for_running_programs();
                self.stage = Stage::Copying(Table::Established, Cursor::default());
            }
            Stage::Copying(table, cursor) => self.stage = self.copy_part(*table, cursor.clone())?,
        }
        Ok(matches!(self.stage, Stage::Copied))
    }

    fn copy_part(&self, mut table: Table, mut cursor: Cursor) -> io::Result<Stage> {
        let budget = (self.source.capacity / STEPS).clamp(1, STEP_MAX) as usize;
        let (now_ns, mut copied) = (monotonic_ns(), 0);
        while copied < budget {
            let (entries, next) = self.old.get(table).batch(&cursor)?;
            copied += entries.len();
            for (key, value) in entries {
                self.copy(table, &key, &value, now_ns)?;
            }
            (table, cursor) = match (table, next) {
                (table, Some(next)) => (table, next),
                (Table::Established, None) => (Table::Lru, Cursor::default()),
                (Table::Lru, None) => return Ok(Stage::Copied),
            };
        }
        Ok(Stage::Copying(table, cursor))
    }

    fn copy(&self, table: Table, key: &[u8], value: &[u8], now_ns: u64) -> io::Result<()> {
        let (Some(parsed), Some(mut flow)) = (codec::flow_key(key), codec::flow(value)) else {
            return Ok(());
        };
        // Most LRU entries belong to ended flows. Copying them would evict live flows.
        if table == Table::Lru && flow::is_forgotten(now_ns, parsed.protocol, &flow.base) {
            return Ok(());
        }
        let (old, new) = (self.old.get(table), self.new.get(table));
        match copy_entry(old, new, key, value) {
            // As in the programs, a flow for which there is no room stays in the LRU.
            Err(error) if error.raw_os_error() == Some(libc::E2BIG) => {
                flow.base.state |= FLOW_STATE_REPLIED;
                self.new.lru.put(key, &codec::flow_value_bytes(&flow))
            }
            other => other,
        }
    }
}

/// Copies an entry that had `value` a moment ago, unless the new table has its key. Until the copy
/// hides it, the programs may change or remove the old entry, so it is read once more afterwards.
fn copy_entry(old: &RawMap, new: &RawMap, key: &[u8], value: &[u8]) -> io::Result<()> {
    let padded = |value: &[u8]| {
        let mut value = value.to_vec();
        value.resize(new.sizes().1, 0);
        value
    };
    let copy = padded(value);
    if !new.insert(key, &copy)? {
        return Ok(());
    }
    let current = old.get(key)?;
    // A copy that the programs have changed since is newer than the old entry.
    if current.as_deref() == Some(value) || new.get(key)? != Some(copy) {
        return Ok(());
    }
    match current {
        Some(current) => new.replace(key, &padded(&current)),
        None => new.delete(key),
    }
}

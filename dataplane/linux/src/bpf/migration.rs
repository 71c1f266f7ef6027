//! Moves flows from flow tables of an earlier version or another size to the current ones, without
//! interrupting traffic.
//!
//! Hooks get their new BPF programs one at a time, and a flow's two directions pass different
//! hooks. So copying the tables once, before or after that swap, would lose the flows that begin in
//! between. Instead:
//!
//! 1. The daemon attaches transitional programs. They look up flows in both versions, and insert
//!    new flows into the old tables, where the old programs see them.
//! 2. Once no old program is attached, the daemon sets a flag that makes all programs insert flows
//!    into the new tables. The old tables can now only lose entries.
//! 3. Each reconciliation copies a batch of the old entries.
//! 4. The old tables are unpinned, and the normal programs are attached.
//!
//! Packets find their flows at every moment, so the daemon may die at any step. The next daemon
//! finds the old tables pinned and repeats all steps. That is safe, because the flag of step 2 is
//! pinned too, and copying never overwrites an entry.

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
    clock::monotonic_ns,
    codec,
};

/// A full flow table is copied in this many steps, or in more if a step would exceed [`STEP_MAX`]
/// entries.
const STEPS: u32 = 32;
/// The maximum number of flows that one step copies. Each takes three system calls, and other work
/// on the node's data plane waits meanwhile.
const STEP_MAX: u32 = 32_768;

/// Copies of ended flows may fill one part in so many of the new LRU table.
const ENDED_SHARE: u32 = 4;

/// The version under which flow tables of another size are pinned. No release has flow tables
/// there.
const RESIZED: u32 = 1;

/// The pin paths that a migration uses: the two old flow tables, and the `target` flag. That flag
/// tells the BPF programs whether new flows go into the old tables or the new ones.
#[derive(Debug, Clone)]
pub(crate) struct Source {
    flows: PathBuf,
    flows_new: PathBuf,
    target: PathBuf,
    /// The capacity of the old table of established flows.
    pub(super) capacity: u32,
    /// Whether the old tables differ only in their size.
    pub(super) is_resized: bool,
}

impl Source {
    /// Makes the current flow tables the source of a migration, if `sizes` asks for others.
    /// A migration that has begun must end first.
    pub(super) fn set_aside(pin_dir: &Path, sizes: &MapSizes) -> io::Result<()> {
        let Ok(table) = RawMap::open(&pins::path(pin_dir, map::FLOWS)) else { return Ok(()) };
        let (key, value, capacity) = bpf_sys::map_info(table.as_fd())?;
        let is_ours = (key, value) == (size_of::<FlowKey>(), size_of::<Flow>());
        if !is_ours || sizes.keeps_flow_table(capacity) || Self::find(pin_dir).is_some() {
            return Ok(());
        }
        // A crash at the end of the last migration may have left its flag.
        bpf_sys::prepare_pin_path(&pins::path_at(pin_dir, TARGET, map::version(map::FLOWS)))?;
        // The pin of `FLOWS` moves last, because the next daemon continues from what that shows.
        for name in [map::FLOWS_NEW, map::FLOWS] {
            let (from, to) = (pins::path(pin_dir, name), pins::path_at(pin_dir, name, RESIZED));
            if from.exists() {
                bpf_sys::prepare_pin_path(&to)?;
                std::fs::rename(from, to)?;
            }
        }
        Ok(())
    }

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
            is_resized: version == RESIZED,
        })
    }

    /// The maps that exist only during a migration, as `(name in the BPF object, pin path)`. Once
    /// the first of them (`OLD_FLOWS`) is unpinned, a restarted daemon considers the migration
    /// finished.
    pub(super) fn pins(&self) -> [(&'static str, &Path); 3] {
        [(OLD_FLOWS, &self.flows), (OLD_FLOWS_NEW, &self.flows_new), (TARGET, &self.target)]
    }

    /// Configures the loader for BPF programs that use both the old and the new flow tables.
    pub(super) fn configure(&self, loader: &mut EbpfLoader<'_>, sizes: &MapSizes) {
        loader.override_global(MIGRATING, &1u64, true);
        // The old `FLOWS_NEW` map is normally opened from its pin, and this size is ignored. It
        // applies only if the pin has been removed, so that the loader must create the map.
        loader.map_max_entries(OLD_FLOWS_NEW, sizes.flows_new.max(1));
        for (name, path) in self.pins() {
            loader.map_pin_path(name, path.to_owned());
        }
    }
}

#[derive(Debug)]
enum Stage {
    /// Some hooks may still have old BPF programs, which know only the old flow tables.
    Sharing,
    /// All old BPF programs are detached, but their replacements may still insert new flows into
    /// the old flow tables.
    Replaced,
    Copying(Table, Cursor),
    Copied,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Table {
    Established,
    Lru,
}

/// One version of the two flow tables: `FLOWS` for established flows, and the LRU map `FLOWS_NEW`
/// for half-open and closing ones.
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
    /// How many more entries of ended flows may be copied.
    room_for_ended: u32,
}

impl Migration {
    /// Opens the old and the new flow tables. Call it after loading the BPF object, which creates
    /// and pins any missing map.
    pub(super) fn open(pin_dir: &Path, source: Source) -> io::Result<Self> {
        let current = |name| pins::path(pin_dir, name);
        let new = Tables::open(&current(map::FLOWS), &current(map::FLOWS_NEW))?;
        let (_, _, lru_capacity) = bpf_sys::map_info(new.lru.as_fd())?;
        let migration = Self {
            old: Tables::open(&source.flows, &source.flows_new)?,
            new,
            target: RawMap::open(&source.target)?,
            source,
            stage: Stage::Sharing,
            room_for_ended: lru_capacity / ENDED_SHARE,
        };
        // The new flow tables may already be in use. That happens after an interrupted downgrade:
        // the older daemon created the old tables, but never attached its own BPF programs. New
        // flows must then keep going to the new tables. Otherwise a stale entry there would hide a
        // newer one in the old tables.
        if migration.new.lru.next(None)?.is_some() {
            migration.insert_new()?;
        }
        Ok(migration)
    }

    fn insert_new(&self) -> io::Result<()> {
        self.target.put(&0u32.to_ne_bytes(), &INSERT_NEW.to_ne_bytes())
    }

    /// Records that all of the earlier daemon's BPF programs have been replaced. The migration may
    /// then direct new flows to the new flow tables.
    pub(super) fn note_hooks_replaced(&mut self) {
        if matches!(self.stage, Stage::Sharing) {
            self.stage = Stage::Replaced;
        }
    }

    /// Takes the next step of the migration. Returns whether all flows have been copied to the new
    /// tables.
    pub(super) fn advance(&mut self) -> io::Result<bool> {
        match &self.stage {
            Stage::Sharing | Stage::Copied => {}
            Stage::Replaced => {
                self.insert_new()?;
                // `insert_new` has told the BPF programs to put new flows into the new flow tables.
                // An invocation that was already running may still insert into the old ones, so
                // wait for it before copying.
                bpf_sys::wait_for_running_programs();
                self.stage = Stage::Copying(Table::Established, Cursor::default());
            }
            Stage::Copying(table, cursor) => self.stage = self.copy_part(*table, cursor.clone())?,
        }
        Ok(matches!(self.stage, Stage::Copied))
    }

    fn copy_part(&mut self, mut table: Table, mut cursor: Cursor) -> io::Result<Stage> {
        // The LRU table fills with ended flows, and may be far larger than the other.
        let (_, _, capacity) = bpf_sys::map_info(self.old.get(table).as_fd())?;
        let budget = (capacity.max(self.source.capacity) / STEPS).clamp(1, STEP_MAX) as usize;

        let (now_ns, mut copied) = (monotonic_ns(), 0);
        while copied < budget {
            let (entries, next) = self.old.get(table).batch(&cursor)?;
            copied += entries.len();
            for (key, _) in entries {
                self.copy(table, &key, now_ns)?;
            }
            (table, cursor) = match (table, next) {
                (table, Some(next)) => (table, next),
                (Table::Established, None) => (Table::Lru, Cursor::default()),
                (Table::Lru, None) => return Ok(Stage::Copied),
            };
        }
        Ok(Stage::Copying(table, cursor))
    }

    fn copy(&mut self, table: Table, key: &[u8], now_ns: u64) -> io::Result<()> {
        // Since its batch was read, the flow may have ended, and another may have its ports. Even a
        // short-lived copy would send that one's packets to the wrong backend.
        let Some(value) = self.old.get(table).get(key)? else { return Ok(()) };
        let Some(parsed) = codec::flow_key(key) else { return Ok(()) };
        let Some(mut flow) = codec::flow(&value) else { return Ok(()) };

        // Each copy into a full LRU table evicts an entry, perhaps that of a connection in its
        // handshake. Most old entries are of ended flows, or of flows that are established by now.
        if table == Table::Lru {
            if flow::is_forgotten(now_ns, parsed.protocol, &flow.base)
                || self.new.established.get(key)?.is_some()
            {
                return Ok(());
            }
            if flow::has_ended(flow.base.state) {
                let Some(room) = self.room_for_ended.checked_sub(1) else { return Ok(()) };
                self.room_for_ended = room;
            }
        }

        match copy_entry(self.old.get(table), self.new.get(table), key, &value) {
            // The table of established flows is full. Keep the flow in the LRU table (`FLOWS_NEW`)
            // instead, as the BPF programs do.
            Err(error) if error.raw_os_error() == Some(libc::E2BIG) => {
                flow.base.state |= FLOW_STATE_REPLIED;
                self.new.lru.put(key, &codec::flow_value_bytes(&flow))
            }
            other => other,
        }
    }
}

/// Copies an entry, just read as `value`, from `old` to `new`, unless `new` already has the key.
/// Until the copy exists, the BPF programs may still change or remove the old entry. So the old
/// entry is read again afterwards, and the copy is corrected.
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
    // The entry in the old map may have changed during the copy. If it has not, the copy is
    // correct. If the BPF programs have already updated the copy, the copy is newer and must stay.
    if current.as_deref() == Some(value) || new.get(key)? != Some(copy) {
        return Ok(());
    }
    match current {
        Some(current) => new.replace(key, &padded(&current)),
        None => new.delete(key),
    }
}

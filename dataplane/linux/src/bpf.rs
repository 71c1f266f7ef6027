//! Loads the BPF object, reusing the pinned maps, and attaches its programs.
//!
//! Each map is pinned in a directory for its version ([`pins`]), and each tcx link under its hook's
//! name. A starting daemon opens the existing maps and swaps its own programs into the existing tcx
//! links, so no packet ever passes a hook without a program. Tasks' interfaces use clsact filters
//! instead, as do all interfaces on kernels without tcx (before 6.6). A filter is recognised by its
//! priority and handle, and is replaced in one request.

mod esp_maps;
mod flow_table;
mod hooks;
mod kept;
mod migration;
mod object;
mod pins;
mod policy_maps;
mod programs;
mod resolved;
mod shares;
mod sizes;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    path::{Path, PathBuf},
    sync::Arc,
};

use mesh_dataplane::{Hook, MapId, ports::Entries};
use mesh_ebpf_abi::{Counter, Flow, FlowKey, Load, Outcomes, map, policy, prog, share, traffic};

pub use self::sizes::MapSizes;
pub use self::{esp_maps::BpfPath, flow_table::FlowTable, resolved::ResolvedNames};
use self::{
    esp_maps::EspMaps,
    hooks::{attach_tcx, hook_named, parent_of, pin_name, program_of, twin_of},
    migration::Migration,
    object::{LoadError, Variant, load_all, with_fallback},
    pins::{Pins, open_map},
    policy_maps::PinnedPolicy,
    programs::Programs,
    shares::Shares,
};
pub(crate) use self::{
    hooks::hook_at,
    migration::Source,
    object::verify_programs,
    pins::{list as list_pins, nft as nft_pins, path as pin_path, remove_all as remove_pins},
};
use crate::{
    bpf_sys::{self, RawMap, SharedArray, TcxInfo},
    cached_map::CachedMap,
    codec,
    error::{OpError, OpenError},
    netlink::Socket,
    rtnl,
    sent_to::SentTo,
    trace::{self, Traced},
    traffic::Traffic,
    withdrawals::Patches,
};

pub(crate) struct Bpf {
    programs: Programs,
    path: BpfPath,
    /// The maps with the ESP keys. `None` unless encryption in the BPF programs is on.
    esp: Option<EspMaps>,
    maps: BTreeMap<MapId, CachedMap>,
    pub(crate) maglev: Arc<SharedArray>,
    pub(crate) patches: Arc<Patches>,
    pub(crate) sent_to: SentTo,
    /// All versions of the `COUNTERS` map, which are summed when a counter is read. An upgrade
    /// leaves these small maps pinned, because adding the old values to the current map would race
    /// with the BPF programs.
    counters: Vec<RawMap>,
    pub(crate) flows: RawMap,
    /// The entries of `flows`, without the reserve.
    pub(crate) flow_capacity: u32,
    pub(crate) shares: Shares,
    /// What the maps of ports hold. A map that was pinned already has kept its size.
    pub(crate) port_capacity: Entries,
    pub(crate) loads: RawMap,
    pub(crate) expired: RawMap,
    pub(crate) outcomes: RawMap,
    pub(crate) own_backends: RawMap,
    pub(crate) traffic: Traffic,
    pub(crate) policy: PinnedPolicy,
    sizes: MapSizes,
    links: PathBuf,
    pins: Pins,
    migration: Option<Migration>,
    pub(crate) tcx: bool,
    /// A copy of the BPF programs with tracing enabled. It is attached instead of the normal copy
    /// while a trace runs.
    traced: Option<Traced>,
    /// Whether the attached BPF programs are being replaced by another copy, such as one with
    /// tracing enabled, and some hooks still run the previous copy.
    pub(crate) swapping: bool,
}

/// A newly loaded copy of the BPF programs that is about to replace the copy in use.
struct Replacement {
    programs: Programs,
    path: BpfPath,
}

impl std::fmt::Debug for Bpf {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Bpf").field("links", &self.links).field("tcx", &self.tcx).finish()
    }
}

/// The maps that are pinned in addition to those of [`MapId`], [`traffic::MAPS`] and
/// [`policy::MAPS`].
const OWN_MAPS: [&str; 14] = [
    share::SHARES,
    share::SURPLUS,
    map::SENT_TO,
    map::MAGLEV,
    map::COUNTERS,
    map::FLOWS,
    map::FLOWS_NEW,
    map::VIP_CLIENTS,
    map::TURNS,
    map::LOADS,
    map::EXPIRED,
    map::OUTCOMES,
    map::OWN_BACKENDS,
    map::AFFINITY,
];

/// The maps that an upgrade does not [copy](pins::carry_over) from their earlier version at
/// startup.
///
/// Counters are summed over all versions, and flows migrate later. `MAGLEV` is filled by the first
/// reconciliation, before any program is attached.
const NOT_CARRIED: [&str; 5] =
    [map::COUNTERS, map::FLOWS, map::FLOWS_NEW, map::MAGLEV, traffic::EVENTS];

/// The maps that an upgrade copies twice. The old BPF programs keep writing to the earlier version
/// after the first copy, so it is copied again once they are detached.
const WRITTEN_BY_PROGRAMS: [&str; 9] = [
    map::VIP_CLIENTS,
    map::TURNS,
    map::LOADS,
    map::OUTCOMES,
    map::AFFINITY,
    traffic::COUNTS,
    traffic::VIOLATIONS,
    policy::STREAMS,
    policy::DATAGRAMS,
];

/// The names of the pinned maps, apart from [the maps with ESP keys](esp_maps).
fn pinned_maps() -> impl Iterator<Item = &'static str> {
    let policy = policy::MAPS.into_iter().filter(|name| *name != MapId::PolicyNetns.name());
    MapId::ALL.map(MapId::name).into_iter().chain(OWN_MAPS).chain(traffic::MAPS).chain(policy)
}

/// The programs that run when a process on this host binds a socket, with their attach types.
const GUARDS: [(&str, u32); 2] =
    [(prog::BIND4, bpf_sys::CGROUP_BIND4), (prog::BIND6, bpf_sys::CGROUP_BIND6)];

impl Bpf {
    /// Loads the BPF object, reusing any maps that are already pinned. If a map has a new version,
    /// the entries of the earlier version are copied into it. The flow tables are an exception:
    /// they [migrate](migration) later.
    pub(crate) fn load(
        pin_dir: &Path,
        sizes: &MapSizes,
        tcx: bool,
        encrypt: bool,
    ) -> Result<Self, OpenError> {
        // Only the first network namespace shows this sysctl.
        let jit = fs::read_to_string("/proc/sys/net/core/bpf_jit_enable");
        let path = match (encrypt, jit.is_ok_and(|it| it.trim() == "0")) {
            (true, true) => BpfPath::Refused("the sysctl net.core.bpf_jit_enable is 0".to_owned()),
            (true, false) => BpfPath::On,
            (false, _) => BpfPath::Off,
        };
        let mut bpf = with_fallback(path, |path| Self::load_with(pin_dir, sizes, tcx, path))?;
        bpf.programs.keep();
        bpf.release_unused_keys()?;
        Ok(bpf)
    }

    fn load_with(
        pin_dir: &Path,
        sizes: &MapSizes,
        tcx: bool,
        path: BpfPath,
    ) -> Result<Self, LoadError> {
        let (links, path_of) = (pins::links(pin_dir), |name| pins::path(pin_dir, name));
        let io = |what: &str, path: &Path| {
            let what = format!("cannot {what} {}", path.display());
            move |source| OpenError::Io { what, source }
        };
        let names = pinned_maps().chain(esp_maps::NAMES);
        let directories = names.filter_map(|name| Some(path_of(name).parent()?.to_owned()));
        for path in directories.chain([links.clone()]) {
            fs::create_dir_all(&path).map_err(io("create", &path))?;
        }
        Source::set_aside(pin_dir, sizes).map_err(io("resize the flow tables in", pin_dir))?;
        let source = Source::find(pin_dir);
        let upgraded = source.as_ref().filter(|old| !old.is_resized);
        let flows = upgraded.map_or(sizes.flows, |old| old.capacity.max(sizes.flows));
        let sizes = MapSizes { flows, ..*sizes };
        let mut variant = Variant::standard(pin_dir, sizes, &path);
        variant.migration.clone_from(&source);
        let mut programs = Programs::open(variant)?;
        let open = |name, sizes| open_map(&path_of(name), sizes);
        let mut maps = BTreeMap::new();
        for id in MapId::ALL {
            maps.insert(id, CachedMap::new(open(id.name(), codec::sizes(id))?.0));
        }
        let capacity = |id: MapId| open(id.name(), codec::sizes(id)).map(|(_, max)| max as usize);
        let port_capacity = Entries {
            ports: capacity(MapId::Published)?,
            pairs: capacity(MapId::Bindings)?,
            shared: capacity(MapId::SharedPorts)?,
        };
        let (flows, flow_capacity) = open(map::FLOWS, (size_of::<FlowKey>(), size_of::<Flow>()))?;
        let shares =
            Shares::open(pin_dir, flow_capacity, |table, size| sizes.has_shares(table, size))?;
        let mut counters = vec![open(map::COUNTERS, (4, 8))?.0];
        let (loads, _) = open(map::LOADS, (8, size_of::<Load>()))?;
        let (expired, _) = open(map::EXPIRED, (8, 8))?;
        let (outcomes, _) = open(map::OUTCOMES, (8, size_of::<Outcomes>()))?;
        let (own_backends, _) = open(map::OWN_BACKENDS, (8, 8))?;
        let maglev = Arc::new(open_shared_array(&path_of(map::MAGLEV))?);
        let uncached = |id: MapId| open(id.name(), codec::sizes(id)).map(|(map, _)| map);
        let patches = Patches::new(
            uncached(MapId::Endpoints)?,
            uncached(MapId::Services)?,
            uncached(MapId::Routes)?,
            Arc::clone(&maglev),
        );
        let sent_to = SentTo(open_shared_array(&path_of(map::SENT_TO))?.into());
        let traffic = open_traffic(pin_dir)?;
        let policy = PinnedPolicy::open(pin_dir)?;
        let mut in_use: Vec<_> = pinned_maps().map(|name| (name, path_of(name))).collect();
        let esp = (path == BpfPath::On).then(|| EspMaps::open(pin_dir)).transpose()?;
        in_use.extend(esp_maps::pins(pin_dir).filter(|_| esp.is_some()));
        for (version, earlier) in pins::earlier(pin_dir, map::COUNTERS) {
            if earlier.sizes() == counters[0].sizes() {
                in_use.push((map::COUNTERS, pins::path_at(pin_dir, map::COUNTERS, version)));
                counters.push(earlier);
            }
        }
        let old_tables = source.iter().flat_map(Source::pins);
        in_use.extend(old_tables.map(|(name, path)| (name, path.to_owned())));
        let mut pins = Pins::new(pin_dir);
        for (name, path) in in_use {
            pins.hold(name, path.clone()).map_err(io("open", &path))?;
        }
        for name in pinned_maps().filter(|name| !NOT_CARRIED.contains(name)) {
            pins::carry_over(pin_dir, name).map_err(io("fill", &path_of(name)))?;
        }
        let migration = source.map(|source| Migration::open(pin_dir, source)).transpose();
        let migration = migration.map_err(io("open the earlier flow tables in", pin_dir))?;
        // Load the programs only after checking the maps' layouts. The verifier would also reject a
        // mismatch, but with a less helpful message.
        programs.load_first([])?;
        Ok(Self {
            programs,
            path,
            esp,
            maps,
            maglev,
            patches,
            sent_to,
            port_capacity,
            counters,
            flows,
            flow_capacity: flow_capacity.min(sizes.flows),
            shares,
            loads,
            expired,
            outcomes,
            own_backends,
            traffic,
            policy,
            sizes,
            links,
            pins,
            migration,
            tcx,
            traced: None,
            swapping: false,
        })
    }

    pub(crate) fn is_migrating(&self) -> bool {
        self.migration.is_some()
    }

    /// The pins of `FLOWS` and `FLOWS_NEW` from which flows migrate.
    pub(crate) fn earlier_flow_tables(&self) -> Option<[&Path; 2]> {
        let [(_, established), (_, new), _] = self.migration.as_ref()?.source.pins();
        Some([established, new])
    }

    /// Tells a running flow migration that no hook runs an earlier daemon's BPF program any more,
    /// so that it can proceed.
    pub(crate) fn note_hooks_replaced(&mut self) {
        self.migration.iter_mut().for_each(Migration::note_hooks_replaced);
    }

    /// Takes the next step in moving flows from an earlier version's tables to the current ones.
    /// Returns whether the migration is complete. The next reconciliation then attaches BPF
    /// programs that use only the current tables.
    pub(crate) fn migrate(&mut self) -> Result<bool, OpenError> {
        let Some(migration) = &mut self.migration else { return Ok(false) };
        if !migration.advance().map_err(failed("cannot copy the flows"))? {
            return Ok(false);
        }
        let source = migration.source.clone();
        let Some(copy) = with_fallback(self.path.clone(), |path| self.load_copy(None, path))?
        else {
            return Ok(false);
        };
        for (_, path) in source.pins() {
            self.pins.release(path).map_err(failed("cannot unpin the old flow tables"))?;
        }
        self.migration = None;
        self.replace_programs(copy)?;
        Ok(true)
    }

    /// Loads another copy of the BPF programs, which shares the maps in use. Returns `None` if a
    /// map's pin was missing, because the copy would then use a new, empty map instead.
    fn load_copy(
        &self,
        migration: Option<Source>,
        path: BpfPath,
    ) -> Result<Option<Replacement>, LoadError> {
        let mut variant = Variant::standard(&self.pins.directory, self.sizes, &path);
        variant.migration = migration;
        let mut programs = Programs::open(variant)?;
        if !self.pins.restore().map_err(failed("cannot pin the maps"))?.is_empty() {
            return Ok(None);
        }
        let in_use = self.programs.ids.keys().copied();
        programs.load_first(in_use.filter(|name| *name != prog::TO_TAP))?;
        Ok(Some(Replacement { programs, path }))
    }

    /// Selects this copy of the BPF programs, so that the next reconciliation attaches it.
    fn replace_programs(&mut self, copy: Replacement) -> Result<(), OpenError> {
        self.programs = copy.programs;
        self.path = copy.path;
        self.swapping = true;

        self.programs.keep();
        self.release_unused_keys()
    }

    /// Unpins the maps with the ESP keys, unless encryption in the BPF programs is on. The kernel
    /// frees the maps once neither the packet process nor an attached program uses them.
    fn release_unused_keys(&mut self) -> Result<(), OpenError> {
        if self.path == BpfPath::On {
            return Ok(());
        }
        self.esp = None;
        let pin_dir = self.pins.directory.clone();
        for (_, path) in esp_maps::pins(&pin_dir) {
            self.pins.release(&path).map_err(failed("cannot unpin the maps of the BPF path"))?;
        }
        Ok(())
    }

    pub(crate) fn path(&self) -> &BpfPath {
        &self.path
    }

    /// Duplicates the descriptors of `ESP_PEERS` and `ESP_INBOUND`, if encryption in the BPF
    /// programs is on.
    pub(crate) fn esp_maps(&self) -> Option<(OwnedFd, OwnedFd)> {
        self.esp.as_ref()?.duplicate().ok()
    }

    /// Erases the keys in `ESP_PEERS` and `ESP_INBOUND`. Returns whether there were any.
    pub(crate) fn erase_keys(&self) -> io::Result<bool> {
        self.esp.as_ref().map_or(Ok(false), EspMaps::erase)
    }

    /// Returns a closure that loads a copy of the BPF programs with tracing enabled. Any thread may
    /// run it.
    ///
    /// If the kernel rejects programs that both trace and encrypt, the copy is loaded without the
    /// cipher. The packet process then decrypts everything while the trace runs. `to_tap`, the
    /// program that encrypts, stays attached in its untraced version.
    pub(crate) fn load_traced(&self) -> impl FnOnce() -> Result<Traced, OpenError> + Send + use<> {
        let names = trace::PROGRAMS.iter().map(|(_, name, _)| *name);
        // The node may get its first task or port during the trace.
        let is_usual = |name| matches!(name, prog::FROM_TASK | prog::HOST_LO);
        let names =
            Vec::from_iter(names.filter(|it| self.programs.ids.contains_key(it) || is_usual(*it)));
        let mut variant = Variant::standard(&self.pins.directory, self.sizes, &self.path);
        (variant.migration, variant.traced) = (self.migration_source(), true);
        let path = self.path.clone();
        move || {
            with_fallback(path, |path| {
                let mut variant = variant.clone();
                variant.cipher = path == BpfPath::On;
                let mut ebpf = variant.open(None)?;
                let names = names.iter().filter(|name| variant.cipher || **name != prog::TO_TAP);
                let ids = load_all(&mut ebpf, &names.copied().collect())?;
                Ok(Traced { ebpf, ids, source: variant.migration })
            })
        }
    }

    fn migration_source(&self) -> Option<Source> {
        self.migration.as_ref().map(|migration| migration.source.clone())
    }

    /// Selects the BPF programs that reconciliation attaches from now on. `Some` is a copy with
    /// packet tracing enabled, and `None` goes back to the normal programs.
    pub(crate) fn set_traced(&mut self, traced: Option<Traced>) -> io::Result<()> {
        if let Some(source) = traced.as_ref().and_then(|traced| traced.source.as_ref())
            && !self.is_migrating()
        {
            // The flow migration ended while the traced copy was loading. The loader may have
            // pinned empty maps at the paths of the old flow tables, so remove those pins again.
            source.pins().into_iter().try_for_each(|(_, path)| self.pins.release(path))?;
            return Err(io::Error::other("the flow tables have just been migrated: try again"));
        }
        // If a pin was missing while the traced copy was loaded, that copy has a new, empty map and
        // would drop every packet.
        for (name, id) in traced.iter().flat_map(|traced| &traced.ids) {
            let untraced_maps =
                self.programs.ids.get(name).map_or(Ok(Vec::new()), |id| bpf_sys::maps_of(*id))?;
            let traced_maps = bpf_sys::maps_of(*id)?;
            if untraced_maps
                .iter()
                .any(|map| self.pins.contains(*map) && !traced_maps.contains(map))
            {
                return Err(io::Error::other("another process removed pinned maps: try again"));
            }
        }
        self.swapping |= traced.is_some() || self.traced.is_some();
        self.traced = traced;
        Ok(())
    }

    /// The copy with tracing enabled, if the program `name` is to be attached from it.
    fn traced_with(&self, name: &str) -> Option<&Traced> {
        self.traced.as_ref().filter(|traced| traced.ids.contains_key(name))
    }

    /// Loads the programs of these hooks that are not loaded yet. Returns each hook whose program
    /// the kernel rejected, and why.
    pub(crate) fn load_for(&mut self, hooks: impl Iterator<Item = Hook>) -> Vec<(Hook, String)> {
        let hooks =
            Vec::from_iter(hooks.filter(|hook| !self.programs.ids.contains_key(program_of(*hook))));
        if hooks.is_empty() {
            return Vec::new();
        }
        let names = BTreeSet::from_iter(hooks.iter().copied().map(program_of));
        let mut refusals = match self.programs.load(names) {
            Ok(refusals) => refusals,
            Err(error) => {
                // The next attempt needs the right pins. A round reports it if this fails.
                let _ = self.pins.restore();
                return hooks.into_iter().map(|hook| (hook, error.to_string())).collect();
            }
        };
        self.programs.keep();

        // The kernel may have rejected the cipher's code. All programs are then replaced by copies
        // that do not encrypt.
        if let Some(refusal) = refusals.get(prog::FROM_BARE).filter(|_| self.path == BpfPath::On)
            && let path = BpfPath::Refused(refusal.summary.clone())
            && let Ok(Some(mut copy)) = self.load_copy(self.migration_source(), path)
            && copy.programs.load([prog::FROM_BARE].into()).is_ok_and(|refused| refused.is_empty())
        {
            match self.replace_programs(copy) {
                Ok(()) => refusals.remove(prog::FROM_BARE),
                Err(error) => refusals.insert(prog::FROM_BARE, error.into()),
            };
        }
        let refusal = |hook| Some((hook, refusals.get(program_of(hook))?.error.to_string()));
        hooks.into_iter().filter_map(refusal).collect()
    }

    /// Writes [`map::GROUPS_UNTIL`] for each copy of the programs. A failure loses no packet: nodes
    /// then get groups for which they have no listener.
    pub(crate) fn set_groups_until(&mut self, deadline_ns: u64) {
        self.programs.set_groups_until(deadline_ns);
        if let Some(traced) = &mut self.traced {
            programs::set_groups_until(&mut traced.ebpf, deadline_ns);
        }
    }

    pub(crate) fn map(&self, id: MapId) -> &CachedMap {
        &self.maps[&id]
    }

    /// Drops the cached map entries, so that the next reconciliation sees what other processes
    /// changed in the maps.
    pub(crate) fn invalidate_cache(&self) {
        self.maps.values().for_each(CachedMap::forget);
    }

    fn program(&self, hook: Hook) -> io::Result<BorrowedFd<'_>> {
        self.program_named(program_of(hook))
    }

    fn program_named(&self, name: &str) -> io::Result<BorrowedFd<'_>> {
        let program = match self.traced_with(name) {
            Some(traced) => programs::loaded_in(&traced.ebpf, name),
            None => self.programs.get(name),
        };
        program.ok_or_else(|| io::Error::other("the program is not loaded"))
    }

    /// Whether this is the id of the program that should be attached at the hook.
    pub(crate) fn is_current(&self, hook: Hook, program: u32) -> bool {
        let name = program_of(hook);
        let ids = self.traced_with(name).map_or(&self.programs.ids, |traced| &traced.ids);
        ids.get(name) == Some(&program)
    }

    /// Whether a BPF program is ours: either this daemon loaded it, or it uses our maps. The second
    /// test recognises the programs of an earlier daemon.
    pub(crate) fn is_ours(&self, program: u32) -> bool {
        let is_our_map = |map: &u32| self.pins.contains(*map);
        self.programs.ids.values().any(|id| *id == program)
            || bpf_sys::maps_of(program).is_ok_and(|maps| maps.iter().any(is_our_map))
    }

    /// Pins our maps again where a pin was removed or replaced. See [`Pins::restore`].
    pub(crate) fn restore_pins(&self) -> io::Result<Vec<&'static str>> {
        self.programs.restore_pins();
        self.pins.restore()
    }

    /// Attaches our `bind` hooks at the root cgroup, so that processes on this host see published
    /// ports as in use. Returns a description of each change.
    pub(crate) fn guard_ports(&self) -> io::Result<Vec<String>> {
        if let Some(reason) = &self.programs.guard_error {
            return Err(io::Error::other(reason.clone()));
        }
        let mut changes = Vec::new();
        for (name, kind) in GUARDS {
            let (path, program) = (self.links.join(name), self.program_named(name)?);
            if let Ok(link) = bpf_sys::open_pin(&path)
                && let Ok(Some(attached)) = bpf_sys::program_at(link.as_fd())
            {
                if self.programs.ids.get(name) == Some(&attached) {
                    continue;
                }
                if bpf_sys::update_link(link.as_fd(), program).is_ok() {
                    changes.push(format!("change program {name}"));
                    continue;
                }
            }
            bpf_sys::prepare_pin_path(&path)?;
            let root = fs::File::open(cgroup_root()?)?;
            let link = bpf_sys::attach_cgroup(program, root.as_fd(), kind)?;
            bpf_sys::pin(link.as_fd(), &path)?;
            changes.push(format!("create program {name}"));
        }
        Ok(changes)
    }

    /// Lists the pinned tcx links. The info is all zeros for a pin that is not a tcx link.
    pub(crate) fn pinned(&self) -> io::Result<Vec<(Hook, TcxInfo)>> {
        let mut found = Vec::new();
        let newer = pins::list(&pins::newer_links(&self.pins.directory))?;
        for path in pins::list(&self.links)?.into_iter().chain(newer) {
            let hook = path.file_name().and_then(|name| hook_named(name.to_str()?));
            let Some(hook) = hook.filter(|hook| self.pin_of(*hook) == path) else { continue };
            // A file that is not a BPF object still blocks the pin's path. List it like a dead tcx
            // link, so that it gets cleaned up.
            let Ok(link) = bpf_sys::open_pin(&path) else {
                found.push((hook, TcxInfo::default()));
                continue;
            };
            found.push((hook, bpf_sys::link_info(link.as_fd())?.unwrap_or_default()));
        }
        Ok(found)
    }

    /// Runs the hook's program on a frame. See [`bpf_sys::test_run`].
    pub(crate) fn test_run(
        &self,
        hook: Hook,
        ifindex: u32,
        frame: &[u8],
        flags: u32,
    ) -> io::Result<(i32, Vec<u8>)> {
        bpf_sys::test_run(self.program(hook)?, ifindex, frame, flags)
    }

    /// Whether the hook's program is attached by a pinned tcx link.
    ///
    /// Tasks' interfaces use clsact filters instead. Creating a tcx link waits for an RCU grace
    /// period under the RTNL lock (`tcx_entry_sync`, measured at 15 ms), which would delay every
    /// task start on the machine.
    ///
    /// The exception is `to_task`, whose tcx link every release expects in [`pins::newer_links`].
    pub(crate) fn is_pinned(&self, hook: Hook) -> bool {
        self.tcx && !matches!(hook, Hook::FromTask(_) | Hook::TaskLo(_) | Hook::ToFixedMac(_))
    }

    /// Where the hook's tcx link is pinned.
    fn pin_of(&self, hook: Hook) -> PathBuf {
        match hook {
            Hook::ToTap(_) | Hook::ToTask(_) => {
                pins::newer_links(&self.pins.directory).join(pin_name(hook))
            }
            _ => self.links.join(pin_name(hook)),
        }
    }

    fn unpin(&self, hook: Hook) -> io::Result<()> {
        match fs::remove_file(self.pin_of(hook)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Attaches the hook's program to an interface, or replaces the program that is there.
    /// `ifindex` refers to the socket's network namespace, or with tcx to the calling thread's
    /// namespace.
    pub(crate) fn attach(
        &self,
        socket: &mut Socket,
        hook: Hook,
        ifindex: u32,
    ) -> Result<(), OpError> {
        let program = self.program(hook)?;
        let path = self.pin_of(hook);
        let link_at = |path: &Path| {
            let link = bpf_sys::open_pin(path).ok()?;
            let attached = bpf_sys::link_info(link.as_fd()).ok()??;
            (attached.ifindex == ifindex).then_some(link)
        };

        // If the hook already has a tcx link, swap the program into it, even if this release would
        // attach a tc filter there. Removing the link would be slow, because that waits for an RCU
        // grace period.
        if let Some(link) = link_at(&path) {
            return Ok(bpf_sys::update_link(link.as_fd(), program)?);
        }

        // tcx refuses a program that the interface has already, so the hook takes that link over.
        if let Some(former) = twin_of(hook, ifindex).map(|twin| self.pin_of(twin))
            && let Some(link) = link_at(&former)
        {
            bpf_sys::update_link(link.as_fd(), program)?;
            return Ok(fs::rename(former, path)?);
        }

        if !self.is_pinned(hook) {
            let (parent, name) = (parent_of(hook), program_of(hook));
            rtnl::add_clsact(socket, ifindex)?;
            rtnl::set_filter(socket, ifindex, parent, program, name)?;
            return Ok(self.unpin(hook)?);
        }
        bpf_sys::prepare_pin_path(&path)?;
        let link = attach_tcx(hook, program, ifindex)?;
        Ok(bpf_sys::pin(link.as_fd(), &path)?)
    }

    /// Detaches the hook's program. `ifindex` is the interface's index in the socket's namespace,
    /// or `None` if the interface is gone.
    pub(crate) fn detach(
        &self,
        socket: &mut Socket,
        hook: Hook,
        ifindex: Option<u32>,
    ) -> Result<(), OpError> {
        // The kernel frees an unpinned link later. Until then its program runs, and cannot be
        // attached there again. Waiting takes an RCU grace period, which is too long for each task.
        if self.is_pinned(hook)
            && !matches!(hook, Hook::ToTask(_))
            && let Ok(link) = bpf_sys::open_pin(&self.pin_of(hook))
            && let Ok(Some(attached)) = bpf_sys::link_info(link.as_fd())
            && Some(attached.ifindex) == ifindex
        {
            bpf_sys::detach_link(link.as_fd())?;
        }

        self.unpin(hook)?;
        if self.is_pinned(hook) {
            return Ok(());
        }
        let Some(ifindex) = ifindex else { return Ok(()) };
        match rtnl::delete_filter(socket, ifindex, parent_of(hook)) {
            // The filter, its qdisc or its interface is already gone.
            Err(error)
                if [libc::ENOENT, libc::EINVAL, libc::ENODEV].iter().any(|e| error.is(*e)) =>
            {
                Ok(())
            }
            // Only the filter is deleted, not the clsact qdisc. Other software may have created the
            // qdisc or be about to use it, and it has no effect while it is empty.
            other => Ok(other?),
        }
    }

    /// Unpins the versions of our maps that this daemon does not use, and returns what it removed.
    /// Call it once no attached program uses them.
    pub(crate) fn remove_other_versions(&self) -> io::Result<Vec<String>> {
        // The previous daemon's BPF programs kept writing to the old maps after these were copied
        // at startup. So copy the entries that were added since.
        for name in WRITTEN_BY_PROGRAMS {
            pins::carry_over(&self.pins.directory, name)?;
        }
        self.pins.remove_unused()
    }

    /// Opens the earlier version of `LOADS`, the map of each backend's flow counts. After an
    /// upgrade, that version stays pinned until its entries have been copied to the current one.
    pub(crate) fn earlier_loads(&self) -> Option<RawMap> {
        pins::earlier(&self.pins.directory, map::LOADS).next().map(|(_, loads)| loads)
    }

    /// Sums a counter over all CPUs, and over the versions of the map.
    pub(crate) fn counter(&self, counter: Counter) -> u64 {
        let key = (counter as u32).to_ne_bytes();
        let values = self.counters.iter().filter_map(|map| map.get(&key).ok().flatten());
        let bytes: Vec<u8> = values.flatten().collect();

        let (words, _) = bytes.as_chunks();
        words.iter().copied().map(u64::from_ne_bytes).fold(0, u64::wrapping_add)
    }
}

fn failed(what: &'static str) -> impl FnOnce(io::Error) -> OpenError {
    move |source| OpenError::Io { what: what.into(), source }
}

/// Finds the mount point of the cgroup v2 root.
pub(crate) fn cgroup_root() -> io::Result<PathBuf> {
    let mounts = procfs::process::Process::myself().and_then(|own| own.mountinfo());
    let mounts = mounts.map_err(io::Error::other)?;
    let root = mounts.into_iter().find(|mount| mount.fs_type == "cgroup2" && mount.root == "/");
    root.map(|mount| mount.mount_point).ok_or_else(|| io::Error::other("cgroup2 is not mounted"))
}

fn open_traffic(pin_dir: &Path) -> Result<Traffic, OpenError> {
    let open = |name, sizes| open_map(&pins::path(pin_dir, name), sizes).map(|(map, _)| map);
    let (key, state) = (size_of::<traffic::Key>(), pins::path(pin_dir, traffic::STATE));
    Traffic::new(
        open(traffic::COUNTS, (key, size_of::<traffic::Counts>()))?,
        open(traffic::VIOLATIONS, (key, size_of::<traffic::Counts>()))?,
        open(traffic::QUOTAS, (key, 8))?,
        open(traffic::EVENTS, (0, size_of::<traffic::Event>()))?,
        open_shared_array(&state)?,
    )
    .map_err(|source| OpenError::Io { what: format!("cannot use {}", state.display()), source })
}

fn open_shared_array(path: &Path) -> Result<SharedArray, OpenError> {
    let failed = |source| OpenError::Io { what: format!("cannot map {}", path.display()), source };
    let fd = bpf_sys::open_pin(path).map_err(failed)?;
    let (key, value, entries) = bpf_sys::map_info(fd.as_fd()).map_err(failed)?;
    if (key, value) != (4, 8) {
        let found = (key, value);
        return Err(OpenError::Layout { path: path.to_owned(), found, expected: (4, 8) });
    }
    SharedArray::map(fd.as_fd(), entries as usize).map_err(failed)
}

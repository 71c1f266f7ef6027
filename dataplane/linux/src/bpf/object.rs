//! Loads the BPF object file, with options such as tracing and encryption. If the kernel rejects
//! the programs with encryption enabled, they are loaded again without it.

use std::{
    collections::{BTreeMap, BTreeSet},
    os::fd::AsFd,
    path::{Path, PathBuf},
    thread,
};

use aya::{
    Ebpf, EbpfLoader,
    maps::ProgramArray,
    programs::{CgroupSockAddr, ProgramError, SchedClassifier},
};
use mesh_ebpf_abi::{
    NETNS, esp, prog,
    trace::{EVENTS, TRACING},
};
use mesh_net_types::with_sources;
use parking_lot::Mutex;

use super::{
    BpfPath, MapSizes, Source, esp_maps,
    kept::{Kept, digest},
    pinned_maps, pins,
};
use crate::{bpf_sys, error::OpenError, trace};

/// The BPF programs, prebuilt by `cargo xtask ebpf`.
static OBJECT: &[u8] = aya::include_bytes_aligned!("../../../../ebpf/mesh.bpf.o");

/// The maximum number of characters of the verifier's log that a [`BpfPath::Refused`] quotes.
const QUOTE_MAX: usize = 160;

/// The ids of loaded programs, by name.
pub(super) type ProgramIds = BTreeMap<&'static str, u32>;

/// Why a copy of the object could not be loaded.
#[derive(Debug)]
pub(super) struct LoadError {
    /// The whole error, which may hold the verifier's log.
    pub(super) error: OpenError,
    /// A one-line summary of the error.
    pub(super) summary: String,
}

impl From<OpenError> for LoadError {
    fn from(error: OpenError) -> Self {
        Self { summary: error.to_string(), error }
    }
}

impl LoadError {
    fn of_program(name: &str, error: &ProgramError) -> Self {
        let detail = format!("program {name}: {}", with_sources(error));
        let summary = match error {
            ProgramError::LoadError { io_error, verifier_log } => {
                let log = verifier_log.to_string();
                format!("program {name}: {}", verdict(&log).unwrap_or_else(|| io_error.to_string()))
            }
            _ => detail.clone(),
        };
        Self { error: OpenError::Load(detail), summary }
    }
}

/// Extracts why the verifier rejected a program: the last line of its log, ignoring the statistics.
fn verdict(log: &str) -> Option<String> {
    const STATISTICS: [&str; 4] = ["processed ", "verification time ", "stack depth ", "subprog "];
    let is_statistic = |line: &str| STATISTICS.iter().any(|start| line.starts_with(start));
    let line = log.lines().map(str::trim).rfind(|line| !line.is_empty() && !is_statistic(line))?;
    Some(line.chars().take(QUOTE_MAX).collect())
}

/// Calls `load` with `path`. If that fails while encryption in the BPF programs is on, calls it
/// again with that encryption off.
pub(super) fn with_fallback<T>(
    path: BpfPath,
    load: impl Fn(BpfPath) -> Result<T, LoadError>,
) -> Result<T, OpenError> {
    let was_on = path == BpfPath::On;
    match load(path) {
        Err(refusal) if was_on => load(BpfPath::Refused(refusal.summary)),
        other => other,
    }
    .map_err(|failure| failure.error)
}

/// The options with which one copy of the BPF object is loaded.
#[derive(Debug, Clone)]
pub(super) struct Variant {
    pub(super) pin_dir: PathBuf,
    sizes: MapSizes,
    /// Set while an upgrade migrates flows to a new version of the flow maps. It identifies the old
    /// maps, which the BPF programs must also use until the migration ends.
    pub(super) migration: Option<Source>,
    /// Whether packet tracing is enabled in the BPF programs.
    pub(super) traced: bool,
    /// Whether the loaded programs use the pinned maps that hold the ESP keys. Otherwise they get
    /// private placeholder maps.
    shares_keys: bool,
    /// Whether the BPF programs include the code that encrypts and decrypts.
    pub(super) cipher: bool,
}

impl Variant {
    /// The options for normal operation, when no flows are being migrated and no trace runs.
    pub(super) fn standard(pin_dir: &Path, sizes: MapSizes, path: &BpfPath) -> Self {
        let on = *path == BpfPath::On;
        let pin_dir = pin_dir.to_owned();
        Self { pin_dir, sizes, migration: None, traced: false, shares_keys: on, cipher: on }
    }

    /// Opens what a daemon has kept of this variant with the maps that are pinned now. Returns
    /// `None` if nothing can be kept.
    pub(super) fn find_kept(&self) -> Option<Kept> {
        // Such programs are soon replaced, and would keep the old flow tables alive.
        if self.migration.is_some() {
            return None;
        }

        let mut maps = Vec::new();
        for name in self.shared_maps() {
            let map = bpf_sys::open_pin(&pins::path(&self.pin_dir, name)).ok()?;
            maps.push(bpf_sys::map_id(map.as_fd()).ok()?);
        }

        // The text has every option, also one that is added later. A release may change the loader.
        let settings = format!("{} {self:?}", env!("CARGO_PKG_VERSION"));
        let inputs = (OBJECT, settings, bpf_sys::netns_cookie().ok()?, maps);
        Some(Kept::find(&self.pin_dir, digest(inputs)))
    }

    /// The maps that all copies of the programs use.
    pub(super) fn shared_maps(&self) -> Vec<&'static str> {
        let mut names = Vec::from_iter(pinned_maps());
        if self.shares_keys {
            names.extend(esp_maps::NAMES);
        }
        names
    }

    /// Opens the pinned maps, and creates and pins those that are missing. Loads no program.
    pub(super) fn open(&self, kept: Option<&Kept>) -> Result<Ebpf, OpenError> {
        let cookie = bpf_sys::netns_cookie().map_err(|source| OpenError::Io {
            what: "cannot read the cookie of this network namespace".to_owned(),
            source,
        })?;
        let Self { pin_dir, sizes, .. } = self;
        let mut loader = EbpfLoader::new();
        loader.override_global(NETNS, &cookie, true);
        if self.traced {
            loader.override_global(TRACING, &1u64, true).map_max_entries(EVENTS, trace::EVENTS_MAX);
        }
        if self.cipher {
            loader.override_global(esp::ENABLED, &1u64, true);
        }
        for (name, path) in kept.into_iter().flat_map(Kept::pins) {
            loader.map_pin_path(name, path);
        }
        for name in self.shared_maps() {
            loader.map_pin_path(name, pins::path(pin_dir, name));
        }
        if !self.shares_keys {
            for name in esp_maps::NAMES {
                loader.map_max_entries(name, 1);
            }
        }
        if let Some(source) = &self.migration {
            source.configure(&mut loader, sizes);
        }
        let cpus = aya::util::nr_cpus().map_err(|(what, source)| OpenError::Io {
            what: format!("cannot read {what}"),
            source,
        })?;
        for (name, size) in sizes.capacities(cpus as u32) {
            loader.map_max_entries(name, size.max(1));
        }
        loader.load(OBJECT).map_err(|error| OpenError::Load(with_sources(&error)))
    }
}

/// Loads those of these programs that are tc programs, and returns the id or the error of each. The
/// verifier runs on the calling thread, so each program gets a thread.
pub(super) fn load_each(
    ebpf: &mut Ebpf,
    names: &BTreeSet<&'static str>,
) -> BTreeMap<&'static str, Result<u32, LoadError>> {
    let programs = ebpf.programs_mut().filter_map(|(name, program)| {
        Some((*names.get(name)?, <&mut SchedClassifier>::try_from(program).ok()?))
    });
    let (queue, loaded) = (Mutex::new(Vec::from_iter(programs)), Mutex::new(BTreeMap::new()));
    let next = || queue.lock().pop();
    let work = || {
        while let Some((name, program)) = next() {
            let id = program.load().and_then(|()| Ok(program.info()?.id()));
            let id = id.map_err(|error| LoadError::of_program(name, &error));
            loaded.lock().insert(name, id);
        }
    };
    thread::scope(|scope| {
        // If a thread cannot be started, the others do its work.
        (1..names.len()).for_each(|_| drop(thread::Builder::new().spawn_scoped(scope, work)));
        work();
    });
    for name in names {
        // A failure is harmless: packets then reach the program through the TAP.
        let _ = add_shortcut(ebpf, name);
    }
    loaded.into_inner()
}

/// Like [`load_each`], but fails if any program does.
pub(super) fn load_all(
    ebpf: &mut Ebpf,
    names: &BTreeSet<&'static str>,
) -> Result<ProgramIds, LoadError> {
    load_each(ebpf, names).into_iter().map(|(name, id)| Ok((name, id?))).collect()
}

/// Passes every tc program through the verifier, and pins nothing. Returns the first refusal in one
/// line. The cipher and the `bind` hooks are left out, because a node can do without them.
pub(crate) fn verify_programs() -> Result<(), String> {
    let mut loader = EbpfLoader::new();
    for (name, _) in MapSizes::default().capacities(1) {
        loader.map_max_entries(name, 1);
    }
    let mut ebpf = loader.load(OBJECT).map_err(|error| {
        let text = with_sources(&error);
        verdict(&text).unwrap_or(text)
    })?;

    for (name, program) in ebpf.programs_mut().filter(|(name, _)| *name != prog::CIPHER_TEST) {
        if let Ok(program) = <&mut SchedClassifier>::try_from(program) {
            program.load().map_err(|error| LoadError::of_program(name, &error).summary)?;
        }
    }
    Ok(())
}

/// Lets the other programs jump to this one, if it is one of the TAP's two.
fn add_shortcut(ebpf: &mut Ebpf, name: &str) -> Option<()> {
    let index = match name {
        prog::TO_TAP => esp::SHORTCUT_TO_TAP,
        prog::FROM_SEALED => esp::SHORTCUT_FROM_SEALED,
        _ => return None,
    };
    let program = ebpf.program(name)?.fd().ok()?.try_clone().ok()?;
    ProgramArray::try_from(ebpf.map_mut(esp::SHORTCUTS)?).ok()?.set(index, &program, 0).ok()
}

pub(super) fn load_guard(ebpf: &mut Ebpf, name: &str) -> Result<u32, ProgramError> {
    let missing = || ProgramError::InvalidName { name: name.to_owned() };
    let program: &mut CgroupSockAddr = ebpf.program_mut(name).ok_or_else(missing)?.try_into()?;
    program.load()?;
    Ok(program.info()?.id())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_quotes_the_verdict_and_not_the_statistics() {
        let log = "12: (85) call pc+40\ncombined stack size of 3 calls is 544. Too large\n\
                   verification time 912 usec\nstack depth 32+248+264\n\
                   subprog 2 (after) static insns_self 0 insns_total 0 stack 0\n\
                   processed 3100 insns (limit 1000000)\n";
        let last = "combined stack size of 3 calls is 544. Too large";
        assert_eq!(verdict(log).as_deref(), Some(last));
        assert_eq!(verdict("processed 0 insns\n"), None);
        assert_eq!(verdict(&"x".repeat(4096)).map(|line| line.len()), Some(QUOTE_MAX));
    }
}

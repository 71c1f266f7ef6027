//! Where maps are pinned, and how the pins of other versions are migrated and removed.
//!
//! A map is pinned at `<pin_dir>/v<version>/maps/<NAME>`. A daemon removes the pins of versions
//! that it does not use. So a downgrade deletes the newer maps, and a later upgrade cannot pick up
//! stale entries from them.

use std::{
    fs, io,
    os::fd::{AsFd, OwnedFd},
    path::{Path, PathBuf},
};

use mesh_ebpf_abi::{SCHEMA, map};

use crate::{
    bpf_sys::{self, RawMap},
    error::OpenError,
};

/// The pin of one version of a map.
pub(super) fn path_at(pin_dir: &Path, name: &str, version: u32) -> PathBuf {
    pin_dir.join(format!("v{version}/maps/{name}"))
}

/// The pin of a map's current version.
pub(crate) fn path(pin_dir: &Path, name: &str) -> PathBuf {
    path_at(pin_dir, name, map::version(name))
}

/// The directory of the pinned BPF links. It is the same in every release.
pub(super) fn links(pin_dir: &Path) -> PathBuf {
    pin_dir.join(format!("v{SCHEMA}/links"))
}

/// The directory of the nft tables' backups. The teardown of every release removes it.
pub(crate) fn nft(pin_dir: &Path) -> PathBuf {
    pin_dir.join(format!("v{SCHEMA}/nft"))
}

/// The version number in the path of the [`newer_links`] directory.
const NEWER_LINKS: u32 = 3;

/// The pin directory for the tcx links of `to_task` and `to_tap`. It must not change, since an
/// upgrade takes the links over.
pub(super) fn newer_links(pin_dir: &Path) -> PathBuf {
    pin_dir.join(format!("v{NEWER_LINKS}/links"))
}

/// Opens a pinned map whose key and value must have these sizes. Also returns its capacity.
pub(super) fn open_map(path: &Path, expected: (usize, usize)) -> Result<(RawMap, u32), OpenError> {
    let failed = |source| OpenError::Io { what: format!("cannot open {}", path.display()), source };
    let map = RawMap::open(path).map_err(failed)?;
    let (key, value, entries) = bpf_sys::map_info(map.as_fd()).map_err(failed)?;
    if (key, value) != expected {
        return Err(OpenError::Layout { path: path.to_owned(), found: (key, value), expected });
    }
    Ok((map, entries))
}

/// Opens the earlier versions of a map that are still pinned, the newest first.
pub(super) fn earlier(pin_dir: &Path, name: &str) -> impl Iterator<Item = (u32, RawMap)> {
    (1..map::version(name)).rev().filter_map(move |version| {
        Some((version, RawMap::open(&path_at(pin_dir, name, version)).ok()?))
    })
}

/// Copies missing entries from a map's previous version into the current version, and pads their
/// values with zeros. This is idempotent. A version with a different key size is not carried over.
pub(super) fn carry_over(pin_dir: &Path, name: &str) -> io::Result<()> {
    let Some((_, old)) = earlier(pin_dir, name).next() else { return Ok(()) };
    let new = RawMap::open(&path(pin_dir, name))?;
    let ((key_size, value_size), (old_key_size, old_value_size)) = (new.sizes(), old.sizes());
    if old_key_size != key_size || old_value_size > value_size {
        return Ok(());
    }
    // In an array map every index always exists, so all zeros stands for "no entry".
    let is_set = |value: &[u8]| value.iter().any(|byte| *byte != 0);
    for (key, mut value) in old.dump(usize::MAX)? {
        if is_set(&value) && !new.get(&key)?.is_some_and(|value| is_set(&value)) {
            value.resize(value_size, 0);
            match new.put(&key, &value) {
                Err(error) if error.raw_os_error() == Some(libc::E2BIG) => break,
                other => other?,
            }
        }
    }
    Ok(())
}

/// Lists the subdirectories `v<version>` of `pin_dir`, each with its version number.
fn directories(pin_dir: &Path) -> io::Result<Vec<(u32, PathBuf)>> {
    let numbered = |path: PathBuf| {
        let version = path.file_name()?.to_str()?.strip_prefix('v')?.parse().ok()?;
        Some((version, path))
    };
    Ok(list(pin_dir)?.into_iter().filter_map(numbered).collect())
}

pub(crate) fn list(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

/// Unpins all versions of all maps, and all BPF links.
pub(crate) fn remove_all(pin_dir: &Path) -> io::Result<()> {
    directories(pin_dir)?.into_iter().try_for_each(|(_, path)| fs::remove_dir_all(path))
}

struct Pin {
    name: &'static str,
    path: PathBuf,
    map: OwnedFd,
    id: u32,
}

/// The pins in use. Their maps are kept open, so that a removed pin can be restored.
pub(super) struct Pins {
    pub(super) directory: PathBuf,
    held: Vec<Pin>,
}

impl Pins {
    pub(super) fn new(pin_dir: &Path) -> Self {
        Self { directory: pin_dir.to_owned(), held: Vec::new() }
    }

    /// Opens a pinned map and keeps it open, so that [`Self::restore`] can pin it again if its file
    /// is deleted.
    pub(super) fn hold(&mut self, name: &'static str, path: PathBuf) -> io::Result<()> {
        let map = bpf_sys::open_pin(&path)?;
        let id = bpf_sys::map_id(map.as_fd())?;
        self.held.push(Pin { name, path, map, id });
        Ok(())
    }

    /// Removes a pin permanently. The kernel frees the map once no program uses it.
    pub(super) fn release(&mut self, path: &Path) -> io::Result<()> {
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => self.held.retain(|pin| pin.path != path),
        }
        Ok(())
    }

    /// Whether the map with this kernel id is one of our pinned maps.
    pub(super) fn contains(&self, id: u32) -> bool {
        self.held.iter().any(|pin| pin.id == id)
    }

    /// Restores every pin that is missing or refers to another map, so that the next daemon finds
    /// the maps that the programs use. Returns the names of the restored pins.
    pub(super) fn restore(&self) -> io::Result<Vec<&'static str>> {
        let mut done = Vec::new();
        for Pin { name, path, map, id } in &self.held {
            let pinned_id = bpf_sys::open_pin(path).and_then(|fd| bpf_sys::map_id(fd.as_fd()));
            if pinned_id.is_ok_and(|pinned_id| pinned_id == *id) {
                continue;
            }
            bpf_sys::prepare_pin_path(path)?;
            bpf_sys::pin(map.as_fd(), path)?;
            done.push(*name);
        }
        Ok(done)
    }

    /// Removes the unused versions of our maps, and the directories that hold no map in use.
    /// Returns what it removed.
    pub(super) fn remove_unused(&self) -> io::Result<Vec<String>> {
        let mut done = Vec::new();
        for (version, directory) in directories(&self.directory)? {
            let has_links = [SCHEMA, NEWER_LINKS].contains(&version);
            if !has_links && !self.held.iter().any(|pin| pin.path.starts_with(&directory)) {
                fs::remove_dir_all(&directory)?;
                done.push(format!("v{version}"));
                continue;
            }
            for path in list(&directory.join("maps"))? {
                let named = self.held.iter().find(|pin| path.ends_with(pin.name));
                let is_held = self.held.iter().any(|pin| pin.path == path);
                if let Some(Pin { name, .. }) = named.filter(|_| !is_held) {
                    fs::remove_file(&path)?;
                    done.push(format!("pin {name} of version {version}"));
                }
            }
        }
        Ok(done)
    }
}

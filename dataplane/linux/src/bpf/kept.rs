//! Keeps the loaded programs for the next daemon, which then need not have them verified again.
//!
//! They are pinned in a directory whose name is a digest of all that went into them: the object,
//! its settings and the pinned maps. So are the maps that only they use, since a program that is
//! loaded later must share those. A pin's name ends with a seal of the kernel's id for its object,
//! so another object in its place is not taken for ours.

use std::{
    collections::BTreeMap,
    fs,
    hash::{DefaultHasher, Hash, Hasher},
    io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    path::{Path, PathBuf},
};

use aya::Ebpf;

use super::pins;
use crate::bpf_sys;

/// Where the programs are pinned. It must not change, since they hold on to maps and keys.
const DIRECTORY: &str = "v5/programs";

/// The programs of one copy of the object, and their own maps.
pub(super) struct Kept {
    directory: PathBuf,
    /// A digest of the ids of the own maps. It is a part of each program's seal.
    maps: u64,
    objects: BTreeMap<String, Object>,
}

struct Object {
    fd: OwnedFd,
    id: u32,
    path: PathBuf,
}

pub(super) fn digest(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl Kept {
    /// Opens what an earlier daemon has kept under this digest of its inputs.
    pub(super) fn find(pin_dir: &Path, inputs: u64) -> Self {
        let directory = pin_dir.join(DIRECTORY).join(format!("{inputs:x}"));
        let mut kept = Self { directory, maps: 0, objects: BTreeMap::new() };

        // The maps' seals fit first, and then those of the programs that use exactly these maps.
        kept.open_sealed();
        kept.digest_maps();
        kept.open_sealed();
        kept
    }

    /// All that went into the programs.
    pub(super) fn inputs(&self) -> (&Path, u64) {
        (&self.directory, self.maps)
    }

    /// The name and the pin of each object.
    pub(super) fn pins(&self) -> impl Iterator<Item = (&str, &Path)> {
        self.objects.iter().map(|(name, object)| (name.as_str(), object.path.as_path()))
    }

    /// Begins again, with the maps of `ebpf` that are not `shared`.
    pub(super) fn with_maps(mut self, ebpf: &Ebpf, shared: &[&str]) -> io::Result<Self> {
        // The constants are in sections such as `.rodata`, of which each program may have a copy.
        let is_own = |name: &str| !name.starts_with('.') && !shared.contains(&name);

        // A pin is the only way to the descriptor of a map of any type.
        let passing = self.directory.join("passing");
        self.objects.clear();
        self.maps = 0;
        for (name, map) in ebpf.maps().filter(|(name, _)| is_own(name)) {
            bpf_sys::prepare_pin_path(&passing)?;
            map.pin(&passing).map_err(io::Error::other)?;
            let object = self.seal(name, bpf_sys::open_pin(&passing)?)?;
            self.objects.insert(name.to_owned(), object);
        }

        self.digest_maps();
        Ok(self)
    }

    fn digest_maps(&mut self) {
        self.maps = digest(Vec::from_iter(self.objects.values().map(|map| map.id)));
    }

    /// Opens each pin that has the right seal. Whatever cannot be read is loaded anew.
    fn open_sealed(&mut self) {
        for path in pins::list(&self.directory).unwrap_or_default() {
            let parts = path.file_name().and_then(|file| file.to_str()?.split_once('-'));
            if let Some((name, _)) = parts
                && let Ok(object) = bpf_sys::open_pin(&path).and_then(|fd| self.seal(name, fd))
                && object.path == path
            {
                self.objects.insert(name.to_owned(), object);
            }
        }
    }

    fn seal(&self, name: &str, fd: OwnedFd) -> io::Result<Object> {
        let (kind, id) = bpf_sys::kind_and_id(fd.as_fd())?;
        let seal = digest((&self.directory, self.maps, name, kind, id));
        Ok(Object { fd, id, path: self.directory.join(format!("{name}-{seal:x}")) })
    }

    pub(super) fn get(&self, name: &str) -> Option<BorrowedFd<'_>> {
        Some(self.objects.get(name)?.fd.as_fd())
    }

    pub(super) fn id_of(&self, name: &str) -> Option<u32> {
        Some(self.objects.get(name)?.id)
    }

    /// Keeps these programs too.
    pub(super) fn add(&mut self, ids: &BTreeMap<&'static str, u32>) -> io::Result<()> {
        for (name, id) in ids {
            let object = self.seal(name, bpf_sys::program_by_id(*id)?)?;
            self.objects.insert((*name).to_owned(), object);
        }

        // A foreign object may have taken one of the pins.
        for Object { id, path, .. } in self.objects.values() {
            let pinned = bpf_sys::open_pin(path).and_then(|fd| bpf_sys::kind_and_id(fd.as_fd()));
            if !pinned.is_ok_and(|(_, pinned)| pinned == *id) {
                remove(path)?;
            }
        }
        self.pin()
    }

    /// Pins what is not pinned, and removes all else that any daemon has kept.
    pub(super) fn pin(&self) -> io::Result<()> {
        fs::create_dir_all(&self.directory)?;
        for other in pins::list(self.directory.parent().unwrap_or(&self.directory))? {
            if other != self.directory {
                remove(&other)?;
            }
        }

        let mut missing = BTreeMap::from_iter(
            self.objects.values().map(|object| (object.path.as_os_str(), object)),
        );
        for path in pins::list(&self.directory)? {
            if missing.remove(path.as_os_str()).is_none() {
                remove(&path)?;
            }
        }
        missing.values().try_for_each(|object| bpf_sys::pin(object.fd.as_fd(), &object.path))
    }
}

/// Removes all that any daemon has kept.
pub(super) fn remove_all(pin_dir: &Path) -> io::Result<()> {
    remove(&pin_dir.join(DIRECTORY))
}

fn remove(path: &Path) -> io::Result<()> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

//! Copies compiled dependencies between a clone and the [cache](xtask::cache), so that a fresh
//! clone compiles only our own crates.
//!
//! Our own crates are never shared. Cargo judges them by the times of their files, so it could take
//! another clone's code for this one's. A registry's crates are judged by version and settings.

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    io,
    path::{Path, PathBuf},
    process,
};

use anyhow::{Context as _, Result};
use xtask::user;

use crate::shell::{output, output_of};

/// One of the repository's cargo workspaces.
pub(crate) struct Workspace<'a> {
    name: &'a str,
    /// The directory of its `Cargo.toml` and `Cargo.lock`.
    root: &'a str,
    target: &'a str,
    /// The directories below `target` that cargo compiles into.
    profiles: &'a [&'a str],
}

pub(crate) const MAIN: Workspace<'_> =
    Workspace { name: "main", root: ".", target: "target", profiles: &["debug"] };
pub(crate) const BPF: Workspace<'_> = Workspace {
    name: "bpf",
    root: "ebpf",
    target: "target/ebpf",
    profiles: &["release", "bpfel-unknown-none/release"],
};
pub(crate) const BOLLARD: Workspace<'_> = Workspace {
    name: "bollard",
    root: "tests/clients/bollard",
    target: "target/clients/bollard",
    profiles: &["debug"],
};

/// Crates that are no longer used pile up in an archive, so from this size on it is made anew.
const STALE_BYTES_MAX: u64 = 1 << 30;

impl Workspace<'_> {
    /// Takes the dependencies from the cache, if it has them and nothing was built here yet.
    /// Returns whether the clone now has exactly the dependencies of its lock file.
    pub(crate) fn restore(&self) -> bool {
        let restored = self.restore_from(&xtask::cache::dir());
        restored.inspect_err(|error| println!("the cache is not used: {error:#}")).unwrap_or(false)
    }

    /// Puts the dependencies into the cache, unless it has them. Call this after a whole build.
    pub(crate) fn save(&self) {
        if let Err(error) = self.save_to(&xtask::cache::dir()) {
            println!("the cache is not filled: {error:#}");
        }
    }

    fn restore_from(&self, cache: &Path) -> Result<bool> {
        let (archive, own) = (self.archive(cache)?, self.own_packages()?);
        let is_built = self.packages().any(|package| is_among(&package, &own));
        let is_exact = archive.exists();
        // The archive of another lock file still has most crates, and cargo compiles the rest.
        let saved = archive.parent().into_iter().flat_map(fs::read_dir).flatten().flatten();
        let is_small = |it: &fs::DirEntry| it.metadata().is_ok_and(|it| it.len() < STALE_BYTES_MAX);
        let saved = saved.filter(|it| it.path() == archive || is_small(it));
        let saved = saved.map(|it| it.path()).find(|it| it.extension() == archive.extension());
        let Some(archive) = saved.filter(|_| !is_built) else { return Ok(false) };
        println!("dependencies: from {}", archive.display());
        // The archive may replace dependencies of an interrupted build, so all of them start anew.
        self.remove_packages()?;
        user::create_dir_all(self.target.as_ref())?;
        let unpacked =
            output_of(user::command("tar").arg("-xzf").arg(&archive).args(["-C", self.target]));
        if unpacked.is_err() {
            self.remove_packages()?;
            let _ = fs::remove_file(&archive);
        }
        unpacked.map(|_| is_exact)
    }

    fn save_to(&self, cache: &Path) -> Result<()> {
        let (archive, own) = (self.archive(cache)?, self.own_packages()?);
        if archive.exists() {
            return Ok(());
        }
        let files = self.packages().filter(|package| !is_among(package, &own));
        let list = format!("{}/cached-files", self.target);
        fs::write(&list, files.map(|file| format!("{}\n", file.display())).collect::<String>())?;
        // The cache keeps one archive of each workspace.
        let dir = archive.parent().unwrap_or(cache);
        let _ = fs::remove_dir_all(cache.join("dependencies").join(self.name));
        fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
        let part = archive.with_extension(process::id().to_string());
        let path = part.to_string_lossy();
        // Cargo compares times to the nanosecond, which only the POSIX format keeps.
        let tar = ["--format=posix", "-Igzip -1", "-cf", &path, "-C", self.target, "-T", &list];
        output("tar", &tar).inspect_err(|_| drop(fs::remove_file(&part)))?;
        fs::rename(&part, &archive).with_context(|| format!("write {}", archive.display()))
    }

    /// The archive's directory changes with the compiler, and its name with what is compiled.
    fn archive(&self, cache: &Path) -> Result<PathBuf> {
        let hash = |text: String| BuildHasherDefault::<DefaultHasher>::new().hash_one(text);
        let compiler = hash(output_of(user::command("rustc").arg("-vV"))?);
        let crates = hash(self.read("Cargo.toml")? + &self.read("Cargo.lock")?);
        Ok(cache.join(format!("dependencies/{}/{compiler:016x}/{crates:016x}.tgz", self.name)))
    }

    /// The packages of the lock file that come from no registry.
    fn own_packages(&self) -> Result<BTreeSet<String>> {
        let lock = self.read("Cargo.lock")?;
        let own = lock.split("[[package]]").skip(1).filter(|it| !it.contains("\nsource = "));
        Ok(own.filter_map(|package| Some(package.split('"').nth(1)?.to_owned())).collect())
    }

    fn read(&self, name: &str) -> Result<String> {
        let path = Path::new(self.root).join(name);
        fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
    }

    /// Lists the directories `PROFILE/build/PACKAGE`, in which cargo keeps all that it has made of
    /// a package. The paths are relative to the target directory.
    fn packages(&self) -> impl Iterator<Item = PathBuf> {
        self.profiles.iter().map(|profile| Path::new(profile).join("build")).flat_map(|dir| {
            let entries = fs::read_dir(Path::new(self.target).join(&dir)).into_iter().flatten();
            entries.flatten().map(move |entry| dir.join(entry.file_name()))
        })
    }

    fn remove_packages(&self) -> io::Result<()> {
        let target = Path::new(self.target);
        self.packages().try_for_each(|package| fs::remove_dir_all(target.join(package)))
    }
}

fn is_among(package: &Path, names: &BTreeSet<String>) -> bool {
    let name = package.file_name().and_then(OsStr::to_str);

    name.is_some_and(|name| names.contains(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCK: &str = "version = 4\n\n[[package]]\nname = \"our-crate\"\n\n\
                        [[package]]\nname = \"their-crate\"\nsource = \"registry\"\n";
    const THEIRS: [&str; 2] =
        ["build/their-crate/1/fingerprint/lib", "build/their-crate/1/out/libtheirs-1.rlib"];
    const OURS: [&str; 2] =
        ["build/our-crate/2/fingerprint/lib", "build/our-crate/2/out/libours-2.rlib"];

    #[test]
    fn a_fresh_clone_gets_the_dependencies_and_none_of_our_crates() {
        let dir = std::env::temp_dir().join(format!("mesh-dependencies-{}", process::id()));
        let write = |path: &str, text: &str| {
            fs::create_dir_all(dir.join(path).parent().unwrap()).unwrap();
            fs::write(dir.join(path), text).unwrap();
        };
        write("Cargo.toml", "");
        write("Cargo.lock", LOCK);
        THEIRS.iter().chain(&OURS).for_each(|file| write(&format!("first/debug/{file}"), "first"));
        let (cache, root) = (dir.join("cache"), dir.to_str().unwrap());
        let target = |name: &str| format!("{root}/{name}");
        let workspace = |target| Workspace { name: "w", root, target, profiles: &["debug"] };
        let (first, fresh, used) = (target("first"), target("fresh"), target("used"));
        let has = |target: &str, file: &str| Path::new(target).join("debug").join(file).exists();

        workspace(&fresh).restore_from(&cache).expect("an empty cache is no error");
        workspace(&first).save_to(&cache).unwrap();
        let archive = workspace(&first).archive(&cache).unwrap();
        write("Cargo.toml", "# changed");
        workspace(&fresh).restore_from(&cache).unwrap();
        assert_eq!(THEIRS.map(|file| has(&fresh, file)), [true; 2]);
        assert_eq!(OURS.map(|file| has(&fresh, file)), [false; 2]);

        write(&format!("used/debug/{}", OURS[0]), "used");
        workspace(&used).restore_from(&cache).unwrap();
        assert!(!has(&used, THEIRS[0]), "a clone with a build of its own is left alone");

        let whole = fs::read(&archive).unwrap();
        fs::write(&archive, &whole[..whole.len() - 4]).unwrap();
        assert!(workspace(&fresh).restore_from(&cache).is_err());
        assert!(!has(&fresh, THEIRS[0]) && !archive.exists(), "a damaged archive is not trusted");
        fs::remove_dir_all(&dir).unwrap();
    }
}

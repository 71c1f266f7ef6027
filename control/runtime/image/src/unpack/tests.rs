//! Unpacks crafted layers, to test what they may contain and that they cannot write outside their
//! directory. The tests need root, as unpacking does.

use std::{
    fs::{self, Metadata},
    io::Write as _,
    os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _},
    path::PathBuf,
    thread,
};

use flate2::{Compression, write::GzEncoder};
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
    unistd::{chdir, chroot},
};
use proptest::prelude::*;
use rustix::fs::{lgetxattr, makedev};
use tar::{EntryType, Header};
use tempfile::TempDir;

use super::*;

const OLD: u64 = 1_000_000_000;

/// Builds an archive header by header.
#[derive(Clone, Default)]
struct Archive(Vec<u8>);

impl Archive {
    /// Appends an entry without validating its names, so that tests can use malicious ones.
    fn entry(self, kind: EntryType, path: &str, link: &str, content: &[u8]) -> Self {
        self.entry_with(kind, path, link, content, |_| {})
    }

    fn entry_with(
        mut self,
        kind: EntryType,
        path: &str,
        link: &str,
        content: &[u8],
        change: impl Fn(&mut Header),
    ) -> Self {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.as_old_mut().linkname[..link.len()].copy_from_slice(link.as_bytes());
        header.set_size(content.len() as u64);
        header.set_mode(if kind == EntryType::Directory { 0o755 } else { 0o644 });
        header.set_mtime(OLD);
        change(&mut header);
        header.set_cksum();
        self.0.extend(header.as_bytes());
        self.0.extend(content);
        self.0.resize(self.0.len().next_multiple_of(512), 0);
        self
    }

    fn file(self, path: &str, content: &str) -> Self {
        self.entry(EntryType::Regular, path, "", content.as_bytes())
    }

    fn directory(self, path: &str) -> Self {
        self.entry(EntryType::Directory, path, "", b"")
    }

    fn symlink(self, path: &str, link: &str) -> Self {
        self.entry(EntryType::Symlink, path, link, b"")
    }

    /// Appends a PAX header for the next entry.
    fn pax(self, records: &[(&str, &[u8])]) -> Self {
        let record = |(key, value): &(&str, &[u8])| {
            let rest = [b" ", key.as_bytes(), b"=", *value, b"\n"].concat();
            let fits = |length: &usize| length.to_string().len() + rest.len() == *length;
            let length = (rest.len()..).find(fits).unwrap();
            [length.to_string().into_bytes(), rest].concat()
        };
        let records: Vec<_> = records.iter().flat_map(record).collect();
        self.entry(EntryType::XHeader, "pax", "", &records)
    }

    /// Unpacks the archive next to a file named `secret`, and checks that nothing outside the layer
    /// has changed.
    fn unpack(&self) -> Layer {
        self.unpack_within(Limits::default())
    }

    fn unpack_within(&self, limits: Limits) -> Layer {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("secret"), "untouched").unwrap();
        fs::create_dir(dir.path().join("layer")).unwrap();
        let result = in_chroot(dir.path(), || {
            unpack(&self.0[..], self.0.len() as u64, Path::new("/layer"), limits)
        });
        let outside = fs::read_dir(dir.path()).unwrap().count();
        assert_eq!(outside, 3, "a file was created outside the layer");
        assert_eq!(fs::read(dir.path().join("secret")).unwrap(), b"untouched");
        assert_eq!(fs::metadata(dir.path().join("secret")).unwrap().nlink(), 1);
        Layer { dir, result }
    }
}

/// Runs `work` with `dir` as the root directory, so that an escaping layer cannot harm the host.
fn in_chroot<T: Send>(dir: &Path, work: impl FnOnce() -> T + Send) -> T {
    let (nothing, proc) = (None::<&str>, dir.join("proc"));
    fs::create_dir(&proc).unwrap();
    let enter = || {
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
        mount(nothing, "/", nothing, private, nothing).unwrap();
        mount(Some("/proc"), &proc, nothing, MsFlags::MS_BIND, nothing).unwrap();
        chroot(dir).unwrap();
        chdir("/").unwrap();
    };
    let worker = || {
        enter();
        work()
    };
    thread::scope(|scope| scope.spawn(worker).join().unwrap())
}

struct Layer {
    dir: TempDir,
    result: Result<Unpacked, UnpackError>,
}

impl Layer {
    fn ok(self) -> Self {
        assert!(self.result.is_ok(), "{:?}", self.result);
        self
    }

    fn assert_refused(self, expected: &str) {
        let error = self.result.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("layer").join(name)
    }

    fn text(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn stat(&self, name: &str) -> Metadata {
        fs::symlink_metadata(self.path(name)).unwrap()
    }

    fn attribute(&self, name: &str, attribute: &str) -> Option<Vec<u8>> {
        let mut value = vec![0; 64];
        let length = lgetxattr(self.path(name), attribute, &mut value).ok()?;
        value.truncate(length);
        Some(value)
    }

    fn is_whiteout(&self, name: &str) -> bool {
        self.stat(name).file_type().is_char_device() && self.stat(name).rdev() == 0
    }

    fn is_opaque(&self, name: &str) -> bool {
        self.attribute(name, "trusted.overlay.opaque").is_some_and(|value| value == b"y")
    }
}

#[test]
fn names_stay_in_the_layer() {
    for name in ["../x", "a/../../x", "/../x", ".."] {
        Archive::default().file(name, "").unpack().assert_refused("leads outside");
    }
    let layer = Archive::default().file("/etc/x", "1").file("./y", "2").file("a//b", "3").unpack();
    assert_eq!(["etc/x", "y", "a/b"].map(|name| layer.text(name)), ["1", "2", "3"]);
    Archive::default().file(".", "").unpack().assert_refused("root");
}

/// Symlinks resolve as they would inside a container.
#[test]
fn symlinks_stay_in_the_layer() {
    let archive = Archive::default().symlink("up", "../..").symlink("top", "/");
    let layer = archive
        .clone()
        .file("up/secret", "1")
        .file("top/other", "2")
        .symlink("file", "/secret")
        .file("file", "3")
        .unpack()
        .ok();
    assert_eq!(["secret", "other", "file"].map(|name| layer.text(name)), ["1", "2", "3"]);
    for link in ["up/secret", "top/secret", "/secret"] {
        let archive = archive.clone().entry(EntryType::Link, "hard", link, b"");
        archive.unpack().assert_refused("No such file");
    }
    let archive = archive.entry(EntryType::Link, "hard", "../secret", b"");
    archive.unpack().assert_refused("leads outside");
}

#[test]
fn hard_links_share_a_file() {
    // Some tar writers put the target's size into a hard link's header, although no content
    // follows. The next entries must still be read.
    let layer = Archive::default()
        .file("a", "text")
        .entry_with(EntryType::Link, "b", "/a", b"", |header| header.set_size(4))
        .symlink("s", "a")
        .entry(EntryType::Link, "t", "s", b"")
        .unpack()
        .ok();
    assert_eq!((layer.stat("a").ino(), layer.text("b")), (layer.stat("b").ino(), "text".into()));
    assert!(layer.stat("t").is_symlink());
}

#[test]
fn special_files_are_created() {
    let device = |header: &mut Header| {
        header.set_device_major(7).unwrap();
        header.set_device_minor(300).unwrap();
        header.set_mode(0o4620);
        header.set_uid(70_000);
        header.set_gid(5);
    };
    let layer = Archive::default()
        .entry_with(EntryType::Char, "c", "", b"", device)
        .entry_with(EntryType::Block, "b", "", b"", device)
        .entry_with(EntryType::Fifo, "f", "", b"", device)
        .unpack()
        .ok();
    for name in ["c", "b", "f"] {
        let file = layer.stat(name);
        assert_eq!((file.uid(), file.gid(), file.mtime()), (70_000, 5, OLD as i64));
        assert_eq!(file.permissions().mode() & 0o7777, 0o4620, "{name}");
    }
    let [c, b, f] = ["c", "b", "f"].map(|name| layer.stat(name));
    assert_eq!([c.rdev(), b.rdev()], [makedev(7, 300); 2]);
    assert!(c.file_type().is_char_device() && b.file_type().is_block_device());
    assert!(f.file_type().is_fifo());
    Archive::default()
        .entry(EntryType::new(b'Z'), "z", "", b"")
        .unpack()
        .assert_refused("unknown kind");
    Archive::default().entry(EntryType::GNUSparse, "z", "", b"").unpack().assert_refused("sparse");
}

#[test]
fn deletions_are_stored_in_overlayfs_format() {
    let layer = Archive::default()
        .file("a/.wh.gone", "")
        .file("b/.wh..wh..opq", "")
        .file("b/new", "1")
        // A whiteout never hides files of its own layer, whichever entry comes first.
        .file("c/.wh.file", "")
        .file("c/file", "2")
        .file("d/file", "3")
        .file("d/.wh.file", "")
        .file("e/.wh.directory", "")
        .file("e/directory/file", "4")
        .file("f/directory/file", "5")
        .file("f/.wh.directory", "")
        // This is aufs metadata, which must not be unpacked.
        .file(".wh..wh.plnk", "")
        .unpack()
        .ok();
    assert!(layer.is_whiteout("a/gone"));
    assert!(["b", "e/directory", "f/directory"].iter().all(|name| layer.is_opaque(name)));
    assert!(["a", "c", "d", "e"].iter().all(|name| !layer.is_opaque(name)));
    let files = ["b/new", "c/file", "d/file", "e/directory/file", "f/directory/file"];
    assert_eq!(files.map(|file| layer.text(file)), ["1", "2", "3", "4", "5"]);
    assert_eq!(fs::read_dir(layer.path("")).unwrap().count(), 6);
    for name in ["a/.wh.", "a/.wh...", "a/.wh.."] {
        Archive::default().file(name, "").unpack().assert_refused("without a name");
    }
}

#[test]
fn the_last_of_several_entries_counts() {
    let layer = Archive::default()
        .file("file", "long text")
        .file("file", "short")
        .file("was-file", "")
        .directory("was-file")
        .file("was-directory/a/b", "")
        .directory("was-directory/a")
        .file("was-directory", "1")
        .directory("kept")
        .file("kept/file", "2")
        .entry_with(EntryType::Directory, "kept", "", b"", |header| header.set_mode(0o700))
        .directory("linked/a")
        .symlink("linked", "nowhere")
        .entry_with(EntryType::Directory, "late", "", b"", |header| header.set_mtime(2 * OLD))
        .symlink("late", "kept")
        .file("again/a", "")
        .file("again", "")
        .directory("again")
        .file("again/b", "")
        .unpack()
        .ok();
    assert_eq!(layer.text("file"), "short");
    assert!(layer.stat("was-file").is_dir());
    assert_eq!((layer.text("was-directory"), layer.text("kept/file")), ("1".into(), "2".into()));
    assert_eq!(layer.stat("kept").permissions().mode() & 0o7777, 0o700);
    assert!(layer.stat("linked").is_symlink());
    assert!(!layer.path("nowhere").exists());
    assert_eq!(layer.stat("kept").mtime(), OLD as i64);
    assert!(layer.path("again/b").exists() && !layer.path("again/a").exists());
}

/// An archive may have the symlink `lib -> usr/lib` before the directory `usr/lib` exists.
#[test]
fn symlinks_lead_to_directories_that_come_later() {
    let layer = Archive::default()
        .symlink("lib", "usr/lib")
        .file("lib/x/a", "1")
        .symlink("usr/up", "../../opt/./it")
        .file("usr/up/b", "2")
        .directory("usr/lib")
        .unpack()
        .ok();
    assert!(layer.stat("lib").is_symlink());
    assert_eq!((layer.text("usr/lib/x/a"), layer.text("opt/it/b")), ("1".into(), "2".into()));
    let circle = Archive::default().symlink("a", "b").symlink("b", "a").file("a/x", "");
    circle.unpack().assert_refused("symbolic links");
    let spiral = Archive::default().directory("d/e").symlink("s", "d/e").symlink("a", "s/../a");
    spiral.file("a/x", "").unpack().assert_refused("symbolic links");
}

#[test]
fn directory_timestamps_are_preserved() {
    let layer = Archive::default()
        .directory("./")
        .directory("a")
        .directory("a/b")
        .file("a/b/c", "")
        .file("a/d", "")
        .unpack()
        .ok();
    assert!(["", "a", "a/b", "a/b/c"].iter().all(|name| layer.stat(name).mtime() == OLD as i64));
}

#[test]
fn attributes_and_long_names_are_preserved() {
    let long = format!("{}/{}", "d".repeat(200), "f".repeat(250));
    let link = "/l".repeat(150);
    // This capability value contains a newline byte (10), which must not be taken for the end of
    // its PAX record.
    let capability = [1, 0, 0, 2, 10, 32, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    let layer = Archive::default()
        .pax(&[
            ("path", long.as_bytes()),
            ("mtime", b"-1.25"),
            ("uid", b"3000000000"),
            ("gid", b""),
            ("SCHILY.xattr.security.capability", &capability),
            ("SCHILY.xattr.user.empty", b""),
            ("SCHILY.xattr.trusted.overlay.opaque", b"y"),
        ])
        .file("short", "text")
        .entry(EntryType::GNULongLink, "", "", link.as_bytes())
        .entry(EntryType::GNULongName, "", "", format!("{long}2\0").as_bytes())
        .symlink("short", "short")
        .file("plain", "")
        .unpack()
        .ok();
    let file = layer.stat(&long);
    assert_eq!((file.mtime(), file.mtime_nsec()), (-2, 750_000_000));
    assert_eq!((file.uid(), file.gid()), (3_000_000_000, 0));
    assert_eq!(layer.attribute(&long, "security.capability"), Some(capability.to_vec()));
    assert_eq!(layer.attribute(&long, "user.empty"), Some(Vec::new()));
    assert_eq!(layer.attribute(&long, "trusted.overlay.opaque"), None);
    assert_eq!(fs::read_link(layer.path(&format!("{long}2"))).unwrap(), PathBuf::from(link));
    assert_eq!(layer.attribute("plain", "security.capability"), None);
}

#[test]
fn numbers_are_read_in_every_form() {
    let number = |field: &'static [u8]| {
        move |header: &mut Header| header.as_old_mut().mtime[..field.len()].copy_from_slice(field)
    };
    let layer = Archive::default()
        .entry_with(EntryType::Regular, "octal", "", b"", number(b"00000000010 "))
        .entry_with(EntryType::Regular, "spaces", "", b"", number(b"        10\0 "))
        .entry_with(EntryType::Regular, "nothing", "", b"", number(&[0; 12]))
        .entry_with(
            EntryType::Regular,
            "binary",
            "",
            b"",
            number(&[128, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0]),
        )
        .entry_with(EntryType::Regular, "before", "", b"", number(&[255; 12]))
        .unpack()
        .ok();
    let names = ["octal", "spaces", "nothing", "binary", "before"];
    assert_eq!(names.map(|name| layer.stat(name).mtime()), [8, 8, 0, 256, -1]);
    let wrong: [&[u8]; 2] = [b"00000000019\0", &[191; 12]];
    for wrong in wrong {
        let archive =
            Archive::default().entry_with(EntryType::Regular, "a", "", b"", number(wrong));
        archive.unpack().assert_refused("an invalid numeric field");
    }
}

#[test]
fn nothing_grows_without_a_limit() {
    // Build a small decompression bomb: 4 MiB of zeros compress to a few kilobytes.
    let zeros = Archive::default().entry(EntryType::Regular, "zeros", "", &vec![0; 4 << 20]);
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(&zeros.0).unwrap();
    let gzip = Archive(gzip.finish().unwrap());
    let limits = |bytes, ratio| Limits { bytes, ratio };
    gzip.unpack_within(limits(5 << 20, 1)).ok();
    gzip.unpack_within(limits(1 << 20, 1000)).ok();
    gzip.unpack_within(limits(1 << 20, 10)).assert_refused("unpacks to more than 1048576 bytes");

    let record = vec![0; 400 << 10];
    let attributes = |times| {
        let more = |archive: Archive, _| archive.pax(&[("comment", &record)]);
        (0..times).fold(Archive::default(), more).file("a", "")
    };
    attributes(2).unpack().ok();
    attributes(3).unpack().assert_refused("more than 1 MiB");

    // Symlinks let short names create deeply nested directories. The depth limit must still apply.
    let deep = "d/".repeat(45);
    let mut archive = Archive::default().symlink("s0", &deep);
    for n in 1..5 {
        let (name, link) = (format!("s{n}"), format!("s{}/{deep}", n - 1));
        archive = archive.symlink(&name, &link);
    }
    archive.clone().file("s4/x", "").unpack().ok();
    archive
        .symlink("s5", &format!("s4/{deep}"))
        .file("s5/x", "")
        .unpack()
        .assert_refused("too deeply");
}

#[test]
fn invalid_archives_are_refused() {
    let complete = Archive::default().file("a", &"text".repeat(1000)).file("b", "");
    for length in [100, 512, 700, 4000, 4700] {
        Archive(complete.0[..length].to_vec()).unpack().assert_refused("");
    }
    // The last block may be short, and the end-of-archive marker may be missing.
    let unended = Archive(complete.0[..512 + 4000].to_vec()).unpack().ok();
    assert_eq!(unended.stat("a").len(), 4000);
    let mut damaged = complete.clone();
    damaged.0[0] = b'x';
    damaged.unpack().assert_refused("checksum");
    Archive(b"<html>".repeat(1000)).unpack().assert_refused("checksum");
    Archive::default().unpack().ok();
}

/// Generates random archive entries from very few names, so that files, links and whiteouts often
/// land on the same path.
fn entries() -> impl Strategy<Value = Vec<(u8, String, String)>> {
    let path = "(\\.wh\\.)?([ab]|\\.\\.|\\.)(/(\\.wh\\.)?[abc.]){0,3}";
    let link = "/|\\.\\.(/\\.\\.)?|/?[ab](/([abc]|\\.\\.)){0,3}";
    prop::collection::vec((0..8_u8, path, link), 1..12)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    /// No random archive may change anything outside its layer. The assertion is in
    /// [`Archive::unpack`].
    #[test]
    fn no_archive_reaches_outside(entries in entries()) {
        let mut archive = Archive::default();
        for (kind, path, link) in &entries {
            let (kind, link, content) = match kind {
                0..=2 => (EntryType::Regular, "", "text"),
                3 => (EntryType::Directory, "", ""),
                4 | 5 => (EntryType::Symlink, &link[..], ""),
                6 => (EntryType::Link, &link[..], ""),
                _ => (EntryType::Fifo, "", ""),
            };
            archive = archive.entry(kind, path, link, content.as_bytes());
        }
        archive.unpack();
    }
}

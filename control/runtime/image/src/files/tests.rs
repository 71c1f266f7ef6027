//! Tests copying files into and out of a container, and comparing its files with its image. A plain
//! directory stands in for the container's root.

use std::os::unix::fs::{MetadataExt as _, symlink};

use rustix::fs::{CWD, FileType, XattrFlags, mknodat, setxattr};
use tempfile::TempDir;

use super::*;

struct Container(TempDir, File);

impl Container {
    /// Creates a temporary root directory with these files. Each file's content is its own name.
    fn with_files(files: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        for name in files {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, name).unwrap();
        }
        let handle = File::open(directory.path()).unwrap();
        Self(directory, handle)
    }

    fn root(&self) -> Root<'_> {
        Root(self.1.as_fd())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn pack(&self, path: &str) -> Vec<u8> {
        let mut archive = Vec::new();
        self.root().find(path).unwrap().pack(&mut archive).unwrap();
        archive
    }

    fn extract(&self, path: &str, archive: &[u8]) -> Result<(), io::ErrorKind> {
        let options = Extract { owner: None, keep_kinds: true };
        self.root().extract(path, archive, options).map_err(|error| error.kind())
    }
}

fn listed(archive: &[u8]) -> Vec<String> {
    let mut archive = tar::Archive::new(archive);
    let names = archive.entries().unwrap().map(|entry| entry.unwrap().path_bytes().into_owned());
    names.map(|name| String::from_utf8(name).unwrap()).collect()
}

#[test]
fn entries_are_named_after_the_end_of_the_path() {
    let container = Container::with_files(&["dir/a"]);
    symlink("/dir", container.path("link")).unwrap();
    for (path, names) in [
        ("/dir/a", &["a"][..]),
        ("../../dir", &["dir/", "dir/a"]),
        ("/dir/.", &["./", "./a"]),
        ("/link", &["link"]),
        ("/link/", &["link/", "link/a"]),
        ("/", &["/", "/dir/", "/dir/a", "/link"]),
    ] {
        assert_eq!(listed(&container.pack(path)), names, "{path}");
    }
    let mut exported = Vec::new();
    container.root().export(&mut exported).unwrap();
    assert_eq!(listed(&exported), ["dir/", "dir/a", "link"]);
}

#[test]
fn a_copy_preserves_links_pipes_and_unusual_names() {
    let long = format!("dir/{}", "ü".repeat(100));
    let files = [long.as_str(), "dir/.wh.kept", "dir/a"];
    let (from, to) =
        (Container::with_files(&files), Container::with_files(&["srv/dir/kept", "srv/dir/a"]));
    fs::hard_link(from.path("dir/a"), from.path("dir/b")).unwrap();
    symlink(&long, from.path("dir/link")).unwrap();
    mknodat(CWD, from.path("dir/pipe"), FileType::Fifo, Mode::RUSR, 0).unwrap();
    to.extract("/srv", &from.pack("/dir")).unwrap();
    for name in files {
        assert_eq!(fs::read_to_string(to.path("srv").join(name)).unwrap(), name);
    }
    assert_eq!(fs::metadata(to.path("srv/dir/b")).unwrap().nlink(), 2);
    assert_eq!(fs::read_link(to.path("srv/dir/link")).unwrap(), Path::new(&long));
    assert!(to.path("srv/dir/pipe").exists() && to.path("srv/dir/kept").exists());
}

#[test]
fn symlinks_stay_in_the_container() {
    let (host, container) = (Container::with_files(&["private"]), Container::with_files(&[]));
    let outside = host.0.path();
    symlink(outside, container.path("absolute")).unwrap();
    let climb = format!("{}{}", "../".repeat(20), outside.display());
    symlink(climb, container.path("relative")).unwrap();
    for link in ["absolute", "relative"] {
        assert_eq!(container.root().find(link).unwrap().link_target.unwrap(), outside);
        let error = container.root().find(&format!("{link}/private")).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
        let archive = Container::with_files(&["new"]).pack("new");
        assert_eq!(container.extract(link, &archive), Err(io::ErrorKind::NotFound));
    }
    assert!(!host.path("new").exists());
}

#[test]
fn a_bad_copy_is_refused_and_destroys_nothing() {
    let (file, directory) = (Container::with_files(&["x"]), Container::with_files(&["x/y"]));
    assert_eq!(directory.extract("/", &file.pack("x")), Err(io::ErrorKind::IsADirectory));
    assert_eq!(file.extract("/", &directory.pack("x")), Err(io::ErrorKind::NotADirectory));
    assert_eq!(file.extract("/x", &file.pack("x")), Err(io::ErrorKind::NotADirectory));
    assert_eq!(file.extract("/", &[7; 512]), Err(io::ErrorKind::InvalidData));
    let mut climbing = Vec::new();
    pack::named(&file.root().find("x").unwrap().handle, b"../z", &mut climbing).unwrap();
    assert_eq!(directory.extract("/x", &climbing), Err(io::ErrorKind::InvalidData));
    assert!(file.path("x").is_file() && directory.path("x/y").is_file());
}

#[test]
fn changes_follow_whiteouts_and_opaque_directories() {
    let base = Container::with_files(&["back", "edited", "gone", "same", "swapped/old"]);
    let top = Container::with_files(&[]);
    let upper = Container::with_files(&["back", "edited", "swapped/new"]);
    for whiteout in [top.path("back"), upper.path("gone")] {
        mknodat(CWD, whiteout, FileType::CharacterDevice, Mode::empty(), 0).unwrap();
    }
    setxattr(upper.path("swapped"), "trusted.overlay.opaque", b"y", XattrFlags::empty()).unwrap();
    let expected = [
        ("/back", Change::Added),
        ("/edited", Change::Modified),
        ("/gone", Change::Deleted),
        ("/swapped", Change::Modified),
        ("/swapped/new", Change::Added),
        ("/swapped/old", Change::Deleted),
    ];
    let found = changes(&upper.path(""), &[base.path(""), top.path("")]).unwrap();
    assert_eq!(Vec::from_iter(found), expected.map(|(path, change)| (PathBuf::from(path), change)));
}

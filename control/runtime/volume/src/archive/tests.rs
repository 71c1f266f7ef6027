//! Tests archives through the store, and against GNU tar.

mod damage;

use std::{
    fs::{self, File},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use mesh_types::spec::Labels;

use super::{acl, pack::pack, unpack::unpack};
use crate::{
    Access, Exclude, NewVolume, VolumeError, Volumes, attributes::ACCESS_ACL,
    short_path::ShortPath, tree,
};

const ODD_FILES: &str = r#"
    long=$(printf %0150d 7)
    mkdir -p _data/$long _data/_data; cd _data
    echo 1 > rows; echo 2 > .wh.rows; echo 3 > "$(printf 'a\377\nb')"; echo 4 > $long/$long
    ln $long/$long hard; ln -s /$long soft; mkfifo pipe; touch empty
    for n in 1 2 3 4 5 6; do truncate -s ${n}00K $long/holes; echo $n >> $long/holes; done
    truncate -s 1M hole
    if [ $(id -u) = 0 ]; then chown -h 70:3000000 . soft hard; mknod zero c 0 0; fi
    chmod 4751 hard; chmod 2750 .; touch -d @-1.25 empty
"#;

fn sh(directory: &Path, script: &str) -> Vec<u8> {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

fn odd_files(directory: &Path) -> PathBuf {
    sh(directory, ODD_FILES);

    let rows = directory.join("_data/rows");
    let acl = acl::to_xattr(b"user::rw-,group::r--,other::---,user:5555:rw-,mask::rw-").unwrap();
    for (name, value) in [(ACCESS_ACL, acl), (b"user.a=%41".as_slice(), b"\0\n".to_vec())] {
        let set = rustix::fs::lsetxattr(&rows, name, &value, rustix::fs::XattrFlags::empty());
        assert!(matches!(set, Ok(()) | Err(rustix::io::Errno::NOTSUP)), "{set:?}");
    }
    directory.join("_data")
}

/// Without `is_pax`, leaves out what only the PAX format holds.
fn describe(root: &Path, is_pax: bool) -> Vec<String> {
    let mut lines = Vec::new();
    for node in tree::walk(root) {
        let tree::Node { name, path, metadata: file } = node.unwrap();
        let path = ShortPath::new(path).unwrap();
        let content = file.is_file().then(|| crc32fast::hash(&fs::read(&path).unwrap()));
        let inode = (file.mode(), file.uid(), file.gid(), file.nlink(), file.rdev());
        lines.push(format!("{name:?} {inode:?} {content:?} {:?}", path.read_link().ok()));
        if is_pax {
            lines.push(format!("{:?} {:?}", file.modified(), tree::xattrs(&path).unwrap()));
        }
    }
    lines
}

fn rows() -> NewVolume {
    NewVolume { name: Some("rows".into()), ..NewVolume::default() }
}

#[test]
fn an_archive_and_a_copy_keep_everything() {
    let dir = tempfile::tempdir().unwrap();
    let source = odd_files(dir.path());
    let mut archive = Vec::<u8>::new();
    let summary = pack(&source, &mut archive).unwrap();
    assert_eq!((summary.bytes, summary.crc32), (archive.len() as u64, crc32fast::hash(&archive)));
    assert!(summary.bytes < 1 << 20, "holes were sent");
    assert!(!archive.windows(9).any(|bytes| bytes == b"path=./a\xff"), "a record is not UTF-8");

    let unpacked = unpack(&mut archive.as_slice(), &dir.path().join("ours")).unwrap();
    assert_eq!(unpacked.summary, summary);
    fs::write(dir.path().join("a.tar"), archive).unwrap();
    let script = "mkdir gnu; tar --xattrs --xattrs-include='*' -C gnu -xpf a.tar 2>&1";
    let output = sh(dir.path(), &format!("{script} --warning=no-timestamp"));
    assert_eq!(String::from_utf8_lossy(&output), "", "GNU tar has warned");
    tree::copy(&source, &dir.path().join("copy")).unwrap();

    for name in ["ours", "gnu", "copy"] {
        let root = dir.path().join(name);
        assert_eq!(describe(&root, true), describe(&source, true), "{name}");
        assert!(tree::disk_bytes(&root) < 1 << 20, "{name} has lost its holes");
    }
}

#[test]
fn paths_beyond_the_kernels_limit_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let source = dir.path().join("source");
    fs::create_dir(&source).unwrap();

    // Each level is added from above, since no call could name the deepest one.
    odd_files(&source);
    let nest = |levels: usize, name_bytes: usize| {
        let name = "d".repeat(name_bytes);
        sh(
            dir.path(),
            &format!(
                "for n in $(seq {levels}); do mkdir new; mv source new/{name}; mv new source; done"
            ),
        );
    };
    let assert_kept = |name: &str| {
        let mut archive = Vec::new();
        pack(&source, &mut archive).unwrap();
        let restored = dir.path().join(format!("{name}-{}", "restored".repeat(20)));
        unpack(&mut archive.as_slice(), &restored).unwrap();
        let copy = restored.with_extension("copy");
        tree::copy(&source, &copy).unwrap();

        assert_eq!(describe(&restored, true), describe(&source, true));
        assert_eq!(describe(&copy, true), describe(&source, true));
    };
    let longest = |measure: fn(tree::Node) -> PathBuf| {
        tree::walk(&source).map(|node| measure(node.unwrap()).as_os_str().len()).max().unwrap()
    };

    nest(14, 250);
    nest(2, 60);
    nest(1, 4090 - longest(|node| node.path));
    assert_eq!(longest(|node| node.path), 4091);
    assert_kept("valid-on-the-node");

    nest(16, 250);
    nest(1, 8191 - longest(|node| node.name));
    assert_kept("longest");

    nest(1, 1);
    let error = pack(&source, &mut Vec::new()).unwrap_err();
    assert!(error.to_string().ends_with("exceeds 8192 bytes: shorten it"));
}

#[test]
fn the_formats_of_gnu_tar_are_restored() {
    let dir = tempfile::tempdir().unwrap();
    let source = odd_files(dir.path());
    let scripts = [
        "tar --xattrs --numeric-owner -c _data",
        "tar --xattrs -S -C _data -c .",
        "tar --xattrs -S --sparse-version=0.0 -C _data -c .",
        "tar --xattrs -S --sparse-version=0.1 -C _data -c .",
        "tar --xattrs --xattrs-exclude='system.*' --acls -S -C _data -c .",
        "tar --format=gnu -S -C _data -c . ./rows",
        "tar -S -C _data -cz .; head -c 99 /dev/zero",
        "tar -S -b 1 -C _data -c .",
        "tar -S -b 126 -C _data -c .",
        "tar -S -b 2048 -C _data -c .",
        "tar --xattrs -S -b 1 --pax-option=exthdr.name=PaxHeader -C _data -c .",
    ];
    for (index, script) in scripts.into_iter().enumerate() {
        let root = dir.path().join(index.to_string());
        unpack(&mut sh(dir.path(), script).as_slice(), &root).expect(script);

        let is_pax = script.contains("--xattrs");
        assert_eq!(describe(&root, is_pax), describe(&source, is_pax), "{script}");
    }
}

#[test]
fn an_acl_needs_numeric_ids() {
    assert_eq!(acl::to_xattr(b"user:db:r--:70").unwrap(), [2_u8, 0, 0, 0, 2, 0, 4, 0, 70, 0, 0, 0]);
    assert_eq!(acl::to_xattr(b"user:db:r--"), None);
}

#[test]
fn what_cannot_be_restored_whole_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let volumes = Volumes::open(&dir.path().join("volumes")).unwrap();
    sh(dir.path(), r#"mkdir _data out; echo 1 > a; ln a b; echo 2 > out/x; ln -s "$PWD/out" l"#);

    for (script, reason) in [
        ("true", "empty"),
        ("seq 999", "not a tar"),
        ("head -c 2048 /dev/zero", "no entries"),
        ("tar -c a | head -c 513", "truncated"),
        ("tar -c a | head -c 1024", "truncated"),
        ("tar -c a | head -c 1536", "truncated"),
        ("tar -cz a | head -c -4", "truncated"),
        (r"tar -c a | sed '1s/$/\r/'", "whole blocks"),
        ("tar -c a; tar -c b", "several archives"),
        ("tar -c a; head -c 100K /dev/zero", "more than tar writes"),
        (
            "tar -c a | head -c 512 | gzip; head -c 99 /dev/zero; tar -c a | tail -c +513 | gzip",
            "part of its gzip stream",
        ),
        ("tar -c --transform=s,a,$(printf %09000d 7), a", "exceeds 8192 bytes"),
        ("tar -c _data a", "a: it is not in `_data/`"),
        ("tar -g snapshot -c out", "incremental"),
        ("tar -g root-snapshot -C out -c .", "incremental"),
        ("tar -C out -Pc ../a", "leaves the volume"),
        (r#"tar -Pc "$PWD/a""#, "leaves the volume"),
        ("tar -c --transform='s,^a$,l/x,' l a", "l is not a directory"),
        ("tar -c --transform='s,^a$,l/x,R' l a b", "links to l/x"),
    ] {
        let error = volumes.stage(sh(dir.path(), script).as_slice()).expect_err(script);
        let is_named = matches!(&error, VolumeError::Invalid(text) if text.contains(reason));
        assert!(is_named, "{script}: {error}");
    }
    assert_eq!(fs::read(dir.path().join("out/x")).unwrap(), b"2\n");
}

#[test]
fn a_file_that_changes_leaves_the_archive_without_its_end() {
    let dir = tempfile::tempdir().unwrap();
    sh(dir.path(), "mkdir data; head -c 1M /dev/urandom > data/rows");
    let path = dir.path().join("data/self.tar");

    let error = pack(&dir.path().join("data"), &mut File::create(&path).unwrap()).unwrap_err();
    assert!(error.to_string().starts_with("./self.tar: it changed"), "{error}");
    assert!(unpack(&mut File::open(path).unwrap(), &dir.path().join("copy")).is_err());
}

#[test]
fn writers_and_a_freeze_exclude_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let before = Volumes::open(dir.path()).unwrap();
    let data = before.take(rows(), "db").unwrap().path;
    fs::write(data.join("a"), "1").unwrap();
    before.take_for(rows(), "db", Access::Read).unwrap();
    before.take_for(rows(), "web", Access::Read).unwrap();
    assert_eq!(Vec::from_iter(before.active_users("rows", Exclude::Writers)), ["db"]);

    let volumes = Volumes::open(dir.path()).unwrap();
    let is_written = || matches!(volumes.freeze("rows"), Err(VolumeError::InUse { .. }));
    volumes.end("db");
    assert!(is_written(), "after a restart, web is not known to be a reader");
    volumes.mark_reader("rows", "web");
    let visit = volumes.visit("rows", Access::Write).unwrap();
    assert!(is_written());
    drop(visit);

    let frozen = volumes.freeze("rows").unwrap();
    assert!(volumes.take(rows(), "db").is_err());
    assert!(volumes.visit("rows", Access::Write).is_err());
    volumes.take_for(rows(), "report", Access::Read).unwrap();
    volumes.fill("rows", &[], Path::new("/data")).unwrap();
    volumes.retain_users(|_| false).unwrap();
    assert!(volumes.remove("rows").is_err());

    drop(frozen);
    volumes.take(rows(), "db").unwrap();
    assert!(is_written());
}

#[test]
fn a_pack_fails_once_its_freeze_has_ended() {
    let dir = tempfile::tempdir().unwrap();
    let volumes = Volumes::open(dir.path()).unwrap();
    volumes.create(rows()).unwrap();

    let of_manager = volumes.freeze("rows").unwrap();
    let of_target = volumes.borrow_freeze("rows").unwrap();
    of_target.pack(Vec::<u8>::new()).unwrap();
    drop(of_manager);
    assert!(volumes.borrow_freeze("rows").is_err());

    let stalled = volumes.freeze("rows").unwrap();
    let start = volumes.thaw("rows");
    assert!(volumes.freeze("rows").is_err());
    volumes.take(rows(), "db").unwrap();
    drop(start);
    volumes.end("db");

    // A later freeze neither revives the old guards nor ends with them.
    let later = volumes.freeze("rows").unwrap();
    for ended in [of_target, stalled] {
        let mut archive = Vec::<u8>::new();
        assert!(ended.pack(&mut archive).is_err());
        assert!(archive.is_empty());
    }
    later.pack(Vec::<u8>::new()).unwrap();
}

#[test]
fn an_install_replaces_all_or_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let volumes = Volumes::open(dir.path()).unwrap();
    let created = volumes.create(rows()).unwrap();
    assert!(created.is_empty());
    // A fill was interrupted, both before the backup and before the restore.
    sh(dir.path(), "mkdir rows/copy; touch rows/copy/saved");
    let frozen = volumes.freeze("rows").unwrap();
    let mut archive = Vec::<u8>::new();
    frozen.pack(&mut archive).unwrap();
    sh(dir.path(), "mkdir rows/copy; touch rows/copy/image rows/_data/later");

    let labels = Labels::from([("a".into(), "1".into())]);
    let mut staged = volumes.stage(archive.as_slice()).unwrap();
    let mut install = |name: &str, overwrite| staged.install(name, labels.clone(), overwrite);
    assert!(matches!(install("rows", true), Err(VolumeError::InUse { .. })));
    drop(frozen);
    volumes.take_for(rows(), "web", Access::Read).unwrap();
    assert!(matches!(install("rows", true), Err(VolumeError::InUse { .. })));
    volumes.release("web").unwrap();

    let options = Labels::from(["type", "device"].map(|key| (key.to_owned(), "tmpfs".to_owned())));
    volumes.create(NewVolume { name: Some("memory".into()), options, ..rows() }).unwrap();
    for name in ["rows", "memory", "a/b"] {
        assert!(matches!(install(name, false), Err(VolumeError::Invalid(_))), "{name}");
    }

    install("rows", true).unwrap();
    install("rows", true).unwrap();
    volumes.stage(archive.as_slice()).unwrap().install("new", labels.clone(), false).unwrap();
    let files = sh(dir.path(), "echo new/*/* rows/*/*");
    assert_eq!(files, b"new/_data/saved rows/_data/saved\n");
    assert_eq!(volumes.get("rows").unwrap(), created);
    assert_eq!(Volumes::open(dir.path()).unwrap().get("new").unwrap().labels, labels);
}

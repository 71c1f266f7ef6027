//! Damages archives as disks, transfers and editors do, and expects each to be refused.

use std::{fs, io, path::Path};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tempfile::TempDir;

use super::{describe, odd_files, pack, sh, unpack};
use crate::{Damage, Verifier, VolumeError, Volumes};

/// A checkpoint, one block of records, and a header.
const HEADERS: usize = 1536;
const FILE_BYTES: usize = 20_480;
const ENTRY: usize = HEADERS + FILE_BYTES;

struct Fixture {
    volumes: Volumes,
    dir: TempDir,
}

impl Fixture {
    /// Has a directory `data` with the files `10` down to `01`, which is their order in a backup.
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("data")).unwrap();
        for number in 1..=10 {
            fs::write(dir.path().join(format!("data/{number:02}")), [number; FILE_BYTES]).unwrap();
        }
        Self { volumes: Volumes::open(&dir.path().join("volumes")).unwrap(), dir }
    }

    fn backup(&self) -> Vec<u8> {
        backup(&self.dir.path().join("data"))
    }

    #[track_caller]
    fn assert_refused(&self, archive: &[u8], reason: &str) {
        let error = self.volumes.stage(archive).expect_err(reason);
        let is_named = matches!(&error, VolumeError::Invalid(text) if text.contains(reason));
        assert!(is_named, "{reason}: {error}");
    }
}

fn backup(root: &Path) -> Vec<u8> {
    let mut archive = Vec::new();
    pack(root, &mut archive).unwrap();
    archive
}

fn zeroed(archive: &[u8], start: usize, end: usize) -> Vec<u8> {
    let mut damaged = archive.to_vec();
    damaged[start..end].fill(0);
    damaged
}

/// Returns whether the archive has checksums.
fn verify(archive: &[u8], piece_bytes: usize) -> Result<bool, Damage> {
    let mut verifier = Verifier::default();
    archive.chunks(piece_bytes).try_for_each(|piece| verifier.update(piece))?;
    verifier.finish()?;
    Ok(verifier.has_checksums())
}

#[test]
fn a_refusal_says_what_is_damaged_and_where() {
    let fixture = Fixture::new();
    let whole = fixture.backup();
    let third = HEADERS + 2 * ENTRY;
    let content = third + HEADERS;

    for (archive, reason) in [
        (zeroed(&whole, content + 9, whole.len()), "zeros at byte 67584, after ./08"),
        (zeroed(&whole, content + 9, content + 10), "of ./08, between bytes 47104 and 67584"),
        (zeroed(&whole, third + 1024, content), "header at byte 46080, after ./09"),
        (zeroed(&whole, third + 512, content), ": a PAX header is damaged"),
        (zeroed(&whole, 0, 4096), "begins with zeros"),
        (zeroed(&whole, 0, 9), "checksum is wrong"),
        (whole[..content + 9].to_vec(), "truncated at byte 47113, in or after ./08"),
        ([&whole[..third], &[0; 1024]].concat(), "zeros at byte 45568, after ./09"),
        ([&whole[..third], &whole[third + ENTRY..]].concat(), "entry 5 is at byte 45568"),
        (whole[third..].to_vec(), "entry 4 is at byte 0"),
        (whole[third + 1024..].to_vec(), "lacks that backup's beginning"),
        ([whole.as_slice(), &whole].concat(), "data follows its end"),
    ] {
        fixture.assert_refused(&archive, reason);
    }
}

#[test]
fn every_changed_byte_and_every_cut_is_noticed() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("rows"), "1").unwrap();
    let whole = backup(dir.path());

    for piece_bytes in [1, 511, 512, 513, whole.len()] {
        assert_eq!(verify(&whole, piece_bytes), Ok(true));
    }
    for position in 0..whole.len() {
        let mut changed = whole.clone();
        changed[position] ^= 1 << (position % 8);

        assert_ne!(verify(&changed, 700), Ok(true), "changed at {position}");
        assert_ne!(verify(&whole[..position], 700), Ok(true), "cut at {position}");

        // Without its mark the archive counts as foreign, and tar's own checksum refuses it.
        if verify(&changed, 700).is_ok() {
            let root = dir.path().join(position.to_string());
            unpack(&mut changed.as_slice(), &root).unwrap_err();
        }
    }
}

#[test]
fn random_damage_is_never_restored() {
    let fixture = Fixture::new();
    let whole = backup(&odd_files(fixture.dir.path()));

    for seed in 0..200 {
        let mut random = StdRng::seed_from_u64(seed);
        let unit = if random.random() { 512 } else { 1 };
        let start = random.random_range(0..whole.len() / unit) * unit;
        let end = whole.len().min(start + (unit << random.random_range(0..6)));

        let damaged = match seed % 6 {
            0 => zeroed(&whole, start, end),
            1 => zeroed(&whole, start, whole.len()),
            2 => zeroed(&whole, 0, end),
            3 => [&whole[..start], &whole[end..]].concat(),
            4 => [&whole[..end], &whole[start..]].concat(),
            _ => {
                let mut damaged = whole.clone();
                random.fill(&mut damaged[start..end]);
                damaged
            }
        };

        // Zeros may have replaced zeros, or have been added at the end.
        if !damaged.starts_with(&whole) {
            let staged = fixture.volumes.stage(damaged.as_slice());
            assert!(matches!(staged, Err(VolumeError::Invalid(_))), "seed {seed}: {staged:?}");
        }
    }
}

#[test]
fn compression_hides_no_damage() {
    let fixture = Fixture::new();
    let whole = fixture.backup();
    let gzip = |archive: &[u8]| {
        fs::write(fixture.dir.path().join("a.tar"), archive).unwrap();
        sh(fixture.dir.path(), "gzip < a.tar")
    };

    let compressed = gzip(&whole);
    unpack(&mut compressed.as_slice(), &fixture.dir.path().join("whole")).unwrap();
    fixture.assert_refused(&gzip(&zeroed(&whole, 4096, 8192)), "the content of ./10");
    fixture.assert_refused(&zeroed(&compressed, 500, compressed.len()), "the archive");
}

#[test]
fn zeros_in_place_of_the_last_files_are_noticed_without_checksums() {
    let fixture = Fixture::new();
    let foreign = sh(fixture.dir.path(), "tar -C data -c .");
    fixture.assert_refused(&zeroed(&foreign, 100_000, foreign.len()), "more than tar writes");

    // Release 0.5 fills no record, so even a length that a large record explains is too much.
    let script = "tar -H pax -b 1 --pax-option=exthdr.name=PaxHeader -C data -c .";
    let mut of_0_5 = sh(fixture.dir.path(), script);
    of_0_5.truncate(100_000);
    of_0_5.resize(1 << 20, 0);
    fixture.assert_refused(&of_0_5, "more than tar writes");
}

#[test]
fn a_backup_may_be_padded_repacked_or_kept_in_a_volume() -> io::Result<()> {
    let fixture = Fixture::new();
    let dir = fixture.dir.path();
    fs::write(dir.join("data/nested.tar"), fixture.backup())?;
    fs::write(dir.join("a.tar"), fixture.backup())?;

    let scripts = [
        "cat a.tar; head -c 99999 /dev/zero",
        "mkdir out; tar -C out -xpf a.tar; tar -H pax -C out -c .",
    ];
    for (index, script) in scripts.into_iter().enumerate() {
        let root = dir.join(index.to_string());
        unpack(&mut sh(dir, script).as_slice(), &root)?;
        assert_eq!(describe(&root, true), describe(&dir.join("data"), true), "{script}");
    }
    Ok(())
}

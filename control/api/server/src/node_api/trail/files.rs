//! Stores audit records on disk, as JSON lines in a fixed number of rotated files.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Read as _, Write as _},
    os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _},
    path::PathBuf,
};

use mesh_types::audit::{AuditRecord, AuditRequest};

/// The number of files. A rotation drops the oldest.
const FILES: usize = 8;
/// The size at which a file is rotated.
pub(super) const FILE_BYTES: u64 = 2 << 20;

/// A set of rotated files, from `NAME.0.jsonl` (newest) to `NAME.7.jsonl` (oldest).
#[derive(Debug)]
pub(super) struct Files {
    pub(super) dir: PathBuf,
    pub(super) name: &'static str,
    pub(super) file_bytes: u64,
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

impl Files {
    fn path(&self, age: usize) -> PathBuf {
        self.dir.join(format!("{}.{age}.jsonl", self.name))
    }

    /// Opens the newest file, and creates it if needed. This happens for each record, so an
    /// operator may move the files away at any time.
    fn open_newest(&self) -> io::Result<File> {
        let mut options = File::options();
        options.read(true).append(true).create(true).mode(0o600);
        if let Some(file) = unless_missing(options.open(self.path(0)))? {
            return Ok(file);
        }
        match DirBuilder::new().mode(0o700).create(&self.dir) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => options.open(self.path(0)),
        }
    }

    pub(super) fn append(&mut self, record: &AuditRecord) -> io::Result<()> {
        let mut line = serde_json::to_vec(record)?;
        line.push(b'\n');
        let mut file = self.open_newest()?;
        let size = file.metadata()?.len();
        if size + line.len() as u64 >= self.file_bytes {
            for age in (1..FILES).rev() {
                unless_missing(fs::rename(self.path(age - 1), self.path(age)))?;
            }
            file = self.open_newest()?;
        } else if let Some(end) = size.checked_sub(1) {
            // A crash or a full disk may have left a partial line. If so, start a new line, so that
            // this record stays parseable.
            let mut last = [0];
            file.read_exact_at(&mut last, end)?;
            if last != *b"\n" {
                line.insert(0, b'\n');
            }
        }
        file.write_all(&line)
    }

    /// Opens the files, newest first. The handles stay valid even if the files are rotated later.
    pub(super) fn open_all(&self) -> io::Result<Vec<File>> {
        (0..FILES)
            .filter_map(|age| unless_missing(File::open(self.path(age))).transpose())
            .collect()
    }
}

/// Finds the last `count` matching records, oldest first. Damaged lines are skipped.
pub(super) fn search(
    files: Vec<File>,
    request: &AuditRequest,
    count: usize,
) -> io::Result<Vec<AuditRecord>> {
    let (mut found, mut bytes) = (Vec::new(), Vec::new());
    for file in files {
        let missing = count - found.len();
        if missing == 0 {
            break;
        }
        bytes.clear();
        file.take(FILE_BYTES).read_to_end(&mut bytes)?;
        let lines = bytes.rsplit(|byte| *byte == b'\n');
        let records = lines.filter_map(|line| serde_json::from_slice::<AuditRecord>(line).ok());
        found.extend(records.filter(|record| request.matches(record)).take(missing));
    }
    found.reverse();
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append(files: &mut Files, time_nano: i64) {
        files.append(&AuditRecord { time_nano, ..AuditRecord::default() }).unwrap();
    }

    fn times(files: &Files, count: usize) -> Vec<i64> {
        let found = search(files.open_all().unwrap(), &AuditRequest::default(), count).unwrap();
        found.iter().map(|record| record.time_nano).collect()
    }

    #[test]
    fn rotation_drops_only_the_oldest_records() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = Files { dir: dir.path().join("audit"), name: "a", file_bytes: 500 };
        (0..200).for_each(|time| append(&mut files, time));
        let sizes = fs::read_dir(&files.dir).unwrap().map(|it| it.unwrap().metadata().unwrap());
        assert_eq!(sizes.map(|it| it.len() <= 500).collect::<Vec<_>>(), [true; FILES]);
        let retained = times(&files, 1000);
        assert!(retained[0] > 0 && retained.iter().copied().eq(retained[0]..200), "{retained:?}");
        assert!(times(&files, 12).into_iter().eq(188..200));
    }

    #[test]
    fn a_partial_line_corrupts_no_other_record() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = Files { dir: dir.path().into(), name: "a", file_bytes: FILE_BYTES };
        append(&mut files, 1);
        files.open_newest().unwrap().write_all(b"{\"TimeNano\":2,\xff\0").unwrap();
        append(&mut files, 3);
        assert_eq!(times(&files, 10), [1, 3]);
    }
}

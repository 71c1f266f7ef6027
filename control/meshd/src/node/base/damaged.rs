//! Reads directories of state files. A file that cannot be read is never deleted: it stays for the
//! operator, who is warned of it.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;

/// The files that could not be read, each with its warning.
static DAMAGED: Mutex<BTreeMap<PathBuf, String>> = Mutex::new(BTreeMap::new());

/// The damaged files that still exist, each with its warning.
pub(crate) fn all() -> BTreeMap<PathBuf, String> {
    let mut damaged = DAMAGED.lock();
    damaged.retain(|path, _| path.exists());
    damaged.clone()
}

/// Warns of a file until it is deleted. `loss` says what does not work without it.
pub(crate) fn report(path: &Path, error: &io::Error, loss: &str) {
    let text = format!(
        "{} is damaged ({error}), so {loss}; repair the file and restart meshd, or delete it",
        path.display()
    );
    if DAMAGED.lock().insert(path.to_owned(), text).is_none() {
        tracing::error!(path = %path.display(), %error, "a state file is damaged");
    }
}

/// The `*.json` files of a directory.
pub(crate) fn json_files(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(|path| path.extension().is_some_and(|it| it == "json"))
}

pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}

/// Reads the `*.json` files of a directory, and [reports](report) those that do not parse.
///
/// The files are written without a sync, because they describe what a power cut ends. That can
/// leave one empty or full of zeros, and such a file is deleted.
pub(crate) fn read_all<T: DeserializeOwned>(dir: &Path, loss: &str) -> Vec<(PathBuf, T)> {
    let read = |path: PathBuf| {
        match read_json(&path) {
            Ok(value) => return Some((path, value)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(_) if fs::read(&path).is_ok_and(|bytes| bytes.iter().all(|byte| *byte == 0)) => {
                let _ = fs::remove_file(path);
            }
            Err(error) => report(&path, &error, loss),
        }
        None
    };
    json_files(dir).filter_map(read).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_file_stays_and_is_reported_until_it_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(format!("{name}.json"));
        for (name, content) in [("whole", "[1]"), ("cut", "[2"), ("blank", "\0\0")] {
            fs::write(path(name), content).unwrap();
        }
        assert_eq!(read_all(dir.path(), "it is lost"), [(path("whole"), vec![1])]);
        assert!(all()[&path("cut")].contains("so it is lost") && !path("blank").exists());
        fs::remove_file(path("cut")).unwrap();
        assert!(!all().contains_key(&path("cut")));
    }
}

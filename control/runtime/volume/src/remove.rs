//! Removes directory trees that containers leave behind.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// Removes a directory and everything in it. A missing directory is not an error. A container can
/// nest directories to any depth, so this function does not recurse: it moves each subdirectory up
/// to `root` before emptying it.
///
/// # Errors
/// Any error of the file system.
pub fn remove_tree(root: &Path) -> io::Result<()> {
    let mut pending: Vec<PathBuf> = vec![root.to_owned()];
    let mut moved = 0_u64;
    while let Some(directory) = pending.last().cloned() {
        let (before, mut found) = (pending.len(), false);
        let entries = match fs::read_dir(&directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                pending.pop();
                continue;
            }
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            found = true;
            if !entry.file_type()?.is_dir() {
                ignore_not_found(fs::remove_file(entry.path()))?;
            } else if directory == root {
                pending.push(entry.path());
            } else {
                pending.push(move_up(&entry.path(), root, &mut moved)?);
            }
        }
        if pending.len() > before {
            continue;
        }
        match fs::remove_dir(&directory) {
            // Reading a directory while it changes can skip entries, so read it again.
            Err(error) if found && error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
            removed => {
                ignore_not_found(removed)?;
                pending.pop();
            }
        }
    }
    Ok(())
}

/// Moves a directory to an unused name directly below `root`.
fn move_up(directory: &Path, root: &Path, moved: &mut u64) -> io::Result<PathBuf> {
    use io::ErrorKind::{AlreadyExists, DirectoryNotEmpty, NotADirectory};
    loop {
        *moved += 1;
        let to = root.join(format!("removed-{moved}"));
        match fs::rename(directory, &to) {
            Err(error)
                if matches!(error.kind(), AlreadyExists | DirectoryNotEmpty | NotADirectory) => {}
            renamed => return ignore_not_found(renamed).map(|()| to),
        }
    }
}

/// Treats a missing file as success: on a file server, another node may be removing the same tree.
fn ignore_not_found(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn removes_deep_trees_without_following_links() {
        let base = std::env::temp_dir().join(format!("mesh-remove-{}", std::process::id()));
        let (root, other) = (base.join("root"), base.join("other"));
        fs::create_dir_all(root.join("upper/a/b")).unwrap();
        fs::create_dir_all(root.join("removed-1/x")).unwrap();
        fs::create_dir_all(&other).unwrap();
        fs::write(other.join("kept"), "").unwrap();
        fs::write(root.join("upper/a/file"), "").unwrap();
        fs::write(root.join("removed-2"), "").unwrap();
        symlink(&other, root.join("upper/a/link")).unwrap();
        // Build a tree whose deepest path exceeds `PATH_MAX`. System calls reject such a path, so
        // build from the inside out: move the tree into a new parent directory again and again.
        for depth in 0..20_000 {
            let (inner, outer) = (base.join("deep"), base.join("outer"));
            if depth > 0 {
                fs::rename(&inner, base.join("was")).unwrap();
            }
            fs::create_dir(&outer).unwrap();
            if depth > 0 {
                fs::rename(base.join("was"), outer.join("d")).unwrap();
            }
            fs::rename(&outer, &inner).unwrap();
        }
        fs::rename(base.join("deep"), root.join("upper/deep")).unwrap();
        remove_tree(&root).unwrap();
        assert!(!root.exists() && other.join("kept").exists());
        remove_tree(&root).unwrap();
        fs::remove_dir_all(&base).unwrap();
    }
}

//! The position of a log file in its task's output: how many lines the task wrote before the file's
//! first line. A reader that falls behind the rotation uses it to count the lines that it missed.
//!
//! The position is stored in an extended attribute, not in the file, because log collectors read
//! the files and expect only lines in Docker's format.

use std::fs::File;

use rustix::fs::{XattrFlags, fgetxattr, fsetxattr};

const ATTRIBUTE: &str = "user.mesh.lines_before";

/// Records how many lines the task wrote before this file. Call this before writing the file's
/// first line, since readers fetch the number as soon as they find a line.
pub(crate) fn set(file: &File, lines_before: u64) {
    // Ignore errors. On a file system without extended attributes, readers can still warn that
    // lines may be missing, but cannot say how many.
    let _ = fsetxattr(file, ATTRIBUTE, lines_before.to_string().as_bytes(), XattrFlags::empty());
}

/// How many lines the task wrote before this file. `None` if a shim of an older release wrote the
/// file, or if the file system has no extended attributes.
pub(crate) fn get(file: &File) -> Option<u64> {
    let mut digits = [0_u8; 20];
    let length = fgetxattr(file, ATTRIBUTE, &mut digits[..]).ok()?;
    str::from_utf8(digits.get(..length)?).ok()?.parse().ok()
}

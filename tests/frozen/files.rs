//! Takes single files from the archives, for the unit tests of the crates that own these files.

use std::io::Read as _;

use ruzstd::decoding::StreamingDecoder;

const ARCHIVES: &[(&str, &[u8])] = &[
    ("0.1", include_bytes!("0.1.tar.zst")),
    ("0.2", include_bytes!("0.2.tar.zst")),
    ("0.3", include_bytes!("0.3.tar.zst")),
    ("0.4", include_bytes!("0.4.tar.zst")),
    ("0.5", include_bytes!("0.5.tar.zst")),
    ("0.1-to-0.5", include_bytes!("0.1-to-0.5.tar.zst")),
];

/// Returns a file of m1's state directory from each archive that has it, with the archive's name.
pub(crate) fn of_manager(name: &str) -> Vec<(&'static str, Vec<u8>)> {
    let wanted = format!("./log/m1/{name}");

    let mut files = Vec::new();
    for &(release, compressed) in ARCHIVES {
        let mut archive = tar::Archive::new(StreamingDecoder::new(compressed).unwrap());
        let mut entries = archive.entries().unwrap().map(Result::unwrap);

        if let Some(mut entry) = entries.find(|entry| *entry.path_bytes() == *wanted.as_bytes()) {
            let mut bytes = Vec::new();
            entry.read_to_end(&mut bytes).unwrap();
            files.push((release, bytes));
        }
    }
    files
}

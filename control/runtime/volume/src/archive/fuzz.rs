//! The entry point for fuzzing the archive in which a volume travels.

use std::io::{self, Write as _};

use flate2::{Compression, write::GzEncoder};
use mesh_tar::Entries;
use tar::{Builder, Header};

use super::{stream::decompress, unpack::attributes, verify::Verified};

/// Decompresses and verifies an archive, and parses its attributes and holes. Nothing is unpacked.
///
/// # Panics
/// If a file has content beyond its size.
pub fn archive(data: &[u8]) {
    let _ = parse(data);
}

fn parse(data: &[u8]) -> io::Result<()> {
    let mut entries = Entries::new(Verified::new(decompress(data)?));
    while let Some(entry) = entries.next_entry()? {
        attributes(&entry)?;

        let layout = entries.layout(&entry)?;
        assert!(layout.data.iter().all(|range| range.end <= layout.size));
    }
    Ok(())
}

/// Valid inputs for [`archive`].
///
/// # Panics
/// If they are not valid.
#[must_use]
pub fn examples() -> Vec<Vec<u8>> {
    build_examples().expect("the examples are valid")
}

fn build_examples() -> io::Result<Vec<Vec<u8>>> {
    let records = [
        ("SCHILY.xattr.user.%41", "b"),
        ("SCHILY.acl.access", "user::rw-,group::r--,other::---,user:5:rw-,mask::rw-"),
        ("GNU.sparse.major", "1"),
        ("GNU.sparse.minor", "0"),
        ("GNU.sparse.name", "holes"),
        ("GNU.sparse.realsize", "4099"),
    ];
    let mut content = b"1\n4096\n3\n".to_vec();
    content.resize(512, 0);
    content.extend(b"abc");

    let mut header = Header::new_ustar();
    header.set_size(content.len() as u64);
    let mut builder = Builder::new(Vec::new());
    builder.append_pax_extensions(records.map(|(key, value)| (key, value.as_bytes())))?;
    builder.append_data(&mut header, "holes", content.as_slice())?;
    let plain = builder.into_inner()?;
    parse(&plain)?;

    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(&plain)?;
    Ok(vec![plain, gzip.finish()?])
}

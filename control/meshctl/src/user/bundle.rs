//! Packs and unpacks a bundle: a tar archive with a user's credentials and a manager's address, in
//! the format of `docker context import`.

use std::io::{self, Read};

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::host::{
    context::{self, META},
    tls::{CA, CERT, Credentials, KEY},
};

const TLS_DIR: &str = "tls/docker/";
const BYTES_MAX: u64 = 1 << 20;
const BLOCK_BYTES: u64 = 512;

#[derive(Default)]
pub(super) struct Bundle {
    /// The Docker context's metadata, which includes the manager's address. See
    /// [`context::describe`].
    pub(super) meta: Value,
    pub(super) credentials: Credentials,
}

impl Bundle {
    pub(super) fn pack(&self) -> io::Result<Vec<u8>> {
        let mut archive = tar::Builder::new(Vec::new());
        let mut add = |path: &str, text: &str| {
            let mut header = tar::Header::new_ustar();
            header.set_entry_type(tar::EntryType::Regular);
            header.set_mode(0o600);
            header.set_mtime(jiff::Timestamp::now().as_second().unsigned_abs());
            header.set_size(text.len() as u64);
            archive.append_data(&mut header, path, text.as_bytes())
        };
        add(META, &self.meta.to_string())?;
        for (name, text) in self.credentials.files() {
            if !text.is_empty() {
                add(&format!("{TLS_DIR}{name}"), text)?;
            }
        }
        archive.into_inner()
    }

    /// Reads the context's metadata, the CA, the certificate and the key into memory. Nothing is
    /// extracted to disk, so the archive's paths can do no harm.
    pub(super) fn unpack(archive: impl Read) -> Result<Self> {
        let (mut meta, mut credentials) = (String::new(), Credentials::default());
        // Append zeros to complete the tar archive, because `docker context export` omits the last
        // file's padding and the end marker.
        let padded = archive.take(BYTES_MAX).chain(io::repeat(0).take(2 * BLOCK_BYTES));
        for entry in tar::Archive::new(padded).entries()? {
            let entry = entry?;
            let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
            let text = match path.strip_prefix(TLS_DIR) {
                Some(CA) => &mut credentials.ca,
                Some(CERT) => &mut credentials.cert,
                Some(KEY) => &mut credentials.key,
                None if path == META => &mut meta,
                _ => continue,
            };
            // Limit each entry too, because a sparse file can expand to far more than the archive's
            // size.
            *text = io::read_to_string(entry.take(BYTES_MAX))?;
            ensure!(!text.ends_with('\0'), "its {path} is truncated");
        }
        let meta: Value = serde_json::from_str(&meta).unwrap_or_default();
        let is_remote = context::url(&meta).is_some_and(|url| url.starts_with("tcp://"));
        ensure!(is_remote, "it has no {META} with a tcp:// address");
        Ok(Self { meta, credentials })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_may_end_right_after_its_last_file() {
        let credentials = Credentials { ca: "a".into(), cert: "b".into(), key: "key".into() };
        let bundle = Bundle { meta: context::describe("ann", "tcp://m1:2376"), credentials };
        let packed = bundle.pack().unwrap();
        let last = packed.iter().rposition(|byte| *byte != 0).unwrap();
        assert_eq!(Bundle::unpack(&packed[..=last]).unwrap().credentials.key, "key");
        assert!(Bundle::unpack(&packed[..last]).is_err());
    }

    #[test]
    fn only_a_bundle_is_unpacked() {
        let credentials = Credentials { ca: "a".into(), cert: "b".into(), key: String::new() };
        let bundle = Bundle { meta: context::describe("ann", "tcp://m1:2376"), credentials };
        let packed = bundle.pack().unwrap();
        let back = Bundle::unpack(packed.as_slice()).unwrap();
        assert_eq!(back.meta, bundle.meta);
        assert_eq!(back.credentials.files(), bundle.credentials.files());
        for bad in [&packed[..0], &packed[..520], &Bundle::default().pack().unwrap()] {
            assert!(Bundle::unpack(bad).is_err());
        }
    }
}

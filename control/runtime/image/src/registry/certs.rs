//! Per-registry certificates, in Docker's layout. In a directory named after the registry, the
//! `*.crt` files are trusted CAs, and `NAME.cert` with `NAME.key` is the client certificate.

use std::{collections::BTreeMap, fs, io, path::Path};

use rustls_pki_types::{
    CertificateDer, PrivateKeyDer,
    pem::{self, PemObject as _},
};

use super::RegistryError;

/// The contents of one registry's certificate and key files, by file name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Certs(BTreeMap<String, Vec<u8>>);

/// A client certificate with its chain, and its private key.
type Identity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

impl Certs {
    /// Reads the files in `directory`. Most registries have no directory, which is not an error.
    pub(super) fn read(directory: &Path) -> Result<Self, RegistryError> {
        let entries = match fs::read_dir(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            entries => entries,
        };
        let read = || {
            let mut files = BTreeMap::new();
            for entry in entries? {
                let path = entry?.path();
                let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
                if [".crt", ".cert", ".key"].iter().any(|end| name.ends_with(end)) {
                    files.insert(name, fs::read(path)?);
                }
            }
            Ok::<_, io::Error>(files)
        };
        read().map(Self).map_err(|error| {
            invalid_setting(&directory.display().to_string(), format!("cannot be read: {error}"))
        })
    }

    /// Trusts the CAs in a PEM text, which may be empty.
    pub(super) fn trusting(pem: &str) -> Self {
        if pem.is_empty() {
            return Self::default();
        }
        Self([("ca.crt".to_owned(), pem.as_bytes().to_vec())].into())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The CA certificates. As in Docker, an invalid file is skipped and does not block access to
    /// the registry.
    pub(super) fn roots(&self) -> Vec<CertificateDer<'static>> {
        let files = self.0.iter().filter(|(name, _)| name.ends_with(".crt"));
        let roots = files.map(|(name, text)| {
            certificates(name, text).unwrap_or_else(|error| {
                tracing::warn!(%error, "skipping an invalid registry certificate");
                Vec::new()
            })
        });
        roots.collect::<Vec<_>>().concat()
    }

    /// The client certificate to present if the registry asks for one.
    pub(super) fn identity(&self) -> Result<Option<Identity>, RegistryError> {
        let mut files = self.0.iter();
        let client = files.find_map(|(name, text)| Some((name, name.strip_suffix(".cert")?, text)));
        let Some((name, stem, text)) = client else { return Ok(None) };
        let key = format!("{stem}.key");
        let secret = self.0.get(&key).ok_or_else(|| {
            invalid_setting(
                name,
                format!("has no matching {key}; a CA certificate's name must end with .crt"),
            )
        })?;
        let unusable = |error| invalid_setting(&key, format!("is not a valid key: {error}"));
        let secret = PrivateKeyDer::from_pem_slice(secret).map_err(unusable)?;
        Ok(Some((certificates(name, text)?, secret)))
    }
}

fn certificates(name: &str, text: &[u8]) -> Result<Vec<CertificateDer<'static>>, RegistryError> {
    let found = CertificateDer::pem_slice_iter(text).collect::<Result<Vec<_>, pem::Error>>();
    let found =
        found.map_err(|error| invalid_setting(name, format!("is not a certificate: {error}")))?;
    let empty = || invalid_setting(name, "contains no certificate".to_owned());
    if found.is_empty() { Err(empty()) } else { Ok(found) }
}

fn invalid_setting(value: &str, why: String) -> RegistryError {
    RegistryError::Setting { what: "registry certificate", value: value.to_owned(), why }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    const KEY: &str = "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n";

    fn read(files: &[(&str, &str)]) -> Certs {
        let directory = tempfile::tempdir().unwrap();
        for (name, text) in files {
            fs::write(directory.path().join(name), text).unwrap();
        }
        Certs::read(directory.path()).unwrap()
    }

    #[test]
    fn file_extensions_select_cas_and_client_certificates() {
        let both = CERTIFICATE.repeat(2);
        let certs = read(&[("a.crt", &both), ("b.crt", CERTIFICATE), ("README", "x")]);
        assert_eq!(certs.roots().len(), 3);
        assert!(certs.identity().unwrap().is_none());
        let certs = read(&[("client.cert", &both), ("client.key", KEY)]);
        assert!(certs.roots().is_empty());
        assert_eq!(certs.identity().unwrap().unwrap().0.len(), 2);
        assert!(Certs::read(Path::new("/no/such")).unwrap().is_empty());
    }

    #[test]
    fn errors_name_the_invalid_file() {
        let error = |certs: Certs| certs.identity().unwrap_err().to_string();
        assert_eq!(read(&[("a.crt", KEY), ("b.crt", CERTIFICATE)]).roots().len(), 1);
        assert!(error(read(&[("ca.cert", CERTIFICATE)])).contains("end with .crt"));
        let bad_key = read(&[("a.cert", CERTIFICATE), ("a.key", "x")]);
        assert!(error(bad_key).contains("a.key"));
    }
}

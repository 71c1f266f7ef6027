//! The user's side of a certificate: generates a key, imports a bundle, and renews the certificate.

use std::{
    fs::File,
    io::{self, Read as _, Write as _},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Subcommand;
use jiff::Timestamp;
use mesh_api::{CertificateRenewal, IssuedCertificate, LOGIN_NAME_PREFIX};
use mesh_types::error_chain;
use rcgen::{CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256};

use super::{bundle::Bundle, login::LoginArgs, to_the_second};
use crate::{
    client::Client,
    encoding,
    host::{
        Transport,
        context::Context,
        tls::{CA, CERT, Credentials},
    },
    output::{print_line, verbatim, warning},
    private_file,
};

const PEM_BYTES_MAX: u64 = 64 << 10;

// The subcommands of `meshctl user` that work without a daemon of `--host` or `--context`.
#[derive(Debug, Subcommand)]
pub(crate) enum Offline {
    /// Log in through the cluster's provider, and store a context for meshctl and for docker
    Login(LoginArgs),
    /// Generate a key that stays on this machine, and print a signing request for an admin's --csr
    Request {
        /// The key file, which is created if it does not exist
        key: PathBuf,
    },
    /// Store a bundle as a context, for meshctl and for docker
    Import {
        /// The key from `user request`, if the bundle holds none
        #[arg(long, value_name = "FILE")]
        key: Option<PathBuf>,
        /// Replace the context if it exists
        #[arg(short, long)]
        force: bool,
        /// The name of the new context
        context: String,
        /// The bundle's file, or `-` for standard input
        bundle: PathBuf,
    },
}

impl Offline {
    pub(crate) fn run(self) -> Result<()> {
        match self {
            Self::Login(args) => args.run(),
            Self::Request { key } => request(&key),
            Self::Import { key, force, context: name, bundle } => {
                let context = Context::named(&name)?;
                ensure!(force || !context.exists(), "context {name} exists: --force replaces it");
                import(&context, &bundle, key.as_deref())?;
                print_line(name)
            }
        }
    }
}

pub(super) fn read_pem(file: &Path) -> Result<String> {
    let read = || -> Result<String> {
        let mut bytes = Vec::new();
        File::open(file)?.take(PEM_BYTES_MAX).read_to_end(&mut bytes)?;
        let pem = encoding::decode(&bytes)?;
        ensure!(!pem.trim().is_empty(), "it is empty");
        // Normalize line endings. The docker CLI also reads an imported key, and cannot parse PEM
        // whose lines end in a lone CR.
        Ok(pem.replace("\r\n", "\n").replace('\r', "\n"))
    };
    read().with_context(|| format!("cannot read {}", file.display()))
}

/// Generates a key of the only kind that managers sign.
pub(super) fn generate_key() -> Result<KeyPair> {
    Ok(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?)
}

/// Creates a certificate signing request for `key`. Its subject is empty, because the manager
/// chooses the names in the certificate.
pub(super) fn signing_request(key: &KeyPair) -> Result<String> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    Ok(params.serialize_request(key)?.pem()?)
}

fn request(file: &Path) -> Result<()> {
    if !file.exists() {
        let pem = generate_key()?.serialize_pem();
        let written = private_file::create(file).and_then(|mut it| it.write_all(pem.as_bytes()));
        written.with_context(|| format!("cannot write {}", file.display()))?;
    }
    let key = KeyPair::from_pem(&read_pem(file)?).ok().with_context(|| {
        format!("{} is not an unencrypted PKCS #8 key: name a new file", file.display())
    })?;
    verbatim(signing_request(&key)?.trim_end())
}

fn import(context: &Context, file: &Path, key: Option<&Path>) -> Result<()> {
    let name = file.display();
    let bundle = if file == Path::new("-") {
        Bundle::unpack(io::stdin())
    } else {
        Bundle::unpack(File::open(file).with_context(|| format!("cannot read {name}"))?)
    };
    let Bundle { meta, mut credentials } =
        bundle.with_context(|| format!("{name} is not a bundle from `meshctl user create`"))?;
    if let Some(key) = key {
        credentials.key = read_pem(key)?;
    }
    ensure!(!credentials.key.is_empty(), "{name} holds no key: give yours with --key");
    credentials.config().with_context(|| format!("cannot use {name}"))?;
    context.save(meta, &credentials)
}

/// Renews the user's certificate and refreshes the trusted root certificates on disk. Returns the
/// new expiry time.
///
/// The private key stays the same, so a concurrent client always reads a certificate that matches
/// the key.
pub(super) async fn renew(client: &Client) -> Result<String> {
    let Transport::Tls { dir, .. } = &client.host().transport else {
        bail!("{} uses no certificate: name a user's context with --context", client.host());
    };
    let request = CertificateRenewal { certificate: Credentials::read(dir)?.cert };
    // The CA, certificate and key files may all be links to one combined PEM file. Refuse that: a
    // renewal would send the private key to the manager, and could overwrite it.
    ensure!(!request.certificate.contains("PRIVATE KEY"), "{CERT} holds a key: move it out");
    let issued: IssuedCertificate = client.post("/mesh/self/renew", Some(&request)).await?;
    private_file::replace(&dir.join(CA), issued.trust_root.as_bytes())?;
    private_file::replace(&dir.join(CERT), issued.certificate.as_bytes())?;
    Ok(to_the_second(&issued.expires_at))
}

/// Renews the client's certificate in the second half of its lifetime. A failure is only a warning,
/// because the certificate still works.
pub(crate) async fn renew_if_due(client: &Client) {
    let Transport::Tls { dir, .. } = &client.host().transport else { return };
    if Credentials::read(dir).is_ok_and(|credentials| is_due(&credentials.cert, Timestamp::now()))
        && let Err(error) = renew(client).await
    {
        warning(format!(
            "your certificate is due for renewal, which failed: {}",
            error_chain(&error)
        ));
    }
}

fn is_due(cert: &str, now: Timestamp) -> bool {
    let Ok((_, pem)) = x509_parser::pem::parse_x509_pem(cert.as_bytes()) else { return false };
    let Ok(cert) = pem.parse_x509() else { return false };

    // Managers renew no certificate that came from a login.
    let name = cert.subject().iter_common_name().find_map(|name| name.as_str().ok());
    if name.is_some_and(|name| name.starts_with(LOGIN_NAME_PREFIX)) {
        return false;
    }

    let [from, to] =
        [cert.validity().not_before, cert.validity().not_after].map(|it| it.timestamp());
    (from.midpoint(to)..to).contains(&now.as_second())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pem_file_gets_unix_line_ends_and_must_not_be_empty() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(format!("{:#}", read_pem(file.path()).unwrap_err()).contains("is empty"));
        std::fs::write(file.path(), "a\rb\r\nc\n").unwrap();
        assert_eq!(read_pem(file.path()).unwrap(), "a\nb\nc\n");
    }

    #[test]
    fn renewal_is_due_from_half_the_lifetime_until_its_end() {
        let mut params = CertificateParams::default();
        params.not_before = rcgen::date_time_ymd(2030, 1, 1);
        params.not_after = rcgen::date_time_ymd(2030, 1, 21);
        let cert = params.self_signed(&KeyPair::generate().unwrap()).unwrap().pem();
        let due = |day| is_due(&cert, format!("2030-01-{day}T00:00:00Z").parse().unwrap());
        assert_eq!([10, 11, 20, 21].map(due), [false, true, true, false]);
    }
}

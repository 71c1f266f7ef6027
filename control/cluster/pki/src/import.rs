//! Imports a root certificate and key that the operator provides.

use std::time::{Duration, SystemTime};

use anyhow::{Context as _, anyhow, ensure};
use rcgen::{DistinguishedName, DnType, DnValue, KeyPair};
use rustls_pki_types::{PrivateKeyDer, pem::PemObject as _};
use x509_parser::{der_parser::asn1_rs::Tag, prelude::X509Certificate};

use super::{PkiError, Root, parse_der, parse_pems, to_pem, validity};

/// The maximum size of an imported root certificate. It is limited because every TLS handshake
/// carries up to two roots.
const CERT_BYTES_MAX: usize = 8 << 10;
/// The minimum remaining validity of an imported root, as in Swarm.
const VALIDITY_MIN: Duration = Duration::from_secs(364 * 24 * 3600);

impl Root {
    /// Builds a root from the contents of `--ca-cert` and `--ca-key`, after validating them.
    ///
    /// The `--ca-cert` file may also hold the private key. Only the certificate is kept from it,
    /// because that text is sent to every node.
    pub fn import(cert: &str, key: &[u8], now: SystemTime) -> anyhow::Result<Self> {
        let certs = parse_pems(cert).context("--ca-cert")?;
        let [der] = certs.as_slice() else {
            anyhow::bail!(
                "--ca-cert holds {} certificates: it must hold only the root",
                certs.len()
            );
        };
        ensure!(der.len() <= CERT_BYTES_MAX, "--ca-cert is larger than {CERT_BYTES_MAX} bytes");
        let parsed = parse_der(der).context("--ca-cert")?;
        let can_sign = parsed
            .key_usage()
            .is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()));
        ensure!(
            parsed.is_ca() && can_sign,
            "--ca-cert is not a CA: it needs CA:TRUE and keyCertSign"
        );
        name(&parsed).context("--ca-cert")?;
        let (from, to) = validity(der)?;
        ensure!(
            from <= now && now + VALIDITY_MIN <= to,
            "--ca-cert is valid from {} to {}: it must be valid now and for another year",
            parsed.validity().not_before,
            parsed.validity().not_after
        );
        let cert_pem = to_pem(der);
        if key.is_empty() {
            return Ok(Self { cert_pem, key_pem: String::new().into() });
        }
        let key = PrivateKeyDer::from_pem_slice(key).ok();
        let key = key.and_then(|key| KeyPair::try_from(&key).ok()).ok_or_else(|| {
            anyhow!(
                "--ca-key must be an unencrypted PKCS #8 key (ECDSA P-256 or P-384, RSA of 2048 to \
                 4096 bits, or Ed25519): `openssl pkey -in FILE` converts other formats"
            )
        })?;
        ensure!(
            key.public_key_raw() == &*parsed.public_key().subject_public_key.data,
            "--ca-key is not the key of --ca-cert"
        );
        Ok(Self { cert_pem, key_pem: key.serialize_pem().into() })
    }
}

/// Converts a root's subject to rcgen's type. The result must encode to the same bytes, because it
/// becomes the issuer name in the certificates that the root signs.
pub(super) fn name(root: &X509Certificate<'_>) -> Result<DistinguishedName, PkiError> {
    let copy = || {
        let mut name = DistinguishedName::new();
        for part in root.subject().iter() {
            let [attribute] = part.iter().collect::<Vec<_>>()[..] else { return None };
            let kind = DnType::from_oid(&attribute.attr_type().iter()?.collect::<Vec<_>>());
            let text = attribute.as_str().ok().filter(|_| name.get(&kind).is_none())?;
            let value = match attribute.attr_value().header.tag() {
                Tag::Utf8String => DnValue::Utf8String(text.to_owned()),
                Tag::PrintableString => DnValue::PrintableString(text.try_into().ok()?),
                Tag::Ia5String => DnValue::Ia5String(text.try_into().ok()?),
                _ => return None,
            };
            name.push(kind, value);
        }
        Some(name)
    };
    copy().ok_or(PkiError::RootName)
}

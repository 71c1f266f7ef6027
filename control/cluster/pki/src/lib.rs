//! The cluster's certificates: a root that every member pins, and one certificate that identifies
//! each node. The subject follows Swarm: CN = node id, OU = role, O = cluster id.
//!
//! The root's key is in the store (encrypted at rest), so every manager can sign. A node generates
//! its own key and proves possession in the TLS handshake. Only the public key is signed.
//!
//! During a root rotation, a node's certificate comes with the new root's key cross-signed by the
//! old root, so a PEM string may hold several certificates.
//!
//! [`identity`] stores a node's key and certificates. [`tls`] makes TLS configurations from them.

#[doc(hidden)]
pub mod fixtures;
pub mod identity;
mod import;
mod renewal;
pub mod tls;
pub mod user;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use mesh_control::model::Role;
use mesh_types::{ClusterId, NodeId};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
    PublicKeyData, SanType, SubjectPublicKeyInfo, date_time_ymd,
};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use thiserror::Error;
use x509_parser::prelude::{FromDer, X509Certificate, X509Name};
use zeroize::Zeroizing;

pub use self::renewal::renew_at;

/// A root is valid for 20 years, as in Swarm.
const ROOT_LIFETIME: Duration = Duration::from_secs(20 * 365 * 24 * 3600);
/// Certificates are backdated by an hour, to tolerate that much clock skew.
const BACKDATE: Duration = Duration::from_secs(3600);
/// The minimum lifetime of a certificate. A shorter one would leave no time for renewal.
pub const SHORTEST_LIFE: Duration = Duration::from_secs(3600);

/// Why a certificate could not be created or parsed.
#[derive(Debug, Error)]
pub enum PkiError {
    /// Generating a key or signing failed.
    #[error("cannot create the certificate of {subject}: {source}")]
    Make {
        /// Whose certificate was being created.
        subject: String,
        /// The underlying error.
        source: rcgen::Error,
    },
    /// The input is not PEM, or not a certificate.
    #[error("not a certificate: {0}")]
    Parse(String),
    /// The certificate's subject does not identify a node.
    #[error("the certificate does not identify a cluster node: {0}")]
    Names(String),
    /// rcgen cannot reproduce the root's subject byte for byte, so new certificates would have the
    /// wrong issuer name.
    #[error("the root's subject must have each attribute once, on its own, in ASCII or UTF-8")]
    RootName,
    /// The key is not an ECDSA P-256 key.
    #[error("the key is not an ECDSA P-256 key")]
    Key,
}

/// Returns the organizational unit (OU) that stands for a role in a certificate.
#[must_use]
pub const fn unit(role: Role) -> &'static str {
    match role {
        Role::Manager => "swarm-manager",
        Role::Worker => "swarm-worker",
    }
}

/// The node that a certificate identifies. Trust it only after the chain has been verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Subject {
    /// The common name (CN).
    pub node: NodeId,
    /// The organizational unit (OU).
    pub role: Role,
    /// The organization (O).
    pub cluster: ClusterId,
}

/// A root certificate and its private key.
#[derive(Clone)]
pub struct Root {
    /// The certificate, PEM. It is saved in the store and sent to every node.
    pub cert_pem: String,
    /// The key, PEM (PKCS #8). It is saved only in the store. Empty if only an external CA has it.
    pub key_pem: Zeroizing<String>,
}

impl std::fmt::Debug for Root {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Root").field("cert_pem", &self.cert_pem).finish_non_exhaustive()
    }
}

fn failed(subject: &str) -> impl Fn(rcgen::Error) -> PkiError + use<> {
    let subject = subject.to_owned();
    move |source| PkiError::Make { subject: subject.clone(), source }
}

fn set_validity(params: &mut CertificateParams, now: SystemTime, lifetime: Duration) {
    let since = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    // `date_time_ymd` yields rcgen's date type without a direct dependency on its crate.
    let epoch = date_time_ymd(1970, 1, 1);
    params.not_before = epoch + since.saturating_sub(BACKDATE);
    params.not_after = epoch + since + lifetime;
}

impl Root {
    /// Generates a new root for a cluster.
    ///
    /// # Errors
    /// [`PkiError::Make`] if the system's random source fails.
    pub fn generate(cluster: ClusterId, now: SystemTime) -> Result<Self, PkiError> {
        let failed = failed("the cluster");
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(&failed)?;
        // A path length of 1 lets the root cross-sign its successor during a rotation.
        let cert = root_params(cluster, now, 1).self_signed(&key).map_err(&failed)?;
        Ok(Self { cert_pem: cert.pem(), key_pem: Zeroizing::new(key.serialize_pem()) })
    }

    /// Cross-signs the root that will replace this one. With the result, a node that trusts only
    /// this root accepts the successor's certificates.
    ///
    /// # Errors
    /// [`PkiError`] if either root is unusable.
    pub fn cross_sign(
        &self,
        successor: &Self,
        cluster: ClusterId,
        now: SystemTime,
    ) -> Result<String, PkiError> {
        let failed = failed("the cluster's next root");
        let issuer = self.issuer().map_err(&failed)?;
        let der = parse_pem(&successor.cert_pem)?;
        let successor = parse_der(&der)?;
        let key = SubjectPublicKeyInfo::from_der(successor.public_key().raw).map_err(&failed)?;
        let mut params = root_params(cluster, now, 0);
        params.distinguished_name = import::name(&successor)?;
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(&key, &issuer).map_err(&failed)?.pem())
    }

    /// Returns a certificate signing request (PEM) with which another CA can sign this root.
    pub fn request(&self) -> Result<String, PkiError> {
        request_for(import::name(&parse_der(&parse_pem(&self.cert_pem)?)?)?, &self.key_pem)
    }

    fn issuer(&self) -> Result<Issuer<'static, KeyPair>, rcgen::Error> {
        Issuer::from_ca_cert_pem(&self.cert_pem, KeyPair::from_pem(&self.key_pem)?)
    }

    /// Issues a certificate for a node's key. This function sets the names, usages and dates, and
    /// ignores anything that the node may have requested.
    ///
    /// # Errors
    /// [`PkiError`] if the root is unusable or the key is not an ECDSA P-256 key.
    pub fn sign(
        &self,
        subject: Subject,
        public_key: &PublicKey,
        lifetime: Duration,
        now: SystemTime,
    ) -> Result<String, PkiError> {
        let failed = failed(&format!("node {}", subject.node));
        let issuer = self.issuer().map_err(&failed)?;
        let key = SubjectPublicKeyInfo::from_der(&public_key.0).map_err(&failed)?;
        let mut params = node_params(&subject.node.to_string()).map_err(&failed)?;
        params.distinguished_name.push(DnType::OrganizationalUnitName, unit(subject.role));
        params.distinguished_name.push(DnType::OrganizationName, subject.cluster.to_string());
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, now, lifetime.max(SHORTEST_LIFE));
        Ok(params.signed_by(&key, &issuer).map_err(&failed)?.pem())
    }

    /// Returns the SHA-256 digest of the root certificate (DER), which join tokens carry.
    ///
    /// # Errors
    /// [`PkiError::Parse`].
    pub fn digest(&self) -> Result<[u8; 32], PkiError> {
        Ok(digest(&parse_pem(&self.cert_pem)?))
    }
}

/// Returns the parameters of a root certificate. `path_length` is the maximum number of
/// intermediate CAs in a chain below it.
fn root_params(cluster: ClusterId, now: SystemTime, path_length: u8) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(path_length));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.distinguished_name = DistinguishedName::new();
    // An external CFSSL CA re-encodes the name when it cross-signs this root. Use the attribute
    // order and string type of Go's encoder, so that the name's bytes stay the same.
    let text = |text: &str| text.try_into().map_or_else(|_| text.into(), DnValue::PrintableString);
    params.distinguished_name.push(DnType::OrganizationName, text(&cluster.to_string()));
    params.distinguished_name.push(DnType::CommonName, text("swarm-ca"));
    set_validity(&mut params, now, ROOT_LIFETIME);
    params
}

fn node_params(name: &str) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::NoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.subject_alt_names = vec![SanType::DnsName(name.try_into()?)];
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    Ok(params)
}

/// An ECDSA P-256 public key, as a DER-encoded SubjectPublicKeyInfo (RFC 5280 section 4.1.2.7).
#[derive(Clone, PartialEq, Eq)]
pub struct PublicKey(Vec<u8>);

impl std::fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PublicKey({} bytes)", self.0.len())
    }
}

impl PublicKey {
    /// Extracts the public key of a certificate.
    ///
    /// # Errors
    /// [`PkiError::Key`] for another key type, or [`PkiError::Parse`].
    pub fn of(cert: &CertificateDer<'_>) -> Result<Self, PkiError> {
        Self::from_der(parse_der(cert)?.tbs_certificate.subject_pki.raw)
    }

    /// Validates a DER-encoded key that a node sent.
    ///
    /// # Errors
    /// [`PkiError::Key`] if the input is not a key, or is a key of another type.
    pub fn from_der(der: &[u8]) -> Result<Self, PkiError> {
        let info = SubjectPublicKeyInfo::from_der(der).map_err(|_| PkiError::Key)?;
        let is_p256 = info.algorithm() == &PKCS_ECDSA_P256_SHA256;
        if is_p256 { Ok(Self(der.to_vec())) } else { Err(PkiError::Key) }
    }

    /// Returns the DER-encoded SubjectPublicKeyInfo.
    #[must_use]
    pub fn der(&self) -> &[u8] {
        &self.0
    }

    /// Returns the public key of a key pair.
    #[must_use]
    pub fn of_pair(key: &KeyPair) -> Self {
        Self(key.subject_public_key_info())
    }
}

/// Generates a node's private key, as PEM (PKCS #8).
///
/// # Errors
/// [`PkiError::Make`] if the system's random source fails.
pub fn generate_key() -> Result<Zeroizing<String>, PkiError> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed("this node"))?;
    Ok(Zeroizing::new(key.serialize_pem()))
}

/// Derives the public key from a private key.
///
/// # Errors
/// [`PkiError::Make`] if `key_pem` is not a valid key.
pub fn public_key(key_pem: &str) -> Result<PublicKey, PkiError> {
    let key = KeyPair::from_pem(key_pem).map_err(failed("this node"))?;
    Ok(PublicKey::of_pair(&key))
}

/// Returns a signing request (PEM) for a node's key. Its subject is empty, because the manager
/// fills in the node id, role and cluster id.
pub fn request(key_pem: &str) -> Result<String, PkiError> {
    request_for(DistinguishedName::new(), key_pem)
}

fn request_for(name: DistinguishedName, key_pem: &str) -> Result<String, PkiError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = name;
    let request = KeyPair::from_pem(key_pem).and_then(|key| params.serialize_request(&key)?.pem());
    request.map_err(failed("a signing request"))
}

/// Encodes a certificate as PEM.
pub fn to_pem(cert: &CertificateDer<'_>) -> String {
    // 48 bytes make a line of 64 characters.
    let lines: String = cert.chunks(48).map(|line| STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
}

/// Creates the self-signed certificate with which a joining node presents its key. It proves
/// nothing about the node's identity.
///
/// # Errors
/// [`PkiError::Make`] if `key_pem` is not a valid key.
pub fn joiner_certificate(key_pem: &str, now: SystemTime) -> Result<String, PkiError> {
    let failed = failed("this node");
    let key = KeyPair::from_pem(key_pem).map_err(&failed)?;
    let mut params = node_params("joiner").map_err(&failed)?;
    set_validity(&mut params, now, Duration::from_secs(24 * 3600));
    Ok(params.self_signed(&key).map_err(&failed)?.pem())
}

/// Returns the SHA-256 digest of a certificate.
#[must_use]
pub fn digest(cert: &CertificateDer<'_>) -> [u8; 32] {
    let mut out = [0; 32];
    out.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, cert).as_ref());
    out
}

/// Parses the first certificate in a PEM string.
///
/// # Errors
/// [`PkiError::Parse`].
pub fn parse_pem(pem: &str) -> Result<CertificateDer<'static>, PkiError> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|e| PkiError::Parse(e.to_string()))
}

/// Parses all certificates in a PEM string, which must hold at least one.
///
/// # Errors
/// [`PkiError::Parse`].
pub fn parse_pems(pem: &str) -> Result<Vec<CertificateDer<'static>>, PkiError> {
    let certs: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let certs = certs.map_err(|error| PkiError::Parse(error.to_string()))?;
    if certs.is_empty() {
        return Err(PkiError::Parse("the text contains no certificate".into()));
    }
    Ok(certs)
}

fn parse_der<'a>(cert: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, PkiError> {
    match X509Certificate::from_der(cert) {
        Ok(([], parsed)) => Ok(parsed),
        Ok(_) => Err(PkiError::Parse("trailing bytes".into())),
        Err(error) => Err(PkiError::Parse(error.to_string())),
    }
}

/// Whether a certificate's issuer equals its subject, as in the certificate of a joining node.
pub fn is_self_issued(cert: &CertificateDer<'_>) -> Result<bool, PkiError> {
    let parsed = parse_der(cert)?;
    Ok(parsed.subject().as_raw() == parsed.issuer().as_raw())
}

/// Returns the node that a certificate identifies. The caller must have verified the chain.
///
/// # Errors
/// [`PkiError`] if the certificate is not a node certificate.
pub fn subject(cert: &CertificateDer<'_>) -> Result<Subject, PkiError> {
    fn single_value<'a>(
        attribute: &str,
        mut values: impl Iterator<Item = &'a x509_parser::x509::AttributeTypeAndValue<'a>>,
    ) -> Result<&'a str, PkiError> {
        let value = values.next().and_then(|value| value.as_str().ok());
        match (value, values.next()) {
            (Some(value), None) => Ok(value),
            _ => Err(PkiError::Names(format!("expected exactly one {attribute}"))),
        }
    }
    let parsed = parse_der(cert)?;
    let name: &X509Name<'_> = parsed.subject();
    let invalid_name = |e: mesh_types::IdParseError| PkiError::Names(e.to_string());
    let role = match single_value("OU", name.iter_organizational_unit())? {
        "swarm-manager" => Role::Manager,
        "swarm-worker" => Role::Worker,
        other => return Err(PkiError::Names(format!("unknown role `{other}`"))),
    };
    Ok(Subject {
        node: single_value("CN", name.iter_common_name())?.parse().map_err(invalid_name)?,
        role,
        cluster: single_value("O", name.iter_organization())?.parse().map_err(invalid_name)?,
    })
}

/// Returns the start and the end of a certificate's validity.
///
/// # Errors
/// [`PkiError::Parse`].
pub fn validity(cert: &CertificateDer<'_>) -> Result<(SystemTime, SystemTime), PkiError> {
    let parsed = parse_der(cert)?;
    let time = |at: x509_parser::time::ASN1Time| {
        UNIX_EPOCH + Duration::from_secs(u64::try_from(at.timestamp()).unwrap_or(0))
    };
    Ok((time(parsed.validity().not_before), time(parsed.validity().not_after)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subject_of(bits: u128, role: Role) -> Subject {
        let cluster = ClusterId::from_bits(7);
        Subject { node: NodeId::from_bits(bits), role, cluster }
    }

    #[test]
    fn a_signed_certificate_has_the_nodes_subject_and_lifetime() {
        let now = SystemTime::now();
        let root = Root::generate(ClusterId::from_bits(7), now).unwrap();
        let key = public_key(&generate_key().unwrap()).unwrap();
        let lifetime = Duration::from_secs(90 * 24 * 3600);
        for role in [Role::Manager, Role::Worker] {
            let pem = root.sign(subject_of(5, role), &key, lifetime, now).unwrap();
            let cert = parse_pem(&pem).unwrap();
            assert_eq!(subject(&cert).unwrap(), subject_of(5, role));
            assert_eq!(PublicKey::of(&cert).unwrap(), key);
            let (from, to) = validity(&cert).unwrap();
            assert!(from <= now - Duration::from_secs(3599));
            assert!(to <= now + lifetime && to > now + lifetime - Duration::from_secs(2));
            let renew = renew_at(&cert, 0.5).unwrap().duration_since(from).unwrap();
            assert!(renew > (lifetime / 2) && renew < lifetime.mul_f64(0.8));
        }
    }

    #[test]
    fn the_root_and_a_joiners_certificate_name_no_node() {
        let now = SystemTime::now();
        let root = Root::generate(ClusterId::from_bits(7), now).unwrap();
        assert!(subject(&parse_pem(&root.cert_pem).unwrap()).is_err());
        let joiner = joiner_certificate(&generate_key().unwrap(), now).unwrap();
        let joiner = parse_pem(&joiner).unwrap();
        assert!(subject(&joiner).is_err());
        assert!(is_self_issued(&joiner).unwrap());
    }

    #[test]
    fn a_key_of_another_kind_is_not_signed() {
        let key = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let cert = CertificateParams::new(["x".to_owned()]).unwrap().self_signed(&key).unwrap();
        assert!(matches!(PublicKey::of(cert.der()), Err(PkiError::Key)));
    }

    #[test]
    fn a_malformed_certificate_is_rejected() {
        assert!(parse_pem("nonsense").is_err());
        assert!(subject(&CertificateDer::from(vec![0x30, 0x82, 0xff])).is_err());
    }
}

//! Users' certificates: CN = user name, OU = `mesh-user`, O = cluster id.
//!
//! A user cannot pose as a node: in calls between nodes, every release rejects that OU. The
//! certificate is also valid only for client authentication.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mesh_control::model::UserCertificate;
use mesh_types::ClusterId;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyUsagePurpose,
    SubjectPublicKeyInfo,
};
use rustls_pki_types::{CertificateDer, CertificateSigningRequestDer, pem::PemObject as _};
use x509_parser::prelude::{FromDer as _, X509CertificationRequest};

use crate::{
    BACKDATE, PkiError, PublicKey, Root, digest, failed, parse_der, parse_pem, renew_at,
    set_validity, validity,
};

const UNIT: &str = "mesh-user";

/// Returns the public key in a signing request (PEM). Returns `None` unless the key is ECDSA P-256
/// and the request's signature is valid.
#[must_use]
pub fn requested_key(csr: &str) -> Option<PublicKey> {
    let der = CertificateSigningRequestDer::from_pem_slice(csr.as_bytes()).ok()?;
    let (_, request) = X509CertificationRequest::from_der(&der).ok()?;
    request.verify_signature().ok()?;
    PublicKey::from_der(request.certification_request_info.subject_pki.raw).ok()
}

/// Whether a certificate claims to belong to a user of this cluster. Only the store can confirm
/// that.
pub(crate) fn claims_user(cert: &CertificateDer<'_>, cluster: ClusterId) -> bool {
    let Ok(parsed) = parse_der(cert) else { return false };
    let (name, cluster) = (parsed.subject(), cluster.to_string());
    name.iter_organizational_unit().map(|it| it.as_str().ok()).eq([Some(UNIT)])
        && name.iter_organization().map(|it| it.as_str().ok()).eq([Some(cluster.as_str())])
}

/// The name in a user's certificate. Anybody can claim any name, so it must grant nothing.
#[must_use]
pub fn claimed_name(cert: &CertificateDer<'_>) -> Option<String> {
    let parsed = parse_der(cert).ok()?;
    let name = parsed.subject().iter_common_name().next()?;
    name.as_str().ok().map(str::to_owned)
}

/// Returns the parameters of a certificate for a user or for the remote API's server. `purpose` is
/// its only extended key usage.
pub(crate) fn leaf_params(
    (name, unit, cluster): (&str, &str, ClusterId),
    purpose: ExtendedKeyUsagePurpose,
) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![purpose];
    params.use_authority_key_identifier_extension = true;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.distinguished_name.push(DnType::OrganizationalUnitName, unit);
    params.distinguished_name.push(DnType::OrganizationName, cluster.to_string());
    params
}

impl Root {
    /// Issues a certificate for a user's key.
    ///
    /// # Errors
    /// [`PkiError`] if the root is unusable.
    pub fn sign_user(
        &self,
        (name, cluster): (&str, ClusterId),
        key: &PublicKey,
        lifetime: Duration,
        now: SystemTime,
    ) -> Result<UserCertificate, PkiError> {
        let failed = failed("a user");
        let key = SubjectPublicKeyInfo::from_der(key.der()).map_err(&failed)?;
        let mut params = leaf_params((name, UNIT, cluster), ExtendedKeyUsagePurpose::ClientAuth);
        set_validity(&mut params, now, lifetime);
        // Undo the backdating of `not_before` by `set_validity`. A user's certificate does not need
        // it, because managers check only the expiry. Backdating would also make clients renew
        // early, because they compute the renewal time from `not_before` and `not_after`.
        params.not_before += BACKDATE;
        let cert = params.signed_by(&key, &self.issuer().map_err(&failed)?).map_err(&failed)?;
        let end = validity(cert.der())?.1.duration_since(UNIX_EPOCH).unwrap_or_default();
        let expires_ms = end.as_secs() * 1000;
        Ok(UserCertificate { digest: digest(cert.der()), expires_ms, pem: cert.pem() })
    }

    /// Renews a user's certificate. The result has the same key as `current`, is signed by this
    /// root, and has over half its lifetime left.
    ///
    /// If a certificate in `known` meets these conditions, it is reused. The store keeps a limited
    /// number of certificates per user. Without reuse, a CI job that always starts with the same
    /// old certificate would get a new one on each run, and evict the user's other certificates.
    ///
    /// # Errors
    /// [`PkiError`] if the root or a certificate is unusable.
    pub fn renew_user(
        &self,
        user: (&str, ClusterId),
        current: &CertificateDer<'_>,
        known: &[UserCertificate],
        now: SystemTime,
    ) -> Result<UserCertificate, PkiError> {
        let (key, root) = (PublicKey::of(current)?, parse_pem(&self.cert_pem)?);
        let root = parse_der(&root)?;
        for candidate in known.iter().rev() {
            let cert = parse_pem(&candidate.pem)?;
            if PublicKey::of(&cert)? == key
                && now < renew_at(&cert, 0.0)?
                && parse_der(&cert)?.verify_signature(Some(root.public_key())).is_ok()
            {
                return Ok(candidate.clone());
            }
        }
        let (from, to) = validity(current)?;
        self.sign_user(user, &key, to.duration_since(from).unwrap_or_default(), now)
    }
}

#[cfg(test)]
mod tests {
    use mesh_control::model::Role;

    use super::*;
    use crate::{fixtures::Cluster, generate_key, request, tls::ServerTls};

    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn ann(cluster: &Cluster, now: SystemTime) -> UserCertificate {
        let key = requested_key(&request(&generate_key().unwrap()).unwrap()).unwrap();
        cluster.root.sign_user(("ann", cluster.id), &key, 90 * DAY, now).unwrap()
    }

    #[test]
    fn a_user_is_neither_a_node_nor_a_joiner() {
        let cluster = Cluster::new(1);
        let cert = parse_pem(&ann(&cluster, SystemTime::now()).pem).unwrap();
        let manager = ServerTls::new(&cluster.node(1, Role::Manager)).unwrap();
        assert!(manager.peer(Some(&[cert])).is_err());
    }

    #[test]
    fn only_a_request_for_a_p256_key_is_accepted() {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap().serialize_pem();
        for bad in ["", "text", &key, &request(&key).unwrap()] {
            assert_eq!(requested_key(bad), None);
        }
    }

    #[test]
    fn a_certificate_is_renewed_once_for_its_age_or_for_a_new_root() {
        let (cluster, now) = (Cluster::new(1), SystemTime::now());
        let mut known = vec![ann(&cluster, now), ann(&cluster, now + 40 * DAY)];
        let current = parse_pem(&known[0].pem).unwrap();
        let renew = |root: &Root, known: &[UserCertificate], days: u32| {
            root.renew_user(("ann", cluster.id), &current, known, now + days * DAY).unwrap()
        };
        assert_eq!(renew(&cluster.root, &known, 44), known[0]);
        assert!(!known.contains(&renew(&Cluster::new(1).root, &known, 1)));
        known.push(renew(&cluster.root, &known, 46));
        assert_eq!(Duration::from_millis(known[2].expires_ms - known[0].expires_ms), 46 * DAY);
        assert_eq!(renew(&cluster.root, &known, 80), known[2]);
    }
}

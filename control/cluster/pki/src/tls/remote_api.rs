//! TLS for the remote API. Clients verify the manager as they would any HTTPS server. The manager
//! recognises a user by the digest of its certificate, whichever root signed it.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use mesh_types::ClusterId;
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, ServerConfig,
    SignatureScheme,
    client::danger::HandshakeSignatureValid,
    crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature},
    server::{
        NoClientAuth, NoServerSessionStorage,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use rustls_pki_types::{CertificateDer, UnixTime};
use zeroize::Zeroizing;

use super::{TlsError, chain, provider, refused};
use crate::{Root, failed, set_validity, user};

/// The lifetime of the remote API's server certificate. The certificate's key is never written to
/// disk.
pub const SERVER_LIFE: Duration = Duration::from_secs(48 * 3600);

/// Builds the listener's configuration, with a new certificate for `names`: host names and
/// addresses.
///
/// Each root in `former` cross-signs `root`, for the clients that trust only that former root. The
/// order of `former` matters, because OpenSSL clients try only the first cross-signed certificate.
///
/// The handshake proves only that the client has the key of the certificate that it presents, so
/// the caller must find that certificate in the store.
///
/// # Errors
/// [`TlsError`] if a root or a name is unusable.
pub fn server(
    roots: (&Root, &[Root]),
    cluster: ClusterId,
    names: Vec<String>,
    now: SystemTime,
) -> Result<Arc<ServerConfig>, TlsError> {
    let algorithms = provider().signature_verification_algorithms;
    configure(roots, cluster, names, now, Arc::new(UserSubjectVerifier { cluster, algorithms }))
}

/// Like [`server`], but for people who log in, and so have no certificate yet.
///
/// # Errors
/// [`TlsError`] if a root or a name is unusable.
pub fn login_server(
    roots: (&Root, &[Root]),
    cluster: ClusterId,
    names: Vec<String>,
    now: SystemTime,
) -> Result<Arc<ServerConfig>, TlsError> {
    configure(roots, cluster, names, now, Arc::new(NoClientAuth))
}

fn configure(
    (root, former): (&Root, &[Root]),
    cluster: ClusterId,
    names: Vec<String>,
    now: SystemTime,
    verifier: Arc<dyn ClientCertVerifier>,
) -> Result<Arc<ServerConfig>, TlsError> {
    let failed = failed("the remote API");
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(&failed)?;
    let subject = ("remote API", "mesh-api", cluster);
    let mut params = user::leaf_params(subject, ExtendedKeyUsagePurpose::ServerAuth);
    params.subject_alt_names = CertificateParams::new(names).map_err(&failed)?.subject_alt_names;
    set_validity(&mut params, now, SERVER_LIFE);
    let mut pem = params.signed_by(&key, &root.issuer().map_err(&failed)?).map_err(&failed)?.pem();
    for old in former {
        pem += &old.cross_sign(root, cluster, now)?;
    }
    let (certs, key) = chain(&[&pem], &Zeroizing::new(key.serialize_pem()))?;
    let mut config = ServerConfig::builder_with_provider(Arc::new(super::whole_provider()))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(certs, key)?;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Accepts any certificate whose subject names a user, even if it is expired or revoked. Such a
/// certificate is refused after the handshake instead, because a TLS alert could not tell the user
/// what to do.
#[derive(Debug)]
struct UserSubjectVerifier {
    cluster: ClusterId,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClientCertVerifier for UserSubjectVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // Send no list of acceptable CAs. Go's TLS client obeys that list, so it would not present
        // a certificate that was issued before a root rotation.
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if !user::claims_user(leaf, self.cluster) {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(refused("the remote API needs TLS 1.3"))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use mesh_control::model::Role;
    use rustls::{ClientConnection, Connection, ServerConnection};

    use super::*;
    use crate::{fixtures::Cluster, identity::Identity, public_key, tls::web_client};

    fn user_of(cluster: &Cluster) -> Identity {
        let node = cluster.node(1, Role::Worker);
        let (key, now) = (public_key(&node.key_pem).unwrap(), SystemTime::now());
        let signed = cluster.root.sign_user(("ann", cluster.id), &key, SERVER_LIFE, now).unwrap();
        Identity { cert_pem: signed.pem, ..node }
    }

    fn listener(cluster: &Cluster, former: &[Root]) -> Arc<ServerConfig> {
        let names = vec!["m1".to_owned(), "192.0.2.1".to_owned()];
        server((&cluster.root, former), cluster.id, names, SystemTime::now()).unwrap()
    }

    fn handshake(
        (listener, name): (&Arc<ServerConfig>, &'static str),
        trusted: &Cluster,
        identity: Option<&Identity>,
    ) -> Result<(), Error> {
        let client = web_client(&trusted.root.cert_pem, identity).unwrap();
        let mut from = Connection::from(ClientConnection::new(client, name.try_into().unwrap())?);
        let mut to = Connection::from(ServerConnection::new(Arc::clone(listener))?);
        while from.is_handshaking() || to.is_handshaking() {
            let mut flight = Vec::new();
            from.write_tls(&mut flight).unwrap();
            let mut rest = flight.as_slice();
            while !rest.is_empty() {
                to.read_tls(&mut rest).unwrap();
                to.process_new_packets()?;
            }
            std::mem::swap(&mut from, &mut to);
        }
        Ok(())
    }

    #[test]
    fn only_a_user_of_the_cluster_completes_the_handshake() {
        let ours = Cluster::new(1);
        let (listener, user) = (listener(&ours, &[]), user_of(&ours));
        handshake((&listener, "192.0.2.1"), &ours, Some(&user)).unwrap();
        assert!(handshake((&listener, "m2"), &ours, Some(&user)).is_err());
        for wrong in [None, Some(ours.node(1, Role::Manager)), Some(user_of(&Cluster::new(2)))] {
            assert!(handshake((&listener, "m1"), &ours, wrong.as_ref()).is_err());
        }
    }

    #[test]
    fn a_bundle_outlasts_several_rotations() {
        let [first, second, third, unrelated] = [1; 4].map(Cluster::new);
        let listener = listener(&third, &[second.root.clone(), first.root.clone()]);
        for cluster in [&first, &second, &third] {
            handshake((&listener, "m1"), cluster, Some(&user_of(cluster))).unwrap();
        }
        assert!(handshake((&listener, "m1"), &unrelated, Some(&user_of(&third))).is_err());
    }
}

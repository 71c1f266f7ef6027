//! TLS for the connection that a manager opens back to a joining node, to check that an address
//! leads to that node.
//!
//! The joining node is the server here. It has no certificate of the cluster yet, so the manager
//! recognises it by its key.

use std::{sync::Arc, time::SystemTime};

use rustls::{
    ClientConfig, DigitallySignedStruct, Error, ServerConfig, SignatureScheme,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature},
    server::NoServerSessionStorage,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::{TlsError, chain, provider, refused};

/// Builds the configuration with which a joining node proves that it has its key.
///
/// # Errors
/// [`TlsError`] if the key is unusable.
pub fn server(key_pem: &str) -> Result<Arc<ServerConfig>, TlsError> {
    let (certs, key) = chain(&[&crate::joiner_certificate(key_pem, SystemTime::now())?], key_pem)?;
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_no_client_auth()
        .with_single_cert(certs, key)?;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Builds the configuration with which a manager connects back to a joining node. The manager
/// presents no certificate.
///
/// The handshake proves only that the server has the key of the certificate that it presents. The
/// caller must check that this is the joining node's key.
///
/// # Errors
/// [`TlsError`] if the provider lacks TLS 1.3.
pub fn client() -> Result<Arc<ClientConfig>, TlsError> {
    let provider = provider();
    let verifier = KeyPossessionVerifier(provider.signature_verification_algorithms);
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.resumption = Resumption::disabled();
    config.enable_sni = false;
    Ok(Arc::new(config))
}

/// Accepts any server certificate, as long as the server proves in the handshake that it has the
/// private key.
#[derive(Debug)]
struct KeyPossessionVerifier(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for KeyPossessionVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(refused("TLS 1.2 is not supported between nodes"))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}

//! TLS configurations for registries. The system's CAs and the registry's own certificates are
//! trusted. For an insecure registry, any certificate is accepted.

use std::sync::Arc;

use parking_lot::Mutex;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, RootCertStore,
    SignatureScheme,
    client::{
        WantsClientCert,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature},
    server::ParsedCertificate,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::{RegistryError, certs::Certs};

/// A TLS configuration that verifies the registry's certificate.
pub(super) fn verified(certs: &Certs) -> Result<ClientConfig, RegistryError> {
    let pinned = certs.roots();
    let builder = builder_with(Trust::Only { roots: Mutex::new(load_roots(&pinned)), pinned })?;
    match certs.identity()? {
        Some((chain, key)) => {
            builder.with_client_auth_cert(chain, key).map_err(|error| setting_error(&error))
        }
        None => Ok(builder.with_no_client_auth()),
    }
}

/// Reads the system's CAs, and adds those of one registry.
fn load_roots(pinned: &[CertificateDer<'static>]) -> RootCertStore {
    let mut roots = RootCertStore::empty();
    // Errors are ignored: system stores contain some unparsable certificates, and a private
    // registry works without any system certificate.
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots.add_parsable_certificates(pinned.iter().cloned());
    roots
}

/// A TLS configuration for insecure registries. The connection is encrypted, but the server is not
/// authenticated.
pub(super) fn unverified() -> Result<ClientConfig, RegistryError> {
    Ok(builder_with(Trust::Any)?.with_no_client_auth())
}

fn builder_with(
    trust: Trust,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, RegistryError> {
    #[expect(deprecated, reason = "`ring` is our only crypto provider: see deny.toml")]
    let provider = rustls::crypto::ring::default_provider();
    let verifier = Verifier { trust, algorithms: provider.signature_verification_algorithms };
    let builder = ClientConfig::builder_with_provider(Arc::new(provider));
    let builder =
        builder.with_safe_default_protocol_versions().map_err(|error| setting_error(&error))?;
    Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)))
}

fn setting_error(error: &rustls::Error) -> RegistryError {
    let (value, why) = (error.to_string(), "cannot be used".to_owned());
    RegistryError::Setting { what: "registry certificate:", value, why }
}

/// Which certificates a registry may present.
#[derive(Debug)]
enum Trust {
    Any,
    /// A certificate must be issued by one of `roots`, or be one of `pinned`. The pinned
    /// certificates are the `*.crt` files that are configured for this registry.
    Only {
        roots: Mutex<RootCertStore>,
        pinned: Vec<CertificateDer<'static>>,
    },
}

#[derive(Debug)]
struct Verifier {
    trust: Trust,
    algorithms: WebPkiSupportedAlgorithms,
}

/// Checks the dates and the purpose of a server certificate that is trusted directly, and so needs
/// no issuer.
///
/// webpki cannot do this check, because it rejects a server certificate with `CA:TRUE`. Docker's
/// recipe for a self-signed certificate sets that flag, and Go accepts it.
fn check_pinned(certificate: &[u8], now: UnixTime) -> Result<(), CertificateError> {
    let parsed = x509_parser::parse_x509_certificate(certificate);
    let (_, parsed) = parsed.map_err(|_| CertificateError::BadEncoding)?;
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    let purposes = parsed.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?;
    if now < parsed.validity().not_before.timestamp() {
        Err(CertificateError::NotValidYet)
    } else if now > parsed.validity().not_after.timestamp() {
        Err(CertificateError::Expired)
    } else if purposes.is_some_and(|usage| !usage.value.server_auth && !usage.value.any) {
        Err(CertificateError::InvalidPurpose)
    } else {
        Ok(())
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if let Trust::Only { roots, pinned } = &self.trust {
            let (parsed, all) = (ParsedCertificate::try_from(end_entity)?, self.algorithms.all);
            if pinned.iter().any(|pinned| pinned[..] == end_entity[..]) {
                check_pinned(end_entity, now)?;
            } else {
                let verify = || {
                    let roots = roots.lock();
                    verify_server_cert_signed_by_trust_anchor(
                        &parsed,
                        &roots,
                        intermediates,
                        now,
                        all,
                    )
                };
                // The CA may have been installed since the daemon started. If apt installs both
                // together, it starts the daemon before it sets up `ca-certificates`.
                match verify() {
                    Err(rustls::Error::InvalidCertificate(
                        CertificateError::UnknownIssuer | CertificateError::BadSignature,
                    )) => {
                        *roots.lock() = load_roots(pinned);
                        verify()?;
                    }
                    verified => verified?,
                }
            }
            verify_server_name(&parsed, server_name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

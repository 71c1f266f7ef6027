//! Mutual TLS between nodes. Only TLS 1.3 is allowed, and the subject of each side's certificate
//! identifies that side.
//!
//! Session resumption is off, so every new connection is verified in full and an expired
//! certificate cannot outlive the connection that it opened.

pub mod join_check;
pub mod remote_api;

use std::{fmt, sync::Arc, time::SystemTime};

use mesh_control::model::{Role, RootId};
use mesh_types::{ClusterId, NodeId};
use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, ServerConfig,
    SignatureScheme,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    crypto::{CryptoProvider, WebPkiSupportedAlgorithms, ring::kx_group, verify_tls13_signature},
    server::{
        NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject};
use thiserror::Error as ThisError;

use crate::{self as pki, PkiError, PublicKey, Subject, identity::Identity};

/// Why a TLS configuration could not be built.
#[derive(Debug, ThisError)]
pub enum TlsError {
    /// A certificate is unusable.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// The key cannot be parsed or used.
    #[error("the node's key cannot be used: {0}")]
    Key(String),
    /// The key is still encrypted by autolock.
    #[error("this manager is locked")]
    Locked,
    /// An error from rustls.
    #[error("TLS: {0}")]
    Tls(#[from] Error),
}

/// The other side of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Peer {
    /// A node of this cluster, with a verified certificate.
    Node(Subject),
    /// A client with a key but no certificate of this cluster. It may only ask to join.
    Joiner(PublicKey),
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(Subject { node, role: Role::Manager, .. }) => write!(f, "manager {node}"),
            Self::Node(Subject { node, role: Role::Worker, .. }) => write!(f, "worker {node}"),
            Self::Joiner(_) => f.write_str("a node that is not in the cluster"),
        }
    }
}

/// The server identity that a client expects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Expect {
    /// The node with this id.
    Node(NodeId),
    /// Any manager.
    Manager,
    /// The manager with this id.
    ThisManager(NodeId),
    /// Any node of the cluster.
    Member,
}

impl fmt::Display for Expect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) => write!(f, "node {node}"),
            Self::Manager => f.write_str("a manager"),
            Self::ThisManager(node) => write!(f, "manager {node}"),
            Self::Member => f.write_str("a member of the cluster"),
        }
    }
}

impl Expect {
    fn check(self, subject: Subject) -> Result<(), String> {
        let matches = match self {
            Self::Node(node) => subject.node == node,
            Self::Manager => subject.role == Role::Manager,
            Self::ThisManager(node) => (subject.node, subject.role) == (node, Role::Manager),
            Self::Member => true,
        };
        if matches {
            Ok(())
        } else {
            Err(format!("the peer is {}, not {self}", Peer::Node(subject)))
        }
    }
}

fn refused(why: impl fmt::Display) -> Error {
    Error::General(why.to_string())
}

/// The provider for connections between nodes. It lacks P-384, which a server would choose over the
/// much faster X25519, even at the cost of another round trip.
fn provider() -> Arc<CryptoProvider> {
    let kx_groups = vec![kx_group::X25519, kx_group::SECP256R1];
    Arc::new(CryptoProvider { kx_groups, ..whole_provider() })
}

#[expect(deprecated, reason = "`ring` is our only crypto provider: see deny.toml")]
fn whole_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

type Chain = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// Builds a certificate chain, leaf first. Servers include the roots in `pems`, because a joining
/// node has only the digest of the root and needs the certificate itself.
fn chain(pems: &[&str], key_pem: &str) -> Result<Chain, TlsError> {
    let certs = pems.iter().map(|pem| pki::parse_pems(pem)).collect::<Result<Vec<_>, _>>()?;
    let certs = certs.into_iter().flatten().collect();
    let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes())
        .map_err(|e| TlsError::Key(e.to_string()))?;
    Ok((certs, key))
}

fn store(roots: Vec<CertificateDer<'static>>) -> Result<RootCertStore, Error> {
    let mut store = RootCertStore::empty();
    for root in roots {
        store.add(root)?;
    }
    Ok(store)
}

/// Returns the root that directly signed `leaf`, even if `leaf` has since expired.
pub fn issuer(leaf: &CertificateDer<'_>, roots: &[CertificateDer<'static>]) -> Option<RootId> {
    let (since, _) = pki::validity(leaf).ok()?;
    let issued_at = UnixTime::since_unix_epoch(since.duration_since(SystemTime::UNIX_EPOCH).ok()?);
    let parsed = ParsedCertificate::try_from(leaf).ok()?;
    let algorithms = provider().signature_verification_algorithms.all;
    let is_issuer = |root: &&CertificateDer<'static>| {
        store(vec![(*root).clone()]).is_ok_and(|root| {
            verify_server_cert_signed_by_trust_anchor(&parsed, &root, &[], issued_at, algorithms)
                .is_ok()
        })
    };
    roots.iter().find(is_issuer).map(|root| pki::digest(root))
}

/// Checks that a node that trusts only `root` would accept `chain` now. Both are PEM.
pub fn accepts(root: &str, chain: &str, cluster: ClusterId) -> Result<(), TlsError> {
    let roots = Arc::new(store(pki::parse_pems(root)?)?);
    let verifier = ServerVerifier {
        trust: Trust::Roots(Arc::clone(&roots), cluster),
        expect: Expect::Member,
        algorithms: provider().signature_verification_algorithms,
    };
    let chain = pki::parse_pems(chain)?;
    let (leaf, rest) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
    verifier.verify_server_cert(leaf, rest, &any_name(), &[], UnixTime::now())?;
    let clients = WebPkiClientVerifier::builder_with_provider(roots, provider()).build();
    clients.map_err(refused)?.verify_client_cert(leaf, rest, UnixTime::now())?;
    Ok(())
}

/// Builds a client configuration for an HTTPS server that is not a node. The server needs a
/// certificate for its host name, issued by `root`.
pub fn web_client(root: &str, caller: Option<&Identity>) -> Result<Arc<ClientConfig>, TlsError> {
    let config = ClientConfig::builder_with_provider(Arc::new(whole_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(store(pki::parse_pems(root)?)?);
    let Some(caller) = caller else { return Ok(Arc::new(config.with_no_client_auth())) };
    let (certs, key) = chain(&[&caller.cert_pem], &caller.key_pem)?;
    Ok(Arc::new(config.with_client_auth_cert(certs, key)?))
}

/// The TLS configuration of a listener.
#[derive(Debug, Clone)]
pub struct ServerTls {
    /// `None` while the node's key is still encrypted by autolock.
    pub config: Option<Arc<ServerConfig>>,
    verifier: Arc<MemberOrJoiner>,
}

impl ServerTls {
    /// Builds the server configuration of a cluster member.
    ///
    /// # Errors
    /// [`TlsError`] if the identity is unusable.
    pub fn new(identity: &Identity) -> Result<Self, TlsError> {
        let provider = provider();
        let roots = store(pki::parse_pems(&identity.ca_pem)?)?;
        let members =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
                .build()
                .map_err(|e| TlsError::Key(e.to_string()))?;
        let verifier = Arc::new(MemberOrJoiner { members, cluster: identity.cluster });
        if identity.is_locked() {
            return Ok(Self { config: None, verifier });
        }
        let (certs, key) = chain(&[&identity.cert_pem, &identity.ca_pem], &identity.key_pem)?;
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(Arc::clone(&verifier) as _)
            .with_single_cert(certs, key)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Self { config: Some(Arc::new(config)), verifier })
    }

    /// Identifies a client by its certificates, after the handshake.
    ///
    /// # Errors
    /// The reason why the client is neither a member nor a joining node.
    pub fn peer(&self, certs: Option<&[CertificateDer<'_>]>) -> Result<Peer, Error> {
        let (leaf, rest) =
            certs.and_then(<[_]>::split_first).ok_or(Error::NoCertificatesPresented)?;
        self.verifier.identify(leaf, rest, UnixTime::now())
    }
}

/// Accepts members of the cluster. Accepts a client with a self-issued certificate as a joiner.
#[derive(Debug)]
struct MemberOrJoiner {
    members: Arc<dyn ClientCertVerifier>,
    cluster: ClusterId,
}

impl MemberOrJoiner {
    fn identify(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Peer, Error> {
        // Only a self-issued certificate marks a joining node. A certificate that has expired, or
        // that another CA signed, is not self-issued and is rejected below.
        if pki::is_self_issued(leaf).map_err(refused)? {
            return PublicKey::of(leaf).map(Peer::Joiner).map_err(refused);
        }
        self.members.verify_client_cert(leaf, rest, now)?;
        let subject = pki::subject(leaf).map_err(refused)?;
        if subject.cluster != self.cluster {
            return Err(refused(format!("the peer belongs to cluster {}", subject.cluster)));
        }
        Ok(Peer::Node(subject))
    }
}

impl ClientCertVerifier for MemberOrJoiner {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // Send no list of acceptable CAs: a joining node would conclude that its self-signed
        // certificate is not acceptable.
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.identify(leaf, rest, now).map(|_| ClientCertVerified::assertion())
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
        self.members.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.members.supported_verify_schemes()
    }
}

/// The TLS configuration of a client: its own certificate and the roots that it trusts.
#[derive(Debug, Clone)]
pub struct ClientTls {
    /// `None` while the node's key is still encrypted by autolock.
    certs: Option<Arc<Chain>>,
    trust: Trust,
}

#[derive(Debug, Clone)]
enum Trust {
    /// A member pins its cluster's root, or both roots during a rotation.
    Roots(Arc<RootCertStore>, ClusterId),
    /// A joining node pins the root digest from its join token.
    Digest([u8; 32]),
}

impl ClientTls {
    /// Builds the client configuration of a cluster member.
    ///
    /// # Errors
    /// [`TlsError`] if the identity is unusable.
    pub fn member(identity: &Identity) -> Result<Self, TlsError> {
        let certs = || chain(&[&identity.cert_pem], &identity.key_pem).map(Arc::new);
        let certs = (!identity.is_locked()).then(certs).transpose()?;
        let roots = Arc::new(store(pki::parse_pems(&identity.ca_pem)?)?);
        Ok(Self { certs, trust: Trust::Roots(roots, identity.cluster) })
    }

    /// Builds the configuration of a joining node from its new key and its token's root digest.
    ///
    /// # Errors
    /// [`TlsError`] if the key is unusable.
    pub fn joiner(key_pem: &str, root_digest: [u8; 32]) -> Result<Self, TlsError> {
        Self::showing(&pki::joiner_certificate(key_pem, SystemTime::now())?, key_pem, root_digest)
    }

    /// Like [`ClientTls::joiner`], but presents the given certificate.
    pub fn showing(cert_pem: &str, key_pem: &str, root_digest: [u8; 32]) -> Result<Self, TlsError> {
        let certs = chain(&[cert_pem], key_pem)?;
        Ok(Self { certs: Some(Arc::new(certs)), trust: Trust::Digest(root_digest) })
    }

    /// Builds the rustls configuration for one connection.
    pub fn config(&self, expect: Expect) -> Result<Arc<ClientConfig>, TlsError> {
        let provider = provider();
        let verifier = ServerVerifier {
            trust: self.trust.clone(),
            expect,
            algorithms: provider.signature_verification_algorithms,
        };
        let (certs, key) = self.certs.as_deref().ok_or(TlsError::Locked)?;
        let mut config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_auth_cert(certs.clone(), key.clone_key())?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        config.resumption = Resumption::disabled();
        config.enable_sni = false;
        Ok(Arc::new(config))
    }
}

/// Returns a placeholder server name. A node is identified by its certificate's subject, not by the
/// name that was dialled.
pub fn any_name() -> ServerName<'static> {
    ServerName::IpAddress(std::net::IpAddr::from([0, 0, 0, 0]).into())
}

#[derive(Debug)]
struct ServerVerifier {
    trust: Trust,
    expect: Expect,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let roots = match &self.trust {
            Trust::Roots(roots, _) => Arc::clone(roots),
            Trust::Digest(digest) => {
                let pinned = rest.iter().find(|cert| pki::digest(cert) == *digest);
                let pinned = pinned.ok_or_else(|| {
                    refused(
                        "the join token is for another cluster: the manager's root \
                         certificate does not match the token",
                    )
                })?;
                Arc::new(store(vec![pinned.clone().into_owned()])?)
            }
        };
        let parsed = ParsedCertificate::try_from(leaf)?;
        verify_server_cert_signed_by_trust_anchor(&parsed, &roots, rest, now, self.algorithms.all)?;
        let subject = pki::subject(leaf).map_err(refused)?;
        match &self.trust {
            Trust::Roots(_, cluster) if subject.cluster != *cluster => {
                return Err(refused(format!("the peer belongs to cluster {}", subject.cluster)));
            }
            _ => {}
        }
        self.expect.check(subject).map_err(refused)?;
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
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

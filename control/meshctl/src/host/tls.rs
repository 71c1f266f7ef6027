//! `tcp://` hosts: mutual TLS 1.3, with the same CA, certificate and key files as the Docker CLI.

use std::{fs, path::Path, sync::Arc, time::Duration};

use anyhow::{Context as _, Result};
use rustls::{
    ClientConfig, ConfigBuilder, RootCertStore,
    client::WantsClientCert,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _},
};
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::TlsConnector;

use super::Stream;

pub(crate) const CA: &str = "ca.pem";
pub(crate) const CERT: &str = "cert.pem";
pub(crate) const KEY: &str = "key.pem";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// A user's trusted root certificates, client certificate and private key, all in PEM.
#[derive(Default)]
pub(crate) struct Credentials {
    pub(crate) ca: String,
    pub(crate) cert: String,
    /// The private key. It is empty in a credentials bundle if the user generated the key on their
    /// own machine and kept it there.
    pub(crate) key: String,
}

impl Credentials {
    pub(crate) fn read(dir: &Path) -> Result<Self> {
        let read = |name| {
            fs::File::open(dir.join(name)).and_then(crate::input::text).with_context(|| {
                format!(
                    "tcp:// needs a user's certificate, from `meshctl user import` or \
                     DOCKER_CERT_PATH: cannot read {}",
                    dir.join(name).display()
                )
            })
        };
        Ok(Self { ca: read(CA)?, cert: read(CERT)?, key: read(KEY)? })
    }

    /// Each file's name and content.
    pub(crate) fn files(&self) -> [(&'static str, &str); 3] {
        [(CA, &self.ca), (CERT, &self.cert), (KEY, &self.key)]
    }

    /// Builds the TLS client configuration. Fails if the key does not match the certificate.
    pub(crate) fn config(&self) -> Result<ClientConfig> {
        let builder = trusting(&self.ca)?;
        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes());
        let key = key.context("the key is not an unencrypted private key in PEM")?;
        builder
            .with_client_auth_cert(certificates(CERT, &self.cert)?, key)
            .context("the key does not belong to the certificate")
    }
}

fn trusting(ca: &str) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>> {
    let mut roots = RootCertStore::empty();
    for root in certificates(CA, ca)? {
        roots.add(root).with_context(|| format!("{CA} is damaged"))?;
    }

    #[expect(deprecated, reason = "`ring` is our only crypto provider: see deny.toml")]
    let provider = rustls::crypto::ring::default_provider();
    Ok(ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots))
}

fn certificates(name: &str, pem: &str) -> Result<Vec<CertificateDer<'static>>> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    all.ok().filter(|all| !all.is_empty()).with_context(|| format!("{name} has no certificate"))
}

/// Connects to a manager. The credentials in `dir` are read for each connection, because a renewal
/// may have replaced them.
pub(super) async fn connect(name: &str, port: u16, dir: &Path) -> Result<Box<dyn Stream>> {
    let config = Credentials::read(dir)?.config().with_context(|| dir.display().to_string())?;
    dial(name, port, config, "api_addr").await
}

/// Connects to a manager without a client certificate.
pub(super) async fn connect_to_login(name: &str, port: u16, ca: &str) -> Result<Box<dyn Stream>> {
    let config = trusting(ca).context("--ca needs the output of `meshctl swarm ca`")?;
    dial(name, port, config.with_no_client_auth(), "login_addr").await
}

/// `option` is the manager's setting that opens the port.
async fn dial(
    name: &str,
    port: u16,
    config: ClientConfig,
    option: &str,
) -> Result<Box<dyn Stream>> {
    let server = ServerName::try_from(name.to_owned())?;
    let connect = async {
        let tcp = TcpStream::connect((name, port)).await;
        let tcp = tcp.with_context(|| format!("is `{option}` set there?"))?;
        tcp.set_nodelay(true)?;
        TlsConnector::from(Arc::new(config)).connect(server, tcp).await.context(
            "is it an unlocked manager of this cluster, with that name among its `api_names`?",
        )
    };
    let stream = timeout(CONNECT_TIMEOUT, connect).await.ok();
    Ok(Box::new(stream.context("no answer: is the port open in its firewall?")??))
}

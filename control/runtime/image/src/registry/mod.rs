//! The registry client: resolves names to digests, and transfers content by digest.
//!
//! [`endpoint`] chooses the URLs, [`proxy`] chooses the proxy, [`auth`] handles authentication and
//! [`manifest`] parses the responses. These four do no I/O. A [`Repository`] sends the requests for
//! one image name with one set of credentials. Every response that is buffered has a size limit,
//! and content is checked against its digest.
//!
//! [`Repository`]: repository::Repository

mod auth;
mod certs;
mod connect;
mod endpoint;
mod error;
mod https;
mod manifest;
mod proxy;
mod push;
mod repository;
mod retry;
mod tls;

use std::{
    collections::BTreeMap,
    io,
    path::PathBuf,
    time::{Duration, Instant},
};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, combinators::UnsyncBoxBody};
use hyper_rustls::HttpsConnector;
use hyper_util::{
    client::legacy::Client,
    rt::{TokioExecutor, TokioTimer},
};
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::time::timeout;

#[cfg(any(test, feature = "fuzz"))]
pub(crate) use self::{auth::fuzz, proxy::fuzz as fuzz_proxy};
use self::{
    certs::Certs,
    connect::Connector,
    endpoint::{Endpoint, Endpoints},
    retry::Retries,
};
pub use self::{
    error::RegistryError,
    https::HttpsClient,
    manifest::ManifestError,
    proxy::{Proxies, ProxyUrl},
};
pub(crate) use self::{
    manifest::{Blob, Manifest, choose},
    repository::Repository,
};
use crate::{Credentials, DOCKER_IO, Digest, Platform, Reference, ReferenceError};

/// Idle connections are closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for resolving an image name to a digest.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a registry counts as unreachable after it failed to respond. Meanwhile, attempts to
/// resolve its image names fail immediately.
const UNREACHABLE_BACKOFF: Duration = Duration::from_secs(60);

/// How to reach registries.
#[derive(Debug, Clone)]
pub struct RegistryConfig {
    /// Mirrors of docker.io, such as `https://mirror.test`. They are tried in this order, before
    /// docker.io itself.
    pub mirrors: Vec<String>,
    /// Registries that need no valid certificate and may use plain HTTP: `HOST`, `HOST:PORT`, or a
    /// network such as `10.0.0.0/8` for registries that are named by address. Loopback addresses
    /// and `localhost` are always treated as insecure.
    pub insecure: Vec<String>,
    /// The directory of per-registry certificates, such as `HOST[:PORT]/ca.crt`. The files are read
    /// for each request.
    pub certs_dir: Option<PathBuf>,
    /// The inactivity timeout: how long a registry may send nothing.
    pub silence: Duration,
    /// The minimum delay before each retry of a request, with one entry per retry. A download that
    /// makes progress starts again from the first entry.
    pub pauses: Vec<Duration>,
    /// The longest `Retry-After` that is honoured. If a registry asks for a longer wait, the
    /// request fails.
    pub wait_max: Duration,
    /// The proxies to use. The client does not read variables such as `HTTPS_PROXY` itself.
    pub proxies: Proxies,
}

impl Default for RegistryConfig {
    fn default() -> Self {
        Self {
            mirrors: Vec::new(),
            insecure: Vec::new(),
            certs_dir: None,
            silence: Duration::from_secs(30),
            pauses: [1, 2, 4, 8, 15].map(Duration::from_secs).to_vec(),
            wait_max: Duration::from_secs(60),
            proxies: Proxies::default(),
        }
    }
}

/// The body of a request.
type Body = UnsyncBoxBody<Bytes, io::Error>;
type HttpClient = Client<HttpsConnector<Connector>, Body>;

/// Builds a request body from bytes in memory.
fn full_body(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

/// A client for all registries.
#[derive(Debug)]
pub struct Registry {
    endpoints: Endpoints,
    connector: Connector,
    verified: HttpClient,
    unverified: HttpClient,
    certs_dir: Option<PathBuf>,
    /// The HTTP clients of registries that have files in `certs_dir`, by host. Each is stored with
    /// the certificates that it uses, so that a change of the files is noticed.
    custom_clients: Mutex<BTreeMap<String, (Certs, HttpClient)>>,
    read_timeout: Duration,
    retries: Retries,
    /// The registries that recently failed to respond, with the time and the reason.
    unresponsive: Mutex<BTreeMap<String, (Instant, String)>>,
}

/// What a name currently resolves to in its registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resolved {
    /// The digest of the manifest or manifest list.
    pub digest: Digest,
    /// The size of that manifest or list, in bytes.
    pub size: u64,
    /// Its media type.
    pub media_type: String,
    /// The platforms that the image was built for.
    pub platforms: Vec<Platform>,
}

impl Registry {
    /// Creates a client with these settings.
    ///
    /// # Errors
    /// [`RegistryError::Setting`] names the invalid setting.
    pub fn new(config: &RegistryConfig) -> Result<Self, RegistryError> {
        let system = tls::verified(&Certs::default())?;
        let connector = Connector::new(config.proxies.clone(), system.clone());
        Ok(Self {
            endpoints: Endpoints::new(config)?,
            verified: client(&connector, system),
            unverified: client(&connector, tls::unverified()?),
            connector,
            certs_dir: config.certs_dir.clone(),
            custom_clients: Mutex::default(),
            read_timeout: config.silence,
            retries: Retries::new(config),
            unresponsive: Mutex::default(),
        })
    }

    /// Returns the HTTP client with the right TLS configuration for an endpoint.
    fn client(&self, endpoint: &Endpoint) -> Result<HttpClient, RegistryError> {
        let host = &endpoint.host;
        let certs = match &self.certs_dir {
            _ if !endpoint.verified => return Ok(self.unverified.clone()),
            Some(dir) => Certs::read(&dir.join(host))?,
            None => Certs::default(),
        };
        if certs.is_empty() {
            return Ok(self.verified.clone());
        }
        let mut custom_clients = self.custom_clients.lock();
        match custom_clients.get(host) {
            Some((cached, client)) if *cached == certs => Ok(client.clone()),
            _ => {
                let client = client(&self.connector, tls::verified(&certs)?);
                custom_clients.insert(host.clone(), (certs, client.clone()));
                Ok(client)
            }
        }
    }

    /// Looks up an image name in its registry, for `GET /distribution/NAME/json`.
    ///
    /// Clients call that route before they create a service, and carry on if it fails. So the
    /// timeout is short, and the call fails at once if the registry has recently failed to respond.
    ///
    /// # Errors
    /// A [`RegistryError`] that can be shown to the user.
    pub async fn resolve(
        &self,
        reference: &Reference,
        credentials: &Credentials,
    ) -> Result<Resolved, RegistryError> {
        let host = reference.registry();
        let unresponsive = || self.unresponsive.lock();
        let unreachable = |reason| RegistryError::Unreachable { host: host.to_owned(), reason };
        unresponsive().retain(|_, (since, _)| since.elapsed() < UNREACHABLE_BACKOFF);
        if let Some((since, message)) = unresponsive().get(host) {
            let seconds = UNREACHABLE_BACKOFF.saturating_sub(since.elapsed()).as_secs() + 1;
            let message = format!("{message} (last attempt; not tried again for {seconds} s)");
            return Err(unreachable(message));
        }
        let resolved = timeout(RESOLVE_TIMEOUT, self.resolve_now(reference, credentials)).await;
        let resolved = resolved.unwrap_or_else(|_| {
            Err(unreachable(format!("no answer within {} s", RESOLVE_TIMEOUT.as_secs())))
        });
        if let Err(
            RegistryError::Unreachable { reason, .. } | RegistryError::Broken { reason, .. },
        ) = &resolved
        {
            unresponsive().insert(host.to_owned(), (Instant::now(), reason.clone()));
        }
        resolved
    }

    async fn resolve_now(
        &self,
        reference: &Reference,
        credentials: &Credentials,
    ) -> Result<Resolved, RegistryError> {
        let repository = self.repository(reference, credentials).with_brief_retries();
        let found = repository.manifest(reference.digest()).await?;
        let platforms = match &found.manifest {
            Manifest::List(variants) => {
                // An entry of the manifest list that names no platform might run anywhere. In that
                // case report no platforms at all, rather than an incomplete list.
                let platforms = variants.iter().map(|variant| variant.platform.clone());
                platforms.collect::<Option<_>>().unwrap_or_default()
            }
            Manifest::Image { config, .. } => vec![repository.config(config).await?.platform],
        };
        let (size, media_type) = (found.json.len() as u64, found.media_type);
        Ok(Resolved { digest: found.digest, size, media_type, platforms })
    }

    /// Checks credentials with a registry, for `docker login`.
    ///
    /// # Errors
    /// A [`RegistryError`] that can be shown to the user.
    pub async fn login(&self, host: &str, credentials: &Credentials) -> Result<(), RegistryError> {
        // A `Reference` needs a repository and a login has none, so `login` serves as a dummy name.
        let invalid = |error: ReferenceError| RegistryError::Setting {
            what: "registry",
            value: host.to_owned(),
            why: error.to_string(),
        };
        let name = format!("{host}/login").parse::<Reference>().map_err(invalid)?;
        // A host without a dot or a port, such as `myregistry`, parses as part of a repository name
        // on docker.io. Refuse it, or docker.io would receive a password that was meant for another
        // registry.
        if name.registry() == DOCKER_IO && ![DOCKER_IO, "index.docker.io"].contains(&host) {
            return Err(invalid(ReferenceError::Registry(host.to_owned())));
        }
        Repository::new(self, &name, credentials, false).with_brief_retries().login().await
    }

    pub(crate) fn repository<'a>(
        &'a self,
        reference: &'a Reference,
        credentials: &'a Credentials,
    ) -> Repository<'a> {
        Repository::new(self, reference, credentials, true)
    }

    /// Like [`Self::repository`], but for pushes, which mirrors do not accept.
    pub(crate) fn repository_without_mirrors<'a>(
        &'a self,
        reference: &'a Reference,
        credentials: &'a Credentials,
    ) -> Repository<'a> {
        Repository::new(self, reference, credentials, false)
    }
}

fn client(connector: &Connector, tls: ClientConfig) -> HttpClient {
    Client::builder(TokioExecutor::new())
        .pool_idle_timeout(IDLE_TIMEOUT)
        .pool_timer(TokioTimer::new())
        .build(HttpsConnector::from((connector.clone(), tls)))
}

//! Registries: from a name to a digest, and from a digest to bytes.
//!
//! [`endpoint`] says where to ask and [`auth`] how; [`manifest`] reads what comes back; these are
//! pure. A [`Repository`] is one image's name, asked by one person: it does the talking. No answer
//! is kept in memory beyond a limit, and none is believed without its digest.
//!
//! [`Repository`]: repository::Repository

mod auth;
mod certs;
mod endpoint;
mod error;
mod manifest;
mod push;
mod repository;
mod tls;

use std::{
    collections::BTreeMap,
    io,
    path::PathBuf,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, combinators::UnsyncBoxBody};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::{TokioExecutor, TokioTimer},
};
use rustls::ClientConfig;
use tokio::time::timeout;

#[cfg(any(test, feature = "fuzz"))]
pub(crate) use self::auth::fuzz;
use self::{
    certs::Certs,
    endpoint::{Endpoint, Endpoints},
};
pub use self::{error::RegistryError, manifest::ManifestError};
pub(crate) use self::{
    manifest::{Blob, Manifest, choose},
    repository::Repository,
};
use crate::{Credentials, DOCKER_IO, Digest, Platform, Reference, ReferenceError};

/// How long a connection may take to come about.
const CONNECT: Duration = Duration::from_secs(10);
/// Connections that nobody uses are closed after this time.
const IDLE: Duration = Duration::from_secs(20);
/// How long somebody waits for what a name means.
const PATIENCE: Duration = Duration::from_secs(8);
/// A registry that did not answer is not asked for this long what a name means.
const SILENT: Duration = Duration::from_secs(60);

/// How to reach registries.
#[derive(Debug, Clone)]
pub struct RegistryConfig {
    /// Asked for images of docker.io before it is: `https://mirror.test`, in this order.
    pub mirrors: Vec<String>,
    /// Registries that need no certificate and may speak plain HTTP: `HOST`, `HOST:PORT`, or a
    /// network such as `10.0.0.0/8` for those called by address. Loopback addresses and
    /// `localhost` always may.
    pub insecure: Vec<String>,
    /// Has a directory for each registry with certificates of its own, `HOST[:PORT]/ca.crt`. They
    /// are read when the registry is asked.
    pub certs_dir: Option<PathBuf>,
    /// How long a registry may say nothing.
    pub silence: Duration,
    /// How long to wait before each new attempt at what failed halfway; as many attempts as there
    /// are pauses. A download that makes progress begins to count anew.
    pub pauses: Vec<Duration>,
}

impl Default for RegistryConfig {
    fn default() -> Self {
        Self {
            mirrors: Vec::new(),
            insecure: Vec::new(),
            certs_dir: None,
            silence: Duration::from_secs(30),
            pauses: [1, 2, 4, 8, 15].map(Duration::from_secs).to_vec(),
        }
    }
}

/// What is sent.
type Body = UnsyncBoxBody<Bytes, io::Error>;
type HttpClient = Client<HttpsConnector<HttpConnector>, Body>;

/// A body that is there as a whole.
fn whole(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

/// A client of all registries.
#[derive(Debug)]
pub struct Registry {
    endpoints: Endpoints,
    verified: HttpClient,
    unverified: HttpClient,
    certs_dir: Option<PathBuf>,
    /// Clients of registries with certificates of their own, and with which they were made.
    certified: Mutex<BTreeMap<String, (Certs, HttpClient)>>,
    silence: Duration,
    pauses: Vec<Duration>,
    /// Registries that did not answer a question: when, and why.
    silent: Mutex<BTreeMap<String, (Instant, String)>>,
}

/// What a name means in its registry at the moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resolved {
    /// The digest of the manifest, or of the list of manifests.
    pub digest: Digest,
    /// The bytes of that.
    pub size: u64,
    /// What it is.
    pub media_type: String,
    /// What the image was built for.
    pub platforms: Vec<Platform>,
}

impl Registry {
    /// A client with these settings.
    ///
    /// # Errors
    /// [`RegistryError::Setting`] names the one that is wrong.
    pub fn new(config: &RegistryConfig) -> Result<Self, RegistryError> {
        Ok(Self {
            endpoints: Endpoints::new(config)?,
            verified: client(tls::verified(&Certs::default())?),
            unverified: client(tls::unverified()?),
            certs_dir: config.certs_dir.clone(),
            certified: Mutex::default(),
            silence: config.silence,
            pauses: config.pauses.clone(),
            silent: Mutex::default(),
        })
    }

    /// Who speaks to an endpoint.
    fn client(&self, endpoint: &Endpoint) -> Result<HttpClient, RegistryError> {
        let host = &endpoint.host;
        let certs = match &self.certs_dir {
            _ if !endpoint.verified => return Ok(self.unverified.clone()),
            Some(all) => Certs::read(&all.join(host))?,
            None => Certs::default(),
        };
        if certs.is_empty() {
            return Ok(self.verified.clone());
        }
        let mut certified = self.certified.lock().unwrap_or_else(PoisonError::into_inner);
        match certified.get(host) {
            Some((same, client)) if *same == certs => Ok(client.clone()),
            _ => {
                let client = client(tls::verified(&certs)?);
                certified.insert(host.clone(), (certs, client.clone()));
                Ok(client)
            }
        }
    }

    /// What a name means now: the answer to `GET /distribution/NAME/json`. Clients ask before they
    /// create a service, and go on without an answer: so there is one soon, and at once from a
    /// registry that has just been silent.
    ///
    /// # Errors
    /// [`RegistryError`], for the user.
    pub async fn resolve(
        &self,
        reference: &Reference,
        credentials: &Credentials,
    ) -> Result<Resolved, RegistryError> {
        let host = reference.registry();
        let silent = || self.silent.lock().unwrap_or_else(PoisonError::into_inner);
        let unreachable = |reason| RegistryError::Unreachable { host: host.to_owned(), reason };
        silent().retain(|_, (since, _)| since.elapsed() < SILENT);
        if let Some((since, why)) = silent().get(host) {
            let left = SILENT.saturating_sub(since.elapsed()).as_secs() + 1;
            let why = format!("{why} (at the last try; it is not asked again for {left} s)");
            return Err(unreachable(why));
        }
        let resolved = timeout(PATIENCE, self.resolve_now(reference, credentials)).await;
        let resolved = resolved.unwrap_or_else(|_| {
            Err(unreachable(format!("no answer within {} s", PATIENCE.as_secs())))
        });
        if let Err(
            RegistryError::Unreachable { reason, .. } | RegistryError::Broken { reason, .. },
        ) = &resolved
        {
            silent().insert(host.to_owned(), (Instant::now(), reason.clone()));
        }
        resolved
    }

    async fn resolve_now(
        &self,
        reference: &Reference,
        credentials: &Credentials,
    ) -> Result<Resolved, RegistryError> {
        let repository = self.repository(reference, credentials);
        let found = repository.manifest(reference.digest()).await?;
        let platforms = match &found.manifest {
            Manifest::List(variants) => {
                // One that names none may be for any.
                let platforms = variants.iter().map(|variant| variant.platform.clone());
                platforms.collect::<Option<_>>().unwrap_or_default()
            }
            Manifest::Image { config, .. } => vec![repository.config(config).await?.platform],
        };
        let (size, media_type) = (found.json.len() as u64, found.media_type);
        Ok(Resolved { digest: found.digest, size, media_type, platforms })
    }

    /// Finds out whether a registry knows somebody: `docker login`.
    ///
    /// # Errors
    /// [`RegistryError`], for the user.
    pub async fn login(&self, host: &str, credentials: &Credentials) -> Result<(), RegistryError> {
        // Its repositories do not matter, but names have one.
        let wrong = |why: ReferenceError| RegistryError::Setting {
            what: "registry",
            value: host.to_owned(),
            why: why.to_string(),
        };
        let name = format!("{host}/login").parse::<Reference>().map_err(wrong)?;
        // A bare name would be a repository there, and its password for somebody else.
        if name.registry() == DOCKER_IO && ![DOCKER_IO, "index.docker.io"].contains(&host) {
            return Err(wrong(ReferenceError::Registry(host.to_owned())));
        }
        Repository::new(self, &name, credentials, false).login().await
    }

    pub(crate) fn repository<'a>(
        &'a self,
        reference: &'a Reference,
        credentials: &'a Credentials,
    ) -> Repository<'a> {
        Repository::new(self, reference, credentials, true)
    }

    /// The same to write to, which mirrors do not take.
    pub(crate) fn repository_itself<'a>(
        &'a self,
        reference: &'a Reference,
        credentials: &'a Credentials,
    ) -> Repository<'a> {
        Repository::new(self, reference, credentials, false)
    }
}

fn client(tls: ClientConfig) -> HttpClient {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_connect_timeout(Some(CONNECT));
    tcp.set_nodelay(true);
    let https = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1();
    let mut client = Client::builder(TokioExecutor::new());
    client.pool_idle_timeout(IDLE).pool_timer(TokioTimer::new()).build(https.wrap_connector(tcp))
}

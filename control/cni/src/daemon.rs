//! A client for the node's `meshd`. It sends one blocking request at a time: the plugin is started
//! for each call, and starting an async runtime would take longer than the call itself.

use std::{fs, io, os::unix::fs::DirBuilderExt, path::PathBuf, time::Duration};

use mesh_api::{Attach, Attached, AttachmentKey, ErrorBody, pending_detaches};
use mesh_files::Replacement;
use mesh_http::Client;
use mesh_types::bandwidth::Bandwidth;
use serde::{Serialize, de::DeserializeOwned};

use crate::failure::{Code, Failure};

/// The timeout for a request to the daemon. It is half the time that kubelet allows the plugin. The
/// daemon's own timeouts normally expire first, unless the operator's hook programs are slow.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The longest response that is read, in bytes.
const RESPONSE_MAX: u64 = 16 << 20;
/// The maximum number of detach requests that are queued while the daemon is down. It equals the
/// maximum number of attached interfaces on a node.
const QUEUED_MAX: usize = 16 << 10;
/// The API path of a detach request, relative to `/mesh`.
const DETACH: &str = "/attachments/detach";

/// A daemon, identified by the path of its socket.
pub(crate) struct Daemon(pub(crate) PathBuf);

impl Daemon {
    pub(crate) fn attach(&self, request: &Attach, limit: Bandwidth) -> Result<Attached, Failure> {
        let mut path = "/attachments".to_owned();
        if !limit.is_unlimited() {
            path += &format!("?bandwidth={limit}");
        }

        let attached: Attached = self.call("POST", &path, Some(request), Code::Config)?;
        // Return the namespace path that the container runtime passed to the plugin. The daemon's
        // response may name the same namespace by another path.
        Ok(Attached { netns: request.netns.clone(), ..attached })
    }

    pub(crate) fn check(&self, key: &AttachmentKey) -> Result<Attached, Failure> {
        self.call("POST", "/attachments/check", Some(key), Code::UnknownContainer)
    }

    pub(crate) fn ready(&self, network: &str, service: &str) -> Result<(), Failure> {
        let path = format!("/attachments/ready?network={network}&service={service}");
        self.call("GET", &path, None::<&()>, Code::Config)
    }

    pub(crate) fn list(&self) -> Result<Vec<Attached>, Failure> {
        self.call("GET", "/attachments", None::<&()>, Code::Config)
    }

    /// Detaches an interface. If the daemon is unavailable, the request is saved on disk, and the
    /// daemon carries it out later.
    pub(crate) fn detach(&self, key: &AttachmentKey) -> Result<(), Failure> {
        match self.call("POST", DETACH, Some(key), Code::UnknownContainer) {
            Err(Failure { code: Code::TryAgain, message }) => {
                self.queue_detach(key).map_err(|error| {
                    let dir = pending_detaches(&self.0);
                    let detail =
                        format!("and the DEL cannot be queued in {}: {error}", dir.display());
                    Code::TryAgain.error(format!("{message}; {detail}"))
                })
            }
            result => result,
        }
    }

    fn queue_detach(&self, key: &AttachmentKey) -> io::Result<()> {
        let dir = pending_detaches(&self.0);
        match fs::DirBuilder::new().mode(0o700).create(&dir) {
            // The socket's directory does not exist, so no daemon has run since boot and there is
            // nothing to detach.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        if fs::read_dir(&dir)?.count() >= QUEUED_MAX {
            return Err(io::Error::other(format!("the queue is full ({QUEUED_MAX} entries)")));
        }
        let AttachmentKey { network, container, interface } = key;
        let name = format!("{network:.64}+{container}+{interface}");
        let temporary = dir.join(format!("{name}.{}", std::process::id()));
        let (path, bytes) = (dir.join(format!("{name}.json")), serde_json::to_vec(key)?);
        Replacement::of(&path).via(temporary).unsynced().write(&bytes)
    }

    /// Sends a request and decodes the response. `missing` is the CNI error code to report for HTTP
    /// 404.
    fn call<T: DeserializeOwned>(
        &self,
        method: &str,
        path: &str,
        body: Option<&impl Serialize>,
        missing: Code,
    ) -> Result<T, Failure> {
        let (status, body) = self.exchange(method, path, body).map_err(|error| {
            Code::TryAgain.error(format!(
                "meshd does not answer at {}: {error}. Start it, or set \"socket\" in the \
                 configuration",
                self.0.display()
            ))
        })?;
        if (200..300).contains(&status) {
            let parsed = serde_json::from_str(if body.is_empty() { "null" } else { &body });
            return parsed.map_err(|error| {
                Code::Decode.error(format!("cannot parse meshd's response: {error}"))
            });
        }
        let message = serde_json::from_str(&body).map_or(body, |parsed: ErrorBody| parsed.message);
        Err(match status {
            400 | 403 | 413 => Code::Config.error(message),
            404 => missing.error(message),
            409 => Code::Conflict.error(message),
            410 => Code::Environment.error(format!("CNI_NETNS: {message}")),
            429 | 503 => Code::TryAgain.error(message),
            507 => Code::Full.error(message),
            _ => Code::Failed.error(message),
        })
    }

    /// Sends a request, and returns the status and the body of the response.
    fn exchange(
        &self,
        method: &str,
        path: &str,
        body: Option<&impl Serialize>,
    ) -> io::Result<(u16, String)> {
        let body = body.map(serde_json::to_string).transpose()?.unwrap_or_default();
        let client = Client { socket: &self.0, timeout: TIMEOUT, response_max: RESPONSE_MAX };
        let path = format!("/mesh{path}");
        let response = client.send(method, &path, body.as_bytes()).map_err(io::Error::other)?;
        Ok((response.status, String::from_utf8_lossy(&response.body).trim().to_owned()))
    }
}

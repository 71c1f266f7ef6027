//! The node's `meshd`. One blocking request at a time: a plugin is started for each call, and a
//! runtime for tasks would take longer to start than the rest takes.

use std::{
    fs,
    io::{self, Read, Write},
    os::unix::{fs::DirBuilderExt, net::UnixStream},
    path::PathBuf,
    time::Duration,
};

use mesh_api::{Attach, Attached, AttachmentKey, ErrorBody, ErrorCause, kept_detaches};
use serde::{Serialize, de::DeserializeOwned};

use crate::failure::{Code, Failure};

/// The daemon gives up sooner, unless hooks take their time. Kubelet waits twice as long.
const PATIENCE: Duration = Duration::from_secs(60);
/// The longest answer that is read.
const ANSWER_MAX: u64 = 16 << 20;
/// Detaches that are kept for a daemon that is away: as many interfaces as a node can have.
const KEPT_MAX: usize = 16 << 10;

/// By its socket.
pub(crate) struct Daemon(pub(crate) PathBuf);

impl Daemon {
    pub(crate) fn attach(&self, request: &Attach) -> Result<Attached, Failure> {
        let attached: Attached = self.ask("POST", "", Some(request), Code::Config)?;
        // A namespace may have several paths.
        Ok(Attached { netns: request.netns.clone(), ..attached })
    }

    pub(crate) fn check(&self, key: &AttachmentKey) -> Result<Attached, Failure> {
        self.ask("POST", "/check", Some(key), Code::UnknownContainer)
    }

    pub(crate) fn ready(&self, network: &str, service: &str) -> Result<(), Failure> {
        let path = format!("/ready?network={network}&service={service}");
        self.ask("GET", &path, None::<&()>, Code::Config)
    }

    pub(crate) fn list(&self) -> Result<Vec<Attached>, Failure> {
        self.ask("GET", "", None::<&()>, Code::Config)
    }

    /// If the daemon cannot do it now, it does it later.
    pub(crate) fn detach(&self, key: &AttachmentKey) -> Result<(), Failure> {
        match self.ask("POST", "/detach", Some(key), Code::UnknownContainer) {
            Err(Failure { code: Code::TryAgain, message }) => self.keep(key).map_err(|error| {
                let dir = kept_detaches(&self.0);
                let what = format!("and the DEL cannot be kept in {}: {error}", dir.display());
                Code::TryAgain.with(format!("{message}; {what}"))
            }),
            // A release without attachments.
            Err(Failure { code: Code::UnknownContainer, .. }) => Ok(()),
            done => done,
        }
    }

    fn keep(&self, key: &AttachmentKey) -> io::Result<()> {
        let dir = kept_detaches(&self.0);
        match fs::DirBuilder::new().mode(0o700).create(&dir) {
            // No daemon has run since the machine started, so nothing is attached.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        if fs::read_dir(&dir)?.count() >= KEPT_MAX {
            return Err(io::Error::other(format!("{KEPT_MAX} are there already")));
        }
        let AttachmentKey { network, container, interface } = key;
        let name = format!("{network:.64}+{container}+{interface}");
        let aside = dir.join(format!("{name}.{}", std::process::id()));
        fs::write(&aside, serde_json::to_vec(key)?)?;
        fs::rename(aside, dir.join(format!("{name}.json")))
    }

    /// `missing`: the code for what is not found.
    fn ask<T: DeserializeOwned>(
        &self,
        method: &str,
        path: &str,
        body: Option<&impl Serialize>,
        missing: Code,
    ) -> Result<T, Failure> {
        let (status, body) = self.exchange(method, path, body).map_err(|error| {
            Code::TryAgain.with(format!(
                "meshd does not answer at {}: {error}. Start it, or name its \"socket\"",
                self.0.display()
            ))
        })?;
        if (200..300).contains(&status) {
            let read = serde_json::from_str(if body.is_empty() { "null" } else { &body });
            return read.map_err(|error| {
                Code::Decode.with(format!("meshd's answer is not understood: {error}"))
            });
        }
        let (cause, message) = serde_json::from_str(&body)
            .map_or((None, body), |said: ErrorBody| (said.cause(), said.message));
        Err(match status {
            400 | 403 | 413 => Code::Config.with(message),
            404 if cause == Some(ErrorCause::UnknownRoute) && path != "/detach" => Code::TryAgain
                .with(format!(
                    "the meshd at {} is too old for attachments: upgrade it",
                    self.0.display()
                )),
            404 => missing.with(message),
            409 => Code::Conflict.with(message),
            410 => Code::Environment.with(format!("CNI_NETNS: {message}")),
            429 | 503 => Code::TryAgain.with(message),
            507 => Code::Full.with(message),
            _ => Code::Failed.with(message),
        })
    }

    /// In HTTP/1.0 an answer comes in one piece, and ends with the connection.
    fn exchange(
        &self,
        method: &str,
        path: &str,
        body: Option<&impl Serialize>,
    ) -> io::Result<(u16, String)> {
        let body = body.map(serde_json::to_string).transpose()?.unwrap_or_default();
        let mut stream = UnixStream::connect(&self.0)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.set_write_timeout(Some(PATIENCE))?;
        let request = format!(
            "{method} /mesh/attachments{path} HTTP/1.0\r\nHost: mesh\r\nContent-Type: \
             application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes())?;
        let mut answer = String::new();
        stream.take(ANSWER_MAX).read_to_string(&mut answer)?;
        let read = answer.split_once("\r\n\r\n").and_then(|(head, body)| {
            Some((head.split(' ').nth(1)?.parse().ok()?, body.trim().to_owned()))
        });
        read.ok_or_else(|| io::Error::other("it hung up"))
    }
}

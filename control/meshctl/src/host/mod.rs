//! A daemon's address, and how a command connects to it: by a unix socket, [`tls`] or [`ssh`].

mod choose;
pub(crate) mod context;
pub(crate) mod ssh;
pub(crate) mod tls;

use std::{fmt, path::PathBuf};

use anyhow::{Context as _, Result, anyhow, bail};
use http::uri::Authority;
use mesh_api::{REMOTE_API_PORT, SOCKET_PATH_MAX};
use tokio::{
    io::{self, AsyncRead, AsyncWrite, AsyncWriteExt as _},
    net::UnixStream,
};

use self::ssh::Ssh;
use crate::usage::Usage;

/// A connection to a daemon.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// A daemon's address.
#[derive(Debug)]
pub(crate) struct Host {
    pub(crate) transport: Transport,
    url: String,
    /// The setting that supplied the address, such as `--host` or `MESH_HOST`. Error messages name
    /// it.
    source: String,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    Unix(PathBuf),
    /// `dir` holds the user's [`tls::Credentials`].
    Tls {
        name: String,
        port: u16,
        dir: PathBuf,
    },
    Ssh(Ssh),
    /// A manager's `login_addr`, verified by the root certificates in `ca`.
    Login {
        name: String,
        port: u16,
        ca: String,
    },
}

impl Host {
    fn parse(url: &str, source: &str, dir: impl FnOnce() -> Result<PathBuf>) -> Result<Self> {
        let transport = match url.split_once("://") {
            Some(("unix", path)) if !path.is_empty() => Transport::Unix(path.into()),
            Some(("tcp", rest)) if let Some((name, port)) = split(rest.trim_end_matches('/')) => {
                Transport::Tls { name, port: port.unwrap_or(REMOTE_API_PORT), dir: dir()? }
            }
            Some(("ssh", rest)) if let Some(ssh) = Ssh::parse(rest) => Transport::Ssh(ssh),
            _ => bail!(Usage(format!(
                "`{url}` ({source}) is not a valid daemon address: use unix://PATH, \
                 tcp://HOST[:PORT] or ssh://[USER@]HOST[:PORT][/SOCKET]"
            ))),
        };
        Ok(Self { transport, url: url.to_owned(), source: source.to_owned() })
    }

    /// The address at which a person without a certificate logs in.
    pub(crate) fn for_login(name: String, port: u16, ca: String) -> Self {
        let url = tcp_url(&name, port);
        Self { transport: Transport::Login { name, port, ca }, url, source: "--addr".to_owned() }
    }

    /// The TCP port of a remote host.
    pub(crate) fn port(&self) -> Option<u16> {
        match &self.transport {
            Transport::Unix(_) => None,
            Transport::Tls { port, .. } | Transport::Login { port, .. } => Some(*port),
            Transport::Ssh(ssh) => Some(ssh.port),
        }
    }

    /// Opens a connection.
    pub(crate) async fn connect(&self) -> Result<Box<dyn Stream>> {
        let stream: Result<Box<dyn Stream>> = match &self.transport {
            Transport::Unix(path) if path.as_os_str().len() > SOCKET_PATH_MAX => {
                Err(anyhow!("the socket's path is too long: use at most {SOCKET_PATH_MAX} bytes"))
            }
            Transport::Unix(path) => UnixStream::connect(path)
                .await
                .map(|stream| Box::new(stream) as _)
                .context("is meshd running there? (--host or MESH_HOST names another socket)"),
            Transport::Tls { name, port, dir } => tls::connect(name, *port, dir).await,
            Transport::Login { name, port, ca } => tls::connect_to_login(name, *port, ca).await,
            Transport::Ssh(ssh) => ssh.connect().context("cannot run ssh"),
        };
        stream.with_context(|| format!("cannot reach the daemon at {self} ({})", self.source))
    }

    /// `meshctl system dial-stdio`: connects standard input and output to the daemon.
    pub(crate) async fn dial_stdio(&self) -> Result<()> {
        let (mut from_daemon, mut to_daemon) = io::split(self.connect().await?);
        // Copy stdin in a separate tokio task, so that output continues after stdin ends. That task
        // can ignore errors, because the copy to stdout below reports a broken connection.
        tokio::spawn(async move {
            let _ = io::copy(&mut io::stdin(), &mut to_daemon).await;
            let _ = to_daemon.shutdown().await;
        });
        let copied = io::copy(&mut from_daemon, &mut io::stdout()).await;
        copied.map(drop).with_context(|| format!("the connection to the daemon at {self} broke"))
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

/// Splits `HOST[:PORT]`. An IPv6 address loses its brackets.
pub(crate) fn split(text: &str) -> Option<(String, Option<u16>)> {
    let authority: Authority = text.parse().ok()?;
    let (host, port) = (authority.host(), authority.port_u16());
    // `Authority` treats an invalid port as absent. To reject such input, accept a missing port
    // only if the host is the whole text.
    let valid = !host.is_empty() && !text.contains('@') && (port.is_some() || host == text);
    valid.then(|| (host.trim_matches(['[', ']']).to_owned(), port))
}

/// Builds the `tcp://` URL of a manager's remote API. The port is always included, because the
/// Docker CLI would otherwise assume 2375.
pub(crate) fn tcp_url(name: &str, port: u16) -> String {
    if name.contains(':') {
        format!("tcp://[{name}]:{port}")
    } else {
        format!("tcp://{name}:{port}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(url: &str) -> Result<Transport> {
        Host::parse(url, "DOCKER_HOST", || Ok("certs".into())).map(|host| host.transport)
    }

    #[tokio::test]
    async fn an_overlong_socket_path_is_explained() {
        let url = format!("unix:///{}", "a".repeat(SOCKET_PATH_MAX));
        let host = Host::parse(&url, "--host", || Ok("certs".into())).unwrap();
        let err = host.connect().await.map(drop).unwrap_err();
        assert!(format!("{err:#}").ends_with("at most 107 bytes"), "{err:#}");
    }

    #[test]
    fn tcp_always_means_tls() {
        let tls =
            |name: &str, port| Transport::Tls { name: name.into(), port, dir: "certs".into() };
        assert_eq!(parse("unix:///a/b.sock").unwrap(), Transport::Unix("/a/b.sock".into()));
        assert_eq!(parse("tcp://m1/").unwrap(), tls("m1", 2376));
        assert_eq!(parse(&tcp_url("2001:db8::1", 2375)).unwrap(), tls("2001:db8::1", 2375));
    }

    #[test]
    fn a_bad_address_is_a_usage_error_that_names_its_source() {
        for url in ["unix://", "/a.sock", "http://m1", "tcp://", "tcp://m1:99999", "tcp://a@m1:1"] {
            let err = parse(url).unwrap_err();
            assert!(err.is::<Usage>() && err.to_string().contains("DOCKER_HOST"), "{url}");
        }
    }
}

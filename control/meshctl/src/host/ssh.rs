//! `ssh://` hosts: the user's own `ssh` runs `meshctl system dial-stdio` on the node.

use std::{
    io,
    os::{fd::OwnedFd, unix::net::UnixStream},
};

use tokio::process::Command;

use super::{Stream, split};

const DEFAULT_PORT: u16 = 22;

/// How `ssh` reaches one host.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Ssh {
    arguments: Vec<String>,
    /// If the URL has no port, the user's configuration of `ssh` may choose another than this.
    pub(super) port: u16,
}

impl Ssh {
    /// Parses `[USER@]HOST[:PORT][/SOCKET]`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (login, socket) = text.split_once('/').unwrap_or((text, ""));
        let (user, host) = login.rsplit_once('@').unwrap_or(("", login));
        let (host, port) = split(host)?;
        // Reject shell metacharacters. The socket's path goes through the node's shell, and a
        // `ProxyCommand` may pass the user and the host to a local shell.
        if !(is_plain(user, "@") && is_plain(&host, ":") && is_plain(socket, "/")) {
            return None;
        }
        let mut arguments = vec!["-T".to_owned(), "-oConnectTimeout=30".to_owned()];
        if !user.is_empty() {
            arguments.extend(["-l".to_owned(), user.to_owned()]);
        }
        if let Some(port) = port {
            arguments.extend(["-p".to_owned(), port.to_string()]);
        }
        let flag = if socket.is_empty() { String::new() } else { format!(" -H unix:///{socket}") };
        arguments.extend(["--".to_owned(), host, format!("meshctl{flag} system dial-stdio")]);
        Some(Self { arguments, port: port.unwrap_or(DEFAULT_PORT) })
    }

    /// Starts `ssh`, which prints its own errors, and exits when the connection is closed.
    pub(super) fn connect(&self) -> io::Result<Box<dyn Stream>> {
        let (local, child_end) = UnixStream::pair()?;
        let child_end = OwnedFd::from(child_end);
        Command::new("ssh")
            .args(&self.arguments)
            .stdin(child_end.try_clone()?)
            .stdout(child_end)
            .spawn()?;
        local.set_nonblocking(true)?;
        Ok(Box::new(tokio::net::UnixStream::from_std(local)?))
    }
}

/// Whether a word means nothing special to a shell or to an option parser.
fn is_plain(word: &str, extra_chars: &str) -> bool {
    let plain = |it: char| it.is_alphanumeric() || "._-+".contains(it) || extra_chars.contains(it);
    !word.starts_with('-') && word.chars().all(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_becomes_arguments_and_never_code() {
        let line = |text| Ssh::parse(text).map(|ssh| ssh.arguments[2..].join(" "));
        assert_eq!(line("m1").unwrap(), "-- m1 meshctl system dial-stdio");
        assert_eq!(
            line("ann@[2001:db8::1]:2222/run/m.sock").unwrap(),
            "-l ann -p 2222 -- 2001:db8::1 meshctl -H unix:///run/m.sock system dial-stdio"
        );
        for bad in ["", "-v", "ann:password@m1", "m1:port", "m1/a;b", "m1/a b", "$(a)@m1"] {
            assert_eq!(line(bad), None, "{bad}");
        }
    }
}

//! `ssh://` hosts: the user's own `ssh` runs `meshctl system dial-stdio` on the node.

use std::{
    io,
    os::{fd::OwnedFd, unix::net::UnixStream},
    time::Duration,
};

use nix::{
    sys::signal::{SigHandler, SigSet, Signal, kill, signal},
    unistd::Pid,
};
use parking_lot::Mutex;
use tokio::{
    process::{Child, Command},
    time::timeout,
};

use super::{Stream, split};

const DEFAULT_PORT: u16 = 22;
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The processes that have started since [`shield_from_ctrl_c`], if that was called.
static SHIELDED: Mutex<Option<Vec<Child>>> = Mutex::new(None);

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
        let mut command = Command::new("ssh");
        command.args(&self.arguments).stdin(child_end.try_clone()?).stdout(child_end);

        if let Some(shielded) = SHIELDED.lock().as_mut() {
            ignore_ctrl_c(&mut command);
            shielded.push(command.spawn()?);
        } else {
            command.spawn()?;
        }

        local.set_nonblocking(true)?;
        Ok(Box::new(tokio::net::UnixStream::from_std(local)?))
    }
}

/// Lets later connections outlive Ctrl-C, which a terminal sends to `ssh` too. In a process group
/// of its own, `ssh` could not ask for a password.
pub(crate) fn shield_from_ctrl_c() {
    SHIELDED.lock().get_or_insert_default();
}

/// Ends the processes that Ctrl-C did not reach. One that asks for a password needs a moment to
/// restore the terminal.
pub(crate) async fn end_shielded() {
    let shielded = SHIELDED.lock().take();

    for mut child in shielded.unwrap_or_default() {
        let Some(pid) = child.id().and_then(|id| i32::try_from(id).ok()) else { continue };
        let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
        let _ = timeout(EXIT_TIMEOUT, child.wait()).await;
    }
}

/// The signal is both ignored and blocked: the client of a `ControlMaster` handles even an ignored
/// signal, and the shell of a `ProxyCommand` may clear the mask.
#[allow(unsafe_code, reason = "pre_exec")]
fn ignore_ctrl_c(command: &mut Command) {
    let ignore = || -> io::Result<()> {
        // SAFETY: ignoring a signal installs no handler, and the previous one is not used.
        unsafe { signal(Signal::SIGINT, SigHandler::SigIgn) }?;
        Ok(SigSet::from(Signal::SIGINT).thread_block()?)
    };

    // SAFETY: the closure allocates nothing, and calls only async-signal-safe functions.
    unsafe { command.pre_exec(ignore) };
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

//! Runs `meshctl forward` and `meshctl capture` in the background, on the client's network.

use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader},
    net::{SocketAddr, TcpStream},
    path::PathBuf,
    process::{Child, Command},
    sync::atomic::{AtomicUsize, Ordering},
};

use anyhow::{Context as _, Result, ensure};
use nix::{
    sys::signal::{Signal, kill, killpg},
    unistd::Pid,
};
use serde_json::Value;

use crate::{
    cases::team::user::User,
    cluster::{Cluster, SOON, eventually, field, list, run},
};

/// A `meshctl` that uses m1's socket.
pub(super) fn local(c: &Cluster) -> Command {
    c.host_command(c.lab.meshctl().to_owned(), "m1")
}

/// A `meshctl` that uses the remote API.
pub(super) fn remote(c: &Cluster, user: &User<'_>) -> Command {
    let mut command = Command::new(c.lab.meshctl());
    command.env("DOCKER_CONFIG", &user.home).args(["--context", "lab"]);
    command
}

/// Runs `work` while a node's daemon is frozen. Its kernel still accepts connections.
pub(super) fn frozen<T>(c: &Cluster, node: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let row = c.lab.ps().into_iter().find(|row| row.name.as_str() == node);
    let daemon = Pid::from_raw(row.and_then(|row| row.pid).context("no daemon")?);

    kill(daemon, Signal::SIGSTOP)?;
    let result = work();
    kill(daemon, Signal::SIGCONT)?;
    result
}

/// A command in a directory of its own. Dropping it removes both.
pub(crate) struct Process {
    child: Child,
    dir: PathBuf,
}

impl Process {
    fn start(c: &Cluster, mut command: Command, line: &str) -> Result<Self> {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let dir = c.lab.places().state.join(format!("command-{number}"));
        fs::create_dir_all(&dir)?;

        command.args(line.split_whitespace()).current_dir(&dir);
        command.stdout(File::create(dir.join("out"))?).stderr(File::create(dir.join("err"))?);
        let child = c.lab.inside("client", || Ok(command.spawn()?))?;
        Ok(Self { child, dir })
    }

    pub(crate) fn stderr(&self) -> String {
        fs::read_to_string(self.dir.join("err")).unwrap_or_default()
    }

    fn json(&self) -> Result<Value> {
        serde_json::from_slice(&fs::read(self.dir.join("out"))?).with_context(|| self.stderr())
    }

    pub(crate) fn wait_for(&self, words: &str, times: usize) -> Result<()> {
        eventually(words, SOON, || {
            let printed = self.stderr();
            ensure!(printed.matches(words).count() >= times, "{printed}");
            Ok(())
        })
    }

    pub(super) fn status(&mut self) -> Result<i32> {
        let status =
            eventually("the command to end", SOON, || self.child.try_wait()?.context("it runs"))?;
        status.code().context("a signal has ended the command")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = fs::remove_dir_all(&self.dir);
    }
}

pub(crate) struct Forward {
    pub(crate) process: Process,
    pub(super) address: SocketAddr,
}

impl Forward {
    pub(crate) fn start(c: &Cluster, meshctl: Command, service: &str, port: u16) -> Result<Self> {
        let line = format!("forward --format json {service} 0:{port}");
        let process = Process::start(c, meshctl, &line)?;

        let printed = eventually("the local address", SOON, || process.json())?;
        Ok(Self { process, address: field(&printed, "Address")?.parse()? })
    }

    pub(super) fn connect(&self, c: &Cluster) -> Result<TcpStream> {
        let address = self.address;
        let stream = c.lab.inside("client", || Ok(TcpStream::connect(address)?))?;
        stream.set_read_timeout(Some(SOON))?;
        Ok(stream)
    }

    /// Connects to `meshctl whoami --tcp`, and reads its first line.
    pub(crate) fn greeted(&self, c: &Cluster) -> Result<TcpStream> {
        let stream = self.connect(c)?;

        let mut line = String::new();
        BufReader::new(&stream).read_line(&mut line).with_context(|| self.process.stderr())?;
        ensure!(line.ends_with('\n'), "a clean end after {line:?}");
        Ok(stream)
    }
}

pub(crate) struct Capture {
    pub(crate) process: Process,
}

impl Capture {
    /// Returns once this many tasks are being captured.
    pub(crate) fn start(c: &Cluster, meshctl: Command, flags: &str, tasks: usize) -> Result<Self> {
        let process =
            Process::start(c, meshctl, &format!("capture --format json -w file {flags}"))?;
        process.wait_for("Capturing ", tasks)?;
        Ok(Self { process })
    }

    pub(super) fn file(&self) -> PathBuf {
        self.process.dir.join("file")
    }

    pub(super) fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill(Pid::from_raw(i32::try_from(self.process.child.id())?), signal)?)
    }

    /// Signals the whole process group, as a terminal does. The command must lead one.
    pub(super) fn press_ctrl_c(&self) -> Result<()> {
        Ok(killpg(Pid::from_raw(i32::try_from(self.process.child.id())?), Signal::SIGINT)?)
    }

    pub(super) fn wait_for_bytes(&self, bytes: u64) -> Result<()> {
        eventually("the file to grow", SOON, || {
            let length = fs::metadata(self.file())?.len();
            ensure!(length >= bytes, "it has {length} bytes");
            Ok(())
        })
    }

    pub(crate) fn interrupt(&mut self) -> Result<Value> {
        self.signal(Signal::SIGINT)?;
        self.report()
    }

    /// Waits for the report, and holds it against the exit status and the file.
    pub(super) fn report(&mut self) -> Result<Value> {
        let status = self.process.status()?;
        let report = self.process.json()?;
        ensure!(status == i32::from(report["Complete"] != true), "status {status}: {report}");

        let counts = list(&report["Tasks"]).iter().filter_map(|task| task["Packets"].as_u64());
        let reported: u64 = counts.sum();
        let found = self.tshark("frame", "frame.number")?.lines().count() as u64;
        ensure!(found == reported, "the file has {found} packets: {report}");
        Ok(report)
    }

    /// Prints a field of the packets that match. `tshark` fails on a file that is cut off.
    pub(super) fn tshark(&self, filter: &str, field: &str) -> Result<String> {
        let mut tshark = Command::new("tshark");
        tshark.arg("-nr").arg(self.file()).args(["-Y", filter, "-T", "fields", "-e", field]);
        run(tshark, b"")?.ok()
    }
}

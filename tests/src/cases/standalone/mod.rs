//! Standalone containers and local networks, driven by the stock CLI.
//!
//! No case depends on another. Each begins outside a cluster, on a node that has the image
//! `busybox` and no container. After a case that failed, the nodes are installed anew.

pub mod build;
pub mod clients;
pub mod cluster;
pub mod corners;
pub mod dockerfiles;
pub mod faults;
pub mod files;
pub mod firewalls;
pub mod layer2;
pub mod lifecycle;
pub mod networks;
pub mod newest;
pub mod options;

use std::{fs, path::PathBuf};

use anyhow::{Context, Result, ensure};

use super::{containers::push, join};
use crate::cluster::{Cluster, CommandResult, SOON, eventually, run};

/// The node that runs the containers.
const NODE: &str = "w1";
/// The final arguments of a `docker run` that serves `/etc` over HTTP. The stop signal is KILL, so
/// `docker stop` does not wait.
const SERVER: &str = "--stop-signal KILL busybox busybox httpd -f -p 80 -h /etc";
/// A script is killed after this many seconds, so that a hanging `docker` command fails its case.
const SCRIPT_SECONDS_MAX: &str = "40";

/// Declares a module's test cases, as [`super::group`] does, for cases that take a [`Node`].
macro_rules! cases {
    ($name:literal: $($case:ident),* $(,)?) => {
        /// The cases of this module.
        pub const GROUP: crate::runner::Group = crate::runner::Group {
            name: $name,
            cases: &[$(crate::runner::Case {
                name: stringify!($case),
                run: |c| crate::cases::standalone::isolated(c, $case),
            }),*],
        };
    };
}
use cases;

fn isolated(c: &Cluster, case: fn(&Node<'_>) -> Result<()>) -> Result<()> {
    let node = Node { c };
    // Scripts keep their files in this directory. If it still exists, the previous case or its
    // cleanup failed, so reinstall the nodes.
    let scratch = node.scratch();
    if scratch.exists() {
        node.reinstall()?;
        fs::remove_dir_all(&scratch)?;
    }
    fs::create_dir(&scratch)?;
    if node.sh("docker image inspect busybox")?.status != 0 {
        push(c, "busybox")?;
        node.ok("docker pull -q busybox")?;
    }
    case(&node)?;
    // Do not fail this case if its cleanup fails. Otherwise one bug in removing containers would
    // fail every case, not only those that test removal.
    match node.empty().and(join::leave_all(c)) {
        Ok(()) => fs::remove_dir_all(scratch)?,
        Err(error) => println!("  the next case gets new nodes: {error:#}"),
    }
    Ok(())
}

/// A user's shell whose `docker` connects to [`NODE`].
struct Node<'a> {
    c: &'a Cluster,
}

impl Node<'_> {
    fn scratch(&self) -> PathBuf {
        self.c.lab.places().state.join("scratch")
    }

    /// Runs a script up to its first failure. The script may use `$SERVER`, and `$MANAGER` for
    /// the API of `m1`.
    fn sh(&self, script: &str) -> Result<CommandResult> {
        self.sh_within(SCRIPT_SECONDS_MAX, script)
    }

    fn sh_within(&self, seconds: &str, script: &str) -> Result<CommandResult> {
        let mut shell = self.c.host_command("timeout".into(), NODE);
        shell.args(["-s", "KILL", seconds, "bash", "-euo", "pipefail", "-c", script]);
        shell.current_dir(self.scratch()).env("SERVER", SERVER);
        shell.env("MANAGER", format!("unix://{}", self.c.lab.places().socket("m1").display()));
        run(shell, b"")
    }

    fn ok(&self, script: &str) -> Result<String> {
        self.sh(script)?.ok()
    }

    /// Checks that a script prints `expected`, ignoring differences in whitespace.
    fn prints(&self, script: &str, expected: &str) -> Result<()> {
        let printed = self.ok(script)?;
        let same = printed.split_whitespace().eq(expected.split_whitespace());
        ensure!(same, "{script}: printed {printed:?}, not {expected:?}");
        Ok(())
    }

    fn soon_prints(&self, script: &str, expected: &str) -> Result<()> {
        eventually("the expected output", SOON, || self.prints(script, expected))
    }

    fn refuses(&self, script: &str, words: &[&str]) -> Result<()> {
        self.sh(script)?.refused(words)
    }

    /// Starts a [`SERVER`] container with `name` as both its name and its host name, and waits
    /// until it listens.
    fn serve(&self, name: &str, options: &str) -> Result<()> {
        self.ok(&format!("docker run -d --name {name} -h {name} {options} $SERVER"))?;
        self.reaches(name, "127.0.0.1", name)
    }

    /// Waits until the container `from` gets an HTTP answer from `host`. The answer must come from
    /// the container `name`.
    fn reaches(&self, from: &str, host: &str, name: &str) -> Result<()> {
        let fetch = format!("busybox timeout 2 wget -qO- 'http://{host}/hostname'");
        self.soon_prints(&format!("docker exec {from} {fetch}"), name)
    }

    fn cannot_reach(&self, from: &str, host: &str) -> Result<()> {
        let ping = format!("ping -c 1 -W 1 {host} >/dev/null || echo unreachable");
        self.prints(&format!("docker exec {from} sh -c '{ping}'"), "unreachable")
    }

    /// Asks the server at `host` for its name, from a machine of the lab.
    fn fetch_name(&self, machine: &str, host: &str) -> Result<String> {
        self.c.on(machine, &["curl", "-sS", "-m", "1", &format!("http://{host}/hostname")])?.ok()
    }

    /// Waits until a lab machine gets an HTTP answer from `host`. The answer must come from the
    /// container `name`.
    fn answers(&self, machine: &str, host: &str, name: &str) -> Result<()> {
        let answer = eventually("an answer", SOON, || self.fetch_name(machine, host))?;
        ensure!(answer == name, "{answer:?} answers at {host}, not {name}");
        Ok(())
    }

    /// The node's address with a port.
    fn port(&self, port: u16) -> Result<String> {
        Ok(format!("{}:{port}", self.c.lab.node(NODE)?.address))
    }

    fn inspect(&self, name: &str, field: &str) -> Result<String> {
        self.ok(&format!("docker container inspect -f '{{{{.{field}}}}}' {name}"))
    }

    fn address(&self, name: &str, network: &str) -> Result<String> {
        let address =
            self.inspect(name, &format!("NetworkSettings.Networks.{network}.IPAddress"))?;
        ensure!(!address.is_empty(), "{name} has no address on {network}");
        Ok(address)
    }

    fn empty(&self) -> Result<()> {
        self.ok("docker ps -aq | xargs -r docker rm -fv")?;
        self.ok("docker network prune -f; docker volume prune -af").map(drop)
    }

    /// Boots every node with an empty disk. This works even if the node's previous daemon is
    /// broken.
    fn reinstall(&self) -> Result<()> {
        let lab = &self.c.lab;
        for node in lab.nodes() {
            lab.crash(&node.name)?;
            let state = lab.places().state_dir(&node.name);
            fs::remove_dir_all(&state).with_context(|| format!("remove {}", state.display()))?;
            fs::create_dir(&state)?;
            lab.start(&node.name)?;
        }
        Ok(())
    }
}

/// Combines the results of independent checks into one error that lists every failure.
fn all(checks: impl IntoIterator<Item = Result<()>>) -> Result<()> {
    let failures = checks.into_iter().filter_map(Result::err);
    let failures: Vec<_> = failures.map(|error| format!("{error:#}")).collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n    "));
    Ok(())
}

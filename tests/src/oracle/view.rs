//! Compares how a container looks from the inside under Docker and under mesh. The same script runs
//! on both, and reports files, mounts, links, environment variables, limits, sysctls and its own
//! process status. Docker's results are recorded in `tests/oracle/view.json`, without the values
//! that depend on the machine.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    process::Command,
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};

use super::{docker, send};
use crate::cluster::{SOON, eventually, run};

const SCRIPT: &str = include_str!("view.sh");

/// The name and options of each service.
const SERVICES: [(&str, &str); 2] = [
    (
        "view-limited",
        "--network view --hostname box.example.org --host db:192.0.2.7 --limit-memory 64m \
         --limit-cpu 0.5 --limit-pids 100",
    ),
    (
        "view-confined",
        "--hostname box --tty --user 33 --group 44 --read-only --workdir /made/here --secret view \
         --config view --mount type=volume,target=/volume --mount type=tmpfs,target=/memory \
         --mount type=tmpfs,target=/var/log --ulimit nofile=2000:3000 \
         --sysctl net.core.somaxconn=777",
    ),
];

/// The sysctls that are private to a container's namespaces.
const SYSCTLS: &str = "net fs.mqueue kernel.domainname kernel.msgmax kernel.msgmnb kernel.msgmni \
                       kernel.sem kernel.shm_rmid_forced kernel.shmall kernel.shmmax kernel.shmmni";
/// Sysctls whose names contain these words are ignored, because they are not reproducible. The
/// `conntrack` sysctls include live counters. A container's `rp_filter` differs from the host's
/// default only if that default is strict filtering.
const VOLATILE_SYSCTLS: [&str; 2] = ["conntrack", "rp_filter"];

/// Maps each property that the script reports to its value.
type View = BTreeMap<String, String>;

/// The properties that the inspection script reported, for each named run. The script runs either
/// as a test container's main process or through `exec`.
pub type Views = BTreeMap<String, View>;

/// Runs the inspection script in the containers of `SERVICES`, and returns what it saw. The
/// services are removed afterwards.
///
/// The node at `socket` must have `busybox` or be able to pull it. Its daemon must have the same
/// resource limits as the calling process.
///
/// # Errors
/// When a container does not get to the end of the script.
pub fn ask(socket: &Path) -> Result<Views> {
    let info = send(socket, "GET", "/info", "")?.json()?;
    let node = info["Swarm"]["NodeID"].as_str().context("the node is in no cluster")?;
    // The script lists the files that have changed since this time. Subtract a second, because file
    // timestamps come from a coarser clock and may lag behind `SystemTime::now`.
    let since = (SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() - 1).to_string();
    docker(socket, ["network", "create", "--driver", "overlay", "view"])?;
    for kind in ["secrets", "configs"] {
        let body = r#"{"Name":"view","Data":"eA=="}"#;
        let status = send(socket, "POST", &format!("/{kind}/create"), body)?.status;
        ensure!(status == 201, "create one of the {kind}: status {status}");
    }
    let program = format!("{SCRIPT}exec sleep 1d");
    for (name, options) in SERVICES {
        let create = format!(
            "service create --detach --no-resolve-image --name {name} --stop-grace-period 0s \
             --constraint node.id=={node} {options} busybox sh -c"
        );
        docker(
            socket,
            create.split_whitespace().chain([&*program, "sh", "all", &*since, SYSCTLS]),
        )?;
    }
    let container =
        |name: &str| docker(socket, ["ps", "--quiet", "--filter", &*format!("name={name}")]);
    let mut views = Views::new();
    for (name, _) in SERVICES {
        let view = eventually(&format!("the view of {name}"), 2 * SOON, || {
            parse(&docker(socket, ["logs", &*container(name)?])?)
        })?;
        views.insert(name.trim_start_matches("view-").to_owned(), view);
    }
    let output = docker(
        socket,
        ["exec", &*container("view-confined")?, "sh", "-c", SCRIPT, "sh", "process"],
    )?;
    views.insert("exec".to_owned(), parse(&output)?);
    for line in ["service rm view-limited view-confined", "secret rm view", "config rm view"] {
        docker(socket, line.split(' '))?;
    }
    eventually("the removal of the network", 2 * SOON, || {
        docker(socket, ["network", "rm", "view"])
    })?;
    let machine = Machine::read()?;
    Ok(views.into_iter().map(|(name, view)| (name, machine.subtract_from(view))).collect())
}

fn parse(text: &str) -> Result<View> {
    let pairs = text.lines().filter_map(|line| line.split_once('\t'));
    let mut view: View =
        pairs.map(|(place, value)| (place.to_owned(), collapse_whitespace(value))).collect();
    ensure!(view.remove("end").is_some(), "the script has not ended: {text}");
    Ok(view)
}

/// Collapses each run of whitespace to one space.
fn collapse_whitespace(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// The sysctls and limits that any process in new namespaces gets on this machine.
struct Machine {
    sysctls: View,
    limits: View,
}

impl Machine {
    fn read() -> Result<Self> {
        let mut command = Command::new("unshare");
        command.args(["--net", "--ipc", "--uts", "busybox", "sysctl"]).args(SYSCTLS.split(' '));
        // Some sysctls cannot be read, so the exit status is ignored.
        let output = run(command, b"")?.stdout;
        let sysctls = output.lines().filter_map(|line| line.split_once(" ="));
        let sysctls: View =
            sysctls.map(|(name, value)| (name.to_owned(), collapse_whitespace(value))).collect();
        ensure!(!sysctls.is_empty(), "cannot read the sysctls of a new namespace");
        let limits = fs::read_to_string("/proc/self/limits")?;
        let limits = limits.lines().filter_map(|line| line.strip_prefix("Max ")?.split_once("  "));
        let limits =
            limits.map(|(name, values)| (name.to_owned(), collapse_whitespace(values))).collect();
        Ok(Self { sysctls, limits })
    }

    /// Drops the sysctls and limits that still have this machine's default values. `view` then
    /// shows only what the container runtime changed.
    fn subtract_from(&self, view: View) -> View {
        let changed = |(place, value): (String, String)| {
            let value = match place.split_once('.') {
                Some(("sysctls", name)) => {
                    let steady = !VOLATILE_SYSCTLS.iter().any(|part| name.contains(part));
                    // The default values come from a new namespace, whose only link is `lo`. The
                    // sysctls of other links have no default to compare with, so `?` drops them.
                    (steady && *self.sysctls.get(name)? != value).then_some(value)?
                }
                Some(("limits", name)) => changed_limit(name, &value, self.limits.get(name)?)?,
                _ => value,
            };
            Some((place, value))
        };
        view.into_iter().filter_map(changed).collect()
    }
}

/// Returns a resource limit as `SOFT HARD`, or `None` if the container inherited both values. The
/// limit on open files is always returned: container runtimes raise their own soft limit for it, so
/// the inherited value is no reliable baseline.
fn changed_limit(name: &str, seen: &str, inherited: &str) -> Option<String> {
    if seen == inherited && name != "open files" {
        return None;
    }
    let hard = inherited.split(' ').nth(1);
    let describe = |value| if Some(value) == hard { "(the daemon's hard limit)" } else { value };
    Some(seen.split(' ').take(2).map(describe).collect::<Vec<_>>().join(" "))
}

/// Lists where a container sees different things under Docker and mesh, as `PROPERTY[VIEW]` with
/// both values. A property that only one side has counts as a difference.
#[must_use]
pub fn differences(engine: &Views, ours: &Views) -> BTreeMap<String, String> {
    let (mut found, nothing) = (BTreeMap::new(), View::new());
    for (name, in_engine) in engine {
        let in_mesh = ours.get(name).unwrap_or(&nothing);
        for place in in_engine.keys().chain(in_mesh.keys()).collect::<BTreeSet<_>>() {
            let [in_mesh, in_engine] = [in_mesh, in_engine].map(|view| view.get(place));
            if in_mesh != in_engine {
                found.insert(
                    format!("{place}[{name}]"),
                    format!("{in_mesh:?} in mesh, {in_engine:?} in Docker"),
                );
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(pairs: &[(&str, &str)]) -> View {
        pairs.iter().map(|(place, value)| ((*place).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn a_view_keeps_nothing_of_its_machine() {
        let machine = Machine {
            sysctls: view(&[("net.a", "1"), ("net.b", "1")]),
            limits: view(&[("processes", "7 7 processes"), ("open files", "1024 9000 files")]),
        };
        let seen = view(&[
            ("sysctls.net.a", "1"),
            ("sysctls.net.b", "2"),
            ("sysctls.net.eth0.c", "3"),
            ("limits.processes", "7 7 processes"),
            ("limits.open files", "1024 9000 files"),
        ]);
        let expected =
            [("sysctls.net.b", "2"), ("limits.open files", "1024 (the daemon's hard limit)")];
        assert_eq!(machine.subtract_from(seen), view(&expected));
    }

    #[test]
    fn a_property_in_only_one_view_is_a_difference() {
        let views = |pairs| Views::from([("one".to_owned(), view(pairs))]);
        let found = differences(&views(&[("a", "1"), ("b", "")]), &views(&[("a", "1"), ("c", "")]));
        assert_eq!(found.keys().collect::<Vec<_>>(), ["b[one]", "c[one]"]);
    }
}

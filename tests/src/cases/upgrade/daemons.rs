//! Installs a release on the lab's nodes, and upgrades them to this build.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::{DaemonSignal, registry};

use super::cli::Cli;
use crate::{
    cases::restart::resolver,
    cluster::{Cluster, SOON, eventually, field},
    released::{self, Release},
};

pub(super) const MANAGERS: [&str; 3] = ["m1", "m2", "m3"];
pub(super) const WORKER: &str = "w1";

/// The `Store::level` of this build.
pub(super) const OWN_LEVEL: u8 = 6;

/// Wipes all nodes, installs `release` on them, and forms a new cluster.
pub(super) fn form_cluster(c: &Cluster, release: Release) -> Result<()> {
    // Look for the release's binaries first, so that a missing one skips the case before it changes
    // anything.
    for program in release.programs {
        released::program(release, program)?;
    }

    let nodes = c.lab.nodes();
    nodes.iter().try_for_each(|node| wipe(c, &node.name))?;
    for node in &nodes {
        boot_empty(c, &node.name)?;
        install(c, &node.name, release)?;
    }
    c.lab.form_cluster(&|_| {})
}

/// Boots a wiped machine, and leaves it without a daemon and without state. The next daemon that is
/// installed is thus the first to use the state directory.
pub(super) fn boot_empty(c: &Cluster, node: &str) -> Result<()> {
    // A lab boots no machine without starting its daemon.
    c.lab.start(node)?;
    c.lab.end_daemon(node, DaemonSignal::Stop)?;
    remove_state(c, node)
}

/// Destroys a machine and its disk.
pub(super) fn wipe(c: &Cluster, node: &str) -> Result<()> {
    c.lab.crash(node)?;
    remove_state(c, node)
}

fn remove_state(c: &Cluster, node: &str) -> Result<()> {
    let state = c.lab.places().state_dir(node);
    fs::remove_dir_all(&state).with_context(|| format!("remove {}", state.display()))
}

/// Restarts a node's daemon with the `meshd` of `release`.
pub(super) fn install(c: &Cluster, node: &str, release: Release) -> Result<()> {
    let meshd = released::program(release, "meshd")?;
    match release {
        Release::V0_1 => c.lab.replace_daemon(node, &meshd, &[]),
        _ => replace(c, node, &meshd),
    }
}

/// Restarts a node's daemon with this build's `meshd`, and does not wait for the cluster.
pub(super) fn install_current(c: &Cluster, node: &str) -> Result<()> {
    replace(c, node, &current(c))
}

fn current(c: &Cluster) -> PathBuf {
    c.lab.meshctl().with_file_name("meshd")
}

/// Restarts a node's daemon with the binary `meshd`, and with flags for the registry, the address
/// pool, a label and the remote API. Release 0.1 rejects these flags.
fn replace(c: &Cluster, node: &str, meshd: &Path) -> Result<()> {
    let registry = registry::meshd_args();
    let mut args = Vec::from_iter(registry.iter().map(String::as_str));
    args.extend(["--default-addr-pool=10.99.0.0/16", "--default-addr-pool-mask-length=27"]);
    args.extend(["--engine-labels=disk=ssd", "--api-addr=0.0.0.0:2376"]);

    c.lab.replace_daemon(node, meshd, &args)
}

/// Upgrades a node of a cluster without autolock, and waits until it takes part again.
pub(super) fn upgrade(c: &Cluster, node: &str) -> Result<()> {
    install_current(c, node)?;
    wait_active(c, node)
}

/// Stops all daemons, starts each with this build, and waits until all take part again.
pub(super) fn upgrade_while_stopped(c: &Cluster) -> Result<()> {
    let nodes = c.lab.nodes();

    nodes.iter().try_for_each(|node| c.lab.end_daemon(&node.name, DaemonSignal::Stop))?;
    nodes.iter().try_for_each(|node| install_current(c, &node.name))?;
    nodes.iter().try_for_each(|node| wait_active(c, &node.name))
}

/// Waits until a node is in its cluster again. A manager must also reach a quorum.
pub(super) fn wait_active(c: &Cluster, node: &str) -> Result<()> {
    eventually(&format!("{node} to be back"), SOON, || {
        let state = local_state(c, node)?;
        ensure!(state == "active", "the state is {state}");
        if MANAGERS.contains(&node) {
            c.lab.call(node, "GET", "/nodes", None)?;
        }
        Ok(())
    })
}

fn local_state(c: &Cluster, node: &str) -> Result<String> {
    field(&c.lab.call(node, "GET", "/info", None)?["Swarm"], "LocalNodeState")
}

/// Upgrades the worker, and checks that its resolver process is replaced. A second restart, with
/// the same build, must keep the new resolver. The caller must keep sending DNS queries to the
/// worker meanwhile.
pub(super) fn upgrade_worker(c: &Cluster) -> Result<()> {
    let runs = |program: &Path| -> Result<String> {
        let pid = resolver(c)?;
        let found = fs::read_link(format!("/proc/{pid}/exe"))?;
        ensure!(found == program.canonicalize()?, "the resolver runs {}", found.display());
        Ok(pid)
    };
    // `dns_queries` is zero while the daemon is not connected to the resolver, and each new
    // resolver counts from zero. So a positive value shows that the current resolver is connected
    // and gets queries.
    let answers = || {
        eventually("the resolver to answer", SOON, || {
            ensure!(c.counter(WORKER, "dns_queries")? > 0, "it has counted no query");
            Ok(())
        })
    };
    runs(&released::program(Release::LAST, "meshd")?)?;
    upgrade(c, WORKER)?;
    let successor = eventually("a resolver of this build", SOON, || runs(&current(c)))?;
    answers()?;
    upgrade(c, WORKER)?;
    answers()?;
    ensure!(resolver(c)? == successor, "a restart of the same build replaced the resolver");
    Ok(())
}

/// Turns autolock on, and returns the unlock key once all managers have encrypted their keys.
pub(super) fn enable_autolock(c: &Cluster, cli: &Cli<'_>) -> Result<String> {
    cli.ok("m1", "swarm update --autolock")?;
    eventually("the managers to encrypt their keys", SOON, || {
        for node in MANAGERS {
            let plain = c.lab.places().state_dir(node).join("identity/key.pem");
            ensure!(!plain.exists(), "{node} still has its key in plain text");
        }
        Ok(())
    })?;
    cli.ok("m1", "swarm unlock-key -q")
}

/// Unlocks a manager, which must be locked.
pub(super) fn unlock(c: &Cluster, cli: &Cli<'_>, node: &str, key: &str) -> Result<()> {
    wait_state(c, node, "locked")?;
    cli.run(node, "swarm unlock", &[], key)?.ok().map(drop)
}

/// Waits until `info` on a node shows this state.
fn wait_state(c: &Cluster, node: &str, expected: &str) -> Result<()> {
    eventually(&format!("{node} to be in state {expected}"), SOON, || {
        let state = local_state(c, node)?;
        ensure!(state == expected, "the state is {state}");
        Ok(())
    })
}

/// Returns `Store::level`. m1 must run 0.5 or later.
pub(super) fn store_level(c: &Cluster) -> Result<u8> {
    let level = c.api("GET", "/mesh/swarm/level")?;
    serde_json::from_value(level).context("read the store's level")
}

/// Waits until `Store::level` is `expected`.
pub(super) fn wait_level(c: &Cluster, expected: u8) -> Result<()> {
    eventually(&format!("the store's level to be {expected}"), SOON, || {
        let level = store_level(c)?;
        ensure!(level == expected, "the level is {level}");
        Ok(())
    })
}

/// A manager of the last release would drop unknown fields, so it must stay out of a cluster that
/// has this build's level. Installing this build again brings it back.
pub(super) fn downgrade_a_manager(c: &Cluster) -> Result<()> {
    const NODE: &str = "m3";

    // Wait until this manager's own store has the raised `Store::level`. Otherwise the last release
    // would find a level that it understands and start normally. It would stop only when the new
    // level reached it.
    wait_level(c, OWN_LEVEL)?;
    c.lab.call(NODE, "GET", "/nodes", None)?;

    install(c, NODE, Release::LAST)?;
    wait_state(c, NODE, "error")?;

    upgrade(c, NODE)?;
    eventually("the manager to vote again", SOON, || {
        let status = &c.api("GET", &format!("/nodes/{NODE}"))?["ManagerStatus"];
        ensure!(status["Reachability"] == "reachable", "{status}");
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::OWN_LEVEL;

    #[test]
    fn the_level_is_that_of_the_store() {
        // Read the source, so that the lab tests need not link the store.
        let source = include_str!("../../../../control/cluster/core/src/level/number.rs");
        let own = format!("const OWN: Self = Self({OWN_LEVEL});");
        assert!(source.contains(&own), "set OWN_LEVEL to Level::OWN");
    }
}

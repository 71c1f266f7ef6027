//! Installs a release on the lab's nodes, and upgrades them to this build.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail, ensure};
use mesh_lab::registry;

use super::cli::Cli;
use crate::{
    cases::restart::resolver,
    cluster::{Cluster, SOON, eventually, field},
    released::{self, Release},
};

pub(super) const MANAGERS: [&str; 3] = ["m1", "m2", "m3"];
pub(super) const WORKER: &str = "w1";

/// The `Store::level` of this build.
const OWN_LEVEL: u8 = 5;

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
        c.lab.start(&node.name)?;
        install(c, &node.name, release)?;
    }
    c.lab.form_cluster(&|_| {})
}

/// Wipes all nodes, and makes m1 the only node of a cluster of `release`.
pub(super) fn start_alone(c: &Cluster, release: Release) -> Result<()> {
    released::program(release, "meshd")?;
    let nodes = c.lab.nodes();
    nodes.iter().try_for_each(|node| wipe(c, &node.name))?;
    nodes.iter().try_for_each(|node| c.lab.start(&node.name))?;
    install(c, "m1", release)?;
    let own = c.lab.member("m1")?.address;
    c.meshctl("m1", &format!("swarm init --advertise-addr {own}"))?.ok().map(drop)
}

/// Destroys a machine and its disk.
pub(super) fn wipe(c: &Cluster, node: &str) -> Result<()> {
    c.lab.crash(node)?;
    let state = c.lab.places().state_dir(node);
    fs::remove_dir_all(&state).with_context(|| format!("remove {}", state.display()))
}

/// Restarts a node's daemon with the `meshd` of `release`.
pub(super) fn install(c: &Cluster, node: &str, release: Release) -> Result<()> {
    let meshd = released::program(release, "meshd")?;
    match release {
        Release::V0_1 => c.lab.replace_daemon(node, &meshd, &[]),
        _ => replace(c, node, &meshd, release),
    }
}

/// Restarts a node's daemon with this build's `meshd`, and does not wait for the cluster. The node
/// keeps the settings that it had under the release `from`.
pub(super) fn install_current(c: &Cluster, node: &str, from: Release) -> Result<()> {
    replace(c, node, &current(c), from)
}

fn current(c: &Cluster) -> PathBuf {
    c.lab.meshctl().with_file_name("meshd")
}

/// Restarts a node's daemon with the binary `meshd`, and with flags for the registry, the address
/// pool and a label. Do not use it for the first release, which rejects these flags. If the release
/// `from` has a remote API, that is turned on too.
fn replace(c: &Cluster, node: &str, meshd: &Path, from: Release) -> Result<()> {
    let registry = registry::meshd_args();
    // Use small subnets, so that a case can quickly use up the ingress network's addresses.
    let pool = ["--default-addr-pool=10.99.0.0/16", "--default-addr-pool-mask-length=27"];
    let args = registry.iter().map(String::as_str).chain(pool).chain(["--engine-labels=disk=ssd"]);
    let api = (from.level >= Release::V0_3.level).then_some("--api-addr=0.0.0.0:2376");
    c.lab.replace_daemon(node, meshd, &args.chain(api).collect::<Vec<_>>())
}

/// Upgrades a node of a cluster without autolock, and waits until it takes part again.
pub(super) fn upgrade(c: &Cluster, node: &str, from: Release) -> Result<()> {
    install_current(c, node, from)?;
    wait_active(c, node)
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
pub(super) fn upgrade_worker(c: &Cluster, from: Release) -> Result<()> {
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
    runs(&released::program(from, "meshd")?)?;
    upgrade(c, WORKER, from)?;
    let successor = eventually("a resolver of this build", SOON, || runs(&current(c)))?;
    answers()?;
    upgrade(c, WORKER, from)?;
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
pub(super) fn wait_state(c: &Cluster, node: &str, expected: &str) -> Result<()> {
    eventually(&format!("{node} to be in state {expected}"), SOON, || {
        let state = local_state(c, node)?;
        ensure!(state == expected, "the state is {state}");
        Ok(())
    })
}

/// Returns `Store::level`, the feature level that all managers understand. Only the header of a
/// backup shows it.
pub(super) fn store_level(c: &Cluster) -> Result<u8> {
    let backup = c.raw("GET", "/mesh/swarm/backup", b"")?.body;
    match backup.strip_prefix(b"mesh-backup\n") {
        Some([_layout, level, ..]) => Ok(*level),
        _ => bail!("no backup: {}", String::from_utf8_lossy(&backup)),
    }
}

/// Waits until `Store::level` is that of this build.
pub(super) fn wait_own_level(c: &Cluster) -> Result<()> {
    eventually(&format!("the store's level to be {OWN_LEVEL}"), SOON, || {
        let level = store_level(c)?;
        ensure!(level == OWN_LEVEL, "the level is {level}");
        Ok(())
    })
}

/// A manager of an earlier release would drop unknown fields, so it must stay out of a cluster
/// whose `Store::level` is too high for it. Installing this build again brings it back. If the
/// release has this build's level, its manager must take part as before.
pub(super) fn downgrade_a_manager(c: &Cluster, from: Release) -> Result<()> {
    const NODE: &str = "m3";
    // Wait until this manager's own store has the raised `Store::level`. Otherwise the earlier
    // release would find a level that it understands and start normally. It would stop only when
    // the new level reached it.
    wait_own_level(c)?;
    c.lab.call(NODE, "GET", "/nodes", None)?;
    install(c, NODE, from)?;
    if from.level < OWN_LEVEL {
        wait_state(c, NODE, "error")?;
    } else {
        wait_active(c, NODE)?;
    }
    install_current(c, NODE, from)?;
    wait_active(c, NODE)?;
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
        let source = include_str!("../../../../control/cluster/core/src/level/features.rs");
        let own = format!("const OWN: Self = Self({OWN_LEVEL});");
        assert!(source.contains(&own), "set OWN_LEVEL to Level::OWN");
    }
}

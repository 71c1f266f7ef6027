//! Removes a lab. Its resources are found by name, so this also works after an incomplete `up`.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};
use mesh_types::error_chain;
use nix::mount::{MntFlags, umount2};

use crate::{
    host::{self, DirLock, Places},
    links, machine,
    topology::{LabName, Role},
};

/// Removes all resources of a lab, and returns whether there were any. A step that fails does not
/// stop the others, and the error lists all failures.
///
/// # Errors
/// When some resource of the lab cannot be removed.
pub fn down(name: &LabName) -> Result<bool> {
    if !host::is_root() {
        bail!("removing a lab needs root. Run it with sudo. Nothing was changed");
    }
    let places = Places::of(name)?;
    let existed = has_resources(name, &places)?;
    let mut failed = Vec::new();
    {
        let _lock = DirLock::wait(&places.run)?;
        let mut attempt = |result: Result<()>| {
            if let Err(e) = result {
                failed.push(error_chain(&e));
            }
        };
        attempt(machine::kill_cgroup(&places.cgroup));
        let members = existing_members(name, &places)?;
        // Remove the router last. Deleting its veths also deletes their peers, even in machines
        // that can no longer be found by their namespace or cgroup.
        for member in members.iter().filter(|m| *m != "router").chain([&"router".to_owned()]) {
            attempt(remove_machine(name, &places, member));
        }
        attempt(machine::remove_cgroup(&places.cgroup));
        attempt(remove_tree(&places.pins));
        attempt(unmount_below(&places.state));
        attempt(remove_tree(&places.state));
        // Remove the parent directories too. This fails harmlessly if another lab uses them.
        let cgroups = places.cgroup.parent();
        let v1_cgroups =
            cgroups.and_then(|cgroups| host::v1_cgroups(cgroups).ok()).unwrap_or_default();
        let parents = [cgroups, places.pins.parent()].into_iter().flatten();
        for parent in parents.chain(v1_cgroups.iter().map(PathBuf::as_path)) {
            let _ = fs::remove_dir(parent);
        }
        attempt(remove_tree(&places.run));
    }
    if let Err(e) = host::release_mounts() {
        failed.push(error_chain(&e));
    }
    if !failed.is_empty() {
        bail!("lab {name} was not completely removed:\n  - {}", failed.join("\n  - "));
    }
    Ok(existed)
}

/// Removes a simulated machine's processes, links, namespace, BPF pins and cgroup. Its state
/// directory stays.
pub(crate) fn remove_machine(name: &LabName, places: &Places, member: &str) -> Result<()> {
    let cgroup = places.cgroup_of(member);
    machine::kill_cgroup(&cgroup)?;
    if host::netns_path(&name.netns(member)).exists() {
        // A named namespace is a file with the namespace mounted on it. If `lab up` died before the
        // mount, there is only the file, and no links to remove.
        if let Ok(netns) = machine::open_netns(name, member)
            && is_namespace(&netns)
        {
            links::remove_links(&netns)?;
        }
        machine::remove_netns_name(&name.netns(member))?;
    }
    // The IPVS namespace was mounted inside the machine and ended with it, but the file that served
    // as its mount point remains on the host.
    machine::remove_netns_name(&name.ipvs_netns(member))?;
    remove_tree(&places.pins_of(member))?;
    machine::remove_cgroup(&cgroup)
}

fn is_namespace(file: &fs::File) -> bool {
    nix::sys::statfs::fstatfs(file)
        .is_ok_and(|s| s.filesystem_type() == nix::sys::statfs::NSFS_MAGIC)
}

/// Lists the lab's machines that still have a namespace or a cgroup.
fn existing_members(name: &LabName, places: &Places) -> Result<Vec<String>> {
    let netns = host::list(Path::new(host::NETNS_DIR))?;
    let mut members: Vec<String> =
        netns.iter().filter_map(|ns| name.member_of_netns(ns)).map(str::to_owned).collect();
    let cgroups = host::list(&places.cgroup)?;
    members.extend(cgroups.into_iter().filter(|c| Role::of_name(c).is_some()));
    members.sort();
    members.dedup();
    Ok(members)
}

fn has_resources(name: &LabName, places: &Places) -> Result<bool> {
    let dirs = [&places.run, &places.state, &places.cgroup, &places.pins];
    Ok(dirs.iter().any(|dir| dir.exists()) || !existing_members(name, places)?.is_empty())
}

/// Lists the labs that have files on this host.
///
/// # Errors
/// When the directories cannot be listed.
pub fn known_labs() -> Result<Vec<LabName>> {
    let mut names = host::list(Path::new(host::RUN_DIR))?;
    names.extend(host::list(Path::new(host::STATE_DIR))?);
    names.sort();
    names.dedup();
    Ok(names.iter().filter_map(|name| name.parse().ok()).collect())
}

fn remove_tree(path: &Path) -> Result<()> {
    match fs::remove_dir_all(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => {
            Err(e).with_context(|| format!("remove {}", path.display()))
        }
        _ => Ok(()),
    }
}

/// Unmounts everything below `dir`. A node should leave no mount in the host's namespace, but if it
/// does, removing the tree must not delete the mounted files.
fn unmount_below(dir: &Path) -> Result<()> {
    for mount in host::mounts()?.iter().rev().filter(|m| m.point.starts_with(dir)) {
        umount2(&mount.point, MntFlags::MNT_DETACH)
            .with_context(|| format!("unmount {}", mount.point.display()))?;
    }
    Ok(())
}

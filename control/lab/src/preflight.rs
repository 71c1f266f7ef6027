//! Checks that the host meets a lab's requirements, before anything is changed.

use std::{fs, path::Path};

use anyhow::{Result, bail};

use crate::{
    host, links,
    shape::{Layout, Place},
    site, tools, vpn,
};
use mesh_types::error_chain;

/// Reports every missing requirement, each with its remedy, in one error.
pub(crate) fn check(meshd: &Path, layout: &Layout) -> Result<()> {
    if !host::is_root() {
        bail!(
            "a lab needs root: it creates network namespaces, cgroups and BPF programs. \
             Run it with sudo. Nothing was changed"
        );
    }
    let mut missing = Vec::new();
    if !meshd.exists() {
        missing.push(format!("{}: build it with `cargo build --release`", meshd.display()));
    }
    missing.extend(host::cgroup_root().err().map(|e| e.to_string()));
    let filesystems = fs::read_to_string("/proc/filesystems").unwrap_or_default();
    if !filesystems.lines().any(|line| line.trim_end().ends_with("\tbpf")) {
        missing.push("bpffs: a kernel with CONFIG_BPF_SYSCALL".to_owned());
    }
    missing.extend(
        links::probe_bridge().err().map(|e| format!("{}; try: modprobe bridge", error_chain(&e))),
    );
    if layout.shaped().any(|(_, place)| place.site().is_some()) {
        let remedy = "the shapes nat and home need nft, and a kernel with CONFIG_NFT_NAT";
        missing.extend(site::probe().err().map(|e| format!("{}; {remedy}", error_chain(&e))));
    }
    if layout.shaped().any(|(_, place)| place == Place::Vpn) {
        let probed = links::probe(|| vpn::tun(vpn::LINK).map(drop));
        missing.extend(probed.err().map(|e| format!("{}; try: modprobe tun", error_chain(&e))));
    }
    if layout.wire {
        let probed = links::probe(|| tools::ethtool("lo", "gro", "on"));
        missing.extend(probed.err().map(|e| error_chain(&e)));
    }
    // Check the daemons' requirements too. A missing bpffs mount is fine, because `lab up` mounts
    // it.
    let lacking = mesh_linux::preflight(Path::new(host::BPFFS)).into_iter();
    let lacking = lacking.filter(|m| !m.what.starts_with("a bpffs"));
    missing.extend(lacking.map(|m| format!("{}: {}", m.what, m.remedy)));
    if !missing.is_empty() {
        bail!(
            "this machine does not meet a lab's requirements. Nothing was changed\n  - {}",
            missing.join("\n  - ")
        );
    }
    Ok(())
}

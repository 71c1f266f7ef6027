//! Checks that the host meets a lab's requirements, before anything is changed.

use std::{fs, path::Path};

use anyhow::{Result, bail};

use crate::{
    host,
    shape::{Layout, Place},
    site, vpn, wire,
};
use mesh_types::whole;

/// Reports every missing requirement, each with its remedy, in one error.
pub(crate) fn check(meshd: &Path, layout: &Layout) -> Result<()> {
    if !host::is_root() {
        bail!(
            "a lab needs root: it makes network namespaces, cgroups and BPF programs. \
             Run it with sudo. Nothing was changed"
        );
    }
    let mut missing = Vec::new();
    if !meshd.exists() {
        missing.push(format!("{}: build it with `cargo build --release`", meshd.display()));
    }
    // `cgroup.kill` needs no check: it came with Linux 5.14, and the data plane needs a newer
    // kernel.
    missing.extend(host::cgroup_root().err().map(|e| e.to_string()));
    let filesystems = fs::read_to_string("/proc/filesystems").unwrap_or_default();
    if !filesystems.lines().any(|line| line.trim_end().ends_with("\tbpf")) {
        missing.push("bpffs: a kernel with CONFIG_BPF_SYSCALL".to_owned());
    }
    missing
        .extend(wire::probe_bridge().err().map(|e| format!("{}; try: modprobe bridge", whole(&e))));
    if layout.shaped().any(|(_, place)| place.site().is_some()) {
        let remedy = "the shapes nat and home need nft, and a kernel with CONFIG_NFT_NAT";
        missing.extend(site::probe().err().map(|e| format!("{}; {remedy}", whole(&e))));
    }
    if layout.shaped().any(|(_, place)| place == Place::Vpn) {
        let probed = wire::probe(|| vpn::tun(vpn::LINK).map(drop));
        missing.extend(probed.err().map(|e| format!("{}; try: modprobe tun", whole(&e))));
    }
    // Check the daemons' requirements too. A missing bpffs mount is fine, because `up` mounts it.
    let lacking = mesh_linux::preflight(Path::new(host::BPFFS)).into_iter();
    let lacking = lacking.filter(|m| !m.what.starts_with("a bpffs"));
    missing.extend(lacking.map(|m| format!("{}: {}", m.what, m.remedy)));
    if !missing.is_empty() {
        bail!(
            "this machine lacks what a lab needs. Nothing was changed\n  - {}",
            missing.join("\n  - ")
        );
    }
    Ok(())
}

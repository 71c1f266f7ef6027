//! Checks that this machine meets the data plane's requirements, before anything is changed.
//!
//! Features are probed in a temporary network namespace. Version numbers are not enough, because
//! distributions backport some features and omit others.

mod backports;

use std::{fs, io, os::fd::AsFd, path::Path, process::Command};

use crate::{bpf, bpf_sys, error::Missing, netlink::Socket, netns, rtnl};

/// The oldest Linux on which the tests run.
const OLDEST_TESTED: (u32, u32) = (6, 1);
const NEWER_KERNEL: &str = "boot Linux 6.1 or newer";

/// The kernel's version-dependent features and quirks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Features {
    /// Whether programs attach as tcx links (6.6 and later) instead of clsact filters.
    pub tcx: bool,
    /// Whether the BPF programs must call `bpf_skb_change_type` before `bpf_redirect_peer`, as on
    /// kernels before 6.15.
    pub change_type: bool,
}

/// Lists all unmet requirements at once, each with its remedy. `pin_dir` is where objects will be
/// pinned. On an [untested kernel](untested_kernel) this takes some seconds.
#[must_use]
pub fn preflight(pin_dir: &Path) -> Vec<Missing> {
    if let Err(missing) = probe(pin_dir) {
        return missing;
    }

    // An engine loads most programs only when a task needs them, which is too late to refuse.
    if kernel_version() < OLDEST_TESTED
        && let Err(reason) = bpf::verify_programs()
    {
        let what = format!("a kernel that accepts mesh's BPF programs ({reason})");
        return vec![missing(&what, NEWER_KERNEL)];
    }
    Vec::new()
}

/// The warning for a kernel that is older than any on which mesh is tested.
#[must_use]
pub fn untested_kernel() -> Option<Missing> {
    let (major, minor) = kernel_version();
    if (major, minor) >= OLDEST_TESTED {
        return None;
    }

    Some(Missing {
        what: format!("mesh is untested on Linux {major}.{minor}, but found no feature missing"),
        remedy: format!("if traffic or tasks fail, {NEWER_KERNEL}"),
    })
}

/// Probes the kernel, and returns its features, or else the unmet requirements.
pub(crate) fn probe(pin_dir: &Path) -> Result<Features, Vec<Missing>> {
    let privileged = has_capability(CAP_NET_ADMIN) && has_capability(CAP_SYS_ADMIN);
    if !privileged {
        return Err(vec![missing(
            "root (CAP_NET_ADMIN and CAP_SYS_ADMIN)",
            "run it as root, or through sudo",
        )]);
    }

    let mut found = Vec::new();
    if Command::new("nft").arg("--version").output().is_err() {
        found.push(missing("the program `nft`", "install the package nftables"));
    }
    let tcx = netns::scratch(|| Ok(probe_features(&mut found)));
    let tcx = tcx.unwrap_or_else(|error| {
        found.push(missing(
            &format!("network namespaces ({error})"),
            "use a kernel with CONFIG_NET_NS and allow this process to create them",
        ));
        false
    });
    found.extend(bpffs(pin_dir));
    if !found.is_empty() {
        return Err(found);
    }

    // The version may decide this, because the call does no harm where it is not needed.
    Ok(Features { tcx, change_type: kernel_version() < (6, 15) })
}

fn missing(what: &str, remedy: &str) -> Missing {
    Missing { what: what.to_owned(), remedy: remedy.to_owned() }
}

/// Probes each feature in the calling thread's temporary namespace. Returns whether tcx works.
fn probe_features(found: &mut Vec<Missing>) -> bool {
    let mut socket = match Socket::route() {
        Ok(socket) => socket,
        Err(error) => {
            found.push(missing(&format!("rtnetlink ({error})"), "use a kernel with CONFIG_NET"));
            return false;
        }
    };
    let module = |what: &str, module: &str, error: &dyn std::fmt::Display| {
        missing(
            &format!("{what} ({error})"),
            &format!("load the kernel module {module}, or use a kernel that has it"),
        )
    };
    if let Err(error) = rtnl::add_veth_here(&mut socket, "probe0", "probe1") {
        found.push(module("veth links", "veth", &error));
    }
    if let Err(error) = rtnl::add_vxlan(&mut socket, "probe2", 4789, 1450) {
        found.push(module("VXLAN devices", "vxlan", &error));
    }
    let rules = "table ip probe { chain c { type nat hook postrouting priority srcnat; \
                 oifname != \"x*\" ct state established masquerade; }; }";
    if let Err(error) = crate::nft::run(rules) {
        found.push(module("nft with NAT", "nft_masq (and nft_chain_nat, nft_ct)", &error));
    }
    let program = match bpf_sys::load_trivial() {
        Ok(program) => program,
        Err(error) => {
            found.push(missing(
                &format!("BPF classifier programs ({error})"),
                "use a kernel with CONFIG_BPF_SYSCALL, and allow bpf(2) (lockdown, seccomp)",
            ));
            return false;
        }
    };

    if kernel_version() < OLDEST_TESTED {
        let lacking = backports::lacking();
        if !lacking.is_empty() {
            found.push(missing(&lacking.join(", "), NEWER_KERNEL));
        }
    }

    let lo = mesh_dataplane::desired::LOOPBACK_IFINDEX;
    if bpf_sys::attach_tcx(program.as_fd(), lo, bpf_sys::TCX_INGRESS).is_ok() {
        return true;
    }
    let clsact = rtnl::add_clsact(&mut socket, lo)
        .and_then(|()| rtnl::set_filter(&mut socket, lo, rtnl::INGRESS, program.as_fd(), "probe"));
    if let Err(error) = clsact {
        found.push(module("clsact with BPF filters", "sch_ingress and cls_bpf", &error));
    }
    false
}

const CAP_NET_ADMIN: u32 = 12;
const CAP_SYS_ADMIN: u32 = 21;

/// Whether the capability is in this thread's effective set.
fn has_capability(bit: u32) -> bool {
    let status = fs::read_to_string("/proc/thread-self/status").unwrap_or_default();
    let set = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    set.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok())
        .is_some_and(|set| set & (1 << bit) != 0)
}

fn kernel_version() -> (u32, u32) {
    let Ok(names) = nix::sys::utsname::uname() else { return (0, 0) };
    parse_release(&names.release().to_string_lossy())
}

fn parse_release(release: &str) -> (u32, u32) {
    let mut parts = release.split(|c: char| !c.is_ascii_digit()).map(|part| part.parse().ok());
    let mut next = || parts.next().flatten().unwrap_or(0);
    (next(), next())
}

/// Whether the directory, or its nearest existing ancestor, is on a bpffs.
fn on_bpffs(path: &Path) -> bool {
    path.ancestors()
        .find_map(|ancestor| nix::sys::statfs::statfs(ancestor).ok())
        .is_some_and(|stat| stat.filesystem_type() == nix::sys::statfs::BPF_FS_MAGIC)
}

fn bpffs(pin_dir: &Path) -> Option<Missing> {
    (!on_bpffs(pin_dir)).then(|| {
        missing(
            &format!(
                "a bpffs at {} (the file system for BPF programs and maps)",
                pin_dir.display()
            ),
            "run `mount -t bpf bpf /sys/fs/bpf`, and keep the option `pin_dir` below that",
        )
    })
}

/// Mounts a bpffs unless `pin_dir` is already on one, and returns whether it did. The mount point
/// is `/sys/fs/bpf` if `pin_dir` is below that directory, and otherwise `pin_dir` itself.
///
/// # Errors
/// Fails if mounting is not permitted or the kernel has no bpffs.
pub fn ensure_bpffs(pin_dir: &Path) -> io::Result<bool> {
    use nix::mount::{MsFlags, mount};
    if on_bpffs(pin_dir) {
        return Ok(false);
    }
    let standard = Path::new("/sys/fs/bpf");
    let at = if pin_dir.starts_with(standard) { standard } else { pin_dir };
    if at == pin_dir {
        fs::create_dir_all(at)?;
    }
    mount(Some("bpf"), at, Some("bpf"), MsFlags::empty(), None::<&str>)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_releases_are_parsed() {
        assert_eq!(parse_release("6.1.0-40-amd64\n"), (6, 1));
        assert_eq!(parse_release("6.18.44-fc-v595"), (6, 18));
        assert_eq!(parse_release("7.0-rc1"), (7, 0));
        assert_eq!(parse_release(""), (0, 0));
    }

    #[test]
    fn a_plain_directory_is_not_a_bpffs() {
        assert!(!on_bpffs(Path::new("/proc")));
    }
}

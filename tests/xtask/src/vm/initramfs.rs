//! Builds a guest's initramfs: busybox, kernel modules, tools and test programs.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail};

use super::{
    command::{quiet, text},
    kernel::Kernel,
};

/// The kernel modules that the data plane and its tests need. One list serves both Linux 6.1 and
/// 6.12.
const MODULES: &[&str] = &[
    "veth",
    "vxlan",
    "bridge",
    "sch_ingress",
    "cls_bpf",
    "act_bpf",
    "nf_tables",
    "nft_chain_nat",
    "nft_masq",
    "nft_ct",
    "nft_limit",
    "nft_connlimit",
    "nft_numgen",
    "nft_objref",
    "nft_hash",
    "nf_conntrack_netlink",
    "nft_fib_inet",
    "nft_nat",
    "nft_reject_inet",
    "nft_compat",
    "tun",
    "macvlan",
    "ipvlan",
    "8021q",
    "af_packet",
    "sctp",
    "udp_tunnel",
    "ip6_udp_tunnel",
    "xfrm_user",
    "esp4",
    "esp6",
    // The `esp4` module would load these crypto modules on demand. The guest cannot do that, so
    // they are loaded in advance.
    "sha512_generic",
    "jitterentropy_rng",
    "drbg",
    "aes_generic",
    "ctr",
    "gcm",
    "ghash_generic",
    "seqiv",
    "echainiv",
    "chacha_generic",
    "chacha20poly1305",
    "poly1305_generic",
    // IPVS would load its scheduler modules on demand. The guest cannot do that, so they are loaded
    // in advance.
    "ip_vs",
    "ip_vs_rr",
    "ip_vs_wrr",
    "ip_vs_wlc",
    "ip_vs_sh",
    "ip_vs_mh",
];
/// Tools that the tests call, beside busybox.
const TOOLS: &[&str] = &["ip", "tc", "nft", "bridge", "ping", "ipvsadm", "ethtool"];

/// Copies a program to the path `to` below `root`. Its shared libraries are copied below `root`
/// too, at the paths that they have on the host.
pub(super) fn copy_with_libraries(program: &Path, to: &Path, root: &Path) -> Result<()> {
    copy(program, &root.join(to))?;
    let Ok(list) = text("ldd", &[&program.to_string_lossy()]) else { return Ok(()) };
    for word in list.split_whitespace().filter(|word| word.starts_with('/')) {
        let inside = root.join(word.trim_start_matches('/'));
        if !inside.exists() {
            copy(Path::new(word), &inside)?;
        }
    }
    Ok(())
}

pub(super) fn copy(from: &Path, to: &Path) -> Result<()> {
    if let Some(parent) = to.parent() {
        fs::create_dir_all(parent)?;
    }
    fs::copy(from, to).with_context(|| format!("copying {}", from.display()))?;
    Ok(())
}

/// Recreates `root` with busybox and [`TOOLS`].
pub(super) fn lay_out(root: &Path) -> Result<()> {
    let _ = fs::remove_dir_all(root);
    for sub in ["bin", "dev", "proc", "sys", "run", "tmp", "modules", "var/lib", "etc"] {
        fs::create_dir_all(root.join(sub))?;
    }
    copy_with_libraries(&which("busybox")?, Path::new("bin/busybox"), root)?;
    for tool in TOOLS {
        copy_with_libraries(&which(tool)?, &Path::new("usr/sbin").join(tool), root)?;
    }
    Ok(())
}

pub(super) fn initramfs(
    dir: &Path,
    kernel: &Kernel,
    tests: &[PathBuf],
    arguments: &str,
) -> Result<PathBuf> {
    let root = dir.join(format!("initramfs-{}", kernel.release));
    lay_out(&root)?;
    // Use dash as `sh`. Busybox's shell would run its own applets, such as `ip`, instead of the
    // real `TOOLS`.
    copy_with_libraries(&which("dash")?, Path::new("usr/sbin/sh"), &root)?;
    let order = load_modules(kernel, &[], &root)?;
    for (index, test) in tests.iter().enumerate() {
        let name = test.file_name().unwrap_or_default().to_string_lossy();
        let stem = name.rsplit_once('-').map_or(&*name, |(stem, _)| stem);
        let inside = PathBuf::from(format!("tests/{index:02}-{stem}"));
        copy_with_libraries(test, &inside, &root)?;
        // Debug information is most of the size, and a guest without KVM unpacks it slowly.
        quiet(Command::new("strip").arg("--strip-debug").arg(root.join(&inside)))?;
    }
    let each = format!("$test {arguments} 2>&1; echo \"VM-RESULT $test $?\"");
    // The engines of two tests share one process, and need more than 1,024 descriptors.
    let work = format!("ulimit -n 4096; for test in /tests/*; do {each}; done");
    fs::write(root.join("init"), init_script(&order, &work))?;
    quiet(Command::new("chmod").arg("-R").arg("a+rx").arg(&root))?;
    pack(&root, &dir.join(format!("initramfs-{}.cpio.gz", kernel.release)))
}

/// Copies [`MODULES`] and `more` below `root`, and returns their file names in loading order.
pub(super) fn load_modules(kernel: &Kernel, more: &[&str], root: &Path) -> Result<Vec<String>> {
    let mut order = Vec::new();
    let mut seen = BTreeSet::new();
    for module in MODULES.iter().chain(more) {
        for file in kernel.module_files(module)? {
            let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
            if seen.insert(name.clone()) {
                let inside = root.join("modules").join(&name);
                copy(&file, &inside)?;
                if let Some(plain) = name.strip_suffix(".xz") {
                    quiet(Command::new("xz").arg("-d").arg(&inside))?;
                    order.push(plain.to_owned());
                } else {
                    order.push(name);
                }
            }
        }
    }
    Ok(order)
}

/// Packs the tree below `root` into an initramfs, compressed if the name ends in `.gz`.
pub(super) fn pack(root: &Path, image: &Path) -> Result<PathBuf> {
    let gzip = if image.extension().is_some_and(|e| e == "gz") { "| gzip -1" } else { "" };
    let pack = format!(
        "cd {} && find . | cpio --quiet -o -H newc {gzip} > {}",
        root.display(),
        image.display()
    );
    quiet(Command::new("sh").arg("-c").arg(pack))?;
    Ok(image.to_owned())
}

pub(super) fn which(program: &str) -> Result<PathBuf> {
    for dir in ["/usr/sbin", "/usr/bin", "/sbin", "/bin"] {
        let path = Path::new(dir).join(program);
        if path.exists() {
            return Ok(path);
        }
    }
    bail!("{program} is not installed: `cargo xtask setup` installs it")
}

/// Returns the init script that sets up a guest, runs `work` and powers off.
pub(super) fn init_script(modules: &[String], work: &str) -> String {
    let load: String = modules
        .iter()
        .map(|m| format!("insmod /modules/{m} || echo \"no module {m}\"\n"))
        .collect();
    format!(
        r#"#!/bin/busybox sh
if [ "$1" != mounted ]; then
  # Containers call pivot_root(2), which refuses the initramfs but takes a bind mount of it.
  /bin/busybox mount --bind / /tmp && cd /tmp && /bin/busybox mount --move . /
  exec /bin/busybox chroot . /init mounted
fi
/bin/busybox mount -t proc proc /proc
/bin/busybox --install -s /bin
export PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/ RUST_BACKTRACE=1 MESH_TEST_VM=1
mount -t sysfs sysfs /sys
mount -t devtmpfs devtmpfs /dev
mount -t tmpfs tmpfs /run
# Else whoever makes it a mount point later buries the names that are there by then.
mkdir /run/netns && mount -t tmpfs tmpfs /run/netns
mount -t tmpfs tmpfs /tmp
mount -t bpf bpf /sys/fs/bpf
mkdir -p /sys/fs/cgroup && mount -t cgroup2 cgroup2 /sys/fs/cgroup
echo 1 > /proc/sys/net/core/bpf_jit_enable
dmesg -n 1
{load}ip link set lo up
echo "VM-KERNEL $(uname -r)"
{work}
poweroff -f
"#
    )
}

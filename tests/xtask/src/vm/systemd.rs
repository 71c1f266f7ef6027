//! Tests a machine that is set up like an operator's. Debian's systemd starts `meshd` with the unit
//! that we ship, and the unit's restrictions must not affect containers. At the end the machine is
//! powered off.

use std::{fs, os::unix::fs::symlink, path::Path, process::Command};

use anyhow::{Context, Result};
use xtask::cargo;

use super::{
    Guest, Kernel,
    command::{quiet, text},
    initramfs::{copy, copy_with_libraries, load_modules, pack, which},
};
use crate::{apt, images, shell::visible};

/// The filter that selects this machine's tests.
pub(super) const NAME: &str = "systemd";
/// The kernel modules that [`SCRIPT`] needs in addition to those of the data plane's tests.
const MODULES: &[&str] = &["overlay", "loop"];
const TOOLS: &[&str] = &["ip", "nft"];
const COMMANDS: &str = "cat echo grep head insmod mkdir poweroff seq sh sleep test";
/// The test script that runs in the guest. It prints one result line per test, in the format of
/// Rust's test harness.
const SCRIPT: &str = include_str!("systemd.sh");
/// The init script. It moves the root to a tmpfs before it starts systemd, because containers use
/// pivot_root(2), which does not work on an initramfs.
const INIT: &str = "#!/bin/busybox sh\n/bin/busybox mkdir /new\n\
                    /bin/busybox mount -t tmpfs -o size=90% tmpfs /new\ncd /\n\
                    for name in *; do\n  [ $name = new ] || /bin/busybox cp -a $name /new/\ndone\n\
                    exec /new/bin/busybox switch_root /new /lib/systemd/systemd\n";
/// The systemd unit that runs the test script after boot, before `meshd` has been started.
const UNIT: &str = "[Unit]\nAfter=basic.target\n[Service]\nType=oneshot\n\
                    ExecStart=/bin/sh /test.sh\nStandardOutput=tty\nStandardError=tty\n\
                    TTYPath=/dev/ttyS0\n";
/// A stand-in for the systemd unit that brings the network up. When it is stopped at power-off, it
/// runs the test script, which checks how the node shut down.
const NETWORK: &str = "[Unit]\nWants=network.target\nBefore=network.target\n[Service]\n\
                       Type=oneshot\nRemainAfterExit=yes\nExecStop=/bin/sh /test.sh poweroff\n\
                       TimeoutStopSec=300\nStandardOutput=tty\nStandardError=tty\n\
                       TTYPath=/dev/ttyS0\n";
/// Lowers systemd's default stop timeout from 90 s to 3 s. The test can then cover a task that
/// takes longer than this timeout to stop, without a long wait.
const SYSTEM_CONF: &str = "[Manager]\nDefaultTimeoutStopSec=3\n";
/// The systemd units that are masked, because a guest without disks or network interfaces does not
/// need them.
const MASKED: &[&str] = &[
    "getty.target",
    "systemd-firstboot.service",
    "systemd-journal-flush.service",
    "systemd-networkd.service",
    "systemd-random-seed.service",
    "systemd-timesyncd.service",
    "systemd-udev-trigger.service",
    "systemd-udevd-control.socket",
    "systemd-udevd-kernel.socket",
    "systemd-udevd.service",
];
/// The headers of a 32-bit x86 ELF program of [`PROGRAM_32_BYTES`]. Its code follows them.
const HEADERS_32: &[u8] = &[
    0x7f, b'E', b'L', b'F', 1, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, // of 32 bits
    2, 0, 3, 0, 1, 0, 0, 0, 0x54, 0x80, 4, 8, 52, 0, 0, 0, 0, 0, 0, 0, // begins at 0x8048054
    0, 0, 0, 0, 52, 0, 32, 0, 1, 0, 0, 0, 0, 0, 0, 0, // one segment:
    1, 0, 0, 0, 0, 0, 0, 0, 0, 0x80, 4, 8, 0, 0x80, 4, 8, // all of the file, at 0x8048000
    128, 0, 0, 0, 128, 0, 0, 0, 5, 0, 0, 0, 0, 0x10, 0, 0,
];
const PROGRAM_32_BYTES: usize = 128;
/// Exits with status 7: `xor eax, eax; inc eax; mov bl, 7; int 0x80`.
const EXIT_32: &[u8] = &[0x31, 0xc0, 0x40, 0xb3, 7, 0xcd, 0x80];
/// The families of sockets that the guest tries to open, each with its number and a type.
const SOCKETS: [(&str, u8, u8); 4] =
    [("unix", 1, 1), ("inet", 2, 1), ("alg", 38, 5), ("vsock", 40, 1)];

fn program_32(code: &[u8]) -> Vec<u8> {
    let mut program = [HEADERS_32, code].concat();
    program.resize(PROGRAM_32_BYTES, 0);
    program
}

/// Code that opens a socket through `socketcall`, whose family only AppArmor sees. It exits with
/// the error's number, or with 0.
fn socketcall_32(family: u8, kind: u8) -> [u8; 29] {
    [
        0x6a, 0, 0x6a, kind, 0x6a, family, 0x89, 0xe1, // push the arguments; mov ecx, esp
        0x6a, 1, 0x5b, 0x6a, 102, 0x58, 0xcd, 0x80, // ebx = SYS_SOCKET; eax = 102; int 0x80
        0x99, 0xf7, 0xd8, 0x21, 0xd0, 0x89, 0xc3, // cdq; neg eax; and eax, edx; mov ebx, eax
        0x6a, 1, 0x58, 0xcd, 0x80, 0xf4, // eax = 1; int 0x80; hlt
    ]
}

/// Boots a VM with systemd, runs the test script in it, and checks the results. Returns the tests
/// that passed only at the second try.
pub(super) fn run(dir: &Path, kernel: &Kernel) -> Result<Vec<String>> {
    println!("vm {NAME}: booting {}", kernel.release);
    visible(&mut cargo(&["build", "--workspace", "--quiet"]))?;
    let root = dir.join("systemd");
    let _ = fs::remove_dir_all(&root);
    install(&root).context("laying out a machine with systemd")?;
    let order = load_modules(kernel, MODULES, &root)?;
    fs::write(root.join("modules/order"), order.join("\n") + "\n")?;
    let image = pack(&root, &dir.join("systemd.cpio.gz"))?;
    let guest = Guest { dir, kernel, name: NAME, programs: 1 };
    // Each test in the script depends on the earlier ones, so a retry runs all of them again.
    guest.run(|_| Ok(image.clone())).map(|(_, unstable)| unstable)
}

fn install(root: &Path) -> Result<()> {
    let debs = root.join("debs");
    fs::create_dir_all(&debs)?;
    let packages = packages()?;
    let packages: Vec<&str> = packages.iter().map(String::as_str).collect();
    apt::download(&packages, &debs)?;
    for deb in fs::read_dir(&debs)? {
        quiet(Command::new("dpkg-deb").arg("-x").arg(deb?.path()).arg(root))?;
    }
    fs::remove_dir_all(&debs)?;
    for unused in ["usr/share/doc", "usr/share/man", "usr/share/locale"] {
        let _ = fs::remove_dir_all(root.join(unused));
    }
    for (file, of) in [("etc/passwd", "passwd.master"), ("etc/group", "group.master")] {
        fs::copy(root.join("usr/share/base-passwd").join(of), root.join(file))?;
    }
    for command in COMMANDS.split_whitespace() {
        let _ = fs::remove_file(root.join("bin").join(command));
        symlink("/bin/busybox", root.join("bin").join(command))?;
    }
    for tool in TOOLS {
        copy_with_libraries(&which(tool)?, &Path::new("usr/sbin").join(tool), root)?;
    }
    for program in ["meshd", "meshctl"] {
        let inside = Path::new("usr/bin").join(program);
        copy_with_libraries(&Path::new("target/debug").join(program), &inside, root)?;
        quiet(Command::new("strip").arg("--strip-debug").arg(root.join(inside)))?;
    }
    let units = root.join("etc/systemd/system");
    let wanted = units.join("multi-user.target.wants");
    fs::create_dir_all(&wanted)?;
    for unit in ["meshd.service", "mesh-docker-socket.service", "mesh-shutdown.service"] {
        copy(&Path::new("dist").join(unit), &units.join(unit))?;
    }
    fs::write(units.join("test.service"), UNIT)?;
    fs::write(units.join("uplink.service"), NETWORK)?;
    fs::write(root.join("etc/systemd/system.conf"), SYSTEM_CONF)?;
    symlink("../test.service", wanted.join("test.service"))?;
    for unit in MASKED {
        symlink("/dev/null", units.join(unit))?;
    }
    fs::write(root.join("etc/hostname"), "box\n")?;
    fs::write(root.join("test.sh"), SCRIPT)?;
    fs::write(root.join("disk"), "words\n".repeat(1000))?;
    fs::create_dir_all(root.join("home/user"))?;
    fs::write(root.join("home/user/program-32"), program_32(EXIT_32))?;
    for (name, family, kind) in SOCKETS {
        let program = program_32(&socketcall_32(family, kind));
        fs::write(root.join(format!("home/user/socket-{name}")), program)?;
    }
    quiet(Command::new("chmod").args(["-R", "a+rx"]).arg(root.join("home")))?;
    let from = format!("oci:{}/busybox:latest", images::DIR);
    let to = format!("docker-archive:{}:busybox:latest", root.join("busybox.tar").display());
    quiet(Command::new("skopeo").args(["--insecure-policy", "copy", "--quiet", &from, &to]))?;
    fs::write(root.join("init"), INIT)?;
    quiet(Command::new("chmod").arg("+x").arg(root.join("init")))
}

/// Lists the Debian packages of systemd, AppArmor and their dependencies. It asks apt, because the
/// libraries' package names vary between Debian releases.
fn packages() -> Result<Vec<String>> {
    let only = ["recommends", "suggests", "conflicts", "breaks", "replaces", "enhances"];
    let only = only.map(|kind| format!("--no-{kind}"));
    let mut arguments = vec!["depends", "--recurse", "systemd", "apparmor"];
    arguments.extend(only.iter().map(String::as_str));
    let found = text("apt-cache", &arguments)?;
    let names = found.lines().filter(|line| line.starts_with(|c: char| c.is_alphanumeric()));
    let library = |name: &&str| name.starts_with("lib") || *name == "zlib1g";
    let own = ["apparmor", "base-files", "base-passwd", "busybox-static", "mount", "systemd"];
    Ok(names.filter(library).chain(own).map(str::to_owned).collect())
}

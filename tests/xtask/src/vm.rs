//! Runs the data plane's tests on stock Debian kernels in QEMU: 6.1, which lacks tcx, and 6.12,
//! which has it. No disk image is needed, because an initramfs holds busybox, the modules, a few
//! tools, and the test executables with their libraries.
//!
//! The [`systemd`] module boots a machine that is set up like an operator's. The [`lab`] module
//! runs whole clusters in a guest, for the tests that need IPVS.

use std::{
    collections::{BTreeSet, VecDeque},
    fs,
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use xtask::notes::{Notes, UNSTABLE_MAX};

use crate::{architecture::Architecture, shell::executables};

pub(crate) mod arm64;
pub(crate) mod bench;
pub(crate) mod lab;
mod systemd;

/// Each kernel series, as its display name and the name prefix of its Debian packages. The newest
/// matching package is used.
const KERNELS: [(&str, &str); 2] = [("6.1", "linux-image-6.1.0-"), ("6.12", "linux-image-6.12.")];
/// The kernel modules that the data plane and its tests need. One list serves both series.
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
    "nft_fib_inet",
    "nft_nat",
    "nft_compat",
    "tun",
    "macvlan",
    "af_packet",
    "sctp",
    "udp_tunnel",
    "ip6_udp_tunnel",
    "xfrm_user",
    "esp4",
    "esp6",
    // esp4 requests these by algorithm name, and the guest cannot load modules on demand.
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
    // IPVS asks for its schedulers by name too.
    "ip_vs",
    "ip_vs_rr",
    "ip_vs_wrr",
    "ip_vs_wlc",
    "ip_vs_sh",
    "ip_vs_mh",
];
/// Tools that the tests call, beside busybox.
const TOOLS: &[&str] = &["ip", "tc", "nft", "bridge", "ping", "ipvsadm", "ethtool"];
/// The integration test of mesh-linux, which also runs on other kernels.
const KERNEL_TEST: &str = "kernel";
/// The tests that every run executes on the oldest kernel. Together they pass each program through
/// its verifier, and a packet along each path. The list is short because, without KVM, the verifier
/// takes seconds for each node of each test.
const ESSENTIAL: &[&str] = &[
    "wire::mixed",
    "wire::sealed_kernel",
    "bpf_path::exchange",
    "a_published_port_is_in_use",
    "vpn::a_trace_follows",
    "the_verifier_accepts_the_migrating",
    "ipvs::the_wire_is_the_same",
    "verifier::each_program",
    "dual::each_path_once",
    "dual::policy::table::each_kind_of_path_once",
    "dual::sctp::over_a_clear",
];
/// The other tests that depend heavily on the kernel.
const THOROUGH: &[&str] = &[
    "wire::via_device",
    "wire::over_tun",
    "bpf_path::cipher",
    "bpf_path::loading",
    "bpf_path::packets",
    "links_without_ethernet",
    "vpn::",
    "places::",
    "nat::clear_tunnels",
    "a_firewall_in_the_way_is_named",
    "a_namespace_that_ends_is_reported",
    "a_program_keeps_its_port",
    "a_restart_cuts_nothing",
    "answers_to_published_ports_arrive",
    "corruption_heals",
    "every_link_has_the_published_ports",
    "filters_behind_ours_are_asked",
    "flows_survive_a_migration",
    "foreign_objects_are_untouched",
    "no_host_becomes_a_router",
    "the_way_out_is_masqueraded",
    "traced_programs_report",
    "xfrm::",
    "ipvs::it_balances_heals_and_goes",
];
/// The tests of IPv6 and of fragments. Together with [`THOROUGH`] they would take a guest longer
/// than its [`DEADLINE`], so they get a guest of their own.
const DUAL_STACK: &[&str] = &["dual::", "model::", "verifier::the_cipher"];
/// The cases of IPVS clusters that depend on the version of IPVS. The oldest kernel's guest runs
/// only these, because it takes twice as long for a case as the newest.
const IPVS_ESSENTIAL: &[&str] =
    &["ipvs/ipvs/", "ipvs/balance/algorithms", "ipvs/balance/flows", "ipvs/balance/a_roll_out"];
/// The guest's kernel command line. Without KVM on a busy host the guest's timer may be late, and
/// without `no_timer_check` the kernel would panic. The last two options save the emulator work
/// that changes no result.
const COMMAND_LINE: &str = "panic=-1 quiet no_timer_check mitigations=off init_on_alloc=0";
/// The timeout of a guest. Without KVM, it boots in 10 s and runs these tests within ten minutes.
const DEADLINE: Duration = Duration::from_secs(1200);

/// Downloads the kernels that are missing, so that guests can start side by side later.
pub(crate) fn fetch_kernels() -> Result<()> {
    kernels(&directory()?).map(drop)
}

/// The newest image of each series, oldest series first.
fn kernels(dir: &Path) -> Result<[Kernel; 2]> {
    let [oldest, newest] = KERNELS.map(|(series, prefix)| Kernel::fetch(dir, series, prefix));
    Ok([oldest?, newest?])
}

/// Runs the [`ESSENTIAL`] tests on the oldest kernel.
pub(crate) fn oldest_kernel(notes: &mut Notes) -> Result<()> {
    let (dir, tests) = (directory()?, executables(KERNEL_TEST)?);
    let [oldest, _] = kernels(&dir)?;
    sum_up([run_in(&dir, &oldest, &tests, ESSENTIAL)], notes)
}

/// Runs what [`oldest_kernel`] leaves out.
pub(crate) fn other_kernels(notes: &mut Notes) -> Result<()> {
    let (dir, tests) = (directory()?, executables(KERNEL_TEST)?);
    let [oldest, newest] = kernels(&dir)?;
    let usual = [ESSENTIAL, THOROUGH].concat();
    let guests: Vec<Boot<'_>> = vec![
        Box::new(|| run_each(&dir, &oldest, &tests, &[THOROUGH, DUAL_STACK])),
        Box::new(|| run_each(&dir, &newest, &tests, &[&usual[..], DUAL_STACK])),
    ];
    all_at_once(guests, notes)
}

/// Runs clusters of IPVS nodes on both kernels.
pub(crate) fn ipvs_clusters(notes: &mut Notes) -> Result<()> {
    let dir = directory()?;
    let [oldest, newest] = kernels(&dir)?;
    let chosen = |filters: &[&str]| {
        lab::Cases::chosen(filters)?.with_context(|| format!("no lab case matches {filters:?}"))
    };
    let (essential, all) = (chosen(IPVS_ESSENTIAL)?, chosen(&["ipvs/"])?);
    let guests: Vec<Boot<'_>> =
        vec![Box::new(|| essential.run(&dir, &oldest)), Box::new(|| all.run(&dir, &newest))];
    all_at_once(guests, notes)
}

/// Runs the tests of the machine with systemd.
pub(crate) fn with_systemd(notes: &mut Notes) -> Result<()> {
    let dir = directory()?;
    let [_, newest] = kernels(&dir)?;
    sum_up([systemd::run(&dir, &newest)], notes)
}

/// Runs the kernel tests and IPVS labs that match `filter`, on every kernel. Without a filter it
/// runs [`ESSENTIAL`], [`THOROUGH`], [`DUAL_STACK`] and the systemd machine. Returns whether
/// anything matched.
pub(crate) fn run(filter: Option<&str>, notes: &mut Notes) -> Result<bool> {
    if filter == Some(systemd::NAME) {
        return with_systemd(notes).map(|()| true);
    }
    let (dir, tests) = (&directory()?, &executables(KERNEL_TEST)?);
    let some_tests = filter.map_or(Ok(true), |filter| has(tests, filter))?;
    let labs = filter.map_or(Ok(None), |filter| lab::Cases::chosen(&[filter]))?;
    if let (Some(filter), false, None) = (filter, some_tests, &labs) {
        println!("no test whose name contains {filter:?} runs in other kernels");
        return Ok(false);
    }
    let names = filter.map_or_else(|| [ESSENTIAL, THOROUGH].concat(), |filter| vec![filter]);
    let lists = [&names[..], DUAL_STACK];
    let lists = if filter.is_some() { &lists[..1] } else { &lists[..] };
    let kernels = kernels(dir)?;
    let mut guests: Vec<Boot<'_>> = Vec::new();
    for kernel in &kernels {
        if some_tests {
            guests.push(Box::new(move || run_each(dir, kernel, tests, lists)));
        }
        if let Some(labs) = &labs {
            guests.push(Box::new(move || labs.run(dir, kernel)));
        }
    }
    if filter.is_none() {
        guests.push(Box::new(|| systemd::run(dir, &kernels[1])));
    }
    all_at_once(guests, notes).map(|()| true)
}

/// Boots a guest, and returns its tests that passed only at the second try.
type Boot<'a> = Box<dyn FnOnce() -> Result<Vec<String>> + Send + 'a>;

fn all_at_once(guests: Vec<Boot<'_>>, notes: &mut Notes) -> Result<()> {
    thread::scope(|scope| {
        let threads: Vec<_> = guests.into_iter().map(|guest| scope.spawn(guest)).collect();
        let panicked = |_| Err(anyhow!("a thread that runs a kernel panicked"));
        sum_up(threads.into_iter().map(|thread| thread.join().unwrap_or_else(panicked)), notes)
    })
}

/// Where kernels, images and logs are kept.
fn directory() -> Result<PathBuf> {
    let dir = fs::canonicalize(".")?.join("target/vm");
    fs::create_dir_all(&dir).with_context(|| format!("make {}", dir.display()))?;
    Ok(dir)
}

/// Adds the unstable tests of all guests to `notes`, and combines their failures into one error.
fn sum_up(guests: impl IntoIterator<Item = Result<Vec<String>>>, notes: &mut Notes) -> Result<()> {
    let mut failures = Vec::new();
    for guest in guests {
        match guest {
            Ok(names) => notes.unstable.extend(names),
            Err(error) => failures.push(format!("{error:#}")),
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Boots one guest after another, each for one list of names. It stops at the first failure, whose
/// log the next guest would overwrite.
fn run_each(
    dir: &Path,
    kernel: &Kernel,
    tests: &[PathBuf],
    lists: &[&[&str]],
) -> Result<Vec<String>> {
    let mut unstable = Vec::new();
    for names in lists {
        unstable.extend(run_in(dir, kernel, tests, names)?);
    }
    Ok(unstable)
}

/// Runs the tests whose name contains one of `names`.
fn run_in(dir: &Path, kernel: &Kernel, tests: &[PathBuf], names: &[&str]) -> Result<Vec<String>> {
    let Kernel { series, release, .. } = kernel;
    for name in names {
        ensure!(has(tests, name)?, "no kernel test's name contains {name:?}");
    }
    println!("vm {series}: booting {release}");
    let start = Instant::now();
    let words = format!("'{}'", names.join("' '"));
    let guest = Guest { dir, kernel, name: series, programs: tests.len() };
    let result = guest.run(|failed| {
        let arguments = match failed {
            [] => format!("--test-threads=2 {words}"),
            _ => format!("--test-threads=1 --exact {}", failed.join(" ")),
        };
        initramfs(dir, kernel, tests, &arguments)
    });
    println!("vm {series}: {} s", start.elapsed().as_secs());
    let (cases, unstable) = result?;
    ensure!(cases >= names.len(), "only {cases} tests ran in {series}");
    Ok(unstable)
}

/// Whether one of these executables has a test whose name contains `filter`.
fn has(tests: &[PathBuf], filter: &str) -> Result<bool> {
    for test in tests {
        if text(&test.to_string_lossy(), &["--list", filter])?.contains(": test") {
            return Ok(true);
        }
    }
    Ok(false)
}

struct Kernel {
    series: &'static str,
    architecture: Architecture,
    release: String,
    root: PathBuf,
}

impl Kernel {
    /// Fetches the newest kernel of the series that the user named.
    fn of(dir: &Path, series: &str) -> Result<Self> {
        let Some((series, prefix)) = KERNELS.iter().find(|(name, _)| *name == series) else {
            let known: Vec<_> = KERNELS.iter().map(|(name, _)| *name).collect();
            bail!("there is no machine with kernel {series:?}: take {}", known.join(" or "));
        };
        Self::fetch(dir, series, prefix)
    }

    /// Downloads and unpacks the newest image of a series, once.
    fn fetch(dir: &Path, series: &'static str, prefix: &str) -> Result<Self> {
        let mut package = newest(prefix)?;
        if package.is_none() {
            quiet(Command::new("apt-get").arg("update"))?;
            package = newest(prefix)?;
        }
        let package = package.with_context(|| {
            format!(
                "apt knows no package {prefix}*-amd64: add Debian 12 and its security updates to \
                 its sources, or leave these tests out by --no-vm"
            )
        })?;
        let release = package.trim_start_matches("linux-image-").to_owned();
        let root = dir.join(&release);
        if !root.join("done").exists() {
            let _ = fs::remove_dir_all(&root);
            fs::create_dir_all(&root)?;
            quiet(Command::new("apt-get").args(["download", &package]).current_dir(&root))
                .with_context(|| format!("downloading {package}"))?;
            let deb = fs::read_dir(&root)?
                .filter_map(Result::ok)
                .map(|entry| entry.path())
                .find(|path| path.extension().is_some_and(|e| e == "deb"))
                .context("apt-get downloaded no package")?;
            quiet(Command::new("dpkg-deb").arg("-x").arg(&deb).arg(&root))?;
            fs::remove_file(deb)?;
            // Releases with a merged /usr keep the modules there.
            if !root.join("lib").exists() {
                std::os::unix::fs::symlink("usr/lib", root.join("lib"))?;
            }
            quiet(Command::new("depmod").arg("-b").arg(&root).arg(&release))?;
            fs::write(root.join("done"), "")?;
        }
        Ok(Self { series, architecture: Architecture::Amd64, release, root })
    }

    /// The files of a module and of its dependencies, in loading order.
    fn module_files(&self, module: &str) -> Result<Vec<PathBuf>> {
        let root = self.root.to_string_lossy();
        let args = ["-d", &root, "-S", &self.release, "--show-depends", module];
        // A module that is built in, or unknown to this kernel, has no file to load.
        let Ok(out) = text("modprobe", &args) else { return Ok(Vec::new()) };
        Ok(out
            .lines()
            .filter_map(|line| Some(line.strip_prefix("insmod ")?.trim().into()))
            .collect())
    }
}

/// Returns the newest stock kernel package that apt knows whose name starts with `prefix`.
fn newest(prefix: &str) -> Result<Option<String>> {
    let pattern = format!("^{}[0-9].*-amd64$", prefix.replace('.', r"\."));
    let found = text("apt-cache", &["search", "--names-only", &pattern])?;
    let names = found.lines().filter_map(|line| line.split_whitespace().next());
    let stock =
        names.filter(|name| !["cloud", "rt-", "dbg", "unsigned"].iter().any(|w| name.contains(w)));
    Ok(stock.max_by_key(|name| version_key(name)).map(str::to_owned))
}

/// A sort key that compares versions numerically, so that 6.12.107 is newer than 6.12.99.
fn version_key(name: &str) -> Vec<u64> {
    name.split(|c: char| !c.is_ascii_digit()).filter_map(|n| n.parse().ok()).collect()
}

fn text(program: &str, args: &[&str]) -> Result<String> {
    let output = Command::new(program)
        .args(args)
        .output()
        .with_context(|| format!("running {program}: is it installed? `cargo xtask setup`"))?;
    ensure!(
        output.status.success(),
        "{program} {args:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn quiet(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("running {command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?} ended with {}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

/// Copies a program and its libraries to the same paths under `root`.
fn copy_with_libraries(program: &Path, to: &Path, root: &Path) -> Result<()> {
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

fn copy(from: &Path, to: &Path) -> Result<()> {
    if let Some(parent) = to.parent() {
        fs::create_dir_all(parent)?;
    }
    fs::copy(from, to).with_context(|| format!("copying {}", from.display()))?;
    Ok(())
}

/// Recreates `root` with busybox and [`TOOLS`].
fn lay_out(root: &Path) -> Result<()> {
    let _ = fs::remove_dir_all(root);
    for sub in ["bin", "dev", "proc", "sys", "run", "tmp", "modules", "var/lib", "etc"] {
        fs::create_dir_all(root.join(sub))?;
    }
    copy(&which("busybox")?, &root.join("bin/busybox"))?;
    for tool in TOOLS {
        copy_with_libraries(&which(tool)?, &Path::new("usr/sbin").join(tool), root)?;
    }
    Ok(())
}

fn initramfs(dir: &Path, kernel: &Kernel, tests: &[PathBuf], arguments: &str) -> Result<PathBuf> {
    let root = dir.join(format!("initramfs-{}", kernel.release));
    lay_out(&root)?;
    // Busybox's own shell would run its applets instead of these tools.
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
    let work = format!("for test in /tests/*; do {each}; done");
    fs::write(root.join("init"), init_script(&order, &work))?;
    quiet(Command::new("chmod").arg("-R").arg("a+rx").arg(&root))?;
    pack(&root, &dir.join(format!("initramfs-{}.cpio.gz", kernel.release)))
}

/// Copies [`MODULES`] and `more` below `root`, and returns their file names in loading order.
fn load_modules(kernel: &Kernel, more: &[&str], root: &Path) -> Result<Vec<String>> {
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
fn pack(root: &Path, image: &Path) -> Result<PathBuf> {
    let gzip = if image.extension().is_some_and(|e| e == "gz") { "| gzip -1" } else { "" };
    let pack = format!(
        "cd {} && find . | cpio --quiet -o -H newc {gzip} > {}",
        root.display(),
        image.display()
    );
    quiet(Command::new("sh").arg("-c").arg(pack))?;
    Ok(image.to_owned())
}

fn which(program: &str) -> Result<PathBuf> {
    for dir in ["/usr/sbin", "/usr/bin", "/sbin", "/bin"] {
        let path = Path::new(dir).join(program);
        if path.exists() {
            return Ok(path);
        }
    }
    bail!("{program} is not installed: `cargo xtask setup` installs it")
}

/// Returns the init script that sets up a guest, runs `work` and powers off.
fn init_script(modules: &[String], work: &str) -> String {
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

/// The number of processors of a guest: the host's, divided among the kernels, but one or two.
fn cpus() -> String {
    let all = thread::available_parallelism().map_or(1, usize::from);
    (all / KERNELS.len()).clamp(1, 2).to_string()
}

/// The source of a guest's time.
#[derive(Clone, Copy)]
enum Clock {
    /// The host's clock. The busier the host is, the slower the guest's processors appear.
    Host,
    /// The guest's instruction count, at one nanosecond each. While the guest is idle, time jumps
    /// to its next timer. It thus sees one 1 GHz processor whatever the host's load is, and
    /// timeouts need no adjustment.
    Instructions,
}

/// What QEMU boots.
struct Machine<'a> {
    kernel: &'a Kernel,
    initrd: &'a Path,
    clock: Clock,
}

impl Machine<'_> {
    /// Runs the machine until it powers off, and passes each line of output to `log` and `on_line`.
    /// Returns whether it was killed for taking longer than `within`.
    fn run(&self, log: &Path, within: Duration, mut on_line: impl FnMut(&str)) -> Result<bool> {
        let mut log = fs::File::create(log).with_context(|| format!("make {}", log.display()))?;
        let processors = match self.clock {
            Clock::Host => ["-accel", "tcg,thread=multi", "-smp", &cpus()].map(str::to_owned),
            Clock::Instructions => {
                ["-accel", "tcg", "-icount", "shift=0,sleep=off"].map(str::to_owned)
            }
        };
        let qemu = format!("qemu-system-{}", self.kernel.architecture.machine());
        let (board, processor, console) = match self.kernel.architecture {
            Architecture::Amd64 => ("q35", "qemu64", "ttyS0"),
            // The processor of a Raspberry Pi 4.
            Architecture::Arm64 => ("virt", "cortex-a72", "ttyAMA0"),
        };
        let mut child = Command::new(&qemu)
            .args(["-M", board, "-cpu", processor])
            .args(processors)
            .args(["-m", "3072", "-nographic", "-no-reboot", "-nic", "none"])
            .arg("-kernel")
            .arg(self.kernel.root.join(format!("boot/vmlinuz-{}", self.kernel.release)))
            .arg("-initrd")
            .arg(self.initrd)
            .args(["-append", &format!("console={console} {COMMAND_LINE}")])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .spawn()
            .with_context(|| format!("starting {qemu}: `cargo xtask setup` installs it"))?;
        let stdout = child.stdout.take().context("qemu has no standard output")?;
        let (lines, received) = mpsc::channel();
        thread::spawn(move || {
            for line in BufReader::new(stdout).split(b'\n').map_while(Result::ok) {
                let line = String::from_utf8_lossy(&line).trim_end().to_owned();
                if lines.send(line).is_err() {
                    return;
                }
            }
        });
        let start = Instant::now();
        let late = loop {
            match received.recv_timeout(within.saturating_sub(start.elapsed())) {
                Ok(line) => {
                    writeln!(log, "[{:6.1}] {line}", start.elapsed().as_secs_f32())?;
                    on_line(&line);
                }
                Err(error) => break error == RecvTimeoutError::Timeout,
            }
        };
        let _ = child.kill();
        let _ = child.wait();
        Ok(late)
    }
}

/// A machine that is booted to run tests.
struct Guest<'a> {
    dir: &'a Path,
    kernel: &'a Kernel,
    name: &'a str,
    /// The number of test programs that are expected to report a result.
    programs: usize,
}

impl Guest<'_> {
    /// Boots `image(&[])` to run all tests. If some fail, boots `image(failed)` to rerun only
    /// those. Returns the number of tests that passed, and the names of those that needed the
    /// second try.
    fn run(&self, image: impl Fn(&[String]) -> Result<PathBuf>) -> Result<(usize, Vec<String>)> {
        let Self { name, programs, .. } = self;
        let first = self.boot(name, &image(&[])?)?;
        if first.holds(*programs) {
            return Ok((first.cases, Vec::new()));
        }
        let failed = first.again(*programs);
        ensure!(!failed.is_empty(), self.failure(name, &first));
        println!("  {name}: trying again, alone: {}", failed.join(", "));
        let again = format!("{name}-again");
        let second = self.boot(&again, &image(failed)?)?;
        let all_passed = second.holds(*programs) && second.cases >= failed.len();
        ensure!(all_passed, self.failure(&again, &second));
        let unstable = failed.iter().map(|test| format!("{name}: {test}")).collect();
        Ok((first.cases + failed.len(), unstable))
    }

    /// Boots, and shows what the guest prints. The log's name is `name`.
    fn boot(&self, name: &str, initrd: &Path) -> Result<Console> {
        let mut heard = Console::default();
        let machine = Machine { kernel: self.kernel, initrd, clock: Clock::Host };
        heard.late = machine.run(&self.log(name), DEADLINE, |line| {
            if heard.line(line) {
                println!("  {name}: {line}");
            }
        })?;
        println!("  {name}: {} tests passed", heard.cases);
        if !heard.holds(self.programs) {
            heard.why().iter().for_each(|line| println!("  {name}: {line}"));
        }
        Ok(heard)
    }

    fn log(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.log"))
    }

    /// Formats the error message for a failed run.
    fn failure(&self, name: &str, Console { passed, failed, late, .. }: &Console) -> String {
        let late = match late {
            true => format!(", ended after {} s", DEADLINE.as_secs()),
            false => String::new(),
        };
        format!(
            "{name} ({}): {passed} of {} test programs passed, failed: {failed:?}{late}; the \
             guest's whole output is in {}",
            self.kernel.release,
            self.programs,
            self.log(name).display()
        )
    }
}

/// The exit status of a Rust test program in which tests failed, as opposed to a crash.
const TESTS_FAILED: &str = "101";
/// The most lines of output that are shown to explain a guest's failure.
const WHY: usize = 150;

/// The results parsed from a guest's console output.
#[derive(Default)]
struct Console {
    /// The number of test programs that passed. `ended` counts those that finished with failed
    /// tests.
    passed: usize,
    ended: usize,
    /// Tests that passed, and the names of those that did not.
    cases: usize,
    failed: Vec<String>,
    /// Whether the guest was killed at its deadline.
    late: bool,
    /// What the tests that failed printed: between `failures:` and `test result:`.
    failures: Vec<String>,
    /// Whether the output is currently in that section.
    in_failures: bool,
    /// The newest lines.
    tail: VecDeque<String>,
}

impl Console {
    /// Parses a line of output, and returns whether to show it at once.
    fn line(&mut self, line: &str) -> bool {
        if self.tail.len() == WHY / 5 {
            self.tail.pop_front();
        }
        self.tail.push_back(line.to_owned());
        if line.starts_with("test result:") {
            self.in_failures = false;
        } else if self.in_failures || line == "failures:" {
            self.in_failures = true;
            self.failures.push(line.to_owned());
            return false;
        }
        let result = line.split_once("VM-RESULT ").and_then(|(_, rest)| rest.rsplit_once(' '));
        match result {
            Some((_, "0")) => self.passed += 1,
            Some((_, TESTS_FAILED)) => self.ended += 1,
            None if line.starts_with("test ") || line.contains("VM-KERNEL") => {
                self.cases += usize::from(line.ends_with(" ok"));
                let test = line.strip_prefix("test ").and_then(|l| l.strip_suffix(" ... FAILED"));
                self.failed.extend(test.map(str::to_owned));
                return true;
            }
            _ => {}
        }
        false
    }

    /// Whether all `programs` test programs passed, and no test failed.
    fn holds(&self, programs: usize) -> bool {
        self.failed.is_empty() && self.passed == programs
    }

    /// Returns the tests to retry. There are none if some program did not finish, or if so many
    /// tests failed that the run fails whatever the retry shows.
    fn again(&self, programs: usize) -> &[String] {
        let all_tried = self.passed + self.ended == programs;
        if all_tried && self.failed.len() <= UNSTABLE_MAX { &self.failed } else { &[] }
    }

    /// Returns the lines that explain the failure: the failed tests' output, or the last lines if
    /// the guest died or was killed before printing that. Long output is cut at the end, because a
    /// panic's message is near the beginning.
    fn why(&self) -> Vec<String> {
        if self.failures.is_empty() {
            return self.tail.iter().cloned().collect();
        }
        let left_out = self.failures.len().saturating_sub(WHY);
        let mut why: Vec<_> = self.failures.iter().take(WHY).cloned().collect();
        if left_out > 0 {
            why.push(format!("({left_out} more lines)"));
        }
        why
    }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::{Console, Notes, UNSTABLE_MAX, WHY, sum_up};

    fn heard(text: &str) -> (Console, Vec<&str>) {
        let mut heard = Console::default();
        let shown = text.lines().filter(|line| heard.line(line)).collect();
        (heard, shown)
    }

    #[test]
    fn a_failing_test_is_quoted() {
        let (heard, shown) = heard(
            "VM-KERNEL 6.1\n\nrunning 2 tests\ntest a ... ok\ntest b ... FAILED\n\nfailures:\n\n\
             ---- b stdout ----\nscene: 3 s\ntest tube broke\n\nfailures:\n    b\n\n\
             test result: FAILED. 1 passed; 1 failed\n\nVM-RESULT /tests/00-kernel 101\nbye",
        );
        assert_eq!((heard.passed, heard.cases), (0, 1));
        assert_eq!(heard.failed, ["b"]);
        assert_eq!(shown.len(), 4, "{shown:?}");
        let why = heard.why().join("\n");
        assert!(why.contains("---- b stdout ----\nscene: 3 s\ntest tube broke"), "{why}");
        assert!(!why.contains("bye") && !why.contains("test a"), "{why}");
    }

    #[test]
    fn only_failures_among_tests_that_all_ran_are_tried_again() {
        let again = |text: &str| heard(text).0.again(1).join(" ");
        assert_eq!(again("test a ... ok\ntest b ... FAILED\nVM-RESULT x 101"), "b");
        assert_eq!(again("test a ... ok\ntest b ... FAILED\nVM-RESULT x 134"), "");
        assert_eq!(again("test b ... FAILED\nKernel panic"), "");
        let many = "test b ... FAILED\n".repeat(UNSTABLE_MAX + 1);
        assert_eq!(again(&format!("{many}VM-RESULT x 101")), "");
    }

    #[test]
    fn what_was_unstable_is_noted_of_all_guests() {
        let guest = |name: &str| Ok(vec![name.to_owned()]);
        let mut notes = Notes::default();
        assert!(sum_up([guest("a"), Err(anyhow!("died")), guest("b")], &mut notes).is_err());
        assert_eq!(notes.unstable, ["a", "b"]);
        assert!(sum_up([guest("c")], &mut notes).is_ok());
    }

    #[test]
    fn what_came_last_is_shown_of_a_guest_that_died() {
        let (heard, _) = heard("VM-KERNEL 6.1\ntest a ... ok\nKernel panic");
        assert_eq!(heard.why().last().map(String::as_str), Some("Kernel panic"));
    }

    #[test]
    fn long_output_is_cut() {
        let (heard, _) = heard(&format!("failures:\n{}", "line\n".repeat(1000)));
        assert_eq!(heard.why().len(), WHY + 1);
        assert!(heard.why()[WHY].contains("851 more"));
    }
}

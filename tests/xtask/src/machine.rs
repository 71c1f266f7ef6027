//! Tells a user before the build that this machine lacks disk space, or cannot run labs.
//!
//! `meshctl lab up` has the full check of the kernel, but exists only after the build.

use std::{
    collections::BTreeMap,
    env, fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::{self, Command},
};

use anyhow::{Context as _, Result, ensure};
use nix::sys::statvfs::statvfs;
use xtask::cache;

use crate::{
    apt, setup,
    shell::{on_path, output, target_directory},
};

const GB: u64 = 1_000_000_000;

/// The environment variable that turns off the check of disk space, which rests on estimates.
const ANY_SPACE: &str = "MESH_TESTS_ANY_SPACE";

/// The gigabytes that a command fills on a new machine. The README states their sum.
pub(crate) struct Space {
    profile: &'static str,
    build: u64,
    cache: u64,
}

pub(crate) const DEMO: Space = Space { profile: "release", build: 3, cache: 1 };
pub(crate) const TESTS: Space = Space { profile: "debug", build: 13, cache: 3 };

/// The gigabytes that the nodes of labs fill below `/var/lib`, in every run.
const LABS: u64 = 1;

/// Something that labs need, and a command that tries it in namespaces of its own.
struct Probe {
    what: &'static str,
    command: &'static str,
    remedy: &'static str,
}

const PRIVILEGED: &str = "use a real or a virtual machine, or a privileged container";

const NAMESPACES: Probe = Probe { what: "namespaces", command: "true", remedy: PRIVILEGED };

const PROBES: &[Probe] = &[
    Probe {
        what: "BPF",
        command: "mount -t bpf bpf /sys/fs/bpf",
        remedy: "use a kernel with CONFIG_BPF_SYSCALL, and no unprivileged container",
    },
    Probe {
        what: "veth links",
        command: "ip link add probe type veth peer name other",
        remedy: "load the kernel module veth",
    },
    Probe {
        what: "bridges",
        command: "ip link add probe type bridge",
        remedy: "load the kernel module bridge",
    },
    Probe {
        what: "VXLAN",
        command: "ip link add probe type vxlan id 1 dstport 4789",
        remedy: "load the kernel module vxlan",
    },
    Probe {
        what: "TAP devices",
        command: "ip tuntap add probe mode tap",
        remedy: "load the kernel module tun, and allow /dev/net/tun",
    },
    Probe {
        what: "nftables with NAT",
        command: "nft table ip probe { chain c { type nat hook postrouting priority 100 ; \
                  ct state new masquerade ; } ; }",
        remedy: "load the kernel modules nft_chain_nat, nft_ct and nft_masq",
    },
];

/// Fails unless labs can run here. The error has all that is missing, each with its remedy.
pub(crate) fn check_labs() -> Result<()> {
    let mut missing = Vec::from_iter(NAMESPACES.run().err());
    missing.extend(probe_cgroups().err());

    // Nothing is installed on a machine that is known to be unfit.
    if missing.is_empty() {
        if apt::exists() && !PROBES.iter().all(Probe::has_program) {
            setup::install(setup::DEMO)?;
        }

        // Without apt, the set-up names the missing programs.
        let possible = PROBES.iter().filter(|probe| probe.has_program());
        missing.extend(possible.filter_map(|probe| probe.run().err()));
    }

    let list: String = missing.iter().map(|error| format!("\n  - {error:#}")).collect();
    ensure!(
        missing.is_empty(),
        "this machine cannot run labs, so nothing was built. It lacks:{list}\n\
         As a user other than root, `cargo test --workspace` runs the tests that need none of this"
    );

    let release = output("uname", &["-r"])?;
    if is_untested(&release) {
        println!(
            "warning: labs need Linux 6.1, or its BPF features as backports, and this is \
             {release}. Only the built programs can probe those. Without backports, as on Ubuntu's \
             5.15, stop now and boot a newer kernel"
        );
    }
    Ok(())
}

fn is_untested(release: &str) -> bool {
    let numbers = release.split(['.', '-']).map_while(|number| number.parse::<u32>().ok());
    numbers.lt([6, 1])
}

impl Probe {
    fn has_program(&self) -> bool {
        self.command.split(' ').next().is_some_and(on_path)
    }

    fn run(&self) -> Result<()> {
        let mut unshare = Command::new("unshare");
        unshare.args(["--net", "--mount"]).args(self.command.split(' '));
        let ended = unshare.output().context("the program `unshare`, of util-linux")?;

        let errors = String::from_utf8_lossy(&ended.stderr);
        let error = errors.lines().next().unwrap_or_default();
        ensure!(ended.status.success(), "{} ({error}): {}", self.what, self.remedy);
        Ok(())
    }
}

fn probe_cgroups() -> Result<()> {
    let root = output("findmnt", &["--types=cgroup2", "--first-only", "-n", "--output=TARGET"]);
    let root = root.ok().context("cgroup2: run `mount -t cgroup2 none /sys/fs/cgroup`")?;

    let probe = Path::new(&root).join(format!("xtask-probe-{}", process::id()));
    let made = fs::create_dir(&probe).and_then(|()| fs::remove_dir(&probe));
    made.map_err(|error| anyhow::anyhow!("cgroups in {root} ({error}): {PRIVILEGED}"))
}

/// The bytes that a directory has yet to gain, and those that its file system has free.
struct Demand {
    dir: PathBuf,
    bytes: u64,
    device: u64,
    free: u64,
}

impl Space {
    /// Fails unless the disks have room for what earlier runs have not made yet.
    pub(crate) fn check(&self) -> Result<()> {
        if env::var_os(ANY_SPACE).is_some() {
            return Ok(());
        }

        let build = std::path::absolute(target_directory().join(self.profile))?;
        let remaining = |dir: PathBuf, gigabytes: u64| {
            let bytes = (gigabytes * GB).saturating_sub(size_of_tree(&dir));
            Demand::new(dir, bytes)
        };
        let shortages = shortages(&[
            remaining(build, self.build)?,
            remaining(cache::dir(), self.cache)?,
            Demand::new("/var/lib/mesh-lab".into(), LABS * GB)?,
        ]);

        ensure!(
            shortages.is_empty(),
            "the disk is too full, so nothing was built:\n  - {}\nMake room, or move the clone or \
             the cache ({}) to another disk. To try anyway, set {ANY_SPACE}=1",
            shortages.join("\n  - "),
            cache::VARIABLE
        );
        Ok(())
    }
}

impl Demand {
    fn new(dir: PathBuf, bytes: u64) -> Result<Self> {
        let existing = dir.ancestors().find(|dir| dir.exists()).unwrap_or(&dir);
        let disk = statvfs(existing).with_context(|| format!("measure {}", existing.display()))?;
        let device = existing.metadata()?.dev();
        Ok(Self { dir, bytes, device, free: disk.blocks_available() * disk.fragment_size() })
    }
}

fn size_of_tree(dir: &Path) -> u64 {
    // `du` fails if a file vanishes while it counts, but still prints the sum.
    let Ok(counted) = Command::new("du").arg("-sDxB1").arg(dir).output() else { return 0 };
    let text = String::from_utf8_lossy(&counted.stdout);
    text.split('\t').next().and_then(|bytes| bytes.parse().ok()).unwrap_or(0)
}

/// Describes each file system that cannot meet all demands on it.
fn shortages(demands: &[Demand]) -> Vec<String> {
    let mut disks = BTreeMap::<u64, Vec<&Demand>>::new();
    for demand in demands.iter().filter(|demand| demand.bytes > 0) {
        disks.entry(demand.device).or_default().push(demand);
    }

    let mut shortages = Vec::new();
    for demands in disks.values() {
        let needed: u64 = demands.iter().map(|demand| demand.bytes).sum();
        let free = demands[0].free;
        if needed > free {
            let dirs = Vec::from_iter(demands.iter().map(|demand| demand.dir.to_string_lossy()));
            let [needed, free] = [needed, free].map(|bytes| bytes as f64 / GB as f64);
            shortages.push(format!("{}: {needed:.1} GB needed, {free:.1} free", dirs.join(", ")));
        }
    }
    shortages
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_on_one_disk_share_its_room() {
        let demand =
            |dir: &str, device| Demand { dir: dir.into(), bytes: 3 * GB, device, free: 5 * GB };

        assert_eq!(shortages(&[demand("a", 1), demand("b", 2)]), [""; 0]);
        assert_eq!(shortages(&[demand("a", 1), demand("b", 1)]), ["a, b: 6.0 GB needed, 5.0 free"]);
    }

    #[test]
    fn kernels_below_6_1_are_untested() {
        assert_eq!(["5.15.0-91-generic", "6.0.19"].map(is_untested), [true; 2]);
        assert_eq!(["6.1.0-40-amd64", "6.12.9+", "7.0-rc1"].map(is_untested), [false; 3]);
    }

    #[test]
    fn the_pages_state_the_space() {
        for page in ["README.md", "docs/testing.md"] {
            let text = fs::read_to_string(xtask::root().join(page)).unwrap();
            for space in [DEMO, TESTS] {
                let sum = format!(" {} GB", space.build + space.cache + LABS);
                assert!(text.contains(&sum), "{page} lacks{sum}");
            }
        }
    }
}

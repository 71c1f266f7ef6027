//! `cargo xtask`: the automation of this repository. It depends on no crate of the workspace, since
//! it installs what the others need to build.

mod apt;
mod architecture;
mod bench;
mod daemons;
mod demo;
mod dependencies;
mod ebpf;
mod fuzz;
mod images;
mod libraries;
mod machine;
mod nightly;
mod package;
mod peer;
mod released;
mod setup;
mod shell;
mod stand_ins;
mod sudo;
mod systems;
mod test;
mod test_names;
mod vm;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Result;
use clap::{Args, Parser, Subcommand};
use xtask::{groups::Table, release::Release};

use crate::{
    architecture::Architecture,
    test::{
        janitor::{self, Janitor},
        oldest,
        scope::{self, Scope},
    },
};

/// Set-up, demo, tests and benchmarks of mesh.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask", max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start five nodes on this machine, check their features, and print one line for each
    Demo {
        /// Leave the lab up, and print what to try in it
        #[arg(long)]
        keep: bool,
    },
    /// Set up, then run the lints, the unit tests, lab cases of each feature and a virtual machine
    #[command(args_conflicts_with_subcommands = true)]
    Test {
        #[command(flatten)]
        selection: Selection,
        /// Leave out the tests that boot other kernels in virtual machines
        #[arg(long)]
        no_vm: bool,
        /// Run the named lab cases with the programs of a release, given by its number or commit
        #[arg(long, value_name = "RELEASE", requires = "filter")]
        against: Option<Release>,
        /// Write the cost of each group that passes, and the commit, to tests/groups.txt
        #[arg(long, conflicts_with = "filter")]
        record: bool,
        /// Print the chosen groups, and run nothing
        #[arg(long, conflicts_with_all = ["filter", "record"])]
        list: bool,
        #[command(subcommand)]
        part: Option<Part>,
    },
    /// Run a benchmark
    ///
    /// `overlay`, `encrypted`, `lb`, `dns`, `cni`, `control`, `containers`, `stacks` and `volumes`
    /// compare mesh with other software. `trust` measures requests during failures, `scale` runs
    /// many tasks, services or nodes, `outgoing` times an outgoing address, and `ipvs` and `peers`
    /// count instructions in a virtual machine. `docs` copies the results to the manual.
    Bench {
        /// The benchmark
        name: String,
        /// Arguments of the benchmark
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Run a bash script as root in a virtual machine that has IPVS, meshd, meshctl and ipvsadm
    ///
    /// The machine has no network and no disk. This command shows the script's output and exits
    /// with its status. The script is killed after an hour.
    Vm {
        /// The Debian kernel to boot: 6.1, 6.12, or arm64 (Linux 6.1 on that architecture)
        kernel: String,
        /// The script
        script: PathBuf,
    },
    /// Run the upgrade tests, hours of random faults, and the simulations with many more seeds
    ///
    /// The gossip and store simulations run all seeds, with one process per core. The raft
    /// simulation runs in real time, so it gets only a tenth of the seeds. A failing seed is
    /// printed with the command that reruns it. Releases to upgrade from are built from git
    /// history, unless they are in ../shared/released.
    Nightly {
        /// How many seeds
        #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
        seeds: u64,
        /// The first seed
        #[arg(long, default_value_t = 1)]
        first: u64,
        /// For how long the random faults run, from the first seed
        #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u64).range(1..=240))]
        minutes: u64,
        /// Run only one suite: gossip, store, election, scale, raft, upgrade or faults
        name: Option<String>,
    },
    /// Fuzz every parser and the BPF programs with malformed input
    ///
    /// A failing input is kept in target/fuzz/found. Once the bug is fixed, append the input as a
    /// line of Base64 to tests/fuzz/corpus/TARGET.base64, which every test run replays.
    Fuzz {
        /// Run only this fuzz target
        target: Option<String>,
        /// How long each target runs
        #[arg(long, default_value_t = 3600, value_parser = clap::value_parser!(u64).range(1..))]
        seconds: u64,
        /// How many targets run in parallel
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..))]
        jobs: u16,
        /// Add the inputs that reach new code to tests/fuzz/corpus
        #[arg(long)]
        save: bool,
    },
    /// Rebuild the BPF object with the pinned tools
    Ebpf {
        /// Fail if the committed object differs from a fresh build, and change nothing
        #[arg(long)]
        check: bool,
    },
    /// Make a Debian package and a tarball in target/dist
    Package {
        /// Test the package and the tarball: install each into an empty Debian system, run a lab,
        /// and uninstall it
        #[arg(long)]
        test: bool,
        /// The architecture to build for. A cross-compiler is installed if needed
        #[arg(long, value_enum, default_value_t = Architecture::HOST)]
        arch: Architecture,
    },
    /// Build the labs' container images from Debian's packages
    Images,
    /// Install the system packages that demo, tests and benchmarks use
    Setup {
        /// Also fetch the images, the kernel, the browser and the linters of the standard test run
        #[arg(long)]
        all: bool,
    },
    /// Install packages for another xtask, which holds the lock
    #[command(hide = true)]
    Install { packages: Vec<String> },
    /// Clean up after the test run with this process id, once standard input ends
    #[command(hide = true)]
    Janitor { run: u32 },
}

/// The arguments of `cargo xtask test` that choose which tests to run, instead of the default set.
#[derive(Debug, Args)]
#[group(multiple = false)]
struct Selection {
    /// Run only the tests whose name contains this text, and no lints
    filter: Option<String>,
    /// Also run the slow parts: more labs, systemd, fuzzing, all kernels, arm64, IPVS clusters,
    /// packages, cargo deny, the libraries' interfaces, the demo and empty systems
    #[arg(long)]
    all: bool,
    /// Run only these parts
    #[arg(long, value_name = "PART", value_delimiter = ',')]
    only: Vec<scope::Part>,
    /// Run only these groups of tests/groups.txt, and those below them
    #[arg(long, value_name = "GROUP", value_delimiter = ',')]
    group: Vec<String>,
    /// Run the groups that passed longest ago for about this long, such as 30m, and record them
    #[arg(long, value_name = "TIME", value_parser = oldest::parse_time)]
    oldest: Option<Duration>,
    /// Run only the tests that the changes since a commit can affect
    #[arg(long, value_name = "COMMIT", num_args = 0..=1, default_missing_value = "HEAD")]
    changed: Option<String>,
}

impl Selection {
    fn scope(self, table: &Table, against: Option<Release>, no_vm: bool) -> Result<Scope> {
        Ok(match self {
            Self { filter: Some(filter), .. } => match against {
                Some(release) => Scope::against(release, filter),
                None => Scope::named(filter),
            },
            _ if against.is_some() => anyhow::bail!("--against needs the name of lab cases"),
            Self { oldest: Some(time), .. } => oldest::scope(table, time, no_vm)?,
            Self { changed: Some(commit), .. } => test::changed::scope(table, &commit)?,
            Self { all: true, .. } => Scope::all(),
            Self { only, .. } if !only.is_empty() => Scope::of(&only),
            Self { group, .. } if !group.is_empty() => {
                let names = group.iter().map(|name| name.trim_end_matches('/').to_owned());
                Scope::below(table, names.collect())?
            }
            Self { .. } => Scope::standard(table, ebpf::object_hash()?),
        })
    }
}

/// The subcommands of `cargo xtask test`, each of which runs one kind of test.
#[derive(Debug, Subcommand)]
enum Part {
    /// Only the tests that boot other kernels in virtual machines
    Vm {
        /// Run the IPVS lab cases and data plane tests whose name contains this text, even if they
        /// do not run in virtual machines by default
        filter: Option<String>,
    },
}

impl Command {
    fn needs_root(&self) -> bool {
        match self {
            Self::Demo { .. } | Self::Vm { .. } | Self::Images | Self::Setup { .. } => true,
            Self::Test { list, .. } => !list,
            Self::Bench { name, .. } => name != "docs",
            Self::Package { test, .. } => *test,
            Self::Nightly { name, .. } => {
                matches!(name.as_deref(), None | Some("upgrade" | "faults"))
            }
            Self::Fuzz { target, .. } => matches!(target.as_deref(), None | Some(fuzz::PROGRAMS)),
            Self::Ebpf { .. } | Self::Install { .. } | Self::Janitor { .. } => false,
        }
    }
}

fn main() -> Result<()> {
    let cli = Cli::parse();
    let needs_root = cli.command.needs_root();
    if needs_root {
        sudo::become_root()?;
    }
    if matches!(cli.command, Command::Demo { .. } | Command::Test { .. } | Command::Nightly { .. })
    {
        janitor::mark_this_run()?;
    }

    let called_in = std::env::current_dir()?;
    // The command may be called from anywhere in the tree, but all our paths are relative to the
    // root.
    std::env::set_current_dir(xtask::root())?;
    if !needs_root {
        return run(cli.command, &called_in);
    }

    let janitor = Janitor::start()?;
    let result = run(cli.command, &called_in);
    janitor.dismiss();
    result
}

fn run(command: Command, called_in: &Path) -> Result<()> {
    match command {
        Command::Demo { keep } => demo::command(keep),
        Command::Test { part: Some(Part::Vm { filter }), .. } => test::in_vms(filter.as_deref()),
        Command::Test { selection, no_vm, against, record, list, .. } => {
            let table = Table::read(xtask::root())?;
            let mut scope = selection.scope(&table, against, no_vm)?;
            if no_vm {
                scope = scope.without_vms();
            }
            if record {
                scope = scope.recording();
            }

            if list {
                test::list(&scope, &table);
                return Ok(());
            }
            test::run(&scope)
        }
        Command::Janitor { run } => janitor::serve(run),
        Command::Vm { kernel, script } => {
            std::process::exit(vm::lab::script(&kernel, &called_in.join(script))?)
        }
        Command::Bench { name, arguments } if name == "ipvs" => vm::bench::run(&arguments),
        Command::Bench { name, arguments } if name == "peers" => vm::peers::run(&arguments),
        Command::Bench { name, arguments } => bench::run(&name, &arguments),
        Command::Nightly { seeds, first, minutes, name } => {
            let name = name.as_deref();
            let labs = [("upgrade", Scope::upgrades()), ("faults", Scope::faults(first, minutes))];
            if labs.iter().all(|(suite, _)| name != Some(suite)) {
                nightly::run(&(first..first.saturating_add(seeds)), name)?;
            }
            let mut labs = labs.iter().filter(|(suite, _)| name.is_none_or(|name| name == *suite));
            labs.try_for_each(|(_, scope)| test::run(scope))
        }
        Command::Fuzz { target, seconds, jobs, save } => {
            let each = Duration::from_secs(seconds);
            let plan = fuzz::Plan { each, jobs: jobs.into(), slow: fuzz::SLOW, save };
            fuzz::build()?.run(target.as_deref(), plan)
        }
        Command::Ebpf { check } => ebpf::run(check),
        Command::Package { test, arch } => package::run(arch, test).map(drop),
        Command::Images => images::make(),
        Command::Setup { all: false } => setup::install_all(),
        Command::Setup { all: true } => test::set_up(),
        Command::Install { packages } => apt::serve_installation(&packages),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::{Cli, Command, Part};

    #[test]
    fn vm_is_a_part_of_the_tests_and_no_name() {
        let test = |args: &str| Cli::try_parse_from(args.split(' ')).map(|cli| cli.command);
        let Ok(Command::Test { part: Some(Part::Vm { filter }), .. }) = test("xtask test vm xfrm")
        else {
            panic!("no part");
        };
        assert_eq!(filter.as_deref(), Some("xfrm"));
        let named = test("xtask test encryption --no-vm");
        let Ok(Command::Test { selection, no_vm: true, part: None, .. }) = named else {
            panic!("no name");
        };
        assert_eq!(selection.filter.as_deref(), Some("encryption"));
        assert!(test("xtask test encryption --all").is_err(), "one selection would be dropped");
        for (release, is_known) in [("0.5", true), ("0877ab3a", true), ("0.9", false)] {
            assert_eq!(test(&format!("xtask test dns --against {release}")).is_ok(), is_known);
        }
        assert!(test("xtask test --against 0.5").is_err(), "only lab cases can run a release");
    }
}

//! The demo: starts five nodes on this machine, checks a list of claims about them, and prints one
//! line of evidence for each.

mod encryption;
mod leftovers;
mod proofs;
mod stack;
mod throughput;
mod trust;

use std::{
    cell::RefCell,
    fs,
    io::{IsTerminal, Write, stdout},
    panic::resume_unwind,
    path::PathBuf,
    process::{self, Command},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use xtask::timeline::{Kind, Timeline};

use crate::{
    apt, images, machine, setup,
    shell::{build_release, output, target_directory, visible},
    test::janitor,
};
use leftovers::Leftovers;

pub(crate) const LAB: &str = "demo";
/// The program that the demo needs beside the product.
pub(crate) const TRUST: &str = "mesh-trust";
const NO_IMAGES: &str = "images are made with apt, which this machine lacks";
const NODES: [(&str, &str); 5] = [
    ("m1", "192.0.2.11"),
    ("m2", "192.0.2.12"),
    ("m3", "192.0.2.13"),
    ("w1", "192.0.2.21"),
    ("w2", "192.0.2.22"),
];
const CLIENT: &str = "198.51.100.7";
const REPLICAS: usize = 5;
/// A wait that takes this long counts as a hang. The demo prints times, and judges none.
const TIMEOUT: Duration = Duration::from_secs(120);

/// `cargo xtask demo`.
pub(crate) fn command(keep: bool) -> Result<()> {
    let path = janitor::timeline_path(process::id());
    fs::create_dir_all("target")?;

    let result = run(keep, &Timeline::create(&path)?);
    let _ = fs::remove_file(path);
    result
}

/// Runs the demo, and fails if any of its claims fails. The timeline tells the janitor of its lab.
pub(crate) fn run(keep: bool, timeline: &Timeline) -> Result<()> {
    machine::DEMO.check()?;
    machine::check_labs()?;

    setup::install(setup::DEMO)?;
    build()?;

    let dir = fs::canonicalize(target_directory().join("release"))?;
    let demo = Demo {
        meshctl: dir.join("meshctl"),
        trust: dir.join(TRUST),
        claim: RefCell::default(),
        failed: 0,
    };

    let _lab = timeline.begin(Kind::Lab, LAB);
    demo.play(keep)
}

/// Builds the programs, and beside them the images, which mostly wait for downloads and the disk.
fn build() -> Result<()> {
    if !apt::exists() {
        println!("set-up: {NO_IMAGES}, so the demo shows only what needs none");
        return build_release(TRUST);
    }

    // The user can mend the cause of a failure while the build goes on.
    let images = thread::spawn(|| {
        images::make().inspect_err(|error| eprintln!("the demo will not run: {error:#}"))
    });
    let programs = build_release(TRUST);

    images.join().unwrap_or_else(|panic| resume_unwind(panic))?;
    programs
}

struct Demo {
    meshctl: PathBuf,
    /// The path of `mesh-trust`, which injects failures and measures their effect on clients.
    trust: PathBuf,
    /// The claim that is being checked.
    claim: RefCell<String>,
    failed: u32,
}

impl Demo {
    fn play(mut self, keep: bool) -> Result<()> {
        self.ctl(&["lab", "down", "--name", LAB])?;
        let before = Leftovers::now()?;
        let begin = Instant::now();
        println!();
        let mut up = vec!["lab", "up", "--name", LAB];
        if apt::exists() {
            up.push("--registry");
        }
        let up = visible(Command::new(&self.meshctl).args(up));
        if let Err(e) = up {
            println!(
                "\nlogs: /var/lib/mesh-lab/{LAB}/*.log; `meshctl lab down --name {LAB}` clears"
            );
            return Err(e);
        }
        let took = begin.elapsed();
        println!();
        self.line("nodes Ready", |demo| demo.nodes_ready(took));
        self.line("network `app`, service `web`", Self::create);
        self.line_with_image("nginx, from a registry", Self::containers);
        self.line("a name inside a task is a VIP", Self::name_resolves);
        self.line("requests to the VIP are spread", Self::spread);
        self.line("every node answers the client", Self::mesh);
        self.line("a task reaches the world outside", Self::outside);
        self.line("traffic between nodes is encrypted", Self::encryption);
        self.line("overlay beside bridge+VXLAN, TCP", Self::throughput);
        for (event, claim) in trust::EVENTS {
            self.line(claim, |demo| demo.survives(event));
        }
        self.line_with_image("a stack: database, secret, volume", Self::stack);
        if keep {
            self.print_what_to_try();
        } else {
            self.line("the lab is gone without a trace", |demo| demo.gone(&before));
        }
        ensure!(
            self.failed == 0,
            "{} lines failed; `--keep` leaves the lab running for inspection",
            self.failed
        );
        Ok(())
    }

    /// Checks one of the demo's claims by running `prove`, and prints one line for it. The line
    /// shows the progress first, and then the result.
    fn line(&mut self, claim: &str, prove: impl FnOnce(&Self) -> Result<String>) {
        self.claim.replace(claim.to_owned());
        self.progress("");
        let back = if stdout().is_terminal() { "\r\x1b[K" } else { "" };
        match prove(self) {
            Ok(figure) => println!("{back}✓ {claim:<36} {figure}"),
            Err(e) => {
                self.failed += 1;
                println!("{back}✗ {claim:<36} {e:#}");
            }
        }
    }

    fn line_with_image(&mut self, claim: &str, prove: impl FnOnce(&Self) -> Result<String>) {
        if apt::exists() {
            self.line(claim, prove);
        } else {
            println!("- {claim:<36} not shown: {NO_IMAGES}");
        }
    }

    /// On a terminal, rewrites the current line to show the claim being checked and the step
    /// `doing`.
    fn progress(&self, doing: &str) {
        if stdout().is_terminal() {
            let separator = if doing.is_empty() { "" } else { ": " };
            print!("\r\x1b[K… {}{separator}{doing}", self.claim.borrow());
            let _ = stdout().flush();
        }
    }

    fn ctl(&self, args: &[&str]) -> Result<String> {
        output(&self.meshctl, args)
    }

    /// Runs a command inside a machine of the lab.
    fn on(&self, machine: &str, command: &[&str]) -> Result<String> {
        let head = ["lab", "exec", "--name", LAB, machine, "--"];
        self.ctl(&[&head, command].concat())
    }

    /// Runs a command inside a task, through `meshctl task exec` on m1.
    fn in_task(&self, task: &str, command: &[&str]) -> Result<String> {
        self.on("m1", &[&["meshctl", "task", "exec", task, "--"], command].concat())
    }

    fn gone(&self, before: &Leftovers) -> Result<String> {
        let begin = Instant::now();
        self.ctl(&["lab", "down", "--name", LAB])?;
        let left = Leftovers::now()?.beyond(before);
        ensure!(left.is_empty(), "left over: {}", left.join(", "));
        Ok(format!(
            "in {:.1} s: namespaces, links, mounts, cgroups, pins, processes, files",
            begin.elapsed().as_secs_f64()
        ))
    }

    fn print_what_to_try(&self) {
        let ctl = self.meshctl.display();
        println!(
            "\nThe lab is up. Try, as root (`sudo -s`):\n  \
             alias meshctl={ctl}\n  \
             meshctl lab ps --name {LAB}\n  \
             eval $(meshctl lab env m1 --name {LAB})     # meshctl and docker speak to m1\n  \
             meshctl service ls; meshctl service ps web\n  \
             meshctl service scale web=8\n  \
             meshctl service create --name site -p 81:80 nginx\n  \
             meshctl task exec web.1 -- dig tasks.web\n  \
             meshctl lab exec --name {LAB} client -- curl -s http://192.0.2.22:8080/\n  \
             meshctl lab node w1 crash --name {LAB}; meshctl node ls\n  \
             meshctl dashboard     # prints the address of a live map for your browser\n  \
             meshctl node stats\n  \
             meshctl lab down --name {LAB}"
        );
    }
}

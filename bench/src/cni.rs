//! `mesh-bench cni`: compares how long a container runtime waits for `mesh-cni` and for Debian's
//! `bridge` plugin.
//!
//! In each round, every plugin configuration attaches and detaches one new namespace. A call is
//! timed from the start of the plugin's process to its exit.

use std::{
    io::Write as _,
    path::PathBuf,
    process::{Command, Stdio},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use mesh_lab::{Lab, LabName};
use nix::{
    ifaddrs::getifaddrs,
    sched::{CloneFlags, unshare},
    unistd::gettid,
};
use serde_json::{Value, json};

use crate::{
    shell::sh,
    table::{self, Figure, Row, Verdict},
};

const LAB: &str = "benchn";
/// The directory in which Debian installs CNI plugins.
const PLUGINS: &str = "/usr/lib/cni";
const BRIDGE: &str = "bridge";
/// The target: ADD plus DEL may take `mesh-cni` at most this fraction of the time that the
/// [`BRIDGE`] plugin needs.
const TARGET: f64 = 0.5;
/// The pause before each plugin call, so that the kernel and the daemons can finish the work of the
/// previous call.
const PAUSE: Duration = Duration::from_millis(150);

/// Options of the benchmark.
#[derive(Debug, Args)]
pub(crate) struct Cni {
    /// The number of rounds. Every other round runs the plugin configurations in reverse order.
    #[arg(long, default_value_t = 21, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// The directory for the result files (Markdown and JSON).
    #[arg(long, default_value = "bench/results")]
    out: PathBuf,
}

/// One configuration to measure: a CNI plugin, its settings, and the lab machine that runs it.
struct Path {
    name: String,
    machine: &'static str,
    program: PathBuf,
    config: Value,
}

fn sibling_program(program: &str) -> Result<PathBuf> {
    Ok(std::env::current_exe()?.with_file_name(program))
}

/// Removes the lab, if there is one.
pub(crate) fn clean() {
    if let Ok(meshctl) = sibling_program("meshctl") {
        let _ = sh(&format!("{} lab down --name {LAB}", meshctl.display()));
    }
}

pub(crate) fn run(options: &Cni) -> Result<()> {
    let (lab, paths) = set_up()?;
    let mut times = vec![Vec::new(); paths.len()];
    // Round 0 is a warm-up: it creates the bridge and loads the plugins' executables from disk.
    for round in 0..=options.rounds {
        eprintln!("ADD and DEL · round {round}");
        let mut order: Vec<_> = paths.iter().zip(&mut times).collect();
        if round % 2 == 1 {
            order.reverse();
        }
        for (path, times) in order {
            let took = lab.inside(path.machine, || add_and_del(path));
            let took = took.with_context(|| path.name.clone())?;
            times.extend((round > 0).then_some(took));
        }
    }
    let row = |measure: &str, of: fn(&[f64; 2]) -> f64| {
        let figure = |(path, times): (&Path, &Vec<[f64; 2]>)| {
            Figure::new(&path.name, times.iter().map(of).collect(), 0, 0)
        };
        let figures = paths.iter().zip(&times).map(figure).collect();
        Row { measure: measure.into(), unit: "ms".into(), figures, verdicts: Vec::new() }
    };
    let mut both = row("ADD + DEL", |[add, del]| add + del);
    // The target applies only to unencrypted networks.
    let ours = paths.iter().filter(|path| path.name.contains("clear"));
    both.verdicts =
        ours.filter_map(|path| Verdict::of(&both.figures, &path.name, BRIDGE, -TARGET)).collect();
    let heading = format!(
        "# CNI plugins, side by side\n\nMedians (least–greatest) of {} interleaved rounds in one \
         run, order reversed every other round. One manager and one worker. `bridge` has \
         `host-local`, is the gateway, and does not masquerade.\n",
        options.rounds
    );
    let rows = [both, row("ADD", |[add, _]| *add), row("DEL", |[_, del]| *del)];
    let report = table::Report {
        stem: "cni",
        heading: &heading,
        details: &[],
        failures: "stalled / errors",
    };
    report.write(Some(&options.out), rows.into())
}

fn set_up() -> Result<(Lab, Vec<Path>)> {
    let program = std::path::Path::new(PLUGINS).join(BRIDGE);
    ensure!(program.exists(), "{} is missing: run `cargo xtask setup`", program.display());
    let meshctl = sibling_program("meshctl")?;
    let meshctl = meshctl.display();
    sh(&format!("{meshctl} lab up --name {LAB} --managers 1 --workers 1"))?;
    let lab = Lab::open(&LAB.parse::<LabName>()?)?;
    let config = json!({"cniVersion": "1.0.0", "name": BRIDGE, "type": BRIDGE, "isGateway": true,
        "ipam": {"type": "host-local", "subnet": "10.88.0.0/16", "routes": [{"dst": "0.0.0.0/0"}],
            "dataDir": lab.places().state_dir("m1").join("host-local")}});
    // Run the `bridge` plugin on the lab's client machine. On a node, `meshd` would react to the
    // interfaces that the plugin creates.
    let mut paths = vec![Path { name: BRIDGE.into(), machine: "client", program, config }];
    for (network, encrypted) in [("clear", false), ("encrypted", true)] {
        sh(&format!(
            "{meshctl} --host unix://{} network create --attachable --opt encrypted={encrypted} \
             {network}",
            lab.places().socket("m1").display()
        ))?;
        for (machine, role) in [("m1", "manager"), ("w1", "worker")] {
            let config = json!({"cniVersion": "1.0.0", "name": network, "type": "mesh-cni",
                "socket": lab.places().socket(machine)});
            let name = format!("mesh, {network}, {role}");
            paths.push(Path { name, machine, program: sibling_program("mesh-cni")?, config });
        }
    }
    Ok((lab, paths))
}

/// Times the CNI calls ADD and DEL for a new namespace, in milliseconds. Fails unless the namespace
/// has an interface as soon as ADD returns, and none as soon as DEL returns.
fn add_and_del(path: &Path) -> Result<[f64; 2]> {
    thread::scope(|scope| {
        let (sender, namespace) = mpsc::channel();
        let (_holds, held) = mpsc::channel::<()>();
        scope.spawn(move || {
            let _ = sender.send(unshare(CloneFlags::CLONE_NEWNET).map(|()| gettid()));
            let _ = held.recv();
        });
        let id = namespace.recv()?.context("making a namespace")?.to_string();
        let netns = PathBuf::from(format!("/proc/{}/task/{id}/ns/net", std::process::id()));
        let call = |verb: &str| {
            thread::sleep(PAUSE);
            let mut command = Command::new(&path.program);
            command.env("CNI_COMMAND", verb).env("CNI_PATH", PLUGINS).env("CNI_IFNAME", "eth0");
            command.env("CNI_CONTAINERID", &id).env("CNI_NETNS", &netns);
            let (config, began) = (path.config.to_string(), Instant::now());
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
            child.stdin.take().context("no input")?.write_all(config.as_bytes())?;
            let output = child.wait_with_output()?;
            let took = began.elapsed().as_secs_f64() * 1e3;
            ensure!(output.status.success(), "{verb}: {}", String::from_utf8_lossy(&output.stdout));
            let has_link =
                || Ok(getifaddrs()?.any(|it| ["eth0", "gw0"].contains(&&*it.interface_name)));
            ensure!(
                Lab::inside_netns(&netns, has_link)? == (verb == "ADD"),
                "{verb} had no effect"
            );
            Ok(took)
        };
        Ok([call("ADD")?, call("DEL")?])
    })
}

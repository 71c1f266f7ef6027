//! The faults, and how each is injected and healed.

use std::{fs, path::PathBuf};

use anyhow::{Context as _, Result};
use mesh_history::SeededRng;
use mesh_lab::{DaemonSignal, Impairment};

use super::{
    disks::{SMALL, sh},
    health::STEADY,
};
use crate::{
    cases::{clocks, encryption::packet_process, out_of_memory, restart::resolver_of, roles},
    cluster::{Cluster, SOON, eventually},
    released::{self, Release},
};

pub(super) const NODES: &[&str] = &[STEADY, "m2", "m3", "w1", "w2"];
const RESTARTABLE: &[&str] = &["m2", "m3", "w1", "w2"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    KillDaemon,
    FreezeDaemon,
    Crash,
    /// The resolver and the packet process get this signal.
    SignalHelpers(&'static str),
    UnwritableRecords,
    FullDisk,
    /// Many small processes use up the node's memory for a few seconds.
    OutOfMemory,
    /// The daemon's clock is off by this much.
    Clock(&'static str),
    RevertLog,
    /// The node runs the last release, and the heal upgrades it.
    OldRelease,
    LinkDown,
    Loss,
    /// The node is cut off, and with it the next one if `with_next`.
    Partition {
        with_next: bool,
        one_way: bool,
    },
    /// This `meshctl` command runs on the node.
    Rotate(&'static str),
}

const ROTATE_ROOT: Kind = Kind::Rotate("swarm ca --rotate --detach");

/// Each kind of fault, with the nodes that it may hit.
const ALL: &[(Kind, &[&str])] = &[
    (Kind::KillDaemon, RESTARTABLE),
    (Kind::FreezeDaemon, NODES),
    (Kind::Crash, RESTARTABLE),
    (Kind::SignalHelpers("-KILL"), NODES),
    (Kind::SignalHelpers("-STOP"), NODES),
    (Kind::UnwritableRecords, RESTARTABLE),
    (Kind::FullDisk, SMALL),
    (Kind::OutOfMemory, &["w1", "w2"]),
    (Kind::Clock("+80d"), RESTARTABLE),
    (Kind::Clock("-50y"), RESTARTABLE),
    (Kind::RevertLog, &["m2", "m3"]),
    (Kind::OldRelease, &["w1", "w2"]),
    (Kind::LinkDown, NODES),
    (Kind::Loss, NODES),
    (Kind::Partition { with_next: false, one_way: true }, NODES),
    (Kind::Partition { with_next: false, one_way: false }, NODES),
    (Kind::Partition { with_next: true, one_way: false }, NODES),
    (Kind::Rotate("network rotate-keys --detach app"), &[STEADY]),
    (Kind::Rotate("swarm rotate-gossip-key --detach"), &[STEADY]),
    (ROTATE_ROOT, &[STEADY]),
];

/// A fault, and the node that has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fault(Kind, &'static str);

impl Fault {
    /// Chooses one fault, or two. A rotation comes first, because it needs a quorum to begin.
    pub(super) fn choose(rng: &mut SeededRng) -> Vec<Self> {
        let count = 1 + usize::from(rng.chance(60));
        let mut faults: Vec<Self> = Vec::new();
        while faults.len() < count {
            let fault = rng.pick(ALL).and_then(|(kind, nodes)| Some(Self(kind, rng.pick(nodes)?)));
            let fits = |new: &Self| faults.iter().all(|it| it.allows(*new) && new.allows(*it));
            faults.extend(fault.filter(fits));
        }
        faults.sort_by_key(|it| !matches!(it.0, Kind::Rotate(_)));
        faults
    }

    /// Whether the cluster must survive `other` at the same time, and the lab can have both.
    fn allows(self, other: Self) -> bool {
        match (self.0, other.0) {
            (Kind::Partition { .. }, Kind::Partition { .. }) => false,
            // A certificate that is issued under a wrong clock needs a repair by hand.
            (Kind::Clock(_), kind) if kind == ROTATE_ROOT => false,
            // Raft loses writes if one manager forgets them while another is away.
            (Kind::RevertLog, Kind::Partition { .. }) => false,
            (Kind::RevertLog, _) => other.1.starts_with('w'),
            _ => self.1 != other.1,
        }
    }

    /// Whether a node may be taken for lost while its tasks still run.
    pub(super) fn isolates(&self) -> bool {
        matches!(self.0, Kind::LinkDown | Kind::Loss | Kind::Partition { .. })
    }

    /// Whether the managers may give up `node`, and start its tasks elsewhere.
    pub(super) fn may_lose(self, node: &str) -> bool {
        match self.0 {
            Kind::Crash | Kind::LinkDown | Kind::Loss => self.1 == node,
            Kind::Partition { with_next, .. } => {
                let has_quorum =
                    |side: &[String]| side.iter().filter(|name| name.starts_with('m')).count() > 1;
                let sides = self.sides(with_next);
                sides.iter().any(|side| !has_quorum(side) && side.iter().any(|name| name == node))
            }
            _ => false,
        }
    }

    /// Whether `node` runs the last release.
    pub(super) fn downgrades(self, node: &str) -> bool {
        self.0 == Kind::OldRelease && self.1 == node
    }

    /// The nodes that a partition cuts off, and the rest.
    fn sides(self, with_next: bool) -> [Vec<String>; 2] {
        let from_node = NODES.iter().cycle().skip_while(|node| **node != self.1);
        let mut cut = Vec::from_iter(from_node.take(NODES.len()).map(|node| (*node).to_owned()));

        let rest = cut.split_off(1 + usize::from(with_next));
        [cut, rest]
    }

    pub(super) fn inject(self, c: &Cluster) -> Result<()> {
        let (Self(kind, node), lab) = (self, &c.lab);
        match kind {
            Kind::KillDaemon => lab.end_daemon(node, DaemonSignal::Kill),
            Kind::FreezeDaemon => signal(c, "-STOP", &daemon(c, node)?.to_string()),
            Kind::Crash => lab.crash(node),
            Kind::SignalHelpers(name) => {
                let helpers = [resolver_of(c, node)?, packet_process(c, node)?];
                helpers.iter().try_for_each(|pid| signal(c, name, pid))
            }
            Kind::UnwritableRecords => {
                roles::while_killed(c, node, || Ok(fs::create_dir(self.obstacle(c))?))
            }
            Kind::Clock(offset) => lab.replace_daemon(node, &clocks::wrapper(c, offset)?, &[]),
            Kind::FullDisk => sh(r#"! cat /dev/zero >"$0/filler""#, &lab.places().state_dir(node)),
            Kind::OutOfMemory => out_of_memory::exhaust(c, node),
            Kind::RevertLog => roles::copy_log(c, node),
            Kind::OldRelease => {
                lab.replace_daemon(node, &released::program(Release::LAST, "meshd")?, &[])
            }
            Kind::LinkDown => lab.set_link(node, false),
            Kind::Loss => {
                let loss = "30%".parse().map_err(anyhow::Error::msg)?;
                lab.impair(node, Impairment { loss: Some(loss), ..Impairment::default() })
            }
            Kind::Partition { with_next, one_way } => {
                lab.partition(&self.sides(with_next), one_way)
            }
            Kind::Rotate(line) => eventually(line, SOON, || c.meshctl(node, line)?.ok()).map(drop),
        }
    }

    pub(super) fn heal(self, c: &Cluster) -> Result<()> {
        let (Self(kind, node), lab) = (self, &c.lab);
        match kind {
            Kind::KillDaemon | Kind::Crash => lab.start(node),
            Kind::FreezeDaemon => signal(c, "-CONT", &daemon(c, node)?.to_string()),
            Kind::UnwritableRecords => Ok(fs::remove_dir(self.obstacle(c))?),
            Kind::Clock(_) | Kind::OldRelease => {
                lab.replace_daemon(node, &lab.meshctl().with_file_name("meshd"), &[])
            }
            Kind::FullDisk => Ok(fs::remove_file(lab.places().state_dir(node).join("filler"))?),
            Kind::RevertLog => roles::revert_log(c, node),
            Kind::LinkDown => lab.set_link(node, true),
            Kind::Loss => lab.clear(node),
            Kind::Partition { .. } => lab.heal(),
            Kind::SignalHelpers(_) | Kind::OutOfMemory | Kind::Rotate(_) => Ok(()),
        }
    }

    /// A new daemon cannot replace its records while a directory has this name.
    fn obstacle(self, c: &Cluster) -> PathBuf {
        c.lab.places().state_dir(self.1).join("records.msgpack.new")
    }
}

/// The process id of a node's daemon.
pub(super) fn daemon(c: &Cluster, node: &str) -> Result<i32> {
    let row = c.lab.ps().into_iter().find(|row| row.name == node);
    row.and_then(|row| row.pid).with_context(|| format!("the daemon of {node} does not run"))
}

fn signal(c: &Cluster, name: &str, pid: &str) -> Result<()> {
    c.on("router", &["kill", name, pid])?.ok().map(drop)
}

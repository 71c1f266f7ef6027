//! What an operator does to the [database](super::database) between two rounds of faults.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mesh_history::SeededRng;

use super::{
    database::{SERVICE, STACK, VOLUME, answers_again, deploy, wait_for_task},
    fault::NODES,
    health::STEADY,
};
use crate::{
    cases::{
        data::operator::{KilledMove, PRUNE_ALL, STEP_TIMEOUT, admin, scale_to_zero},
        shutdown::shut_down,
    },
    cluster::{Cluster, Task, eventually},
};

#[derive(Debug, Clone, Copy)]
pub(super) enum Operation {
    /// An update in this order.
    Update(&'static str),
    /// `stack rm`, and a new deployment.
    Redeploy,
    /// All nodes are pruned while the service is scaled to 0, so that no task protects a copy.
    PruneAtZero,
    /// A drain that leaves the task running, and a reboot of the drained node.
    DrainAndReboot,
    DrainWithVolumes,
    Move,
    MoveAndKill(Victim),
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Victim {
    Meshctl,
    Source,
    Target,
    Manager,
}

/// Prunes come twice, so that they often meet the old copy of a move.
const ALL: &[Operation] = &[
    Operation::Update("stop-first"),
    Operation::Update("start-first"),
    Operation::Redeploy,
    Operation::PruneAtZero,
    Operation::PruneAtZero,
    Operation::DrainAndReboot,
    Operation::DrainWithVolumes,
    Operation::Move,
    Operation::MoveAndKill(Victim::Meshctl),
    Operation::MoveAndKill(Victim::Source),
    Operation::MoveAndKill(Victim::Target),
    Operation::MoveAndKill(Victim::Manager),
];

/// Deals the operations in random order, and all of them before it begins again.
#[derive(Default)]
pub(super) struct Deck(Vec<Operation>);

impl Deck {
    pub(super) fn draw(&mut self, rng: &mut SeededRng) -> Operation {
        if self.0.is_empty() {
            self.0.extend_from_slice(ALL);
        }

        let index = rng.below(self.0.len() as u64) as usize;
        self.0.swap_remove(index)
    }
}

impl Operation {
    /// Runs the operation, and returns the node that has the data afterwards.
    pub(super) fn run(self, c: &Cluster, task: &Task, rng: &mut SeededRng) -> Result<String> {
        let mut home = task.node.clone();
        match self {
            Self::Update(order) => {
                admin(
                    c,
                    &format!("service update --detach --force --update-order {order} {SERVICE}"),
                )?;
            }
            Self::Redeploy => {
                admin(c, &format!("stack rm {STACK}"))?;
                eventually("the new deployment", STEP_TIMEOUT, || deploy(c))?;
            }
            Self::PruneAtZero => prune_at_zero(c)?,
            Self::DrainAndReboot => return drain_and_reboot(c, &home).map(|()| home),
            Self::DrainWithVolumes => home = drain_with_volumes(c, task)?,
            Self::Move => {
                node_except(&[task.node.as_str()], rng)?.clone_into(&mut home);
                admin(c, &format!("volume move --overwrite --from {} {VOLUME} {home}", task.node))?;
            }
            Self::MoveAndKill(victim) => home = move_and_kill(c, task, victim, rng)?,
        }

        wait_for_task(c, Some(task))?;
        Ok(home)
    }
}

fn prune_at_zero(c: &Cluster) -> Result<()> {
    scale_to_zero(c, SERVICE)?;

    for node in NODES {
        eventually(&format!("{node} to release the volume"), STEP_TIMEOUT, || {
            let used = c.meshctl(node, "volume ls --quiet --filter dangling=false")?.ok()?;
            ensure!(!used.contains(VOLUME), "a task still has it");
            Ok(())
        })?;
        c.lab.call(node, "POST", PRUNE_ALL, None)?;
    }

    admin(c, &format!("service scale --detach {SERVICE}=1"))
}

fn drain_and_reboot(c: &Cluster, node: &str) -> Result<()> {
    let drain = c.meshctl(STEADY, &format!("node update --availability drain {node}"))?;
    drain.refused(&[SERVICE, "--move-volumes"])?;

    if node != STEADY {
        shut_down(c, node)?;
        c.lab.crash(node)?;
        c.lab.start(node)?;
    }
    answers_again(c)?;

    let activate = format!("node update --availability active {node}");
    eventually("a leader", STEP_TIMEOUT, || admin(c, &activate))
}

/// Drains the task's node until the successor runs, and returns the successor's node.
fn drain_with_volumes(c: &Cluster, task: &Task) -> Result<String> {
    let node = &task.node;
    admin(c, &format!("node update --availability drain --move-volumes --overwrite {node}"))?;

    let successor = wait_for_task(c, Some(task))?;
    ensure!(successor.node != *node, "the database stays on the drained node {node}");

    admin(c, &format!("node update --availability active {node}"))?;
    Ok(successor.node)
}

fn move_and_kill(c: &Cluster, task: &Task, victim: Victim, rng: &mut SeededRng) -> Result<String> {
    let source = task.node.as_str();
    let target = node_except(&[source, STEADY], rng)?;
    let manager = if rng.chance(50) { "m2" } else { "m3" };
    let victim = match victim {
        Victim::Meshctl => None,
        Victim::Source if source != STEADY => Some(source),
        Victim::Source | Victim::Target => Some(target),
        Victim::Manager => Some(manager),
    };

    // The copy's duration depends on the machine's load, so the delays span several magnitudes.
    let delay = Duration::from_millis(15_u64 << rng.below(8));
    let killed = KilledMove { volume: VOLUME, target, manager, victim, delay };
    let has_succeeded = killed.run(c, task)?;

    if has_succeeded || wait_for_task(c, Some(task))?.node == target {
        return Ok(target.to_owned());
    }
    Ok(source.to_owned())
}

fn node_except(excluded: &[&str], rng: &mut SeededRng) -> Result<&'static str> {
    let mut nodes = NODES.to_vec();
    nodes.retain(|node| !excluded.contains(node));

    rng.pick(&nodes).context("no node is left")
}

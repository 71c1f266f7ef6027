//! A PostgreSQL that no constraint pins, and its rule: every acknowledged row is served, or
//! `status` names the node that has it.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};

use super::{
    fault::NODES,
    health::STEADY,
    ledger::{Change, Ledger},
    postgres::{self, Session},
};
use crate::{
    cases::{
        containers::push,
        data::operator::{STEP_TIMEOUT, offers_choice, undecided},
    },
    cluster::{Cluster, Task, eventually, run},
    dialer::Dialer,
};

pub(super) const STACK: &str = "books";
pub(super) const SERVICE: &str = "books_db";
pub(super) const VOLUME: &str = "books_rows";

pub(super) struct Database<'a> {
    c: &'a Cluster,
    path: Dialer,
    ledger: Ledger,
    /// The nodes between whose copies the operator had to choose at the last check.
    pub(super) undecided: BTreeSet<String>,
}

impl<'a> Database<'a> {
    /// Deploys the database. The network `app` must exist.
    pub(super) fn create(c: &'a Cluster) -> Result<Self> {
        push(c, "postgres")?;
        // The memory that a pull takes belongs to the baseline.
        for node in NODES {
            c.docker(node, "pull postgres")?.ok()?;
        }
        deploy(c)?;

        let path = Dialer::outside(c, c.lab.node(STEADY)?.address, 5432);
        let ledger = Ledger::new(wait_for_task(c, None)?.node);
        let mut database = Self { c, path, ledger, undecided: BTreeSet::new() };
        database.survives(|_| Ok(Change::Stayed))?;
        Ok(database)
    }

    /// Writes rows while `disturb` runs, and checks the rule afterwards. `disturb` gets the task.
    pub(super) fn survives(&mut self, disturb: impl FnOnce(&Task) -> Result<Change>) -> Result<()> {
        let task = wait_for_task(self.c, None)?;
        let client = postgres::keep_writing(self.path.clone());
        let change = disturb(&task)?;
        let writes = client.stop()?;

        let (node, served) = eventually("the database to serve", STEP_TIMEOUT, || self.read())?;
        println!(
            "      {change:?}: {} writes, and {node} serves {} rows",
            writes.len(),
            served.len()
        );
        self.ledger.record(&change, writes, &node)?;
        self.ledger.check_served(served)?;

        self.check_copies(&change)
    }

    /// Returns the node that serves, and its rows. One is new, so that no two copies are equal.
    fn read(&self) -> Result<(String, BTreeSet<u64>)> {
        let mut session = Session::open(&self.path)?;
        let task = only_task(self.c)?;

        let node = session.write_row()?.node;
        ensure!(node == task.node, "{node} answers, but the task is on {}", task.node);
        Ok((node, session.rows()?))
    }

    fn check_copies(&mut self, change: &Change) -> Result<()> {
        let elsewhere = self.ledger.elsewhere();
        if !elsewhere.is_empty() {
            eventually("status to name the nodes with the other rows", STEP_TIMEOUT, || {
                offers_choice(self.c, "status", VOLUME, &elsewhere)
            })?;
            println!("      status names {elsewhere:?}");
        }

        let now = eventually("the copies", STEP_TIMEOUT, || undecided(self.c, VOLUME))?;
        let is_expected = match change {
            Change::MayHaveLeft => true,
            Change::Stayed | Change::NotMoved(_) => now.is_subset(&self.undecided),
            Change::Moved(_) => {
                now.len() <= self.undecided.len()
                    && now.difference(&self.undecided).all(|node| *node == self.ledger.home)
            }
            Change::Chosen(_) => now.is_empty(),
        };
        ensure!(
            is_expected,
            "the undecided copies were on {:?}, and are on {now:?}",
            self.undecided
        );

        self.undecided = now;
        Ok(())
    }
}

pub(super) fn deploy(c: &Cluster) -> Result<()> {
    let mut command = c.host_command(c.lab.meshctl().to_owned(), STEADY);
    command.args(["stack", "deploy", "--detach", "-c", "-", STACK]);

    run(command, include_bytes!("database.yml"))?.ok().map(drop)
}

/// Waits until the database has one task, which is not `replaced`.
pub(super) fn wait_for_task(c: &Cluster, replaced: Option<&Task>) -> Result<Task> {
    eventually("the database's task", STEP_TIMEOUT, || {
        let task = only_task(c)?;
        ensure!(replaced.is_none_or(|old| old.id != task.id), "it is still {task:?}");
        Ok(task)
    })
}

fn only_task(c: &Cluster) -> Result<Task> {
    let mut tasks = c.tasks(SERVICE)?;
    tasks.retain(|task| task.state == "running" || task.desired == "running");

    match tasks.as_slice() {
        [task] if task.state == task.desired => Ok(task.clone()),
        _ => bail!("the live tasks are {tasks:?}"),
    }
}

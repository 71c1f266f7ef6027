//! A PostgreSQL with default settings, and its rule: whenever it answers, it has every acknowledged
//! row, and it answers within a minute after its node returns.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Result, bail, ensure};

use super::{
    fault::NODES,
    health::STEADY,
    postgres::{self, Receipt, Session},
};
use crate::{
    cases::{
        containers::push,
        data::operator::{STEP_TIMEOUT, undecided},
    },
    cluster::{Cluster, Task, eventually, run},
    dialer::Dialer,
};

pub(super) const STACK: &str = "books";
pub(super) const SERVICE: &str = "books_db";
pub(super) const VOLUME: &str = "books_rows";

const RETURN_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Database<'a> {
    c: &'a Cluster,
    /// The rows that a server has acknowledged.
    rows: BTreeSet<u64>,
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

        let mut database = Self { c, rows: BTreeSet::new() };
        database.survives(|task| Ok(task.node.clone()))?;
        Ok(database)
    }

    /// Writes rows while `disturb` runs, and checks the rule. `disturb` gets the task, and returns
    /// the node that must serve afterwards.
    pub(super) fn survives(&mut self, disturb: impl FnOnce(&Task) -> Result<String>) -> Result<()> {
        let task = wait_for_task(self.c, None)?;
        let client = postgres::keep_writing(path(self.c)?, self.rows.clone());
        let disturbed = disturb(&task);
        self.rows = client.stop()?;
        let expected = disturbed?;

        let (receipt, served) = eventually("the database to serve", STEP_TIMEOUT, || self.read())?;
        println!("      {} serves {} rows", receipt.node, served.len());
        ensure!(receipt.node == expected, "it runs on {} instead of {expected}", receipt.node);
        self.rows.insert(receipt.row);
        postgres::check_rows(&served, &self.rows)?;

        let copies = eventually("the copies", STEP_TIMEOUT, || undecided(self.c, VOLUME))?;
        ensure!(copies.is_empty(), "the database has copies on {copies:?}");
        Ok(())
    }

    /// Writes a row, so that no two copies are equal, and reads all.
    fn read(&self) -> Result<(Receipt, BTreeSet<u64>)> {
        let mut session = Session::open(&path(self.c)?)?;
        let task = only_task(self.c)?;

        let receipt = session.write_row()?;
        ensure!(receipt.node == task.node, "{} answers, but the task is {task:?}", receipt.node);
        Ok((receipt, session.rows()?))
    }
}

/// Waits for the database's first answer after its node has returned.
pub(super) fn answers_again(c: &Cluster) -> Result<()> {
    eventually("the database to answer", RETURN_TIMEOUT, || Session::open(&path(c)?).map(drop))
}

fn path(c: &Cluster) -> Result<Dialer> {
    Ok(Dialer::outside(c, c.lab.node(STEADY)?.address, 5432))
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

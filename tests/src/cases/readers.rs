//! Many clients read the store at once, also as a random fault.

use std::{path::Path, sync::Arc, thread};

use anyhow::{Context as _, Result, ensure};
use mesh_lab::http;

use super::group;
use crate::cluster::{Cluster, SOON, eventually, list};

group!("readers": clients_that_list_tasks_cause_no_election);

const TASKS: usize = 3000;
const CLIENTS: usize = 30;

/// Clients that list a manager's tasks without a pause, until this is dropped.
pub(super) struct BusyReaders {
    _running: Arc<()>,
}

impl BusyReaders {
    pub(super) fn start(c: &Cluster, manager: &str) -> Self {
        let running = Arc::new(());

        for _ in 0..CLIENTS {
            let socket = c.lab.places().socket(manager);
            let owner = Arc::downgrade(&running);

            // Another fault may take the quorum, so the answers do not count.
            thread::spawn(move || {
                while owner.strong_count() > 0 {
                    let _ = http::send(&socket, "GET", "/tasks", &[], SOON);
                }
            });
        }
        Self { _running: running }
    }
}

fn clients_that_list_tasks_cause_no_election(c: &Cluster) -> Result<()> {
    let leader = eventually("a leader", SOON, || c.leader("m1"))?;
    let socket = c.lab.places().socket(&leader);

    let options = format!("--name many --replicas {TASKS} --constraint node.id==none");
    c.create(&Vec::from_iter(options.split(' ')), &["sleep", "600"])?;
    eventually("all tasks", SOON, || list_tasks(&socket))?;
    let before = term(&socket)?;

    thread::scope(|scope| {
        let clients = [(); CLIENTS].map(|()| scope.spawn(|| list_tasks(&socket)));

        c.meshctl(&leader, "network create --driver overlay meanwhile")?.ok()?;
        let status = c.meshctl(&leader, "status")?;
        ensure!(status.stdout.contains("many"), "{}{}", status.stdout, status.stderr);

        clients
            .into_iter()
            .try_for_each(|client| client.join().ok().context("a client panicked")?)
    })?;

    let after = term(&socket)?;
    ensure!(after == before, "there was an election: {before}, then {after}");
    Ok(())
}

fn list_tasks(socket: &Path) -> Result<()> {
    let count = list(&http::call(socket, "GET", "/tasks", None)?).len();
    ensure!(count == TASKS, "{count} tasks");
    Ok(())
}

fn term(socket: &Path) -> Result<String> {
    let metrics = String::from_utf8(http::send(socket, "GET", "/metrics", &[], SOON)?.body)?;
    let line = metrics.lines().find(|line| line.starts_with("mesh_raft_term "));
    line.map(str::to_owned).context("the metrics have no term")
}

//! Runs a step on all nodes, in the tasks of a temporary service of host programs. A step ends
//! with its connection, so none outlives an import that is killed.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use mesh_api::ExecRequest;
use mesh_types::error_chain;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::{
    findings::is_usable,
    inventory::{TEMPORARY, filtered, id, retry, text},
    plan::Plan,
    step::{self, Action, Report, Step},
};
use crate::{client::Client, task::exec::read_frames};

const START_SECONDS: u32 = 60;

/// The helper's task on each machine that is in both clusters.
pub(super) struct Nodes<'a> {
    plan: &'a Plan<'a>,
    tasks: BTreeMap<String, String>,
}

pub(super) async fn remove_helper(mesh: &Client) -> Result<()> {
    for service in filtered(mesh, "/services", format!("label={TEMPORARY}")).await? {
        mesh.delete(&format!("/services/{}", id(&service))).await?;
    }
    Ok(())
}

impl<'a> Nodes<'a> {
    /// Starts the helper, does `work`, and removes the helper.
    pub(super) async fn with<T>(
        plan: &'a Plan<'a>,
        work: impl AsyncFnOnce(&Self) -> Result<T>,
    ) -> Result<T> {
        let done = async { work(&Self::start(plan).await?).await };
        let (done, removed) = (done.await, remove_helper(&plan.mesh.client).await);
        done.and_then(|result| removed.map(|()| result))
    }

    async fn start(plan: &'a Plan<'a>) -> Result<Self> {
        let Plan { swarm, mesh, .. } = plan;
        let spec = json!({"Name": "mesh-import", "Labels": {TEMPORARY: "true"},
            "Mode": {"Global": {}},
            "TaskTemplate": {"ContainerSpec": {"Image": "host", "Command": ["sleep", "infinity"],
                "Labels": {"mesh.runtime": "process"}}}});
        let service: Value = mesh.client.post("/services/create", Some(&spec)).await?;
        let tasks = retry(START_SECONDS, async || {
            let all = filtered(&mesh.client, "/tasks", format!("service={}", id(&service))).await?;
            let nodes = mesh.nodes.iter().filter(|(name, _)| is_usable(name, swarm, mesh));
            let task_on = |(name, node): (&String, &Value)| {
                let mut own = all.iter().filter(|task| task["NodeID"] == id(node));
                let error =
                    String::from_iter(own.clone().take(1).map(|it| text(&it["Status"]["Err"])));
                let task = own.find(|task| task["Status"]["State"] == "running");
                let task = task.with_context(|| format!("no helper runs on {name}: {error}"))?;
                Ok((name.clone(), id(task).to_owned()))
            };
            nodes.map(task_on).collect()
        });
        Ok(Self { plan, tasks: tasks.await? })
    }

    /// Waits for all nodes, and names each one that failed.
    pub(super) async fn run(
        &self,
        volumes: &[String],
        action: &Action,
    ) -> Result<BTreeMap<String, Report>> {
        let (Plan { options, swarm, mesh, .. }, mut running) = (self.plan, JoinSet::new());
        for (node, task) in self.tasks.clone() {
            let own = options.from_node.iter().rfind(|(name, _)| *name == node);
            let step = Step {
                node: node.clone(),
                docker: own.map_or(&options.from, |(_, url)| url).clone(),
                swarm_node: swarm.nodes.get(&node).map_or("", id).to_owned(),
                volumes: volumes.to_vec(),
                action: action.clone(),
            };
            let client = mesh.client.clone();
            running.spawn(async move { (node, call(&client, &task, &step).await) });
        }
        let (mut reports, mut errors) = (BTreeMap::new(), Vec::new());
        for (node, result) in running.join_all().await {
            match result {
                Ok(report) => drop(reports.insert(node, report)),
                Err(error) => errors.push(format!("{node}: {}", error_chain(&error))),
            }
        }
        ensure!(errors.is_empty(), errors.join(". "));
        Ok(reports)
    }
}

async fn call(mesh: &Client, task: &str, step: &Step) -> Result<Report> {
    let request = ExecRequest {
        cmd: ["meshctl", "import", "step"].map(str::to_owned).into(),
        env: vec![format!("{}={}", step::VARIABLE, json!(step))],
        ..ExecRequest::default()
    };
    let (stream, mut output) =
        (mesh.upgrade(&format!("/mesh/task/{task}/exec"), &request).await?, Vec::new());
    let status = read_frames(task, stream, &mut output).await?;
    ensure!(status == 0, "meshctl ended with {status}: is this version of mesh installed there?");
    serde_json::from_slice::<Result<Report, String>>(&output)?.map_err(anyhow::Error::msg)
}

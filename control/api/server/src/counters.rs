//! `GET /mesh/counters`: samples the counters of tasks and nodes twice, to get their rates.

use std::{collections::BTreeMap, time::Duration};

use axum::{Json, extract::State};
use futures::future::join_all;
use mesh_api as api;
use mesh_control::{model::Task, store::Store};
use mesh_diagnosis::counters::report;
use mesh_types::{
    NodeId, ServiceId, TaskId,
    task::TaskState,
    usage::{UsageRequest, UsageResponse},
};
use tokio::time::{Instant, sleep_until};

use super::{
    access::Access,
    error::ApiError,
    fan_out::{self, QueriedNode},
    find,
    request::Params,
    shared::{Shared, read, read_stale},
    time::now_ms,
};

/// The least time between the two samples.
const INTERVAL: Duration = Duration::from_secs(1);

/// The nodes to ask, each with its tasks.
#[derive(Default)]
pub(super) struct Selection(Vec<(QueriedNode, Vec<TaskId>)>);

impl Selection {
    /// Selects those of the tasks that run, and their nodes.
    pub(super) fn of<'a>(store: &Store, tasks: impl IntoIterator<Item = &'a Task>) -> Self {
        let mut selection = Self::on_all_nodes(store, tasks);
        selection.0.retain(|(_, tasks)| !tasks.is_empty());
        selection
    }

    pub(super) fn all(store: &Store) -> Self {
        Self::on_all_nodes(store, store.tasks.values())
    }

    fn on_all_nodes<'a>(store: &Store, tasks: impl IntoIterator<Item = &'a Task>) -> Self {
        let mut by_node = BTreeMap::<Option<NodeId>, Vec<TaskId>>::new();
        let has_process =
            |it: &&Task| matches!(it.status.state, TaskState::Starting | TaskState::Running);
        for task in tasks.into_iter().filter(has_process) {
            by_node.entry(task.node).or_default().push(task.id);
        }
        let with_tasks = |node: QueriedNode| {
            let tasks = by_node.remove(&Some(node.id)).unwrap_or_default();
            (node, tasks)
        };
        Self(fan_out::nodes(store).into_iter().map(with_tasks).collect())
    }

    /// Takes the first sample.
    pub(super) async fn begin(self, node_api: &Shared) -> Measurement {
        let first = join_all(self.0.iter().map(|it| sample(node_api, it))).await;
        Measurement { selection: self, first, ends: Instant::now() + INTERVAL }
    }
}

async fn sample(
    node_api: &Shared,
    (node, tasks): &(QueriedNode, Vec<TaskId>),
) -> Result<UsageResponse, api::UncountedNode> {
    let request = UsageRequest { tasks: tasks.clone(), counters: true };
    let call = async {
        let usage = node_api.task_usage(node.id, request).await?;
        if usage.counters.is_none() {
            return Err(ApiError::internal(format!("node {} sent no counters", node.name)));
        }
        Ok(usage)
    };
    node.ask(call).await
}

/// A first sample. Test traffic that is sent before the second one shows in the rates.
pub(super) struct Measurement {
    selection: Selection,
    first: Vec<Result<UsageResponse, api::UncountedNode>>,
    ends: Instant,
}

impl Measurement {
    /// Lets the second sample follow without a pause.
    pub(super) fn without_pause(self) -> Self {
        Self { ends: Instant::now(), ..self }
    }

    /// Makes the measurement an [`INTERVAL`] longer, with a sample between for the passing states.
    pub(super) async fn extend(&mut self, node_api: &Shared) {
        sleep_until(self.ends).await;
        self.ends += INTERVAL;
        let calls = self.selection.0.iter().zip(&mut self.first).map(|(node, first)| async move {
            let first = first.as_mut().ok()?.counters.as_mut()?;
            for (id, between) in sample(node_api, node).await.ok()?.counters?.tasks {
                first.tasks.entry(id).and_modify(|first| first.keep_peaks(&between));
            }
            Some(())
        });
        join_all(Vec::from_iter(calls)).await;
    }

    /// Takes the second sample. See [`report`] for `shows_names`.
    pub(super) async fn finish(
        self,
        node_api: &Shared,
        shows_names: impl Fn(&Store, ServiceId) -> bool,
    ) -> Result<api::Counters, ApiError> {
        let calls = self.selection.0.iter().zip(self.first).map(|(selected, first)| async move {
            let first = first?;
            sleep_until(self.ends).await;
            Ok((selected.0.name.clone(), [first, sample(node_api, selected).await?]))
        });
        let (mut samples, mut uncounted) = (Vec::new(), Vec::new());
        for answer in join_all(Vec::from_iter(calls)).await {
            match answer {
                Ok(both) => samples.push(both),
                Err(reason) => uncounted.push(reason),
            }
        }
        let found = read_stale(node_api, |store| {
            report(store, &samples, |id| shows_names(store, id), now_ms())
        })?;
        Ok(api::Counters { uncounted, ..found })
    }
}

pub(super) async fn list(
    State(node_api): State<Shared>,
    access: Access,
    params: Params,
) -> Result<Json<api::Counters>, ApiError> {
    let selection =
        read(&node_api, |store| match (params.text("service"), params.text("task")) {
            ("", "") => Ok(Selection::all(store)),
            (name, "") => Ok(Selection::of(store, store.tasks.of(find::service(store, name)?.id))),
            ("", names) => {
                let tasks = names.split(',').map(|name| find::task(store, name));
                Ok(Selection::of(store, tasks.collect::<Result<Vec<_>, _>>()?))
            }
            _ => Err(ApiError::bad_request("give either `service` or `task`")),
        })??;
    let measurement = selection.begin(&node_api).await;
    measurement.finish(&node_api, |store, id| access.sees_all_of(store, id)).await.map(Json)
}

//! `GET /containers/{id}/stats`: a container's resource usage, once or every second.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{
    Json,
    body::Body,
    extract::{Path, State},
    http::header,
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures::StreamExt;
use jiff::Timestamp;
use mesh_types::usage::{Traffic, Usage};
use serde_json::{Value, json};
use tokio::{sync::mpsc, time::interval};
use tokio_stream::wrappers::ReceiverStream;

use super::lookup::find;
use crate::{
    error::ApiError,
    node_api::containers::{Container, Containers},
    request::Params,
    shared::Shared,
};

/// The interval between two samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn stats(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    params: Params,
) -> Result<Response, ApiError> {
    let streams = params.text("stream").is_empty() || params.flag("stream");
    let one_shot = params.flag("one-shot");
    if streams && one_shot {
        return Err(ApiError::bad_request("cannot have stream=true and one-shot=true"));
    }
    let (containers, container) = find(&node_api, &id).await?;
    if !container.runs() {
        return Ok(Json(stats_json(&container, None, None)).into_response());
    }
    if streams {
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(follow(containers, container, sender));
        let body = Body::from_stream(ReceiverStream::new(receiver).map(Ok::<_, Infallible>));
        return Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response());
    }
    let first = containers.usage(container.task()).await?;
    if one_shot {
        return Ok(Json(stats_json(&container, Some(&first), None)).into_response());
    }
    // Take a second sample, because clients compute CPU usage from the difference between two.
    tokio::time::sleep(SAMPLE_INTERVAL).await;
    let second = containers.usage(container.task()).await?;
    Ok(Json(stats_json(&container, Some(&second), Some(&first))).into_response())
}

/// Streams samples until the container exits or the client disconnects.
async fn follow(
    containers: Arc<dyn Containers>,
    container: Container,
    sender: mpsc::Sender<Bytes>,
) {
    let (mut ticks, mut previous) = (interval(SAMPLE_INTERVAL), None);
    while !sender.is_closed() {
        ticks.tick().await;
        let Ok(current) = containers.usage(container.task()).await else { return };
        let mut line = stats_json(&container, Some(&current), previous.as_ref()).to_string();
        line.push('\n');
        if sender.send(line.into()).await.is_err() {
            return;
        }
        previous = Some(current);
    }
}

fn stats_json(container: &Container, current: Option<&Usage>, previous: Option<&Usage>) -> Value {
    let (id, name) = (container.task().container_id(), format!("/{}", container.assignment.name));
    let Some(current) = current else {
        return json!({ "id": id, "name": name, "os_type": "linux" });
    };
    let disk = |(read, written): (u64, u64)| {
        json!([
            { "major": 0, "minor": 0, "op": "read", "value": read },
            { "major": 0, "minor": 0, "op": "write", "value": written },
        ])
    };
    let networks = current.network.iter().map(|(name, traffic)| (name.clone(), network(traffic)));
    let pids = container.assignment.spec.resources.limits.pids;
    json!({
        "id": id,
        "name": name,
        "os_type": "linux",
        "read": timestamp(current.at_ns),
        "preread": timestamp(previous.map_or(0, |previous| previous.at_ns)),
        "num_procs": 0,
        "pids_stats": { "current": current.tasks, "limit": if pids > 0 { pids } else { u64::MAX } },
        "cpu_stats": cpu(current),
        "precpu_stats": cpu(previous.unwrap_or(&Usage::default())),
        "memory_stats": {
            "usage": current.memory,
            "limit": current.memory_limit,
            // Report the value under both its cgroup v2 and its cgroup v1 key, since clients look
            // for one or the other.
            "stats": {
                "inactive_file": current.inactive_file,
                "total_inactive_file": current.inactive_file,
            },
        },
        "blkio_stats": { "io_service_bytes_recursive": current.disk.map(disk) },
        "storage_stats": {},
        "networks": networks.collect::<serde_json::Map<_, _>>(),
    })
}

fn timestamp(ns: u64) -> String {
    let timestamp = Timestamp::from_nanosecond(ns.into()).unwrap_or_default();
    if ns == 0 { "0001-01-01T00:00:00Z".to_owned() } else { format!("{timestamp:.9}") }
}

fn cpu(usage: &Usage) -> Value {
    let (periods, waited) = usage.throttled;
    json!({
        "cpu_usage": {
            "total_usage": usage.cpu_ns,
            "usage_in_usermode": usage.user_ns,
            "usage_in_kernelmode": usage.system_ns,
        },
        "system_cpu_usage": usage.node_ns,
        "online_cpus": usage.cpus,
        "throttling_data": {
            "periods": usage.cpu_periods.unwrap_or(0),
            "throttled_periods": periods,
            "throttled_time": waited,
        },
    })
}

fn network(traffic: &Traffic) -> Value {
    let (
        [rx_bytes, rx_packets, rx_errors, rx_dropped],
        [tx_bytes, tx_packets, tx_errors, tx_dropped],
    ) = (traffic.received, traffic.sent);
    json!({
        "rx_bytes": rx_bytes, "rx_packets": rx_packets, "rx_errors": rx_errors,
        "rx_dropped": rx_dropped, "tx_bytes": tx_bytes, "tx_packets": tx_packets,
        "tx_errors": tx_errors, "tx_dropped": tx_dropped,
    })
}

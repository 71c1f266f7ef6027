//! `GET /containers/{id}/top`: runs `ps` on the host, and returns the lines for the container's
//! processes.

use std::{collections::BTreeSet, process::Stdio, time::Duration};

use axum::{
    Json,
    extract::{Path, State},
};
use mesh_api as api;
use tokio::{process::Command, time::timeout};

use super::lookup::find;
use crate::{error::ApiError, request::Params, shared::Shared};

/// How long `ps` may run.
const PS_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn top(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    params: Params,
) -> Result<Json<api::ContainerTop>, ApiError> {
    let (containers, container) = find(&node_api, &id).await?;
    if !container.runs() {
        return Err(ApiError::conflict(format!("container {id} is not running")));
    }
    let args = params.text("ps_args");
    let args = if args.trim().is_empty() { "-ef" } else { args };
    // List the container's PIDs before running `ps`. A process that starts between the two steps is
    // left out.
    let processes = containers.processes(container.task()).await?;
    let mut ps = Command::new("ps");
    ps.args(args.split_whitespace()).stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(PS_TIMEOUT, ps.output()).await;
    let output = output.map_err(|_| ApiError::internal(format!("`ps {args}` timed out")))?;
    let output = output.map_err(|error| {
        let hint = "it is in Debian's package procps";
        ApiError::internal(format!("cannot run `ps` on this node: {error}; {hint}"))
    })?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(ApiError::bad_request(format!("ps {args}: {}", stderr.trim())));
    }
    table(&String::from_utf8_lossy(&output.stdout), &processes).map(Json)
}

/// Parses the output of `ps`, keeping the rows whose PID is in `processes`. The last column takes
/// the rest of each line.
fn table(text: &str, processes: &BTreeSet<u32>) -> Result<api::ContainerTop, ApiError> {
    let mut lines = text.lines();
    let titles: Vec<String> =
        lines.next().unwrap_or_default().split_whitespace().map(str::to_owned).collect();
    let column = titles.iter().position(|title| title == "PID").ok_or_else(|| {
        ApiError::bad_request("Couldn't find PID field in ps output: ask for the column pid too")
    })?;
    let row = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let in_container =
            fields.get(column)?.parse().is_ok_and(|pid: u32| processes.contains(&pid));
        let (columns, last) = fields.split_at(fields.len().min(titles.len() - 1));
        let mut row: Vec<String> = columns.iter().map(|field| (*field).to_owned()).collect();
        row.push(last.join(" "));
        in_container.then_some(row)
    };
    Ok(api::ContainerTop { processes: lines.filter_map(row).collect(), titles })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_processes_are_omitted() {
        let text = "UID  PID CMD\nroot   1 init\nwww   42 nginx: worker process\nwww 421 other\n";
        let view = table(text, &[42, 7].into()).unwrap();
        assert_eq!(view.titles, ["UID", "PID", "CMD"]);
        assert_eq!(view.processes, [["www", "42", "nginx: worker process"]]);
        assert!(table("CMD\ninit\n", &[1].into()).unwrap_err().message.contains("PID"));
        assert!(table("", &[1].into()).is_err());
    }
}

//! `meshctl service logs`.

use std::{
    collections::BTreeMap,
    io::{self, Write},
};

use anyhow::{Context, Result, bail};
use clap::Args;
use http::StatusCode;
use http_body_util::BodyExt as _;
use mesh_api::{Node, Service, Task};

use super::spec::spec_of;
use crate::{
    client::{Client, Refused, escape, filter_query},
    output::{note, short},
    since::since,
};

#[derive(Debug, Args)]
pub(crate) struct LogsArgs {
    /// Follow the output, including that of tasks that start later
    #[arg(short, long)]
    follow: bool,
    /// Show only the last N lines of each task
    #[arg(short = 'n', long, default_value = "all", value_name = "N", value_parser = tail)]
    tail: String,
    /// Show only lines since this time: a timestamp, or a relative time such as 10m
    #[arg(long, value_name = "TIME", value_parser = since)]
    since: Option<String>,
    /// Show timestamps
    #[arg(short, long)]
    timestamps: bool,
    /// Do not prefix lines with their task
    #[arg(long)]
    raw: bool,
    /// Show the ids of each line's node, service and task
    #[arg(long)]
    details: bool,
    /// Show the ids of services and nodes instead of their names
    #[arg(long)]
    no_resolve: bool,
    /// Do not show task ids
    #[arg(long)]
    no_task_ids: bool,
    /// Do not truncate ids
    #[arg(long)]
    no_trunc: bool,
    /// A service, or a task: its id, its name, or `SERVICE.SLOT`
    #[arg(value_name = "SERVICE|TASK")]
    service_or_task: String,
}

fn tail(text: &str) -> Result<String, String> {
    if text == "all" || text.parse::<u64>().is_ok() {
        Ok(text.to_owned())
    } else {
        Err(format!("`{text}` is not a number of lines: use a number, or `all`"))
    }
}

pub(crate) async fn run(client: &Client, args: LogsArgs) -> Result<()> {
    let target = escape(&args.service_or_task);
    let service = client.get::<Service>(&format!("/services/{target}?insertDefaults=false")).await;
    let (kind, width, service_id) = match service {
        Ok(service) => ("services", width(&spec_of(&service)?.mode), Some(service.id)),
        Err(err) if is_missing(&err) => {
            let task = client.get::<Task>(&format!("/tasks/{target}")).await;
            if let Err(err) = task {
                if is_missing(&err) {
                    bail!("no such task or service: {}", args.service_or_task);
                }
                return Err(err);
            }
            ("tasks", 0, None)
        }
        Err(err) => return Err(err),
    };
    let query = [
        ("stdout", "1"),
        ("stderr", "1"),
        ("tail", args.tail.as_str()),
        ("since", args.since.as_deref().unwrap_or_default()),
        ("follow", if args.follow { "1" } else { "" }),
        ("timestamps", if args.timestamps { "1" } else { "" }),
        ("details", if args.raw { "" } else { "1" }),
    ];
    let query = query.iter().filter(|(_, value)| !value.is_empty());
    let query: Vec<String> = query.map(|(key, value)| format!("{key}={value}")).collect();
    let mut body = client.stream(&format!("/{kind}/{target}/logs?{}", query.join("&"))).await?;
    let mut printer = Printer { client, args: &args, width, names: BTreeMap::new() };
    let (mut frames, mut is_empty) = (Frames::default(), true);
    while let Some(part) = body.frame().await {
        let part = part.context("the stream from the daemon was interrupted")?;
        if let Some(data) = part.data_ref() {
            frames.push(data);
        }
        while let Some((stream, payload)) = frames.next() {
            is_empty = false;
            printer.print(stream, &payload).await?;
        }
    }
    // With `--tail 0`, no output is expected.
    if is_empty && !args.follow && args.tail != "0" {
        let since = if args.since.is_some() { " in that time" } else { "" };
        note(format!("no output from {}{since}", sources(client, service_id).await?));
    }
    Ok(())
}

/// Describes the tasks whose logs were requested, such as `2 tasks`. `service` is `None` for a
/// single task.
async fn sources(client: &Client, service: Option<String>) -> Result<String> {
    let Some(service) = service else { return Ok("1 task".to_owned()) };
    let filter = filter_query(&[format!("service={service}")])?;
    let tasks: Vec<Task> = client.get(&format!("/tasks?{filter}")).await?;
    Ok(
        match tasks
            .iter()
            .filter(|task| task.status.container_status.is_some() || has_run(task))
            .count()
        {
            0 => "0 tasks: none has started".to_owned(),
            1 => "1 task".to_owned(),
            count => format!("{count} tasks"),
        },
    )
}

fn has_run(task: &Task) -> bool {
    matches!(&task.status.state[..], "running" | "complete")
}

fn is_missing(err: &anyhow::Error) -> bool {
    err.downcast_ref::<Refused>().is_some_and(|refused| refused.status == StatusCode::NOT_FOUND)
}

/// Returns the number of digits in the service's highest slot number. It is used to align the
/// prefixes of log lines.
fn width(mode: &mesh_api::ServiceMode) -> usize {
    let replicas = mode.replicated.as_ref().and_then(|mode| mode.replicas);
    let last_of_job = mode.replicated_job.and_then(|job| job.total_completions?.checked_sub(1));
    replicas.or(last_of_job).map_or(0, |replicas| replicas.to_string().len())
}

/// Splits a byte stream into Docker's frames. A frame has the stream's number, three zero bytes,
/// the length and the payload.
#[derive(Debug, Default)]
pub(crate) struct Frames(Vec<u8>);

impl Frames {
    pub(crate) fn push(&mut self, data: &[u8]) {
        self.0.extend_from_slice(data);
    }

    pub(crate) fn next(&mut self) -> Option<(u8, Vec<u8>)> {
        let [stream, _, _, _, length @ ..] = *self.0.first_chunk::<8>()?;
        let end = 8 + usize::try_from(u32::from_be_bytes(length)).ok()?;
        let payload = self.0.get(8..end)?.to_vec();
        self.0.drain(..end);
        Some((stream, payload))
    }
}

struct Printer<'a> {
    client: &'a Client,
    args: &'a LogsArgs,
    width: usize,
    /// Caches the prefix of each task's lines, keyed by the ids that the daemon sends with a line.
    names: BTreeMap<String, String>,
}

impl Printer<'_> {
    async fn print(&mut self, stream: u8, payload: &[u8]) -> Result<()> {
        if stream > 2 {
            bail!("error from daemon in stream: {}", String::from_utf8_lossy(payload).trim_end());
        }
        let line = if self.args.raw { payload.to_vec() } else { self.with_prefix(payload).await? };
        let written = if stream == 2 {
            write(&mut io::stderr().lock(), &line)
        } else {
            write(&mut io::stdout().lock(), &line)
        };
        match written {
            // The reader has closed the pipe, as `head` does.
            Err(err) if err.kind() == io::ErrorKind::BrokenPipe => std::process::exit(0),
            other => other.context("cannot print"),
        }
    }

    /// Puts the task's name before a log line: `[time ]ids text` becomes `[time ]web.1.id@node |
    /// [ids ]text`.
    ///
    /// `ids` holds the ids of the node, the service and the task, as the daemon sends them. It is
    /// printed only with `--details`.
    async fn with_prefix(&mut self, payload: &[u8]) -> Result<Vec<u8>> {
        let (time, rest) =
            if self.args.timestamps { split_word(payload)? } else { (&[][..], payload) };
        let (ids, text) = split_word(rest)?;
        let ids = String::from_utf8_lossy(ids).into_owned();
        if !self.names.contains_key(&ids) {
            let name = self.name(&ids).await?;
            self.names.insert(ids.clone(), name);
        }
        let mut line = Vec::new();
        if !time.is_empty() {
            line.extend_from_slice(time);
            line.push(b' ');
        }
        line.extend_from_slice(self.names.get(&ids).map_or("", String::as_str).as_bytes());
        line.extend_from_slice(b"    | ");
        if self.args.details {
            line.extend_from_slice(ids.as_bytes());
            line.push(b' ');
        }
        line.extend_from_slice(text);
        Ok(line)
    }

    async fn name(&self, ids: &str) -> Result<String> {
        let id = |kind| id_in(ids, kind);
        let (node, service, task) = (id("node")?, id("service")?, id("task")?);
        // An object that has been removed in the meantime is shown by its id.
        let known: Option<Task> = self.client.get(&format!("/tasks/{task}")).await.ok();
        let slot = known.and_then(|task| task.slot);
        let (mut service_name, mut node_name) = (service.to_owned(), node.to_owned());
        if !self.args.no_resolve {
            if let Ok(service) = self.client.get(&format!("/services/{service}")).await {
                service_name = spec_of(&service)?.name;
            }
            if let Ok(node) = self.client.get::<Node>(&format!("/nodes/{node}")).await {
                node_name = node.description.hostname;
            }
        }
        let place = slot.map_or_else(|| node_name.clone(), |slot| slot.to_string());
        let padding = " ".repeat(self.width.saturating_sub(place.len()));
        let id = match (self.args.no_task_ids, self.args.no_trunc) {
            (true, _) => String::new(),
            (false, true) => format!(".{task}"),
            (false, false) => format!(".{}", short(task)),
        };
        Ok(format!("{service_name}.{place}{id}@{node_name}{padding}"))
    }
}

/// Finds the id of the `node`, `service` or `task` in `details`, the `key=value` pairs that the
/// daemon puts before a log line.
pub(crate) fn id_in<'a>(details: &'a str, kind: &str) -> Result<&'a str> {
    let key = format!("com.docker.swarm.{kind}.id=");
    let found = details.split(',').find_map(|pair| pair.strip_prefix(&key));
    found.with_context(|| {
        format!("a log line from the daemon does not name its source: missing {key}")
    })
}

/// Splits a line at its first space.
pub(crate) fn split_word(bytes: &[u8]) -> Result<(&[u8], &[u8])> {
    let end = bytes.iter().position(|byte| *byte == b' ');
    let end =
        end.context("cannot parse a log line from the daemon: is meshd a different version?")?;
    Ok((&bytes[..end], &bytes[end + 1..]))
}

fn write(out: &mut impl Write, line: &[u8]) -> io::Result<()> {
    out.write_all(line)?;
    out.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_reassembled_at_any_split() {
        let wire = b"\x01\0\0\0\0\0\0\x02a\n\x02\0\0\0\0\0\0\x00\x01\0\0\0\0\0\0\x01b";
        for cut in 0..wire.len() {
            let (mut frames, mut found) = (Frames::default(), Vec::new());
            for part in [&wire[..cut], &wire[cut..]] {
                frames.push(part);
                while let Some(frame) = frames.next() {
                    found.push(frame);
                }
            }
            let expected = [(1, b"a\n".to_vec()), (2, Vec::new()), (1, b"b".to_vec())];
            assert_eq!(found, expected, "cut at {cut}");
        }
    }

    #[test]
    fn a_tail_is_a_number_or_all() {
        assert!(tail("all").is_ok() && tail("0").is_ok());
        assert!(tail("-1").is_err() && tail("some").is_err());
    }

    #[test]
    fn the_width_fits_the_highest_slot() {
        let replicas = |n| mesh_api::ServiceMode {
            replicated: Some(mesh_api::ReplicatedMode { replicas: Some(n) }),
            ..Default::default()
        };
        assert_eq!(width(&replicas(9)), 1);
        assert_eq!(width(&replicas(10)), 2);
    }
}

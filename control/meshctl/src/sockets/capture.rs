//! `meshctl capture`.

use std::{
    future::pending,
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use mesh_api::{CaptureEnd, CaptureEvent, CaptureReport, CaptureRequest, CapturedTask, FrameKind};
use mesh_types::task_socket::SNAP_LENGTH_MAX;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::Notify,
    time::timeout,
};

use super::{
    capture_file::CaptureFile,
    stream::{self, Reader},
};
use crate::{
    client::{Client, escape},
    flags::long_duration,
    host::ssh,
    interrupt::Interrupted,
    output::{ObjectFormat, memory_size, note, object, outlive_reader, warning},
    service::resources::bytes,
    usage::Usage,
};

/// After a signal, the last packets and the report have this long to arrive.
const FINISH_TIMEOUT: Duration = Duration::from_secs(20);

/// Write the packets of a service's tasks to a pcapng file
///
/// Captures on all nodes until Ctrl-C or a limit, also in tasks that start meanwhile. The exit
/// status is 1 if a task was missed or a packet was dropped.
#[derive(Debug, Args)]
pub(crate) struct CaptureArgs {
    /// The file to create, or `-` for standard output
    #[arg(short, long, value_name = "FILE")]
    write: PathBuf,
    /// Only packets from or to this TCP, UDP or SCTP port
    #[arg(long)]
    port: Option<u16>,
    /// Only packets from or to this IP address
    #[arg(long, value_name = "ADDRESS")]
    host: Option<IpAddr>,
    /// Stop after this time
    #[arg(long, value_parser = long_duration, default_value = "10m")]
    duration: u64,
    /// Stop before the file exceeds this size
    #[arg(long, value_parser = bytes, default_value = "100M", value_name = "BYTES")]
    max_size: i64,
    /// Keep only this much of each packet
    #[arg(short, long, default_value_t = SNAP_LENGTH_MAX, value_name = "BYTES")]
    snap_length: u32,
    /// Print the report as `json`, or with a Go template
    #[arg(long, value_name = "FORMAT")]
    format: Option<ObjectFormat>,
    /// The service, or one task as `SERVICE.SLOT`
    #[arg(value_name = "SERVICE")]
    service_or_task: String,
}

pub(crate) async fn run(client: &Client, args: CaptureArgs) -> Result<()> {
    if args.format.is_some() && args.write == Path::new("-") {
        bail!(Usage("--format and `-w -` both need standard output: name a file".into()));
    }
    outlive_reader();

    let signals = Signals::watch()?;
    let mut file = CaptureFile::create(&args.write)?;

    // The last packets and the report arrive after Ctrl-C.
    ssh::shield_from_ctrl_c();
    let captured = capture(client, &args, &mut file, signals).await;
    if captured.is_err() {
        ssh::end_shielded().await;
    }

    let closed = file.close();
    let report = captured?;
    closed?;

    match &args.format {
        Some(format) => object(&report, format)?,
        None => summarize(&report),
    }
    if let Some(time) = &report.complete_before {
        note(format!(
            "The file is full. It has all packets before {time}, and may lack later ones."
        ));
    }
    check_complete(&report)
}

struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    fn watch() -> Result<Self> {
        let watch = |kind| signal(kind).context("cannot watch for signals");
        Ok(Self {
            interrupt: watch(SignalKind::interrupt())?,
            terminate: watch(SignalKind::terminate())?,
        })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }

    /// Returns when the user repeats a signal. timeout(1) sends each twice in a row.
    async fn repeated(&mut self) {
        while timeout(Duration::from_millis(100), self.next()).await.is_ok() {}
        self.next().await;
    }
}

async fn capture(
    client: &Client,
    args: &CaptureArgs,
    file: &mut CaptureFile,
    mut signals: Signals,
) -> Result<CaptureReport> {
    let mut request = CaptureRequest::default();
    request.seconds = args.duration.div_ceil(1_000_000_000);
    request.max_bytes = u64::try_from(args.max_size).unwrap_or(0);
    request.snap_length = args.snap_length;
    request.port = args.port;
    request.host = args.host;
    request.via_port = client.host().port();

    let path = format!("/mesh/service/{}/capture", escape(&args.service_or_task));
    let (reader, mut writer) = tokio::select! {
        opened = stream::open(client, &path, &request) => opened?,
        () = signals.next() => bail!(Interrupted),
    };
    let size = memory_size(request.max_bytes);
    note(format!("The capture ends after {} s, at {size}, or with Ctrl-C.", request.seconds));

    let stop = Notify::new();
    let pass_stop = async {
        stop.notified().await;
        // If this fails, the reader finds out why.
        let _ = writer.send(&[]).await;
        pending::<Result<CaptureReport>>().await
    };
    let give_up = async {
        signals.next().await;
        stop.notify_one();
        let _ = timeout(FINISH_TIMEOUT, signals.repeated()).await;
    };

    tokio::select! {
        report = receive(reader, file, &stop) => report.context("the capture is incomplete"),
        never = pass_stop => never,
        () = give_up => Err(Interrupted.into()),
    }
}

async fn receive(
    mut reader: Reader,
    file: &mut CaptureFile,
    stop: &Notify,
) -> Result<CaptureReport> {
    while let Some(frame) = reader.next().await? {
        if frame.kind == FrameKind::Stdout {
            file.append(&frame.payload).await?;
            if matches!(file, CaptureFile::Closed) {
                stop.notify_one();
            }
            continue;
        }

        match serde_json::from_slice(&frame.payload) {
            Ok(CaptureEvent::Capturing(task)) => note(format!("Capturing {}.", place(&task))),
            Ok(CaptureEvent::Missed(task)) => {
                warning(format!("missing packets of {}: {}", place(&task), task.missed));
            }
            Ok(CaptureEvent::Ended(report)) => return Ok(report),
            // A newer daemon may have more kinds of events.
            Ok(_) | Err(_) => {}
        }
    }
    bail!("the daemon sent no report")
}

fn place(task: &CapturedTask) -> String {
    format!("{} on {}", task.task, task.node)
}

fn summarize(report: &CaptureReport) {
    for task in &report.tasks {
        let CapturedTask { packets, dropped, missed, .. } = task;
        let gap = if missed.is_empty() { "" } else { ", an unknown number missed" };
        note(format!("{}: {packets} captured, {dropped} dropped{gap}", place(task)));
    }

    let reason = match report.ended_by {
        CaptureEnd::Duration => " at the limit of --duration",
        CaptureEnd::Size => " at the limit of --max-size",
        CaptureEnd::Tasks => " at the limit on tasks",
        CaptureEnd::Gone => " with the last task",
        _ => "",
    };
    note(format!("Wrote {}, and stopped{reason}.", memory_size(report.bytes)));
}

fn check_complete(report: &CaptureReport) -> Result<()> {
    let mut gaps = Vec::new();
    for task in report.tasks.iter().filter(|task| !task.missed.is_empty()) {
        gaps.push(format!("it missed {}", place(task)));
    }

    let dropped: u64 = report.tasks.iter().map(|task| task.dropped).sum();
    if dropped > 0 {
        gaps.push(format!("it dropped {dropped} packets (try --port, --host or --snap-length)"));
    }
    if report.without_quorum {
        gaps.push("the manager has no quorum, and may not know all tasks".to_owned());
    }
    if report.ended_by == CaptureEnd::Tasks {
        gaps.push("too many tasks have started".to_owned());
    }

    ensure!(report.complete, "the capture is incomplete: {}", gaps.join("; "));
    ensure!(!report.tasks.is_empty(), "no task ran during the capture: see `meshctl service ps`");
    Ok(())
}

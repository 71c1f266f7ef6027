//! The state of a capture, without IO: which tasks need a stream, what the file holds of each, and
//! what it lacks.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api::{CaptureEnd, CaptureEvent, CaptureReport, CaptureRequest, CapturedTask};
use mesh_control::{model::Task, store::Store};
use mesh_types::{
    TaskId,
    task_socket::{Packet, SocketNotice},
};

use super::{
    pcapng::Pcapng,
    scope::{Scope, Target, check_task, is_live, task_name},
};
use crate::{access::Access, error::ApiError, node_api::ExecOutput};

/// The most tasks that are captured at once, and in all.
const STREAMS_MAX: usize = 256;
const TASKS_MAX: usize = 1024;
const INTERFACES_MAX: u32 = 16_384;
/// The longest reason and the longest name of a link. The report must fit into one frame.
const TEXT_MAX: usize = 300;
/// Streams never arrive quite in step, so a full file is complete only up to a time before its
/// newest packet. A packet that is missing from further back than this counts as dropped.
const LAG_MAX_US: u64 = 1_000_000;

pub(super) struct Recording {
    scope: Scope,
    access: Access,
    request: CaptureRequest,
    /// The tasks whose programs had started before the capture.
    earlier: BTreeSet<TaskId>,
    tasks: BTreeMap<TaskId, Part>,
    file: Pcapng,
    events: Vec<CaptureEvent>,
}

/// One task's part in the capture.
#[derive(Default)]
struct Part {
    summary: CapturedTask,
    stream: Stream,
    has_started: bool,
    was_captured: bool,
    /// The time of the first packet in the latest batch.
    batch_start_us: u64,
    /// The file's interface for each link's index.
    interfaces: BTreeMap<u32, u32>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Stream {
    #[default]
    Wanted,
    Open,
    Closed,
}

impl Recording {
    pub(super) fn new(
        store: &Store,
        scope: Scope,
        access: Access,
        request: &CaptureRequest,
    ) -> Result<Self, ApiError> {
        scope.live_tasks(store).try_for_each(|task| check_filter(store, task, request))?;

        let live = scope.live_tasks(store).count();
        if live == 0 && scope.only.is_some() {
            return Err(ApiError::conflict("the task is not running: name its service instead"));
        }
        if live > STREAMS_MAX {
            return Err(too_many_tasks());
        }

        let file = Pcapng::new(request.snap_length, request.max_bytes);
        Ok(Self {
            scope,
            access,
            request: *request,
            earlier: scope.tasks(store).filter(|it| has_started(it)).map(|it| it.id).collect(),
            tasks: BTreeMap::new(),
            file: file.map_err(|error| ApiError::internal(error.to_string()))?,
            events: Vec::new(),
        })
    }

    /// Returns the tasks whose streams are to be opened, or else why the capture ends.
    pub(super) fn scan(&mut self, store: &Store) -> Result<Vec<Target>, CaptureEnd> {
        let open = self.tasks.values().filter(|part| part.stream == Stream::Open).count();
        let mut wanted = Vec::new();

        for task in self.scope.tasks(store) {
            let is_live = is_live(store, task);
            let has_run_since = has_started(task) && !self.earlier.contains(&task.id);
            if !is_live && !has_run_since {
                continue;
            }
            if self.tasks.len() >= TASKS_MAX && !self.tasks.contains_key(&task.id) {
                return Err(CaptureEnd::Tasks);
            }

            let Some(target) = Target::of(store, task) else { continue };
            let part = self.tasks.entry(task.id).or_insert_with(|| Part::of(&target));
            part.has_started |= has_started(task);
            if !is_live || part.stream != Stream::Wanted {
                continue;
            }

            let admitted = if open + wanted.len() < STREAMS_MAX {
                check_task(store, &self.access, task).and(check_filter(store, task, &self.request))
            } else {
                Err(too_many_tasks())
            };
            match admitted {
                Ok(()) => {
                    part.stream = Stream::Open;
                    wanted.push(target);
                }
                Err(error) => self.events.extend(part.miss(&error.message)),
            }
        }

        let may_grow =
            self.scope.only.is_none() && store.services.contains_key(&self.scope.service);
        if !may_grow && self.scope.live_tasks(store).next().is_none() {
            return Err(CaptureEnd::Gone);
        }
        Ok(wanted)
    }

    /// Lets the next scan open the closed streams again, if their tasks still run.
    pub(super) fn retry(&mut self) {
        for part in self.tasks.values_mut().filter(|part| part.stream == Stream::Closed) {
            part.stream = Stream::Wanted;
        }
    }

    /// `is_starting` says that the capture has only just begun.
    pub(super) fn receive(&mut self, task: TaskId, item: ExecOutput, is_starting: bool) {
        let Some(part) = self.tasks.get_mut(&task) else { return };
        if item.is_last() {
            part.stream = Stream::Closed;
        }

        let is_valid = match item {
            ExecOutput::Exit(_) => true,
            ExecOutput::Failed(why) | ExecOutput::NotFound(why) => {
                self.events.extend(part.miss(&why));
                true
            }
            ExecOutput::Stdout(batch) => part.add_packets(&mut self.file, &batch).is_some(),
            ExecOutput::Stderr(json) => match serde_json::from_slice(&json) {
                Ok(SocketNotice::Capturing { is_late }) => {
                    self.events.push(CaptureEvent::Capturing(part.summary.clone()));
                    let is_expected = is_starting && self.earlier.contains(&task);
                    if is_late && (part.was_captured || !is_expected) {
                        self.events.extend(part.miss("its capture began late"));
                    }
                    part.was_captured = true;
                    true
                }
                Ok(SocketNotice::Link { .. }) if self.file.interfaces() >= INTERFACES_MAX => {
                    self.events.extend(part.miss("the capture has too many links"));
                    true
                }
                Ok(SocketNotice::Link { index, name, is_ethernet }) => {
                    let name = format!("{}/{name:.TEXT_MAX$}", part.summary.task);
                    let description = format!("{name} on {}", part.summary.node);
                    part.interfaces.insert(index, self.file.interfaces());
                    self.file.add_interface(&name, &description, is_ethernet).is_ok()
                }
                Ok(SocketNotice::Dropped(packets)) => {
                    if self.file.is_full() {
                        // The notice has no time, but the latest batch began before the loss.
                        part.leave_out(&mut self.file, part.batch_start_us, packets);
                    } else {
                        part.summary.dropped += u64::from(packets);
                    }
                    true
                }
                Ok(_) | Err(_) => false,
            },
        };
        if !is_valid {
            self.events.extend(part.miss("its node sent an invalid message"));
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.file.is_full()
    }

    /// Notes when the capture stops because the file is full.
    pub(super) fn cut_at(&mut self, time_us: u64) {
        self.file.cut_at(time_us);
    }

    /// Adds the report, once all streams are closed.
    pub(super) fn finish(&mut self, end: CaptureEnd, has_quorum: bool) {
        let mut report = CaptureReport::default();
        for part in self.tasks.values_mut() {
            if part.has_started && !part.was_captured {
                self.events.extend(part.miss("it ran, but its capture never began"));
            }
            if part.was_captured || !part.summary.missed.is_empty() {
                report.tasks.push(part.summary.clone());
            }
        }
        report.tasks.sort_by(|a, b| a.task.cmp(&b.task));

        let is_whole = |task: &CapturedTask| task.dropped == 0 && task.missed.is_empty();
        report.without_quorum = !has_quorum;
        report.complete =
            has_quorum && end != CaptureEnd::Tasks && report.tasks.iter().all(is_whole);
        if report.complete {
            report.complete_before = self.file.cut_time().map(|time| format!("{time:.6}"));
        }

        report.ended_by = if self.is_full() { CaptureEnd::Size } else { end };
        report.bytes = self.file.size();
        self.events.push(CaptureEvent::Ended(report));
    }

    /// Takes what the client has yet to get.
    pub(super) fn take_output(&mut self) -> Vec<ExecOutput> {
        let mut output = Vec::new();

        let blocks = self.file.take();
        if !blocks.is_empty() {
            output.push(ExecOutput::Stdout(blocks.into()));
        }

        for event in self.events.drain(..) {
            // Encoding cannot fail, because an event has only plain fields.
            let json = serde_json::to_vec(&event).unwrap_or_default();
            output.push(ExecOutput::Stderr(json.into()));
        }
        output
    }
}

impl Part {
    fn of(target: &Target) -> Self {
        let mut summary = CapturedTask::default();
        summary.task.clone_from(&target.name);
        summary.node.clone_from(&target.node_name);
        Self { summary, ..Self::default() }
    }

    /// Keeps and announces only the first reason.
    fn miss(&mut self, why: &str) -> Option<CaptureEvent> {
        if !self.summary.missed.is_empty() {
            return None;
        }

        self.summary.missed = why.chars().take(TEXT_MAX).collect();
        Some(CaptureEvent::Missed(self.summary.clone()))
    }

    /// Returns `None` if the batch is invalid.
    fn add_packets(&mut self, file: &mut Pcapng, mut batch: &[u8]) -> Option<()> {
        let mut start = batch;
        if let Some(first) = Packet::decode(&mut start) {
            self.batch_start_us = first.time_us;
        }

        while !batch.is_empty() {
            let packet = Packet::decode(&mut batch)?;
            file.add_packet(*self.interfaces.get(&packet.link)?, &packet).ok()?;

            if file.is_full() {
                self.leave_out(file, packet.time_us, 1);
            } else {
                self.summary.packets += 1;
            }
        }
        Some(())
    }

    /// Accounts for packets that the full file lacks, none of them older than `time_us`.
    fn leave_out(&mut self, file: &mut Pcapng, time_us: u64, packets: u32) {
        file.cut_at(time_us);

        if file.newest_us().saturating_sub(time_us) > LAG_MAX_US {
            self.summary.dropped += u64::from(packets);
        }
    }
}

fn has_started(task: &Task) -> bool {
    task.running.is_some() || task.status.pid.is_some() || task.status.exit_code.is_some()
}

/// A capture that selects its own stream would feed itself until the file is full.
fn check_filter(store: &Store, task: &Task, request: &CaptureRequest) -> Result<(), ApiError> {
    if !task.spec.host_network {
        return Ok(());
    }

    let remedy = match request.port {
        None => "add --port".to_owned(),
        Some(port) if request.via_port == Some(port) || is_rpc_port(store, port) => {
            format!("port {port} carries its stream, so choose another --port")
        }
        Some(_) => return Ok(()),
    };
    Err(ApiError::bad_request(format!(
        "task {} is on the host's network, where a capture would capture itself: {remedy}",
        task_name(store, task)
    )))
}

/// The managers' ports count too, since they carry the tunnels to nodes behind NAT.
fn is_rpc_port(store: &Store, port: u16) -> bool {
    let mut addresses = store.nodes.values().flat_map(|node| [node.address, node.gossip_address()]);
    addresses.any(|address| address.port() == port)
}

fn too_many_tasks() -> ApiError {
    ApiError::bad_request(format!(
        "a capture takes at most {STREAMS_MAX} tasks at once: name one task, as SERVICE.SLOT"
    ))
}

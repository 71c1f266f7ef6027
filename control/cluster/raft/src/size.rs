//! Size limits for a write. They are checked when a write is proposed, never when it is applied.
//! Otherwise managers whose releases have different limits would end up with different stores.

use mesh_control::{
    command::{Command, Rejection},
    store::Store,
};
use mesh_types::{
    autoscale::Autoscale,
    spec::{ServiceMode, ServiceSpec},
};
use serde::Serialize;

use crate::{
    forward::ProposeError,
    types::{Write, encode},
};

/// The size limit of one object in the store.
///
/// A log entry can be twice as large, because it holds a service's spec both parsed and as JSON. An
/// append request to a follower can hold [`crate::log::APPEND_BYTES`] plus one such entry. That
/// total must stay within 16 MiB, the request size that every release accepts.
const OBJECT_BYTES: usize = 2 << 20;

/// The maximum total size of the copies of one service's spec. Each task stores a copy. The limit
/// applies only to large specs: see [`check_copies`].
///
/// By default, the store also keeps five ended tasks for each replica. Even then the copies fit
/// into 256 MiB, the snapshot size that every release accepts.
const COPIES_BYTES: u64 = 32 << 20;

fn encoded_bytes(value: &impl Serialize) -> Result<usize, ProposeError> {
    Ok(encode(value).map_err(|error| ProposeError::Stopped(error.to_string()))?.len())
}

/// Checks a write against [`OBJECT_BYTES`], and returns the size of its log entry.
///
/// A service's spec is stored twice: parsed, and as the JSON that `inspect` returns. The user sent
/// it once, so the limit applies to each form and not to their sum.
pub(crate) fn check(write: &Write) -> Result<usize, ProposeError> {
    let entry = encoded_bytes(write)?;
    let json = match &write.proposal.command {
        Command::CreateService { spec, .. } | Command::UpdateService { spec, .. } => {
            spec.raw.as_ref().map_or(0, String::len)
        }
        _ => 0,
    };
    let bytes = json.max(entry.saturating_sub(json));
    if bytes > OBJECT_BYTES {
        return Err(ProposeError::TooLarge { bytes, limit: OBJECT_BYTES });
    }
    Ok(entry)
}

/// Rejects a service whose tasks would take too much space in the store. Each task holds a copy of
/// the spec, and the copies may total [`COPIES_BYTES`]. More could make the snapshot too large to
/// send to a manager that must catch up.
///
/// `entry` is the size of the log entry. Entries of up to [`OBJECT_BYTES`] are not checked, because
/// earlier releases accepted them with any number of tasks.
pub(crate) fn check_copies(
    command: &Command,
    entry: usize,
    store: &Store,
) -> Result<(), ProposeError> {
    if entry <= OBJECT_BYTES {
        return Ok(());
    }
    let nodes = store.nodes.len() as u64;
    match command {
        Command::CreateService { spec, .. } => check_growth(spec, None, nodes),
        Command::UpdateService { id, spec, .. } => {
            check_growth(spec, store.services.get(id).map(|old| &old.spec), nodes)
        }
        _ => Ok(()),
    }
}

/// Checks a service against [`COPIES_BYTES`], the limit on the copies of its spec that its tasks
/// hold. A service that is already over the limit may stay as large as it is, or shrink.
fn check_growth(
    spec: &ServiceSpec,
    old: Option<&ServiceSpec>,
    nodes: u64,
) -> Result<(), ProposeError> {
    let measure = |spec: &ServiceSpec| {
        let tasks = match spec.mode {
            ServiceMode::Replicated { replicas } => {
                Autoscale::from_labels(&spec.labels).map_or(replicas, |settings| settings.max)
            }
            ServiceMode::ReplicatedJob { completions, .. } => completions,
            ServiceMode::Global | ServiceMode::GlobalJob => nodes,
        };
        let each = encoded_bytes(&spec.task)? as u64;
        Ok::<_, ProposeError>((tasks, each, tasks.saturating_mul(each)))
    };
    let (tasks, each, total) = measure(spec)?;
    let before = old.map(measure).transpose()?.map_or(0, |(.., total)| total);
    if total <= COPIES_BYTES.max(before) {
        return Ok(());
    }
    Err(ProposeError::Rejected(Rejection::Invalid(format!(
        "service {} is too large: each of its {tasks} tasks stores {each} bytes of its spec, \
         {total} in all, and the limit is {COPIES_BYTES}: run at most {} tasks, or move long \
         values into a config",
        spec.name,
        COPIES_BYTES / each.max(1)
    ))))
}

#[cfg(test)]
mod tests {
    use mesh_control::command::Proposal;
    use mesh_types::{
        Revision, ServiceId,
        spec::{EndpointMode, TaskSpec, UpdatePolicy},
    };

    use super::*;

    fn spec(label: usize, json: usize) -> Box<ServiceSpec> {
        let labels = [("long".to_owned(), "x".repeat(label))].into();
        Box::new(ServiceSpec {
            name: "web".into(),
            labels: Default::default(),
            mode: ServiceMode::Global,
            task: TaskSpec { labels, ..TaskSpec::default() },
            networks: Vec::new(),
            endpoint_mode: EndpointMode::Vip,
            ports: Vec::new(),
            update: UpdatePolicy::default(),
            rollback: UpdatePolicy::default(),
            raw: Some("x".repeat(json)),
        })
    }

    fn replicated(bytes: usize, replicas: u64) -> ServiceSpec {
        ServiceSpec { mode: ServiceMode::Replicated { replicas }, ..*spec(bytes, bytes) }
    }

    /// Runs the size check on a service creation and on a service update. The spec has a label of
    /// `label` bytes and raw JSON of `json` bytes. For each command, returns the size that
    /// `TooLarge` reports, or `None` if the write is accepted.
    fn refused(label: usize, json: usize) -> [Option<usize>; 2] {
        let spec = spec(label, json);
        let id = ServiceId::from_bits(1);
        let create = Command::CreateService { id, spec: spec.clone() };
        [create, Command::UpdateService { id, version: Revision::MAX, spec }].map(|command| {
            let write = Write { id: [0; 16], proposal: Proposal { now_ms: 0, command } };
            check(&write).err().map(|error| match error {
                ProposeError::TooLarge { bytes, .. } => bytes,
                other => panic!("{other}"),
            })
        })
    }

    #[test]
    fn a_spec_counts_once() {
        assert_eq!(refused(1_100_000, 1_100_000), [None; 2]);
        assert_eq!(refused(OBJECT_BYTES - 4096, OBJECT_BYTES), [None; 2]);
        assert_eq!(refused(2_200_000, 2_210_000), [Some(2_210_000); 2]);
        assert_eq!(refused(0, OBJECT_BYTES + 1), [Some(OBJECT_BYTES + 1); 2]);
        assert!(refused(OBJECT_BYTES, 0).iter().all(Option::is_some));
    }

    #[test]
    fn a_spec_that_earlier_releases_refused_has_a_limited_number_of_tasks() {
        let create = |bytes, replicas| {
            let spec = Box::new(replicated(bytes, replicas));
            let command = Command::CreateService { id: ServiceId::from_bits(1), spec };
            let write = Write { id: [0; 16], proposal: Proposal { now_ms: 0, command } };
            check_copies(&write.proposal.command, check(&write).unwrap(), &Store::default())
        };
        create(1_900_000, 17).unwrap();
        let error = create(1_900_000, 140).unwrap_err().to_string();
        for expected in ["service web", "140 tasks", "33554432", "at most 17 tasks"] {
            assert!(error.contains(expected), "{error}");
        }
        create(1_000_000, 10_000).unwrap();
    }

    #[test]
    fn a_service_over_the_limit_may_shrink_but_not_grow() {
        let old = replicated(1_900_000, 40);
        let scale = |replicas| check_growth(&replicated(1_900_000, replicas), Some(&old), 1);
        assert!(scale(39).is_ok() && scale(40).is_ok() && scale(41).is_err());
        let global = |nodes| check_growth(&spec(1_900_000, 0), None, nodes);
        assert!(global(17).is_ok() && global(18).is_err());
    }
}

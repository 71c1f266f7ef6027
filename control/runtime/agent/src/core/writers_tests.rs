//! Tests that a new service's task waits for a removed task that still writes to the same files.

use mesh_types::{
    ServiceId,
    container::{Mount, MountSource},
    spec::Labels,
};

use super::*;

const WAITS: &str = "waits for db.1.x to end: that removed task still writes to volume data";

fn volume(name: &str) -> Mount {
    let source = MountSource::Volume {
        name: Some(name.to_owned()),
        no_copy: false,
        subpath: None,
        driver: None,
        options: Labels::new(),
        labels: Labels::new(),
    };
    Mount { target: "/data".into(), read_only: false, source }
}

fn bind(path: &str) -> Mount {
    let source = MountSource::Bind {
        path: path.to_owned(),
        propagation: None,
        non_recursive: false,
        writable_below: false,
        create: false,
    };
    Mount { target: "/data".into(), read_only: false, source }
}

/// Builds an assignment for a task that has `mount`. Both the task's id and its service's id are
/// `number`, so each such task belongs to a different service.
fn writer(number: u128, desired: TaskState, mount: Mount) -> TaskAssignment {
    let mut assignment = task(number, desired);
    assignment.name = "db.1.x".into();
    assignment.service = ServiceId::from_bits(number);
    assignment.spec.container.templates = true;
    assignment.spec.container.mounts = vec![mount];
    assignment
}

/// Returns a core in which task 1 runs with the assignment `old`, and the task `new` is prepared
/// and attached. The pending steps of task 1 are discarded.
fn prepare_alongside(old: TaskAssignment, new: TaskAssignment) -> Core {
    let (mut core, id) = (OneTask::running().core, new.id);
    core.handle_full_set(4, vec![old, new], &BTreeSet::new());
    core.handle_outcome(5, id, Outcome::Prepared(netns(), None));
    assert_eq!(steps(&mut core).last(), Some(&"attach"));
    core.handle_outcome(5, id, Outcome::Done);
    core
}

/// Returns a core in which tasks 1 and 2 share a volume. Task 1 is being removed but still runs, so
/// task 2 is waiting to start.
fn waiting() -> Core {
    let old = writer(1, TaskState::Remove, volume("data"));
    let mut core = prepare_alongside(old, writer(2, TaskState::Running, volume("data")));
    assert!(steps(&mut core).is_empty());
    core
}

fn state_and_error(core: &Core, number: u128) -> (TaskState, &str) {
    let status = core.status(TaskId::from_bits(number)).unwrap();
    (status.state, status.err.as_str())
}

#[test]
fn a_task_starts_when_the_removed_writer_of_its_volume_has_ended() {
    let [old, new] = [1, 2].map(TaskId::from_bits);
    for end in [Outcome::Ended(exit(0)), Outcome::Lost("gone".into())] {
        let mut core = waiting();
        assert_eq!(state_and_error(&core, 2), (TaskState::Ready, WAITS));
        assert_eq!(core.status(new).unwrap().cause, Some(Cause::MountInUse));
        core.handle_outcome(6, old, Outcome::Done);
        assert!(steps(&mut core).is_empty(), "the stop signal is not the end");
        core.take_changed();
        core.handle_outcome(7, old, end);
        assert_eq!(steps(&mut core), ["detach", "start"]);
        assert_eq!(state_and_error(&core, 2), (TaskState::Starting, ""));
        assert!(core.take_changed().contains(&new));
    }
}

#[test]
fn only_a_writable_mount_of_the_same_source_is_waited_for() {
    let read_only = || Mount { read_only: true, ..volume("data") };
    for (old, new, waits) in [
        (bind("/srv/db"), bind("/srv//x/.././db/"), true),
        (volume("data-1"), volume("data-{{.Task.Slot}}"), true),
        (volume("{{.Service.ID}}"), volume("{{.Service.ID}}"), false),
        (bind("/srv/db"), bind("/srv/db2"), false),
        (volume("data"), volume("other"), false),
        (read_only(), volume("data"), false),
        (volume("data"), read_only(), false),
    ] {
        let case = format!("{old:?}, {new:?}");
        let (old, new) = (writer(1, TaskState::Remove, old), writer(2, TaskState::Running, new));
        assert_eq!(steps(&mut prepare_alongside(old, new)).is_empty(), waits, "{case}");
    }
}

#[test]
fn a_task_that_stays_or_is_of_the_same_service_is_not_waited_for() {
    for (desired, service) in [(TaskState::Running, 2), (TaskState::Remove, 1)] {
        let mut new = writer(2, TaskState::Running, volume("data"));
        new.service = ServiceId::from_bits(service);
        let mut core = prepare_alongside(writer(1, desired, volume("data")), new);
        assert_eq!(steps(&mut core), ["start"]);
    }
}

#[test]
fn a_writer_that_leaves_in_the_same_update_is_waited_for_in_any_order() {
    for number in [0, 2] {
        let old = writer(1, TaskState::Running, volume("data"));
        let mut core = prepare_alongside(old, writer(number, TaskState::Ready, volume("data")));
        let new = writer(number, TaskState::Running, volume("data"));
        core.handle_full_set(6, vec![new], &BTreeSet::new());
        assert_eq!(steps(&mut core), ["stop"]);
        assert_eq!(state_and_error(&core, number), (TaskState::Ready, WAITS));
    }
}

#[test]
fn a_volume_that_is_named_by_a_label_of_the_removed_service_is_waited_for() {
    let mount = volume("{{.Service.Labels.volume}}");
    let mut old = writer(1, TaskState::Running, mount.clone());
    old.service_labels.insert("volume".into(), "data".into());
    let mut core = prepare_alongside(old, writer(2, TaskState::Ready, volume("data")));
    let set =
        vec![writer(1, TaskState::Remove, mount), writer(2, TaskState::Running, volume("data"))];
    core.handle_full_set(6, set, &BTreeSet::new());
    assert_eq!(state_and_error(&core, 2), (TaskState::Ready, WAITS));
}

#[test]
fn the_wait_survives_a_restart_of_the_daemon() {
    let [old, new] = [1, 2].map(TaskId::from_bits);
    let found = vec![
        (old, FoundState::Running { netns: netns(), pid: 42 }),
        (new, FoundState::Created { netns: netns() }),
    ];
    let mut core = Core::restore(6, waiting().all_persisted(), found);
    assert_eq!(steps(&mut core), ["watch", "stop", "attach"]);
    core.handle_outcome(7, old, Outcome::Done);
    core.handle_outcome(7, new, Outcome::Done);
    assert!(steps(&mut core).is_empty());
    assert_eq!(state_and_error(&core, 2), (TaskState::Ready, WAITS));
    core.handle_outcome(8, old, Outcome::Ended(exit(0)));
    assert_eq!(steps(&mut core), ["detach", "start"]);
}

#[test]
fn a_waiting_task_can_be_removed() {
    let mut core = waiting();
    core.handle_full_set(6, Vec::new(), &BTreeSet::new());
    assert_eq!(steps(&mut core), ["remove"]);
}

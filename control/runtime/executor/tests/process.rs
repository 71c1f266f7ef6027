//! Tests of the executor with real processes and containers. They need root and a cgroup2 file
//! system.
//!
//! The binary has its own `main`, because it also stands in for meshd. With the arguments
//! `task-shim DIR` it is the shim, which must have one thread. With `hold DIR` it is a daemon that
//! a test kills. Otherwise it runs the tests in sequence, and its arguments filter them by name.
#![allow(
    clippy::unwrap_used,
    reason = "without libtest, clippy does not recognise these functions as tests"
)]

#[path = "process/containers.rs"]
mod containers;
#[path = "process/environment.rs"]
mod environment;
#[path = "process/exec.rs"]
mod exec;
#[path = "process/grants.rs"]
mod grants;
#[path = "process/limits.rs"]
mod limits;
#[path = "process/logging.rs"]
mod logging;
#[path = "process/mounts.rs"]
mod mounts;
#[path = "process/secret_files.rs"]
mod secret_files;
#[path = "process/sigterm.rs"]
mod sigterm;
#[path = "process/standalone.rs"]
mod standalone;
#[path = "process/terminals.rs"]
mod terminals;

use std::{
    collections::BTreeSet,
    fs,
    future::Future,
    panic::AssertUnwindSafe,
    path::{Path, PathBuf},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use mesh_executor::{
    ExecSpec, Executor, ExecutorConfig, ExecutorError, FoundState, Runtimes, TaskContext,
    cgroup::Cgroup,
};
use mesh_types::{
    TaskId,
    resources::{Amount, Limits},
    spec::{Runtime, TaskSpec},
    task::TaskAssignment,
};
use mesh_volume::Volumes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use containers::{
    Busybox, a_container_is_stopped, a_container_runs_and_exits, a_lost_container_is_ended,
    containers_are_confined, containers_cannot_reach_devices, containers_have_dockers_mounts,
    containers_have_their_limits, exec_joins_the_container,
    missing_users_and_programs_are_reported, the_container_outlives_the_daemon,
    users_come_from_the_image,
};
use environment::{
    a_task_cannot_change_the_hosts_etc, a_task_has_its_own_namespaces, environment_and_directory,
    later_changes_of_the_hosts_etc_files_are_invisible, the_task_sees_its_own_etc,
};
use exec::{
    a_hung_exec_does_not_block_the_shim, exec_errors, exec_joins_the_task, exec_signals_and_hangup,
};
use grants::{
    granted_cdi_devices_follow_the_reservation, granted_devices_allow_only_the_requested_access,
    granted_namespaces_are_the_nodes, granted_privileges_lift_the_confinement,
    tuning_reaches_the_kernel,
};
use limits::{
    a_memory_limit_does_not_forbid_real_time, an_ended_task_holds_no_cgroup, cpu_time_is_limited,
    limits_are_removed_with_the_task, memory_is_limited, processes_are_limited,
    tasks_see_the_controllers_that_runtimes_need,
};
use logging::{
    a_dead_log_server_does_not_block_the_task, a_log_server_gets_all_of_the_output,
    output_is_logged, the_none_driver_leaves_a_notice,
};
use mounts::{
    a_bind_at_etc_leaves_the_host_directory_unchanged, a_missing_bind_source_is_reported,
    a_new_volume_is_populated_from_the_image, a_plain_volume_has_no_options,
    a_subpath_cannot_escape_its_volume, a_task_that_runs_again_keeps_its_volumes_and_output,
    a_volume_is_free_once_the_last_process_has_ended, an_ended_task_keeps_no_device_mounted,
    host_mounts_propagate_as_requested, mount_templates_are_not_checked_before_prepare,
    mounts_have_their_targets_and_options, mounts_override_the_default_mounts,
    the_hosts_cgroups_are_read_only_in_their_usual_place,
};
use secret_files::{
    a_secret_file_in_a_read_only_mount_is_a_start_error,
    secret_files_are_mounted_and_never_reach_a_disk, secret_files_cover_image_and_volume_files,
    secret_files_may_target_dangling_links, the_shim_reads_secret_files_before_the_start,
};
use sigterm::{
    sigterm_ends_a_shim_whose_task_has_not_started, sigterm_to_a_shim_kills_after_the_grace_period,
    sigterm_to_a_shim_sends_the_stop_signal,
};
use standalone::{
    standalone_clients_miss_nothing, standalone_containers_pause_and_take_new_limits,
    standalone_containers_share_a_network, standalone_exit_codes_distinguish_start_failures,
    standalone_runs_share_their_layer,
};
use terminals::{
    attached_clients_receive_both_streams_to_the_end,
    attached_clients_that_do_not_read_are_disconnected, clients_attach_to_a_programs_terminal,
    commands_have_terminals, commands_run_as_other_users,
};

const DEADLINE: Duration = Duration::from_secs(10);

type Test = (&'static str, fn() -> Pin<Box<dyn Future<Output = ()>>>);

macro_rules! tests {
    ($($name:ident),* $(,)?) => { [$((stringify!($name), || Box::pin($name()))),*] };
}

const TESTS: &[Test] = &tests![
    a_task_runs_and_exits,
    nothing_runs_before_start,
    standalone_runs_share_their_layer,
    standalone_clients_miss_nothing,
    standalone_exit_codes_distinguish_start_failures,
    standalone_containers_pause_and_take_new_limits,
    standalone_containers_share_a_network,
    exit_codes_and_signals,
    the_grace_period_ends_with_a_kill,
    a_handler_may_finish_within_the_grace_period,
    a_missing_program_is_a_start_error,
    other_start_errors_are_reported,
    the_task_sees_its_own_etc,
    a_task_cannot_change_the_hosts_etc,
    later_changes_of_the_hosts_etc_files_are_invisible,
    environment_and_directory,
    a_task_has_its_own_namespaces,
    orphans_are_reaped_and_killed,
    the_shim_outlives_the_daemon,
    a_task_dies_with_its_shim,
    an_unresponsive_shim_is_not_lost,
    sigterm_ends_a_shim_whose_task_has_not_started,
    sigterm_to_a_shim_kills_after_the_grace_period,
    sigterm_to_a_shim_sends_the_stop_signal,
    exec_joins_the_task,
    exec_signals_and_hangup,
    exec_errors,
    a_hung_exec_does_not_block_the_shim,
    output_is_logged,
    a_log_server_gets_all_of_the_output,
    a_dead_log_server_does_not_block_the_task,
    the_none_driver_leaves_a_notice,
    garbage_on_the_socket_does_no_harm,
    prepare_replaces_an_earlier_run,
    remove_ends_a_running_task,
    many_tasks_run_concurrently,
    an_unsupported_machine_is_reported_first,
    memory_is_limited,
    processes_are_limited,
    cpu_time_is_limited,
    limits_are_removed_with_the_task,
    an_ended_task_holds_no_cgroup,
    tasks_see_the_controllers_that_runtimes_need,
    a_memory_limit_does_not_forbid_real_time,
    a_container_runs_and_exits,
    a_container_is_stopped,
    a_lost_container_is_ended,
    containers_are_confined,
    containers_cannot_reach_devices,
    granted_devices_allow_only_the_requested_access,
    granted_privileges_lift_the_confinement,
    granted_namespaces_are_the_nodes,
    granted_cdi_devices_follow_the_reservation,
    tuning_reaches_the_kernel,
    containers_have_dockers_mounts,
    containers_have_their_limits,
    exec_joins_the_container,
    the_container_outlives_the_daemon,
    users_come_from_the_image,
    missing_users_and_programs_are_reported,
    a_new_volume_is_populated_from_the_image,
    mounts_have_their_targets_and_options,
    a_task_that_runs_again_keeps_its_volumes_and_output,
    a_subpath_cannot_escape_its_volume,
    mounts_override_the_default_mounts,
    the_hosts_cgroups_are_read_only_in_their_usual_place,
    host_mounts_propagate_as_requested,
    a_missing_bind_source_is_reported,
    mount_templates_are_not_checked_before_prepare,
    a_bind_at_etc_leaves_the_host_directory_unchanged,
    an_ended_task_keeps_no_device_mounted,
    a_volume_is_free_once_the_last_process_has_ended,
    a_plain_volume_has_no_options,
    secret_files_are_mounted_and_never_reach_a_disk,
    the_shim_reads_secret_files_before_the_start,
    secret_files_may_target_dangling_links,
    secret_files_cover_image_and_volume_files,
    a_secret_file_in_a_read_only_mount_is_a_start_error,
    commands_have_terminals,
    commands_run_as_other_users,
    clients_attach_to_a_programs_terminal,
    attached_clients_receive_both_streams_to_the_end,
    attached_clients_that_do_not_read_are_disconnected,
];

fn main() {
    let args: Vec<String> = std::env::args().collect();
    match args.get(1).map(String::as_str) {
        Some("task-shim") => {
            let result = mesh_executor::shim::main(Path::new(&args[2]));
            std::process::exit(i32::from(result.is_err()));
        }
        Some("hold") => run_daemon(Path::new(&args[2])),
        _ => run(&args[1..]),
    }
}

/// Runs the tests. Like Rust's own test harness, it accepts name filters and `--list`.
fn run(args: &[String]) {
    let filters: Vec<_> = args.iter().filter(|arg| !arg.starts_with('-')).collect();
    let wanted = |name: &str| filters.is_empty() || filters.iter().any(|part| name.contains(*part));
    let chosen = TESTS.iter().filter(|(name, _)| wanted(name));
    if args.iter().any(|arg| arg == "--list") {
        return chosen.for_each(|(name, _)| println!("{name}: test"));
    }
    remove_stale_cgroups();
    let before = Snapshot::capture();
    let mut failed = Vec::new();
    for (name, test) in chosen {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let outcome = std::panic::catch_unwind(AssertUnwindSafe(|| {
            runtime.block_on(async { tokio::time::timeout(6 * DEADLINE, test()).await.unwrap() });
        }));
        println!("test {name} ... {}", if outcome.is_ok() { "ok" } else { "FAILED" });
        if outcome.is_err() {
            failed.push(*name);
        }
    }
    if failed.is_empty() {
        before.assert_unchanged();
        println!("test nothing_leaks ... ok");
    }
    containers::remove_image();
    for parent in twins(&cgroup_parent()).into_iter().chain([cgroup_parent()]) {
        let _ = fs::remove_dir(parent);
    }
    assert!(failed.is_empty(), "failed: {failed:?}");
}

/// Removes the cgroups left behind by test runs that were killed. The upper 64 bits of a test
/// task's id are the pid of its test run, which shows whether that run is still alive.
fn remove_stale_cgroups() {
    for entry in fs::read_dir(cgroup_parent()).into_iter().flatten().flatten() {
        let id = entry.file_name().to_str().and_then(|name| name.parse::<TaskId>().ok());
        let runs = |id: TaskId| Path::new(&format!("/proc/{}", id.bits() >> 64)).exists();
        if id.is_some_and(|id| !runs(id)) {
            let path = entry.path();
            Cgroup::new(&path).destroy(&twins(&path), DEADLINE).unwrap();
        }
    }
}

/// A snapshot of the resources that could leak.
struct Snapshot {
    mounts: String,
    cgroups: BTreeSet<PathBuf>,
}

impl Snapshot {
    fn capture() -> Self {
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
        let parents = twins(&cgroup_parent()).into_iter().chain([cgroup_parent()]);
        let below = |parent| fs::read_dir(parent).into_iter().flatten().flatten();
        let cgroups = parents.flat_map(below).map(|entry| entry.path());
        let cgroups = cgroups.filter(|path| path.is_dir()).collect();
        Self { mounts, cgroups }
    }

    fn assert_unchanged(&self) {
        let now = Self::capture();
        assert_eq!(self.cgroups, now.cgroups, "cgroups leaked");
        assert_eq!(self.mounts, now.mounts, "mounts leaked");
        let own_pid = std::process::id().to_string();
        let leaked: Vec<String> = fs::read_dir("/proc")
            .unwrap()
            .flatten()
            .filter_map(|entry| fs::read_to_string(entry.path().join("cmdline")).ok())
            .filter(|line| line.contains("task-shim") && line.contains(&format!("-{own_pid}-")))
            .collect();
        assert!(leaked.is_empty(), "processes leaked: {leaked:?}");
    }
}

fn cgroup_parent() -> PathBuf {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
    let root = mounts
        .lines()
        .map(|line| line.split(' ').collect::<Vec<_>>())
        .find(|fields| fields[2] == "cgroup2")
        .map(|fields| PathBuf::from(fields[1]))
        .expect("a cgroup2 file system is mounted");
    root.join("mesh-executor-test")
}

/// A cgroup's counterparts in the cgroup v1 hierarchies.
fn twins(cgroup: &Path) -> Vec<PathBuf> {
    mesh_executor::cgroup::Hierarchies::observe(&cgroup_parent()).unwrap().twins(cgroup)
}

fn config(dir: &Path) -> ExecutorConfig {
    ExecutorConfig {
        shim_program: std::env::current_exe().unwrap(),
        volumes: Some(Volumes::open(&dir.join("volumes")).unwrap()),
        ..ExecutorConfig::new(dir.join("tasks"), cgroup_parent())
    }
}

fn runtimes(config: ExecutorConfig) -> Runtimes {
    Runtimes::new(config, Arc::new(Busybox)).unwrap()
}

/// One executor in a directory of its own, and one task.
struct Fixture {
    dir: PathBuf,
    executor: Runtimes,
    task: TaskAssignment,
    context: TaskContext,
}

impl Fixture {
    fn new(argv: &[&str]) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        // Make the path too long for a Unix socket address (`sun_path`). The shim's socket must
        // still work.
        let name = format!("mesh-executor-{}-{number}-{}", std::process::id(), "x".repeat(60));
        let dir = std::env::temp_dir().join(name);
        fs::create_dir_all(&dir).unwrap();
        let executor = runtimes(config(&dir));
        let bits = u128::from(std::process::id()) << 64 | u128::from(number);
        let context = TaskContext {
            hostname: "box".into(),
            resolv_conf: "nameserver 127.0.0.11\n".into(),
            hosts: vec![("10.0.0.5".parse().unwrap(), "box".into())],
            env: vec!["MESH_NODE=n1".into()],
            path_dir: Some("/opt/mesh-test".into()),
            files: Vec::new(),
        };
        Self { dir, executor, task: assignment(bits, argv), context }
    }

    fn sh(script: &str) -> Self {
        Self::new(&["sh", "-c", script])
    }

    fn id(&self) -> TaskId {
        self.task.id
    }

    async fn prepare(&self) -> PathBuf {
        self.executor.prepare(&self.task, &self.context).await.unwrap().netns
    }

    async fn start(&self) -> u32 {
        self.prepare().await;
        self.executor.start(self.id()).await.unwrap()
    }

    async fn code(&self) -> i32 {
        self.executor.wait(self.id()).await.unwrap().code
    }

    /// Runs the task to its end and returns its output.
    async fn run(&self) -> String {
        self.start().await;
        self.code().await;
        self.output()
    }

    fn output(&self) -> String {
        let mut out = String::new();
        for path in self.executor.logs(self.id()) {
            for line in fs::read_to_string(path).unwrap_or_default().lines() {
                let entry: serde_json::Value = serde_json::from_str(line).unwrap();
                out.push_str(entry["log"].as_str().unwrap());
            }
        }
        out
    }

    async fn until_output(&self, text: &str) {
        until(&format!("output `{text}`"), || self.output().contains(text)).await;
    }

    async fn exec(&self, argv: &[&str], input: &[u8]) -> (i32, String, String) {
        let spec = ExecSpec { argv: strings(argv), ..ExecSpec::default() };
        let mut session = self.executor.exec(self.id(), spec).await.unwrap();
        session.stdin.write_all(input).await.unwrap();
        drop(session.stdin);
        let (mut out, mut err) = (String::new(), String::new());
        session.stdout.read_to_string(&mut out).await.unwrap();
        session.stderr.read_to_string(&mut err).await.unwrap();
        (session.control.wait().await.unwrap(), out, err)
    }

    async fn end(self) {
        self.executor.remove(self.id()).await.unwrap();
        assert!(!self.dir.join("tasks").join(self.id().to_string()).exists());
        let cgroup = cgroup_parent().join(self.id().to_string());
        assert!(!cgroup.exists() && twins(&cgroup).iter().all(|twin| !twin.exists()));
        fs::remove_dir_all(&self.dir).unwrap();
    }
}

fn strings(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

fn assignment(bits: u128, argv: &[&str]) -> TaskAssignment {
    let spec = TaskSpec { runtime: Runtime::Process, args: strings(argv), ..TaskSpec::default() };
    mesh_types::fixtures::assignment(bits, spec)
}

async fn until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + DEADLINE;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn alive(pid: u32) -> bool {
    // A zombie counts as dead.
    fs::read_to_string(format!("/proc/{pid}/stat"))
        .is_ok_and(|stat| !stat.rsplit(')').next().unwrap_or("").trim_start().starts_with('Z'))
}

async fn a_task_runs_and_exits() {
    let fixture = Fixture::sh("echo hello; exit 0");
    let found = |list: Vec<(TaskId, FoundState)>| list.into_iter().next().unwrap().1;
    let netns = fixture.prepare().await;
    assert_eq!(
        found(fixture.executor.list().await.unwrap()),
        FoundState::Created { netns: netns.clone() }
    );
    fixture.executor.start(fixture.id()).await.unwrap();
    let exit = fixture.executor.wait(fixture.id()).await.unwrap();
    assert_eq!((exit.code, exit.oom, exit.error.clone()), (0, false, None));
    assert!(exit.at_ms > 1_600_000_000_000);
    assert_eq!(fixture.output(), "hello\n");
    assert_eq!(found(fixture.executor.list().await.unwrap()), FoundState::Exited(exit));
    // The shim exits with the task, and the namespace disappears with the shim.
    until("the shim's end", || !netns.exists()).await;
    fixture.end().await;
}

async fn nothing_runs_before_start() {
    let fixture = Fixture::sh("echo started");
    let netns = fixture.prepare().await;
    assert_ne!(fs::read_link(&netns).unwrap(), fs::read_link("/proc/self/ns/net").unwrap());
    assert_eq!(fixture.output(), "");
    // After `prepare`, the network namespace must be ready for interfaces, with its loopback up.
    let target = format!("--net={}", netns.display());
    let links =
        std::process::Command::new("nsenter").args([&target, "ip", "-o", "link"]).output().unwrap();
    let links = String::from_utf8(links.stdout).unwrap();
    assert!(links.contains("lo:") && links.contains("LOOPBACK,UP"), "{links}");
    fixture.end().await;
}

async fn exit_codes_and_signals() {
    for (script, code) in [("exit 3", 3), ("kill -KILL $$", 137), ("kill -TERM $$", 143)] {
        let fixture = Fixture::sh(script);
        fixture.start().await;
        assert_eq!(fixture.code().await, code, "{script}");
        fixture.end().await;
    }
    // SIGTERM also ends a program without a handler, because the program is not PID 1.
    let fixture = Fixture::new(&["sleep", "1000"]);
    fixture.start().await;
    fixture.executor.stop(fixture.id(), Some(15), DEADLINE).await.unwrap();
    assert_eq!(fixture.code().await, 143);
    fixture.end().await;
    let fixture = Fixture::new(&["sleep", "1000"]);
    fixture.start().await;
    fixture.executor.kill(fixture.id()).await.unwrap();
    assert_eq!(fixture.code().await, 137);
    fixture.end().await;
}

async fn the_grace_period_ends_with_a_kill() {
    let fixture = Fixture::sh("trap '' TERM; echo ready; while :; do sleep 0.1; done");
    fixture.start().await;
    fixture.until_output("ready").await;
    let from = Instant::now();
    fixture.executor.stop(fixture.id(), Some(15), Duration::from_millis(300)).await.unwrap();
    assert_eq!(fixture.code().await, 137);
    let took = from.elapsed();
    assert!(took >= Duration::from_millis(300), "{took:?}");
    fixture.end().await;
}

async fn a_handler_may_finish_within_the_grace_period() {
    let fixture =
        Fixture::sh("trap 'echo bye; exit 7' QUIT; echo ready; while :; do sleep 0.05; done");
    fixture.start().await;
    fixture.until_output("ready").await;
    fixture.executor.stop(fixture.id(), Some(3), DEADLINE).await.unwrap();
    assert_eq!(fixture.code().await, 7);
    assert!(fixture.output().ends_with("bye\n"));
    fixture.end().await;
}

async fn start_error(fixture: &Fixture) -> String {
    fixture.prepare().await;
    match fixture.executor.start(fixture.id()).await {
        Err(ExecutorError::Start(message)) => message,
        other => panic!("expected a start error, got {other:?}"),
    }
}

async fn a_missing_program_is_a_start_error() {
    let fixture = Fixture::new(&["nosuch"]);
    let message = start_error(&fixture).await;
    assert_eq!(message, "exec: \"nosuch\": executable file not found in $PATH");
    let exit = fixture.executor.wait(fixture.id()).await.unwrap();
    assert_eq!((exit.code, exit.error), (127, Some(message)));
    fixture.end().await;
}

async fn other_start_errors_are_reported() {
    let fixture = Fixture::new(&["/etc/passwd"]);
    assert!(start_error(&fixture).await.contains("permission denied"));
    fixture.end().await;
    let fixture = Fixture::new(&["/no/such"]);
    assert!(start_error(&fixture).await.contains("no such file or directory"));
    fixture.end().await;
    let mut fixture = Fixture::new(&["true"]);
    fixture.task.spec.dir = Some("/no/dir".into());
    assert!(start_error(&fixture).await.contains("working directory \"/no/dir\""));
    fixture.end().await;
    let fixture = Fixture::new(&[]);
    let refused = fixture.executor.prepare(&fixture.task, &fixture.context).await;
    assert!(refused.unwrap_err().to_string().contains("no command given"));
    fixture.end().await;
}

async fn orphans_are_reaped_and_killed() {
    // The script leaves two `sleep` processes in the background. The task's init process must reap
    // the short one, and the long one must die with the task.
    let script = "(sleep 0.05 &) ; setsid sleep 1000 & echo ready; read x";
    let fixture = Fixture::sh(&format!("{script} < /dev/null; exec sleep 1000"));
    let pid = fixture.start().await;
    fixture.until_output("ready").await;
    let tasks = cgroup_parent().join(fixture.id().to_string()).join("task/cgroup.procs");
    let members = || -> Vec<u32> {
        let text = fs::read_to_string(&tasks).unwrap_or_default();
        text.lines().filter_map(|line| line.parse().ok()).collect()
    };
    until("init, sleep and orphan", || members().len() == 3).await;
    let all = members();
    assert!(all.contains(&pid));
    fixture.executor.stop(fixture.id(), Some(15), DEADLINE).await.unwrap();
    assert_eq!(fixture.code().await, 143);
    until("the orphans' end", || all.iter().all(|pid| !alive(*pid))).await;
    fixture.end().await;
}

/// Stands in for a daemon that the test kills. It starts a task in `dir`, writes the task's pid to
/// the file `holding`, and waits for ever.
fn run_daemon(dir: &Path) -> ! {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let executor = runtimes(config(dir));
        let script = "trap 'exit 9' USR1; echo ready; while :; do sleep 0.05; done";
        let bits: u128 = fs::read_to_string(dir.join("bits")).unwrap().parse().unwrap();
        let mut task = assignment(bits, &["sh", "-c", script]);
        if let Ok(image) = fs::read_to_string(dir.join("image")) {
            (task.spec.runtime, task.spec.image) = (Runtime::Oci, image);
        }
        executor.prepare(&task, &TaskContext::default()).await.unwrap();
        let pid = executor.start(task.id).await.unwrap();
        fs::write(dir.join("holding.new"), pid.to_string()).unwrap();
        fs::rename(dir.join("holding.new"), dir.join("holding")).unwrap();
        std::future::pending::<()>().await;
    });
    unreachable!()
}

async fn the_shim_outlives_the_daemon() {
    outlives_the_daemon(Fixture::sh("")).await;
}

async fn outlives_the_daemon(fixture: Fixture) {
    fs::write(fixture.dir.join("bits"), fixture.id().bits().to_string()).unwrap();
    let mut daemon = std::process::Command::new(std::env::current_exe().unwrap())
        .arg("hold")
        .arg(&fixture.dir)
        .spawn()
        .unwrap();
    let holding = fixture.dir.join("holding");
    until("the daemon's task", || holding.exists()).await;
    let pid: u32 = fs::read_to_string(&holding).unwrap().parse().unwrap();
    daemon.kill().unwrap();
    daemon.wait().unwrap();
    let list = fixture.executor.list().await.unwrap();
    assert!(
        matches!(&list[..], [(id, FoundState::Running { pid: found, .. })]
            if *id == fixture.id() && *found == pid),
        "{list:?}"
    );
    let (code, out, _) = fixture.exec(&["echo", "still"], b"").await;
    assert_eq!((code, out.as_str()), (0, "still\n"));
    // Make the task exit while no daemon waits for it. Its exit status must still be recorded.
    fixture.exec(&["kill", "-USR1", "1"], b"").await;
    until("the task's end", || !alive(pid)).await;
    assert_eq!(fixture.code().await, 9);
    assert_eq!(fixture.output(), "ready\n");
    fixture.end().await;
}

async fn a_task_dies_with_its_shim() {
    let fixture = Fixture::new(&["sleep", "1000"]);
    let pid = fixture.start().await;
    let dir = fixture.dir.join("tasks").join(fixture.id().to_string());
    let shim: i32 = fs::read_to_string(dir.join("shim.pid")).unwrap().parse().unwrap();
    let signal = nix::sys::signal::Signal::SIGKILL;
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(shim), signal).unwrap();
    until("the task's end", || !alive(pid)).await;
    let lost = fixture.executor.wait(fixture.id()).await;
    assert!(matches!(lost, Err(ExecutorError::Lost(_))), "{lost:?}");
    let list = fixture.executor.list().await.unwrap();
    assert_eq!(list, [(fixture.id(), FoundState::Lost)]);
    fixture.end().await;
}

async fn an_unresponsive_shim_is_not_lost() {
    use nix::sys::signal::{Signal, kill};
    let fixture = Fixture::sh("sleep 1000");
    let netns = fixture.prepare().await;
    let shim = fixture.dir.join("tasks").join(fixture.id().to_string()).join("shim.pid");
    let shim = nix::unistd::Pid::from_raw(fs::read_to_string(shim).unwrap().parse().unwrap());
    let found = |list: Vec<(TaskId, FoundState)>| list.into_iter().next().unwrap().1;
    // Simulate an overloaded machine that does not schedule the shim.
    kill(shim, Signal::SIGSTOP).unwrap();
    let state = found(fixture.executor.list().await.unwrap());
    assert_eq!(state, FoundState::Created { netns: netns.clone() });
    kill(shim, Signal::SIGCONT).unwrap();
    let pid = fixture.executor.start(fixture.id()).await.unwrap();
    kill(shim, Signal::SIGSTOP).unwrap();
    assert_eq!(found(fixture.executor.list().await.unwrap()), FoundState::Running { netns, pid });
    kill(shim, Signal::SIGKILL).unwrap();
    until("the task's end", || !alive(pid)).await;
    assert_eq!(found(fixture.executor.list().await.unwrap()), FoundState::Lost);
    fixture.end().await;
}

async fn garbage_on_the_socket_does_no_harm() {
    use std::io::{Read, Write};
    let fixture = Fixture::new(&["sleep", "1000"]);
    fixture.start().await;
    let dir = fixture.dir.join("tasks").join(fixture.id().to_string());
    let connect = || {
        let (_held, path) = mesh_executor::contract::TaskDir::new(&dir).socket().unwrap();
        std::os::unix::net::UnixStream::connect(path).unwrap()
    };
    for garbage in ["hello\n", "{\"cmd\":\"nosuch\"}\n", "[]\n", "\0\n"] {
        let mut stream = connect();
        stream.write_all(garbage.as_bytes()).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        assert!(answer.contains("error"), "{garbage:?}: {answer}");
    }
    let mut endless = connect();
    let _ = endless.write_all(&vec![b'x'; 1 << 20]);
    let half = connect();
    (&half).write_all(b"{\"cmd\":").unwrap();
    assert_eq!(fixture.exec(&["true"], b"").await.0, 0);
    fixture.end().await;
}

async fn prepare_replaces_an_earlier_run() {
    let fixture = Fixture::new(&["sleep", "1000"]);
    let pid = fixture.start().await;
    fixture.prepare().await;
    until("the old process's exit", || !alive(pid)).await;
    let list = fixture.executor.list().await.unwrap();
    assert!(matches!(&list[..], [(_, FoundState::Created { .. })]), "{list:?}");
    fixture.end().await;
}

async fn remove_ends_a_running_task() {
    let fixture = Fixture::sh("trap '' TERM INT; setsid sleep 1000 & while :; do sleep 1; done");
    let pid = fixture.start().await;
    fixture.executor.remove(fixture.id()).await.unwrap();
    until("the task's end", || !alive(pid)).await;
    fixture.executor.remove(fixture.id()).await.unwrap();
    fixture.end().await;
}

async fn many_tasks_run_concurrently() {
    let fixtures: Vec<Fixture> = (0..40).map(|_| Fixture::new(&["sleep", "1000"])).collect();
    let runs = fixtures.into_iter().map(|fixture| {
        tokio::spawn(async move {
            fixture.start().await;
            assert_eq!(fixture.exec(&["true"], b"").await.0, 0);
            fixture.executor.stop(fixture.id(), Some(15), DEADLINE).await.unwrap();
            assert_eq!(fixture.code().await, 143);
            fixture.end().await;
        })
    });
    for run in runs.collect::<Vec<_>>() {
        run.await.unwrap();
    }
}

async fn an_unsupported_machine_is_reported_first() {
    let dir = std::env::temp_dir().join("mesh-executor-none");
    let config = ExecutorConfig::new(&dir, "/tmp/no-cgroup");
    let error = Runtimes::new(config, Arc::new(Busybox)).unwrap_err().to_string();
    assert!(error.contains("cgroup2"), "{error}");
    assert!(!dir.exists());
}

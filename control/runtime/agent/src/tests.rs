//! Tests of the driver, with a fake executor and plumber that record their calls.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use mesh_executor::{
    ExecControl, ExecSession, ExecSpec, Executor, ExecutorError, Exit, FoundState, Prepared,
    SIGTERM, TaskContext,
};
use mesh_types::{
    Protocol, SecretId, TaskId,
    container::{HostEntry, Mount, MountSource},
    fixtures::assignment,
    secret::SecretContent,
    spec::{Runtime, TaskSpec},
    task::{Content, EndpointLease, InterfaceKind, TaskAssignment, TaskSet, TaskState, TaskStatus},
};
use tokio::{
    net::unix::pipe,
    sync::{Notify, watch},
    time::{sleep, timeout},
};

use super::{
    runner::{REMOVALS_MAX, context},
    *,
};

const DEADLINE: Duration = Duration::from_secs(10);

#[derive(Default)]
struct Fake {
    calls: Mutex<Vec<String>>,
    running: Mutex<BTreeMap<TaskId, Option<Exit>>>,
    context: Mutex<Option<TaskContext>>,
    /// The environment of the last task that was prepared.
    env: Mutex<Vec<String>>,
    /// The user-defined `/etc/hosts` entries of the last task that was prepared.
    hosts: Mutex<Vec<HostEntry>>,
    changed: Notify,
    refuse_to_attach: AtomicBool,
    /// How long an attach and a detach take.
    hook_duration: Duration,
    removal_duration: Duration,
    /// Each removal in progress holds a clone, so the reference count shows how many run at once.
    removing: Arc<()>,
    /// A fetch ends once this is set.
    fetched: watch::Sender<bool>,
    sockets: Mutex<Sockets>,
    /// Each exec process holds a clone until it is killed.
    execs: Arc<()>,
}

/// An exec process that never exits by itself.
#[derive(Debug)]
struct HungExec(#[expect(dead_code, reason = "only its reference count matters")] Arc<()>);

#[async_trait]
impl ExecControl for HungExec {
    async fn signal(&mut self, _: i32) -> Result<(), ExecutorError> {
        Ok(())
    }
    async fn started(&mut self) -> Result<(), ExecutorError> {
        Ok(())
    }
    async fn wait(&mut self) -> Result<i32, ExecutorError> {
        std::future::pending().await
    }
}

impl Fake {
    fn record(&self, text: impl Into<String>) {
        self.calls.lock().unwrap().push(text.into());
    }

    async fn call_hooks(&self) {
        if !self.hook_duration.is_zero() {
            sleep(self.hook_duration).await;
        }
    }

    fn calls(&self) -> Vec<String> {
        self.calls.lock().unwrap().clone()
    }

    fn end(&self, task: TaskId, code: i32) {
        let exit = Exit { code, oom: false, error: None, at_ms: 1 };
        self.running.lock().unwrap().insert(task, Some(exit));
        self.changed.notify_waiters();
    }
}

#[async_trait]
impl Executor for Fake {
    async fn fetch(
        &self,
        task: &TaskAssignment,
        _: &watch::Sender<String>,
    ) -> Result<(), ExecutorError> {
        self.record(format!("fetch {}", task.spec.image));
        let mut fetched = self.fetched.subscribe();
        let _ = fetched.wait_for(|fetched| *fetched).await;
        Ok(())
    }
    async fn prepare(
        &self,
        task: &TaskAssignment,
        context: &TaskContext,
    ) -> Result<Prepared, ExecutorError> {
        self.record("prepare");
        self.env.lock().unwrap().clone_from(&task.spec.env);
        self.hosts.lock().unwrap().clone_from(&task.spec.container.hosts);
        *self.context.lock().unwrap() = Some(context.clone());
        Ok(Prepared { netns: "/proc/1/ns/net".into(), health: None })
    }
    async fn start(&self, task: TaskId) -> Result<u32, ExecutorError> {
        self.record("start");
        self.running.lock().unwrap().insert(task, None);
        Ok(7)
    }
    async fn stop(
        &self,
        task: TaskId,
        signal: Option<i32>,
        _: Duration,
    ) -> Result<(), ExecutorError> {
        let signal = signal.unwrap_or(SIGTERM);
        self.record(format!("stop {signal}"));
        self.end(task, 128 + signal);
        Ok(())
    }
    async fn kill(&self, task: TaskId) -> Result<(), ExecutorError> {
        self.end(task, 137);
        Ok(())
    }
    async fn wait(&self, task: TaskId) -> Result<Exit, ExecutorError> {
        loop {
            let changed = self.changed.notified();
            let state = self.running.lock().unwrap().get(&task).cloned();
            match state {
                None => return Err(ExecutorError::Lost(task)),
                Some(Some(exit)) => return Ok(exit),
                Some(None) => changed.await,
            }
        }
    }
    async fn remove(&self, task: TaskId) -> Result<(), ExecutorError> {
        self.record("remove");
        let removing = Arc::clone(&self.removing);
        if Arc::strong_count(&removing) > 1 + REMOVALS_MAX {
            self.record("too many removals");
        }
        sleep(self.removal_duration).await;
        self.running.lock().unwrap().remove(&task);
        Ok(())
    }
    async fn list(&self) -> Result<Vec<(TaskId, FoundState)>, ExecutorError> {
        let running = self.running.lock().unwrap();
        let found = running.iter().map(|(id, exit)| {
            let state = match exit {
                Some(exit) => FoundState::Exited(exit.clone()),
                None => FoundState::Running { netns: "/proc/1/ns/net".into(), pid: 7 },
            };
            (*id, state)
        });
        Ok(found.collect())
    }
    async fn exec(&self, _: TaskId, _: ExecSpec) -> Result<ExecSession, ExecutorError> {
        let [(stdin, _), (writer, stdout), (_, stderr)] = [(); 3].map(|()| pipe::pipe().unwrap());
        writer.writable().await.unwrap();
        writer.try_write(b"not yet").unwrap();
        let control = Box::new(HungExec(Arc::clone(&self.execs)));
        Ok(ExecSession { stdin, stdout, stderr, terminal: None, control })
    }
    async fn volume_contents(&self, names: Vec<String>) -> BTreeMap<String, Content> {
        // Like Redis, the program writes its files only when it ends.
        let has_ended = self.running.lock().unwrap().values().any(Option::is_some);
        let content = if has_ended { Content::Data } else { Content::Blank };
        names.into_iter().map(|name| (name, content)).collect()
    }
    fn logs(&self, _: TaskId) -> [PathBuf; 2] {
        [PathBuf::new(), PathBuf::new()]
    }
}

#[async_trait]
impl Plumber for Fake {
    async fn attach(&self, _: &TaskAssignment, netns: &Path) -> anyhow::Result<()> {
        self.call_hooks().await;
        self.record(format!("attach {}", netns.display()));
        anyhow::ensure!(!self.refuse_to_attach.load(Ordering::Relaxed), "no device");
        Ok(())
    }
    async fn close(&self, _: TaskId) -> anyhow::Result<()> {
        self.record("close");
        Ok(())
    }
    async fn detach(&self, _: TaskId) -> anyhow::Result<()> {
        self.call_hooks().await;
        self.record("detach");
        Ok(())
    }
    fn node_address(&self, _: &TaskAssignment) -> anyhow::Result<std::net::IpAddr> {
        Ok([192, 0, 2, 11].into())
    }
    fn sockets(&self, _: &Path, _: bool) -> std::io::Result<Sockets> {
        Ok(self.sockets.lock().unwrap().clone())
    }
}

/// A source that never provides a secret or config.
#[derive(Debug)]
struct EmptySource;

#[async_trait]
impl SecretSource for EmptySource {
    async fn secret(&self, _: TaskId, _: SecretId) -> Result<Option<SecretContent>, SecretError> {
        Err(SecretError::NotYet("no manager is reachable".to_owned()))
    }
}

fn full_set(task: TaskAssignment) -> TaskSet {
    TaskSet { assigned: vec![task], ..TaskSet::default() }
}

struct Fixture {
    fake: Arc<Fake>,
    config: AgentConfig,
    task: TaskAssignment,
}

impl Fixture {
    fn new(name: &str) -> Self {
        let state_dir =
            std::env::temp_dir().join(format!("mesh-agent-{}-{name}", std::process::id()));
        let _ = std::fs::remove_dir_all(&state_dir);
        std::fs::create_dir_all(&state_dir).unwrap();
        let lease = EndpointLease {
            endpoint: mesh_types::EndpointId::new(5).unwrap(),
            kind: InterfaceKind::LocalGateway,
            address: "10.0.0.5/24".parse().unwrap(),
            address6: None,
            name: None,
            fixed_mac: None,
        };
        let args = vec!["sleep".into()];
        let spec = TaskSpec { runtime: Runtime::Process, args, ..TaskSpec::default() };
        let task = TaskAssignment { leases: vec![lease], ..assignment(5, spec) };
        let config = AgentConfig {
            state_dir,
            node_name: "w1".into(),
            path_dir: None,
            resolv_conf: AgentConfig::RESOLV_CONF.into(),
            step_timeout: AgentConfig::STEP_TIMEOUT,
            secrets: Arc::new(EmptySource),
        };
        Self { fake: Arc::default(), config, task }
    }

    async fn start(&self) -> AgentHandle {
        let (executor, plumber) = (Arc::clone(&self.fake), Arc::clone(&self.fake));
        Agent::start(self.config.clone(), executor, plumber).await.unwrap()
    }

    async fn wait_for_state(&self, handle: &AgentHandle, state: TaskState) -> TaskStatus {
        let mut view = handle.watch();
        let id = self.task.id;
        let reached = view
            .wait_for(|view| view.tasks.get(&id).is_some_and(|task| task.status.state == state));
        let view = timeout(DEADLINE, reached).await.unwrap().unwrap();
        view.tasks[&id].status.clone()
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.config.state_dir);
    }
}

#[tokio::test]
async fn names_of_the_node_are_ordinary_host_entries() {
    let mut fixture = Fixture::new("gateway");
    let names = vec!["api.example.com".to_owned(), "me".to_owned()];
    fixture.task.spec.container.node_names.clone_from(&names);
    let handle = fixture.start().await;
    handle.set_managed(true);
    handle.assign(full_set(fixture.task.clone()));
    fixture.wait_for_state(&handle, TaskState::Running).await;
    let entry = HostEntry { address: [192, 0, 2, 11].into(), names };
    assert_eq!(*fixture.fake.hosts.lock().unwrap(), [entry]);
    // The spec's extra host names must stay out of `context.hosts`, which is for the task's own
    // names. Names in that list also get a short alias, so `api.example.com` would wrongly define
    // `api` too.
    let context = fixture.fake.context.lock().unwrap().clone().unwrap();
    assert_eq!(context.hosts, [("10.0.0.5".parse().unwrap(), fixture.task.id.hostname())]);
    handle.stop_all(DEADLINE).await.unwrap();
}

#[tokio::test]
async fn a_blank_volume_is_inspected_again_before_the_end_is_reported() {
    let source = MountSource::Volume {
        name: Some("dump".into()),
        no_copy: false,
        subpath: None,
        driver: None,
        options: BTreeMap::new(),
        labels: BTreeMap::new(),
    };
    let mut fixture = Fixture::new("blank");
    fixture.task.slot = Some(1);
    fixture.task.spec.container.mounts.push(Mount {
        target: "/d".into(),
        read_only: false,
        source,
    });
    let id = fixture.task.id;

    let handle = fixture.start().await;
    handle.set_managed(true);
    handle.assign(full_set(fixture.task.clone()));
    let mut view = handle.watch();
    let is_blank = |status: &TaskStatus| status.volumes.get("dump") == Some(&Content::Blank);
    let reported = view.wait_for(|view| view.tasks.get(&id).is_some_and(|it| is_blank(&it.status)));
    timeout(DEADLINE, reported).await.unwrap().unwrap();

    fixture.fake.end(id, 0);
    let status = fixture.wait_for_state(&handle, TaskState::Complete).await;
    assert_eq!(status.volumes["dump"], Content::Data);
    handle.stop_all(DEADLINE).await.unwrap();
}

#[test]
fn the_host_name_has_both_addresses_of_a_dual_stack_network() {
    let mut fixture = Fixture::new("dual-stack");
    fixture.task.leases.push(EndpointLease {
        kind: InterfaceKind::Overlay { network: mesh_types::NetworkId::from_bits(1), index: 0 },
        address: "10.0.1.5/24".parse().unwrap(),
        address6: "fd00::5/64".parse().ok(),
        ..fixture.task.leases[0].clone()
    });
    let hosts = context(&fixture.config, &fixture.task, "").hosts;
    let addresses: Vec<_> = hosts.iter().map(|(address, _)| address.to_string()).collect();
    assert_eq!(addresses, ["10.0.1.5", "fd00::5"]);
}

#[tokio::test]
async fn a_task_is_run_reported_and_removed() {
    let mut fixture = Fixture::new("run");
    fixture.task.id = TaskId::from_bits(u128::MAX);
    fixture.task.generic = mesh_types::generic::Generic::parse("gpu=B,gpu=A").unwrap();
    let handle = fixture.start().await;
    handle.set_managed(true);
    handle.assign(full_set(fixture.task.clone()));
    fixture.wait_for_state(&handle, TaskState::Running).await;
    assert_eq!(fixture.fake.calls(), ["prepare", "attach /proc/1/ns/net", "start"]);
    let context = fixture.fake.context.lock().unwrap().clone().unwrap();
    assert_eq!(context.hostname, fixture.task.id.hostname());
    assert_eq!(context.hosts, [("10.0.0.5".parse().unwrap(), fixture.task.id.hostname())]);
    for entry in ["MESH_TASK=web.1.x", "MESH_SERVICE=web", "MESH_NODE=w1"] {
        assert!(context.env.iter().any(|variable| variable == entry), "{entry}");
    }
    assert_eq!(*fixture.fake.env.lock().unwrap(), ["DOCKER_RESOURCE_GPU=A,B"]);
    fixture.fake.end(fixture.task.id, 3);
    let status = fixture.wait_for_state(&handle, TaskState::Failed).await;
    assert_eq!(status.err, "task: non-zero exit (3)");
    handle.stop_all(DEADLINE).await.unwrap();
    assert_eq!(fixture.fake.calls()[3..], ["detach", "remove"]);
}

#[test]
fn the_host_name_prefers_overlay_addresses_to_the_gateway() {
    let mut fixture = Fixture::new("hosts");
    let kind = InterfaceKind::Overlay { network: mesh_types::NetworkId::from_bits(1), index: 0 };
    let address = "10.0.1.7/24".parse().unwrap();
    let endpoint = mesh_types::EndpointId::new(6).unwrap();
    fixture.task.leases.push(EndpointLease {
        endpoint,
        kind,
        address,
        address6: None,
        name: None,
        fixed_mac: None,
    });
    let name = fixture.task.id.hostname();
    let hosts = context(&fixture.config, &fixture.task, "").hosts;
    assert_eq!(hosts, [("10.0.1.7".parse().unwrap(), name.clone())]);
    fixture.task.leases.pop();
    let hosts = context(&fixture.config, &fixture.task, "").hosts;
    assert_eq!(hosts, [("10.0.0.5".parse().unwrap(), name)]);
}

#[tokio::test]
async fn the_agent_waits_for_a_server_to_listen_and_to_drain() {
    let mut fixture = Fixture::new("server");
    let handle = fixture.start().await;
    fixture.task.ports = vec![(Protocol::Tcp, 80)];
    // The drain timeout is far longer than the test's deadline, so only closing the connections can
    // end the drain.
    fixture.task.drain = DEADLINE * 10;
    handle.assign(full_set(fixture.task.clone()));
    fixture.wait_for_state(&handle, TaskState::Starting).await;
    let set = |listening: &[(Protocol, u16)], connections: &[u16]| {
        let listening = listening.iter().copied().collect();
        *fixture.fake.sockets.lock().unwrap() =
            Sockets { listening, connections: connections.to_vec(), ..Sockets::default() };
    };
    set(&[(Protocol::Tcp, 80)], &[80]);
    let status = fixture.wait_for_state(&handle, TaskState::Running).await;
    assert_eq!(status.message, "started");
    let mut ending = fixture.task.clone();
    ending.desired = TaskState::Shutdown;
    handle.assign(full_set(ending));
    let mut view = handle.watch();
    let id = fixture.task.id;
    let drains =
        view.wait_for(|view| view.tasks[&id].status.message == "draining: 1 connection open");
    drop(timeout(DEADLINE, drains).await.unwrap().unwrap());
    assert!(!fixture.fake.calls().contains(&"stop 15".to_owned()));
    set(&[(Protocol::Tcp, 80)], &[]);
    fixture.wait_for_state(&handle, TaskState::Shutdown).await;
    let calls = fixture.fake.calls();
    let position = |name: &str| calls.iter().position(|call| call == name).unwrap();
    assert!(position("close") < position("stop 15"), "{calls:?}");
}

#[tokio::test]
async fn statuses_repeat_until_they_are_confirmed() {
    let fixture = Fixture::new("feed");
    let handle = fixture.start().await;
    let mut feed = handle.statuses();
    handle.assign(full_set(fixture.task.clone()));
    fixture.wait_for_state(&handle, TaskState::Running).await;
    let first = timeout(DEADLINE, feed.next()).await.unwrap().unwrap();
    let again = timeout(DEADLINE, feed.next()).await.unwrap().unwrap();
    assert_eq!(first, again);
    assert_eq!(again[0].1.state, TaskState::Running);
    feed.confirm(again);
    assert!(timeout(Duration::from_millis(50), feed.next()).await.is_err());
    feed.restart();
    assert_eq!(timeout(DEADLINE, feed.next()).await.unwrap().unwrap(), first);
    feed.confirm(first);
    // The session with a manager may still deliver an assignment after the node has begun to leave
    // the cluster (`stop_all`). The agent must ignore it.
    let late = async { handle.assign(full_set(fixture.task.clone())) };
    tokio::join!(handle.stop_all(DEADLINE), late).0.unwrap();
    drop(handle);
    assert!(
        timeout(DEADLINE, feed.next()).await.unwrap().is_none(),
        "the agent ends with its handle"
    );
}

#[tokio::test]
async fn a_restarted_agent_continues_without_a_manager() {
    let fixture = Fixture::new("restart");
    let handle = fixture.start().await;
    handle.assign(full_set(fixture.task.clone()));
    fixture.wait_for_state(&handle, TaskState::Running).await;
    drop(handle);
    let handle = fixture.start().await;
    fixture.wait_for_state(&handle, TaskState::Running).await;
    // The restarted agent must attach the task to its networks again, and notice the task's exit.
    // It must not restart the task, because restarts are left to the managers while one is
    // reachable.
    handle.set_managed(true);
    fixture.fake.end(fixture.task.id, 0);
    fixture.wait_for_state(&handle, TaskState::Complete).await;
    let calls = fixture.fake.calls();
    assert_eq!(calls.iter().filter(|call| *call == "start").count(), 1, "{calls:?}");
    assert_eq!(calls.iter().filter(|call| call.starts_with("attach")).count(), 2, "{calls:?}");
}

#[tokio::test]
async fn a_task_that_cannot_be_attached_is_rejected_with_the_reason() {
    let fixture = Fixture::new("reject");
    let handle = fixture.start().await;
    handle.set_managed(true);
    fixture.fake.refuse_to_attach.store(true, Ordering::Relaxed);
    handle.assign(full_set(fixture.task.clone()));
    let status = fixture.wait_for_state(&handle, TaskState::Rejected).await;
    assert_eq!(status.err, "network: no device");
    assert!(!fixture.fake.calls().contains(&"start".to_owned()));
}

#[tokio::test]
async fn slow_hooks_may_exceed_the_step_timeout() {
    let mut fixture = Fixture::new("slow");
    fixture.config.step_timeout = Duration::from_secs(1);
    fixture.fake = Arc::new(Fake { hook_duration: Duration::from_millis(1200), ..Fake::default() });
    let handle = fixture.start().await;
    handle.set_managed(true);
    handle.assign(full_set(fixture.task.clone()));
    fixture.wait_for_state(&handle, TaskState::Running).await;
    handle.stop_all(DEADLINE).await.unwrap();
    assert!(fixture.fake.calls().contains(&"detach".to_owned()), "the detach was cancelled");
}

#[tokio::test]
async fn removals_take_turns_and_the_wait_does_not_count_against_their_deadline() {
    let mut fixture = Fixture::new("turns");
    fixture.config.step_timeout = Duration::from_secs(1);
    fixture.fake =
        Arc::new(Fake { removal_duration: Duration::from_millis(200), ..Fake::default() });
    let handle = fixture.start().await;
    handle.set_managed(true);
    let tasks = 8 * REMOVALS_MAX;
    let task = |n| TaskAssignment { id: TaskId::from_bits(n), ..fixture.task.clone() };
    handle
        .assign(TaskSet { assigned: (1..).map(task).take(tasks).collect(), ..TaskSet::default() });
    let runs = |task: &&Arc<TaskView>| task.status.state == TaskState::Running;
    let mut view = handle.watch();
    let all_run = view.wait_for(|view| view.tasks.values().filter(runs).count() == tasks);
    timeout(DEADLINE, all_run).await.unwrap().unwrap();
    handle.stop_all(DEADLINE).await.unwrap();
    let calls = fixture.fake.calls();
    assert_eq!(calls.iter().filter(|call| *call == "remove").count(), tasks);
    assert!(!calls.contains(&"too many removals".to_owned()));
}

#[tokio::test]
async fn an_image_is_fetched_for_as_long_as_the_task_is_wanted() {
    let mut fixture = Fixture::new("fetch");
    let handle = fixture.start().await;
    handle.set_managed(true);
    (fixture.task.spec.runtime, fixture.task.spec.image) = (Runtime::Oci, "web:1".into());
    handle.assign(full_set(fixture.task.clone()));
    let status = fixture.wait_for_state(&handle, TaskState::Preparing).await;
    assert_eq!(status.message, "pulling web:1");
    // A task must be able to shut down while its image pull hangs.
    let ending = TaskAssignment { desired: TaskState::Shutdown, ..fixture.task.clone() };
    handle.assign(full_set(ending));
    fixture.wait_for_state(&handle, TaskState::Shutdown).await;
    let mut calls = fixture.fake.calls();
    // Ignore the `remove` call, which comes next and may or may not have begun.
    calls.retain(|call| call != "remove");
    assert_eq!(calls, ["fetch web:1"]);

    fixture.fake.fetched.send_replace(true);
    fixture.task.id = TaskId::from_bits(6);
    handle.assign(full_set(fixture.task.clone()));
    fixture.wait_for_state(&handle, TaskState::Running).await;
}

#[tokio::test]
async fn a_health_check_that_hangs_is_killed() {
    let fake = Fake::default();
    let (argv, limit) = (vec!["true".into()], Duration::from_millis(50));
    let check = core::Check { pid: Some(7), argv, timeout: limit };
    let result = health_check::run(&fake, TaskId::from_bits(5), check).await.result;
    assert_eq!(result.output, "Health check exceeded timeout (50ms): not yet");
    assert_eq!((result.exit_code, Arc::strong_count(&fake.execs)), (-1, 1));
}

#[tokio::test]
async fn a_damaged_file_is_refused_and_touches_nothing() {
    let fixture = Fixture::new("damaged");
    std::fs::write(fixture.config.file(), "{").unwrap();
    let (executor, plumber) = (Arc::clone(&fixture.fake), Arc::clone(&fixture.fake));
    let error = Agent::start(fixture.config.clone(), executor, plumber).await.unwrap_err();
    assert!(format!("{error:#}").contains("agent.json is damaged"), "{error:#}");
    assert!(fixture.fake.calls().is_empty());
}

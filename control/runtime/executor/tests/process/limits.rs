//! Tests of resource limits.

use super::*;

const HOG: &str = "head -c 200m /dev/zero | tail";

impl Fixture {
    fn limited(script: &str, limit: impl FnOnce(&mut Limits)) -> Self {
        let mut fixture = Self::sh(script);
        limit(&mut fixture.task.spec.resources.limits);
        fixture
    }
}

pub(super) async fn memory_is_limited() {
    let fixture = Fixture::limited(HOG, |limits| limits.amount.memory_bytes = 32 << 20);
    fixture.start().await;
    let exit = fixture.executor.wait(fixture.id()).await.unwrap();
    assert_eq!((exit.code, exit.oom), (137, true));
    fixture.end().await;
    // An `exec` command that exceeds the task's memory limit must be killed. The shim is outside
    // the limit, so it must survive and run the next command.
    let fixture = Fixture::limited("sleep 1000", |limits| limits.amount.memory_bytes = 32 << 20);
    fixture.start().await;
    assert_eq!(fixture.exec(&["sh", "-c", HOG], b"").await.0, 137);
    assert_eq!(fixture.exec(&["true"], b"").await.0, 0);
    fixture.end().await;
}

pub(super) async fn processes_are_limited() {
    let script = "sleep 1000 & sleep 1000 & echo two; sleep 1000 & echo three";
    let fixture = Fixture::limited(script, |limits| limits.pids = 3);
    let output = fixture.run().await;
    assert!(output.starts_with("two\n") && output.contains("ork"), "{output}");
    assert!(!output.contains("three"), "{output}");
    fixture.end().await;
    let fixture = Fixture::limited("exec echo alone", |limits| limits.pids = 1);
    assert_eq!(fixture.run().await, "alone\n");
    fixture.end().await;
}

pub(super) async fn cpu_time_is_limited() {
    const SPENT: Duration = Duration::from_millis(300);
    let spin = "while :; do :; done";
    let fixture = Fixture::limited(spin, |limits| limits.amount.nano_cpus = 200_000_000);
    let pid = fixture.start().await;
    // The init's only child is the shell.
    let children = format!("/proc/{pid}/task/{pid}/children");
    let shell = fs::read_to_string(children).unwrap().trim().to_owned();
    let spent = || {
        let stat = fs::read_to_string(format!("/proc/{shell}/stat")).unwrap();
        let times = stat.rsplit(") ").next().unwrap().split(' ').skip(11).take(2);
        let ticks: u64 = times.map(|ticks| ticks.parse::<u64>().unwrap()).sum();
        Duration::from_millis(ticks * 10)
    };
    let (begin, before) = (Instant::now(), spent());
    until("some CPU time", || spent() >= before + SPENT).await;
    // At a fifth of a CPU, using `SPENT` of CPU time takes five times as long. Require only four
    // times, since each period's quota is granted up front.
    assert!(begin.elapsed() > 4 * SPENT, "{SPENT:?} in {:?}", begin.elapsed());
    fixture.end().await;
}

pub(super) async fn limits_are_removed_with_the_task() {
    let fixture = Fixture::limited("sleep 1000", |limits| {
        *limits =
            Limits { amount: Amount { nano_cpus: 1_000_000, memory_bytes: 64 << 20 }, pids: 100 };
    });
    let pid = fixture.start().await;
    let shim = fixture.dir.join("tasks").join(fixture.id().to_string()).join("shim.pid");
    let shim: i32 = fs::read_to_string(shim).unwrap().trim().parse().unwrap();
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(shim), nix::sys::signal::SIGKILL).unwrap();
    until("the task's end", || !alive(pid)).await;
    fixture.end().await;
    // A limit that cannot be set fails the task, and leaves nothing behind.
    let fixture = Fixture::limited("true", |limits| limits.amount.nano_cpus = u64::MAX);
    let error = fixture.executor.prepare(&fixture.task, &fixture.context).await.unwrap_err();
    assert!(error.to_string().starts_with("cannot set the limits: /"), "{error}");
    fixture.end().await;
}

pub(super) async fn an_ended_task_holds_no_cgroup() {
    let mut fixture = Fixture::sh("echo done; exit 3");
    fixture.task.spec.resources.limits.pids = 10;
    assert_eq!(fixture.run().await, "done\n");
    let cgroup = cgroup_parent().join(fixture.id().to_string());
    let removed = || !cgroup.exists() && twins(&cgroup).iter().all(|twin| !twin.exists());
    until("the removal of its cgroups", removed).await;
    assert_eq!((fixture.code().await, fixture.output()), (3, "done\n".to_owned()));
    // The same task must be able to run again after its cgroups are gone. A node that cannot reach
    // a manager gets no replacement tasks, so it restarts the ended ones.
    assert_eq!(fixture.run().await, "done\ndone\n");
    fixture.end().await;
}

pub(super) async fn tasks_see_the_controllers_that_runtimes_need() {
    // The task must see the cgroup controllers `cpu`, `cpuacct`, `cpuset` and `memory`, provided
    // that the host has them. If one is missing, the JVM ignores all limits.
    let controllers = "cd /sys/fs/cgroup; if [ -e cgroup.controllers ]; \
        then cat cgroup.controllers; else ls; fi | xargs -n 1 | grep -xE 'cpu|cpuacct|cpuset|memory'";
    let host_output = std::process::Command::new("sh").args(["-c", controllers]).output().unwrap();
    let host_output = String::from_utf8(host_output.stdout).unwrap();
    let script =
        format!("{controllers}; cat memory.max memory/memory.limit_in_bytes 2>/dev/null; true");
    for mut fixture in [Fixture::sh(&script), Fixture::container(&["sh", "-c", &script])] {
        fixture.task.spec.resources.limits.amount.memory_bytes = 32 << 20;
        // Give the host program a CPU limit, so that it is sure to see the `cpu` controller. The
        // executor may leave a program without a limit out of that controller, which could
        // otherwise block real-time scheduling.
        let is_host_program = fixture.task.spec.runtime == Runtime::Process;
        fixture.task.spec.resources.limits.amount.nano_cpus = u64::from(is_host_program) << 30;
        assert_eq!(fixture.run().await, format!("{host_output}33554432\n"));
        fixture.end().await;
    }
    // The task's `mountinfo` must list only its own cgroup mounts, not the host's too. The JVM
    // reads its limits from the first mount of each controller that it finds there.
    let script = "cut -d' ' -f5 /proc/self/mountinfo | grep -xE '/sys|/sys/fs/cgroup'";
    let fixture = Fixture::limited(script, |limits| limits.amount.memory_bytes = 32 << 20);
    assert_eq!(fixture.run().await, "/sys\n/sys/fs/cgroup\n");
    fixture.end().await;
}

pub(super) async fn a_memory_limit_does_not_forbid_real_time() {
    let script = "chrt --fifo 1 true 2>/dev/null; echo $?";
    let host_output = std::process::Command::new("sh").args(["-c", script]).output().unwrap();
    let fixture = Fixture::limited(script, |limits| limits.amount.memory_bytes = 32 << 20);
    assert_eq!(fixture.run().await, String::from_utf8(host_output.stdout).unwrap());
    fixture.end().await;
}

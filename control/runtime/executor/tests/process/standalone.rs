//! Tests of containers that belong to no service.

use mesh_executor::ExecSession;
use mesh_types::standalone::Standalone;

use super::*;

async fn created(argv: &[&str], standalone: Standalone) -> Fixture {
    let mut fixture = Fixture::container(argv);
    fixture.task.spec.container.stdin = standalone.stdin_once;
    fixture.task.standalone = Some(Box::new(standalone));
    fixture.executor.create(&fixture.task).await.unwrap();
    fixture
}

pub(super) async fn standalone_runs_share_their_layer() {
    for auto_remove in [false, true] {
        let argv = ["sh", "-c", "echo run >> /runs; wc -l < /runs"];
        let fixture = created(&argv, Standalone { auto_remove, ..Standalone::default() }).await;
        assert_eq!(fixture.run().await, "1\n");
        assert_eq!(fixture.run().await, "1\n2\n");
        fixture.end().await;
    }
}

pub(super) async fn standalone_clients_miss_nothing() {
    let once = Standalone { stdin_once: true, ..Standalone::default() };
    let fixture = created(&["sh", "-c", "echo first; cat; exit 3"], once).await;
    for _run in 0..2 {
        let ExecSession { mut stdin, mut stdout, stderr: _stderr, mut control, .. } =
            fixture.executor.attach_standalone(fixture.id(), true).await.unwrap();
        stdin.write_all(b"typed ahead\n").await.unwrap();
        drop(stdin);
        fixture.start().await;
        let mut output = String::new();
        stdout.read_to_string(&mut output).await.unwrap();
        assert_eq!(output, "first\ntyped ahead\n");
        assert_eq!(control.wait().await.unwrap(), 3);
    }
    let mut late = fixture.executor.attach_standalone(fixture.id(), false).await.unwrap();
    fixture.executor.remove(fixture.id()).await.unwrap();
    assert_eq!(late.control.wait().await.unwrap(), 128);
    fixture.end().await;
}

pub(super) async fn standalone_exit_codes_distinguish_start_failures() {
    for (program, user, code) in [("absent", "0", 127), ("/etc", "0", 126), ("true", "absent", 128)]
    {
        let mut fixture = created(&[program], Standalone::default()).await;
        fixture.task.spec.container.user = Some(user.to_owned());
        fixture.prepare().await;
        fixture.executor.start(fixture.id()).await.unwrap_err();
        assert_eq!(fixture.code().await, code, "{program}");
        fixture.end().await;
    }
}

pub(super) async fn standalone_containers_pause_and_take_new_limits() {
    let script = "trap 'exit 7' TERM; echo ready; sleep 1000 & wait";
    let mut fixture = created(&["sh", "-c", script], Standalone::default()).await;
    fixture.start().await;
    fixture.until_output("ready").await;
    for bytes in [64 << 20, 128 << 20, 32 << 20] {
        fixture.task.spec.resources.limits.amount.memory_bytes = bytes;
        fixture.executor.update(&fixture.task).await.unwrap();
        let read = "cd /sys/fs/cgroup; cat memory.max memory/memory.limit_in_bytes";
        assert_eq!(fixture.exec(&["sh", "-c", read], b"").await.1, format!("{bytes}\n"));
    }
    for paused in [true, false, true] {
        fixture.executor.set_paused(fixture.id(), paused).await.unwrap();
        assert_eq!(fixture.executor.is_paused(fixture.id()), paused);
    }
    fixture.executor.stop(fixture.id(), Some(mesh_executor::SIGTERM), DEADLINE).await.unwrap();
    assert_eq!(fixture.code().await, 7);
    fixture.end().await;
}

pub(super) async fn standalone_containers_share_a_network() {
    let owner = created(&["sleep", "1000"], Standalone::default()).await;
    let joins = Standalone { network_of: Some(owner.id()), ..Standalone::default() };
    let id = TaskId::from_bits(owner.id().bits() | 1 << 32);
    let guest = TaskAssignment { id, standalone: Some(Box::new(joins)), ..owner.task.clone() };
    let (executor, context) = (&owner.executor, TaskContext::default());
    executor.create(&guest).await.unwrap();
    let refusal = executor.prepare(&guest, &context).await.unwrap_err().to_string();
    assert!(refusal.contains("not running"), "{refusal}");
    let pid = owner.start().await;
    let netns = executor.prepare(&guest, &context).await.unwrap().netns;
    assert_eq!(
        fs::read_link(netns).unwrap(),
        fs::read_link(format!("/proc/{pid}/ns/net")).unwrap()
    );
    let pid = executor.start(id).await.unwrap();
    assert_eq!(fs::read_to_string(format!("/proc/{pid}/root/etc/hostname")).unwrap(), "box\n");
    executor.remove(id).await.unwrap();
    owner.end().await;
}
